"""Writes the result of a run that has ended: parameters.npz and summary.json."""

from __future__ import annotations

import hashlib
import itertools
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from gossipsim.data.problem import Problem
from gossipsim.mixing.disagreement import ROW_SUM_TOLERANCE
from gossipsim.models.observed_entries import list_observed_entries
from gossipsim.results.convergence import Evidence, Verdict
from gossipsim.results.feasible_sets import FEASIBLE_SETS
from gossipsim.results.files import replace_atomically, write_json
from gossipsim.results.recorded_run import PARTIAL_METRICS
from gossipsim.results.run_record import RunRecord
from gossipsim.trainers.active_run import ActiveRun
from gossipsim.trainers.algorithm.buffer_averaging import find_operation_obstacle, group_float_buffers, runs_push_sum
from gossipsim.trainers.algorithm.feasibility import ENDS_OUTSIDE, has_infeasible_node
from gossipsim.trainers.algorithm.rounds import UNCOUNTED_MEAN
from gossipsim.trainers.algorithm.unused import warn_unused_settings
from gossipsim.trainers.batch_dependence import describe_evaluation_batches
from gossipsim.trainers.buffers import (
    BEST_NODES_PREFIX,
    BEST_PREFIX,
    BUFFER_PREFIX,
    SERVER_PREFIX,
    Arrays,
    find_broken_ties,
    list_stored_buffers,
    model_to_arrays,
)
from gossipsim.trainers.metrics import all_gather_json
from gossipsim.trainers.node_arrays import StreamedArray, stream_by_name, stream_rows, write_npz
from gossipsim.trainers.partial_metrics import describe_partial_fields, find_partial_fields
from gossipsim.trainers.set_summary import describe_sets
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.utils.named_warnings import WarningText, read_summary_warnings, to_summary_fields
from gossipsim.utils.trees import is_tree
from gossipsim.world.byte_transfer import Bytes, exhausting


