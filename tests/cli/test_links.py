"""`network.links` in a configuration: one clear line for every mistake, and sweeps over it."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.cli.conftest import Workplace
from tests.helpers import config, with_params

CLASS = "gossipsim.network.Links"


def _with_links(**params: Any) -> dict[str, Any]:
    return config(network=config()["network"] | {"links": {"class": CLASS, "params": params}})


def _model(name: str, **params: Any) -> dict[str, Any]:
    return {"class": f"gossipsim.network.{name}", "params": params}


CHOCO = {
    "class": "gossipsim.strategies.choco.CHOCO",
    "params": {"compressor": {"class": "gossipsim.compression.TopK", "params": {"fraction": 0.5}}, "gamma": 0.4},
}
MIXED = _with_links(absences=[{"nodes": [1], "back": 3}])
MIXED["trainer"] = with_params(MIXED["trainer"], optimizer_state="mixed")

# (configuration, a text on the line that is named, what the one line says after "c.json:LINE: network.links")
MISTAKES: dict[str, tuple[dict[str, Any], str, str]] = {
    "unknown parameter": (_with_links(drip=1), '"drip"', f".params.drip: {CLASS} takes no 'drip'"),
    "a probability of one": (
        _with_links(drop=1),
        '"drop"',
        ".params.drop: expected a number in [0, 1)",
    ),
    "not a probability": (
        _with_links(drop="0.1"),
        '"drop"',
        f".params.drop: {CLASS}: drop: expected a number in [0, 1)",
    ),
    "wrong word": (_with_links(renormalise="both"), '"both"', '.params.renormalise: expected one of "receiver"'),
    "no list": (_with_links(absences={"nodes": [1]}), '"absences"', ".params.absences: expected a list"),
    "unknown key": (_with_links(absences=[{"nodes": [1], "until": 3}]), '"absences"', ".params.absences: "),
    "a node that does not exist": (
        _with_links(absences=[{"nodes": [4]}]),
        '"absences"',
        ".params.absences: nodes are numbered 0 ... 3, got 4",
    ),
    "everyone away": (
        _with_links(absences=[{"nodes": [0, 1, 2, 3], "leave": 2}]),
        '"absences"',
        ".params.absences: all nodes are absent in round 2; keep at least one",
    ),
    "half a churn": (_with_links(churn={"leave": 0.1}), '"churn"', f".params.churn: {CLASS}: churn must be"),
    "a model of steps for messages": (
        _with_links(latency=_model("Stragglers")),
        '"latency"',
        f".params.latency: {CLASS}: latency must be a number or a model of messages such as PerEdge, got Stragglers",
    ),
    "wrong size": (
        _with_links(compute=_model("PerNode", values=[1, 2])),
        '"compute"',
        ".params.compute: PerNode has 2 values for 4 nodes; give one per node",
    ),
    "a number out of range inside": (
        _with_links(compute=_model("LogNormal", median=0, sigma=1)),
        '"median"',
        ".params.compute.params.median: expected a number > 0, got 0",
    ),
    "no file": (
        _with_links(latency=_model("PerEdge", path="nowhere.csv")),
        '"path"',
        ".params.latency.params.path: gossipsim.network.PerEdge: path: no table of numbers in nowhere.csv",
    ),
    "an edge without bandwidth": (
        _with_links(bandwidth=_model("PerEdge", matrix=[[0] * 4] * 4)),
        '"links"',
        ": bandwidth: the model returned 0.0, expected numbers above 0",
    ),
    "weights for links": (
        config(network=config()["network"] | {"links": "gossipsim.network.Uniform"}),
        '"links"',
        ": 'gossipsim.network.Uniform' cannot be a model of links: it has no method deliver",
    ),
    "a graph for links": (
        config(network=config()["network"] | {"links": _model("ring", n=4)}),
        '"links"',
        ": gossipsim.network.ring gave a Graph; use gossipsim.network.Links",
    ),
    "a strategy that needs all messages": (
        _with_links(drop=0.1) | {"strategy": CHOCO},
        '"links"',
        ": gossipsim.strategies.choco.CHOCO requires reliable links; remove drop, absences and churn",
    ),
    "optimizer state of one who joins late": (
        MIXED,
        '"absences"',
        ".params.absences: nodes that are absent in round 0 have no optimizer state to mix",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MISTAKES)
def test_link_errors_are_one_line_each(name: str, place: Workplace) -> None:
    content, text, message = MISTAKES[name]
    (line,) = place.refused(content)
    assert line.startswith(f"c.json:{place.line(text)}: network.links{message}"), line


@pytest.mark.slow
def test_links_can_be_swept(place: Workplace) -> None:
    """Of a parameter, of the whole with and without, and from the command line."""
    swept = _with_links(compute=0, latency=0.5) | {"grid": {"network.links.params.drop": [0, 0.1, 0.3]}}
    outcome = place.run(swept)
    assert outcome.code == 0, outcome
    assert [record["swept"] for record in place.records()] == [
        {"network.links.params.drop": drop} for drop in (0, 0.1, 0.3)
    ]
    links = {"class": CLASS, "params": {"drop": 0.5, "compute": 0, "latency": 0.5}, "name": "lossy"}
    outcome = place.run(config(name="whole", grid={"network.links": [None, links]}), "--new")
    assert outcome.code == 0, outcome
    assert [record["cell"] for record in place.records(2)] == ["links=lossy", "links=null"]
    timed = [
        "sim_time" in json.loads(path.read_text().splitlines()[-1])
        for path in sorted(place.folder.glob("wf/exp_0002/runs/**/history.jsonl"))
    ]
    assert timed == [True, False]
    outcome = place.run(config(), "--set", f"network.links.class={CLASS}", "--set", "network.links.params.drop=0.5")
    assert outcome.code == 0, outcome
    resolved = place.records(3)[0]["spec"]["network"]["links"]
    assert (resolved["class"], resolved["params"]) == (CLASS, {"drop": 0.5})


@pytest.mark.slow
def test_run_key_is_unchanged_without_links(place: Workplace) -> None:
    """A network without links is no other run for it."""
    assert place.run(config()).code == 0
    assert place.run(config(network=config()["network"] | {"links": None}), "--new").code == 0
    assert place.records(1)[0]["key"] == place.records(2)[0]["key"]
