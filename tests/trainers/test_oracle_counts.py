"""The records count the oracle calls that the nodes' optimizers make themselves."""

import pytest

import gossipsim as gs
from tests.helpers import FULL_BATCHES, config, spec

BALL = spec("gossipsim.optim.constraints.L2", radius=1.0)
NODES = 3


@pytest.mark.parametrize(
    ("optimizer", "called", "unused"),
    [
        (spec("gossipsim.optim.FrankWolfe", constraint=BALL), "lmo_calls", "projections"),
        (spec("gossipsim.optim.ProjectedSGD", constraint=BALL, lr=0.1), "projections", "lmo_calls"),
    ],
)
def test_each_step_of_each_node_counts_one_call(optimizer, called, unused, tmp_path):
    trainer = FULL_BATCHES | {"steps": 4, "eval_every": 2, "engine": "loop"}
    (run,) = gs.run(config(optimizer=optimizer, nodes=NODES, trainer=trainer), workflow=tmp_path, processes=1).runs
    assert [record[called] for record in run.history] == [0, 2 * NODES, 4 * NODES]
    assert [record[unused] for record in run.history] == [0, 0, 0]
