"""Evaluations within a round: where they are left out, what to do if too few remain, and how to find unmarked ones.

Between two local steps of a round, no node or server has the averaged model, and nothing was sent
for it. On an axis that measures communication, it would favor methods with many local steps.
"""

import math
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise
from typing import Any

from gossipsim.results.cells import Cell, Run
from gossipsim.results.files import LABELS
from gossipsim.results.metrics import WITHIN_ROUND, select_round_ends
from gossipsim.utils.containers import get_nested

Record = dict[str, Any]

EXCHANGE_AXES = ("round", "bytes_sent", "bits_sent", "messages", "sim_time", "train_seconds")
"""The counters that an exchange advances."""

ENOUGH_POINTS = 10
"""Evaluations that show the shape of a curve, however many were left out."""

DEFAULT_LOCAL_STEPS = {
    **dict.fromkeys(("KGT", "LTADMM", "LocalSGD", "SCAFFOLD", "StreamingDiLoCo"), 10),
    **dict.fromkeys(("DiLoCo", "MuLoCo", "NoLoCo"), 50),
}
"""The built-in strategies whose default is not 1. Stored specs have no defaults, and the classes need torch."""


def select_for_axis(records: list[Record], axis: str) -> list[Record]:
    """The records that a curve over this counter may use."""
    return select_round_ends(records) if axis in EXCHANGE_AXES else records


def advise_on_axis(cells: Sequence[Cell], axis: str) -> list[str]:
    """A message if curves over this counter have too few points."""
    if axis not in EXCHANGE_AXES:
        return []
    problem = "too few evaluations are at the end of a round for curves over rounds, bytes and time"
    return _format_advice(cells, problem, lambda run: _count_points(run) < _count_needed_points(run))


def advise_on_targets(cells: Sequence[Cell], targets: Collection[str]) -> list[str]:
    """A warning if the costs of targets may be higher than in runs that were started with these targets."""
    if not targets:
        return []
    problem = "targets: costs may be too high, since too few evaluations of the stored runs are at the end of a round"
    return _format_advice(cells, problem, lambda run: skips_round_end(run.history))


def _count_points(run: Run) -> int:
    return len(select_round_ends(run.history[1:]))


def _count_needed_points(run: Run) -> float:
    """A user who keeps half of the evaluations has about the curve that they asked for, and a round gives one point."""
    rounds = run.last.get("round", 0)
    # No interval can keep the evaluations in a last round that was cut off.
    usable = [record for record in run.history[1:] if not (record.get(WITHIN_ROUND) and record["round"] == rounds)]
    return min(max(1, len(usable) / 2), rounds, ENOUGH_POINTS)


def skips_round_end(history: Sequence[Record]) -> bool:
    """Whether a complete round has an evaluation within it, but none at its end."""
    for record, following in pairwise(history):
        if record.get(WITHIN_ROUND):
            passed_ends = following["round"] - record["round"]
            evaluated_ends = 0 if following.get(WITHIN_ROUND) else 1
            if passed_ends > evaluated_ends:
                return True
    return False


def _format_advice(cells: Sequence[Cell], problem: str, is_affected: Callable[[Run], bool]) -> list[str]:
    runs = [run for cell in cells for run in cell.plotted]
    affected = [run for run in runs if is_affected(run)]
    if not affected:
        return []
    example = min(affected, key=_count_points)
    counts = f"{_count_points(example)} of {len(example.history) - 1}"
    if name := " · ".join(example.labels[key] for key in LABELS if len({run.labels[key] for run in runs}) > 1):
        counts += f" for {name}"
    return [f"{problem} ({counts}); {_suggest_interval(runs)} fits the rounds"]


def _suggest_interval(runs: Sequence[Run]) -> str:
    """An `eval_every` for all runs together, since they usually share it, with about as many evaluations as now."""
    if all(get_nested(run.spec, "trainer.params.steps") is None for run in runs):
        return "a new run without eval_every"
    # Runs without a complete round fit no interval, and those with one step per round fit all.
    runs = [run for run in runs if 0 < run.last.get("round", 0) < run.last["step"]]
    lengths = [_find_round_length(run) or 1 for run in runs]  # if unknown, any step may end a round
    if runs and 1 not in lengths and (steps := _find_common_interval(runs, math.lcm(*lengths))):
        return f"eval_every={steps}"
    return f"eval_every={math.gcd(*lengths) or 1}"  # evaluates the end of every round


def _find_common_interval(runs: Sequence[Run], period: int) -> int | None:
    """A multiple of the steps after which all runs are at the end of a round; None if that is too rare."""
    multiples = []
    for run in runs:
        points = int(run.last["step"]) // period
        if points < _count_needed_points(run):
            return None
        multiples.append(max(1, points // (len(run.history) - 1)))
    return period * min(multiples)


def _find_round_length(run: Run, *, from_records: bool = True) -> int | None:
    """The steps of a round, from the strategy's spec or else the records; None if they vary or are not certain."""
    name = get_nested(run.spec, "strategy.class", "").removeprefix("gossipsim.strategies.")
    positions = [(record["step"], record.get("round", 0)) for record in run.history]
    length = get_nested(run.spec, "strategy.params.local_steps", DEFAULT_LOCAL_STEPS.get(name))
    if length is None and from_records and name != "Scaffnew":  # a few of its random rounds can look regular
        shortest = max(step // (rounds + 1) + 1 for step, rounds in positions)
        longest = min((step // rounds for step, rounds in positions if rounds), default=None)
        length = shortest if shortest == longest else None
    if isinstance(length, int) and length > 0 and all(step // length == rounds for step, rounds in positions):
        return length
    return None


def infer_marks(run: Run) -> list[Record]:
    """The history with the marks that follow from the spec, and from the steps and rounds of the records.

    Runs of revision 0 store no marks. Later runs do, except in a first part that they resumed from revision 0.
    """
    history = run.history
    has_rounds = bool(history) and all(isinstance(record.get("round"), int) for record in history)
    if not has_rounds or run.own_loop or run.spec.get("network", {}).get("nodes", 1) == 1:
        return history
    length = _find_round_length(run, from_records=run.revision == 0)
    if run.revision > 0 and length is None:
        return history
    marked = [history[0]]
    for previous, record in pairwise(history):
        # The number of complete rounds rises at the end of a round, so a record that repeats it is a later one.
        is_within = record["step"] % length != 0 if length else record["round"] == previous["round"]
        marked.append(record | {WITHIN_ROUND: True} if is_within else record)
    if run.status == "complete" and get_nested(run.spec, "trainer.params.merge"):
        marked[-1] = history[-1]  # the nodes have paid for their mean
    return marked
