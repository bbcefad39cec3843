"""Streaming DiLoCo held to a recursion in numpy, its traffic and its time; a run that is cut off within a delay."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim
from gossipsim import testing
from gossipsim.compression import Sign
from gossipsim.strategies import StreamingDiLoCo
from gossipsim.strategies.strategy import Fragments
from tests import helpers
from tests.oracles.federated import ETA, GRAPHS, START, Array, N, spec
from tests.oracles.quadratics import D, gradient, metropolis_hastings, saved
from tests.subjects import experiment

FRAGMENTS = [slice(0, 1), slice(1, D)]
W = metropolis_hastings(GRAPHS["ring"])
SIGN = {"class": "gossipsim.compression.Sign", "params": {}}


class Pieces(nn.Module):
    """x of the quadratics as two parameters, each a fragment."""

    def __init__(self, input_shape: Any = None) -> None:
        super().__init__()
        self.first = nn.Parameter(torch.full((1,), START, dtype=torch.get_default_dtype()))
        self.others = nn.Parameter(torch.full((D - 1,), START, dtype=torch.get_default_dtype()))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs.flatten(1) @ torch.cat([self.first, self.others])


def sign(rows: Array) -> Array:
    return np.abs(rows).mean(-1, keepdims=True) * np.where(rows < 0, -1, 1)


def recursion(
    T: int, K: int, delay: int, alpha: float, *, averaging: Array, lr: float = 0.7, beta: float = 0.9, Q: Any = None
) -> Array:
    """Every node keeps its own copy of x and m; over a server these stay the same."""
    X, x, m = (np.full((N, D), value) for value in (START, START, 0.0))
    for step in range(1, T + 1):
        X = X - ETA * gradient(X)
        t = (step - 1) // K
        last = min((t + 1) * K, T)
        if step == max(last - delay, t * K + 1):
            sent = X
        if step == last:
            p = FRAGMENTS[t % 2]
            outer = (x - averaging @ sent)[:, p] if Q is None else Q(averaging @ Q((x - sent)[:, p]))
            m[:, p] = beta * m[:, p] + outer
            x[:, p] -= lr * (outer + beta * m[:, p])
            X[:, p] = alpha * X[:, p] + (1 - alpha) * x[:, p]
    return X


def play(folder: Path, steps: int, links: dict[str, Any] | None = None, **params: Any) -> Any:
    folder.mkdir(exist_ok=True)
    config = helpers.config(
        saved(folder, N),
        f"{__name__}.Pieces",
        helpers.spec("torch.optim.SGD", lr=ETA),
        trainer={"steps": steps, "batch_size": None, "dtype": "float64", "eval_every": None, "log_every": 100},
        network={"nodes": N, "topology": "gossipsim.network.ring"},
        strategy=spec("StreamingDiLoCo", fragments=2, **params),
        workflow=str(folder / "out"),
    )
    if links is not None:
        config["network"]["links"] = helpers.spec("gossipsim.network.Links", **links)
    (run,) = gossipsim.run(config, new=True).runs
    assert run.status == "complete", run.error
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "expected", "steps"),
    [
        ({"local_steps": 4, "delay": 0, "alpha": 0.0}, {"averaging": np.full((N, N), 1 / N)}, 9),
        ({"local_steps": 3, "delay": 1, "alpha": 0.25, "over": "graph"}, {"averaging": W}, 62),
        (
            {"local_steps": 3, "delay": 2, "alpha": 0.5, "compressor": SIGN},
            {"averaging": np.full((N, N), 1 / N), "Q": sign},
            62,
        ),
    ],
    ids=["in turn", "graph", "compressed"],
)
def test_streaming_diloco_matches_its_recursion(
    params: dict[str, Any], expected: dict[str, Any], steps: int, tmp_path: Path
) -> None:
    found = play(tmp_path, steps, **params).parameters()
    wanted = recursion(steps, params["local_steps"], params["delay"], params["alpha"], **expected)
    assert np.abs(found - wanted).max() <= 1e-11


@pytest.mark.slow
@pytest.mark.parametrize("over", ["server", "graph"])
def test_one_fragment_without_a_delay_is_diloco(over: str) -> None:
    rows = []
    for strategy in (
        spec("DiLoCo", local_steps=3, over=over),
        spec("StreamingDiLoCo", local_steps=3, fragments=1, delay=0, alpha=0.0, over=over),
    ):
        config = experiment("logistic task, Adam", nodes=4, dtype="float64") | {"strategy": strategy}
        rows.append(testing.rounds.trajectory(testing.first_run.parts_of(config), 5)[-1])
    assert np.abs(rows[0] - rows[1]).max() <= 1e-14


def test_all_fragments_together_are_the_model() -> None:
    shapes = [torch.Size([n]) for n in (3, 100, 7, 7, 60, 1, 30)]
    for count in range(1, 10):
        turns = Fragments(count, 0, 0.0).of(shapes)
        assert [place for turn in turns for place in turn] == list(range(len(shapes)))
        assert len(turns) <= count
    assert Fragments(4, 0, 0.0).of([torch.Size([5])]) == [range(1)]


@pytest.mark.slow
def test_traffic_is_that_of_the_fragments(tmp_path: Path) -> None:
    """Up and down, also in the shortened last round, and with fewer bits if compressed."""
    whole = play(tmp_path / "a", 3 * 4 + 3, local_steps=4, delay=1).history[-1]
    assert (whole["messages"], whole["bytes_sent"]) == (4 * 2 * N, 2 * 2 * N * 8 * D)
    signs = play(tmp_path / "b", 16, local_steps=4, compressor=SIGN).history[-1]
    assert signs["bytes_sent"] == 4 * 2 * N * (8 + 1)  # a scale, and a byte of signs


@pytest.mark.slow
@pytest.mark.parametrize(("over", "latency", "delay"), [("server", 0.4, 1), ("graph", 1.5, 1), ("graph", 1.5, 2)])
def test_messages_travel_during_the_delay(over: str, latency: float, delay: int, tmp_path: Path) -> None:
    """A step takes a second, and what the delay does not hide is waited for: a server is two messages away."""
    away = latency * (2 if over == "server" else 1)
    for overlap in (True, False):
        links = {"compute": 1.0, "latency": latency, "overlap": overlap}
        last = play(tmp_path / str(overlap), 20, links, local_steps=4, delay=delay, over=over).history[-1]
        waits = max(0.0, away - delay) if overlap else away
        assert last["sim_time"] == pytest.approx(5 * (4 + waits))


@pytest.mark.slow
@pytest.mark.parametrize("after", [5, 7])
def test_a_run_that_is_cut_off_within_a_delay_resumes_to_the_same_bytes(after: int) -> None:
    """Steps 4 to 6 are a round, whose fragment is on its way from step 4 on."""
    outer = {"class": "torch.optim.AdamW", "params": {"lr": 0.01}}
    compressor = {"class": "gossipsim.compression.QSGD", "params": {"levels": 7, "block": 64}}
    config = experiment("logistic regression, Frank-Wolfe", nodes=4, steps=11)
    config["strategy"] = spec(
        "StreamingDiLoCo", local_steps=3, fragments=2, delay=2, outer_optimizer=outer, compressor=compressor
    )
    config["network"]["links"] = helpers.spec("gossipsim.network.Links", compute=1.0, latency=0.7, overlap=True)
    assert testing.resume(config, after, hosted=((2, "loop"), (1, "loop"), (1, "loop"))) == after // 3 * 3


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"fragments": 0}, "fragments: expected an integer >= 1, got 0"),
        ({"local_steps": 3, "delay": 3}, "delay must be below local_steps, here 3, got 3"),
        ({"alpha": 1.0}, r"alpha: expected a number in \[0, 1\), got 1.0"),
        ({"compressor": 4}, "compressor must be one of gossipsim.compression, got 4"),
        ({"compressor": gossipsim.compression.Sign(), "over": "graph"}, "compressor must be null over a graph"),
    ],
)
def test_streaming_diloco_rejects_invalid_parameters(params: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        StreamingDiLoCo(**params)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["StreamingDiLoCo", "CHOCO"])
def test_a_subclass_that_wraps_descend_sees_every_step(name, tmp_path, monkeypatch) -> None:
    class Noting(getattr(gossipsim.strategies, name)):
        def round(self, nodes, mix):
            descend = nodes.descend
            nodes.descend = lambda: (descend(), nodes.rows("calls", 1).add_(1))
            super().round(nodes, mix)
            del nodes.descend
            assert nodes.rows("calls", 1).unique().tolist() == [nodes.step]

    monkeypatch.chdir(tmp_path)
    required = {"StreamingDiLoCo": {"fragments": 1, "delay": 3}, "CHOCO": {"compressor": Sign(), "gamma": 0.1}}
    params = required.get(name, {})
    data, strategy = (torch.eye(4), torch.arange(4) % 2), Noting(local_steps=5, **params)
    (run,) = gossipsim.train(nn.Linear(4, 2), data, nodes=3, processes=1, steps=10, strategy=strategy).runs
    assert run.status == "complete", run.error
