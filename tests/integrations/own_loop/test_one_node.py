"""Without torchrun, a script with `Decentralized` is plain PyTorch. Invalid arguments and uses get a message."""

from __future__ import annotations

import io
import warnings
from contextlib import ExitStack

import networkx as nx
import pytest
import torch
from torch import nn

import gossipsim as gs
from tests.integrations.own_loop.loops import LOOPS, batches, flatten, mlp, read_entries, take_steps

WAYS = {
    "descend": (
        gs.strategies.LocalThenGossip(),
        {
            "loss_scaling_of_a_fused_optimizer",
            "groups_and_schedulers",
            "zero_grad_after_the_forward_pass",
            "layers_called_directly",
            "copies_of_the_model",
            "channels_last",
            "scripted_afterwards",
            "sharpness_aware",
            "sparse_gradients",
        },
    ),
    "apply": (
        gs.strategies.DPSGD(),
        {
            "accumulation_and_clipping",
            "loss_scaling",
            "loss_scaling_with_clipping",
            "frozen_and_unused",
            "closure",
            "mixed_types",
            "sparse_gradients",
            "muon",
            "torchscript",
        },
    ),
}
"""For both ways to take a step, a strategy and the names of its loops."""


def _wrap(**arguments):
    model = mlp(nn.BatchNorm1d(5))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    return model, optimizer, gs.Decentralized(model, optimizer, **arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "strategy"),
    [
        pytest.param(loop, strategy, id=f"{loop.__name__}-{way}")
        for way, (strategy, names) in WAYS.items()
        for loop in LOOPS
        if loop.__name__ in names
    ],
)
def test_loop_equals_plain_pytorch(loop, strategy) -> None:
    with warnings.catch_warnings(record=True) as plain_warnings:
        warnings.simplefilter("always")
        expected = flatten(loop(lambda *_: None, 0))
    with warnings.catch_warnings(record=True) as our_warnings:
        warnings.simplefilter("always")
        assert flatten(loop(lambda model, optimizer: gs.Decentralized(model, optimizer, strategy), 0)) == expected
    assert {str(warning.message) for warning in our_warnings} <= {str(warning.message) for warning in plain_warnings}


