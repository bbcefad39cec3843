"""The records of timing.jsonl: seconds, real bytes and the engine. They depend on the machine and the layout."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter
from typing import Any

import torch

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.trainers.real_traffic import FIELDS, MIN_ROUNDS, RealTraffic
from gossipsim.trainers.record_schedule import EvaluationCost
from gossipsim.utils.readback import record_event
from gossipsim.utils.trees import Tree
from gossipsim.world.launcher import Emit


class Stopwatch:
    """Adds the time of each lap to some accounts. A GPU runs behind the host, so its laps lie between CUDA events."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._seconds: dict[str, float] = defaultdict(float)
        self._lap_start: Any = None
        self._open_laps: deque[tuple[torch.cuda.Event, torch.cuda.Event, tuple[str, ...]]] = deque()

    def take_lap(self, *accounts: str) -> None:
        """Counts the time since the previous call, without waiting for a GPU. The first call only starts the watch."""
        start = self._lap_start
        on_gpu = self._device.type == "cuda"
        self._lap_start = record_event(self._device) if on_gpu else perf_counter()
        if start is None:
            return
        if on_gpu:
            self._open_laps.append((start, self._lap_start, accounts))
            self._close_laps(waits=False)
            return
        for account in accounts:
            self._seconds[account] += self._lap_start - start

    def read_accounts(self) -> dict[str, float]:
        """The seconds up to the last lap, by account. The caller may change them."""
        self._close_laps(waits=True)
        return self._seconds

    def _close_laps(self, *, waits: bool) -> None:
        if waits and self._open_laps:
            self._lap_start.synchronize()
        while self._open_laps and self._open_laps[0][1].query():  # type: ignore[no-untyped-call]
            start, end, accounts = self._open_laps.popleft()
            for account in accounts:
                self._seconds[account] += start.elapsed_time(end) / 1000


class RunTimer:
    """Divides the time of a run into training and evaluations, and gives a note if records cost too much."""

    def __init__(self, nodes: Nodes, mix: Mix, traffic: RealTraffic, cost: EvaluationCost, emit: Emit) -> None:
        self._nodes = nodes
        self._mix = mix
        self.traffic = traffic
        self._cost = cost
        self._emit = emit
        self._recorded_engine = nodes.engine_choice
        self._watch = Stopwatch(nodes.world.device)  # "records" is the part of "eval" between evaluations
        self._is_in_record = False

    @contextmanager
    def pause(self) -> Iterator[None]:
        """A context whose time does not count as training."""
        self._watch.take_lap("train")
        yield
        self._watch.take_lap()

    @contextmanager
    def count_records(self) -> Iterator[None]:
        """A context whose time counts as evaluation."""
        self._watch.take_lap("train")
        self._is_in_record = True
        yield
        self._is_in_record = False
        self._watch.take_lap("eval", "records")

    def begin_evaluation(self) -> None:
        if not self._is_in_record:
            self._watch.take_lap("train" if self._nodes.step else "start-up")

    def end_evaluation(self, sim_time: float | None) -> dict[str, Any]:
        """Returns the evaluation's record for timing.jsonl. Collective."""
        nodes = self._nodes
        totals = self.traffic.sum_over_ranks()
        self._watch.take_lap("eval")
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
        seconds = self._watch.read_accounts()
        of_evaluations = timing | {"eval_seconds": seconds["eval"] - seconds["records"]}
        if advice := self._cost.advise(of_evaluations, int(clock.total)):
            self._emit({"note": advice})

    def state_dict(self) -> dict[str, Tree]:
        """The seconds up to the last evaluation or pause."""
        seconds = self._watch.read_accounts()
        return {"train_seconds": seconds["train"], "eval_seconds": seconds["eval"]}

    def load_state_dict(self, state: Tree) -> None:
        self._watch.read_accounts().update(train=state["train_seconds"], eval=state["eval_seconds"])
        self._watch.take_lap()
