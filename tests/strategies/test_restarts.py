"""Calling `init` again restarts an exact method from the current iterates."""

import numpy as np
import pytest

from gossipsim.strategies import D2, EXTRA, ExactDiffusion
from gossipsim.testing.rounds import states
from tests.strategies.quadratic import CENTERS, build_parts

LR = 0.3
EYE = np.eye(5)
W = (EYE + np.roll(EYE, 1, 0) + np.roll(EYE, -1, 0)) / 3

FIRST_ROUNDS = {
    ExactDiffusion: lambda X, G: (EYE + W) / 2 @ (X - LR * G),
    D2: lambda X, G: W @ (X - LR * G),
    EXTRA: lambda X, G: W @ X - LR * G,
}


@pytest.mark.parametrize("cls", FIRST_ROUNDS)
def test_round_after_init_is_the_papers_first_round(cls):
    strategy = cls()
    *_, (nodes, mix) = states(build_parts("float64", "networkx.cycle_graph", LR), 3, strategy=strategy)
    X = nodes.X.numpy().copy()
    strategy.init(nodes, mix)
    strategy.round(nodes, mix)
    np.testing.assert_allclose(nodes.X, FIRST_ROUNDS[cls](X, X - CENTERS), rtol=1e-13)
