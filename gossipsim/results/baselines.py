"""Compares each method with the baseline that has the same swept settings, with Holm's correction over all of them."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from gossipsim.config.names import shorten_paths
from gossipsim.results.cells import Cell
from gossipsim.results.differences import describe_differences
from gossipsim.results.files import LABELS
from gossipsim.results.frontier import find_rival, is_entry
from gossipsim.results.statistics import Comparison, adjust_holm, compare
from gossipsim.spec import did_you_mean
from gossipsim.utils.containers import group_by


@dataclass(frozen=True)
class Difference:
    """A cell minus its baseline. ``comparison`` is None without a baseline, or if one of the two has no value.

    ``differs`` is what else differs between the two.
    """

    cell: Cell
    labels: dict[str, Any]
    comparison: Comparison | None
    lost_seeds: int
    p_holm: float | None = None
    baseline: Cell | None = None
    baseline_labels: dict[str, Any] = field(default_factory=dict)
    differs: str = ""

    def to_row(self, scale: float = 1.0) -> dict[str, Any]:
        """Labels and numbers by column, None if undefined. `scale` multiplies the difference and its interval."""
        row = dict(self.labels)
        for name in ("difference", "low", "high"):
            value = getattr(self.comparison, name, None)
            row[name] = None if value is None else scale * value
        row["p"] = self.comparison.p if self.comparison else None
        row["p_holm"] = self.p_holm
        row["n"] = self.comparison.n if self.comparison else 0
        row["lost_seeds"] = self.lost_seeds
        row["differs"] = self.differs
        return row


FRONTIER = "frontier"
"""As a baseline, it stands for the best cell of the first experiment that sends no more bytes."""

Baseline = Mapping[str, Any] | Literal["frontier"]

REAL_COLUMNS = ("difference", "low", "high", "p", "p_holm")

_COMPONENTS = LABELS[:3]
"""The labels of task, model and optimizer."""


def format_setting(value: Any) -> str:
    """A swept value as it is typed on the command line."""
    return str(value) if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def compare_with_baseline(
    cells: Sequence[Cell], paths: Sequence[str], metric: str, baseline: Mapping[str, Any]
) -> list[Difference]:
    """The difference for each cell that is not a baseline. `paths` are the swept settings.

    Raises:
        ValueError: if `baseline` names no cell or all of them, or if several baselines fit a cell.
    """
    settings = list(map(_read_settings, cells))
    short_names = dict(zip(paths, shorten_paths(paths), strict=True))
    wanted = _resolve_baseline(baseline, settings, short_names)
    bases = _find_baselines(settings, wanted)
    if not bases:
        raise ValueError(f"baseline: no cell has {dict(baseline)}; nothing can be compared")
    if len(bases) == len(cells):
        raise ValueError(f"baseline: every cell has {dict(baseline)}; nothing can be compared")
    conditions = _list_conditions(settings, paths, wanted)
    titles = _choose_titles(settings, short_names)

    differences = []
    for index, (cell, row) in enumerate(zip(cells, settings, strict=True)):
        if index in bases:
            continue
        matches = [k for k in bases if _agree(row, settings[k], conditions)]
        if len(matches) > 1:
            labels = _label_cell(cell, titles)
            names = "; ".join(cells[k].labels["cell"] for k in matches)
            raise ValueError(f"baseline: several cells fit {labels}: {names}; add the setting in which they differ")
        differences.append(_subtract(cell, cells[matches[0]] if matches else None, metric, titles, besides=wanted))
    return _add_holm_correction(differences)


def compare_with_frontier(
    cells: Sequence[Cell], paths: Sequence[str], metric: str, first_experiment: Path
) -> list[Difference]:
    """The difference of each entry from its rival; see :mod:`~gossipsim.results.frontier`.

    Raises:
        ValueError: if the cells are only baselines, or only entries.
    """
    entries = [cell for cell in cells if is_entry(cell, first_experiment)]
    baselines = [cell for cell in cells if not is_entry(cell, first_experiment)]
    if not (entries and baselines):
        raise ValueError(f"baseline={FRONTIER!r} needs cells of two experiments: gs.load(baselines, mine)")
    titles = _choose_titles(list(map(_read_settings, cells)), dict(zip(paths, shorten_paths(paths), strict=True)))
    differences = [_subtract(entry, find_rival(entry, baselines, metric), metric, titles) for entry in entries]
    return _add_holm_correction(differences)


def _read_settings(cell: Cell) -> dict[str, Any]:
    return cell.runs[0].labeled_values | cell.labels


def _label_cell(cell: Cell, titles: Mapping[str, str]) -> dict[str, Any]:
    settings = _read_settings(cell)
    return {title: settings.get(name) for name, title in titles.items()}


def _subtract(
    cell: Cell, base: Cell | None, metric: str, titles: Mapping[str, str], besides: Collection[str] = ()
) -> Difference:
    if base is None:
        return Difference(cell, _label_cell(cell, titles), None, _count_lost_seeds([cell], metric))
    return Difference(
        cell,
        _label_cell(cell, titles),
        compare(cell, base, metric),
        _count_lost_seeds([cell, base], metric),
        baseline=base,
        baseline_labels=_label_cell(base, titles),
        differs=describe_differences(cell, base, besides),
    )


def _find_baselines(settings: Sequence[Mapping[str, Any]], wanted: Mapping[str, Any]) -> list[int]:
    """The indices of the cells that have all wanted values."""
    return [k for k, row in enumerate(settings) if all(_has_value(row, name, value) for name, value in wanted.items())]


def _list_conditions(
    settings: Sequence[Mapping[str, Any]], paths: Sequence[str], wanted: Mapping[str, Any]
) -> list[str]:
    """The settings in which a cell and its baseline must agree."""
    # A setting that the baseline's settings determine, as with zip, is part of the method.
    methods = group_by(settings, lambda row: tuple(format_setting(row.get(name)) for name in wanted)).values()
    return [name for name in (*_COMPONENTS, *paths) if any(_varies(rows, name) for rows in methods)]


def _choose_titles(settings: Sequence[Mapping[str, Any]], short_names: Mapping[str, str]) -> dict[str, str]:
    """The column title of each setting that distinguishes cells."""
    titles = {name: name for name in _COMPONENTS if _varies(settings, name)}
    for path, short in short_names.items():
        if _varies(settings, path):  # a graph's `p` must not replace the p-value
            titles[path] = path if short in (*LABELS, *REAL_COLUMNS, "n", "differs") else short
    if len({tuple(format_setting(row.get(name)) for name in titles) for row in settings}) < len(settings):
        titles["cell"] = "cell"  # only this label has the "#2" of cells with equal settings
    return titles


def _count_lost_seeds(cells: Sequence[Cell], metric: str) -> int:
    """The number of seeds whose run has no value in at least one of the cells."""
    return len({run.seed for cell in cells for run in cell.runs if run.seed not in cell.values(metric)})


def _add_holm_correction(differences: Sequence[Difference]) -> list[Difference]:
    adjusted = adjust_holm([each.comparison.p if each.comparison else None for each in differences])
    return [replace(each, p_holm=p) for each, p in zip(differences, adjusted, strict=True)]


def _resolve_baseline(
    baseline: Mapping[str, Any], settings: Sequence[Mapping[str, Any]], short_names: Mapping[str, str]
) -> dict[str, Any]:
    """The baseline's values by full path."""
    if not isinstance(baseline, Mapping) or not baseline:
        raise ValueError(f"baseline must name a setting and its value, like {{'strategy': 'gossip'}}, got {baseline!r}")
    full = {short: path for path, short in short_names.items()} | {name: name for name in (*LABELS, *short_names)}
    for name, value in baseline.items():
        if name not in full:
            raise ValueError(f"baseline: {name!r} is not swept{did_you_mean(name, full)}; use {', '.join(full)}")
        if not any(_has_value(row, full[name], value) for row in settings):
            known = dict.fromkeys(format_setting(row.get(full[name])) for row in settings)
            raise ValueError(f"baseline: no cell has {name}={value!r}; there are {', '.join(known)}")
    return {full[name]: value for name, value in baseline.items()}


def _has_value(row: Mapping[str, Any], name: str, value: Any) -> bool:
    return name in row and value in (row[name], format_setting(row[name]))


def _varies(rows: Sequence[Mapping[str, Any]], name: str) -> bool:
    return any(row.get(name) != rows[0].get(name) for row in rows)


def _agree(a: Mapping[str, Any], b: Mapping[str, Any], names: Sequence[str]) -> bool:
    """Whether two cells agree in these settings, apart from those that only one of them has."""
    return all(a[name] == b[name] for name in names if name in a and name in b)
