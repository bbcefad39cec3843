"""What is watched and stored if no node has the averaged model."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import gossipsim as gs
from gossipsim import testing
from tests.subjects import experiment
from tests.trainers.clients import join, make_clients, make_model, measure, train

VAL = join(make_clients(3, seed=3))
PERSONAL = {"personal": ["1.*", "2.*"], "topology": "complete"}
ALONE = {"strategy": "LocalOnly"}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train_in_pytorch(steps, shares_body):
    """The nodes' models in evaluation mode after each step."""
    models = [make_model(norm=True) for _ in range(3)]
    for _ in range(steps):
        for model, (inputs, labels) in zip(models, make_clients(3, seed=1), strict=True):
            optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
        if shares_body:
            body = {name: sum(model[0].state_dict()[name] for model in models) / 3 for name in ("weight", "bias")}
            for model in models:
                model[0].load_state_dict(body)
        yield [copy.deepcopy(model).eval() for model in models]


@pytest.mark.slow
@pytest.mark.parametrize("options", [PERSONAL, ALONE])
def test_the_best_models_are_those_that_the_nodes_had(options):
    settings = {"steps": 5, "eval_every": 1, "keep_best": True, "val": VAL, "processes": 1}
    results, warned = train(3, make_model(norm=True), **settings, **options)
    (run,) = results.runs
    by_step = list(train_in_pytorch(5, shares_body=options is PERSONAL))
    losses = [np.mean([measure(model, VAL)[0] for model in models]) for models in by_step]
    best = int(np.argmin(losses))
    assert best < 4
    assert run.summary["watch"] == {
        "metric": "local_val_loss_mean",
        "step": best + 1,
        "value": pytest.approx(min(losses)),
    }
    assert "local_val_loss_mean is watched, because no node has the averaged model" in warned
    for node, model in enumerate(by_step[best]):
        torch.testing.assert_close(run.model(node, best=True).state_dict(), model.state_dict(), rtol=0, atol=1e-12)
    exported = load_file(run.export("best", 2, best=True) / "model.safetensors")
    torch.testing.assert_close(exported, dict(by_step[best][2].state_dict()), rtol=0, atol=1e-12)
    for is_best in (False, True):
        expect = partial(pytest.raises, ValueError) if options is ALONE else partial(pytest.warns, gs.ExperimentWarning)
        with expect(match=r"pass a node, as in model\(node=0\)"):
            run.model(best=is_best)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "cause"), [({"personal": ["2.*"]}, "personal"), (ALONE, "never communicate")])
def test_storing_only_the_mean_says_what_is_lost(options, cause):
    results, warned = train(3, keep_nodes=False, **options)
    (line,) = [line for line in warned.splitlines() if "keep_nodes" in line]
    assert cause in line
    with pytest.warns(gs.ExperimentWarning, match="no node has this model.*keep_nodes=True"):
        results.export("mean")


@pytest.mark.slow
def test_a_deciding_metric_of_the_mean_model_gets_a_warning():
    options = {"eval_every": 1, "val": VAL, "keep_best": True, "watch": "val_loss", "until": {"test_accuracy": 2.0}}
    options["overrides"] = {"targets": {"val_accuracy": [0.9]}}
    results, warned = train(3, **ALONE, **options)
    assert results.runs[0].summary["watch"]["metric"] == "val_loss"
    for metric in ("val_loss", "test_accuracy", "val_accuracy"):
        assert (
            f"{metric} is that of the averaged model, which no node has; their own have local_{metric}_mean" in warned
        )
    assert "no node has" not in train(3, **options)[1]


@pytest.mark.slow
def test_the_best_run_is_chosen_by_the_nodes_own_models():
    results, _ = train(3, **ALONE, lr=gs.sweep(0.1, 1.0))
    for run, (of_mean, of_nodes) in zip(results.runs, [(0.9, 0.2), (0.1, 0.8)], strict=True):
        run.last.update(test_accuracy=of_mean, local_test_accuracy_mean=of_nodes)
    assert results.best() is results.runs[1]


@pytest.mark.slow
def test_the_best_models_of_the_nodes_survive_an_interruption():
    """The smallest spread is that of the first evaluation, before the interruption."""
    config = experiment(strategy="LocalOnly", nodes=3, eval_every=2, keep_best=True, watch="consensus")
    assert testing.resume(config, after=4, hosted=[(2, "loop"), (3, "loop"), (1, "loop")]) >= 3
