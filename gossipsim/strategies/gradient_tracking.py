"""Gradient tracking: every node steps with an estimate Y of the mean gradient, which removes the bias of D-SGD.

    diging   Y <- W Y - G_old + G        X <- W X;  X <- X - eta Y
    semi     Y <- W Y - G_old + G        X <- X - eta Y;  X <- W X
    atc      Y <- W (Y - G_old + G)      X <- X - eta Y;  X <- W X

G is the gradient at X before the update; in the first round Y = G(X_0), not mixed. mean(Y) = mean(G) at all times.
Exact under heterogeneity, even for optimizers that normalize the direction, since they get the tracked mean.
For such optimizers, prefer DeFW and DeMuon: atc with Y = W G(X_0) in the first round. Stable (equal curvature h,
symmetric W) iff eta h < (1 + lambda_min)^2 / 2 (diging), eta h < min(2, (1 + lambda_min)^2 / (2 lambda_min^2)) (atc).
One node: Y - G_old + G is exactly G, and this is the plain optimizer.

With `momentum` mu, M <- mu M + (1 - mu) G is tracked instead of G, from M = 0: for noisy gradients, as in DeMuon.

With `sarah` q, every q-th gradient is computed on the node's whole shard. In between, V is tracked instead of G, with
both gradients on the same batch and with the same random draws:

    V(t) <- G(X(t)) - G(X(t-1)) + V(t-1)

With the variant diging this is GT-SARAH, exact even with small batches. One node is SARAH.

Source: diging: Nedic, Olshevsky and Shi, SIAM J. Optim. 2017, Qu and Li, IEEE TCNS 2018; atc: Xu et al.,
"Augmented distributed gradient methods", CDC 2015 (Aug-DGM); semi: Di Lorenzo and Scutari, IEEE TSIPN 2016 (NEXT);
DeFW: Wai et al., IEEE TAC 2017; DeMuon and tracked momentum: He et al., arXiv 2510.01377;
GT-SARAH: Xin, Khan and Kar, "Fast decentralized non-convex finite-sum optimization with recursive variance reduction",
arXiv 2008.07428, algorithm 2.1, as implemented in github.com/team-decent/decent-bench.
"""

from typing import ClassVar, Literal

import torch

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.spec.ranges import Momentum, PositiveInt
from gossipsim.spec.signature import checked
from gossipsim.strategies.exchanges import mix_repeatedly, scale_claims
from gossipsim.strategies.strategy import Claims

Variant = Literal["diging", "semi", "atc"]


