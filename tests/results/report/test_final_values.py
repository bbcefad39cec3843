"""The figure of final values: a dot per seed, the mean and its standard deviation."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from scipy import stats

from gossipsim.results import Results
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import Facets
from gossipsim.results.report.figures.custom import build_custom_figure
from gossipsim.results.report.figures.dots import build_strips, merge_sparse_panels
from gossipsim.results.report.style import Styles
from gossipsim.spec import config
from tests.results.report.final_values import build_results, read_dots

VALUES = {
    ("SGD", "gossip"): [0.961, 0.963, 0.958, 0.960],
    ("Muon", "gossip"): [0.951, 0.957, 0.944, 0.955],
    ("SGD", "tracking"): [0.962, 0.966, 0.963, 0.964],
    ("Muon", "tracking"): [0.971, 0.973, 0.972, 0.970],
}


def plot(values: Mapping[tuple[str, str], Sequence[float | None]], x: str = "strategy") -> Axes:
    return build_results(values).plot("test_accuracy", x=x, ax=Figure().subplots())


@pytest.mark.parametrize(("x", "index"), [("optimizer", 0), ("strategy", 1)])
def test_plot_shows_seeds_means_and_deviations(x: str, index: int) -> None:
    axes = plot(VALUES, x)
    assert read_dots(axes) == [(key[index], values) for key, values in VALUES.items()]
    assert {text.get_text() for text in axes.get_legend().texts} == {key[1 - index] for key in VALUES}
    for bar, mean, values in zip(axes.collections, axes.lines[1::2], VALUES.values(), strict=True):
        assert mean.get_ydata() == pytest.approx([np.mean(values)])
        assert bar.get_segments()[0][:, 1] == pytest.approx(np.mean(values) + stats.tstd(values) * np.array([-1, 1]))
    assert axes.get_ylim() == pytest.approx((0.943, 0.975), abs=0.001)


def test_lost_seeds_are_stated_at_their_cell() -> None:
    axes = plot(VALUES | {("SGD", "gossip"): [0.96, None, 0.95, 0.97], ("SGD", "wild"): [None] * 4})
    remarks = {text.get_text(): round(text.get_position()[0]) for text in axes.texts}
    assert remarks == {"1/4 diverged": 0, "4/4 diverged": 2}
    hollow = [line.get_ydata()[0] for line in axes.lines if line.get_markerfacecolor() == "white"]
    assert hollow == pytest.approx([0.96])


def test_a_seed_at_chance_is_stated_and_does_not_flatten_the_axis() -> None:
    axes = plot(VALUES | {("SGD", "gossip"): [0.96, 0.11, 0.95, 0.97]})
    assert axes.get_ylim()[0] > 0.93
    assert [text.get_text() for text in axes.texts] == ["1 seed ≤ 0.11"]


def test_swept_numbers_are_sorted_and_a_counter_keeps_its_name() -> None:
    runs = build_results(VALUES).runs
    runs = [replace(run, swept={"a.step": 16 if "gossip" in run.labels["cell"] else 4}) for run in runs]
    results = Results(Path(), runs, swept=["a.step"])
    axes = results.plot("test_accuracy", x="a.step", ax=Figure().subplots())
    (line,) = (line for line in axes.lines if line.get_label() == "SGD")
    assert list(line.get_xdata()) == [4, 16]
    assert line.get_ydata()[0] == pytest.approx(np.mean(VALUES["SGD", "tracking"]))
    assert list(results.plot("test_accuracy", x="step", ax=Figure().subplots()).lines[0].get_xdata()) == [0, 9]


def test_plot_refuses_what_it_cannot_draw() -> None:
    with pytest.raises(ValueError, match="did you mean 'strategy'"):
        plot(VALUES, "stratgy")
    with pytest.raises(ValueError, match="no complete run"):
        plot({("SGD", "wild"): [None]})
    with pytest.raises(ValueError, match="best_so_far needs a counter"):
        build_results(VALUES).plot("test_accuracy", x="strategy", best_so_far=True)


def test_figures_can_ask_for_final_values() -> None:
    results = build_results(VALUES)
    figure = config.Figure(name="f", metric="test_accuracy", over="strategy", panels="optimizer")
    image = build_custom_figure(
        results, figure, Styles.from_cells(results.cells), Composition.from_cells(results.cells)
    )
    assert read_dots(image.axes[1]) == [(name, VALUES["Muon", name]) for name in ("gossip", "tracking")]


@pytest.mark.slow
def test_report_opens_with_the_final_values(directory: Path) -> None:
    summary = (directory / "report.html").read_text().partition('id="section-0"')[2].partition("<h3>All metrics")[0]
    assert 'final_local_test_accuracy_mean_vs_nodes.png">PNG' in summary


def test_remarks_cover_neither_data_nor_each_other() -> None:
    axes = plot(VALUES | {("SGD", "gossip"): [0.96, 0.11, None, 0.97], ("Muon", "gossip"): [0.944, None, 0.95, 0.96]})
    renderer = FigureCanvasAgg(axes.figure).get_renderer()
    boxes = [text.get_window_extent(renderer) for text in axes.texts]
    lowest = np.nanmin([y for line in axes.lines for y in line.get_ydata()])
    assert len(boxes) == 3
    assert max(box.y1 for box in boxes) < axes.transData.transform((0, lowest))[1]
    assert not any(first.overlaps(second) for first, second in combinations(boxes, 2))


def test_combinations_that_were_not_run_take_no_place() -> None:
    results = build_results({key: values for key, values in VALUES.items() if key != ("Muon", "tracking")})
    facets = Facets(Styles.from_cells(results.cells), ("optimizer",), (lambda cell: cell.labels["optimizer"],))
    strips = build_strips(results.cells, "strategy", facets, Composition.from_cells(results.cells), lambda run: 1.0)
    strips, facets = merge_sparse_panels(strips, facets)
    assert [strip.place for strip in strips] == ["gossip, SGD", "gossip, Muon", "tracking, SGD"]
    assert facets.arrange(results.cells) == ([""], 1)
