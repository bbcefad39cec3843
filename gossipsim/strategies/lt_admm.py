"""LT-ADMM: ADMM with its inner minimization replaced by local steps.

    x <- x - eta G(x) - penalty/local_steps p                  local_steps times
    r  = x - W x
    p <- r + v;  v <- v + r/2

p and v start at zero and always sum to zero. Exact under heterogeneity for optimizers that are linear in the gradient;
for others it is not known. eta is each optimizer's learning rate when the round begins. For symmetric W.
One node: r = 0, and this is the plain optimizer.

With a penalty below 4/3 small steps are stable for every W.

Source: Ren, Bastianello, Johansson and Parisini, "Communication-Efficient Stochastic Distributed Learning", arXiv
2501.13516, algorithm 1 without variance reduction, as implemented in github.com/team-decent/decent-bench.

Notes:
    In ADMM the nodes i and j of an edge keep z_ij and z_ji, and send z_ij - 2 rho_ij x_i to each other:

        x_i  <- x_i - eta g_i(x_i) - beta (sum_j rho_ij x_i' - sum_j z_ij)             x_i': what the round began with
        z_ij <- (z_ij - z_ji)/2 + rho_ij x_j

    With rho_ij = w_ij the sums over j are functions of r alone, and these are the formulas above with beta = penalty /
    local_steps: no variables per edge, and one row for all neighbors. r is `mix.disagreement(X)`, so v collects no
    rounding errors once the nodes agree.

    For equal curvature h, q = (1 - eta h)^local_steps and s = penalty (1 - w) (1 - q)/(local_steps eta h), the error in
    the space of W's eigenvalue w is multiplied per round by the roots of z^2 - (1 + q - s) z + q - s/2.
"""

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.spec.ranges import Positive
from gossipsim.spec.signature import checked
from gossipsim.strategies.local_steps import Steps, steps_of
from gossipsim.strategies.rates import divide_by_rates, read_rates
from gossipsim.strategies.strategy import Claims


@checked
class LTADMM:
    """`apply(G(X) + c)` `local_steps` times, with a correction c computed from `X - W X` of earlier rounds.

    Args:
        local_steps: Optimizer steps between two exchanges, or a rule such as `GrowingSteps`.
        penalty: ADMM penalty: weight of the disagreement with the neighbors.
    """

    plain_steps = True  # a momentum makes its local solver overshoot
    _default_lr = 0.5  # steps as long as those of the default optimizer with its momentum: 0.05 / (1 - 0.9)

    def __init__(self, local_steps: Steps = 10, penalty: Positive = 0.5) -> None:
        self.local_steps, self.penalty = local_steps, penalty
        self.claims = Claims(
            exact=True,
            exact_lmo=None,
            needs=frozenset({"connected", "doubly_stochastic", "symmetric"}),
            characteristic=self._characteristic if isinstance(local_steps, int) else None,
            keeps_feasible=True,
        )

    def _characteristic(self, w: float, a: float) -> tuple[float, float, float]:
        steps = steps_of(self.local_steps, 0)
        s = self.penalty * (1 - w) * sum((1 - a) ** k for k in range(steps)) / steps
        q = (1 - a) ** steps
        return 1, -(1 + q - s), q - s / 2

    def init(self, nodes: Nodes, mix: Mix) -> None:
        pass

    def round(self, nodes: Nodes, mix: Mix) -> None:
        p, v = nodes.rows("p"), nodes.rows("v")
        steps = nodes.limit_steps(steps_of(self.local_steps, mix.round))
        correction = divide_by_rates(self.penalty / steps * p, read_rates(nodes))
        for _ in range(steps):
            nodes.apply(nodes.grad() + correction)
        r = mix.disagreement(nodes.X)
        p[:] = r + v
        v += r / 2
