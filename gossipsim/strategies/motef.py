"""MoTEF and BEER: gradient tracking with compressed messages and error feedback. Exact under heterogeneous data.

    M    <- mu M + (1 - mu) G(X)
    V    <- V + gamma (W - I) Vhat + M - M_old;       Vhat <- Vhat + Q(V - Vhat)
    X    <- X + gamma (W - I) Xhat - eta V;           Xhat <- Xhat + Q(X - Xhat)

Only the two compressed differences are sent, as in :class:`CHOCO`; the first round sends only that of X. mu = 0 is
BEER, whose error with noisy gradients is larger. M and V start at the gradient of the first batch, Xhat and Vhat at 0.
The authors' lambda is 1 - mu. One node: the plain optimizer with M as its gradient.

Source: Islamov, Gao and Stich, "Towards Faster Decentralized Stochastic Optimization with Communication Compression",
ICLR 2025, as in github.com/mlolab/MoTEF; Zhao, Li, Li, Richtarik and Chi, "BEER: Fast O(1/T) Rate for Decentralized
Nonconvex Optimization with Communication Compression", NeurIPS 2022.
"""

import torch

from gossipsim.compression import Compressor, Identity
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.nodes.wrappers import is_wrapped
from gossipsim.spec.ranges import Momentum
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.strategies.error_feedback import NEEDS, ErrorFeedback, Gamma
from gossipsim.strategies.strategy import Claims


@keeps_arguments
@checked
class MoTEF:
    """Tracks the momentum of the gradients, and sends compressed changes of the tracker and the parameters.

    Args:
        compressor: Compressor Q, a contraction. Default: no compression.
        gamma: Consensus step size: a number, a formula or a function of the round. It is required, unless the
            compressor loses nothing; the default is then 1.
        momentum: Momentum mu of the tracked gradients. 0 is BEER.

    Raises:
        ValueError: in `init`, if the compressor is not a contraction, or if gamma is missing.
    """

    plain_steps = True  # it has a momentum of its own

    def __init__(self, compressor: Compressor | None = None, gamma: Gamma = None, momentum: Momentum = 0.9) -> None:
        self.gamma, self.momentum = gamma, momentum
        self._gossip = ErrorFeedback(Identity() if compressor is None else compressor, gamma)
        self.claims = Claims(
            exact=True,
            needs=NEEDS,
            sends=2,
            compressor=self._gossip.compressor,
            single_node_update=self._average,
            single_node_start=self._start,
            keeps_feasible=False,
        )

    def _start(self, M: torch.Tensor, G: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        M = M + G  # M is zero
        return M, M

    def _average(self, M: torch.Tensor, G: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        M = self.momentum * M + (1 - self.momentum) * G
        return M, M

    def init(self, nodes: Nodes, mix: Mix) -> None:
        has_own_round = type(self).round is not MoTEF.round or is_wrapped(self, nodes)
        self._gossip.init(nodes, "MoTEF", has_own_round=has_own_round)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        V, M = nodes.rows("V"), nodes.rows("M")
        G = nodes.grad()
        V -= M
        M[:] = (self._average if mix.round else self._start)(M, G)[0]
        V += M
        messages = {}
        with self._gossip.within_built_in_round(nodes, "V ", ""):
            if mix.round > 0:
                self._gossip.pull(nodes, mix, V, "V ")
                messages["V "] = self._gossip.encode(nodes, V, "V ")
            self._gossip.pull(nodes, mix, nodes.X)
            nodes.apply(V)
            messages[""] = self._gossip.encode(nodes, nodes.X)
            self._gossip.send(nodes, mix, messages)
