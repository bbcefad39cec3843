"""Metrics of the mean model and of the nodes' own models, bitwise identical for any number of processes.

Work is split over processes in pieces whose bounds do not depend on the number of processes: a node's shard, a batch of
a held-out set. The results are collected in order.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from gossipsim.algorithm.server_model import insert_server_model
from gossipsim.data.columns import Pair
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.engines.layout import aligned, find_unequal
from gossipsim.engines.node import restore_attributes
from gossipsim.mixing import Mix
from gossipsim.mixing.averaging import average_masked
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.nodes.objective import COUNTED_ORACLES
from gossipsim.nodes.personal import Personal
from gossipsim.results import mode_of
from gossipsim.results.convergence import GRADIENT_MEASURES
from gossipsim.results.metrics import (
    COUNTERS,
    MEAN_SQUARE_DISTANCE,
    PERSONAL_SPREAD,
    count_local_nodes,
    get_base_metric,
)
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.metrics import build_metrics, resolve_metric_modes
from gossipsim.tasks.signatures import choose_eval_batch_size
from gossipsim.tasks.task import Optimum
from gossipsim.tasks.text import LanguageModeling
from gossipsim.trainers.batch_metrics import BatchMetrics
from gossipsim.trainers.buffers import ATTRIBUTE_PREFIX, BUFFER_PREFIX, read_hosted_attributes
from gossipsim.trainers.drift import DriftMeter
from gossipsim.trainers.metrics import (
    EvaluationModel,
    LoadModel,
    MetricValues,
    Objective,
    PartMetrics,
    SetMetrics,
    all_gather_json,
    average_parts,
    flatten_metrics,
)
from gossipsim.trainers.model_metrics import (
    PARAMETER_METRICS,
    parse_pruned_metric,
    prune_by_magnitude,
    select_model_metrics,
)
from gossipsim.trainers.presence import Presence
from gossipsim.utils.streams import generator
from gossipsim.world.columns import allocate_like

MAX_DIFFERENCES = 1 << 20
"""Maximum size of the differences from the mean that are in memory at a time, in numbers."""

LocalMetrics = dict[str, list[float | None]]
"""Metrics of nodes' own models by name, a number for each of the N nodes; None if a node has none."""


