"""Why an engine does not take a run, or cannot continue it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum

GLOBAL_HOOKS_REASON = "there are global hooks for modules or optimizers"
UNEQUAL_BATCHES = "the augmentation changes the shape or type of batches"


class Relevance(IntEnum):
    """How well a refusal explains to the user why a run is not faster."""

    NONE = 0  # the engine is meant for other runs
    NORMAL = 1
    HIGH = 2  # the engine is meant for exactly this kind of model


@dataclass(frozen=True)
class Refusal:
    """The answer of an engine that does not take a run.

    Attributes:
        reason: The obstacle, as a clause for the user.
    """

    reason: str
    relevance: Relevance = field(default=Relevance.NORMAL, compare=False)


NOT_APPLICABLE = Refusal("it is meant for other runs", Relevance.NONE)


class Unstackable(Exception):
    """An operation is not supported for many nodes at once.

    Attributes:
        completed_nodes: Number of nodes for which the engine has completed the call. It has not changed the others.
    """

    def __init__(self, reason: str, completed_nodes: int = 0) -> None:
        super().__init__(reason)
        self.completed_nodes = completed_nodes


def combine_refusals(refusals: Sequence[Refusal]) -> Refusal:
    """The most relevant refusals as one.

    >>> combine_refusals([NOT_APPLICABLE, Refusal("cat has no kernel"), Refusal("it has hooks")]).reason
    'cat has no kernel, and it has hooks'
    """
    relevance = max((refusal.relevance for refusal in refusals), default=Relevance.NONE)
    if relevance is Relevance.NONE:
        return NOT_APPLICABLE
    reasons = dict.fromkeys(refusal.reason for refusal in refusals if refusal.relevance is relevance)
    return Refusal(", and ".join(reasons), relevance)


def format_refusal(obstacle: str, engine: str = "stacked") -> str:
    """Error message for a requested engine that does not support this run."""
    return f'"{engine}" does not support this run: {obstacle}; set it to "auto" or "loop"'
