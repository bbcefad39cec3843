"""The report tells its reader what won, what it cost and what failed, in the names that the user has chosen."""

import html
import re
from dataclasses import replace

import pytest

import gossipsim as gs
from gossipsim.experiments.execution.progress import format_main_metric
from gossipsim.results.failures import explain_failure
from gossipsim.results.report import Provenance
from gossipsim.results.report.page.render import render_page
from gossipsim.results.rivals import list_conditions
from tests.helpers import spec
from tests.results.in_memory import make_results, make_run
from tests.results.report.headlines import read_section

GRAPH = "network.topology"
RATE = "optimizer.params.lr"


def make_seeds(accuracies, swept, *, method=None, strategy="LocalThenGossip", sent=1e6, **settings):
    """The runs of one cell on the problem "tumors". A seed with the accuracy None has diverged."""
    runs = []
    for seed, accuracy in enumerate(accuracies):
        run = make_run(
            {"test_accuracy": accuracy or 0.4321, "bytes_sent": sent},
            seed=seed,
            status="diverged" if accuracy is None else "complete",
            swept=swept,
            swept_labels={"problem": "tumors"} | ({"method": method} if method else {}),
            spec={"strategy": spec(f"gossipsim.strategies.{strategy}"), "network": {"nodes": 8}, **settings},
        )
        labels = {"task": "tumors", "model": "x", "optimizer": method or "SGD", "cell": str(swept)}
        runs.append(replace(run, labels=labels, directory=make_results().directory / f"runs/T/M/{labels}/{seed}"))
    return runs


def make_methods(means, **settings):
    """Named methods. `means` has the accuracy of each by its name, strategy and graph."""
    runs = []
    for (method, strategy, graph), mean in means.items():
        swept = {"strategy": f"gossipsim.strategies.{strategy}", GRAPH: graph}
        sent = {"ring": 4e6, "star": 2e6}[graph] * (2.3 if method == "FW" else 1)
        accuracies = [mean - 0.001 * len(method), mean, mean + 0.001 * len(method)]
        runs += make_seeds(accuracies, swept, method=method, strategy=strategy, sent=sent, **settings)
    return make_results(*runs, swept=["strategy", GRAPH])


MEANS = {
    ("plain", "LocalThenGossip", "ring"): 0.8,
    ("plain", "LocalThenGossip", "star"): 0.5,
    ("FW", "DeFW", "ring"): 0.9,
    ("FW", "DeFW", "star"): 0.6,
}


def list_bold(results):
    table = results.to_markdown("test_accuracy", rows="method", columns="topology")
    return re.findall(r"\*\*(0\.\d)", table)


def read_text(results):
    page = render_page(results, [], Provenance.of(results))
    page = re.sub(r"<(script|style)\b.*?</\1>", "", page, flags=re.DOTALL)
    return html.unescape(" ".join(re.sub(r"<[^>]+>", " ", page).split()))


def test_each_graph_has_a_winner_among_named_methods():
    assert list_bold(make_methods(MEANS)) == ["0.9", "0.6"]
    assert list_bold(replace(make_methods(MEANS), within=[])) == ["0.9"]


def test_a_method_without_a_graph_competes_on_every_graph():
    assert list_bold(make_methods(MEANS | {("central", "FedAvg", "ring"): 0.7})) == ["0.9", "0.7"]


def test_a_graph_that_belongs_to_a_method_is_no_condition():
    own_graphs = {("plain", "LocalThenGossip", "ring"): 0.8, ("FW", "DeFW", "star"): 0.6}
    assert list_conditions(make_methods(own_graphs).cells) == ["task", "model"]


def test_a_rate_remains_a_choice_among_named_methods():
    runs = []
    for method in ("a", "b"):
        for graph, rate in [("ring", 0.1), ("ring", 1.0), ("star", 0.1), ("star", 1.0)]:
            runs += make_seeds([0.5], {GRAPH: graph, RATE: rate}, method=method)
    assert list_conditions(make_results(*runs).cells) == ["task", "model", GRAPH]


def test_views_have_the_names_of_problems_and_methods():
    results = make_methods(MEANS, trainer={"params": {"budget": {"gradient_evals": 240}}})
    section = read_section(results)
    assert section.title == "tumors"
    assert section.headline.finding.startswith("FW leads plain on both graphs")
    frame = results.compare("test_accuracy", {"method": "plain"})
    assert (list(frame.problem), list(frame.method)) == (["tumors"] * 2, ["FW"] * 2)
    assert results.protocol().startswith("Each run had a budget of 240 gradient")
    assert (section.table.shared, section.table.headings[0]) == ("", "method")


