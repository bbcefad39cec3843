"""The trained model of a run, built as it was for the run and filled from its files: `run.model()`."""

from __future__ import annotations

import sys
import warnings
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from gossipsim.config import ConfigError, Origins, RunSpec
from gossipsim.config.json_source import Source
from gossipsim.config.origins import Anchor
from gossipsim.config.runs import digest_of
from gossipsim.nodes import Recipe, RowLayout
from gossipsim.nodes.layout import restore_buffers
from gossipsim.parts import Parts
from gossipsim.results import Run, experiment_of, read_json
from gossipsim.trainers.buffers import buffers_of_node, first_and_mean, flatten, restore_mean
from gossipsim.world import World

SECTIONS = ("task", "model", "optimizer", "trainer", "strategy", "partition", "network", "seed")


def model_of(run: Run, node: int | None) -> nn.Module:
    """See :meth:`gossipsim.results.Run.model`."""
    rows = torch.from_numpy(run.parameters())
    if node is not None and not 0 <= node < len(rows):
        raise ValueError(f"node {node}: the run has the nodes 0 to {len(rows) - 1}")
    try:
        recipe = _recipe(run, without=("augment", "initial"))
        model = recipe.initial_model(node or 0)
        if RowLayout(model).frozen and (initial := run.spec["trainer"]["params"].get("initial")):
            _check_unchanged(run, initial)
            recipe = _recipe(run, without=("augment",))
            model = recipe.initial_model(node or 0)
    except ConfigError as error:
        raise ValueError(f"{error}; a class of your own must be importable: put its folder on sys.path") from error
    with np.load(run.directory / "parameters.npz", allow_pickle=False) as stored:
        arrays = {name: stored[name] for name in stored if name != "params"}
    byzantine = set(run.spec["network"].get("byzantine", {}).get("nodes", ()))
    nodes = [k for k in range(len(rows)) if k not in byzantine] if node is None else [node]
    layout, theirs = RowLayout(model), [buffers_of_node(arrays, k) for k in nodes]
    if layout.frozen and len(nodes) > 1 and recipe.init == "independent":  # what came with the model is not stored
        theirs = [layout.buffers_of(recipe.initial_model(k)) | own for k, own in zip(nodes, theirs, strict=True)]
    row = World(len(nodes)).mean(rows[nodes] if byzantine else rows) if node is None else rows[node]
    with torch.no_grad():
        for p, view in zip((p for p in model.parameters() if p.requires_grad), layout.views(row), strict=True):
            p.copy_(view)
        _put(model, layout, theirs)
    return model.eval()


def _put(model: nn.Module, layout: RowLayout, theirs: list[dict[str, torch.Tensor]]) -> None:
    """The buffers and frozen parameters of a node, or those of the mean model."""
    beside, names = layout.buffers_of(model), list(theirs[0])
    if missing := sorted(beside.keys() - theirs[0].keys() - layout.frozen):
        text = f"the files of this run do not have {', '.join(missing)}, which earlier versions did not store"
        warnings.warn(text, stacklevel=4)
    if len(theirs) == 1:
        restore_buffers(model, theirs[0])
    elif names:
        restore_mean(
            beside, names, *first_and_mean(World(len(theirs)), torch.stack([flatten(own, names) for own in theirs]))
        )


def _check_unchanged(run: Run, initial: Any) -> None:
    """Raises ValueError if the file with the frozen parameters is not the one that the run has read."""
    if isinstance(initial, str) and digest_of(initial) != read_json(run.directory / "run.json")["files"].get(initial):
        raise ValueError(f"{initial} is missing or has changed since the run; restore it: it has the frozen parameters")


def _recipe(run: Run, without: tuple[str, ...]) -> Recipe:
    """The recipe of the nodes, without some params of the trainer, whose files or objects may no longer exist."""
    _find_modules(run)
    written = Anchor(Source(str(run.directory / "run.json"), run.spec))
    spec: dict[str, Any] = {name: run.spec[name] for name in SECTIONS}
    if spec["trainer"]["class"].startswith("gossipsim.trainers."):
        params = {name: value for name, value in spec["trainer"]["params"].items() if name not in without}
        spec["trainer"] = {**spec["trainer"], "params": params}
    parts = Parts(RunSpec(**spec, cell=run.swept, labels=run.labels, origins=Origins({(): written})))
    if takes := run.summary.get("model_takes"):  # the data need not be there
        parts.task = SimpleNamespace(**{name: _as_given(value) for name, value in takes.items()})
    return parts.recipe(tried=False)


def _as_given(value: Any) -> Any:
    """JSON has no tuples, and a shape is one."""
    return tuple(value) if isinstance(value, list) else value


def _find_modules(run: Run) -> None:
    """Lets classes be found that lay beside the experiment file."""
    environment = experiment_of(run.directory) / "env.json"
    folders = read_json(environment).get("import_path", []) if environment.exists() else []
    sys.path += [folder for folder in folders if folder not in sys.path]
