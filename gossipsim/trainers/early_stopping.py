"""Callbacks that follow the averaged model: for `patience`, `keep_best`, ReduceLROnPlateau, `until`, `tol`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from gossipsim.engines.optimizer_state import restore_scheduler, scheduler_to_tree
from gossipsim.results.convergence import get_measure, is_within_tolerance
from gossipsim.results.metrics import RELATIVE, WITHIN_ROUND, Modes, format_unknown_mode, mode_of
from gossipsim.results.targets import is_reached
from gossipsim.trainers.buffers import list_stored_buffers
from gossipsim.trainers.callbacks import Callback, Training
from gossipsim.trainers.reported_model import ReportedModel
from gossipsim.utils.spelling import advise_on_rounds
from gossipsim.utils.text import did_you_mean
from gossipsim.utils.trees import Tree


def copy_node_models(reported: ReportedModel) -> list[dict[str, Tensor]]:
    """Copies of the tensors of each hosted node, by their names in parameters.npz. Collective."""
    nodes = reported.nodes
    attributes = reported.changed_attributes()
    models = []
    for node, row, buffers in zip(nodes.ids, nodes.X, list_stored_buffers(nodes), strict=True):
        model = {"params": row} | buffers | {name: values[node] for name, values in attributes.items()}
        models.append({name: value.detach().to("cpu", copy=True) for name, value in model.items()})
    return models


class MetricScheduler:
    """A scheduler such as ReduceLROnPlateau. It steps with the watched metric, at evaluations between rounds."""

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler

    def step(self) -> None:
        """Steps and epochs have no effect."""

    def state_dict(self) -> Tree:
        return scheduler_to_tree(self.scheduler)

    def load_state_dict(self, state: Tree) -> None:
        restore_scheduler(self.scheduler, state)


class MetricWatcher(Callback):
    """Passes a metric to the schedulers, and tracks its best evaluation.

    The evaluation of the initial model does not count, and neither do those within a round.

    Attributes:
        best: Its "step" and "value"; empty before the first one.
        model: The arrays of its averaged model, if they are kept.
        node_models: Those of each hosted node, if they are kept too: if that model does not stand for the nodes' own.
        stale: Evaluations since then.
    """

    def __init__(
        self, metric: str, modes: Modes, patience: int | None, *, keeps_model: bool, keeps_nodes: bool
    ) -> None:
        self._keeps_nodes = keeps_nodes
        self._keeps_model = keeps_model
        self._patience = patience
        self.metric = metric
        self._sign = -1 if mode_of(metric, modes) == "max" else 1
        self.best: dict[str, float] = {}
        self.model: dict[str, Tensor] = {}
        self.node_models: list[dict[str, Tensor]] = []
        self.stale = 0

    def on_evaluation(self, run: Training, record: Mapping[str, Any]) -> None:
        value = self._read_metric(record)
        if not run.step or WITHIN_ROUND in record:
            return
        for scheduler in run.nodes.engine.schedulers:
            if isinstance(scheduler, MetricScheduler):
                scheduler.scheduler.step(value)
        if self._is_better(value):
            self.best = {"step": run.step, "value": value}
            self.stale = 0
            self._keep_models(run.evaluator.reported)
        else:
            self.stale += 1
        if self.stale == self._patience:
            run.stop()

    def _is_better(self, value: float) -> bool:
        """Whether a value beats the best one so far. A tie or NaN does not."""
        to_beat = self._sign * self.best["value"] if self.best else math.inf
        return self._sign * value < to_beat

    def _keep_models(self, reported: ReportedModel) -> None:
        """Copies the reported model, and the nodes' own models if it does not stand for them."""
        if not self._keeps_model:
            return
        self.model = reported.gather_model()
        if self._keeps_nodes and (reported.has_personal_models or not reported.is_model_mean_of_nodes):
            self.node_models = copy_node_models(reported)

    def _read_metric(self, record: Mapping[str, Any]) -> float:
        """The metric in a record of history.jsonl; NaN if it is undefined. Raises ValueError if it is not recorded."""
        if self.metric not in record:
            suggestion = did_you_mean(self.metric, record)
            raise ValueError(f"watch: {self.metric} is not recorded{suggestion}; recorded are {', '.join(record)}")
        return math.nan if record[self.metric] is None else float(record[self.metric])

    def state_dict(self) -> Tree:
        return {"best": self.best, "model": self.model, "stale": self.stale}

    def load_state_dict(self, state: Tree) -> None:
        self.best = state["best"]
        self.model = state["model"]
        self.stale = state["stale"]

    def add_node_models(self, trees: Sequence[Tree]) -> None:
        """Adds :attr:`node_models` to the states of the hosted nodes."""
        for tree, model in zip(trees, self.node_models, strict=False):
            tree["best"] = model

    def load_node_models(self, trees: Sequence[Tree]) -> None:
        """Restores :attr:`node_models` from the states of the hosted nodes."""
        self.node_models = [tree["best"] for tree in trees if "best" in tree]


