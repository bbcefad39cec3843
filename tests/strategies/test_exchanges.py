"""Several exchanges per averaging, against a plain PyTorch loop with a power of W."""

import re
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.strategies import DeFW, GradientTracking, LocalThenGossip, stability_limit
from tests.integrations.own_loop.ranks import run_on_ranks

NODES = 5
STEPS = 4
LR = 0.1
RING = sum(torch.eye(NODES, dtype=torch.float64).roll(shift, 0) for shift in (-1, 0, 1)) / 3
DATA = torch.randn(NODES, 6, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
METHODS = {
    "local": partial(LocalThenGossip, 2),
    "atc": GradientTracking,
    "semi": partial(GradientTracking, "semi"),
    "diging": partial(GradientTracking, "diging"),
    "defw": DeFW,
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(strategy, **options):
    model = nn.Linear(3, 1, bias=False).double()
    nn.init.zeros_(model.weight)
    shards = gs.per_node([(rows[:, :3], rows[:, 3:]) for rows in DATA])
    options |= {"steps": STEPS, "batch_size": None, "engine": "loop"}
    return gs.train(model, shards, optimizer=partial(torch.optim.SGD, lr=LR), strategy=strategy, **options).runs[0]


def run_plain_loop(method, W):
    X, Y, G_old = torch.zeros(3, NODES, 3, dtype=torch.float64)
    for step in range(STEPS):
        point = X.clone().requires_grad_()
        (DATA[..., :3] @ point[..., None] - DATA[..., 3:]).square().mean(1).sum().backward()
        G = point.grad
        if method == "local":
            X = X - LR * G
            if step % 2:
                X = W @ X
            continue
        mixes_gradient = method == "defw" or (method == "atc" and step > 0)
        Y = W @ (Y - G_old + G) if mixes_gradient else W @ Y - G_old + G
        G_old = G
        X = W @ X - LR * Y if method == "diging" else W @ (X - LR * Y)
    return X


@pytest.mark.slow
@pytest.mark.parametrize(("method", "averagings"), [("local", 2), ("atc", 7), ("semi", 7), ("diging", 7), ("defw", 8)])
def test_three_exchanges_apply_the_cube_and_are_paid_for(method, averagings):
    run = train(METHODS[method](exchanges=3))
    np.testing.assert_allclose(run.parameters(), run_plain_loop(method, RING @ RING @ RING), rtol=0, atol=1e-14)
    row_bytes = 3 * 8
    assert run.history[-1]["bytes_sent"] == 3 * averagings * 2 * NODES * row_bytes
    assert run.spec["strategy"]["params"]["exchanges"] == 3


def test_claims_use_the_power_of_the_matrix():
    claims = GradientTracking("diging", exchanges=3).claims
    assert stability_limit(claims.characteristic, [1, -0.5]) == pytest.approx((1 - 0.5**3) ** 2 / 2)
    assert claims.sends == 6


@pytest.mark.parametrize("cls", [LocalThenGossip, GradientTracking, DeFW])
@pytest.mark.parametrize("exchanges", [0, 1.5, True])
def test_exchanges_are_a_positive_integer(cls, exchanges):
    with pytest.raises(ValueError, match="exchanges"):
        cls(exchanges=exchanges)


@pytest.mark.parametrize("cls", [LocalThenGossip, GradientTracking])
def test_max_age_refuses_several_exchanges(cls):
    model = nn.Linear(2, 1)
    with pytest.raises(gs.ConfigError, match="several exchanges"):
        gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=LR), cls(exchanges=2), max_age=2, steps=4)


@pytest.mark.slow
def test_bits_do_not_depend_on_the_processes():
    one, two = (train(METHODS["defw"](exchanges=3), processes=count, name=f"on_{count}") for count in (1, 2))
    assert np.array_equal(one.parameters(), two.parameters())


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs the kernel's count of written bytes")
def test_bytes_sent_are_those_that_the_kernel_counts():
    def count_written():
        return int(re.search(r"wchar: (\d+)", Path("/proc/self/io").read_text())[1])

    def script(rank):
        model = nn.Linear(250, 100)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gs.Decentralized(model, optimizer, METHODS["diging"](exchanges=3)) as gossip:
            before = count_written()
            for _ in range(20):
                optimizer.zero_grad()
                model(torch.ones(250)).mean().backward()
                optimizer.step()
            return count_written() - before, gossip.bytes_sent

    written, reported = zip(*run_on_ranks(3, script), strict=True)
    assert 1 <= sum(written) / reported[0] < 1.02  # headers
