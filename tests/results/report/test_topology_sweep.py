"""A sweep of graphs and sizes: the graph is the method, and results can be read over its spectral gap."""

import math
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

from gossipsim.results import load, report
from gossipsim.results.lead import choose_lead
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import choose_facets, list_settings
from gossipsim.results.report.opening import choose_opening
from gossipsim.results.report.page.headline import build_headline
from gossipsim.results.report.page.sections import shares_random_graph
from gossipsim.results.report.style import Styles
from tests.results import fake_experiment


def ring_gap(nodes):
    return 2 / 3 * (1 - math.cos(2 * math.pi / nodes))


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    """Rings and complete graphs of 4 and 8 nodes. Later cells are better, so the size matters more than the graph."""
    folder = tmp_path_factory.mktemp("workflow") / "exp_0001"
    fake_experiment.experiment(folder, models=("M",), optimizers=("SGD",), seeds=range(6))
    return load(fake_experiment.keep_metrics(folder, "test_accuracy"))


def test_graphs_are_the_lines_and_the_subject_of_the_headline(sweep):
    styles, parts = Styles.from_cells(sweep.cells), Composition.from_cells(sweep.cells)
    assert choose_facets(sweep.cells, styles, parts).arrange(sweep.cells)[0] == ["nodes=4", "nodes=8"]
    lead = choose_lead(sweep.cells)
    headline = build_headline(
        sweep.cells, list_settings(sweep.cells, styles, parts), lead, choose_opening(sweep.cells, lead, ())
    )
    assert headline.finding.startswith("complete_graph leads cycle_graph under both conditions, by")
    assert dict(headline.conditions)["nodes=4"].endswith(
        f"gaps of complete_graph and cycle_graph are 1 and {ring_gap(4):.2g}."
    )
    assert [setting for setting, _ in headline.effects] == ["topology", "nodes"]


def test_tables_mark_the_best_graph_of_each_size_and_take_its_properties(sweep):
    lines = sweep.to_markdown(["test_accuracy", "spectral_gap", "max_degree"]).splitlines()
    rows = [line.strip("| ").replace("\\", "").split(" | ") for line in lines[2:6]]
    assert [row[-5:-3] for row in rows if row[-3].startswith("**")] == [
        ["4", "complete_graph"],
        ["8", "complete_graph"],
    ]
    assert [float(row[-2]) for row in rows] == pytest.approx([1, ring_gap(4), 1, ring_gap(8)], abs=1e-3)
    assert [float(row[-1]) for row in rows] == [3, 2, 7, 2]


@pytest.mark.parametrize(("x", "positions"), [("spectral_gap", [ring_gap(8), 1]), ("max_degree", [2, 7])])
def test_final_values_over_a_property(sweep, x, positions):
    axes = sweep.plot("test_accuracy", x=x, ax=Figure().subplots())
    means = [np.mean([run.history[-1]["test_accuracy"] for run in cell.runs]) for cell in sweep.cells[2:]]
    np.testing.assert_allclose(axes.lines[1].get_xydata(), np.transpose([positions, means]))
    assert [text.get_text() for text in axes.get_legend().texts] == [
        "nodes=4",
        "nodes=8",
        "cycle_graph",
        "complete_graph",
    ]


def test_a_diverged_graph_keeps_its_place(sweep):
    runs = [
        replace(run, status="diverged") if run.labels["cell"] == "nodes=8, cycle_graph" else run for run in sweep.runs
    ]
    axes = replace(sweep, runs=runs).plot("test_accuracy", x="spectral_gap", ax=Figure().subplots())
    assert [text.get_text() for text in axes.texts] == ["6/6 diverged"]
    assert axes.collections[-1].get_offsets()[0][0] == pytest.approx(ring_gap(8))


def test_a_random_graph_is_shared_if_all_seeds_have_its_edges(sweep):
    cell = sweep.cells[0]
    runs = [replace(run, summary=run.summary | {"network": {"random": True}}) for run in cell.runs]
    other = replace(runs[0], summary=runs[0].summary | {"graph": {"edges": []}})
    assert [shares_random_graph(replace(cell, runs=each)) for each in (cell.runs, runs, [other, *runs[1:]])] == [
        False,
        True,
        False,
    ]


@pytest.mark.slow
def test_report_opens_with_the_swept_number_and_names_files_that_exist(sweep):
    page = report.build(sweep).read_text()
    top, _, rest = page.partition('class="explorer"')
    assert "final_test_accuracy_vs_nodes.png" in top
    assert "final_test_accuracy_vs_spectral_gap.png" in rest
    links = set(re.findall(r"<code>(plots/[^<]+)</code>", page))
    assert {Path(link).suffix for link in links} == {".pdf"}
    assert [link for link in links if not (sweep.directory / link).is_file()] == []
