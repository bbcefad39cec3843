"""Writes the result of a run that has ended: parameters.npz and summary.json."""

from __future__ import annotations

import hashlib
import math
from pathlib import Path
from typing import Any

import numpy as np
import torch

from gossipsim.algorithm.unused import warn_unused_settings
from gossipsim.results import replace_atomically, write_json
from gossipsim.results.convergence import Evidence, Verdict
from gossipsim.trainers.active_run import ActiveRun
from gossipsim.trainers.buffers import SERVER_PREFIX, gather_buffer_arrays, model_to_arrays
from gossipsim.utils.trees import is_tree
from gossipsim.world import release_freed_memory


class ResultWriter:
    """The result of a run whose status is "complete" or "diverged"."""

    def __init__(self, run: ActiveRun, status: str) -> None:
        self._run = run
        self._status = status

    def write(self, directory: Path) -> None:
        """Writes both files on rank 0. They are synced to disk when the result is sealed. Collective.

        Raises:
            CannotWrite: Names the file.
        """
        run = self._run
        run.mix.catch_up()
        with run.nodes.at_averages():
            rows = run.nodes.world.gather(run.nodes.X)
            arrays = self._gather_arrays()
            strategy_warnings = run.loop.runner.gather_warnings()
            if run.nodes.world.rank != 0:
                return
            assert rows is not None
            run.recorder.verify()
            release_freed_memory()
            rows = rows.cpu()
            if run.trainer.keep_nodes:
                arrays = {"params": rows.numpy()} | arrays
            with replace_atomically(directory / "parameters.npz", durable=False) as file:
                np.savez(file, **arrays)
            summary = self._summarize(rows) | self._describe(strategy_warnings)
            write_json(directory / "summary.json", summary, durable=False)

    def _gather_arrays(self) -> dict[str, Any]:
        """The arrays of parameters.npz, except the rows of the nodes. Collective."""
        run = self._run
        evaluator = run.evaluator
        if run.trainer.keep_nodes:
            arrays = gather_buffer_arrays(run.nodes)
            arrays |= {name: values.numpy() for name, values in evaluator.changed_attributes().items()}
            if not evaluator.is_model_mean_of_nodes:  # a reader could not compute it from the rows
                arrays |= model_to_arrays(evaluator.gather_model(), SERVER_PREFIX)
        else:
            arrays = model_to_arrays(evaluator.gather_model())
        if run.callbacks.watcher is not None:
            arrays |= run.callbacks.watcher.to_arrays()
        return arrays

    def _summarize(self, rows: torch.Tensor) -> dict[str, Any]:
        """The fields of summary.json that say how the run went, which has ended with these rows (N, d)."""
        run = self._run
        summary = {
            "status": self._status,
            "nodes": run.nodes.world.nodes,
            "parameters": run.nodes.layout.d,
            "steps": run.nodes.step,
            "rounds": run.mix.round,
            "last": run.recorder.last(),
            "best": run.recorder.best(run.evaluator.modes),
            "params_sha256": _hash_rows(rows),
        }
        if run.evaluator.plan.measures_optimality:
            summary["verdict"] = self._judge(rows)
        if run.divergence.origin is not None:
            summary["diverged"] = run.divergence.origin
        if (watcher := run.callbacks.watcher) is not None:
            summary["watch"] = {"metric": watcher.metric, **watcher.best}
        return summary

    def _judge(self, rows: torch.Tensor) -> Verdict:
        if self._status == "diverged":
            return "worse than its start"
        run = self._run
        start = run.nodes.recipe.initial_model(0, run.nodes.world.device).parameters()
        start_norm = math.hypot(*(float(p.detach().double().norm()) for p in start))
        end_norm = float(run.evaluator.select_reported(rows).double().mean(0).norm())
        regularizer = run.nodes.oracles.regularizer
        has_objective = regularizer is None or regularizer.has_value
        size = max(start_norm, end_norm)
        epsilon = torch.finfo(rows.dtype).eps
        has_estimates = run.trainer.eval_samples is not None
        return Evidence(run.recorder.history, size, epsilon, has_objective, run.trainer.tol, has_estimates).judge()

    def _describe(self, strategy_warnings: list[str]) -> dict[str, Any]:
        """The fields of summary.json that say what was trained, and the warnings."""
        run = self._run
        components = run.components
        description: dict[str, Any] = {}
        if run.evaluator.modes:
            description["metric_modes"] = dict(run.evaluator.modes)
        model_takes = {"input_shape": run.nodes.task.input_shape, "num_classes": run.nodes.task.num_classes}
        if is_tree(model_takes):
            description["model_takes"] = model_takes
        description.update(components.description)
        description.update(run.evaluator.describe_models())
        warnings = [*description["warnings"], *run.evaluator.warnings, *strategy_warnings]
        if self._status == "complete":  # a diverged run may have ended before a setting could take effect
            warnings += warn_unused_settings(components.algorithm, run.loop.runner, components.run.optimizer)
        return description | {"warnings": warnings}


def _hash_rows(rows: torch.Tensor) -> str:
    digest = hashlib.sha256()
    for row in rows.numpy():  # rows have gaps between them, so all at once would need a copy
        digest.update(np.ascontiguousarray(row, dtype=row.dtype.newbyteorder("<")).data)
    return digest.hexdigest()
