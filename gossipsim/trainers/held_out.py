"""The metrics on validation and test data: of the model at any row, and of the nodes' own models."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch

from gossipsim.data.splits import Split
from gossipsim.engines.layout import aligned
from gossipsim.engines.node import restore_attributes
from gossipsim.engines.outside_row import find_unequal
from gossipsim.trainers.buffers import read_hosted_attributes
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.evaluation_plan import draw_subset, select_evaluated_nodes
from gossipsim.trainers.metrics import LoadModel, MetricValues, SetMetrics, all_gather_json
from gossipsim.trainers.reported_model import ReportedModel
from gossipsim.utils.readback import Unread

LocalMetrics = dict[str, list[float | None]]
"""Metrics of nodes' own models by name, a number for each of the N nodes; None if a node has none."""


def _add_prefix(prefix: str, metrics: MetricValues) -> MetricValues:
    return {f"{prefix}_{name}": value for name, value in metrics.items()}


def _get_metric(metrics: MetricValues, name: str) -> float | None:
    """A metric of one node, such as `local_test_f1`. A diverged node may have only its loss, and must still count."""
    if name in metrics:
        return metrics[name]
    owner, split, _ = name.split("_", 2)
    loss = metrics.get(f"{owner}_{split}_loss")
    return math.nan if loss is not None and math.isnan(loss) else None


def _find_repeated_models(
    rows: Sequence[int],
    X: torch.Tensor,
    buffers: Sequence[Mapping[str, torch.Tensor]],
    attributes: Sequence[Mapping[str, float]],
) -> set[int]:
    """Those of `rows` whose model equals the one before it. It waits for a GPU at most twice."""
    first_entries = X[:, :1].tolist()  # they tell most rows apart
    candidates = set()
    values: dict[tuple[int, str], torch.Tensor] = {}
    previous_values: dict[tuple[int, str], torch.Tensor] = {}
    for previous, k in itertools.pairwise(rows):
        may_be_equal = first_entries[k] == first_entries[previous] and attributes[k] == attributes[previous]
        if may_be_equal and buffers[k].keys() == buffers[previous].keys():
            candidates.add(k)
            values |= {(k, name): value for name, value in {"": X[k], **buffers[k]}.items()}
            previous_values |= {(k, name): value for name, value in {"": X[previous], **buffers[previous]}.items()}
    return candidates - {k for k, _ in find_unequal(values, [previous_values])}


