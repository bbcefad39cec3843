"""Gossip on estimates Xhat that follow the rows through compressed differences, for CHOCO and MoTEF."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch

from gossipsim.compression import Compressor
from gossipsim.mixing import Mix
from gossipsim.mixing.messages import Compressed
from gossipsim.mixing.summed_disagreement import mix_and_add_disagreements
from gossipsim.nodes import Nodes
from gossipsim.spec.formulas import ByRound, eval_fraction
from gossipsim.spec.ranges import Formula, Fraction
from gossipsim.utils.spelling import spell_value
from gossipsim.world.columns import split_columns

Gamma = Fraction | Formula | ByRound | None

NEEDS = frozenset({"connected", "doubly_stochastic", "symmetric", "static", "reliable"})


def require_contraction(compressor: Compressor, d: int, shapes: Sequence[torch.Size], method: str) -> float:
    """The contraction delta for rows of length d. Raises ValueError unless it is positive."""
    delta = compressor.contraction(d, shapes)
    if delta <= 0:
        raise ValueError(
            f"compressor: {type(compressor).__name__} is not a contraction for d={d}, so "
            f"{method} would diverge; set unbiased to {spell_value(False)}, or send more entries"
        )
    return delta


def require_gamma(gamma: Gamma, delta: float, nodes: int, method: str) -> None:
    """Raises ValueError if a gamma that matters is missing. A gamma that is safe for every row hardly mixes them."""
    if gamma is None and delta < 1 and nodes > 1:
        raise ValueError(
            f"{method} with a compressor needs gamma, its consensus step size; set it, or tune it between 0.03 and 1: "
            "0.1 suits the top 1% of the entries, and 1 suits 8 bits"
        )


class ErrorFeedback:
    """Keeps Xhat in the rows "known" and W Xhat in the rows "around", with a prefix for each matrix that is mixed.

    The two are rounded separately, so their difference does not sum to zero over the nodes. Below float64, that would
    move the mean in every round. The rows "known_disagreement" then hold Xhat - W Xhat in float64, and "around" is
    only kept for subclasses and wrappers. If they write to "known" or "around", the sum starts again from these rows.
    """

    _has_own_round = True  # a subclass with its own `init` may never call ours

    def __init__(self, compressor: Compressor, gamma: Gamma) -> None:
        if not isinstance(compressor, Compressor):
            raise ValueError(
                "compressor must have encode, decode, nbytes, contraction and unbiased, such as "
                f'{{"class": "gossipsim.compression.TopK", "params": {{"fraction": 0.01}}}}; got {compressor!r}'
            )
        self.compressor, self._gamma = compressor, gamma

    def init(self, nodes: Nodes, method: str, *, has_own_round: bool = True) -> None:
        """Raises ValueError if the compressor is not a contraction, or if it is lossy and gamma is missing.

        Args:
            has_own_round: Whether the round is the user's. Noticing its writes takes another matrix of rows.
        """
        self._has_own_round = has_own_round
        delta = require_contraction(self.compressor, nodes.X.shape[1], nodes.shapes, method)
        require_gamma(self._gamma, delta, len(nodes.acting), method)

    @contextmanager
    def within_built_in_round(self, nodes: Nodes, *prefixes: str) -> Iterator[None]:
        """Follows the user's writes once, instead of in every call of the block. Their round cannot write within it."""
        if not (self._has_own_round and _needs_wider_sum(nodes)):
            yield
            return
        for prefix in prefixes:
            self._follow_writes(nodes, prefix)
        self._has_own_round = False
        try:
            yield
        finally:
            self._has_own_round = True
            for prefix in prefixes:
                self._note_estimates(nodes, prefix)

    def encode(self, nodes: Nodes, X: torch.Tensor, prefix: str = "") -> Compressed:
        """Xhat += Q(X - Xhat) at the nodes. Returns the message for their neighbors."""
        if _needs_wider_sum(nodes):
            _provide_disagreement(nodes, prefix)  # while "known" and "around" still belong to the same round
            self._follow_writes(nodes, prefix)
        known = nodes.rows(f"{prefix}known")
        message = nodes.compress(X - known, self.compressor)
        known += message.rows
        self._note_estimates(nodes, prefix)
        return message

    def send(self, nodes: Nodes, mix: Mix, messages: Mapping[str, Compressed]) -> None:
        """Updates W Xhat with the results of :meth:`encode`, by prefix. A built-in round lets it overwrite them."""
        if _needs_wider_sum(nodes):
            if self._has_own_round:
                messages = {prefix: message.clone() for prefix, message in messages.items()}
            totals = [_provide_disagreement(nodes, prefix) for prefix in messages]
            results = mix_and_add_disagreements(mix, list(messages.values()), totals)
        else:
            results = mix.together(*messages.values())
        for prefix, mixed in zip(messages, results, strict=True):
            nodes.rows(f"{prefix}around").add_(mixed)
            self._note_estimates(nodes, prefix)

    def pull(self, nodes: Nodes, mix: Mix, X: torch.Tensor, prefix: str = "") -> None:
        """X += gamma (W - I) Xhat, without communication."""
        gamma = 1.0 if self._gamma is None else eval_fraction(self._gamma, mix.round, "gamma")
        if _needs_wider_sum(nodes):
            self._follow_writes(nodes, prefix)
            disagreement = _provide_disagreement(nodes, prefix)
            for columns in split_columns(X):
                X[:, columns].sub_(disagreement[:, columns].to(X.dtype).mul_(gamma))
        else:
            known, around = nodes.rows(f"{prefix}known"), nodes.rows(f"{prefix}around")
            X -= gamma * (known - around)  # in this order exactly X for one node, -0.0 included

    def _note_estimates(self, nodes: Nodes, prefix: str) -> None:
        """Keeps "known" minus "around" in rows, so that a resumed run notices the same writes."""
        if self._has_own_round and _needs_wider_sum(nodes):
            noted = nodes.rows(f"{prefix}noted_disagreement")
            torch.sub(nodes.rows(f"{prefix}known"), nodes.rows(f"{prefix}around"), out=noted)

    def _follow_writes(self, nodes: Nodes, prefix: str) -> None:
        """Restarts the sum of each node whose estimates the user's round has changed."""
        if not self._has_own_round or nodes.X.is_meta:  # the rehearsal of a large run has no values
            return
        known = nodes.rows(f"{prefix}known")
        around = nodes.rows(f"{prefix}around")
        noted = nodes.rows(f"{prefix}noted_disagreement")
        distances = known.new_zeros(len(known))
        for columns in split_columns(known):  # torch sums blocks much faster than it compares whole rows
            current = known[:, columns] - around[:, columns]
            distances += current.sub_(noted[:, columns]).abs_().sum(dim=1)
        changed = distances != 0
        if changed.any():
            _provide_disagreement(nodes, prefix)[changed] = known[changed].double() - around[changed]


def _needs_wider_sum(nodes: Nodes) -> bool:
    """Whether "known" minus "around" is too coarse. For one node, it is exactly zero."""
    return nodes.X.dtype != torch.float64 and len(nodes.acting) > 1


def _provide_disagreement(nodes: Nodes, prefix: str) -> torch.Tensor:
    """Xhat - W Xhat in float64. It starts from the other rows, since states of 0.4.0 and earlier have only those."""
    name = f"{prefix}known_disagreement"
    is_new = not nodes.has_rows(name)
    disagreement = nodes.rows(name, dtype=torch.float64)
    if is_new:
        known = nodes.rows(f"{prefix}known")
        around = nodes.rows(f"{prefix}around")
        for columns in split_columns(known):
            disagreement[:, columns] = known[:, columns].double() - around[:, columns]
    return disagreement
