"""The records of timing.jsonl: seconds, real bytes and the engine. They depend on the machine and the layout."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.trainers.real_traffic import FIELDS, MIN_ROUNDS, RealTraffic
from gossipsim.trainers.record_schedule import EvaluationCost
from gossipsim.utils.trees import Tree
from gossipsim.world.gpus import read_synced_clock
from gossipsim.world.launcher import Emit


class RunTimer:
    """Divides the time of a run into training and evaluations, and gives a note if records cost too much."""

    def __init__(self, nodes: Nodes, mix: Mix, traffic: RealTraffic, cost: EvaluationCost, emit: Emit) -> None:
        self._nodes = nodes
        self._mix = mix
        self.traffic = traffic
        self._cost = cost
        self._emit = emit
        self._recorded_engine = nodes.engine_choice
        self._train_seconds = 0.0
        self._eval_seconds = 0.0
        self._record_seconds = 0.0  # the part of `_eval_seconds` between evaluations
        self._is_in_record = False
        self._lap_start = 0.0

    def _take_lap(self) -> float:
        """The seconds since the previous call."""
        start = self._lap_start
        self._lap_start = read_synced_clock(self._nodes.world.device)
        return self._lap_start - start

    @contextmanager
    def pause(self) -> Iterator[None]:
        """A context whose time does not count as training."""
        self._train_seconds += self._take_lap()
        yield
        self._take_lap()

    @contextmanager
    def count_records(self) -> Iterator[None]:
        """A context whose time counts as evaluation."""
        self._train_seconds += self._take_lap()
        self._is_in_record = True
        yield
        self._is_in_record = False
        seconds = self._take_lap()
        self._eval_seconds += seconds
        self._record_seconds += seconds

    def begin_evaluation(self) -> None:
        if self._is_in_record:
            return
        seconds = self._take_lap()
        if self._nodes.step:  # the start-up is not training
            self._train_seconds += seconds

    def end_evaluation(self, sim_time: float | None) -> dict[str, Any]:
        """Returns the evaluation's record for timing.jsonl. Collective."""
        nodes = self._nodes
        totals = self.traffic.sum_over_ranks()
        self._eval_seconds += self._take_lap()
        timing: dict[str, Any] = {"step": nodes.step} | self.state_dict()
        if sim_time is not None:
            timing["sim_time"] = sim_time
        timing |= {name: totals[name] for name in FIELDS if name in totals}
        if nodes.step == 0 or nodes.engine_choice != self._recorded_engine:
            self._recorded_engine = nodes.engine_choice
            timing["engine"] = nodes.engine_choice
            timing["device"] = str(nodes.world.device)
        if nodes.world.rank == 0:
            self._advise(timing, totals)
        return timing

    def _advise(self, timing: dict[str, Any], totals: dict[str, int]) -> None:
        clock = self._nodes.step_clock
        is_representative = self._mix.round >= MIN_ROUNDS or clock.step >= clock.total
        if is_representative and (advice := self.traffic.advise(totals, clock.step)):
            self._emit({"note": advice, "monitoring": True})
        of_evaluations = timing | {"eval_seconds": self._eval_seconds - self._record_seconds}
        if advice := self._cost.advise(of_evaluations, int(clock.total)):
            self._emit({"note": advice})

    def state_dict(self) -> dict[str, Tree]:
        """The seconds up to the last evaluation or pause."""
        return {"train_seconds": self._train_seconds, "eval_seconds": self._eval_seconds}

    def load_state_dict(self, state: Tree) -> None:
        self._train_seconds = state["train_seconds"]
        self._eval_seconds = state["eval_seconds"]
        self._take_lap()
