"""The rounds, bytes and simulated seconds of a run for `gossipsim plan`, from a rehearsal of its first rounds."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from gossipsim.experiments.builder.facts import Facts, RunObjects, get_budget
from gossipsim.experiments.builder.rehearsal import FEW_ENTRIES, Rehearsal, read_final_costs, rehearse
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.nodes.step_clock import OutOfSteps
from gossipsim.strategies.round_lengths import rounds_of_run
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.budget import Costs, read_costs

ROUNDS_AT_A_TIME = 12
"""Extrapolations use a multiple of this: whole periods of the usual graphs and numbers of fragments."""

MAX_STEPS = 10_000
"""Steps after which a rehearsal is cut, unless its first round is longer."""


class Forecast(NamedTuple):
    """Unknown values are None. Rounds include only those that end with an exchange.

    Attributes:
        extrapolated: The names of the values that follow from the first rounds, or from the strategy's claims.
    """

    rounds: int | None = None
    bytes_sent: int | None = None
    bytes_per_round: int | None = None
    sim_seconds_per_round: float | None = None
    extrapolated: Sequence[str] = ()

    def mark_extrapolated(self, *, knows_rounds: bool) -> Forecast:
        names = ["bytes_sent", "bytes_per_round", "sim_seconds_per_round"]
        if not knows_rounds:
            names.append("rounds")
        return self._replace(extrapolated=[name for name in names if getattr(self, name) is not None])


def forecast_run(objects: RunObjects, facts: Facts, seconds: float) -> Forecast:
    """The forecast for a run of a SupervisedTrainer.

    Args:
        seconds: Estimated processor time after which the remaining rounds are extrapolated.

    Raises:
        RehearsalFailed: with the reason.
    """
    budget = get_budget(objects.trainer)
    if budget is not None:
        assert budget.rehearsed is not None
        length = budget.rehearsed
        return Forecast(length.rounds, int(length.costs["bytes_sent"]), *_average(length.costs, length.rounds))
    effort = seconds / _estimate_round_seconds(objects.algorithm.nodes, facts.optimizer.parameters)
    direct = partial(_run_first_rounds, algorithm=objects.algorithm, effort=effort, merges=objects.trainer.merge)
    return Forecast(*rehearse(objects, facts, "forecast", direct))


def find_steps(objects: RunObjects) -> int | None:
    """The length of a run. A trainer of another class has one only if it has a parameter or an attribute `steps`."""
    if objects.algorithm.steps is not None:
        return objects.algorithm.steps
    steps = objects.run.trainer["params"].get("steps", getattr(objects.trainer, "steps", None))
    return steps if isinstance(steps, int) and steps > 0 else None


def _estimate_round_seconds(nodes: int, parameters: int) -> float:
    """The rough time of a rehearsed round. With a measured time, each call would give another forecast."""
    return 4e-4 * (1 + nodes / 32 + min(nodes * parameters / FEW_ENTRIES, 4))  # large models have only shapes


def _run_first_rounds(rehearsal: Rehearsal, algorithm: Algorithm, effort: float, *, merges: bool) -> Forecast:
    """Rehearses up to an `effort`, which is in rounds, of which a local step counts as a quarter."""
    assert algorithm.steps is not None
    runner = rehearsal.runner
    mix = runner.mix
    clock = runner.nodes.step_clock
    rounds = rounds_of_run(algorithm.strategy, algorithm.steps, algorithm.seed, algorithm.nodes)
    max_steps = min(algorithm.steps, MAX_STEPS)
    clock.total = max_steps if rounds == 0 else algorithm.steps  # only a whole round shows the messages
    clock.begin_closing = lambda: lambda: None  # the last round may end with a gradient, and no rows need restoring
    if algorithm.nodes > 1:
        clock.last_exchange = algorithm.steps

    ends = [read_costs(mix)]  # after 0, 1, ... rounds
    steps = 0  # of these rounds
    with suppress(OutOfSteps):
        while clock.step < clock.total:
            rehearsal.run_round()
            clock.total = max_steps
            steps = clock.step
            ends.append(read_costs(mix))
            if _can_extrapolate(algorithm, ends) and mix.round + steps / 4 > effort:
                break
    final_bytes = int(read_final_costs(runner, merges=merges)["bytes_sent"])
    if clock.step >= algorithm.steps or not steps:
        return Forecast(mix.round, final_bytes, *_average(ends[-1], mix.round))

    knows_rounds = bool(rounds)
    rounds = rounds or algorithm.steps * mix.round // steps
    costs = _extrapolate(algorithm, ends, rounds)
    merge_bytes = final_bytes - mix.traffic.bytes_sent
    forecast = Forecast(rounds, round(costs["bytes_sent"]) + merge_bytes, *_average(costs, rounds))
    return forecast.mark_extrapolated(knows_rounds=knows_rounds)


def _can_extrapolate(algorithm: Algorithm, ends: list[Costs]) -> bool:
    """Whether the rounds after the first one can stand for the remaining ones."""
    later_rounds = len(ends) - 2
    is_silent_phase = algorithm.is_scheduled and ends[-1]["bytes_sent"] == ends[1]["bytes_sent"]
    return later_rounds > 0 and later_rounds % ROUNDS_AT_A_TIME == 0 and not is_silent_phase


def _extrapolate(algorithm: Algorithm, ends: list[Costs], rounds: int) -> Costs:
    """The costs of all rounds. The first round can have other messages, so it counts only for itself."""
    last = len(ends) - 1
    first = min(1, last - 1)
    growth = dict.fromkeys(ends[0], (rounds - first) / (last - first))
    network = algorithm.network
    if algorithm.uses_graph and (network.period is not None or isinstance(network, ScheduledNetwork)):
        before, rehearsed, total = map(network.messages_within, (first, last, rounds))
        if rehearsed > before:  # later graphs may have other numbers of edges
            growth["bytes_sent"] = (total - before) / (rehearsed - before)
    return {name: start + (ends[last][name] - start) * growth[name] for name, start in ends[first].items()}


def _average(costs: Costs, rounds: int) -> tuple[int | None, float | None]:
    """The bytes and the simulated seconds per round."""
    if not rounds:
        return None, None
    seconds = costs["sim_time"] / rounds if "sim_time" in costs else None
    return round(costs["bytes_sent"] / rounds), seconds
