"""Active sets: x as a convex combination of atoms, and the directions of Frank-Wolfe variants within it.

    x = sum_k w_k a_k,   w_k > 0,   sum_k w_k = 1

    towards v                 d = v - x   gamma_max = 1               w <- (1 - gamma) w, w_v += gamma
    away from a               d = x - a   gamma_max = w_a/(1 - w_a)   w <- (1 + gamma) w, w_a -= gamma
    pairwise, from a to v     d = v - a   gamma_max = w_a             w_v += gamma, w_a -= gamma

At gamma_max the atom a is removed. x is recomputed from the combination after every step, so it cannot drift out of
the set.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Literal, Self

import torch
from torch import Tensor

Variant = Literal["vanilla", "away", "pairwise", "blended_pairwise"]


@dataclass(frozen=True)
class Turn:
    """A direction d within an active set.

    Attributes:
        toward: Index of the atom to move toward, or None.
        away: Index of the atom to move away from, or None.
        progress: -<g, d>, the first-order decrease of the objective.
    """

    toward: int | None
    away: int | None
    progress: float


class ActiveSet:
    """Atoms (k, d) and their weights (k,), with the dtype and device of x."""

    def __init__(self, atoms: Tensor, weights: Tensor) -> None:
        self.atoms, self.weights = atoms, weights

    @classmethod
    def at(cls, x: Tensor, memory: dict[str, Any]) -> Self:
        """The set saved by :meth:`keep` if x (d,) is bitwise unchanged, else a set with x as its only atom."""
        if "x" in memory and torch.equal(memory["x"], x):
            return cls(memory["atoms"], memory["weights"])
        return cls(x[None], x.new_ones(1))

    def keep(self, x: Tensor, memory: dict[str, Any]) -> None:
        """Saves the set and its point in `memory`."""
        memory |= {"atoms": self.atoms, "weights": self.weights, "x": x}

    def point(self) -> Tensor:
        """The point x (d,): the weighted sum of the atoms."""
        return self.weights @ self.atoms

    def add(self, v: Tensor) -> int:
        """The index of the atom v (d,), added with weight 0 if it is new; `shift` removes it if it stays unused."""
        matches = (self.atoms == v).all(1).nonzero()
        if len(matches):
            return int(matches[0])
        self.atoms = torch.cat([self.atoms, v[None]])
        self.weights = torch.cat([self.weights, self.weights.new_zeros(1)])
        return len(self.atoms) - 1

    def direction(self, turn: Turn, x: Tensor) -> Tensor:
        """The direction (d,) from x, the point of this set."""
        target = x if turn.toward is None else self.atoms[turn.toward]
        return target - (x if turn.away is None else self.atoms[turn.away])

    def gamma_max(self, turn: Turn) -> float:
        """The largest step size, see the table above :class:`Turn`."""
        if turn.away is None:
            return 1.0
        weight = float(self.weights[turn.away])
        if turn.toward is not None:
            return weight
        rest = self.weights.clone()
        rest[turn.away] = 0
        return weight / float(rest.sum())

    def shift(self, turn: Turn, gamma: float) -> None:
        """Moves weight between atoms, and removes atoms with weight 0."""
        drops_atom = gamma >= self.gamma_max(turn)
        weights = self.weights * (1 + gamma * ((turn.toward is None) - (turn.away is None)))
        if turn.toward != turn.away:
            if turn.toward is not None:
                weights[turn.toward] += gamma
            if turn.away is not None:
                weights[turn.away] = 0 if drops_atom else weights[turn.away] - gamma
        remaining = ~(weights <= 0)  # keeps NaN, so that divergence is visible
        if not remaining.all():
            self.atoms, weights = self.atoms[remaining], weights[remaining]
        self.weights = weights / weights.sum()


def choose_turn(variant: Variant, cost_x: float, v: tuple[int, float], atom_costs: Tensor) -> Turn:
    """The direction that a variant chooses.

    Args:
        variant: Name of the variant.
        cost_x: <g, x>.
        v: Index and <g, v> of the oracle's vertex.
        atom_costs: <g, a> for the atoms (k,).
    """
    toward, cost_v = v
    worst, best = int(atom_costs.argmax()), int(atom_costs.argmin())
    cost_worst = float(atom_costs[worst])
    forward, local = cost_x - cost_v, cost_worst - float(atom_costs[best])
    if variant == "pairwise":
        return Turn(toward, worst, cost_worst - cost_v)
    if variant == "away" and cost_worst - cost_x > max(forward, 0.0):
        return Turn(None, worst, cost_worst - cost_x)
    if variant == "blended_pairwise" and local >= forward:
        return Turn(best, worst, local)
    return Turn(toward, None, forward)


def choose_cached_turn(variant: Variant, cost_x: float, atom_costs: Tensor, min_progress: float) -> Turn | None:
    """The direction to the best atom instead of the oracle's vertex, or None if its progress is below `min_progress`.

    The progress must also exceed rounding errors: otherwise, after a gap of zero, any direction would be accepted.
    """
    best = int(atom_costs.argmin())
    turn = choose_turn(variant, cost_x, (best, float(atom_costs[best])), atom_costs)
    rounding = 4 * torch.finfo(atom_costs.dtype).eps * float(atom_costs.abs().max())
    return turn if turn.progress >= min_progress and rounding < turn.progress < math.inf else None
