"""The settings of PyTorch's tutorials get no warning."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs

PAIR = torch.linspace(0, 1, 12).view(6, 2), torch.linspace(0, 1, 6).view(6, 1)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_an_optimizer_object_has_its_rate_even_if_that_is_the_default():
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    given = gs.train(model, PAIR, optimizer=optimizer, nodes=2, steps=1, engine="loop", name="given").runs[0]
    named = gs.train(model, PAIR, optimizer="SGD", lr=1e-3, nodes=2, steps=1, engine="loop", name="named").runs[0]
    assert given.key == named.key
    assert given.spec["optimizer"]["params"] == {"lr": 1e-3}


def test_worker_init_fn_gets_a_note(capsys):
    loader = DataLoader(TensorDataset(*PAIR), batch_size=2, worker_init_fn=torch.manual_seed)
    gs.train(nn.Linear(2, 1), loader, nodes=2, steps=1, engine="loop")
    printed = "".join(capsys.readouterr())
    assert "worker_init_fn is not called" in printed
    assert "warning:" not in printed