def test_nothing_is_written_and_close_restores_the_objects(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    random_state = mlp(nn.BatchNorm1d(5)) and torch.get_rng_state()
    model, optimizer, gossip = _wrap(topology=nx.cycle_graph(4))
    assert torch.equal(torch.get_rng_state(), random_state)
    take_steps(model, optimizer, batches(0))
    gossip.close()
    gossip.close()
    assert (gossip.step, gossip.round, gossip.bytes_sent, list(tmp_path.iterdir())) == (6, 6, 0, [])
    assert "step" not in vars(optimizer)
    assert not model._forward_pre_hooks
    assert len({p.untyped_storage().data_ptr() for p in model.parameters()}) == 6
    with pytest.raises(RuntimeError, match=r"mean_model\(\) after close"), gossip.mean_model():
        pass


@pytest.mark.slow
@pytest.mark.parametrize("saved_after", range(8))
def test_state_resumes_at_any_point(saved_after: int) -> None:
    """With two batches per step, half of the states are saved while a gradient accumulates."""

    def train(model, optimizer, first, last):
        for k, (x, y) in list(enumerate(batches(0, 16)))[first:last]:
            nn.functional.cross_entropy(model(x), y).backward()
            if k % 2:
                optimizer.step()
                optimizer.zero_grad()

    model, optimizer, gossip = _wrap(strategy=gs.strategies.SCAFFOLD(3, server_lr=0.5))
    train(model, optimizer, 0, saved_after)
    torch.save([gossip.state_dict(), [p.grad for p in model.parameters()]], file := io.BytesIO())
    train(model, optimizer, saved_after, 16)
    state, gradients = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    new_model, new_optimizer, new_gossip = _wrap(strategy=gs.strategies.SCAFFOLD(3, server_lr=0.5))
    new_gossip.load_state_dict(state)
    for p, gradient in zip(new_model.parameters(), gradients, strict=True):
        p.grad = gradient
    train(new_model, new_optimizer, saved_after, 16)
    assert flatten(new_model) == flatten(model)


class Decaying:
    def init(self, nodes, mix):
        self.phase = (1, min)

    def round(self, nodes, mix):
        nodes.apply(nodes.grad() / self.phase[0])
        mix.update(nodes.X)
        self.phase = (self.phase[0] + 1, max)


@pytest.mark.slow
def test_incomplete_state_of_a_strategy_is_loaded_with_a_warning() -> None:
    model, optimizer, gossip = _wrap(strategy=Decaying())
    take_steps(model, optimizer, batches(0))
    torch.save(gossip.state_dict(), file := io.BytesIO())
    new_model, new_optimizer, new_gossip = _wrap(strategy=Decaying())
    with pytest.warns(UserWarning, match="lacks the attributes phase of Decaying"):
        new_gossip.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
    take_steps(model, optimizer, batches(1))
    take_steps(new_model, new_optimizer, batches(1))
    assert flatten(new_model) == flatten(model)


def test_finished_run_can_be_extended() -> None:
    model, optimizer, gossip = _wrap(strategy=gs.strategies.DiLoCo(4))
    take_steps(model, optimizer, batches(0, 9))
    short_model, short_optimizer, short = _wrap(strategy=gs.strategies.DiLoCo(4), steps=6)
    take_steps(short_model, short_optimizer, batches(0, 6))
    assert not short.wants_gradient()
    new_model, new_optimizer, new_gossip = _wrap(strategy=gs.strategies.DiLoCo(4), steps=9)
    new_gossip.load_state_dict(short.state_dict())
    take_steps(new_model, new_optimizer, list(batches(0, 9))[6:])
    assert (flatten(new_model), new_gossip.round) == (flatten(model), gossip.round)


def test_local_steps_keep_one_copy_of_the_state() -> None:
    model, optimizer, gossip = _wrap(strategy=gs.strategies.DiLoCo(50))
    take_steps(model, optimizer, batches(0, 20))
    assert read_entries(gossip.state_dict())["rounds"]["tape"] == [None] * 20


def test_steps_after_the_end_change_nothing() -> None:
    model, optimizer, _ = _wrap(steps=2)
    take_steps(model, optimizer, batches(0, 2))
    weight = model[0].weight.clone()
    with pytest.warns(gs.ExperimentWarning, match="the run has ended with steps=2"):
        take_steps(model, optimizer, batches(0, 2))
    assert torch.equal(model[0].weight, weight)


class Extragradient:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.apply(nodes.grad(at=nodes.X - 0.5 * nodes.grad()))
        mix.update(nodes.X)


def test_second_gradient_needs_a_closure() -> None:
    model = nn.Linear(1, 1, bias=False)
    nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    gs.Decentralized(model, optimizer, Extragradient())

    def closure():
        optimizer.zero_grad()
        (loss := model(torch.ones(1)).square().sum() / 2).backward()
        return loss

    assert (optimizer.step(closure).item(), model.weight.item()) == (0.5, 0.75)
    closure()
    with pytest.raises(ValueError, match=r"call optimizer.step\(closure\)"):
        optimizer.step()
    with pytest.raises(RuntimeError, match="failed with an earlier error"):
        optimizer.step(closure)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"topology": "rign"}, "topology: .*ring"),
        ({"strategy": gs.strategies.GTSARAH()}, "strategy: .* needs gradients on whole shards"),
        ({"strategy": gs.strategies.RelaySGD(), "on_failure": "continue"}, "on_failure: RelaySGD requires reliable"),
        ({"strategy": gs.strategies.ADPSGD(), "compression": gs.compression.Sign()}, "compression: .*does not use"),
        ({"strategy": gs.strategies.FedAvg(client_weights="samples")}, "samples: .* pass the number"),
        ({"strategy": gs.sweep(gs.strategies.DSGD())}, "strategy cannot be a sweep"),
        ({"on_failure": "ignore"}, 'on_failure: expected "raise" or "continue"'),
        ({"steps": 0}, "steps: expected a positive integer"),
        ({"seed": -1}, "^seed"),
    ],
)
def test_invalid_argument_is_named(arguments, message: str) -> None:
    with pytest.raises(gs.ConfigError, match=message):
        _wrap(**arguments)


