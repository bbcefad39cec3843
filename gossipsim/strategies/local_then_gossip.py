"""Local steps, then gossip: D-SGD in its adapt-then-combine form (ATC), local SGD for `local_steps` > 1.

    X <- X - eta G(X)      local_steps times
    X <- W X               exchanges times

Exact only under homogeneous data: on f_i = 1/2 (x - b_i)^T H (x - b_i) it stops at (I - W (I - eta H))^-1 eta W H b;
stable iff eta h < 2 (equal curvature h, symmetric W). One node: the plain optimizer.

Source: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NeurIPS 2017; ATC diffusion:
Chen and Sayed, IEEE TSP 2012; local steps: Stich, ICLR 2019.
"""

from functools import partial

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.spec.ranges import PositiveInt
from gossipsim.spec.signature import checked
from gossipsim.strategies.exchanges import mix_repeatedly, scale_claims
from gossipsim.strategies.local_steps import Steps, choose_local_steps, steps_of, train_locally
from gossipsim.strategies.strategy import Claims


# The default strategy, and a template for the others: formulas, claims that the tests measure, and a round.
# A matrix has one row per node that this process hosts. `nodes` computes, and only `mix` communicates.
@checked
class LocalThenGossip:
    """`apply(G(X))` `local_steps` times, then `X = W X`.

    `nodes.descend()` is `nodes.apply(nodes.grad())`. An exchange is `mix.update(X)`: `X[:] = mix(X)` with fewer copies.

    Args:
        local_steps: Optimizer steps between two averagings, or a rule such as `GrowingSteps`.
        local_epochs: Passes of each node over its own shard per round, instead of `local_steps`. A step of the run is
            then a whole round.
        exchanges: Exchanges K per averaging, so W^K takes the place of W. Each one counts in bytes and time.
    """

    def __init__(
        self, local_steps: Steps = 1, *, local_epochs: PositiveInt | None = None, exchanges: PositiveInt = 1
    ) -> None:
        self.local_steps = choose_local_steps(local_steps, 1, local_epochs)
        self.local_epochs = local_epochs
        characteristic = None
        if local_epochs is None and isinstance(local_steps, int):
            characteristic = partial(_characteristic, local_steps=local_steps)
        self.claims = Claims(
            exact=False,
            exact_lmo=False,
            characteristic=characteristic,
            full_participation=local_epochs is None,
            closure=True,
            keeps_feasible=True,
            tolerates_delays=True,
        )
        self.exchanges = exchanges
        if exchanges > 1:
            self.claims = scale_claims(self.claims, exchanges)

    def init(self, nodes: Nodes, mix: Mix) -> None:
        pass  # the only state is the parameters and the optimizers, which `nodes` holds

    def round(self, nodes: Nodes, mix: Mix) -> None:
        steps = steps_of(self.local_steps, mix.round)
        train_locally(nodes, nodes.descend, steps, self.local_epochs, reset_optimizer=False)
        mix_repeatedly(mix, nodes.X, self.exchanges)


def _characteristic(w: float, a: float, local_steps: int) -> tuple[float, ...]:
    """A round multiplies the error by w (1 - a)^local_steps in the eigenspace of W's eigenvalue w, with a = eta h."""
    return 1, -w * (1 - a) ** local_steps
