"""An optimizer with master weights is refused if it undoes an exchange. Others with a copy of the weights train."""

from functools import partial

import numpy as np
import pytest
import torch

import gossipsim as gs

pytestmark = pytest.mark.slow


class WithCopy(torch.optim.Optimizer):
    """SGD in one of the forms of UPDATES. After each step, the copy equals the parameter."""

    def __init__(self, params, form):
        super().__init__(params, {"lr": 0.2})
        self.form = form

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            UPDATES[self.form](p, self.state[p].setdefault("copy", p.clone()))


UPDATES = {
    "master": lambda p, copy: p.copy_(copy.sub_(p.grad, alpha=0.2)),
    "master as new data": lambda p, copy: setattr(p, "data", copy.sub_(0.2 * p.grad).clone()),
    "master with decay": lambda p, copy: p.copy_(copy.sub_(p.grad + 1e-3 * p, alpha=0.2)),
    "renewed master": lambda p, copy: p.copy_(copy.copy_(p).sub_(p.grad, alpha=0.2)),
    "corrected master": lambda p, copy: p.copy_(copy.add_(p - copy).sub_(p.grad, alpha=0.2)),
    "last iterate": lambda p, copy: copy.copy_(p.sub_(p.grad, alpha=0.2)),
}


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def train(optimizer, **options):
        options = {"nodes": 4, "steps": 6, "strategy": gs.strategies.LocalThenGossip(2), "on_error": "raise"} | options
        return gs.train("MLP", "DigitsSupervisedTask", optimizer=optimizer, seeds=[0], **options).runs[0].parameters()

    return train


@pytest.mark.parametrize(
    ("form", "options"),
    [
        ("master", {}),
        ("master as new data", {"engine": "loop"}),
        ("master with decay", {"strategy": gs.strategies.FedAvg(local_steps=2)}),
    ],
)
def test_master_weights_that_undo_an_exchange_are_refused(form, options, train):
    with pytest.raises(ValueError, match="WithCopy keeps master weights"):
        train(partial(WithCopy, form=form), **options)


@pytest.mark.parametrize(
    ("form", "options"),
    [
        ("renewed master", {}),
        ("corrected master", {}),
        ("last iterate", {}),
        ("master", {"nodes": 1}),
        ("master", {"strategy": "AllReduce"}),
        ("master", {"overrides": {"trainer.params.optimizer_state": "mixed"}}),
    ],
)
def test_copies_that_undo_nothing_give_the_result_of_sgd(form, options, train):
    expected = train(partial(torch.optim.SGD, lr=0.2), **options)
    np.testing.assert_allclose(train(partial(WithCopy, form=form), **options), expected, atol=1e-5)


class Lookahead(torch.optim.SGD):
    """Every second step moves the slow weights by a tenth of the way, and returns to them."""

    def __init__(self, params, move):
        super().__init__(params, lr=0.2)
        self.move = move
        self.steps = 0

    @torch.no_grad()
    def step(self):
        super().step()
        self.steps += 1
        for p in self.param_groups[0]["params"]:
            slow = self.state[p].setdefault("slow", p.clone())
            if self.steps % 2 == 0:
                p.copy_(MOVES[self.move](slow, p))


MOVES = {
    "lerp": lambda slow, p: slow.lerp_(p, 0.1),
    "alpha": lambda slow, p: slow.add_(p - slow, alpha=0.1),
    "product": lambda slow, p: slow.add_(0.1 * (p - slow)),
}


@pytest.mark.parametrize("move", ["alpha", "product"])
def test_short_move_of_slow_weights_is_no_weight_decay(move, train):
    options = {"strategy": "LocalThenGossip"}
    expected = train(partial(Lookahead, move="lerp"), **options)
    np.testing.assert_allclose(train(partial(Lookahead, move=move), **options), expected, atol=1e-5)


def clamp_and_compute_loss(model, batch):
    for p in model.parameters():
        p.data.clamp_(-0.05, 0.05)
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


def test_one_node_has_no_exchange_to_undo():
    data = torch.randn(16, 4), torch.arange(16) % 2
    options = {"training_step": clamp_and_compute_loss, "nodes": 1, "steps": 4, "on_error": "raise"}
    results = gs.train(torch.nn.Linear(4, 2), data, optimizer=partial(WithCopy, form="master"), **options)
    assert results.model().weight.abs().max() > 0.05  # the master weights have undone the clamp, as in plain PyTorch
