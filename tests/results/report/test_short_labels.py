"""Views shorten long default labels, and their panels and hints follow the request."""

import io
from dataclasses import replace
from unittest.mock import Mock

import matplotlib.pyplot as plt
import pytest
from rich.console import Console

from gossipsim.experiments.execution.progress.titles import outline_run
from gossipsim.experiments.execution.summary import print_outcome, print_results_table
from gossipsim.results import short_labels
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import choose_facets
from gossipsim.results.report.requested import filter_results
from gossipsim.results.report.style import Styles
from gossipsim.results.short_labels import shorten_labels
from gossipsim.spec.config import plan
from tests.helpers import config
from tests.results.in_memory import make_results

SFW = "StochasticFrankWolfe"
FULL = f"{SFW}(lr=0.5, constraint=L2(radius=10))"


def frank_wolfe(lr=0.5, ball="L2", radius=10, **fields):
    return {"class": SFW, "params": {"lr": lr, "constraint": {"class": ball, "params": {"radius": radius}}}, **fields}


def study(*optimizers, **fields):
    tasks = [{"task": "DigitsSupervisedTask", "models": ["MLP"], "optimizers": list(optimizers)}]
    runs = []
    for index, run in enumerate(map(outline_run, plan(config(tasks=tasks, **fields)).runs)):
        history = [{"step": step, "epoch": step, "val_loss": index + 1 / step} for step in (1, 2)]
        runs.append(replace(run, directory=run.directory / str(index), status="complete", history=history))
    return make_results(*runs, swept=list(fields.get("grid", ())))


def list_labels(results, name="optimizer"):
    return [cell.labels[name] for cell in results.cells]


@pytest.mark.parametrize(
    ("rival", "expected"),
    [
        ({"class": "SGD", "params": {"lr": 0.1}}, [SFW, "SGD(lr=0.1)"]),
        (frank_wolfe(lr=1), [f"{SFW}(lr=0.5)", f"{SFW}(lr=1)"]),
        (frank_wolfe(ball="L1"), [f"{SFW}(constraint=L2)", f"{SFW}(constraint=L1)"]),
        (frank_wolfe(radius=1), [f"{SFW}(constraint=L2(radius=10))", f"{SFW}(constraint=L2(radius=1))"]),
        (frank_wolfe(lr=1, name=f"{SFW}(lr=1, radius=10)"), [f"{SFW}(lr=0.5)", f"{SFW}(lr=1, radius=10)"]),
        ({"class": "SGD", "name": SFW}, [FULL, SFW]),
    ],
)
def test_a_long_default_label_keeps_what_tells_it_apart(rival, expected):
    results = study(frank_wolfe(), rival)
    assert list_labels(shorten_labels(results)) == expected
    assert list_labels(shorten_labels(results.where(optimizer=FULL))) == expected[:1]
    assert list_labels(shorten_labels(results).where(optimizer=FULL)) == expected[:1]


@pytest.mark.parametrize("method", [frank_wolfe(), {"class": "Adam"}])
def test_an_experiment_is_shortened_once_for_all_selections(method, monkeypatch):
    results = study(method, {"class": "SGD"})
    choose = Mock(wraps=short_labels._choose_labels)
    monkeypatch.setattr(short_labels, "_choose_labels", choose)
    for name in (method["class"], "SGD"):
        selection = shorten_labels(results.where(optimizer=name))
        assert list_labels(selection) == [name]
        assert selection.sources[0] is shorten_labels(results)
    assert choose.call_count == 1


def test_a_copy_with_other_runs_gets_its_own_labels():
    results = study(frank_wolfe(), frank_wolfe(lr=1))
    assert list_labels(shorten_labels(results))[0] == f"{SFW}(lr=0.5)"
    assert list_labels(shorten_labels(replace(results, runs=results.runs[:1]))) == [SFW]


def test_a_short_label_selects_its_runs():
    strategies = [{"class": "DiLoCo", "params": {"local_steps": steps, "nesterov": False}} for steps in (2, 3)]
    results = study(frank_wolfe(), frank_wolfe(lr=1), grid={"strategy": strategies})
    short = f"{SFW}(lr=0.5)"
    for view in (results, shorten_labels(results), results.where(optimizer=FULL)):
        (run,) = view.where(optimizer=short, strategy="DiLoCo(local_steps=3)").runs
        assert (run.spec["optimizer"]["params"]["lr"], run.spec["strategy"]["params"]["local_steps"]) == (0.5, 3)
    assert list_labels(filter_results(results, [f"optimizer={short}"])) == [FULL, FULL]
    assert list(results.compare("val_loss", baseline={"optimizer": short})["difference"]) == [1, 1]


