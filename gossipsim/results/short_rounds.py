"""Runs whose last round is shorter than the others, because their epochs end within it.

Its exchange then follows the previous one after fewer local steps. On a graph, the nodes end closer together than after
any whole round, which can decide a comparison of their models. After a mean of all nodes, they agree in any case.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from gossipsim.results.cells import Cell, Run, cache_per_cell
from gossipsim.results.metrics import select_round_ends
from gossipsim.results.within_round import DEFAULT_LOCAL_STEPS
from gossipsim.utils.containers import get_nested


class ShortRound(NamedTuple):
    """The local steps of a last round, and of a whole one."""

    steps: int
    whole: int

    def __str__(self) -> str:
        return f"{self.steps} of {self.whole} steps"


@cache_per_cell
def find_short_round(cell: Cell) -> ShortRound | None:
    """The last round of a cell that gossips on a graph, if it is short."""
    for run in cell.complete:
        is_merged = get_nested(run.spec, "trainer.params.merge")
        if run.graph_replacement or is_merged or run.ends_within_round:
            continue
        whole = _count_round_steps(run)
        if whole is not None and (steps := int(run.last["step"]) % whole):
            return ShortRound(steps, whole)
    return None


def explain_short_rounds(cells: Sequence[Cell]) -> str:
    """The note for a comparison of these cells; "" unless a short last round favors some of them."""
    cells = [cell for cell in cells if cell.complete]
    last_rounds = [find_short_round(cell) for cell in cells]
    short_rounds = sorted(set(filter(None, last_rounds)))
    runs = [cell.complete[0] for cell in cells]
    # The gain depends on how far the nodes are apart. Cells that differ only in their optimizers gain about alike.
    settings = {repr([run.spec.get(part) for part in ("strategy", "network", "partition")]) for run in runs}
    if not short_rounds or len(settings) == len(set(last_rounds)) == 1:
        return ""

    period = math.lcm(*(_count_round_steps(run) or 1 for run in runs))
    affected = next(run for run, is_short in zip(runs, last_rounds, strict=True) if is_short)
    below = int(affected.last["step"]) // period * period
    lengths = " or ".join(f"steps={steps}" for steps in (below, below + period) if steps)
    sizes = ", ".join(map(str, short_rounds))
    count = len(cells) - last_rounds.count(None)
    return (
        f"A short last round ({sizes}) acts as an extra exchange in {count} of {len(cells)} cells; {lengths} avoids it."
    )


def _count_round_steps(run: Run) -> int | None:
    """The steps of each round before the last; None if they vary or are unknown."""
    ends = [(record["step"], record["round"]) for record in select_round_ends(run.history) if record.get("round")]
    if not ends or run.own_loop:
        return None
    *earlier, (steps, rounds) = ends
    name = get_nested(run.spec, "strategy.class", "").removeprefix("gossipsim.strategies.")
    length = get_nested(run.spec, "strategy.params.local_steps", DEFAULT_LOCAL_STEPS.get(name))
    if length is None and earlier and name != "Scaffnew":  # a few of its random rounds can look regular
        first_step, first_round = earlier[0]
        length = first_step // first_round
    if not isinstance(length, int) or length < 1:
        return None
    is_regular = all(step == length * round_ for step, round_ in earlier)
    return length if is_regular and math.ceil(steps / length) == rounds else None
