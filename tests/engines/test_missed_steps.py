"""Compiled nodes that miss steps share a model, and have the bits of nodes with a model each."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import Adagrad, lr_scheduler

import gossipsim as gs
from gossipsim import testing
from gossipsim.engines.fast import CompiledModel
from gossipsim.engines.fast.objectives import ShardObjectives
from gossipsim.optim import StochasticFrankWolfe, constraints
from tests import helpers
from tests.engines.small import build_nodes, mlp

OPTIMIZERS = {
    "Adagrad": lambda model: Adagrad(model.parameters(), initial_accumulator_value=0.1),
    "Frank-Wolfe": partial(StochasticFrankWolfe.for_model, constraint=constraints.L2(1.0)),
}
PARTICIPANTS = np.array([[1, 1, 0, 0], [0, 1, 1, 1], [1, 0, 0, 1], [0, 0, 0, 0], [1, 1, 1, 1]], dtype=bool)
STORED_OPTIMIZERS = {
    "SGD": helpers.spec("torch.optim.SGD", lr=0.05, momentum=0.9),
    "Adam": helpers.spec("torch.optim.Adam", lr=0.01),
}


def build_clients(engine, **options):
    schedule = partial(lr_scheduler.StepLR, step_size=2, gamma=0.5)
    return build_nodes(engine, schedule=schedule, loop_only="nodes miss steps", **options)


def train(nodes, before_round=lambda _: None):
    for number, participants in enumerate(PARTICIPANTS):
        before_round(number)
        with nodes.only(participants):
            nodes.apply(nodes.grad() + nodes.grad(nodes.X / 2))
            if number == 2:
                nodes.reset_optimizers()
            nodes.repeat_epochs(nodes.descend, 1)
        nodes.step_schedulers()
    return [nodes.X, nodes.losses(), nodes.gradient_evals, nodes.engine.sample_gradients, nodes.state_bytes()]


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_shared_model_has_the_bits_of_a_model_per_node(name):
    build = partial(build_clients, model=lambda: mlp(nn.Dropout(0.1)), optimizer=OPTIMIZERS[name])
    shared, early, late = (build("auto") for _ in range(3))
    results = train(shared)
    torch.testing.assert_close(results, train(early, lambda _: list(early)), rtol=0, atol=0)
    torch.testing.assert_close(results, train(late, lambda number: number == 2 and list(late)), rtol=0, atol=0)
    assert shared.engine_choice == "fast: compiled layers, equal up to rounding"
    assert late.engine_choice == f"{shared.engine_choice}; a model per node: the strategy uses single nodes"
    assert [len({id(node.model) for node in nodes.engine}) for nodes in (shared, late)] == [1, 4]
    torch.testing.assert_close(results, train(build("loop")))


def test_nodes_with_a_shared_model_start_from_their_own_parameters():
    shared, loop = (build_clients(engine, init="independent") for engine in ("auto", "loop"))
    assert len({id(node.model) for node in shared.engine}) == 1
    assert torch.equal(shared.X, loop.X)


def test_a_checkpoint_keeps_the_learning_rate_of_each_node():
    stored, resumed = (build_clients("auto") for _ in range(2))
    list(stored)[1].optimizer.param_groups[0]["lr"] = 0.3
    resumed.load_state_dict(stored.state_dict(), stored.node_states())
    assert resumed.learning_rates()[:, 0].tolist() == [0.1, 0.3, 0.1, 0.1]


def make_config(name, **strategy):
    trainer = {"steps": 12, "batch_size": 8, "eval_every": 4, "dtype": "float64"}
    model = helpers.spec("gossipsim.models.MLP", hidden=[3])
    fedavg = helpers.spec("gossipsim.strategies.FedAvg", participation=0.4, **strategy or {"local_steps": 2})
    return helpers.config(helpers.DIGITS, model, STORED_OPTIMIZERS[name], nodes=5, trainer=trainer, strategy=fedavg)


@pytest.mark.slow
def test_local_epochs_do_not_depend_on_the_number_of_processes_or_on_interruptions():
    assert testing.resume(make_config("Adam", local_epochs=1), hosted=((2, "auto"), (1, "auto"), (3, "auto")))


def test_clients_are_evaluated_together_with_the_loss_of_plain_pytorch(in_tmp_path, monkeypatch):
    calls, compute = [], ShardObjectives.compute
    monkeypatch.setattr(ShardObjectives, "compute", lambda *args: calls.append(1) or compute(*args))
    stream = torch.Generator().manual_seed(0)
    inputs, labels = torch.randn(40, 6, generator=stream), torch.randint(3, (40,), generator=stream)
    shards = list(torch.arange(40).split([7, 7, 12, 14]))
    model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3))
    data = gs.per_node([(inputs[shard], labels[shard]) for shard in shards])
    strategy = gs.strategies.FedAvg(local_steps=1, participation=0.5)
    (run,) = gs.train(model, data, strategy=strategy, batch_size=4, steps=2).runs
    with torch.no_grad():
        losses = [torch.nn.functional.cross_entropy(run.model()(inputs[shard]), labels[shard]) for shard in shards]
    assert calls
    assert run.last["train_loss"] == pytest.approx(float(torch.stack(losses).mean()), rel=1e-5)


@pytest.mark.parametrize("method", ["outputs", "losses"])
def test_a_compiled_model_with_a_wrong_evaluation_is_not_used(method, monkeypatch):
    assert build_clients("auto").compiled is not None
    original = getattr(CompiledModel, method)
    monkeypatch.setattr(CompiledModel, method, lambda *args: original(*args) * 1.001)
    nodes = build_clients("auto")
    assert nodes.compiled is None
    assert "its compiled evaluation differs from PyTorch's" in nodes.engine_choice
