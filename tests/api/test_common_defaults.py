"""The default strategy and the averaging of buffers are the same for all cells of a comparison."""

from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs

pytestmark = pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")

INPUTS = torch.randn(48, 2, generator=torch.Generator().manual_seed(0))
DATA = INPUTS, (INPUTS[:, 0] > 0).long()
FRANK_WOLFE = partial(gs.optim.StochasticFrankWolfe, constraint=gs.optim.constraints.L2(5.0))
PARTITIONS = gs.sweep(even="IID", skewed="Sorted")
ATTACK = {"nodes": [0], "attack": "sign_flip"}


def make_linear_model():
    return nn.Linear(2, 2)


def make_normalized_model():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))


def train(model=make_linear_model, **options):
    return gs.train(model, DATA, **{"nodes": 3, "steps": 1, "batch_size": 4, "eval_every": None, "jobs": 1} | options)


def list_strategies(results):
    return [run.spec["strategy"]["class"].rpartition(".")[2] for run in results.runs]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"optimizer": FRANK_WOLFE, "partition": PARTITIONS}, "DeFW"),
        ({"optimizer": gs.sweep("SGD", FRANK_WOLFE), "partition": "Sorted"}, "GradientTracking"),
        ({"method": gs.sweep(a={"optimizer": FRANK_WOLFE}), "partition": PARTITIONS}, "DeFW"),
        ({"method": {"optimizer": FRANK_WOLFE, "batch_size": gs.tune(4, None)}}, "DeFW"),
    ],
    ids=["partitions", "optimizers", "within a method", "candidates"],
)
def test_different_default_strategies_are_refused(options, remedy):
    with pytest.raises(gs.ConfigError, match=rf'LocalThenGossip \(.+\) and \w+ \(.+\); set strategy="{remedy}"'):
        train(**options)
    assert set(list_strategies(train(**options, strategy=remedy))) == {remedy}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"optimizer": FRANK_WOLFE, "problem": gs.sweep(even={"partition": "IID"}, skewed={"partition": "Sorted"})},
        {"optimizer": FRANK_WOLFE, "partition": "Sorted", "nodes": gs.sweep(1, 3)},
        {"partition": "Sorted", "method": gs.sweep(a={}, b={"optimizer": FRANK_WOLFE})},
    ],
    ids=["problems", "one node", "methods"],
)
def test_separate_comparisons_may_differ_in_their_strategy(options):
    results = train(**options)
    assert list_strategies(results) == ["LocalThenGossip", "DeFW"]
    assert results.protocol() == ("a ran with LocalThenGossip; b ran with DeFW." if "method" in options else "")


class Gathering:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.descend()
        mix.gather(nodes.X)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"strategy": gs.sweep("LocalThenGossip", "ClippedGossip")},
        {"strategy": gs.sweep("FedAvg", "StaleGossip")},
        {"strategy": gs.sweep("LocalThenGossip", Gathering)},
        {"byzantine": gs.sweep(None, ATTACK)},
        {"method": gs.sweep(a={}, b={"strategy": "StaleGossip"})},
    ],
    ids=["defense", "server", "own strategy", "attackers", "methods"],
)
def test_different_averaging_of_buffers_is_refused(options):
    with pytest.raises(gs.ConfigError, match=r"averaged in some cells .* stay local .*; set average_buffers=False"):
        train(make_normalized_model, **options)
    results = train(make_normalized_model, **options, average_buffers=False)
    assert [run.summary.get("buffer_averaging") == "on" for run in results.runs] == [False, False]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"strategy": gs.sweep("LocalThenGossip", "LocalOnly")},
        {"strategy": gs.sweep("PushSum", "FedAvg")},
        {"strategy": gs.sweep("FedAvg", "ClippedGossip"), "personal": ["0.*"]},
    ],
    ids=["LocalOnly", "server", "personal"],
)
def test_comparison_without_a_hidden_difference_in_buffers_is_accepted(options):
    results = train(**{"model": make_normalized_model} | options)
    assert [run.status for run in results.runs] == ["complete"] * 2