def test_caveat_names_the_method_instead_of_its_strategy():
    results = make_methods(MEANS)
    runs = [replace(run, edges={"lr": "largest"}) if run.labels["optimizer"] == "FW" else run for run in results.runs]
    assert "FW, ring has the largest lr tried; FW, star has" in replace(results, runs=runs).to_markdown()


def test_note_covers_all_rows_and_the_card_has_the_costs():
    results = make_methods(MEANS)
    assert "% Traffic differs: 2.0 to 9.2 MB.\n" in results.to_latex("test_accuracy")
    assert "90.0% for 9.2 MB against 80.0% for 4 MB" in dict(read_section(results).headline.conditions)["ring"]
    equal = make_methods({(method.replace("FW", "other"), *rest): mean for (method, *rest), mean in MEANS.items()})
    assert read_section(equal).headline.costs == ["Traffic: 4 MB each (ring); 2 MB each (star)."]


def test_card_states_each_cost_once_and_names_the_cheaper_equal():
    means = {("Adam", "complete"): 0.84, ("Adam", "ring"): 0.839, ("SGD", "complete"): 0.6, ("SGD", "ring"): 0.563}
    runs = []
    for (method, graph), mean in means.items():
        sent = {"ring": 12.9e6, "complete": 19.4e6}[graph]
        runs += make_seeds([mean - 0.01, mean, mean + 0.01], {GRAPH: graph}, method=method, sent=sent)
    headline = read_section(make_results(*runs, swept=[GRAPH], within=[])).headline
    assert headline.costs == ["Traffic: 12.9 MB with ring, 19.4 MB with complete."]
    assert "83.9% for 12.9 MB with Adam on ring" in " ".join(headline.details)
    assert "Traffic" not in " ".join(headline.caveats)


def make_rates(last_rate):
    """On three seeds, complete leads ring by 0.6 points with p = 0.03."""
    cells = {
        ("complete", 0.1): [0.905, 0.906, 0.908],
        ("ring", 0.1): [0.9, 0.902, 0.9],
        ("complete", 0.01): [0.7, 0.72, 0.71],
        ("ring", 0.01): [0.71, 0.7, 0.715],
        ("complete", 1e6): last_rate,
    }
    runs = [run for (graph, rate), values in cells.items() for run in make_seeds(values, {GRAPH: graph, RATE: rate})]
    return make_results(*runs, swept=[GRAPH, RATE])


def test_headline_doubts_the_close_rival_and_not_a_diverged_one():
    headline = read_section(make_rates([0.13, None, 0.12])).headline
    assert "uncertain" not in headline.finding
    assert "3 seeds are too few to be sure" in dict(headline.effects)["topology"]
    assert "3 seeds are too few to be sure" in headline.details[-1]
    assert "uncertain against complete at lr=1000000.0" in read_section(make_rates([0.95, None, 0.9])).headline.finding


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"summary": {"diverged": {"node": None, "step": 8}}}, "losses have exploded by step 8"),
        ({"summary": {"diverged": {"node": 2, "step": 8}}}, "node 2 is not finite from step 8 on"),
        ({"summary": {"diverged": {"node": 2, "step": 0}}}, "the first evaluation, at step 0, is not finite on node 2"),
        (
            {"status": "failed", "error": {"message": "KeyError", "node": 1, "step": 5}},
            "KeyError (node 1, after step 5)",
        ),
    ],
)
def test_page_explains_a_lost_run_and_has_no_final_value_for_it(fields, reason):
    good, lost = make_seeds([0.9, None], {})
    text = read_text(make_results(good, replace(lost, **fields)))
    assert f"seed 1: {reason}" in text
    assert "0.4321" not in text


@pytest.mark.slow
def test_stored_runs_have_the_step_and_the_cause(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def poison(run):
        if run.step == 3:
            raise KeyError("weight")

    functions = [lambda x: (x**2).sum(), lambda x: (x.abs().sqrt() * 0).sum()]
    options = {"steps": 5, "lr": 0.1, "engine": "loop", "jobs": 1}
    with pytest.warns():
        (diverged,) = gs.minimize(functions, [0.0, 0.0], **options).runs
    assert explain_failure(diverged) == "node 1 is not finite from step 1 on, first in its gradient"
    with pytest.warns(match="runs failed"):
        gs.minimize(functions[:1] * 2, [1.0, 1.0], callbacks=[poison], name="raises", **options)
    (failed,) = gs.load("workflow/raises").runs
    assert explain_failure(failed).endswith("after step 3)")


def test_progress_line_has_the_value_that_it_names():
    assert (
        format_main_metric({"test_accuracy": 0.9667, "local_test_accuracy_mean": 0.9658})
        == "test_accuracy 0.9658 (nodes)"
    )
