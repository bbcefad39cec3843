"""Curves, tables and targets over sample gradients, oracle calls, bits and seconds."""

from __future__ import annotations

import numpy as np
import pytest
from matplotlib.figure import Figure

import gossipsim
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import list_extra_axes
from gossipsim.results.report.figures.custom import build_custom_figure
from gossipsim.results.report.style import Styles
from gossipsim.results.report.tables import build_cell_table, build_report_table
from gossipsim.results.targets import get_target_costs
from gossipsim.spec.config import Figure as FigureConfig
from tests import helpers

BALL = helpers.spec("gossipsim.optim.constraints.L1", radius=0.5)
FRANK_WOLFE = helpers.spec("gossipsim.optim.FrankWolfe", constraint=BALL, step_size="1/t^0.75")
PROJECTED = helpers.spec("gossipsim.optim.ProjectedSGD", constraint=BALL, lr=0.05)
STRATEGIES = ["DeFW", "DGD", "GradientTracking", "AllReduce", "DSGD"]


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    zipped = {"strategy": [f"gossipsim.strategies.{name}" for name in STRATEGIES]}
    zipped["optimizer"] = [FRANK_WOLFE] * 4 + [PROJECTED]
    figures = [{"name": "gap", "metric": "fw_gap", "over": "seconds", "best_so_far": True}]
    config = helpers.config(zip=zipped, targets={"relative_fw_gap": 0.9}, figures=figures)
    config["trainer"]["params"]["steps"] = 12
    return gossipsim.run(config, workflow=tmp_path_factory.mktemp("axes"))


def plot(results, x, **options):
    return results.plot("fw_gap", x=x, ax=Figure().subplots(), **options)


def compose(results, **settings):
    figure = FigureConfig(**{"name": "gap", "metric": "fw_gap"} | settings)
    return build_custom_figure(
        results, figure, Styles.from_cells(results.cells), Composition.from_cells(results.cells), captioned=True
    )


@pytest.mark.slow
def test_zipped_methods_have_short_names_and_colors_of_their_own(results):
    lines = plot(results, "sample_gradients").lines
    assert [line.get_label() for line in lines] == STRATEGIES
    assert len({line.get_color() for line in lines}) == len({line.get_marker() for line in lines}) == 5
    assert len({line.get_color() for line in compose(results, over="step").axes[0].lines}) == 5


@pytest.mark.slow
def test_bits_and_seconds_are_derived_from_the_files(results):
    run = results.runs[0]
    assert list(plot(results, "bits").lines[0].get_xdata()) == [8 * record["bytes_sent"] for record in run.history]
    assert list(plot(results, "seconds").lines[0].get_xdata()) == [record["train_seconds"] for record in run.timing]
    row = build_cell_table(results.cells, ["bits"], rank_by="").rows[0]
    assert row.numbers[0].summary.mean == 8 * run.last["bytes_sent"]
    assert "bits_sent" not in run.last


@pytest.mark.slow
def test_method_without_the_counter_is_named(results):
    with pytest.warns(UserWarning, match=r"DSGD \(no LMO calls\)"):
        axes = plot(results, "lmo_calls")
    assert len(axes.lines) == 4
    assert axes.get_legend().get_texts()[-1].get_text() == "DSGD (no LMO calls)"
    texts = " ".join(text.get_text() for text in compose(results, over="lmo_calls").texts).replace("\n", " ")
    assert "Not shown (no LMO calls): DSGD." in texts
    with pytest.raises(ValueError, match="did you mean 'lmo_calls'"):
        plot(results, "lmo_call")


@pytest.mark.slow
def test_run_stored_without_the_counter_is_named(results):
    stored = gossipsim.load(results.directory)
    for record in stored.runs[0].history:
        del record["sample_gradients"]
    with pytest.warns(UserWarning, match=r"DeFW \(sample gradients not recorded\)"):
        plot(stored, "sample_gradients")
    assert "sample_gradients" not in list_extra_axes(stored.runs, "step")


@pytest.mark.slow
def test_best_so_far_is_the_running_minimum(results):
    gaps = [record["fw_gap"] for record in results.runs[0].history]
    best = list(np.minimum.accumulate(gaps))
    assert best != gaps
    assert list(plot(results, "step", best_so_far=True).lines[0].get_ydata()) == best
    assert list(compose(results, over="bits", best_so_far=True).axes[0].lines[0].get_ydata()) == best


@pytest.mark.slow
def test_targets_have_all_costs_but_files_have_no_real_seconds(results):
    run, row = results.runs[0], results.table()[0]
    index = next(k for k, record in enumerate(run.history) if record["fw_gap"] <= 0.9 * run.history[0]["fw_gap"])
    for name in ("sample_gradients", "lmo_calls", "projections"):
        assert row[f"{name}_to_relative_fw_gap_0.9"] == run.history[index][name]
    assert row["bits_to_relative_fw_gap_0.9"] == 8 * run.history[index]["bytes_sent"]
    name = "seconds_to_relative_fw_gap_0.9"
    assert get_target_costs(run, results.targets)[name] == run.timing[index]["train_seconds"]
    assert name not in row


def test_tables_show_the_gap_and_the_worst_node(results):
    assert {"feasibility_worst", "sample_gradients", "projections"} <= {*build_report_table(results.cells).metrics}
    assert "fw_gap" not in results.overview()[0]
    without_optimum = gossipsim.load(results.directory)
    for record in (record for run in without_optimum.runs for record in run.history):
        del record["suboptimality"]
    assert "fw_gap" in without_optimum.overview()[0]


def test_wide_title_stays_inside_the_figure(results):
    figure = compose(results, over="step", title="WIDE MMM " * 5)
    (title,) = (text for text in figure.texts if text.get_text().startswith("WIDE"))
    assert title.get_window_extent().x1 <= figure.bbox.x1
