"""Follows one metric of the mean model over the evaluations: for `patience`, `keep_best` and ReduceLROnPlateau."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from gossipsim.checkpoints import Tree
from gossipsim.nodes.node import restore_scheduler, scheduler_tree
from gossipsim.results import Modes, mode_of
from gossipsim.spec import did_you_mean

BEST = "best."
"""Prefix of the arrays of the best model in parameters.npz."""


class OnMetric:
    """A scheduler such as ReduceLROnPlateau. It steps after each evaluation, with the watched metric."""

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler

    def step(self) -> None:
        """Steps and epochs have no effect."""

    def state_dict(self) -> Tree:
        return scheduler_tree(self.scheduler)

    def load_state_dict(self, state: Tree) -> None:
        restore_scheduler(self.scheduler, state)


class Watch:
    """The best evaluation so far. That of the initial model does not count.

    Attributes:
        best: Its "step" and "value"; empty before the first one.
        model: The arrays of its mean model, if they are kept.
        stale: Evaluations since then.
    """

    def __init__(self, metric: str, modes: Modes) -> None:
        self.metric, self._sign = metric, -1 if mode_of(metric, modes) == "max" else 1
        self.best: dict[str, float] = {}
        self.model: dict[str, Tensor] = {}
        self.stale = 0

    def read(self, record: Mapping[str, Any]) -> float:
        """The metric in a record of history.jsonl; NaN if it is undefined. Raises ValueError if it is not recorded."""
        if self.metric not in record:
            near = did_you_mean(self.metric, record)
            raise ValueError(f"watch: {self.metric} is not recorded{near}; recorded are {', '.join(record)}")
        return math.nan if record[self.metric] is None else float(record[self.metric])

    def improves(self, step: int, value: float) -> bool:
        """Notes an evaluation, and returns whether it is the best one so far."""
        better = self._sign * value < (self._sign * self.best["value"] if self.best else math.inf)
        self.best, self.stale = ({"step": step, "value": value}, 0) if better else (self.best, self.stale + 1)
        return better

    def state_dict(self) -> Tree:
        return {"best": self.best, "model": self.model, "stale": self.stale}

    def load_state_dict(self, state: Tree) -> None:
        self.best, self.model, self.stale = state["best"], state["model"], state["stale"]