class ResultWriter:
    """The result of a run whose status is "complete" or "diverged"."""

    def __init__(self, run: ActiveRun, status: str, warnings: Sequence[str] = (), *, has_resumed: bool = False) -> None:
        self._has_resumed = has_resumed
        self._run = run
        self._status = status
        self._warnings = warnings

    def write(self, directory: Path) -> None:
        """Writes both files on rank 0. They are synced to disk when the result is sealed. Collective.

        Raises:
            CannotWrite: Names the file.
        """
        run = self._run
        world = run.nodes.world
        run.mix.catch_up()
        world.finish_background()  # a run can end in the middle of a round
        with run.nodes.at_averages():
            run.state_watch.agree_on_state(for_files=True)
            gathered_warnings = run.loop.runner.gather_warnings() + run.callbacks.gather_warnings()
            gathered_warnings += run.state_watch.gather_warnings() + self._warn_tied_buffers()
            if self._ends_outside():
                gathered_warnings.append(WarningText("infeasible-iterates", ENDS_OUTSIDE))
            end_norm = self._measure_end_norm()
            statistics = self._describe_statistics()
            digest = hashlib.sha256()
            rows = stream_rows(world, run.nodes.X)
            rows = rows._replace(pieces=_add_to_digest(digest, rows.pieces))
            arrays = self._list_arrays(rows)
            release_freed_memory()

            # The rows are hashed even if they are not stored. They then travel last.
            with exhausting(itertools.chain(*(array.pieces for array in arrays.values()), rows.pieces)):
                if world.rank == 0:
                    run.recorder.verify()
                    with replace_atomically(directory / "parameters.npz", durable=False) as file:
                        write_npz(file, arrays)
            batches = self._describe_batches()  # it runs the model, so it follows the stored arrays
            if world.rank == 0:
                summary = self._summarize(digest.hexdigest(), end_norm) | self._describe(gathered_warnings)
                if self._has_resumed:
                    self._mark_partial_metrics(summary, directory)
                write_json(directory / "summary.json", summary | statistics | batches, durable=False)

    def _mark_partial_metrics(self, summary: dict[str, Any], directory: Path) -> None:
        record = RunRecord.read_or_empty(directory)
        if fields := find_partial_fields(self._run.recorder.history, record.changed_metrics, record.metrics):
            summary[PARTIAL_METRICS] = fields
            summary["best"] = {name: value for name, value in summary["best"].items() if name not in fields}
            summary.update(to_summary_fields([*read_summary_warnings(summary), describe_partial_fields(fields)]))

    def _list_arrays(self, rows: StreamedArray) -> dict[str, StreamedArray]:
        """The arrays of parameters.npz, in the same order on all ranks. Collective."""
        run = self._run
        reported = run.evaluator.reported
        world = run.nodes.world
        arrays = {}
        single: Arrays  # the arrays that every rank has
        if run.trainer.keep_nodes:
            arrays = {"params": rows} | stream_by_name(world, list_stored_buffers(run.nodes), BUFFER_PREFIX)
            single = {name: values.numpy() for name, values in reported.changed_attributes().items()}
            if not reported.is_model_mean_of_nodes:  # a reader could not compute it from the rows
                single |= model_to_arrays(reported.gather_model(), SERVER_PREFIX)
        else:
            single = model_to_arrays(reported.gather_model())
        best_nodes = {}
        if (watcher := run.callbacks.watcher) is not None:
            single |= model_to_arrays(watcher.model, BEST_PREFIX)
            best_nodes = stream_by_name(world, watcher.node_models, BUFFER_PREFIX)
        arrays |= {name: StreamedArray.of(values) for name, values in single.items()}
        return arrays | {f"{BEST_NODES_PREFIX}{name}": array for name, array in best_nodes.items()}

    def _describe_statistics(self) -> dict[str, Any]:
        """The fields on changing buffers. They say if `average_buffers` is on, or would be no remedy. Collective."""
        run = self._run
        fields = run.evaluator.reported.describe_statistics()
        if not fields:
            return fields
        if not self._can_average_buffers():
            if fields["running_statistics"] == "local":
                fields["buffer_averaging"] = "unavailable"
        elif run.components.algorithm.averages_buffers:
            fields["buffer_averaging"] = "on"
        return fields

    def _describe_batches(self) -> dict[str, Any]:
        """The field on the batches of evaluations, if the user's code may depend on their size. Collective."""
        run = self._run
        if self._status != "complete" or not (run.nodes.config.user_code and Problem(run.nodes.task).loads_batches):
            return {}
        recorded = all_gather_json(run.nodes.world, list(run.recorder.last()))
        return {"eval_batches": describe_evaluation_batches(run.evaluator, recorded)}

    def _warn_tied_buffers(self) -> list[str]:
        """A warning if an average is wrong because buffers are tied only on some nodes or at first. Collective."""
        run = self._run
        algorithm = run.components.algorithm
        sends_buffers = algorithm.averages_buffers or algorithm.claims.over == "server"
        # Evaluations keep buffers apart that start apart. But a node cannot receive two averages in one tensor.
        separate = dict(run.nodes.template.named_buffers())
        for name, first_name in sorted(run.evaluator.reported.model.partial_ties):
            if sends_buffers or name not in separate:
                return [
                    WarningText(
                        "buffer-averaging",
                        f"the buffers {first_name} and {name} are tied on only some nodes, so their averages can be "
                        "wrong; give each its own tensor with clone()",
                    )
                ]
        if not sends_buffers:
            return []
        for name, first_name in find_broken_ties(run.nodes, run.evaluator.reported.model.initial_ties).items():
            may_be_personal = run.evaluator.reported.has_personal_models and first_name not in run.nodes.shared_buffers
            if not may_be_personal:
                return [
                    WarningText(
                        "buffer-averaging",
                        f"the buffer {name} is never sent, because it starts as the same tensor as {first_name}; "
                        "give each its own tensor with clone()",
                    )
                ]
        return []

    def _can_average_buffers(self) -> bool:
        run = self._run
        algorithm = run.components.algorithm
        used = run.loop.runner.list_used_operations() or set()
        if algorithm.claims.over == "server" or not (run.mix.exchanges or "all-reduce" in used):
            return False
        if algorithm.find_buffer_obstacle(is_private=run.trainer.privacy is not None):
            return False
        if find_operation_obstacle(run.loop.runner.strategy, used):
            return False
        follows_graph = algorithm.uses_graph and "all-reduce" not in used and not runs_push_sum(algorithm.strategy)
        if follows_graph:  # the user's own push-sum may have no claims
            row_sums = algorithm.network.matrix(0).sum(axis=1)
            if abs(row_sums - 1).max() > ROW_SUM_TOLERANCE:
                return False
        return bool(group_float_buffers(run.nodes.template, run.nodes.shared_buffers))

    def _ends_outside(self) -> bool:
        """Whether a node of a complete run is not feasible. Collective."""
        nodes = self._run.nodes
        if self._status != "complete" or not nodes.oracles.is_constrained:
            return False
        (is_feasible,) = nodes.world.agree(int(self._run.recorder.last().get("feasibility_worst") == 0))
        return not is_feasible and nodes.holds_anywhere(has_infeasible_node(nodes))

    def _measure_end_norm(self) -> float | None:
        """The norm of the averaged model, if the run gets a verdict. Collective."""
        reported = self._run.evaluator.reported
        if not reported.plan.measures_optimality:
            return None
        return float(reported.mean(self._run.nodes.X).double().norm())

    def _summarize(self, params_sha256: str, end_norm: float | None) -> dict[str, Any]:
        """The fields of summary.json that say how the run went."""
        run = self._run
        summary = {
            "status": self._status,
            "nodes": run.nodes.world.nodes,
            "parameters": run.nodes.layout.d,
            "steps": run.nodes.step,
            "rounds": run.mix.round,
            "last": run.recorder.last(),
            "best": run.recorder.best(run.evaluator.modes),
            "params_sha256": params_sha256,
        }
        if end_norm is not None:
            summary["verdict"] = self._judge(end_norm)
        if run.divergence.origin is not None:
            summary["diverged"] = run.divergence.origin
        if run.divergence.cause is not None:
            summary["divergence_cause"] = run.divergence.cause
        if (watcher := run.callbacks.watcher) is not None:
            summary["watch"] = {"metric": watcher.metric, **watcher.best}
        return summary

    def _judge(self, end_norm: float) -> Verdict:
        if self._status == "diverged":
            return "worse than its start"
        run = self._run
        start = run.nodes.config.initial_model(0, run.nodes.world.device).parameters()
        start_norm = math.hypot(*(float(p.detach().double().norm()) for p in start))
        regularizer = run.nodes.oracles.regularizer
        has_objective = regularizer is None or regularizer.has_value
        size = max(start_norm, end_norm)
        epsilon = torch.finfo(run.nodes.X.dtype).eps
        has_estimates = run.trainer.ends_with_other_samples
        return Evidence(run.recorder.history, size, epsilon, has_objective, run.trainer.tol, has_estimates).judge()

    def _describe(self, gathered_warnings: list[str]) -> dict[str, Any]:
        """The fields of summary.json that say what was trained, and the warnings."""
        run = self._run
        components = run.components
        description: dict[str, Any] = {}
        if run.evaluator.modes:
            description["metric_modes"] = dict(run.evaluator.modes)
        model_takes = {"input_shape": run.nodes.task.input_shape, "num_classes": run.nodes.task.num_classes}
        if is_tree(model_takes) and not list_observed_entries(run.nodes.template):  # that model takes the data
            description["model_takes"] = model_takes
        description.update(components.description)
        description.update(run.evaluator.describe_models())
        if run.nodes.world.nodes > 1 and UNCOUNTED_MEAN in (run.loop.runner.list_used_operations() or ()):
            description["uncounted_means"] = True
        parameters = run.evaluator.reported.model.parameters
        if sets := describe_sets(run.nodes.oracles, parameters, components.run.task, components.run.optimizer):
            description[FEASIBLE_SETS] = sets
        if run.evaluator.start_moved:
            description["start_moved"] = run.evaluator.start_moved
        warnings = [*read_summary_warnings(description), *run.evaluator.warnings, *gathered_warnings, *self._warnings]
        if self._status == "complete":  # a diverged run may have ended before a setting could take effect
            spec = components.run
            warnings += warn_unused_settings(components.algorithm, run.loop.runner, spec.optimizer, spec.cell)
            if (budget := run.trainer.budget_option) is not None:
                has_all_steps = run.nodes.step == run.trainer.steps
                warnings += budget.warn_about_spending(run.mix, run.recorder.history[-1], has_all_steps=has_all_steps)
        return description | to_summary_fields(warnings)


def _add_to_digest(digest: hashlib._Hash, pieces: Iterator[Bytes]) -> Iterator[Bytes]:
    for piece in pieces:
        digest.update(piece.data)
        yield piece
