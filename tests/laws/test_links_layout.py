"""The laws on imperfect networks, and the first one for every model of links."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossipsim
from gossipsim import testing
from tests.subjects import STRATEGIES, experiment

N = 4


def _model(name: str, **params: Any) -> dict[str, Any]:
    return {"class": f"gossipsim.network.{name}", "params": params}


def _links(folder: Path, nodes: int = N) -> dict[str, dict[str, Any]]:
    """Models of what is lost, each with models of how long things take."""
    rng = np.random.default_rng(0)
    chances, delays = rng.uniform(0.1, 0.6, (nodes, nodes)), rng.uniform(0.1, 2.0, (nodes, nodes))
    np.save(folder / "trace.npy", delays[:3])
    np.savetxt(folder / "edges.csv", delays, delimiter=",")
    return {
        "drop": {"drop": 0.3, "compute": 0.5, "latency": 0.25, "bandwidth": 100.0},
        "one-sided drop": {
            "drop": 0.3,
            "symmetric": False,
            "compute": _model("LogNormal", median=0.5, sigma=1.0),
            "bandwidth": _model("LogNormal", median=100.0, sigma=1.0),
        },
        "one-sided drop, kept by the sender": {
            "drop": 0.3,
            "symmetric": False,
            "renormalise": "sender",
            "compute": _model("Exponential", mean=0.5),
            "latency": _model("Exponential", mean=0.5),
        },
        "drop of single edges": {
            "drop": _model("PerEdge", matrix=chances.tolist()),
            "symmetric": False,
            "compute": _model("PerNode", values=list(range(1, nodes + 1))),
            "latency": _model("PerEdge", path=str(folder / "edges.csv")),
        },
        "absences": {
            "drop": 0.2,
            "absences": [{"nodes": [1], "leave": 1, "back": 4}, {"nodes": [2, 3], "back": 3}],
            "compute": _model("Trace", path=str(folder / "trace.npy")),
            "latency": _model("Trace", path=str(folder / "trace.npy")),
        },
        "churn": {
            "churn": {"leave": 0.3, "back": 0.4},
            "compute": _model("Stragglers", base=_model("LogNormal", median=1.0, sigma=0.3), probability=0.3),
            "latency": 0.1,
        },
        "shared links": {
            "drop": 0.1,
            "compute": _model("Exponential", mean=0.5),
            "latency": 0.1,
            "uplink": _model("LogNormal", median=100.0, sigma=1.0),
            "downlink": _model("PerNode", values=list(range(100, 100 + nodes))),
        },
    }


def _fingerprints(config: dict[str, Any], processes: int, workflow: Path) -> dict[str, dict[str, Any]]:
    results = gossipsim.run(config, processes=processes, workflow=workflow, new=True)
    assert [run.status for run in results.runs] == ["complete"] * len(results.runs)
    assert all(run.last["sim_time"] > 0 for run in results.runs)
    return {run.labels["cell"]: testing.fingerprint(run) for run in results.runs}


def _check_layout(config: dict[str, Any], folder: Path, *processes: int) -> dict[str, dict[str, Any]]:
    """The fingerprints of all cells, the same for every number of processes."""
    reference = _fingerprints(config, 1, folder / "1")
    for count in processes:
        assert _fingerprints(config, count, folder / str(count)) == reference
    return reference


def _matrix(folder: Path, nodes: int) -> dict[str, Any]:
    config = experiment("noisy quadratic, SGD with schedule and clipping", nodes=nodes)
    config["grid"] = {
        "network.links": [{"name": name} | _model("Links", **params) for name, params in _links(folder, nodes).items()],
        "strategy": [STRATEGIES[name] for name in ("3 local steps", "GT-atc")],
    }
    return config


@pytest.mark.slow
def test_layout_of_every_model_of_links(tmp_path: Path) -> None:
    reference = _check_layout(_matrix(tmp_path, N), tmp_path, 3)
    assert len({one["params_sha256"] for one in reference.values()}) == len(reference)  # no two models are the same


@pytest.mark.slow
def test_layout_of_strategies_with_state(tmp_path: Path) -> None:
    config = experiment("logistic task, Adam", nodes=N)
    config["network"]["links"] = _model(
        "Links", **_links(tmp_path)["absences"] | {"churn": {"leave": 0.2, "back": 0.5}}
    )
    names = ("Push-DIGing", "EXTRA", "QG-DSGDm", "Chebyshev", "AllReduce")
    config["grid"] = {"strategy": [STRATEGIES[name] for name in names]}
    reference = _check_layout(config, tmp_path, N)
    assert len({one["params_sha256"] for one in reference.values()}) == len(names)


@pytest.mark.slow
def test_layout_of_a_network_with_dropout_and_mixed_optimizer_state(tmp_path: Path) -> None:
    config = experiment(topology="one-peer exponential", nodes=N, optimizer_state="mixed")
    config["network"]["links"] = _model("Links", **_links(tmp_path)["churn"] | {"drop": 0.2, "symmetric": False})
    _check_layout(config, tmp_path, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "kind"),
    [("3 local steps", "one-sided drop, kept by the sender"), ("AllReduce", "churn")],
)
def test_links_obey_relabelling_light_cone_and_traffic_laws(strategy: str, kind: str, tmp_path: Path) -> None:
    """What is lost belongs to the nodes, not to their numbers, reaches no further, and is counted where it is sent."""
    config = experiment("noisy quadratic, SGD with schedule and clipping", strategy, "ring", nodes=N)
    config["network"]["links"] = _model("Links", **_links(tmp_path)[kind])
    testing.relabelling(config)
    testing.light_cone(config, node=1, rounds=2)
    testing.traffic(config, processes=(1,))
