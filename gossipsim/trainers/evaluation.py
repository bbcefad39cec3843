"""The fields of a run's records, bitwise identical for any number of processes.

`Evaluator` puts each record together from four sources:

    ReportedModel    which model and which nodes the metrics describe
    ConsensusState   the mean of the rows, and the distances to it
    TrainObjective   the training loss, optimality and feasibility
    HeldOutSets      the metrics on validation and test data

Work is split over processes in pieces whose bounds do not depend on the number of processes: a node's shard, a batch of
a held-out set. The results are collected in order.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.engines.task_edits import find_edited_loss
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.nodes.objective import COUNTED_ORACLES
from gossipsim.results.convergence import GRADIENT_MEASURES
from gossipsim.results.metrics import COUNTERS, MEAN_SQUARE_DISTANCE, PERSONAL_SPREAD, get_base_metric, mode_of
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.metrics import build_metrics, resolve_metric_modes
from gossipsim.tasks.signatures import choose_eval_batch_size
from gossipsim.tasks.text import LanguageModeling
from gossipsim.trainers.batch_metrics import BatchMetrics
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.drift import DriftMeter
from gossipsim.trainers.evaluation_plan import EvaluationPlan
from gossipsim.trainers.held_out import HeldOutSets, LocalMetrics
from gossipsim.trainers.metrics import LocalObjective, MetricValues, SetMetrics, all_gather_json, flatten_metrics
from gossipsim.trainers.model_metrics import (
    PARAMETER_METRICS,
    compute_radius_share,
    count_nonzeros,
    find_weight_balls,
    parse_pruned_metric,
    prune_by_magnitude,
    select_model_metrics,
)
from gossipsim.trainers.radius_advice import warn_about_small_sets
from gossipsim.trainers.reported_model import ReportedModel, compute_mean
from gossipsim.trainers.train_objective import TrainObjective
from gossipsim.utils.named_warnings import WarningText


class Evaluator:
    """Evaluates the rows of `nodes`. Its methods are collective.

    Attributes:
        modes: "max" or "min" for metrics whose name does not imply the direction.
        drift: Measures the local steps, if requested.
        covers_all_nodes: Whether the next `feasibility_worst` measures every node, and not only the reported model.
    """

    drift: DriftMeter | None = None
    _strategy_metrics: tuple[int, MetricValues] | None = None  # with their step, which may be evaluated twice

    def __init__(self, nodes: Nodes, plan: EvaluationPlan) -> None:
        self.nodes = nodes
        self.world = nodes.world
        self.plan = plan
        self._oracles = nodes.oracles
        self.covers_all_nodes = not plan.defers_violations

        self.start_moved = float(getattr(nodes.template_optimizer, "start_moved", 0.0))
        self._set_warnings = warn_about_small_sets(nodes, self.start_moved)
        self.reported = ReportedModel(nodes, plan)

        self.task = self.reported.model.bind_task()
        objects = build_metrics(self.task, plan.metrics)
        self.modes = resolve_metric_modes(self.task, plan.metrics, objects)
        train = Split(*plan.train)
        self._metrics, objective = self._build_measures(objects, train)
        self.objective = TrainObjective(self.reported, train, self._metrics, objective)
        self.held_out = HeldOutSets(self.reported, self._metrics)
        declared = [name for name, spec in plan.metrics.items() if not spec["class"]]
        self._model_metrics = select_model_metrics([*plan.logged, *declared], plan.held_out)

        # Findings of earlier evaluations
        self._never_logged: list[str] = []
        self._undefined: list[str] = []

    def _build_measures(
        self, objects: Mapping[str, Any], train: Split
    ) -> tuple[SetMetrics, Callable[..., float | torch.Tensor]]:
        """The metrics of a held-out set, and the objective on a shard."""
        model = self.reported.model
        problem = Problem(self.task)
        if problem.loads_batches:
            in_batches = BatchMetrics(model, self.task, objects, self.plan.batch_size)
            return in_batches, in_batches.objective
        chunk: int | None = self.plan.batch_size or problem.eval_batch_size
        chunk = chunk or choose_eval_batch_size(self.nodes.template, self.nodes.config.batch_size)
        metrics = SetMetrics(model, self.task, objects, chunk)
        return metrics, LocalObjective(model, self.task, train, metrics)

    def select_samples(self, *, is_last: bool) -> None:
        """Selects the data of further evaluations: about `plan.last_samples` or `plan.samples` random samples."""
        self.objective.select_samples(is_last=is_last)
        self.held_out.select_samples(is_last=is_last)
        self.covers_all_nodes = is_last or not self.plan.defers_violations

    def watch_drift(self, mix: Mix, every: int | None, total: int) -> None:
        """Measures :attr:`drift` every `every` steps and at the last one; None disables it."""
        if every is not None:
            self.drift = DriftMeter(self.nodes, mix, every, total)

    def all_metrics(self, state: ConsensusState, local_metrics: LocalMetrics) -> MetricValues:
        """All metrics of a record in history.jsonl, in its order."""
        model = state.model
        needs_gradient = self._oracles.has_gap or self.plan.measures_optimality
        problem = Problem(self.task)
        may_have_gradient = problem.finds_gradient or problem.has_gradient
        loss, gradient = self.objective.train_loss(model, gradient=needs_gradient and may_have_gradient)
        if problem.finds_gradient and not all(self.world.all_gather_json(problem.has_gradient)):
            gradient = None  # the calls have shown that the functions are black boxes
        metrics = (
            {"train_loss": loss}
            | self.objective.average_step_metrics()
            | self.held_out.measure(model)
            | self.summarize_local_metrics(local_metrics)
        )
        metrics["consensus"] = state.consensus
        if self.plan.personal:
            metrics[PERSONAL_SPREAD] = state.measure_spread(self.plan.personal)
        elif self.reported.has_personal_models:
            metrics[PERSONAL_SPREAD] = state.consensus
        metrics |= self.objective.measure_suboptimality(loss) | self.objective.measure_distance(model)
        if self.plan.server_model is not None and self.objective.knows_optimum:
            # It does not follow from the distance of the server's model.
            distance = self.objective.measure_distance(state.mean)["distance"]
            metrics[MEAN_SQUARE_DISTANCE] = state.consensus + distance**2
        if gradient is not None:
            metrics |= self.objective.measure_stationarity(model, gradient)
        if self._oracles.has_violation:
            metrics["feasibility"] = self._oracles.compute_violation(model)
            metrics["feasibility_worst"] = metrics["feasibility"]
            if self.covers_all_nodes:
                metrics["feasibility_worst"] = self.objective.find_worst_violation()
        if (measure := Problem(self.task).parameter_metrics) is not None:
            module = self.reported.model_at(model)
            measured: MetricValues = self.reported.model.attempt(lambda: dict(flatten_metrics(measure(module))), {})
            metrics |= measured
        if self._model_metrics:
            metrics |= self._measure_missing(model, metrics)
        self.nodes.records.reserved = {*metrics, *COUNTERS, "batch_loss", "epsilon"}.difference(GRADIENT_MEASURES)
        return metrics | self._average_records()

    def selected_metrics(self, names: list[str], state: ConsensusState) -> MetricValues:
        """The requested EXTRA_STEP_FIELDS that apply to this run, in the order of `names`."""
        values = self.objective.measure_fields(names, state)
        if any(name.startswith(("val_", "test_")) for name in names):
            values |= self.held_out.measure(state.model)
        if of_model := [name for name in select_model_metrics(names, ()) if name not in values]:
            values |= self._measure_model(state.model, of_model)
        rates = [optimizer.param_groups[0].get("lr") for optimizer in self.nodes.engine.optimizers]
        if rates and rates[0] is not None:
            values["learning_rate"] = float(rates[0])
        self._never_logged = [
            name for name in names if name not in values and name.partition("_")[0] in self.plan.held_out
        ]
        drift = {} if self.drift is None or "drift" not in names else self.drift.current_values()
        return {name: values[name] for name in names if name in values} | drift

    def summarize_local_metrics(self, local_metrics: LocalMetrics) -> MetricValues:
        """`..._mean` over the evaluated nodes, and `..._worst` if the metric's direction is known.

        `own_test_..._weighted` is the mean in which each node counts with its number of test samples.
        """
        metrics: MetricValues = {}
        for name, by_node in local_metrics.items():
            values = [value for value in by_node if value is not None]
            mean = metrics[f"{name}_mean"] = compute_mean(np.array(values)) if values else None
            if mode := mode_of(f"{name}_mean", self.modes):  # the name itself may end like a statistic: f1_weighted
                worst = min if mode == "max" else max
                metrics[f"{name}_worst"] = mean if mean is None or math.isnan(mean) else worst(values)
            if name.startswith("own_test_"):
                sizes = [len(self.plan.test_shards[node]) for node, value in enumerate(by_node) if value is not None]
                metrics[f"{name}_weighted"] = float(np.average(values, weights=sizes)) if values else None
        return metrics

    def count_oracle_calls(self) -> dict[str, int]:
        """Gradients and calls of oracles, summed over all nodes.

        Problems without a set or a regularizer have no counters for them. Losses and Hessian-vector products are
        listed from their first call on. The same message tells all ranks of the guard's `has_monitoring_failed`.
        """
        nodes = self.nodes
        counts = nodes.count_work()
        if self.world.size > 1:
            own = torch.tensor([[*counts.values(), nodes.guard.has_monitoring_failed]], dtype=torch.float64)
            *totals, failures = self.world.all_gather(own, self.world.size).sum(0).tolist()
            counts = dict(zip(counts, map(int, totals), strict=True))
            nodes.guard.has_monitoring_failed = failures > 0
        return {name: count for name, count in counts.items() if count or name not in COUNTED_ORACLES.values()}

    def _average_records(self) -> MetricValues:
        """The means of the values that the strategy has passed to `nodes.record` since the last evaluation."""
        nodes = self.nodes
        if self._strategy_metrics is None or self._strategy_metrics[0] != nodes.step:
            hosted = [(name, nodes.ids[k], value) for name, k, value in nodes.records.take()]
            by_name: dict[str, list[float]] = {}
            for name, node, value in all_gather_json(self.world, hosted):
                if self.plan.honest is None or self.plan.honest[node]:
                    by_name.setdefault(name, []).append(value)
            nodes.records.check_names(by_name)
            means: MetricValues = {name: compute_mean(np.array(by_name[name])) for name in sorted(by_name)}
            self._strategy_metrics = nodes.step, means | nodes.records.take_summaries()
        return self._strategy_metrics[1]

    def _measure_missing(self, mean: torch.Tensor, metrics: MetricValues) -> MetricValues:
        """The requested metrics of the model that the task has not measured."""
        # If the task has a metric of that name, its entry in `metrics` only gave the direction.
        taken = {get_base_metric(name) for name in metrics}.difference(self.plan.logged)
        names = [name for name in self._model_metrics if name not in metrics and name not in taken]
        values = self._measure_model(mean, names) | self._measure_nodes(names)
        self._undefined = [name for name in names if name not in values]
        return values

    def _measure_nodes(self, names: Sequence[str]) -> MetricValues:
        """Those of `names` that are means over the honest nodes, and are defined for this run."""
        views = self.nodes.layout.views
        hosted: dict[str, list[float]] = {}
        if "nonzeros_per_node" in names:
            hosted["nonzeros_per_node"] = [count_nonzeros(row) for row in self.nodes.X]
        if "radius_share" in names and (balls := find_weight_balls(self.reported.model.parameters, self._oracles.sets)):
            hosted["radius_share"] = [compute_radius_share(views(row), balls) for row in self.nodes.X]
        means: MetricValues = {}
        for name, values in hosted.items():
            by_node = self.reported.gather_per_node(torch.tensor(values, dtype=torch.float64))
            means[name] = compute_mean(self.reported.select_honest(by_node).numpy())
        return means

    def _measure_model(self, row: torch.Tensor, names: Sequence[str]) -> MetricValues:
        """Those of `names` that :mod:`~gossipsim.trainers.model_metrics` defines for this model, at a row (d,)."""
        parameters, columns = self.reported.model.parameters, self.nodes.layout.slices
        values: MetricValues = {}
        by_sparsity: dict[float, MetricValues] = {}
        for name in names:
            if name in PARAMETER_METRICS and (name != "rank" or any(p.dim() > 1 for p in parameters)):
                tensors = (row[span].view(p.shape) for p, span in zip(parameters, columns, strict=True))
                values[name] = PARAMETER_METRICS[name](*tensors)
            elif pruned := parse_pruned_metric(name):
                metric, sparsity = pruned
                if sparsity not in by_sparsity:
                    pruned_row = prune_by_magnitude(row, parameters, columns, sparsity)
                    by_sparsity[sparsity] = self.held_out.measure(pruned_row)
                if metric in by_sparsity[sparsity]:
                    values[name] = by_sparsity[sparsity][metric]
        return values

    @property
    def warnings(self) -> list[str]:
        """Warnings about the initial model and the evaluations."""
        warnings = list(self._set_warnings)
        warnings += self._warn_edited_loss()
        if self.objective.has_rejected_optimum:
            warnings.append(
                WarningText(
                    "missing-metric",
                    "suboptimality is not recorded: the task's optimum is not in the optimizer's feasible set",
                )
            )
        derives_all = getattr(type(self.task), "metrics_fn", None) is LanguageModeling.metrics_fn
        reduces_all = isinstance(self.task, DatasetTask) and self.task.has_only_reduced_metrics
        combines_exactly = (derives_all or reduces_all) and not self._metrics.has_edited_metrics
        if self._metrics.measured_in_parts and not combines_exactly:
            warnings.append(
                WarningText(
                    "memory-use",
                    "the outputs for a held-out set need too much memory: metrics_fn is averaged over parts of the "
                    "set; metrics with update and compute, such as those of torchmetrics, still cover the whole set",
                )
            )
        if self.reported.has_personal_models and not (self.held_out.evaluated_ids and self.plan.held_out):
            cause = "personal" if self.plan.personal else "the nodes never communicate"
            warnings.append(
                WarningText(
                    "personal-models",
                    f"{cause}: all metrics are those of the averaged model, which no node has; to evaluate the nodes' "
                    "own models, pass a validation or test set and leave local_eval on",
                )
            )
        if self.nodes.guard.has_monitoring_failed:  # which explains missing metrics
            return warnings
        if self._never_logged:
            warnings.append(WarningText("missing-metric", f"log: the task has no {', '.join(self._never_logged)}"))
        # A baseline has no radius. The experiment warns if none of its runs has one.
        if undefined := [name for name in self._undefined if name not in (*self._never_logged, "radius_share")]:
            warnings.append(
                WarningText(
                    "missing-metric", f"not recorded, because the task or the model has none: {', '.join(undefined)}"
                )
            )
        return warnings

    def _warn_edited_loss(self) -> list[str]:
        """Warnings about formulas that cannot follow an edit of a built-in loss. The edit may well be harmless."""
        method = find_edited_loss(self.task)
        if method is None:
            return []
        warnings: list[str] = []
        if self.plan.optimum is not None:
            warnings.append(
                WarningText(
                    "edited-code",
                    f"{method} was edited, but the task's optimum does not follow from it; "
                    "if the minimum has moved, change `optimum` too, or suboptimality and distance are wrong",
                )
            )
        if self.nodes.config.loss is not None:
            warnings.append(
                WarningText(
                    "edited-code",
                    f"{method} was edited, but label smoothing and mixup train with SoftCrossEntropy instead of "
                    "loss_fn; edit that class too, or turn them off",
                )
            )
        return warnings

    def describe_models(self) -> dict[str, Any]:
        """The fields of summary.json that say which models the metrics cover, if not the usual ones."""
        description = self.reported.describe()
        earlier, last = self.held_out.node_counts
        honest = len(self.reported.honest_ids)
        if 0 < earlier < honest:
            description["evaluated_nodes"] = {"local": last, "own": honest}
        return description