def test_unsuitable_objects_are_refused() -> None:
    model = mlp()
    with pytest.raises(gs.ConfigError, match="optimizer: LBFGS re-evaluates the gradient"):
        gs.Decentralized(model, torch.optim.LBFGS(model.parameters()), gs.strategies.GradientTracking(momentum=0.5))
    with pytest.raises(gs.ConfigError, match="optimizer: none of its parameters belongs to the model"):
        gs.Decentralized(model, torch.optim.SGD(mlp().parameters(), lr=0.1))
    model[0].to("meta")
    with pytest.raises(gs.ConfigError, match="must be on one device"):
        gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1))
    model, _, _ = _wrap()
    with pytest.raises(gs.ConfigError, match="another Decentralized still uses it"):
        gs.Decentralized(model, torch.optim.SGD(model[0].parameters(), lr=0.1))
    with pytest.raises(ValueError, match="changed its type or device"):
        model.double()(torch.ones(2, 4).double())


def test_tracking_on_one_node_is_plain_lbfgs() -> None:
    def train(*, is_wrapped):
        torch.manual_seed(0)
        model, inputs = torch.nn.Linear(4, 2), torch.randn(8, 4)
        optimizer = torch.optim.LBFGS(model.parameters(), max_iter=2)
        if is_wrapped:
            gs.Decentralized(model, optimizer, gs.strategies.GradientTracking())

        def closure():
            optimizer.zero_grad()
            loss = (model(inputs) - 1).square().mean()
            loss.backward()
            return loss

        for _ in range(3):
            optimizer.step(closure)
        return model.weight.detach().clone()

    torch.testing.assert_close(train(is_wrapped=True), train(is_wrapped=False))


def test_unfreezing_is_refused_with_a_remedy_that_works() -> None:
    model = mlp()
    model[0].requires_grad_(False)
    gossip = gs.Decentralized(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.1))
    with pytest.raises(ValueError, match="a parameter was unfrozen"):
        take_steps(model.requires_grad_(True), optimizer, batches(0))
    gossip.close()
    with gs.Decentralized(model, optimizer):
        take_steps(model, optimizer, batches(0))


def test_state_of_other_settings_is_refused() -> None:
    state = _wrap(strategy=gs.strategies.DiLoCo(4))[2].state_dict()
    with pytest.raises(gs.ConfigError, match=r"strategy: the state has DiLoCo\(local_steps=4\), but this run has Loc"):
        _wrap()[2].load_state_dict(state)


@pytest.mark.parametrize("call", ["mean_model", "join", "wants_gradient", "load_state_dict", "close"])
def test_calls_within_inference_mode_leave_plain_training(call: str) -> None:
    def train(*, is_wrapped):
        model = mlp(nn.BatchNorm1d(5))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        gossip = gs.Decentralized(model, optimizer, "DPSGD") if is_wrapped else None
        take_steps(model, optimizer, batches(0, 2))
        if is_wrapped:
            arguments = [gossip.state_dict()] if call == "load_state_dict" else []
            with torch.inference_mode(), ExitStack() as contexts:
                result = getattr(gossip, call)(*arguments)
                if call == "mean_model":
                    contexts.enter_context(result)
        take_steps(model, optimizer, batches(1, 2))
        if is_wrapped:
            gossip.close()
        return flatten(model)

    assert train(is_wrapped=True) == train(is_wrapped=False)
