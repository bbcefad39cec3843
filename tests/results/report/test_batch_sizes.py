"""A batch size does not win by its evaluation."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import default_collate

import gossipsim as gs
from gossipsim.results.baselines import compare_with_baseline
from gossipsim.results.contest import Ranking
from tests.results.in_memory import make_results, make_run

X, Y = torch.randn(2, 32, 4, generator=torch.Generator().manual_seed(0))


def make_seeds(name, losses, size, dependent):
    for seed, loss in enumerate(losses):
        run = make_run({"step": 1, "val_loss": loss}, seed=seed, cell=name, swept={"strategy": name})
        yield replace(run, eval_batches={"sizes": {"val": size, "train": len(name)}, "dependent": dependent})


@pytest.mark.parametrize(("size", "dependent", "is_fair"), [(4, "loss", False), (64, "loss", True), (4, "f1", True)])
def test_a_significant_lead_needs_comparable_batches(size, dependent, is_fair):
    small = make_seeds("small", [0.8, 0.82, 0.81], size, [])
    results = make_results(*small, *make_seeds("big", [2.1, 2.0, 2.2], 64, [dependent]))
    assert Ranking(results.cells, "val_loss").is_clear == is_fair
    (difference,) = compare_with_baseline(results.cells, "val_loss", {"strategy": "big"})
    assert difference.comparison.significant == is_fair
    for view in (repr(results), results.to_markdown(), results.to_latex()):
        assert ("ranges from 4 to 64" in view) != is_fair


def contrastive(model, batch):
    return nn.functional.cross_entropy(model(batch[0]) @ batch[1].T, torch.arange(len(batch[0])))


def mean(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def collate(samples):
    return default_collate(samples)


CASES = {
    "contrastive": ({"training_step": contrastive}, True),
    "declared sum": ({"collate": collate, "loss": nn.MSELoss(reduction="sum")}, False),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_only_values_that_depend_on_the_batches_get_a_caveat(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    arguments, has_caveat = CASES[case]
    options = {"val": (X, Y), "nodes": 1, "steps": 1, "lr": 0.01, "batch_size": gs.sweep(2, 16)} | arguments
    results = gs.train(lambda: nn.Linear(4, 4), (X, Y), **options)
    caveat = "depends on the batch size of the evaluation, which ranges from 2 to 16"
    table = results.to_markdown("val_loss")
    assert (caveat in table) == ("ranges from 2 to 16" in table) == has_caveat


def test_a_step_with_effects_is_not_called_for_the_check_and_may_depend_on_the_batches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sizes = []

    def step(model, batch):
        sizes.append(len(batch[0]))
        return mean(model, batch)

    options = {"val": (X, Y), "nodes": 1, "steps": 1, "batch_size": gs.sweep(2, 16), "processes": 1}
    results = gs.train(lambda: nn.Linear(4, 4), (X, Y), training_step=step, **options)
    assert set(sizes) == {2, 16}
    assert [run.eval_batches["unchecked"] for run in results.runs] == [["loss"], ["loss"]]
    assert "may depend on the batch size of the evaluation, which ranges from 2 to 16" in results.to_markdown(
        "val_loss"
    )


def test_a_metric_with_effects_leaves_the_loss_checked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    seen = []

    def size(output, y):
        seen.append(len(y))
        return len(y)

    options = {"val": (X, Y), "collate": collate, "metrics": {"size": size}, "nodes": 1, "steps": 1, "batch_size": 4}
    (run,) = gs.train(lambda: nn.Linear(4, 4), (X, Y), **options).runs
    assert run.eval_batches == {"sizes": {"val": 4, "train": 4}, "dependent": [], "unchecked": ["size"]}


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_the_process_with_the_largest_shard_checks_the_training_set(processes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shards = gs.per_node([(X[:1], Y[:1]), (X[1:], Y[1:])])
    options = {"training_step": contrastive, "steps": 1, "batch_size": 8, "processes": processes}
    (run,) = gs.train(lambda: nn.Linear(4, 4), shards, **options).runs
    assert run.eval_batches == {"sizes": {"train": 8}, "dependent": ["loss"], "unchecked": []}
