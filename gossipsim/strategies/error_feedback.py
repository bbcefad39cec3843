"""Gossip on estimates Xhat that follow the rows through compressed differences, for CHOCO and MoTEF."""

from collections.abc import Mapping

import torch

from gossipsim.compression import Compressor
from gossipsim.mixing import Mix
from gossipsim.mixing.messages import Compressed
from gossipsim.nodes import Nodes
from gossipsim.spec.formulas import ByRound, eval_fraction
from gossipsim.spec.ranges import Formula, Fraction
from gossipsim.utils.spelling import spell_value

Gamma = Fraction | Formula | ByRound | None

NEEDS = frozenset({"connected", "doubly_stochastic", "symmetric", "static", "reliable"})


def default_gamma(delta: float) -> float:
    """The consensus step size for a compressor with the contraction delta."""
    return delta / (2 - delta)


class ErrorFeedback:
    """Keeps Xhat in the rows "known" and W Xhat in the rows "around", with a prefix for each matrix that is mixed."""

    def __init__(self, compressor: Compressor, gamma: Gamma) -> None:
        if not isinstance(compressor, Compressor):
            raise ValueError(
                "compressor must have encode, decode, nbytes, contraction and unbiased, such as "
                f'{{"class": "gossipsim.compression.TopK", "params": {{"fraction": 0.01}}}}; got {compressor!r}'
            )
        self.compressor, self._gamma, self._default = compressor, gamma, 0.0

    def init(self, nodes: Nodes, method: str) -> None:
        """Computes the default of gamma. Raises ValueError if the compressor is not a contraction."""
        delta = self.compressor.contraction(nodes.X.shape[1], nodes.shapes)
        if delta <= 0:
            raise ValueError(
                f"compressor: {type(self.compressor).__name__} is not a contraction for d={nodes.X.shape[1]}, so "
                f"{method} would diverge; set unbiased to {spell_value(False)}, or send more entries"
            )
        self._default = default_gamma(delta)

    def encode(self, nodes: Nodes, X: torch.Tensor, prefix: str = "") -> Compressed:
        """Xhat += Q(X - Xhat) at the nodes. Returns the message for their neighbors."""
        known = nodes.rows(f"{prefix}known")
        message = nodes.compress(X - known, self.compressor)
        known += message.rows
        return message

    def send(self, nodes: Nodes, mix: Mix, messages: Mapping[str, Compressed]) -> None:
        """Updates W Xhat with the results of :meth:`encode`, by prefix."""
        for prefix, mixed in zip(messages, mix.together(*messages.values()), strict=True):
            nodes.rows(f"{prefix}around").add_(mixed)

    def pull(self, nodes: Nodes, mix: Mix, X: torch.Tensor, prefix: str = "") -> None:
        """X += gamma (W - I) Xhat, without communication."""
        gamma = self._default if self._gamma is None else eval_fraction(self._gamma, mix.round, "gamma")
        known, around = nodes.rows(f"{prefix}known"), nodes.rows(f"{prefix}around")
        X -= gamma * (known - around)  # in this order exactly X for one node, -0.0 included