# A template for a strategy with state. Y and G_old are rows of `nodes`, so checkpoints store them, and a run resumes
# with any number of processes. The optimizer gets Y in place of a gradient, so the method works with any optimizer.
@checked
class GradientTracking:
    """Tracks the mean gradient and hands it to the optimizer.

    Args:
        variant: Order of mixing and update, see the formulas.
        momentum: Momentum mu of the tracked gradients. 0 tracks the gradients themselves.
        sarah: Steps q between gradients on whole shards, for variance reduction. Default: only minibatch gradients are
            used.
        exchanges: Exchanges K per averaging of X and of Y, so W^K takes the place of W. Each one counts in bytes and
            time.
    """

    _mixes_first_gradient: ClassVar[bool] = False

    def __init__(
        self,
        variant: Variant = "atc",
        momentum: Momentum = 0.0,
        sarah: PositiveInt | None = None,
        *,
        exchanges: PositiveInt = 1,
    ) -> None:
        if sarah is not None and momentum > 0:
            raise ValueError(f"momentum must be 0 with sarah, got {momentum}")
        self.variant = variant
        self.momentum = momentum
        self.sarah = sarah
        self.claims = Claims(
            exact=True,
            exact_lmo=True,
            sends=2,  # X and Y
            single_node_update=self._average if momentum > 0 else None,
            sarah=sarah,
            characteristic=self._characteristic,
            keeps_feasible=True,
            exact_prox=True,
            tolerates_delays=sarah is None and not self._mixes_first_gradient,
        )
        self.exchanges = exchanges
        if exchanges > 1:
            self.claims = scale_claims(self.claims, exchanges)

    def init(self, nodes: Nodes, mix: Mix) -> None:
        pass  # `nodes.rows` creates zeros on first use, and the first round computes the first gradient

    def round(self, nodes: Nodes, mix: Mix) -> None:
        X = nodes.X
        Y = nodes.rows("Y")
        G_old = nodes.rows("G_old")
        exchanges = self.exchanges

        # diging and semi mix the old Y, so it can be sent while the gradients are computed.
        exchange = None
        if mix.round > 0 and self.variant != "atc":
            exchange = mix.begin(Y)

        # G is what the nodes track: the gradient, SARAH's estimate of it, or its moving average.
        G = nodes.grad() if self.sarah is None else self._estimate_sarah_gradient(nodes, mix.round, G_old)
        if self.momentum > 0:
            M = nodes.rows("M")
            G, new_M = self._average(M, G)
            M[:] = new_M

        # All updates of Y are in place, since each temporary is as large as all rows. G_old is subtracted first: for
        # one node that leaves exactly zero, and Y is bitwise equal to G.
        if mix.round == 0:
            Y[:] = G
            if self._mixes_first_gradient:
                mix_repeatedly(mix, Y, exchanges)
            if self.variant == "diging":
                mix_repeatedly(mix, X, exchanges)
        elif exchange is None:  # atc
            Y -= G_old
            Y += G
            mix_repeatedly(mix, Y, exchanges)
        else:
            if self.variant == "diging":  # X is sent only now, because a pass through the model may write to it
                mix.together(exchange, X, out=(Y, X))
                for _ in range(exchanges - 1):
                    mix.together(Y, X, out=(Y, X))
            else:
                exchange.finish(out=Y)
                mix_repeatedly(mix, Y, exchanges - 1)
            Y -= G_old
            Y += G
        G_old[:] = G

        nodes.apply(Y)
        if self.variant != "diging":
            mix_repeatedly(mix, X, exchanges)

    def _estimate_sarah_gradient(self, nodes: Nodes, round_: int, V: torch.Tensor) -> torch.Tensor:
        """SARAH's next gradient estimate, given the previous estimate V."""
        assert self.sarah is not None
        X_old = nodes.rows("X_old")
        if round_ % self.sarah == 0:
            estimate = nodes.grad(data="shard")
        else:
            # All gradients of a step have the same batch and the same random draws, so most of their noise cancels.
            estimate = nodes.grad() - nodes.grad(at=X_old) + V
        X_old[:] = nodes.X
        return estimate

    def _average(self, M: torch.Tensor, G: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """The next moving average, twice: as the direction and as the state of `Claims.single_node_update`."""
        M = self.momentum * M + (1 - self.momentum) * G
        return M, M

    def _characteristic(self, w: float, a: float) -> tuple[float, ...]:
        """(z - w)^2 (z - mu) + a c (1 - mu) z (z - 1), with c = 1, w, w^2 for diging, semi, atc."""
        mu = self.momentum
        c = {"diging": 1.0, "semi": w, "atc": w * w}[self.variant]
        gain = a * c * (1 - mu)
        return 1, -2 * w - mu + gain, w * w + 2 * w * mu - gain, -w * w * mu


@checked
class DeFW(GradientTracking):
    """Decentralized Frank-Wolfe, with the optimizer `FrankWolfe`: gradient tracking that also mixes the first gradient.

        Y <- W (Y - G_old + G)      X <- W ((1 - gamma) X + gamma lmo(Y))      from Y = G_old = 0

    The first step usually has size 1, so its direction matters. On a complete graph this is centralized Frank-Wolfe.
    One limit: Y keeps a rounding error where a gradient is exactly zero, and an oracle such as `Linf` takes a full step
    along it. With sparse features, use `GradientTracking(momentum=0.9)` or an `L2` ball.

    Source: Wai et al., IEEE TAC 2017, as in the authors' code, github.com/hoitowai/defw.

    Args:
        exchanges: Exchanges per averaging of X and of Y, as in `GradientTracking`.
    """

    _mixes_first_gradient = True

    def __init__(self, *, exchanges: PositiveInt = 1) -> None:
        super().__init__(exchanges=exchanges)


@checked
class DeMuon(GradientTracking):
    """Decentralized Muon, with the optimizer `Muon`: gradient tracking that also mixes the first gradient.

        M <- mu M + (1 - mu) G      Y <- W (Y - M_old + M)      X <- W (X - eta orthogonalize(Y))      from Y = M = 0

    On a complete graph this is centralized Muon.

    Source: He et al., arXiv 2510.01377, as in the authors' code, github.com/MozarTuring/DeMuon.

    Args:
        momentum: Momentum mu of the tracked gradients. As in the paper, set it here and to 0 in the optimizer.
    """

    _mixes_first_gradient = True

    def __init__(self, momentum: Momentum = 0.0) -> None:
        super().__init__(momentum=momentum)
