"""The steps in the rounds of a strategy, which plans and warnings need before it runs."""

from __future__ import annotations

from typing import Any

from gossipsim.spec.formulas import is_formula
from gossipsim.strategies.local_steps import Steps, rounds_of, steps_of
from gossipsim.strategies.strategy import claims_of


def rounds_within(strategy: Any, steps: int, seed: int) -> int | None:
    """Number of complete rounds, each with its exchange, in `steps` local steps.

    None if the strategy has neither a method of this name nor `local_steps`.
    """
    count_rounds = getattr(strategy, "rounds_within", None)
    if callable(count_rounds):
        return int(count_rounds(steps, seed))
    local_steps = _get_local_steps(strategy)
    if local_steps is None:
        return None
    rounds, _ = rounds_of(local_steps, steps)
    return rounds


def rounds_of_run(strategy: Any, steps: int, seed: int, nodes: int) -> int | None:
    """Like :func:`rounds_within`, with the shortened round that ends a run of several nodes."""
    if nodes == 1:
        return rounds_within(strategy, steps, seed)
    earlier_rounds = rounds_within(strategy, steps - 1, seed)
    return None if earlier_rounds is None else earlier_rounds + 1


def steps_after_rounds(strategy: Any, steps: int) -> int:
    """Number of local steps after the last complete round; 0 if the strategy has no `local_steps`."""
    local_steps = _get_local_steps(strategy)
    if local_steps is None:
        return 0
    _, remaining_steps = rounds_of(local_steps, steps)
    return remaining_steps


def takes_local_steps(strategy: Any, steps: int, seed: int) -> bool:
    """Whether a strategy declares that a round of this run has several steps."""
    return rounds_within(strategy, steps, seed) not in (None, steps)


def steps_per_round(strategy: Any) -> int | None:
    """The number of local steps per round, or None if it varies."""
    local_steps = _get_local_steps(strategy)
    return local_steps if isinstance(local_steps, int) else None


def predict_round_steps(strategy: Any, round_: int) -> int | None:
    """The local steps of a round if they are certain, otherwise None. Only the built-in rounds are known."""
    # A user's subclass may inherit `local_steps` and still take other steps, so the owner of `round` decides.
    is_built_in = getattr(strategy.round, "__module__", "").startswith("gossipsim.strategies.")
    if not is_built_in or hasattr(strategy, "rounds_within"):
        return None
    local_steps = _get_local_steps(strategy)
    if local_steps is not None:
        return steps_of(local_steps, round_)
    if claims_of(strategy).full_participation:
        return 1
    return None


def _get_local_steps(strategy: object) -> Steps | None:
    """The attribute `local_steps`; None if it is missing or something else. 1 if a round counts as one step."""
    if claims_of(strategy).counts_updates:
        return 1
    local_steps = getattr(strategy, "local_steps", None)
    is_rule = callable(local_steps) or is_formula(local_steps)
    is_count = isinstance(local_steps, int) and local_steps > 0
    return local_steps if is_rule or is_count else None
