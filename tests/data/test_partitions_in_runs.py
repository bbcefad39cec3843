"""Partitions in whole runs: the layout law, what a configuration says of them, and what a run records."""

from typing import Any

import numpy as np
import pytest
import torch

import gossipsim
from gossipsim import testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.spec.config import plan
from tests.subjects import experiment

SHIFT = {
    "class": "gossipsim.data.FeatureShift",
    "params": {
        "kind": "rotation",
        "strength": 40.0,
        "base": {"class": "gossipsim.data.Dirichlet", "params": {"alpha": 0.5, "min_samples": 5}},
    },
}
BY_COLUMN = {"class": "gossipsim.data.ByColumn", "params": {"column": 28}}
DIGITS, LOGISTIC = "logistic regression, Frank-Wolfe", "logistic task, Adam"


def config(partition: Any, learner: str = DIGITS, nodes: int = 4) -> dict[str, Any]:
    return experiment(learner, nodes=nodes, steps=4) | {"partition": partition}


def parts(partition: Any, **options: Any) -> Parts:
    return Parts(plan(config(partition, **options)).runs[0])


@pytest.mark.slow
@pytest.mark.parametrize("partition", [SHIFT, BY_COLUMN], ids=["FeatureShift", "ByColumn"])
def test_partitions_obey_the_layout_law(partition: Any) -> None:
    testing.layout(config(partition), processes=(1, 2))


def test_nodes_train_on_shifted_inputs_and_are_measured_on_plain_ones() -> None:
    ours, plain = parts(SHIFT), parts(SHIFT["params"]["base"])
    (inputs, targets), held_out = ours.tensors(torch.device("cpu"), torch.float64)
    (before, same), expected = plain.tensors(torch.device("cpu"), torch.float64)
    assert targets.equal(same)
    assert all(a.equal(b) for a, b in zip(ours.shards, plain.shards, strict=True))
    assert [bool((inputs[shard] == before[shard]).all()) for shard in ours.shards] == [False] * 4
    for name in ("val", "test"):
        assert held_out[name][0].equal(expected[name][0])


@pytest.mark.parametrize(("strength", "warned"), [(0.0, False), (0.2, True)])
def test_a_shift_makes_nodes_differ(strength: float, warned: bool) -> None:
    partition = {"class": "gossipsim.data.FeatureShift", "params": {"kind": "noise", "strength": strength}}
    assert any("data differ" in text for text in parts(partition).warnings()) is warned


def test_a_partition_into_unequal_random_shares_needs_no_tracking() -> None:
    skew = {"class": "gossipsim.data.QuantitySkew", "params": {"alpha": 1.0, "min_samples": 1}}
    assert not any("data differ" in text for text in parts(skew).warnings())
    assert any("data differ" in text for text in parts("gossipsim.data.Sorted").warnings())


@pytest.mark.slow
def test_invalid_partitions_fail_before_the_run(tmp_path: Any) -> None:
    shift = {"class": "gossipsim.data.FeatureShift", "params": {"kind": "rotation", "strength": 9.0}}
    for partition, learner, message in [
        (shift, LOGISTIC, r'partition: kind "rotation" turns images .*: use "noise"'),
        ({**BY_COLUMN, "params": {"column": 64}}, DIGITS, "partition: column must be from 0 to 63"),
        ({**BY_COLUMN, "params": {"column": -1}}, DIGITS, r"partition.params.column: .* >= 0, got -1"),
        ({"class": "gossipsim.data.FromFile", "params": {"path": "none.csv"}}, DIGITS, "partition: path: there is no"),
        ({"class": "gossipsim.data.ClassesPerNode", "params": {"classes_per_node": 1}}, DIGITS, "at least 10 nodes"),
        ({**SHIFT, "params": {**SHIFT["params"], "base": "iid"}}, DIGITS, "base must be a partition"),
    ]:
        with pytest.raises(gossipsim.ConfigError, match=message):
            gossipsim.run(config(partition, learner), workflow=tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_file_partition_sets_the_shards_of_a_run(tmp_path: Any) -> None:
    owner = np.random.default_rng(0).permutation(np.repeat(np.arange(4), [10, 50, 100, 240]))
    np.save(tmp_path / "owner.npy", owner)
    partition = {"class": "gossipsim.data.FromFile", "params": {"path": str(tmp_path / "owner.npy")}}
    (run,) = gossipsim.run(config(partition), workflow=tmp_path / "runs").runs
    assert run.status == "complete", run.error
    assert run.summary["shard_sizes"] == [10, 50, 100, 240]
    assert np.sum(run.summary["class_histogram"], axis=1).tolist() == [10, 50, 100, 240]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ByColumn", "Sorted", "ClassesPerNode", "QuantitySkew"])
def test_a_logistic_problem_and_its_optimum(kind: str, tmp_path: Any) -> None:
    params = {
        "ByColumn": {"column": 0},
        "ClassesPerNode": {"classes_per_node": 1},
        "QuantitySkew": {"alpha": 1.0, "min_samples": 1},
    }
    partition = {"class": f"gossipsim.data.{kind}", "params": params.get(kind, {})}
    (run,) = gossipsim.run(config(partition, LOGISTIC), workflow=tmp_path).runs
    assert run.status == "complete", run.error
    assert all(record["suboptimality"] > 0 for record in run.history)


@pytest.mark.slow
def test_optimum_is_unknown_with_shifted_inputs(tmp_path: Any) -> None:
    noise = {"class": "gossipsim.data.FeatureShift", "params": {"kind": "noise", "strength": 1.0}}
    (run,) = gossipsim.run(config(noise, LOGISTIC), workflow=tmp_path).runs
    assert run.status == "complete", run.error
    assert all("suboptimality" not in record for record in run.history)
