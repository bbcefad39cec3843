"""Each fact is stated once, with its key and in one notation."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from gossipsim.experiments.execution.progress import format_title
from gossipsim.results.caveats import list_caveats
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.numbers import format_number, format_numbers
from gossipsim.results.report.figures.saving import Plot
from gossipsim.results.report.page.render import _describe_plot
from gossipsim.results.statistics import Summary, summarize
from gossipsim.spec.config import Figure
from tests.results.in_memory import make_candidate, make_results, make_run
from tests.results.rankings import rank
from tests.results.report.headlines import read_section, score


@pytest.mark.parametrize("mean", [0.0, 3e-8, 1.127e-4, 0.95, 7207.3, 123456.7])
def test_a_spread_has_the_notation_of_its_mean_and_is_not_zero(mean):
    for spread in (3e-10, 2.5e-5, 0.004, 170.0):
        for others in ([], [Summary(3, mean, 0.1)]):
            number, *_ = format_numbers([Summary(3, mean, spread), *others])
            assert float(number.spread) * 10 ** (number.exponent or 0) == pytest.approx(spread, rel=0.3)
        assert "e" not in format_number(round(mean), "bytes_sent", spread)


@pytest.mark.parametrize("scale", [1, 1e-6])
def test_a_table_shows_a_tiny_spread(scale):
    widths = {"a": 0.1, "b": 0.2, "c": 1e-5}
    runs = [
        make_run({"val_loss": scale * (1 + k * widths[name])}, optimizer=name, seed=k)
        for name in widths
        for k in range(3)
    ]
    assert re.search(r"± 0\.00001\b", make_results(*runs).to_markdown("val_loss"))


def test_equal_values_have_no_spread():
    summary = summarize([0.1] * 3)
    assert format_number(summary.mean, std=summary.std) == "0.1000 ± 0.0000"


def test_numbers_in_a_short_title_keep_their_keys():
    labels = {"task": "T", "model": "M", "optimizer": "SGD", "cell": "strategy=gossip, drop=0"}
    place = Coordinates.of(labels, {"strategy": "gossip", "network.drop": 0}, {})
    assert format_title(place, 0, {"cell", "strategy", "network.drop", "seed"}, 10) == "gossip, drop=0 / seed 0"


@pytest.mark.parametrize(
    ("metric", "owner"), [("test_accuracy", "averaged model"), ("local_test_accuracy_mean", "nodes' models")]
)
def test_one_line_names_the_metric_and_the_model(metric, owner):
    results = rank(metric, score("a", 0.5, floor=0.1), score("b", 0.5, floor=0.2))
    assert read_section(results).headline.details == [f"Metric: test accuracy of the {owner}."]


@pytest.mark.parametrize(("servers", "owner"), [(2, "server's model"), (1, "averaged model or the server's model")])
def test_the_metric_names_the_model_of_a_server(servers, owner):
    runs = [score("a", 0.5, floor=0.1), score("b", 0.5, floor=0.2)]
    for run in runs[:servers]:
        run.summary["server_model"] = "w"
    assert read_section(rank("test_accuracy", *runs)).headline.details == [f"Metric: test accuracy of the {owner}."]


@pytest.mark.parametrize(
    ("field", "callbacks", "label"),
    [
        ("test_auc", [], "test auc of the averaged model"),
        ("test_auc", ["my.score"], "test auc"),
        ("test_accuracy", ["my.score"], "test accuracy of the averaged model"),
        ("val_accuracy", ["my.score"], "val accuracy"),  # there is no validation set
    ],
)
def test_a_field_that_a_callback_may_have_added_names_no_model(field, callbacks, label):
    runs = []
    for run in (score("a", 0.5, floor=0.1), score("b", 0.5, floor=0.2)):
        history = [record | {field: record["test_accuracy"], "test_loss": 1.0} for record in run.history]
        runs.append(replace(run, history=history, spec=run.spec | {"trainer": {"params": {"callbacks": callbacks}}}))
    assert read_section(rank(field, *runs)).headline.details == [f"Metric: {label}."]


def test_a_caption_is_a_sentence():
    figure = Figure(name="mine", metric="test_accuracy", over="network.topology")
    results = replace(make_results(score("a", 0.5)), figures=[figure])
    caption = _describe_plot(results, Plot("", "", "asked", "mine", figure.over, Path()))
    assert caption == "The figure “mine” shows the test accuracy against topology."


def test_an_edge_with_a_warning_needs_no_caveat():
    cells = make_results(*(make_candidate(lr, {"val_loss": lr}) for lr in (1, 2))).winners.cells
    assert "edge" in list_caveats(cells, ["val_loss"])[0]
    assert not list_caveats(cells, ["val_loss"], stated=["grid edges"])
