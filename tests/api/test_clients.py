"""Clients as federated code keeps them: partitions by client, LEAF's files, and initial weights per node."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import gossipsim as gs
from gossipsim.spec.config import ConfigError

generator = torch.Generator().manual_seed(0)
X, Y = torch.randn(30, 4, generator=generator), torch.arange(30) % 3
SHARDS = [range(5), range(5, 12), range(12, 30)]
ONE_STEP = {"steps": 1, "batch_size": None, "optimizer": torch.optim.SGD, "lr": 0.5, "topology": "networkx.path_graph"}


def build(seed=0):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Linear(4, 3)


def make_leaf(names="abc", shards=SHARDS):
    data = {
        name: {"x": X[shard].tolist(), "y": Y[shard].float().tolist()}
        for name, shard in zip(names, shards, strict=True)
    }
    return {"users": list(names), "num_samples": list(map(len, shards)), "user_data": data}


def step_alone(model, shard):
    gradients = torch.autograd.grad(cross_entropy(model(X[shard]), Y[shard]), list(model.parameters()))
    return torch.cat([(p - 0.5 * g).flatten() for p, g in zip(model.parameters(), gradients, strict=True)]).detach()


def assert_one_step(results, seeds=(0, 0, 0)):
    W = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
    stepped = torch.stack([step_alone(build(seed), shard) for seed, shard in zip(seeds, SHARDS, strict=True)])
    assert np.allclose(results.runs[0].parameters(), W @ stepped.numpy(), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [(10, 2, 0), ("10", "2", "0")])
def test_partition_may_be_a_dict_of_clients(keys):
    partition = dict(zip(keys, [set(SHARDS[2]), np.array(SHARDS[1]), list(SHARDS[0])], strict=True))
    assert_one_step(gs.train(build(), (X, Y), partition=partition, **ONE_STEP))


@pytest.mark.slow
def test_clients_may_be_dicts_of_lists():
    clients = {str(k): {"x": X[shard].tolist(), "y": Y[shard].tolist()} for k, shard in enumerate(SHARDS)}
    assert_one_step(gs.train(build(), gs.per_node(clients), **ONE_STEP))


@pytest.mark.slow
@pytest.mark.parametrize("test_names", ["cba", "xyz"])
def test_leaf_files_give_one_node_per_client(test_names, tmp_path):
    (tmp_path / "train").mkdir()
    (tmp_path / "train/0.json").write_text(json.dumps(make_leaf("ab", SHARDS[:2]), indent=1))
    (tmp_path / "train/1.json").write_text(json.dumps(make_leaf("cd", [SHARDS[2], range(0)])))
    (tmp_path / "test.json").write_text(json.dumps(make_leaf(test_names)))
    results = gs.train(build(), tmp_path / "train", test=str(tmp_path / "test.json"), **ONE_STEP)
    assert_one_step(results)
    assert results.runs[0].history[0]["test_loss"] == pytest.approx(cross_entropy(build()(X), Y).item())


@pytest.mark.slow
def test_leaf_users_may_be_integers(tmp_path):
    (tmp_path / "train.json").write_text(json.dumps(make_leaf([3, 17, 20])))
    assert_one_step(gs.train(build(), tmp_path / "train.json", **ONE_STEP))


def test_damaged_leaf_file_is_named(tmp_path):
    (tmp_path / "train.json").write_text(json.dumps(make_leaf())[:200])
    with pytest.raises(ConfigError, match="train: not in LEAF's format"):
        gs.train(build(), tmp_path / "train.json")


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_each_node_may_have_its_own_initial_weights(processes, tmp_path):
    torch.save(build(3).state_dict(), tmp_path / "third.pt")
    settings = ONE_STEP | {"partition": SHARDS, "processes": processes}
    for first in (1, 4):  # other weights are another run
        initial = gs.per_node([build(2), build(first).state_dict(), tmp_path / "third.pt"])
        results = gs.train(build(), (X, Y), initial=initial, resume=True, **settings)
        assert_one_step(results, seeds=(2, first, 3))
    assert torch.equal(results.runs[0].model(2).bias, torch.as_tensor(results.runs[0].parameters()[2, -3:]))
    with pytest.raises(ConfigError, match="initial: expected one entry for each of the 4 nodes, got 3"):
        gs.train(build(), (X, Y), initial=initial, nodes=4)


NAMED = {name: (X[list(shard)], Y[list(shard)]) for name, shard in zip(("west", "south", "east"), SHARDS, strict=True)}


def test_a_client_has_a_model_by_name_and_isolated_clients_have_no_average(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"steps": 1, "batch_size": None, "optimizer": "SGD", "lr": 0.5, "ignore_warnings": ["personal-models"]}
    results = gs.train(build(), gs.per_node(NAMED), strategy="LocalOnly", **options)
    plain = build()
    inputs, labels = NAMED["south"]
    cross_entropy(plain(inputs), labels).backward()
    torch.testing.assert_close(results.model(node="south").weight, plain.weight - 0.5 * plain.weight.grad)
    with pytest.raises(ValueError, match=r"did you mean 'south'.*west, south, east"):
        results.model(node="soth")
    with pytest.raises(ValueError, match=r"never communicate.*model\(node=0\)"):
        results.model()
    earlier = replace(results.runs[0], revision=13)
    with pytest.warns(gs.ExperimentWarning, match="no node has this model"):
        mean = earlier.model().weight
    torch.testing.assert_close(mean, torch.stack([results.model(node=name).weight for name in NAMED]).mean(0))


def test_attackers_may_be_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def train(node):
        overrides = {"network.byzantine": {"nodes": [node], "attack": "sign_flip"}}
        return gs.train(build(), gs.per_node(NAMED), overrides=overrides, **ONE_STEP).runs[0]

    by_name, by_number = train("east"), train(2)
    assert by_name.key == by_number.key
    np.testing.assert_array_equal(by_name.parameters(), by_number.parameters())
    with pytest.raises(ConfigError, match="no node is named 'north'"):
        train("north")


def test_samples_without_groups_point_to_per_node():
    with pytest.raises(ConfigError, match=r"no groups.*gs\.per_node"):
        gs.train(build(), (X, Y), nodes=3, partition="ByGroup", steps=1)
