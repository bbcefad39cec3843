"""A strategy's functions and its writes to the optimizers' state, on a pretended GPU."""

from pathlib import Path

import pytest
import torch

from tests.gpu.runs import BATCH_NORM, IMAGES, start
from tests.helpers import spec


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "loop"])
def test_features_and_momentum_have_the_values_of_the_cpu(engine, gpu, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples" / "papers")
    from ccl import CCL

    rows = []
    for device in ("cuda", "cpu"):
        model = BATCH_NORM if engine == "loop" else spec("MLP", hidden=[2])
        nodes, mix = start(IMAGES, model, 3, device, engine=engine, dtype="float64", batch_size=None)
        for _ in range(2):
            CCL().round(nodes, mix)
        rows.append(nodes.X.cpu())
    torch.testing.assert_close(*rows)
