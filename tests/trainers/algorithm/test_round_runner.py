"""What happens around the round of a strategy, and the warnings about settings that it has not used."""

import random
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from gossipsim.nodes.personal import select_personal
from gossipsim.optim import FrankWolfe
from gossipsim.optim.constraints import Linf
from gossipsim.optim.regularizers import L1
from gossipsim.trainers.algorithm.attributes import PartState
from gossipsim.trainers.algorithm.global_draws import GlobalDraws
from gossipsim.trainers.algorithm.state_gossip import mix_optimizer_state
from gossipsim.trainers.algorithm.unused import warn_unused_settings
from tests.nodes.small import CENTERS, MOMENTUM, NoisyPoint, assert_values, in_middle, make_algorithm, make_nodes, part


class Own:
    def __init__(self, run_round=None):
        self.round = run_round

    def init(self, nodes, mix):
        pass


def gossip(nodes, mix):
    nodes.descend()
    mix.update(nodes.X)


def descend(nodes, mix):
    nodes.descend()


def write(nodes, mix):
    nodes.X -= nodes.grad()


def start(run_round, nodes=None, personal=(), mixes_state=False, **network):
    nodes = nodes or make_nodes()
    algorithm = replace(make_algorithm(**network), strategy=Own(run_round))
    runner = algorithm.start(nodes, select_personal(nodes.template, personal), mixes_state=mixes_state)
    runner.run_round()
    return algorithm, runner


def test_round_is_a_step_unless_it_only_fills_state():
    assert start(write)[1].nodes.step == 1
    assert start(lambda nodes, mix: nodes.grad())[1].nodes.step == 1
    _, runner = start(lambda nodes, mix: nodes.rows("Y").copy_(nodes.grad()))
    assert (runner.nodes.step, runner.mix.round) == (0, 1)
    runner.strategy.round = write
    runner.run_round()
    assert "do not count as steps" in runner.gather_warnings()[0]


def test_absent_node_keeps_its_row():
    _, runner = start(descend, links=part("network.Links", absences=[{"nodes": [1], "leave": 0}]))
    assert_values(runner.nodes.X, (CENTERS - in_middle(CENTERS)) / 2)


@pytest.mark.parametrize(("run_round", "mixes", "head"), [(gossip, True, -4), (gossip, False, -3), (descend, True, -3)])
def test_momentum_is_mixed_only_with_an_exchange(run_round, mixes, head):
    _, runner = start(run_round, make_nodes(optimizer=MOMENTUM), mixes_state=mixes)
    node = next(iter(runner.nodes))
    assert_values(node.optimizer.state[node.parameters[1]]["momentum_buffer"], [head])


def test_second_moment_stays_nonnegative():
    nodes = make_nodes(optimizer=partial(torch.optim.Adam, betas=(0.0, 0.0)))
    nodes.descend()
    mix_optimizer_state(nodes, lambda S: S - 4)
    node = next(iter(nodes))
    state = node.optimizer.state[node.parameters[0]]
    assert {name: value.tolist() for name, value in state.items()} == {
        "step": 1,
        "exp_avg": [-5, -6],
        "exp_avg_sq": [1, 0],
    }


def test_personal_parts_are_trained_but_not_sent():
    _, runner = start(gossip, personal=["head"])
    runner.run_round()
    assert_values(runner.nodes.X / 0.75, [[1, -2, 3], [1, -2, 6], [1, -2, 3]])
    assert start(gossip, make_nodes(NoisyPoint), ["passes"])[1].nodes.shared_buffers == []
    _, runner = start(write, personal=["head"])
    with pytest.raises(ValueError, match="nothing trains"):
        runner.run_round()


@pytest.mark.parametrize("draw", [random.random, np.random.rand, lambda: torch.rand(())])
def test_global_draws_are_seeded_by_round_and_reported(draw):
    drawn = []
    for _ in range(2):
        _, runner = start(lambda nodes, mix: drawn.append(draw()))
        runner.run_round()
    assert drawn[0] == drawn[2] != drawn[1] == drawn[3]
    assert "global random generator" in runner.gather_warnings()[0]
    assert "grad" not in vars(runner.nodes)


