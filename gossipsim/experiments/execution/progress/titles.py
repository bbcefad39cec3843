"""The titles of runs in the terminal. They name only what differs between the runs of an experiment.

With `Coordinates` as `labels`, that also holds for the settings within a cell.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from gossipsim.results.cells import Run
from gossipsim.results.coordinates import UNSWEPT, Coordinates, Grid, is_name
from gossipsim.results.files import LABELS
from gossipsim.spec.config.names import format_cell_label, shorten_paths
from gossipsim.spec.config.runs import RunSpec

_SEPARATOR = " / "


def locate_run(run: RunSpec) -> Coordinates:
    """The coordinates of a planned run."""
    return Coordinates.of(run.labels, run.cell, run.swept_labels)


def outline_run(run: RunSpec) -> Run:
    """A planned run as a result without records."""
    return Run(
        Path(),
        "",
        run.seed,
        run.labels,
        run.cell,
        tuned=run.tuned,
        spec=run.resolved(),
        stage=run.stage,
        swept_labels=run.swept_labels,
    )


def find_varying(runs: Sequence[tuple[Mapping[str, str], int]]) -> set[str]:
    """What differs between runs, given as (labels, seed): names of labels, swept paths, and "seed"."""
    grid = Grid(_to_coordinates(labels) for labels, _ in runs)
    varying = {name for name in LABELS if grid.count([name]) > 1}
    if grid.is_distinct:
        varying.update(grid.varying)
    if len({seed for _, seed in runs}) > 1:
        varying.add("seed")
    return varying


def split_labels(labels: Mapping[str, str], varying: Collection[str]) -> tuple[dict[str, str], dict[str, str]]:
    """The labels of a run in two parts: those that all runs share, and the others. A cell can be in both.

    Args:
        varying: The result of :func:`find_varying`.
    """
    shared = {name: labels[name] for name in LABELS if name not in varying}
    distinct = {name: labels[name] for name in LABELS if name in varying}
    constants, variables = _divide_settings(labels, varying)
    if constants and variables:
        shared["cell"] = format_cell_label(list(constants), list(constants.values()))
        distinct["cell"] = format_cell_label(list(variables), list(variables.values()))
    return shared, distinct


def format_shared(labels: Mapping[str, str], seed: int, varying: Collection[str]) -> str:
    """A line with the labels that all runs share, given any of the runs. Empty if they share none."""
    shared, _ = split_labels(labels, varying)
    # The label of a cell already names its settings.
    parts = [label if name == "cell" else f"{name}={label}" for name, label in shared.items() if label != UNSWEPT]
    if not varying:  # the seed of a single run is its title
        return f"run: {', '.join(parts)}"
    if "seed" not in varying:
        parts.append(f"seed={seed}")
    return f"same for all runs: {', '.join(parts)}" if parts else ""


def format_title(labels: Mapping[str, str], seed: int, varying: Collection[str], width: int = sys.maxsize) -> str:
    """Title of a run, without the labels that all runs share. It leaves out further words to fit `width`.

    >>> labels = {"task": "digits", "model": "MLP", "optimizer": "SGD", "cell": "nodes=8, partition=IID"}
    >>> run = Coordinates.of(labels, {"network.nodes": 8, "partition": "IID"}, {})
    >>> for width in (60, 25):
    ...     print(format_title(run, 0, {"optimizer", "cell", "partition", "seed"}, width))
    SGD / partition=IID / seed 0
    SGD / IID / seed 0
    """
    forms = list_title_forms(labels, seed, varying)
    return next((title for title in forms if len(title) <= width), forms[-1])


def list_title_forms(labels: Mapping[str, str], seed: int, varying: Collection[str]) -> list[str]:
    """The whole title of a run, and a short one in which names such as "ring" stand without their key."""
    _, distinct = split_labels(labels, varying)
    whole = {name: label for name, label in distinct.items() if label != UNSWEPT}
    if "seed" in varying or not whole:
        whole["seed"] = f"seed {seed}"
    _, variables = _divide_settings(labels, varying)
    settings = [label if is_name(label) else f"{key}={label}" for key, label in variables.items()]
    short = whole | {"cell": ", ".join(settings)} if settings else whole
    return [_SEPARATOR.join(parts.values()) for parts in (whole, short)]


def _divide_settings(labels: Mapping[str, str], varying: Collection[str]) -> tuple[dict[str, str], dict[str, str]]:
    """The labels of the constant and of the varying swept settings, by their short names."""
    swept = _to_coordinates(labels).swept
    constants = {}
    variables = {}
    for path, name in zip(swept, shorten_paths(list(swept)), strict=True):
        if path in varying:
            variables[name] = swept[path].short_label
        else:
            constants[name] = swept[path].short_label
    return constants, variables


def _to_coordinates(labels: Mapping[str, str]) -> Coordinates:
    return labels if isinstance(labels, Coordinates) else Coordinates(labels)
