"""The `own_` metrics cover all honest nodes, and the `local_` metrics say if they cover a sample."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure
from rich.console import Console
from torch import from_numpy, nn
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.experiments.execution.progress import format_main_metric
from gossipsim.results.cells import describe_node_sample
from gossipsim.results.report.tables import build_cell_table, build_pivot_table
from gossipsim.results.report.typesetting import format_latex, format_markdown
from tests.experiments.execution.summary import print_summary
from tests.trainers.clients import make_clients, make_model, measure, train

LOCAL = "local_test_accuracy_mean"
OWN = "own_test_accuracy_mean"


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sample_nodes(count):
    return {"trainer.params.local_eval": count}


def measure_own(run, nodes):
    model, rows, tests = make_model(), run.parameters(), make_clients(run.summary["nodes"], seed=2)
    values = []
    for node in nodes:
        nn.utils.vector_to_parameters(from_numpy(rows[node]), model.parameters())
        values.append(measure(model, tests[node]))
    return np.array(values).T


@pytest.mark.slow
@pytest.mark.parametrize(("processes", "engine"), [(1, "loop"), (2, "fast")])
def test_own_metrics_cover_more_than_32_nodes(processes, engine):
    (run,) = train(35, personal=["2.*"], processes=processes, engine=engine)[0].runs
    losses, accuracies = measure_own(run, range(35))
    assert run.last["own_test_loss_mean"] == pytest.approx(losses.mean(), rel=1e-12)
    assert run.last["own_test_loss_worst"] == pytest.approx(losses.max(), rel=1e-12)
    assert run.last[OWN] == pytest.approx(accuracies.mean())
    assert run.frames()[-1]["own_test_loss"] == pytest.approx(losses, rel=1e-5)
    assert run.summary["evaluated_nodes"] == {"local": 35, "own": 35}


@pytest.mark.parametrize("processes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_own_metrics_cover_the_honest_nodes_whatever_the_sample(processes):
    """With three processes, two of them host no node of the sample."""
    byzantine = {"nodes": [1], "attack": "sign_flip"}
    (run,) = train(6, byzantine=byzantine, overrides=sample_nodes(1), processes=processes)[0].runs
    losses, _ = measure_own(run, [0, 2, 3, 4, 5])
    assert run.last["own_test_loss_mean"] == pytest.approx(losses.mean(), rel=1e-12)
    assert describe_node_sample(LOCAL, [run]) == "1 of 5 nodes"
    assert describe_node_sample(OWN, [run]) == ""


@pytest.mark.slow
def test_tables_and_plots_name_the_sample():
    results = gs.load(train(5, personal=["2.*"], overrides=sample_nodes(2))[0].directory)
    assert results.overview()[0][1:3] == [OWN, f"{LOCAL} (2 of 5 nodes)"]
    label = "test accuracy, mean of 2 of 5 nodes"
    table = build_cell_table(results.cells, [OWN, LOCAL])
    assert table.columns == ["test accuracy, own data, mean of nodes", label]
    pivot = build_pivot_table(results.cells, ["optimizer"], "model", LOCAL)
    assert all(label in typeset(one) for typeset in (format_latex, format_markdown) for one in (table, pivot))
    assert results.plot(LOCAL, ax=Figure().add_subplot()).get_ylabel() == label
    assert f"last_{LOCAL}" in results.columns
    assert format_main_metric({"test_accuracy": 0.1, LOCAL: 0.5, "personal_spread": 1.0}, results.runs[0].spec) == (
        f"{LOCAL} 0.5 (2 of 5 nodes)"
    )


@pytest.mark.slow
def test_a_sample_is_named_for_mixed_sizes_and_for_runs_without_the_field():
    (run,) = train(4, overrides=sample_nodes(2))[0].runs
    (whole,) = train(4)[0].runs
    assert describe_node_sample(LOCAL, [whole]) == ""
    assert describe_node_sample(LOCAL, [whole, run]) == "as few as 2 of 4 nodes"
    assert describe_node_sample(f"rounds_to_{LOCAL}_0.9", [run]) == "2 of 4 nodes"
    assert describe_node_sample("test_accuracy", [run]) == ""
    stored = replace(run, summary={name: value for name, value in run.summary.items() if name != "evaluated_nodes"})
    assert describe_node_sample(OWN, [stored]) == "2 of 4 nodes"


@pytest.mark.slow
@pytest.mark.usefixtures("blank_plots")
def test_commands_and_the_report_name_the_sample(capsys):
    overrides = sample_nodes(2) | {"targets": {LOCAL: [0.01]}}
    results, _ = train(5, personal=["2.*"], overrides=overrides)
    print_summary(Console(width=200), results)
    assert "test accuracy, nodes' models (2 of 5 nodes)" in capsys.readouterr().out
    folder = str(results.directory)
    compared = CliRunner().invoke(app, ["compare", folder, folder, "--metric", LOCAL])
    assert f"{LOCAL} (2 of 5 nodes), last value" in compared.output
    assert CliRunner().invoke(app, ["report", folder]).exit_code == 0
    page = (results.directory / "report.html").read_text()
    assert "test accuracy, worst of 2 of 5 nodes" in page
    assert "rounds to test accuracy 0.01, mean of 2 of 5 nodes" in page
    assert "test accuracy, nodes&#39; models" not in page
