"""The asynchronous strategies in examples/papers have the numbers of their authors' code, and obey the laws."""

import json
import pkgutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim import testing
from tests.answers import catalog
from tests.answers.runs import compute_linear_loss
from tests.helpers import config, spec

ANSWERS = json.loads(Path(__file__).with_name("asynchronous_papers.json").read_text())
INPUTS = json.loads((catalog.FOLDER / "inputs.json").read_text())
COMPUTE = [1.0, 1.375, 2.125, 4.75, 0.8125]


@pytest.fixture(autouse=True)
def examples_on_path(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples" / "papers")


@pytest.mark.parametrize("name", ANSWERS)
def test_strategy_has_the_iterates_of_its_authors(name):
    answer = ANSWERS[name]
    A, b, x0 = (torch.tensor(INPUTS[answer["input"]][key], dtype=torch.float64) for key in ("A", "b", "x0"))
    functions = [partial(compute_linear_loss, A=A_i, b=b_i, loss="squares") for A_i, b_i in zip(A, b, strict=True)]
    strategy = pkgutil.resolve_name(answer["strategy"]["class"])(**answer["strategy"]["params"])
    links = gs.network.Links(compute=gs.network.PerNode(COMPUTE))
    (run,) = gs.minimize(functions, x0, strategy=strategy, links=links, eval_every=None, **answer["options"]).runs

    if "server_model" in strategy.claims:
        ours = next(run.model().parameters()).detach().flatten()
        assert run.last["sim_time"] == answer["sim_time"]
    else:
        ours = run.parameters()
    np.testing.assert_allclose(ours, answer["theirs"], rtol=0, atol=1e-12)


@pytest.mark.slow
def test_bits_survive_other_processes_and_a_resume():
    links = spec("Links", compute=spec("LogNormal", median=1.0, sigma=0.5), latency=0.1)
    document = config(strategy=spec("a2cid2.A2CiD2"), network={"nodes": 4, "links": links})
    testing.layout(document, processes=(1, 2))
    testing.resume(document)
