"""BatchNorm does not decide the winner without a word."""

from dataclasses import replace

import pytest
from torch import nn

import gossipsim as gs
from gossipsim.report.effects import explain_doubt
from gossipsim.results.contest import Doubt, Ranking
from gossipsim.results.running_statistics import name_statistics
from tests.laws.ordinary_models import make_data, make_model
from tests.results.in_memory import make_results, make_run

NODES = "local_test_accuracy_mean"


def make_seeds(name, statistics, of_nodes, averaged):
    for seed, noise in enumerate([0.001, -0.002, 0.001] if name == "server" else [0, 0, 0]):
        last = {"step": 1, NODES: of_nodes + noise, "test_accuracy": averaged + noise}
        run = make_run(last, seed=seed, cell=name, swept={"strategy": name})
        yield replace(run, summary={**run.summary, "running_statistics": statistics})


@pytest.mark.parametrize(
    ("statistics", "averaged", "is_clear"),
    [
        ("local", 0.945, False),
        ("local", 0.98, False),
        ("local", 0.91, True),
        ("equal", 0.945, True),
        (None, 0.98, True),
    ],
)
def test_a_significant_lead_needs_the_averaged_models(statistics, averaged, is_clear):
    results = make_results(*make_seeds("server", "equal", 0.945, 0.945), *make_seeds("ring", statistics, 0.9, averaged))
    assert Ranking(results.cells, NODES).is_clear == is_clear
    for view in (repr(results), results.to_markdown(), results.to_latex()):
        assert (f"averaged models is 0.9450 and {averaged:.4f}" in view) == (statistics == "local")
    assert "BatchNorm" not in results.to_markdown("test_accuracy")


class FrozenNorm(nn.BatchNorm1d):
    def train(self, mode=True):
        return super().train(False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("norm", "expected"),
    [(nn.BatchNorm1d(4), ["equal", "local"]), (FrozenNorm(4).eval(), [None] * 2), (nn.GroupNorm(2, 4), [None] * 2)],
)
def test_runs_record_whether_their_statistics_differ(norm, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 4), norm, nn.Linear(4, 10))
    methods = gs.sweep("FedAvg", "LocalThenGossip")
    results = gs.train(model, "DigitsSupervisedTask", nodes=3, strategy=methods, steps=2, engine="loop")
    assert [run.summary.get("running_statistics") for run in results.runs] == expected
    assert ("running statistics" in results.to_markdown(NODES)) == ("local" in expected)


def test_a_codebook_counts_like_batch_norm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    methods = gs.sweep("FedAvg", "LocalThenGossip")
    results = gs.train(
        make_model("codebook", "mask"), make_data(8, seed=0), test=0.25, nodes=2, strategy=methods, steps=2
    )
    assert [run.summary["running_statistics"] for run in results.runs] == ["equal", "local"]
    assert name_statistics(results.cells) == "values of the buffer layers.0.codes"
    for text in (results.to_markdown(NODES), explain_doubt(Doubt(results.cells[1], "running statistics"))):
        assert "layers.0.codes" in text
        assert "BatchNorm" not in text


def test_local_statistics_are_named_if_the_nodes_lead():
    results = make_results(*make_seeds("ring", "local", 0.9, 0.95), *make_seeds("star", "local", 0.8, 0.95))
    for view in (repr(results), results.to_markdown(), results.to_latex()):
        assert "BatchNorm stay on each node" in view
    assert "BatchNorm" not in results.to_markdown("test_accuracy")


@pytest.mark.parametrize(
    ("settings", "has_caveat", "has_remedy"),
    [
        ({}, True, True),
        ({"strategy": "AllReduce"}, True, True),
        ({"strategy": "PushSum"}, True, False),
        ({"strategy": "StaleGossip"}, True, False),
        ({"strategy": "LocalOnly"}, False, False),
        ({"strategy": gs.sweep("FedAvg", "LocalThenGossip"), "average_buffers": True}, False, False),
    ],
)
def test_caveat_names_the_setting_only_if_it_helps(settings, has_caveat, has_remedy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    results = gs.train(make_model("codebook"), make_data(16, seed=0), test=0.25, nodes=4, steps=2, **settings)
    view = results.to_markdown(NODES).replace("\\", "")
    assert ("stay on each node" in view, "average_buffers" in view) == (has_caveat, has_remedy)
