"""Without traces, as on these unequal shards, the engine "functions" has the bytes of the loop."""

import json
import warnings
from unittest.mock import Mock

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim import testing
from gossipsim.engines.functions import FunctionEngine
from gossipsim.optim.constraints import L1
from gossipsim.spec.given import constant_to_spec
from gossipsim.strategies import GradientTracking

RNG = np.random.default_rng(0)
DATA = [(RNG.standard_normal((samples, 9)), RNG.standard_normal(samples)) for samples in (12, 12, 3, 20)]


def squares(x, A, b):
    return (A @ x - b) ** 2 / 2


def gradient(x, A, b):
    return A.T @ (A @ x - b) / len(b)


def noisy_later(x, A, b):
    return squares(x, A, b) + (torch.randn_like(x) @ x if x.norm() > 0.05 else 0)


class AllOracles:
    def init(self, nodes, mix): ...
    def round(self, nodes, mix):
        G = nodes.grad(data="shard") * nodes.loss()[:, None] / nodes.loss(at=nodes.X / 2, data="shard")[:, None]
        nodes.X[:] = mix(nodes.X - 0.01 * (G + nodes.hvp(G)))


SETTINGS = {"steps": 10, "batch_size": 4, "dtype": "float64"}
ON_NUMPY = {"x0": np.zeros(9), "grad": gradient}
CASES = {
    "numpy_sarah": ON_NUMPY | {"lr": 0.05, "batch_size": 4, "strategy": GradientTracking(sarah=3)},
    "all_oracles": {"batch_size": 4, "strategy": AllOracles()},
    "function_draws": {"functions": noisy_later, "lr": 0.05, "batch_size": 4},
}


def minimize(folder, engine, arguments):
    """The records of a run, and the engine with which it starts."""
    arguments = {"functions": squares, "x0": torch.zeros(9).double(), "data": DATA, "steps": 12} | arguments
    overrides = {"workflow": str(folder), "trainer.params.engine": engine}
    with warnings.catch_warnings(action="ignore"):
        gs.minimize(**{"eval_every": 4, "processes": 1, "overrides": overrides} | arguments)
    (history,) = folder.rglob("history.jsonl")
    records = [history.with_name(f"{name}.jsonl").read_text() for name in ("history", "steps", "nodes")]
    choice = json.loads(history.with_name("timing.jsonl").read_text().splitlines()[0])["engine"]
    return (records, json.loads(history.with_name("summary.json").read_text())), choice.partition(":")[0]


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_records_equal_those_of_the_loop(name, tmp_path):
    records, engine = minimize(tmp_path / "auto", "auto", CASES[name])
    assert records == minimize(tmp_path / "loop", "loop", CASES[name])[0]
    assert engine == "functions"


@pytest.mark.slow
@pytest.mark.parametrize("engines", [("auto", "loop"), ("loop", "auto")])
def test_a_run_resumes_in_the_other_engine(engines, monkeypatch):
    steps = Mock(side_effect=FunctionEngine.step)
    monkeypatch.setattr(FunctionEngine, "step", lambda *arguments: steps(*arguments))  # noqa: PLW0108  binds self
    params = {"functions": [squares] * 4, "data": constant_to_spec([tuple(map(torch.tensor, own)) for own in DATA])}
    task = {"class": "gossipsim.tasks.FunctionTask", "params": params}
    optimizer = {"class": "gossipsim.optim.FrankWolfe", "params": {"constraint": L1(1.0)}}
    model = {"class": "gossipsim.models.Variable", "params": {"x0": [0.0] * 9}}
    config = {
        "name": "resume",
        "tasks": [{"task": task, "models": [model], "optimizers": [optimizer]}],
        "strategy": GradientTracking(sarah=3),
        "network": {"nodes": 4},
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": SETTINGS},
    }
    assert testing.resume(config, hosted=[(1, engines[0]), (1, engines[1]), (1, "loop")]) > 0
    assert steps.call_count >= 4


@pytest.mark.slow
def test_a_function_with_state_stays_in_the_loop(tmp_path):
    calls = []

    def drifting(x, A, b):
        calls.append(None)
        return squares(x, A, b + len(calls) / 100)

    assert minimize(tmp_path, "auto", {"functions": drifting, "lr": 0.05})[1] == "loop"