class ToleranceStopper(Callback):
    """Completes a run at the first evaluation that is optimal within a tolerance.

    Attributes:
        estimate: The measure of optimality in the last evaluation on subsets, or None.
    """

    def __init__(self, tol: float) -> None:
        self._tol = tol
        self.estimate: float | None = None

    def on_evaluation(self, run: Training, record: Mapping[str, Any]) -> None:
        if is_within_tolerance(record, self._tol):
            run.total = run.step  # without a delay: such an evaluation has used all samples

    def may_be_met(self, record: Mapping[str, Any]) -> bool:
        """Whether an evaluation on subsets suggests that the tolerance is met. It must see each of them."""
        name = get_measure(record)
        if name is None:
            return False
        previous = self.estimate
        self.estimate = record[name]
        if is_within_tolerance(record, self._tol):
            return True
        # At the optimum, the estimate is its sampling error and not zero. It stops changing, though.
        return previous is not None and is_within_tolerance({**record, name: record[name] - previous}, self._tol)


class TargetStopper(Callback):
    """Completes a run at the first evaluation that reaches all targets, or when its privacy budget is used up.

    Args:
        until: {metric: value}, as in `targets` of an experiment. Without targets, the run continues to its last step.
            "epsilon" is not a target, but the budget of :class:`~gossipsim.engines.privacy.Privacy`.
        modes: "max" or "min" for metrics whose name does not imply the direction.

    Attributes:
        start: The first record, which relative targets refer to.
    """

    def __init__(self, until: Mapping[str, float] | None, modes: Modes) -> None:
        self._until, self._modes = dict(until or {}), modes
        self._has_budget = self._until.pop("epsilon", None) is not None
        self.has_targets = bool(self._until)
        self.start: dict[str, Any] = {}

    def on_step(self, run: Training) -> None:
        """Completes the run if one more step, with a node's usual number of gradients, would exceed the budget."""
        nodes = run.nodes
        if not self._has_budget or nodes.config.privacy is None:
            return
        spent = nodes.world.all_gather(nodes.engine.privacy_spent(), nodes.world.nodes).tolist()
        if not nodes.config.privacy.allows(
            (rate, count + max(1, math.ceil(count / run.step))) for rate, count in spent
        ):
            run.total = run.step

    def on_evaluation(self, run: Training, record: Mapping[str, Any]) -> None:
        if self.are_reached(record):
            run.total = run.step  # without a delay: such an evaluation has used all samples

    def are_reached(self, record: Mapping[str, Any]) -> bool:
        """Whether a record of history.jsonl reaches all targets. One within a round does not.

        Raises:
            ValueError: A metric is not recorded, or its direction is unknown.
        """
        if not self._until or WITHIN_ROUND in record:
            return False
        self.start = self.start or dict(record)
        reached = [self._is_reached(metric, target, record) for metric, target in self._until.items()]
        return all(reached)  # not lazily, so that the first evaluation rejects any unknown metric

    def _is_reached(self, metric: str, target: float, record: Mapping[str, Any]) -> bool:
        base = metric.removeprefix(RELATIVE)
        if metric not in record and base not in record:
            recorded = ", ".join(record)
            raise ValueError(f"until: {metric} is not recorded; recorded are {recorded}{advise_on_rounds(metric)}")
        mode = mode_of(base, self._modes)
        if mode is None:
            if base == "round":
                raise ValueError(f"until takes targets of metrics, not a length{advise_on_rounds(base)}")
            raise ValueError(f"until: {format_unknown_mode(base)}")
        return is_reached(metric, target, record, self.start, mode)
