"""The engine "blocks": many tiny nodes equal the loop up to rounding, with the same bits in every layout."""

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import testing
from tests import helpers

pytestmark = pytest.mark.usefixtures("in_tmp_path")

X = torch.linspace(-3, 3, 66 * 4 * 5).view(-1, 5).sin()
DATA = X, (X[:, 0] > 0).long()


class Tiny(nn.Module):
    """No compiled kernel has a sine."""

    def __init__(self, inputs=5, outputs=2, *, after=None):
        super().__init__()
        self.first, self.last = nn.Linear(inputs, 7), nn.Linear(7, outputs)
        self.after = after or nn.Identity()

    def forward(self, x):
        return self.last(self.after(self.first(x.flatten(1)).sin()))


class Branching(Tiny):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


def build_for_digits():
    return Tiny(64, 10)


def train(model=Tiny, **options):
    (run,) = gs.train(model, DATA, **{"nodes": 66, "steps": 3, "batch_size": 3, "new": True} | options).runs
    return run


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"strategy": "GradientTracking", "nodes": 65, "batch_size": None}])
def test_many_tiny_nodes_equal_the_loop_up_to_rounding(options):
    blocks, loop = train(**options), train(engine="loop", **options)
    assert blocks.timing[0]["engine"] == "blocks: equal up to rounding"
    np.testing.assert_allclose(blocks.parameters(), loop.parameters(), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"nodes": 64}, {"model": Branching}, {"model": lambda: Tiny(after=nn.Dropout())}])
def test_other_runs_keep_the_loop(options):
    assert train(steps=1, **options).timing[0]["engine"].startswith("loop")


def configure():
    optimizer = helpers.spec("torch.optim.Adam", lr=0.01)
    trainer = {"steps": 4, "batch_size": 5, "eval_every": 2}
    return helpers.config(helpers.DIGITS, f"{__name__}.build_for_digits", optimizer, nodes=67, trainer=trainer)


@pytest.mark.slow
def test_layout_and_resume_hold_for_parts_of_blocks(monkeypatch):
    monkeypatch.setattr("gossipsim.engines.plans.MAX_BLOCK_NODES", 30)
    assert gs.run(configure()).runs[0].timing[0]["engine"].startswith("blocks")
    testing.layout(configure(), (1, 2))
    testing.resume(configure())


@pytest.mark.slow
def test_a_rank_with_one_node_has_the_bits_of_a_single_process(monkeypatch):
    monkeypatch.setattr("gossipsim.engines.selection.MAX_LOOP_NODES", 1)
    monkeypatch.setattr("gossipsim.engines.plans.MIN_BLOCK_NODES", 1)
    config = configure()
    config["network"]["nodes"] = 3
    assert gs.run(config).runs[0].timing[0]["engine"].startswith("blocks")
    testing.layout(config, (1, 3))


@pytest.mark.slow
def test_a_strategy_that_selects_nodes_continues_in_the_loop():
    class Late:
        def init(self, nodes, mix):
            pass

        def round(self, nodes, mix):
            with nodes.only(np.arange(66) < (66 if nodes.step < 2 else 9)):
                nodes.descend()
            mix.update(nodes.X)

    options = {"strategy": Late(), "steps": 6, "optimizer": "Adam"}
    np.testing.assert_allclose(train(**options).parameters(), train(engine="loop", **options).parameters(), atol=1e-4)
