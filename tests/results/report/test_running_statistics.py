"""BatchNorm does not decide the winner without a word."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.results.contest import Doubt, Ranking
from gossipsim.results.report.effects import explain_doubt
from gossipsim.results.running_statistics import can_average_buffers, name_statistics
from tests.laws.ordinary_models import make_data, make_model
from tests.results.in_memory import make_cell, make_results, make_run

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
    results = gs.train(model, "DigitsSupervisedTask", nodes=3, strategy=methods, steps=2, average_buffers=False)
    assert [run.summary.get("running_statistics") for run in results.runs] == expected
    assert ("running statistics" in results.to_markdown(NODES)) == ("local" in expected)


@pytest.mark.slow
def test_a_codebook_counts_like_batch_norm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    methods = gs.sweep("FedAvg", "LocalThenGossip")
    options = {"test": 0.25, "nodes": 2, "strategy": methods, "steps": 2, "average_buffers": False}
    results = gs.train(make_model("codebook", "mask"), make_data(8, seed=0), **options)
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "has_caveat", "has_remedy"),
    [
        ({}, False, False),
        ({"strategy": "AllReduce", "average_buffers": False}, True, True),
        ({"strategy": "StaleGossip"}, True, False),
    ],
)
def test_caveat_names_the_setting_only_if_it_helps(settings, has_caveat, has_remedy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    results = gs.train(make_model("codebook"), make_data(16, seed=0), test=0.25, nodes=4, steps=2, **settings)
    view = results.to_markdown(NODES).replace("\\", "")
    assert ("stay on each node" in view, "average_buffers" in view) == (has_caveat, has_remedy)
    if has_caveat:
        (run,) = results.runs
        summary_of_0_4 = {name: value for name, value in run.summary.items() if "buffer" not in name}
        assert can_average_buffers(make_cell(replace(run, summary=summary_of_0_4))) == has_remedy


class OwnPushSum:
    claims = {"needs": {"connected"}}  # noqa: RUF012

    def init(self, nodes, mix):
        nodes.rows("w", 1).fill_(1)

    def round(self, nodes, mix):
        nodes.descend()
        w = nodes.rows("w", 1)
        sums = mix(nodes.X * w)
        w[:] = mix(w)
        nodes.X[:] = sums / w


@pytest.mark.slow
def test_own_push_sum_gets_no_advice_to_average(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"nodes": 2, "steps": 2, "strategy": OwnPushSum, "mixing": [[0.5, 0.25], [0.5, 0.75]]}
    (run,) = gs.train(make_model("codebook"), make_data(16, seed=0), **settings).runs
    assert run.summary["buffer_averaging"] == "unavailable"


class Retying(nn.Linear):
    """Nodes with positive inputs tie or separate two buffers."""

    def __init__(self, starts_tied):
        super().__init__(1, 1)
        self.starts_tied = starts_tied
        self.register_buffer("a", torch.zeros(1))
        self.register_buffer("b", self.a if starts_tied else torch.zeros(1))

    def forward(self, x):
        if self.training:
            self.a += x.mean()
            if x.mean() > 0:
                self.b = self.a + 1 if self.starts_tied else self.a
        return super().forward(x) + self.b


@pytest.mark.slow
@pytest.mark.parametrize(
    ("starts_tied", "first_input", "settings", "warns"),
    [(True, -1.0, {}, True), (True, 1.0, {}, False), (False, -1.0, {"average_buffers": False}, False)],
)
def test_tied_buffers_are_averaged_or_get_a_warning(starts_tied, first_input, settings, warns, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shards = gs.per_node([(torch.full((4, 1), value), torch.ones(4, 1)) for value in (first_input, 2.0)])
    (run,) = gs.train(Retying(starts_tied), shards, loss=nn.MSELoss(), steps=2, **settings).runs
    assert ("a and b are tied on only some nodes" in str(run.summary["warnings"])) == warns
    if not warns:
        assert run.model().b == (run.model(0).b + run.model(1).b) / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sign", "settings"),
    [
        (1, {"average_buffers": True}),
        (1, {"strategy": "FedAvg", "processes": 2}),
        (-1, {"strategy": "FedAvg"}),
    ],
)
def test_buffer_that_separates_on_all_nodes_gets_a_warning(sign, settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shards = gs.per_node([(torch.full((4, 1), sign * value), torch.ones(4, 1)) for value in (1.0, 2.0)])
    (run,) = gs.train(Retying(starts_tied=True), shards, loss=nn.MSELoss(), steps=2, **settings).runs
    assert ("b is never sent" in str(run.summary["warnings"])) == (sign > 0)
    assert torch.equal(run.model(0).b, run.model(1).b) == (sign < 0)
