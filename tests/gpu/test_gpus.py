"""All that runs on a GPU runs on a pretended one, with the numbers of the processor."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import gossipsim
import gossipsim.results.report
from gossipsim.cli import app
from gossipsim.experiments.execution import local
from tests.covering import cover_values
from tests.gpu.pretended import Driver, Kernels, Refused, gpus
from tests.helpers import with_params
from tests.subjects import (
    CLOSURES,
    LEARNERS,
    OPTIMIZERS,
    OWN_STEPS,
    STRATEGIES,
    TREES,
    experiment,
    experiment_with_own_steps,
)

MLP = "MLP, stochastic Frank-Wolfe"
DROPOUT = ("CNN with dropout", "Muon, auto", "Muon, loop")  # a GPU draws other numbers
SENSITIVE = ("FW, nuclear ball by Lanczos", "backtracking, blended pairwise")  # they amplify the rounding of float32


def _part(package: str, name: str, **params: Any) -> dict[str, Any]:
    return {"class": f"gossipsim.{package}.{name}", "params": params}


def _strategy(name: str) -> dict[str, Any]:
    plain = "logistic task, Adam" if "Scaff" not in name else MLP
    topology = "star" if name in TREES else "one-peer exponential" if name == "push-sum" else "ring"
    return experiment(plain, name, topology, nodes=4)


def _network(**parts: Any) -> dict[str, Any]:
    made = experiment(MLP, nodes=4)
    made["network"] |= parts
    return made


COMPRESSORS = [
    _part("compression", name, **params)
    for name, params in {
        "TopK": {"fraction": 0.3},
        "RandK": {"fraction": 0.3},
        "Sign": {},
        "QSGD": {"levels": 4},
        "LowRank": {"rank": 2},
    }.items()
]

CASES = {
    **{name: _strategy(name) for name in STRATEGIES},
    **{name: experiment_with_own_steps(name, nodes=4, dtype="float64") for name in OWN_STEPS},
    **{
        f"{name}, {engine}": experiment(
            name, nodes=4, engine=engine, dtype="float64" if name in SENSITIVE else "float32"
        )
        for name in (LEARNERS | OPTIMIZERS | CLOSURES)
        for engine in ("auto", "loop")
    },
    **{part["class"].rpartition(".")[2]: _network(compression=part) for part in COMPRESSORS},
    "lost messages": _network(links=_part("network", "Links", drop=0.3, compute=0.5, latency=0.25, bandwidth=100.0)),
    "churn": _network(links=_part("network", "Links", churn={"leave": 0.3, "back": 0.4})),
    "random flips": experiment(MLP, nodes=4, augment=_part("data", "RandomFlip")),
    "random shifts": experiment(MLP, nodes=4, augment=_part("data", "RandomShift", pixels=1)),
    "float64, whole batches": experiment(MLP, nodes=4, dtype="float64", batch_size=None),
    "Byzantine nodes": _network(byzantine={"nodes": [1], "attack": "sign_flip"}),
    "merge and average": experiment(MLP, nodes=4, merge=True, ema=0.9),
    "one node": experiment(MLP, nodes=1),
    "a metric of whole sets": experiment(MLP, nodes=4)
    | {
        "metrics": {
            "f1": {"class": "torchmetrics.classification.MulticlassF1Score", "params": {"num_classes": 10}},
        }
    },
}

REPRESENTATIVES = {"MoTEF", "line search, loop"}
"""The other cases are for a real card. `pytest -m gpu` runs them all."""


@pytest.fixture(autouse=True)
def _no_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossipsim.results.report, "build", lambda results, **_: results.directory)


@pytest.fixture
def four() -> Iterator[Driver]:
    with gpus(4) as driver:
        yield driver


def _run(config: dict[str, Any], folder: Path, device: str = "cuda", **how: Any) -> gossipsim.Results:
    results = gossipsim.run(
        config, overrides={"trainer.params.device": device}, workflow=folder / device, **how, new=True
    )
    assert [(run.status, run.error) for run in results.runs] == [("complete", None)] * len(results.runs)
    return results


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.slow if name in REPRESENTATIVES else pytest.mark.release) for name in CASES],
)
@pytest.mark.usefixtures("gpu")
def test_gpu_run_equals_cpu_run(name: str, tmp_path: Path) -> None:
    config = CASES[name] | {"trainer": with_params(CASES[name]["trainer"], eval_every=None)}
    if name.startswith("FW, nuclear ball by Lanczos"):  # later a gradient is 0, and then every point is a best vertex
        config["trainer"] = with_params(config["trainer"], steps=2)
    (there,) = _run(config, tmp_path, processes=1).runs
    if not (name.startswith(DROPOUT) or "augment" in config["trainer"]["params"]):  # these draw other numbers
        (here,) = _run(config, tmp_path, "cpu", processes=1).runs
        assert there.last["train_loss"] == pytest.approx(here.last["train_loss"], rel=1e-4)
        assert np.allclose(there.parameters(), here.parameters(), rtol=1e-3, atol=1e-4)


@pytest.mark.slow
def test_each_rank_has_a_gpu_of_its_own(four: Driver, tmp_path: Path) -> None:
    config = experiment(MLP, nodes=4, steps=4)
    rows = [_run(config, tmp_path, processes=count).runs[0].parameters() for count in (1, 2)]
    assert np.allclose(rows[0], rows[1:], rtol=1e-5)
    _run(config | {"grid": {"network.nodes": [1, 3]}}, tmp_path / "cells of one rank and of more")
    assert not four.is_initialized()


@pytest.mark.slow
@pytest.mark.usefixtures("four")
def test_concurrent_runs_divide_the_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    taken: list[list[int]] = []
    start = local.Ranks

    def ranks(*args: Any, gpus: list[int], **more: Any) -> local.Ranks:
        taken.append(gpus)
        return start(*args, gpus=gpus, **more)

    monkeypatch.setattr(local, "Ranks", ranks)
    for device, expected in (("cuda", [[0], [1], [2], [3]]), ("cuda:2", [[2]])):
        content = experiment(MLP, nodes=2, steps=1, device=device) | {"seeds": [0, 1, 2, 3]}
        (tmp_path / "c.json").write_text(json.dumps(content))
        command = ["run", str(tmp_path / "c.json"), "--jobs", "auto", "--workflow", str(tmp_path / device)]
        assert CliRunner().invoke(app, command).exit_code == 0
        assert taken == expected
        taken.clear()


@pytest.mark.slow
@pytest.mark.usefixtures("four")
def test_gpu_run_resumes_from_its_checkpoint(tmp_path: Path) -> None:
    whole = _run(experiment(MLP, nodes=4), tmp_path / "whole", processes=1).runs[0]
    fault = {"faults": [{"fault": "raise", "node": 1, "step": 5}]}
    config = experiment(MLP, nodes=4, device="cuda", checkpoint_every=2) | fault
    (broken,) = gossipsim.run(config, workflow=tmp_path / "cut", processes=2).runs
    assert broken.status == "failed"
    (mended,) = gossipsim.run(config, workflow=tmp_path / "cut", processes=1).runs
    assert (mended.status, mended.directory) == ("complete", broken.directory)
    assert np.allclose(mended.parameters(), whole.parameters(), rtol=1e-5)


@pytest.mark.slow
def test_invalid_devices_are_refused_before_the_run(four: Driver, tmp_path: Path) -> None:
    def refused(device: str, processes: int) -> str:
        config = experiment(MLP, nodes=8, device=device)
        with pytest.raises(gossipsim.ConfigError) as error:
            gossipsim.run(config, workflow=tmp_path, processes=processes)
        return str(error.value)

    assert "there is no cuda:4 on this machine; the last GPU is cuda:3" in refused("cuda:4", 1)
    assert "cuda with 8 processes needs 8 GPUs, this machine has 4" in refused("cuda", 8)
    assert "cuda with 2 processes needs 2 GPUs, cuda:1 is one" in refused("cuda:1", 2)
    four.use()
    assert "CUDA is already initialized" in refused("cuda", 2)
    _run(experiment(MLP, nodes=4), tmp_path, processes=1)


def test_fake_gpu_raises_the_errors_of_cuda() -> None:
    with gpus(1):
        here, there = torch.ones(2), torch.ones(2, device="cuda")
        for wrong in (
            lambda: here + there,
            lambda: here[there.long()],
            there.numpy,
            lambda: torch.rand(2, device="cuda", generator=torch.Generator()),
        ):
            with pytest.raises(Refused):
                wrong()
        assert (there * 2)[here.long()].cpu().tolist() == [2, 2]


def test_fake_gpu_follows_the_rules_for_memory_kernels_and_optimizers() -> None:
    with gpus(1, memory=10_000) as driver:
        torch.optim.Adam([torch.zeros(1)]).step()
        assert driver.is_initialized()
        for _ in range(2):  # the first is freed
            torch.zeros(2000, device="cuda")
        with pytest.raises(torch.OutOfMemoryError):
            torch.zeros(3000, device="cuda")
        output, _ = torch.nn.GRU(1, 1).cuda().eval()(torch.ones(2, 1).cuda())
        with pytest.raises(Refused, match="training mode"):
            output.sum().backward()
        rows = torch.zeros(2, 6).cuda()
        for parts, expected in ((list(rows), 1), (rows.split(2, dim=1), 3)):
            with Kernels() as kernels:
                torch._foreach_add_(list(parts), 1.0)
            assert kernels.count == expected


@pytest.mark.slow
@pytest.mark.usefixtures("four")
def test_payloads_and_sums_travel_between_gpus(tmp_path: Path) -> None:
    """Each strategy without compression and with it, and each compressor."""
    strategies = [_part("strategies", name) for name in ("LocalThenGossip", "AllReduce", "FedAvg")]
    cells = cover_values(strategies, [None, None, None, *COMPRESSORS])
    config = experiment(MLP, nodes=4, monitor="light", eval_every=None)
    config["zip"] = {"strategy": [cell[0] for cell in cells], "network.compression": [cell[1] for cell in cells]}
    alone, spread = (_run(config, tmp_path / str(processes), processes=processes).runs for processes in (1, 4))
    for expected, run in zip(alone, spread, strict=True):
        assert np.allclose(run.parameters(), expected.parameters(), rtol=1e-3, atol=1e-4)
        assert 0.4 * run.last["bytes_sent"] < run.timing[-1]["network_algorithm_bytes"] < 1.1 * run.last["bytes_sent"]
