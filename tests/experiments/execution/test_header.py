"""The header names the nodes, the processes, the graph and the strategy."""

import pytest

import gossipsim as gs
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.experiments.execution.header import describe_training
from gossipsim.experiments.execution.local import LocalExecutor
from gossipsim.spec.config import plan
from tests.helpers import config

LOCAL = {"class": "LocalThenGossip", "params": {"local_steps": 2}}


@pytest.mark.parametrize(
    ("settings", "ranks", "line"),
    [
        ({"network": {"nodes": 8}}, 2, "8 nodes on 2 processes, topology=ring, strategy=LocalThenGossip"),
        ({"network": {"nodes": 1}}, 1, "1 node on 1 process"),
        ({"strategy": "FedAvg"}, 1, "4 nodes on 1 process, strategy=FedAvg"),
        ({"strategy": LOCAL}, 1, "4 nodes on 1 process, topology=ring, strategy=LocalThenGossip(local_steps=2)"),
        (
            {"network": {"nodes": 4, "topology": ["ring", "complete"]}},
            1,
            "4 nodes on 1 process, topology=(alternating between ring and complete), strategy=LocalThenGossip",
        ),
        (
            {"grid": {"network.nodes": [2, 4], "network.topology": ["ring", "star"], "strategy": [LOCAL, "FedAvg"]}},
            2,
            "2 to 4 nodes on 2 processes, 2 topologies, 2 strategies",
        ),
    ],
)
def test_header_says_what_trains(settings, ranks, line):
    planned = plan(config() | {"network": {"nodes": 4}} | settings)
    assert describe_training(preflight(planned).plan, lambda run: ranks) == line
    assert not planned.graph_users, "the checks leave their input as it is"


@pytest.mark.parametrize(
    ("ranks", "transport", "route"), [(1, "gloo", "(cpu)"), (2, "", "(shared memory, cpu)"), (2, "gloo", "(gloo, cpu)")]
)
def test_header_says_how_the_rows_travel(ranks, transport, route, monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", transport)
    executor = LocalExecutor(ranks, in_process=False)
    assert route in describe_training(plan(config()), executor.count, executor.describe_route)


@pytest.mark.slow
def test_study_prints_its_header_once(tmp_path, capsys):
    optimizer = {"class": "SGD", "tune": {"lr": [0.01, 0.1]}}
    document = config(optimizer=optimizer, trainer={"steps": 1, "engine": "loop"}, selection={"seeds": [7]})
    gs.run(document, workflow=tmp_path, overrides={"network.links": gs.network.Links(compute=0.1, latency=0.1)})
    output = capsys.readouterr().out
    assert [output.count(text) for text in ("4 nodes on", "\nlinks: ", "stage: ")] == [1, 1, 2]
