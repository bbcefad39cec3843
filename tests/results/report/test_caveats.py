"""A caveat stands wherever its verdict does, and a budget is shown with its unit and its steps."""

import io
from dataclasses import replace

import pytest
from rich.console import Console

import gossipsim as gs
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.page.render import _build_sections
from gossipsim.results.report.requested import format_table
from tests.experiments.execution.summary import print_summary
from tests.helpers import spec
from tests.results.in_memory import make_results, make_run

BUDGET = {"budget": {"bytes_sent": 3e6}}
GOSSIP = spec("gossipsim.strategies.LocalThenGossip")
PLAIN = spec("gossipsim.strategies.AllReduce")
DIRECT = spec("gossipsim.strategies.AllReduce", collective="direct")


def make_method(strategy, trainer, accuracy, sent, steps=20, **swept):
    settings = {"strategy": strategy, "trainer": {"params": trainer}, "network": {"nodes": 8}}
    last = {"step": steps, "round": steps, "bytes_sent": sent, "sample_gradients": 8 * steps, "test_accuracy": accuracy}
    swept["strategy"] = strategy["class"]
    run = make_run(dict.fromkeys(last, 0), last, cell=str(swept), swept=swept, spec=settings)
    return replace(run, directory=make_results().directory / "runs/T/M" / run.key)


def list_views(results):
    screen = io.StringIO()
    print_summary(Console(file=screen, width=200), results)
    (section,) = _build_sections(results, [], {}, None)
    comments = [line for line in results.to_latex().splitlines() if line.startswith("%")]
    tables = results.to_markdown(), results.to_markdown(columns="strategy")
    return [screen.getvalue(), repr(results), *tables, " ".join(comments), " ".join(section.headline.caveats)]


@pytest.mark.parametrize(
    ("caveat", "trainer", "baseline", "sent", "steps", "applies"),
    [
        ("LocalThenGossip spent 28%", BUDGET | {"steps": 20}, DIRECT, 8.4e5, 20, True),
        ("spent", BUDGET | {"steps": 900}, DIRECT, 2.9e6, 20, False),
        ("gradients differs: 160 to 560.", {}, DIRECT, 3e6, 70, True),
        ("gradients differs", BUDGET, DIRECT, 3e6, 70, False),
    ],
)
def test_caveat_is_in_all_views_or_in_none(caveat, trainer, baseline, sent, steps, applies):
    results = make_results(make_method(GOSSIP, trainer, 0.8, sent, steps), make_method(baseline, trainer, 0.9, 3e6))
    assert [caveat in view for view in list_views(results)] == [applies] * 6


def test_headline_states_the_real_costs_of_an_unspent_budget():
    trainer = BUDGET | {"steps": 20}
    results = make_results(make_method(GOSSIP, trainer, 0.8, 8.4e5), make_method(DIRECT, trainer, 0.9, 2.9e6))
    (section,) = _build_sections(results, [], {}, None)
    assert "10.0 points: 90.0% for 2.9 MB against 80.0% for 840 kB" in section.headline.finding
    assert section.explorer.axes[0] == "bytes_sent"


def test_swept_budget_has_its_unit_and_its_steps_except_for_programs():
    runs = []
    for sent, steps in (3e5, 37), (3e6, 373):
        swept = {"trainer.params.budget.bytes_sent": sent}
        runs.append(make_method(GOSSIP, {"budget": {"bytes_sent": sent}}, 0.8, sent, steps, **swept))
    results = make_results(*runs)
    for text in (results.to_markdown(), results.to_latex(), repr(results)):
        assert all(part in text for part in ("300 kB", "3 MB", "steps", "373"))
        assert "373." not in text
    assert list(Composition.from_cells(results.cells).rest([]).values()) == ["bytes_sent=300 kB", "bytes_sent=3 MB"]
    assert "test_accuracy[300000.0]_mean" in format_table(results, "csv", columns="bytes_sent")
    assert results.where(bytes_sent=3e6).runs == results.where(bytes_sent="3 MB").runs == runs[1:]


def test_metric_of_a_figure_from_python_is_printed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    figures = [{"name": "worst", "metric": "local_test_accuracy_worst", "over": "step"}]
    results = gs.train("LogisticRegression", "DigitsSupervisedTask", nodes=4, steps=1, engine="loop", figures=figures)
    head, row = results.overview()
    shown = float(row[head.index("local_test_accuracy_worst")])
    assert shown == pytest.approx(results.runs[0].last["local_test_accuracy_worst"], abs=1e-4)


def test_one_node_has_an_accuracy_beside_personal_models():
    own = {"own_test_accuracy_mean": 0.95, "local_test_accuracy_mean": 0.4, "personal_spread": 1.0}
    runs = [
        make_run(last, cell=str(nodes), swept={"network.nodes": nodes}, spec={"network": {"nodes": nodes}})
        for nodes, last in [(1, {"test_accuracy": 0.8765}), (4, {"test_accuracy": 0.5, **own})]
    ]
    results = make_results(*runs)
    assert all("0.8765" in text for text in (results.to_markdown(), results.to_markdown(columns="nodes")))


@pytest.mark.parametrize("order", [(100, 95, 130), (130, 100, 95), (95, 130, 100)])
def test_range_of_a_caveat_does_not_depend_on_the_order(order):
    results = make_results(*(make_method(spec(f"own.M{steps}"), {}, 0.8, 1e6, steps) for steps in order))
    assert "The number of steps differs: 95 to 130." in repr(results)