def test_draws_are_watched_in_the_first_rounds_and_then_periodically():
    draws = GlobalDraws(Own())
    assert [number for number in range(1, 300) if draws.is_due()] == [*range(1, 17), 251]
    assert not GlobalDraws(make_algorithm().strategy).is_due()
    assert start(descend, make_nodes(NoisyPoint))[1].gather_warnings() == []


def test_attributes_are_restored_in_place_unless_they_are_rows_of_other_nodes():
    _, runner = start(descend)
    view = torch.zeros(3)
    strategy = runner.strategy
    vars(strategy).update(view=view, rows=torch.zeros(2, 3), longer=torch.zeros(1), wider=torch.zeros(3, 1), count=view)
    saved = {"view": CENTERS[0], "rows": CENTERS, "longer": CENTERS[1], "wider": CENTERS, "count": 5}
    runner.state.load_state_dict({"attributes": saved})
    assert (view.tolist(), strategy.longer.tolist(), strategy.count) == ([1, 2, 3], [-2, 4, 6], 5)
    assert "without the attributes rows of Own" in runner.gather_warnings()[0]


def test_own_state_dict_replaces_the_attributes():
    strategy = SimpleNamespace(state_dict=lambda: [7], load_state_dict=Mock())
    state = PartState(strategy)
    state.load_state_dict(state.state_dict())
    strategy.load_state_dict.assert_called_once_with([7])


@pytest.mark.parametrize(
    ("network", "warning"),
    [
        ({"byzantine": {"nodes": [0], "attack": part("network.SignFlip")}}, "network.byzantine"),
        ({"compression": part("compression.TopK", k=1)}, "operations that do not compress"),
        ({"topology": part("network.complete")}, "network.topology"),
        ({"weights": part("network.Lazy")}, "network.weights has no effect, because"),
        ({"links": part("network.Links", drop=0.1)}, "drop has no effect"),
        ({"links": part("network.Links", latency=1.0)}, "latency or bandwidth"),
    ],
)
def test_network_setting_is_unused_without_an_exchange(network, warning):
    assert warn_unused_settings(*start(gossip, **network), {}) == []
    algorithm, runner = start(descend, **network)
    (text,) = warn_unused_settings(algorithm, runner, {})
    assert warning in text
    runner.used_earlier = None
    assert warn_unused_settings(algorithm, runner, {}) == []


FRANK_WOLFE = {"optimizer": partial(FrankWolfe, constraint=Linf(1.0), step_size=0.5)}


@pytest.mark.parametrize(
    ("run_round", "recipe", "spec", "beginnings"),
    [
        (write, {}, {}, ["lr"]),
        (write, {}, {"schedule": {}, "clip_grad_norm": 1}, ["optimizer: clip_grad_norm", "lr", "schedule"]),
        (lambda nodes, mix: nodes.learning_rates(), {"optimizer": MOMENTUM}, {"schedule": {}}, ["optimizer: momentum"]),
        (descend, {"task": {"proximal": L1(1.0)}}, {}, ["regularizer"]),
        (descend, {"task": {"constraint": Linf(1.0)}}, {}, ["constraint"]),
        (descend, FRANK_WOLFE, {}, []),
        (write, FRANK_WOLFE, {"params": {"lr": 1}}, ["constraint", "lr", "step_size"]),
        (
            lambda nodes, mix: nodes.lmo(CENTERS),
            FRANK_WOLFE,
            {},
            ["step_size of the optimizer has no effect, because Own never calls nodes.apply or"],
        ),
        (lambda nodes, mix: nodes.lmo(CENTERS) * nodes.step_size(), FRANK_WOLFE, {}, []),
    ],
)
def test_optimizer_setting_is_unused_without_its_operation(run_round, recipe, spec, beginnings):
    warnings = warn_unused_settings(*start(run_round, make_nodes(**recipe)), spec)
    for warning, beginning in zip(warnings, beginnings, strict=True):
        assert warning.startswith(beginning)
