"""A line over a number shows where seeds have diverged."""

from itertools import combinations

import pytest
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from gossipsim.results import Results
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.figures.chart import render_chart
from gossipsim.results.report.figures.final_values import chart_final_values
from gossipsim.results.report.style import Styles
from tests.results.report.final_values import METRIC, build_sweep

RATES = {0.01: [0.6, 0.7, 0.8], 0.1: [0.8, None, 0.9], 1.0: [0.5, 0.6, 0.7], 10.0: [None] * 3}


def draw(results: Results, view: str) -> Axes:
    if view == "plot":
        return results.plot(METRIC, x="rate", ax=Figure().subplots())
    if view == "figure":
        return results.plot(figure={"metric": METRIC, "over": "rate"}, ax=Figure().subplots())
    looks = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
    return render_chart(chart_final_values(results.cells, "a.rate", *looks, METRIC)).axes[0]


def read_crosses(axes: Axes) -> list[float]:
    return [marks.get_offsets()[0][0] for marks in axes.collections if not marks.get_in_layout()]


@pytest.mark.parametrize("view", ["plot", "figure", "report"])
def test_diverged_seeds_are_marked_at_their_number(view: str) -> None:
    axes = draw(build_sweep(SGD=RATES), view)
    assert [text.get_text() for text in axes.texts] == ["1/3 diverged", "3/3 diverged"]
    assert axes.texts[0].get_position()[0] == pytest.approx(0.1)
    assert read_crosses(axes) == [0.1, 10]
    (hollow,) = (line for line in axes.lines if line.get_markerfacecolor() == "white")
    assert hollow.get_xydata()[0] == pytest.approx([0.1, 0.85])


@pytest.mark.parametrize("view", ["plot", "figure"])
def test_a_method_that_always_diverges_is_named(view: str) -> None:
    axes = draw(build_sweep(SGD={1: [0.5], 2: [0.6]}, Muon={1: [None], 2: [None]}), view)
    colors = {handle.get_label(): handle.get_color() for handle in axes.get_legend().legend_handles}
    assert [text.get_color() for text in axes.texts] == [colors["Muon"]] * 2


def test_cross_overlaps_the_frame_but_not_the_next_panel() -> None:
    axes = draw(build_sweep(SGD=RATES), "plot")
    cross = axes.collections[-1]
    assert cross.get_clip_on()
    assert list(cross.get_clip_box().intervalx) == pytest.approx(axes.bbox.intervalx)
    assert cross.get_clip_box().y0 < axes.bbox.y0


def test_remarks_of_many_methods_are_summed() -> None:
    axes = draw(build_sweep(**dict.fromkeys("ABCD", RATES)), "plot")
    assert [text.get_text() for text in axes.texts] == ["4/12 diverged", "12/12 diverged"]


def test_remarks_of_two_experiments_do_not_overlap() -> None:
    results = build_sweep(SGD=RATES)
    axes = results.plot(METRIC, x="rate", ax=draw(results, "plot"))
    boxes = [text.get_window_extent() for text in axes.texts]
    assert len(boxes) == 4
    assert not any(first.overlaps(second) for first, second in combinations(boxes, 2))