def select_evaluated_nodes(nodes: int, local_eval: bool | int) -> list[int]:
    """IDs of the nodes that the `local_` metrics cover; none for a single node, whose model is the mean model.

    >>> select_evaluated_nodes(100, 4), select_evaluated_nodes(3, True), select_evaluated_nodes(3, False)
    ([0, 25, 50, 75], [0, 1, 2], [])
    """
    count = count_local_nodes(nodes, local_eval)
    return [k * nodes // count for k in range(count)]


class NonFiniteNode(NamedTuple):
    """A non-finite node, and the step since which it is."""

    node: int
    step: int


def _compute_mean(values: NDArray[np.float64]) -> float:
    """`values.mean()` at a fraction of its overhead."""
    return float(np.add.reduce(values)) / len(values)


def _add_prefix(prefix: str, metrics: MetricValues) -> MetricValues:
    return {f"{prefix}_{name}": value for name, value in metrics.items()}


@dataclass(frozen=True, eq=False)
class EvaluationPlan:
    """What to evaluate: on which data, with which metrics, and whose models.

    Attributes:
        shards: Index tensors into the training set for the hosted nodes.
        train: (inputs, targets) of the training set.
        held_out: The "val" and "test" sets of the task, if it has them.
        optimum: Optimum of the mean objective, if known.
        local_eval: Which nodes' own models to evaluate; see :func:`select_evaluated_nodes`.
        metrics: Settings of the experiment's metrics: name -> "class", "params" and "mode".
        test_shards: Index tensors into the test set for all nodes, if they have test data of their own.
        shifted_test_inputs: The inputs that `test_shards` index, if they are not those of the test set.
        samples: Size of the subsets of the data; see :meth:`Evaluator.use_subsets`.
        honest: Mask (N,) of the nodes that metrics cover. None: all.
        presence: Says which nodes are absent. None: the reported model never leaves one out.
        batch_size: Maximum number of samples per forward pass. None: the default.
        logged: The fields in `log`. Evaluations include those of :mod:`~gossipsim.trainers.model_metrics`.
        measures_optimality: Whether evaluations without `fw_gap` have `grad_norm` or `grad_mapping`.
        personal: Its parameters count in `personal_spread`, and not in `consensus` and the nodes' distances.
        is_isolated: Whether the nodes never communicate. Without `personal`, `personal_spread` then is `consensus`.
        server_model: The strategy's claim; see :meth:`Evaluator.select_model`.
    """

    # Data
    shards: list[torch.Tensor]
    train: Pair
    held_out: Mapping[str, Pair]
    _: KW_ONLY
    test_shards: Sequence[torch.Tensor] = ()
    shifted_test_inputs: torch.Tensor | None = None
    samples: int | None = None
    batch_size: int | None = None

    # Metrics
    metrics: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    logged: Sequence[str] = ()
    optimum: Optimum | None = None
    measures_optimality: bool = False

    # Models
    local_eval: bool | int = True
    honest: Mask | None = None
    presence: Presence | None = None
    personal: Personal | None = None
    is_isolated: bool = False
    server_model: str | None = None


class Evaluator:
    """Evaluates the rows of `nodes`. Its methods are collective.

    The *reported model* is the model that metrics such as `test_loss` describe: the mean of the :attr:`reported_nodes`,
    or the server's model. Callbacks, records and the result all get it from here.

    Attributes:
        modes: "max" or "min" for metrics whose name does not imply the direction.
        has_personal_models: Whether the nodes never approach their mean model.
        drift: Measures the local steps, if requested.
    """

    drift: DriftMeter | None = None
    _strategy_metrics: tuple[int, MetricValues] | None = None  # with their step, which may be evaluated twice

    def __init__(self, nodes: Nodes, plan: EvaluationPlan) -> None:
        self.nodes = nodes
        self.world = nodes.world
        self.plan = plan
        self._oracles = nodes.oracles

        # Models
        self.has_personal_models = self.world.nodes > 1 and (plan.is_isolated or bool(plan.personal))
        honest_ids = self._select_honest(torch.arange(self.world.nodes))
        self._evaluated_ids: list[int] = honest_ids[select_evaluated_nodes(len(honest_ids), plan.local_eval)].tolist()
        self._evaluated_rows = [node - nodes.ids.start for node in self._evaluated_ids if node in nodes.ids]
        self._start_moved = float(getattr(nodes.template_optimizer, "start_moved", 0.0))
        self._start_collapsed = _has_collapsed(nodes.template, self._start_moved)
        self._model = EvaluationModel(nodes)

        # Metrics
        self.task = Problem(nodes.task).bind_task(nodes.template)
        objects = build_metrics(self.task, plan.metrics)
        self.modes = resolve_metric_modes(self.task, plan.metrics, objects)
        train = Split(*plan.train)
        self._metrics, self._objective = self._build_measures(objects, train)
        declared = [name for name, spec in plan.metrics.items() if not spec["class"]]
        self._model_metrics = select_model_metrics([*plan.logged, *declared], plan.held_out)
        self._optimum = plan.optimum if plan.optimum is not None and self._belongs_to_problem(plan.optimum) else None

        # Findings of earlier evaluations
        self._never_logged: list[str] = []
        self._undefined: list[str] = []
        self._measured_mean: tuple[torch.Tensor, MetricValues] | None = None  # see `local_metrics`
        self._stacks_objectives: bool | None = None  # whether the engine evaluates all objectives at once, same bits

        # Data
        self._shards = plan.shards
        self._held_out = {name: Split(*pair) for name, pair in plan.held_out.items()}
        for data in (train, *self._held_out.values()):
            self._metrics.find_chunk_sizes(data)  # runs the model before it has the state of any node
        self._chunk = self._metrics.find_chunk_sizes(train)[0]
        self._node_test_sets = self._select_node_test_sets(plan.test_shards)
        self._full_sets = plan.shards, self._held_out
        self._subsets = self._full_sets if plan.samples is None else self._draw_subsets(plan.samples)
        self.use_subsets(True)

    def _build_measures(self, objects: Mapping[str, Any], train: Split) -> tuple[SetMetrics, Callable[..., float]]:
        """The metrics of a held-out set, and the objective on a shard."""
        problem = Problem(self.task)
        if problem.loads_batches:
            in_batches = BatchMetrics(self._model, self.task, objects, self.plan.batch_size)
            return in_batches, in_batches.objective
        chunk: int | None = self.plan.batch_size or problem.eval_batch_size
        chunk = chunk or choose_eval_batch_size(self.nodes.template, self.nodes.recipe.batch_size)
        metrics = SetMetrics(self._model, self.task, objects, chunk)
        return metrics, Objective(self._model, self.task, train, metrics)

    def _draw_subsets(self, samples: int) -> tuple[list[torch.Tensor], dict[str, Split]]:
        """Random parts of the shards and of the held-out sets, with about `samples` samples per set."""

        def draw_subset(values: Any, count: int, node: int | None) -> Any:
            if len(values) <= count:
                return values
            order = torch.randperm(len(values), generator=generator(self.nodes.recipe.seed, node, "eval_samples"))
            return values[order[:count].sort().values.to(values.device)]

        held_out = {
            name: Split(draw_subset(data.inputs, samples, None), draw_subset(data.labels, samples, None))
            for name, data in self._held_out.items()
        }
        for data in held_out.values():
            self._metrics.find_chunk_sizes(data)
        if self._optimum is not None:  # gaps to the optimum need the exact objective
            return self._shards, held_out
        per_node = math.ceil(samples / self.world.nodes)
        return [
            draw_subset(shard, per_node, node) for shard, node in zip(self._shards, self.nodes.ids, strict=True)
        ], held_out

    def use_subsets(self, subsets: bool) -> None:
        """Selects the data of further evaluations: the subsets, or all samples."""
        shards, self._held_out = self._subsets if subsets else self._full_sets
        if shards is not self._shards:
            self._shards, self._stacks_objectives = shards, None

    def watch_drift(self, mix: Mix, every: int | None, total: int) -> None:
        """Measures :attr:`drift` every `every` steps and at the last one; None disables it."""
        if every is not None:
            self.drift = DriftMeter(self.nodes, mix, every, total)

    @property
    def warnings(self) -> list[str]:
        """Warnings about the initial model and the evaluations."""
        warnings = []
        if moved := self._start_moved:
            warnings.append(
                f"the initial model was infeasible and was projected: its parameters moved by {moved:.3g} (L2 norm)"
            )
        if self._start_collapsed:
            warnings.append(
                "the projection removed most of the initial model, so the feasible set may be too small to learn in; "
                'raise its radius, or use "auto*20", which follows the initial norm of each parameter'
            )
        derives_all = getattr(type(self.task), "metrics_fn", None) is LanguageModeling.metrics_fn
        reduces_all = isinstance(self.task, DatasetTask) and self.task.has_only_reduced_metrics
        if self._metrics.measured_in_parts and not (derives_all or reduces_all):
            warnings.append(
                "the outputs for a held-out set need too much memory: metrics_fn is averaged over parts of the set; "
                "metrics with update and compute, such as those of torchmetrics, still cover the whole set"
            )
        if self.has_personal_models and not (self._evaluated_ids and self._held_out):
            cause = "personal" if self.plan.personal else "the nodes never communicate"
            warnings.append(
                f"{cause}: all metrics are those of the mean model, which no node has; to evaluate the nodes' own "
                "models, pass a validation or test set and leave local_eval on"
            )
        if self._never_logged:
            warnings.append(f"log: the task has no {', '.join(self._never_logged)}")
        if undefined := [name for name in self._undefined if name not in self._never_logged]:
            warnings.append(f"not recorded, because the task or the model has none: {', '.join(undefined)}")
        return warnings

    def describe_models(self) -> dict[str, Any]:
        """The fields of summary.json that say which models the metrics cover, if not the usual ones."""
        description: dict[str, Any] = {}
        if self.plan.server_model is not None:
            description["server_model"] = self.plan.server_model
        reported = self.reported_nodes
        if self._present_nodes is not None and reported is not None:
            description["reported_nodes"] = np.flatnonzero(reported).tolist()
        if self.follows_server and not self.nodes.step_clock.is_within_round:
            description["reported_model"] = "server"
        elif "reported_nodes" in description:
            description["reported_model"] = "present nodes"
        honest = self.world.nodes if self.plan.honest is None else int(self.plan.honest.sum())
        if 0 < len(self._evaluated_ids) < honest:
            description["evaluated_nodes"] = {"local": len(self._evaluated_ids), "own": honest}
        return description

    # Records

    def all_metrics(self, state: ConsensusState, local_metrics: LocalMetrics) -> MetricValues:
        """All metrics of a record in history.jsonl, in its order."""
        model = state.model
        needs_gradient = self._oracles.has_gap or self.plan.measures_optimality
        loss, gradient = self.train_loss(model, gradient=needs_gradient and Problem(self.task).has_gradient)
        metrics = (
            {"train_loss": loss}
            | self._average_step_metrics()
            | self.held_out_metrics(model)
            | self.summarize_local_metrics(local_metrics)
        )
        metrics["consensus"] = state.consensus
        if self.plan.personal:
            spread = self.select_reported(self._measure_part(state.mean, self.plan.personal, shared=False))
            metrics[PERSONAL_SPREAD] = _compute_mean(np.square(spread.numpy()))
        elif self.has_personal_models:
            metrics[PERSONAL_SPREAD] = state.consensus
        metrics |= self.optimality(model, loss)
        if self.plan.server_model is not None and self.knows_optimum:  # it does not follow from the server's distance
            metrics[MEAN_SQUARE_DISTANCE] = state.consensus + self.optimality(state.mean, loss)["distance"] ** 2
        if gradient is not None:
            metrics |= self._measure_stationarity(model, gradient)
        if self._oracles.has_violation:
            metrics["feasibility"] = self._oracles.compute_violation(model)
            metrics["feasibility_worst"] = self._find_worst_violation()
        if (measure := Problem(self.task).parameter_metrics) is not None:
            metrics |= dict(flatten_metrics(measure(self.model_at(model))))
        if self._model_metrics:
            metrics |= self._measure_missing(model, metrics)
        self.nodes.records.reserved = {*metrics, *COUNTERS, "batch_loss", "epsilon"}.difference(GRADIENT_MEASURES)
        return metrics | self._average_records()

    def _measure_stationarity(self, row: torch.Tensor, gradient: torch.Tensor) -> dict[str, float]:
        """`fw_gap` if there is an oracle, otherwise the norm of the gradient or of its mapping, at a row (d,)."""
        oracles = self._oracles
        if oracles.has_gap:
            return {"fw_gap": oracles.compute_gap(row, gradient)}
        if oracles.regularizer is None and not oracles.has_sets:
            return {"grad_norm": float(torch.linalg.vector_norm(gradient.double()))}
        if not oracles.has_projection:
            return {}
        step = float(self.nodes.template_optimizer.param_groups[0].get("lr") or 1.0)
        moved = row - step * gradient
        nearest = oracles.prox(moved[None], torch.full_like(moved[None], step))[0]
        # Equal to (row - nearest) / step, which would be zero for a step below the rounding of the row.
        mapping = gradient + (moved - nearest) / step
        return {"grad_mapping": float(torch.linalg.vector_norm(mapping.double()))}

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
            means: MetricValues = {name: _compute_mean(np.array(by_name[name])) for name in sorted(by_name)}
            self._strategy_metrics = nodes.step, means
        return self._strategy_metrics[1]

    def _measure_missing(self, mean: torch.Tensor, metrics: MetricValues) -> MetricValues:
        """The requested metrics of the model that the task has not measured."""
        # If the task has a metric of that name, its entry in `metrics` only gave the direction.
        taken = {get_base_metric(name) for name in metrics}.difference(self.plan.logged)
        names = [name for name in self._model_metrics if name not in metrics and name not in taken]
        values = self._measure_model(mean, names)
        self._undefined = [name for name in names if name not in values]
        return values

    def _measure_model(self, row: torch.Tensor, names: Sequence[str]) -> MetricValues:
        """Those of `names` that :mod:`~gossipsim.trainers.model_metrics` defines for this model, at a row (d,)."""
        parameters, columns = self._model.parameters, self.nodes.layout.slices
        values: MetricValues = {}
        by_sparsity: dict[float, MetricValues] = {}
        for name in names:
            if name in PARAMETER_METRICS and (name != "rank" or any(p.dim() > 1 for p in parameters)):
                tensors = (row[span].view(p.shape) for p, span in zip(parameters, columns, strict=True))
                values[name] = PARAMETER_METRICS[name](*tensors)
            elif pruned := parse_pruned_metric(name):
                metric, sparsity = pruned
                if sparsity not in by_sparsity:
                    by_sparsity[sparsity] = self.held_out_metrics(
                        prune_by_magnitude(row, parameters, columns, sparsity)
                    )
                if metric in by_sparsity[sparsity]:
                    values[name] = by_sparsity[sparsity][metric]
        return values

    def _average_step_metrics(self) -> MetricValues:
        """The further results of the `training_step` in the last :meth:`train_loss`, as means over the nodes."""
        if not isinstance(self._metrics, BatchMetrics):
            return {}
        by_node = all_gather_json(self.world, [self._metrics.shard_metrics[id(shard)] for shard in self._shards])
        means = average_parts(
            [PartMetrics(1, by_node[node]) for node in self._select_honest(torch.arange(len(by_node))).tolist()]
        )
        return {f"train_{name}": value for name, value in means.items()}

    def mean_buffers(self) -> dict[str, torch.Tensor]:
        """Copies of the mean model's buffers, and of those frozen parameters that training has changed."""
        self._model.load_mean_buffers(self.reported_nodes, self._first_present_node)
        layout = self.nodes.layout
        initial = layout.buffers_of(self.nodes.recipe.initial_model(0, self.world.device)) if layout.frozen else {}
        buffers = layout.buffers_of(self._model.module)
        unchanged = layout.frozen - find_unequal({name: initial[name] for name in layout.frozen}, [buffers])
        return {name: value.to("cpu", copy=True) for name, value in buffers.items() if name not in unchanged}

    def changed_attributes(self) -> dict[str, torch.Tensor]:
        """The numeric attributes of modules that training has changed, (N,) each, by their names in parameters.npz."""
        by_node = (
            all_gather_json(self.world, read_hosted_attributes(self.nodes)) if self.nodes.recipe.user_code else [{}]
        )
        columns = {name: [attributes.get(name, value) for attributes in by_node] for name, value in by_node[0].items()}
        return {
            f"{ATTRIBUTE_PREFIX}{name}": torch.from_numpy(np.array(values))
            for name, values in columns.items()
            if set(values) != {self._model.initial_attributes.get(name)}
        }

    def selected_metrics(self, names: list[str], state: ConsensusState) -> MetricValues:
        """The requested EXTRA_STEP_FIELDS that apply to this run, in the order of `names`."""
        values = self._measure_objective(names, state)
        if any(name.startswith(("val_", "test_")) for name in names):
            values |= self.held_out_metrics(state.model)
        if of_model := [name for name in select_model_metrics(names, ()) if name not in values]:
            values |= self._measure_model(state.model, of_model)
        rates = [optimizer.param_groups[0].get("lr") for optimizer in self.nodes.engine.optimizers]
        if rates and rates[0] is not None:
            values["learning_rate"] = float(rates[0])
        self._never_logged = [name for name in names if name not in values and name.partition("_")[0] in self._held_out]
        drift = {} if self.drift is None or "drift" not in names else self.drift.current_values()
        return {name: values[name] for name in names if name in values} | drift

    def _measure_objective(self, names: list[str], state: ConsensusState) -> MetricValues:
        """The requested fields that describe the reported model on the training problem."""
        values: MetricValues = {}
        if "train_loss" in names:
            values["train_loss"], _ = self.train_loss(state.model)
        if "grad_norm" in names:
            values["grad_norm"] = float(torch.linalg.vector_norm(self._compute_gradient(state.model).double()))
        if "feasibility" in names and self._oracles.has_violation:
            values["feasibility"] = self._oracles.compute_violation(state.model)
        if "fw_gap" in names and self._oracles.has_gap:
            values["fw_gap"] = self._oracles.compute_gap(state.model, self._compute_gradient(state.model))
        return values

    def _compute_gradient(self, row: torch.Tensor) -> torch.Tensor:
        _, gradient = self.train_loss(row, gradient=True)
        assert gradient is not None
        return gradient

    def count_oracle_calls(self) -> dict[str, int]:
        """Gradients and calls of oracles, summed over all nodes.

        Problems without a set or a regularizer have no counters for them. Losses and Hessian-vector products are
        listed from their first call on.
        """
        nodes, names = self.nodes, ("lmo_calls", "projections")
        counts = {"gradient_evals": nodes.gradient_evals, "sample_gradients": nodes.engine.sample_gradients}
        for name, by_strategy in zip(names, nodes.oracle_calls.sum(0).tolist(), strict=True):
            if self._oracles.is_nonsmooth or hasattr(nodes.template_optimizer, name):
                counts[name] = by_strategy + sum(getattr(own, name, 0) or 0 for own in nodes.engine.optimizers)
        counts |= zip(COUNTED_ORACLES.values(), nodes.objective.counts.sum(0).tolist(), strict=True)
        if self.world.size > 1:
            totals = self.world.all_gather(torch.tensor([[*counts.values()]], dtype=torch.float64), self.world.size)
            counts = dict(zip(counts, map(int, totals.sum(0).tolist()), strict=True))
        return {name: count for name, count in counts.items() if count or name not in COUNTED_ORACLES.values()}

    # The reported model

    @property
    def reported_nodes(self) -> Mask | None:
        """Mask (N,) of the nodes that make the mean model and count in `consensus`. None: all."""
        honest = self.plan.honest
        present = self._present_nodes
        if present is None:
            return honest
        if honest is None:
            return present
        if (honest & present).any():
            return honest & present
        # Only attackers are online. They hold a server's model, too, but their own models are of no interest.
        return present if self.follows_server else honest

    @property
    def follows_server(self) -> bool:
        """Whether the run has a server, and clients that can miss its model."""
        return self.plan.presence is not None and self.plan.presence.has_server

    @property
    def _present_nodes(self) -> Mask | None:
        return None if self.plan.presence is None else self.plan.presence.find_nodes()

    @property
    def _first_present_node(self) -> int:
        """The node whose numeric attributes the reported model has."""
        present = self._present_nodes
        return 0 if present is None else int(present.argmax())

    @property
    def is_model_mean_of_nodes(self) -> bool:
        """Whether the reported model is always the mean of all honest nodes, and so follows from their stored rows."""
        return self.plan.server_model is None and self.plan.presence is None

    def select_reported(self, values: torch.Tensor) -> torch.Tensor:
        """Selects the reported nodes from the values of all N nodes. Not collective."""
        mask = self.reported_nodes
        return values if mask is None else values[torch.from_numpy(mask)]

    def mean(self, X: torch.Tensor) -> torch.Tensor:
        """The mean of the reported nodes' rows: (n, d) -> (d,)."""
        return average_masked(self.world, X, self.reported_nodes)

    def gather_model(self) -> dict[str, torch.Tensor]:
        """Copies of the reported model's tensors, by their names in parameters.npz."""
        model = {"params": self.select_model(self.mean(self.nodes.X)).to("cpu", copy=True)}
        model |= {f"{BUFFER_PREFIX}{name}": buffer for name, buffer in self.mean_buffers().items()}
        return model | {name: values[self._first_present_node] for name, values in self.changed_attributes().items()}

    def select_model(self, X: torch.Tensor) -> torch.Tensor:
        """A row (d,) or rows (n, d) of the nodes, or the server's model in their place if the strategy names one."""
        return insert_server_model(X, self.nodes, self.plan.server_model, self.plan.personal)

    def train_loss(self, row: torch.Tensor, *, gradient: bool = False) -> tuple[float, torch.Tensor | None]:
        """The objective f(row) + r(row), with f the mean over nodes of f_i, and on request the gradient of f (d,)."""
        loss, slope = self._evaluate_smooth_part(row, gradient=gradient)
        return loss if self._oracles.regularizer is None else loss + self._oracles.compute_penalty(row), slope

    def _evaluate_smooth_part(self, row: torch.Tensor, *, gradient: bool) -> tuple[float, torch.Tensor | None]:
        engine = self.nodes.engine
        G = torch.zeros_like(self.nodes.X) if gradient else None
        at_once = engine.is_layout_invariant and self._shards is self._full_sets[0]
        # A user's function may make only some processes leave the shortcut, so what is collective comes first.
        may_disagree = self.world.size > 1 and self.nodes.recipe.user_code
        if may_disagree:
            self.model_at(row)
        if at_once and (objectives := engine.compute_objectives(row, self._shards, self._chunk, G)) is not None:
            return self._average_over_nodes(objectives), None if G is None else self._average_gradients(G)
        if not may_disagree:
            self.model_at(row)
        if G is None:
            return self._average_over_nodes(self._evaluate_objectives(row)), None
        losses = torch.zeros(len(self._shards), dtype=torch.float64)
        with self._model.differentiating():
            for k, shard in enumerate(self._shards):
                losses[k] = self._objective(shard, G[k])
        return self._average_over_nodes(losses), self._average_gradients(G)

    def _evaluate_objectives(self, row: torch.Tensor) -> torch.Tensor:
        """f_i(row) on the shards of the hosted nodes, (n,) float64. The evaluation model must be at `row`."""
        if self._stacks_objectives is None:
            is_full = self._shards is self._full_sets[0]  # engines may keep the samples of their shards
            self._stacks_objectives = (
                is_full and max(map(len, self._shards), default=0) <= self._chunk and self._can_stack(row)
            )
            self._model.move_to(row)
        if (
            self._stacks_objectives
            and (objectives := self.nodes.engine.compute_objectives(row, self._shards, self._chunk)) is not None
        ):
            return objectives
        if isinstance(self._objective, Objective):
            return torch.tensor(self._objective.measure_each(self._shards), dtype=torch.float64)
        return torch.tensor([self._objective(shard) for shard in self._shards], dtype=torch.float64)

    def _can_stack(self, row: torch.Tensor) -> bool:
        """Whether the engine evaluates all objectives at once, bitwise identical to one after the other.

        Compares them at a random point, because special ones such as zero give equal bits by any method.
        """
        nearby = row + torch.randn(row.shape, generator=torch.Generator().manual_seed(0)).to(row)
        stacked = self.nodes.engine.compute_objectives(nearby, self._shards, self._chunk)
        if stacked is None:
            return False
        self._model.move_to(nearby)
        return all(float(stacked[k]) == self._objective(self._shards[k]) for k in (0, -1))

    def model_at(self, row: torch.Tensor) -> nn.Module:
        """The model for evaluations, with these parameters and the mean of the nodes' buffers."""
        self._model.move_to(row)
        self._model.load_mean_buffers(self.reported_nodes, self._first_present_node)
        return self._model.module

    def held_out_metrics(self, row: torch.Tensor) -> MetricValues:
        """`val_loss`, `test_accuracy`, ... of the model at `row`."""
        measured, self._measured_mean = self._measured_mean, None
        if measured is not None and measured[0] is row:
            return measured[1]
        if self.world.size == 1 and (stacked := self._measure_stacked(row.unsqueeze(0), "")) is not None:
            return {name: value for name, (value,) in stacked.items()}
        self.model_at(row)
        by_split = {split: self._metrics.measure_collectively(data) for split, data in self._held_out.items()}
        return {f"{split}_{name}": value for split, metrics in by_split.items() for name, value in metrics.items()}

    def _measure_stacked(self, rows: torch.Tensor, prefix: str) -> dict[str, list[float]] | None:
        """The held-out metrics of the models at some rows (m, d), if they can be computed at once."""
        metrics = {}
        for split, data in self._held_out.items():
            if (by_name := self._metrics.measure_stacked(rows, data)) is None:
                return None
            for name, values in by_name.items():
                metrics[f"{prefix}{split}_{name}"] = values
        return metrics

    @property
    def knows_optimum(self) -> bool:
        """Whether x* and f* are known for this run."""
        return self._optimum is not None and self._optimum.x is not None

    def optimality(self, mean: torch.Tensor, loss: float | None = None) -> dict[str, float]:
        """`suboptimality` f(mean) - f* and `distance` ||mean - x*||, if the optimum is known."""
        if self._optimum is None:
            return {}
        loss = self.train_loss(mean)[0] if loss is None else loss
        if math.isnan(self._optimum.value) and self._optimum.x is not None:
            self._optimum = Optimum(self._optimum.x, self.train_loss(self._optimum.x.to(mean))[0])
        has_objective = self._oracles.regularizer is None or self._oracles.regularizer.has_value
        gaps = {"suboptimality": loss - self._optimum.value} if has_objective else {}
        if self._optimum.x is not None:
            gaps["distance"] = float(torch.dist(mean.cpu(), self._optimum.x))
        return gaps

    # The nodes

    def _average_gradients(self, G: torch.Tensor) -> torch.Tensor:
        """The gradient of the objective, which is the mean over the honest nodes: (n, d) -> (d,)."""
        return average_masked(self.world, G, self.plan.honest)

    def _select_honest(self, values: torch.Tensor) -> torch.Tensor:
        """The values of the honest nodes, from those of all N nodes. Not collective."""
        return values if self.plan.honest is None else values[torch.from_numpy(self.plan.honest)]

    def distances(self, mean: torch.Tensor) -> torch.Tensor:
        """||x_i - mean|| of all N nodes, (N,) float64; zero for a single node."""
        if self.world.nodes == 1:
            return torch.zeros(1, dtype=torch.float64)
        if self.plan.personal:
            return self._measure_part(mean, self.plan.personal, shared=True)
        max_rows = max(1, MAX_DIFFERENCES // max(len(mean), 1))
        if self.nodes.X.numel() <= MAX_DIFFERENCES:
            return self._gather_per_node(torch.linalg.vector_norm(self.nodes.X - mean, dim=1))
        scratch = allocate_like(mean, max_rows, len(mean))  # malloc would not reuse a new one for each part
        differences = (torch.sub(rows, mean, out=scratch[: len(rows)]) for rows in torch.split(self.nodes.X, max_rows))
        return self._gather_per_node(torch.cat([torch.linalg.vector_norm(rows, dim=1) for rows in differences]))

    def _measure_part(self, mean: torch.Tensor, personal: Personal, *, shared: bool) -> torch.Tensor:
        """:meth:`distances` in the shared or in the personal parameters."""
        spans = personal.find_columns(self.nodes.layout, shared=shared)
        norms = [math.hypot(*(float((row[span] - mean[span]).norm()) for span in spans)) for row in self.nodes.X]
        return self._gather_per_node(torch.tensor(norms, dtype=torch.float64))

    def batch_loss(self) -> tuple[float, bool]:
        """The mean loss of the nodes' last batches, over nodes that have had one, and whether a node is non-finite."""
        losses = self.nodes.losses()
        if self.world.size > 1:
            losses = self.world.all_gather(losses, self.world.nodes)
        total, count, non_finite = np.add.reduce(self._select_honest(losses).numpy()).tolist()
        return total / count if count else 0.0, non_finite > 0

    def find_first_non_finite(self) -> NonFiniteNode | None:
        """The node whose loss or row was the first to become non-finite; None if all are finite."""
        earlier = torch.from_numpy(self.nodes.finiteness.since)
        now = torch.where(self.nodes.X.isfinite().all(1).cpu(), 0, self.nodes.step)
        since = self._gather_per_node(torch.where(earlier > 0, earlier, now)).numpy()
        first = int(np.where(since > 0, since, np.inf).argmin())
        return NonFiniteNode(first, int(since[first])) if since[first] > 0 else None

    def local_metrics(self, state: ConsensusState | None = None) -> LocalMetrics:
        """`local_<split>_<metric>` of the evaluated nodes, and `own_test_<metric>` of all honest nodes with test data.

        Args:
            state: That of the following :meth:`all_metrics`. Its mean model then sees the batches that are read here.
        """
        if not self._evaluated_ids or not self._held_out:
            return {}
        by_node = all_gather_json(self.world, self._measure_own_models(state))
        return {
            name: [node_metrics.get(name) for node_metrics in by_node]
            for name in dict.fromkeys(n for node_metrics in by_node for n in node_metrics)
        }

    def _measure_own_models(self, state: ConsensusState | None) -> list[MetricValues]:
        """The metrics of each hosted node. Neighbors with equal models share their `local_` metrics."""
        X, attributes = self.nodes.X, read_hosted_attributes(self.nodes)
        buffers = [{}] * len(X) if self._model.has_no_buffers else self.nodes.engine.buffers()
        first_entries = X[:, :1].tolist()  # they tell most rows apart, with one wait for a GPU

        def load_model(k: int) -> None:
            self._model.move_to(X[k])
            restore_attributes(self._model.module, attributes[k])
            if buffers[k]:
                self._model.load_buffers(buffers[k])

        def are_equal(k: int, other: int) -> bool:
            if first_entries[k] != first_entries[other] or attributes[k] != attributes[other]:
                return False
            has_same_row = buffers[k].keys() == buffers[other].keys() and torch.equal(X[k], X[other])
            return has_same_row and not find_unequal(buffers[k], [buffers[other]])

        distinct: list[int] = []
        positions = {}
        for k in self._evaluated_rows:
            if not (distinct and are_equal(k, distinct[-1])):
                distinct.append(k)
            positions[k] = len(distinct) - 1
        measured = self._measure_held_out(distinct, load_model, state) if distinct else []
        hosted_metrics = [measured[positions[k]] if k in positions else {} for k in range(len(X))]
        for k, test_set in self._node_test_sets.items():
            hosted_metrics[k] = hosted_metrics[k] | _add_prefix("own_test", self._measure_node(k, test_set, load_model))
        return hosted_metrics

    def _measure_node(self, k: int, data: Split, load_model: Callable[[int], None]) -> MetricValues:
        """The metrics of one hosted node. On few samples, loading its model would cost more than running it."""
        if (stacked := self._metrics.measure_stacked(self.nodes.X[k : k + 1], data)) is not None:
            return {name: value for name, (value,) in stacked.items()}
        load_model(k)
        return self._metrics.measure_locally(data)

    def _measure_held_out(
        self, rows: list[int], load_model: Callable[[int], None], state: ConsensusState | None
    ) -> list[MetricValues]:
        """`local_<split>_<metric>` of some hosted nodes."""
        X = self.nodes.X
        if (stacked := self._measure_stacked(X if len(rows) == len(X) else aligned(X[rows]), "local_")) is not None:
            return [dict(zip(stacked, values, strict=True)) for values in zip(*stacked.values(), strict=True)]
        loaders: list[LoadModel] = [partial(load_model, k) for k in rows]
        # The mean model sees the batches that are read for the nodes, unless several processes divide its work.
        counts = map(self._metrics.count_models_per_pass, self._held_out.values())
        mean = None
        if state is not None and self.world.size == 1 and any(count > 1 for count in counts):
            mean = state.model
            loaders.append(partial(self.model_at, mean))
        measured: list[MetricValues] = [{} for _ in loaders]
        for split, data in self._held_out.items():
            for metrics, of_split in zip(measured, self._metrics.measure_models(data, loaders), strict=True):
                metrics.update(_add_prefix(split, of_split))
        if mean is not None:
            self._measured_mean = mean, measured.pop()
        return [_add_prefix("local", metrics) for metrics in measured]

    def _select_node_test_sets(self, test_shards: Sequence[torch.Tensor]) -> dict[int, Split]:
        """The test data of the hosted honest nodes that have some, by their rows."""
        if "test" not in self._held_out or not (test_shards and self._evaluated_ids):
            return {}
        test = self._held_out["test"]
        if (shifted := self.plan.shifted_test_inputs) is not None:
            test = Split(shifted.to(test.device, test.inputs.dtype), test.labels)
        test_sets = {}
        for k, node in enumerate(self.nodes.ids):
            if len(test_shards[node]) and (self.plan.honest is None or self.plan.honest[node]):
                indices = test_shards[node].to(test.device)
                test_sets[k] = Split(test.inputs[indices], test.labels[indices])
        return test_sets

    def summarize_local_metrics(self, local_metrics: LocalMetrics) -> MetricValues:
        """`..._mean` over the evaluated nodes, and `..._worst` if the metric's direction is known.

        `own_test_..._weighted` is the mean in which each node counts with its number of test samples.
        """
        metrics: MetricValues = {}
        for name, by_node in local_metrics.items():
            values = [value for value in by_node if value is not None]
            mean = metrics[f"{name}_mean"] = _compute_mean(np.array(values)) if values else None
            if mode := mode_of(f"{name}_mean", self.modes):  # the name itself may end like a statistic: f1_weighted
                worst = min if mode == "max" else max
                metrics[f"{name}_worst"] = mean if mean is None or math.isnan(mean) else worst(values)
            if name.startswith("own_test_"):
                sizes = [len(self.plan.test_shards[node]) for node, value in enumerate(by_node) if value is not None]
                metrics[f"{name}_weighted"] = float(np.average(values, weights=sizes)) if values else None
        return metrics

    # Constraints

    def _find_worst_violation(self) -> float:
        """The largest violation of the feasible set by an honest node."""
        violations = torch.tensor([self._oracles.compute_violation(row) for row in self.nodes.X], dtype=torch.float64)
        return float(self._select_honest(self._gather_per_node(violations)).max())

    def _belongs_to_problem(self, optimum: Optimum) -> bool:
        """Whether the task's optimum is also that over the optimizer's set."""
        if optimum.x is None or self._oracles.belong_to_task:
            return True
        return self._oracles.contains(optimum.x.to(self.nodes.X), tolerance=1e-9)

    def _average_over_nodes(self, values: torch.Tensor) -> float:
        """The mean over the honest nodes of one float64 number per hosted node."""
        return _compute_mean(self._select_honest(self._gather_per_node(values)).numpy())

    def _gather_per_node(self, values: torch.Tensor) -> torch.Tensor:
        """Gathers one number per hosted node, (n,), into one per node, (N,) float64."""
        values = values.to("cpu", torch.float64)
        return values if self.world.size == 1 else self.world.all_gather(values[:, None], self.world.nodes)[:, 0]


class ConsensusState:
    """The mean of the rows, the distances to it and the batch loss after a step. Their first access is collective."""

    def __init__(self, evaluator: Evaluator) -> None:
        self._evaluator = evaluator

    @cached_property
    def mean(self) -> torch.Tensor:
        """The mean of the reported nodes' rows, (d,)."""
        nodes = self._evaluator.nodes
        return nodes.X[0] if nodes.world.nodes == nodes.world.size == 1 else self._evaluator.mean(nodes.X)

    @cached_property
    def model(self) -> torch.Tensor:
        """The row (d,) that `train_loss`, `test_accuracy`, ... describe: the mean, or the server's model."""
        return self._evaluator.select_model(self.mean)

    @cached_property
    def consensus(self) -> float:
        """The mean of ||x_i - mean||^2 over the reported nodes."""
        return _compute_mean(np.square(self._evaluator.select_reported(self.distances).numpy()))

    @cached_property
    def batch_loss(self) -> tuple[float, bool]:
        """See :meth:`Evaluator.batch_loss`."""
        return self._evaluator.batch_loss()

    @cached_property
    def distances(self) -> torch.Tensor:
        """The distances of all nodes to the mean, (N,)."""
        return self._evaluator.distances(self.mean)


def _has_collapsed(model: nn.Module, moved: float) -> bool:
    """Whether a projection has moved a network by more than the norm that is left. Linear models may be that small."""
    if not moved:
        return False
    trainable = [p.detach() for p in model.parameters() if p.requires_grad]
    is_network = sum(p.dim() > 1 for p in trainable) > 1
    return is_network and moved > math.hypot(*(float(p.norm()) for p in trainable))
