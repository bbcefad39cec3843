"""The study of graphs with equal steps: its stored results, its page, and the script that times it on other links."""

from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import gossipsim as gs
from docs import graph_study as page
from gossipsim.spec.config import plan
from tests.examples.which_graph import EXAMPLE
from tests.helpers import config, spec


@pytest.fixture(scope="module")
def stored():
    return gs.load("builtin:which_graph")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "topology", "collective"),
    [
        (spec("LocalThenGossip", local_steps=4), "OnePeerExponential", None),
        (spec("KGT", local_steps=4), "exponential", None),
        (spec("LocalSGD", local_steps=4, collective="tree"), "ring", "tree"),
    ],
)
def test_script_predicts_the_clock_of_a_run(strategy, topology, collective, tmp_path):
    links = {"latency": 0.02, "uplink": 1000.0, "compute": 0.01}
    network = {"nodes": 8, "topology": topology, "links": spec("Links", **links)}
    experiment = config(trainer={"steps": 12, "dtype": "float32", "engine": "loop"}, strategy=strategy, network=network)
    (run,) = gs.run(experiment, workflow=tmp_path).runs
    predicted = 3 * EXAMPLE["simulate_round"](run, gs.network.Links(**links), collective)
    assert predicted == pytest.approx(run.last["sim_time"])


@pytest.mark.parametrize(
    ("collective", "latencies", "models"), [("recursive doubling", 5, 5), ("halving and doubling", 10, 2 * 31 / 32)]
)
def test_recursive_all_reduce_has_its_published_cost(collective, latencies, models):
    clock = gs.network.Links(latency=0.02, uplink=1000.0).clock(32, seed=0)
    EXAMPLE["reduce_recursively"](clock, 32, 6400, collective)
    assert clock.now == pytest.approx(latencies * 0.02 + models * 6.4)


@pytest.mark.release
def test_archive_is_the_whole_experiment_and_fills_the_page(stored):
    neutral = {"ignore_warnings": []}  # it changes no run
    assert stored.config() | neutral == plan("which_graph").document | neutral
    assert [[run.seed for run in cell.complete] for cell in stored.selected_cells] == [list(range(5))] * 102
    assert {selection.metric for selection in stored.selections} == {"local_val_accuracy_mean"}
    assert not any(selection.at_edge for selection in stored.selections)
    assert page.fill_page() == page.PAGE.read_text()


@pytest.mark.release
def test_main_differences_are_significant(stored):
    def read(nodes=32, optimizer="SGD", topology="exponential", strategy="gossip, 1 step"):
        labels = {"topology": topology} if strategy.startswith("gossip") else {}
        (cell,) = stored.winners.where(nodes=nodes, optimizer=optimizer, strategy=strategy, **labels).cells
        return np.array([100 * run.last["local_test_accuracy_mean"] for run in cell.runs])

    frank_wolfe, ring = {"optimizer": "Frank-Wolfe"}, {"topology": "ring"}
    for base, change, points in [
        (frank_wolfe, {"strategy": "all-reduce, 1 step"}, 0.7),
        ({}, ring, -1.0),
        ({"strategy": "gossip, 12 steps"}, ring, -9.1),
        ({"nodes": 128}, ring, -3.6),
        ({}, {"strategy": "gossip, 4 steps"}, -1.3),
        (frank_wolfe, {"strategy": "gossip, 4 steps"}, -1.3),
        ({"strategy": "all-reduce, 1 step"}, frank_wolfe, 0.9),
        ({}, frank_wolfe, 0.5),
        ({"nodes": 128, **ring}, frank_wolfe, -1.0),
    ]:
        before, after = read(**base), read(**base | change)
        assert round((after - before).mean(), 1) == points
        assert stats.ttest_rel(after, before).pvalue < 0.05


@pytest.mark.release
def test_script_chooses_the_direct_mean(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["which_graph.py"])
    EXAMPLE["main"]()
    printed = capsys.readouterr().out
    assert "equal steps, not equal time" in printed
    assert "Best choice: all-reduce, direct, local_steps=1, Frank-Wolfe: 96.3%" in printed
    model_seconds = 4 * (785 * 32 + 33 * 10) / 12.5e6
    assert f"in {324 * (0.01 + 2 * (0.02 + 31 / 32 * model_seconds)):.1f} s" in printed  # a direct mean
    assert Path("which_graph.png").exists()
