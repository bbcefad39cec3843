"""A feasible set with only a projection works with projected methods, and is refused by those with a linear oracle."""

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.optim.constraints import ConstraintSet

TARGETS = np.random.default_rng(0).normal(size=(3, 4, 2)) / 4 + 2 * np.eye(4, 2)
FUNCTIONS = [lambda x, target=target: (x - target).square().sum() / 2 for target in torch.tensor(TARGETS)]
X0 = torch.eye(4, 2).double()


class Stiefel:
    def project(self, x):
        U, _, Vh = torch.linalg.svd(x, full_matrices=False)
        return U @ Vh


class StiefelSet(Stiefel, ConstraintSet):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(("constraint", "strategy"), [(Stiefel(), None), (StiefelSet(), gs.strategies.AllReduce())])
def test_projected_method_solves_the_procrustes_problem(constraint, strategy):
    (run,) = gs.minimize(FUNCTIONS, X0, constraint=constraint, strategy=strategy, steps=60).runs
    U, _, Vh = np.linalg.svd(TARGETS.mean(0), full_matrices=False)
    np.testing.assert_allclose(run.parameters(), [(U @ Vh).flatten()] * 3, atol=1e-6)
    assert run.last["feasibility_worst"] < 1e-12
    assert "fw_gap" not in run.last


@pytest.mark.parametrize("strategy", [gs.strategies.DeFW(), gs.strategies.DstoFW()])
def test_frank_wolfe_refuses_a_set_without_its_oracle(strategy):
    with pytest.raises(gs.ConfigError, match=r"has no method lmo\(g\)"):
        gs.minimize(FUNCTIONS, X0, constraint=Stiefel(), strategy=strategy, steps=2)
