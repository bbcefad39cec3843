"""The interface through which metrics read a run. :class:`~gossipsim.results.Run` documents the members."""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from gossipsim.results.metrics import HELD, PERSONAL_SPREAD, RELATIVE, Mode, name_single_model
from gossipsim.results.networks import NO_LINKS
from gossipsim.utils.containers import get_nested

MAX_AGREED_CONSENSUS = 1e-8
"""Nodes agree up to this consensus error. Rounding in float32 leaves about 1e-12."""

PARTIAL_METRICS = "partial_metrics"
"""The entry of summary.json with the fields that cover only a part of a resumed run."""

DEFAULT_CONTEXT = 64
"""The context of a `TextTask` whose spec has none."""

_EPSILONS = {"float32": 2.0**-23, "float64": 2.0**-52}

_TEXT_TASK = re.compile(r"gossipsim\.(?:\w+\.)*(?:Text|Shakespeare)Task(?:_\w+)?")


class RecordedRun(Protocol):
    @property
    def seed(self) -> int: ...
    @property
    def labels(self) -> Mapping[str, str]: ...
    @property
    def status(self) -> str: ...
    @property
    def spec(self) -> dict[str, Any]: ...
    @property
    def summary(self) -> dict[str, Any]: ...
    @property
    def history(self) -> list[dict[str, Any]]: ...
    @property
    def history_with_costs(self) -> list[dict[str, Any]]: ...
    @property
    def timing(self) -> list[dict[str, Any]]: ...
    @property
    def recorded(self) -> Collection[str]: ...
    @property
    def last(self) -> dict[str, float]: ...
    @property
    def targets(self) -> Mapping[str, Sequence[float]]: ...
    @property
    def rank_by(self) -> str | None: ...
    @property
    def target_costs(self) -> dict[str, float]: ...
    @property
    def arrival(self) -> Mapping[str, Any] | None: ...
    @property
    def graph_replacement(self) -> str | None: ...
    @property
    def graph_properties(self) -> dict[str, Any]: ...
    def mode(self, metric: str) -> Mode | None: ...


def has_one_node(run: RecordedRun) -> bool:
    return bool(get_nested(run.spec, "network.nodes") == 1)


def sets_personal(run: RecordedRun) -> bool:
    return bool(get_nested(run.spec, "trainer.params.personal"))


def is_isolated(run: RecordedRun) -> bool:
    """Whether a run has several nodes that never communicate."""
    if PERSONAL_SPREAD in run.last and not sets_personal(run):
        return True
    return run.graph_replacement == NO_LINKS and not has_one_node(run) and not run.last.get("bytes_sent")


def read_epsilon(run: RecordedRun) -> float:
    """The machine epsilon of a run's parameters; NaN if it is unknown."""
    return _EPSILONS.get(get_nested(run.spec, "trainer.params.dtype", "float32"), math.nan)


def holds_one_model(run: RecordedRun) -> bool:
    """Whether a server or an all-reduce has left equal models, whose consensus error is the rounding of their mean."""
    if run.graph_replacement in (None, NO_LINKS):
        return False
    rounding = MAX_AGREED_CONSENSUS * (read_epsilon(run) / _EPSILONS["float32"]) ** 2
    return bool(run.last.get("consensus", math.inf) <= rounding)


def read_context(run: RecordedRun) -> int | None:
    """The number of tokens per sample of a `TextTask`; None for other tasks."""
    if not _TEXT_TASK.fullmatch(get_nested(run.spec, "task.class") or ""):
        return None
    shape = get_nested(run.summary, "model_takes.input_shape")
    return int(shape[0] if shape else get_nested(run.spec, "task.params.context") or DEFAULT_CONTEXT)


def count_tokens(run: RecordedRun, record: Mapping[str, Any]) -> int | None:
    """The number of tokens that all nodes have trained on until a record; None unless the task is a `TextTask`."""
    context, samples = read_context(run), record.get("sample_gradients")
    return None if context is None or samples is None else int(context * samples)


def find_field(run: RecordedRun, metric: str) -> str:
    """The field of a run's records that has a metric. The model of a single node counts as the nodes' models."""
    if metric in run.recorded:
        return metric
    if metric.startswith(HELD):
        return _find_held_field(run, metric.removeprefix(HELD))
    if has_one_node(run):
        return name_single_model(metric)
    return metric


def is_partial(run: RecordedRun, metric: str) -> bool:
    """Whether a metric was added, dropped or redefined in the middle of a run."""
    fields = run.summary.get(PARTIAL_METRICS, ())
    return bool(fields) and find_field(run, metric.removeprefix(RELATIVE)) in fields


def _find_held_field(run: RecordedRun, field: str) -> str:
    """The field of a `held_` metric. A run lacks it if its nodes disagree, and only their average was evaluated."""
    of_nodes = f"local_{field}_mean"
    if "server" in (run.graph_replacement, run.summary.get("reported_model")):
        return field
    if of_nodes not in run.last and run.last.get("consensus", 0.0) <= MAX_AGREED_CONSENSUS:
        return field
    return of_nodes
