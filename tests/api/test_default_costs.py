"""With default settings, a call does no work that its results do not need."""

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.trainers import consensus


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "steps"),
    [
        ({}, [0, 20, 40]),
        ({"overrides": {"trainer.params.log": {"suboptimality": 10}}}, [0, 10, 20, 30, 40]),
        ({"figures": [{"name": "error", "metric": "suboptimality", "over": "step"}]}, [0, 10, 20, 30, 40]),
    ],
)
def test_suboptimality_is_recorded_at_evaluations_unless_it_is_named(options, steps):
    task = gs.tasks.QuadraticTask()
    (run,) = gs.train(gs.models.Vector, task, steps=40, eval_every=20, **options).runs
    assert [record["step"] for record in run.steps if "suboptimality" in record] == steps


@pytest.mark.slow
def test_a_table_is_parsed_once(tmp_path, monkeypatch):
    path = tmp_path / "table.csv"
    path.write_text("a,b,y\n" + "".join(f"{i % 7},{i % 3},{i % 2}\n" for i in range(40)))
    parsed, load = [], gs.tasks.TableTask._load_table
    monkeypatch.setattr(gs.tasks.TableTask, "_load_table", lambda *args: parsed.append(1) or load(*args))
    (run,) = gs.train(gs.models.Vector, gs.tasks.TableTask(str(path)), nodes=4, steps=2).runs
    assert (run.status, len(parsed)) == ("complete", 1)


class EagerFedAvg(gs.strategies.FedAvg):
    """A subclass may read all rows, so they are up to date in every round."""


@pytest.mark.slow
def test_idle_clients_catch_up_before_each_record(monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    x = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
    options = {"nodes": 12, "steps": 30, "eval_every": 7, "batch_size": 4, "processes": 5}
    options |= {"optimizer": "SGD", "lr": 0.1}
    lagging, eager = (
        gs.train("MLP", (x, (x[:, 0] > 0).long()), strategy=cls(local_steps=2, participation=0.25), **options).runs[0]
        for cls in (gs.strategies.FedAvg, EagerFedAvg)
    )
    assert (lagging.history, lagging.steps, lagging.frames()) == (eager.history, eager.steps, eager.frames())
    np.testing.assert_array_equal(lagging.parameters(), eager.parameters())


def test_clients_with_the_model_of_the_server_share_one_distance(in_tmp_path, monkeypatch):
    heights, measure = [], consensus.measure_distances
    monkeypatch.setattr(consensus, "measure_distances", lambda X, *rest: heights.append(len(X)) or measure(X, *rest))
    strategy = gs.strategies.FedAvg(local_steps=2, participation=0.5)
    (run,) = gs.train(
        gs.models.Vector, gs.tasks.QuadraticTask(), nodes=4, strategy=strategy, steps=4, eval_every=1
    ).runs
    assert heights == [4, 4, 1, 4, 1]  # within a round, the clients differ
    assert [record["consensus"] > 1e-10 for record in run.history] == [False, True, False, True, False]


@pytest.mark.parametrize(("bridge", "is_connected"), [(0, True), (517, True), (None, False)])
def test_a_graph_per_round_is_examined_further_while_it_is_not_connected(bridge, is_connected):
    rounds = set()

    def make_graph(t):
        rounds.add(t)
        return nx.path_graph(4) if t == bridge else nx.Graph([(0, 1), (2, 3)])

    assert ScheduledNetwork(4, gs.network.Schedule(make_graph), rounds=600).is_connected == is_connected
    assert len(rounds) < 60 if bridge == 0 else len(rounds) == 600