class HeldOutSets:
    """Evaluates models on the held-out sets. Its methods are collective.

    Attributes:
        sets: The "val" and "test" sets of further evaluations.
        evaluated_ids: The nodes that the `local_` metrics of further evaluations cover.
    """

    def __init__(self, reported: ReportedModel, metrics: SetMetrics) -> None:
        nodes = reported.nodes
        plan = reported.plan
        self._reported = reported
        self._plan = plan
        self._nodes = nodes
        self._world = nodes.world
        self._model = reported.model
        self._metrics = metrics
        self._measured_mean: tuple[torch.Tensor, MetricValues] | None = None  # see `local_metrics`

        honest_ids = reported.honest_ids
        self._earlier_ids = [honest_ids[k] for k in select_evaluated_nodes(len(honest_ids), plan.local_eval)]
        self._last_ids = self._earlier_ids
        if plan.local_eval is True and self._earlier_ids:
            self._last_ids = list(honest_ids)
        self.evaluated_ids = self._earlier_ids

        self.sets = {name: Split(*pair) for name, pair in plan.held_out.items()}
        self._node_test_sets = self._select_node_test_sets(self._bound_test_shards(plan.test_shards))
        self._last_sets = self._draw_subsets(plan.last_samples)
        self._earlier_sets = self._draw_subsets(plan.samples)
        self.sets = self._earlier_sets
        for data in (*self._last_sets.values(), *self._earlier_sets.values(), *self._node_test_sets.values()):
            metrics.find_chunk_sizes(data)  # runs the model before it has the state of any node

    def _draw_subsets(self, count: int | None) -> dict[str, Split]:
        if count is None:
            return self.sets
        draw = partial(draw_subset, count=count, seed=self._nodes.config.seed, node=None)
        return {name: Split(draw(data.inputs), draw(data.labels)) for name, data in self.sets.items()}

    def _bound_test_shards(self, shards: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
        if self._plan.last_samples is None:
            return shards
        count = math.ceil(self._plan.last_samples / self._world.nodes)
        return [draw_subset(shard, count, self._nodes.config.seed, node) for node, shard in enumerate(shards)]

    def select_samples(self, *, is_last: bool) -> None:
        """Selects the samples and nodes of further evaluations: those of the last one, or of the earlier ones."""
        self.sets = self._last_sets if is_last else self._earlier_sets
        self.select_nodes(is_last=is_last)

    def select_nodes(self, *, is_last: bool) -> None:
        """Like :meth:`select_samples`, for the nodes alone."""
        self.evaluated_ids = self._last_ids if is_last else self._earlier_ids

    @property
    def omits_nodes(self) -> bool:
        """Whether further evaluations cover fewer nodes than the last one must."""
        return bool(self.sets) and len(self.evaluated_ids) < len(self._last_ids)

    @property
    def node_counts(self) -> tuple[int, int]:
        """The numbers of nodes in the `local_` metrics of the earlier evaluations, and of the last one."""
        return len(self._earlier_ids), len(self._last_ids)

    def measure(self, row: torch.Tensor) -> MetricValues:
        """`val_loss`, `test_accuracy`, ... of the model at `row`."""
        measured, self._measured_mean = self._measured_mean, None
        if measured is not None and measured[0] is row:
            return measured[1]
        if self._world.size == 1 and (stacked := self._measure_stacked(row.unsqueeze(0), "")) is not None:
            return {name: value for name, (value,) in stacked.items()}
        self._reported.model_at(row)
        metrics: MetricValues = {}
        for split, data in self.sets.items():
            with self._model.keeping_buffers():  # the observers of quantization also learn in evaluation mode
                metrics |= _add_prefix(split, self._metrics.measure_collectively(data))
        return metrics

    def _measure_stacked(self, rows: torch.Tensor, prefix: str) -> dict[str, list[float]] | None:
        """The held-out metrics of the models at some rows (m, d), if they can be computed at once."""
        metrics = {}
        for split, data in self.sets.items():
            if (by_name := self._metrics.measure_stacked(rows, data)) is None:
                return None
            for name, values in by_name.items():
                metrics[f"{prefix}{split}_{name}"] = values
        return metrics

    def local_metrics(self, state: ConsensusState | None = None) -> LocalMetrics:
        """`local_<split>_<metric>` of the evaluated nodes, and `own_test_<metric>` of all honest nodes with test data.

        Args:
            state: The state of the same record. Its model then sees the batches that are read here.
        """
        if not self.evaluated_ids or not self.sets:
            return {}
        self._model.catch_up()
        by_node = all_gather_json(self._world, self._measure_own_models(state))
        return {
            name: [_get_metric(node_metrics, name) for node_metrics in by_node]
            for name in dict.fromkeys(n for node_metrics in by_node for n in node_metrics)
        }

    def _measure_own_models(self, state: ConsensusState | None) -> list[MetricValues]:
        """The metrics of each hosted node. Neighbors with equal models share their `local_` metrics."""
        X, attributes = self._nodes.X, read_hosted_attributes(self._nodes)
        buffers = [{}] * len(X) if self._model.has_no_buffers else self._nodes.engine.buffers()

        def load_model(k: int) -> None:
            self._model.move_to(X[k])
            if not self._model.has_no_buffers:
                self._model.load_buffers(buffers[k])
            restore_attributes(self._model.module, attributes[k])

        distinct: list[int] = []
        positions = {}
        hosted = self._nodes.ids
        evaluated_rows = [node - hosted.start for node in self.evaluated_ids if node in hosted]
        repeated = _find_repeated_models(evaluated_rows, X, buffers, attributes)
        for k in evaluated_rows:
            if k not in repeated:
                distinct.append(k)
            positions[k] = len(distinct) - 1
        measured = self._measure_held_out(distinct, load_model, state) if distinct else []
        hosted_metrics = [measured[positions[k]] if k in positions else {} for k in range(len(X))]
        on_own_sets = {k: self._measure_node(k, data, load_model) for k, data in self._node_test_sets.items()}
        for k, read in on_own_sets.items():
            hosted_metrics[k] = hosted_metrics[k] | _add_prefix("own_test", read())
        return hosted_metrics

    def _measure_node(self, k: int, data: Split, load_model: Callable[[int], None]) -> Unread[MetricValues]:
        """The metrics of one hosted node. On few samples, loading its model would cost more than running it."""
        if (stacked := self._metrics.measure_stacked(self._nodes.X[k : k + 1], data)) is not None:
            return lambda: {name: value for name, (value,) in stacked.items()}
        load_model(k)
        return self._metrics.begin_measuring(data)

    def _measure_held_out(
        self, rows: list[int], load_model: Callable[[int], None], state: ConsensusState | None
    ) -> list[MetricValues]:
        """`local_<split>_<metric>` of some hosted nodes."""
        X = self._nodes.X
        if (stacked := self._measure_stacked(X if len(rows) == len(X) else aligned(X[rows]), "local_")) is not None:
            return [dict(zip(stacked, values, strict=True)) for values in zip(*stacked.values(), strict=True)]
        loaders: list[LoadModel] = [partial(load_model, k) for k in rows]
        # The averaged model sees the batches that are read for the nodes, unless several processes divide its work.
        counts = map(self._metrics.count_models_per_pass, self.sets.values())
        mean = None
        if state is not None and self._world.size == 1 and any(count > 1 for count in counts):
            mean = state.model
            loaders.append(partial(self._reported.model_at, mean))
        measured: list[MetricValues] = [{} for _ in loaders]
        unread = {split: self._metrics.measure_models(data, loaders) for split, data in self.sets.items()}
        for split, by_model in unread.items():
            for metrics, read in zip(measured, by_model, strict=True):
                metrics.update(_add_prefix(split, read()))
        if mean is not None:
            self._measured_mean = mean, measured.pop()
        return [_add_prefix("local", metrics) for metrics in measured]

    def _select_node_test_sets(self, test_shards: Sequence[torch.Tensor]) -> dict[int, Split]:
        """The test data of the hosted honest nodes that have some, by their rows."""
        if "test" not in self.sets or not (test_shards and self.evaluated_ids):
            return {}
        test = self.sets["test"]
        if (shifted := self._plan.shifted_test_inputs) is not None:
            test = Split(shifted.to(test.device, test.inputs.dtype), test.labels)
        test_sets = {}
        for k, node in enumerate(self._nodes.ids):
            if len(test_shards[node]) and (self._plan.honest is None or self._plan.honest[node]):
                indices = test_shards[node].to(test.device)
                test_sets[k] = Split(test.inputs[indices], test.labels[indices])
        return test_sets
