"""Weight decay in a strategy's momentum, on a pretended GPU."""

import pytest
import torch

from gossipsim.strategies import DmSGD
from tests.gpu.runs import IMAGES, start
from tests.helpers import spec


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["loop", "stacked"])
def test_dmsgd_equals_the_momentum_of_sgd_and_does_not_wait(engine, gpu):
    def start_with(momentum):
        optimizer = spec("torch.optim.SGD", lr=0.1, weight_decay=0.3, momentum=momentum)
        return start(IMAGES, spec("MLP", hidden=[2]), engine=engine, dtype="float64", optimizer=optimizer)

    nodes, mix = start_with(0)
    expected, _ = start_with(0.9)
    nodes.keeps_loss = lambda step: False
    for _ in range(3):
        expected.descend()
        mix.update(expected.X)
        gpu.waits.clear()
        DmSGD().round(nodes, mix)
        assert gpu.waits == []
    torch.testing.assert_close(nodes.X.cpu(), expected.X.cpu())
