"""CHOCO-SGD: decentralized SGD with compressed messages. Preserves the mean of the nodes, which still reach consensus.

    X_half = X - eta G(X)                        local_steps times
    q      = Q(X_half - Xhat);  Xhat <- Xhat + q           the neighbors' copy of the node; only q is sent
    S      <- S + W q                            S = W Xhat, without a copy of Xhat per neighbor
    X      <- X_half + gamma (S - Xhat)

The order is gradient, compression, exchange: the averaged estimates contain the message of this round (ICML 2019,
algorithm 2). Xhat starts at 0, so the first messages carry the parameters. With `mix_first`, the last line comes
second, and uses the estimates of the previous round.

Every exchange preserves the mean of the nodes, for every Q. If X_half - Xhat vanishes (full gradients, constant eta),
the fixed point is that of adapt-then-combine with (1 - gamma) I + gamma W. With Q = I and gamma = 1 this is
:class:`LocalThenGossip`. Requires one symmetric, doubly stochastic W, and a contraction Q: ||Q(x) - x||^2 <= (1 -
delta) ||x||^2 in expectation. One node: S = Xhat, bitwise identical to the plain optimizer.

The consensus step gamma. If it is too large for Q, the estimates fall behind and the iteration diverges.

    proved     rho^2 delta/(16 rho + rho^2 + 4 beta^2 + 2 rho beta^2 - 8 rho delta), rho = 1 - slem, beta = ||I - W||_2

That bound is too small to be useful, so gamma must be set or tuned. Try 0.1 for the top 1%, and 0.1 to 0.5 for Sign.

Source: Koloskova, Stich and Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication", ICML 2019, algorithm 2, theorem 2 for gamma, and the appendix for the memory-efficient form.

Notes:
    Xhat - S is summed in float64, so rounding does not move the mean. Messages keep the type of X.

    In pure gossip (d = 400, eight graphs with beta from 1 to 1.9), RandK diverged from 1.25 to 2 delta on, and scaled
    QSGD(1) from 2 to 4 delta. TopK and LowRank, whose delta is a bound on the worst row, did so from 3 to 20 delta. The
    proved gamma was 1/15 to 1/3000 of delta.
"""

from gossipsim.compression import Compressor
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.nodes.wrappers import is_wrapped
from gossipsim.spec.signature import checked
from gossipsim.strategies.error_feedback import NEEDS, ErrorFeedback, Gamma
from gossipsim.strategies.local_steps import Steps, steps_of
from gossipsim.strategies.strategy import Claims


@checked
class CHOCO:
    """`apply(G(X)); q = Q(X - Xhat); Xhat += q; S += W q; X += gamma (S - Xhat)`.

    Args:
        compressor: Compressor Q, such as ``{"class": "gossipsim.compression.TopK", "params": {"fraction": 0.01}}``.
        gamma: Consensus step size: a number, a formula or a function of the round. It is required, unless the
            compressor loses nothing; the default is then 1.
        local_steps: Optimizer steps between two exchanges, or a rule such as `GrowingSteps`.
        mix_first: Whether the consensus step precedes the compression, as in the authors' code for deep learning.

    Raises:
        ValueError: in `init`, if the compressor is not a contraction, or if gamma is missing.
    """

    def __init__(
        self, compressor: Compressor, gamma: Gamma = None, local_steps: Steps = 1, mix_first: bool = False
    ) -> None:
        self.mix_first = mix_first
        self._gossip = ErrorFeedback(compressor, gamma)
        self.compressor, self.gamma, self.local_steps = compressor, gamma, local_steps
        self.claims = Claims(
            exact=False,
            exact_lmo=False,
            needs=NEEDS,
            compressor=compressor,
            closure=True,
            keeps_feasible=False,
        )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        has_own_round = type(self).round is not CHOCO.round or is_wrapped(self, nodes)
        self._gossip.init(nodes, "CHOCO", has_own_round=has_own_round)

    def round(self, nodes: Nodes, mix: Mix) -> None:
        nodes.repeat(nodes.descend, steps_of(self.local_steps, mix.round))
        with self._gossip.within_built_in_round(nodes, ""):
            if self.mix_first:
                self._gossip.pull(nodes, mix, nodes.X)
            self._gossip.send(nodes, mix, {"": self._gossip.encode(nodes, nodes.X)})
            if not self.mix_first:
                self._gossip.pull(nodes, mix, nodes.X)