def test_a_stored_label_and_a_class_name_keep_their_meaning():
    short = f"{SFW}(lr=0.5)"
    results = study(frank_wolfe(), frank_wolfe(lr=1, name=short))
    assert list_labels(results.where(optimizer=short)) == [short]
    rival = frank_wolfe()
    rival["params"]["momentum"] = 0.5
    results = study(frank_wolfe(), rival)
    assert list_labels(shorten_labels(results))[0] == SFW
    assert len(results.where(optimizer=SFW).cells) == 2
    assert list(results.compare("val_loss", baseline={"optimizer": SFW})["difference"]) == [1]


def test_candidates_keep_their_tuned_values():
    method = frank_wolfe(tune={"lr": [0.1, 0.2]})
    del method["params"]["lr"]
    results = study(method)
    assert list_labels(shorten_labels(results)) == [f"{SFW}(lr=0.1)", f"{SFW}(lr=0.2)"]
    assert list_labels(shorten_labels(results).winners) == list_labels(shorten_labels(results.winners)) == [SFW]
    for metric in ("val_loss", None):
        with pytest.raises(ValueError, match="candidates=True"):
            results.plot(metric, x="lr")


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_piped_table_repeats_the_shared_seed(is_terminal, monkeypatch):
    graphs = [{"class": "networkx.erdos_renyi_graph", "params": {"p": p, "seed": "=seed"}} for p in (0.8, 0.9)]
    results = study("SGD", grid={"network.topology": graphs})
    table, headline = io.StringIO(), io.StringIO()
    print_results_table(Console(file=table, force_terminal=is_terminal, width=160), results)
    print_outcome(Console(file=headline, force_terminal=is_terminal, width=160), results)
    assert ("seed per run" in table.getvalue()) != is_terminal
    assert "erdos_renyi_graph(p=0.8)" in headline.getvalue()
    assert "seed per run" not in headline.getvalue()
    assert "seed per run" in results.to_markdown()
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    assert ("seed per run" in repr(results)) != is_terminal


@pytest.mark.parametrize("label", [FULL, SFW])
def test_colors_accept_both_forms_of_a_label(label):
    axes = study(frank_wolfe(), "SGD").plot("val_loss", colors={label: "#123456"})
    plt.close(axes.figure)
    assert {line.get_label(): line.get_color() for line in axes.lines}[SFW] == "#123456"


@pytest.mark.parametrize("within", [["network.topology"], ["network.nodes"], []])
def test_panels_follow_within(within):
    results = study("SGD", grid={"network.topology": ["ring", "star"], "network.nodes": [4, 6, 8]})
    cells = replace(results, within=within).cells
    assert choose_facets(cells, Styles.from_cells(cells), Composition.from_cells(cells)).paths == tuple(within)


FAST = f"{SFW}(lr=1, constraint=L2(radius=10))"


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([frank_wolfe(lr=1)], [frank_wolfe()], [FAST, FULL]),
        ([frank_wolfe(lr=1)], [frank_wolfe(name="tuned")], [FAST, "tuned"]),
        ([frank_wolfe(), {"class": "SGD", "name": f"{SFW} off"}], ["SGD"], [FULL, f"{SFW} off", "SGD"]),
        (
            [frank_wolfe(), frank_wolfe(radius=20)],
            ["SGD"],
            [FULL, FULL.replace("10", "20"), "SGD"],
        ),
        ([frank_wolfe()], [frank_wolfe()], [SFW, f"{SFW} (second)"]),
    ],
)
def test_two_experiments_on_the_same_axes_show_the_parameters_of_both(first, second, expected):
    axes = study(*first).plot("val_loss")
    replace(study(*second), name="second").plot("val_loss", ax=axes)
    plt.close(axes.figure)
    names = ["".join(text.get_text().split()) for text in axes.get_legend().texts]
    assert names == [name.replace(" ", "") for name in expected]
    assert axes.get_legend_handles_labels()[1] == [text.get_text() for text in axes.get_legend().texts]


def test_dots_of_two_experiments_share_the_place_of_their_common_method():
    axes = study(frank_wolfe(), "SGD").plot("val_loss", x="optimizer")
    study(frank_wolfe(), frank_wolfe(lr=1)).plot("val_loss", x="optimizer", ax=axes)
    plt.close(axes.figure)
    assert axes.xaxis.get_major_formatter().places == [FULL, "SGD", FAST]
