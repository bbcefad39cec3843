"""What a reader needs to see: names that differ, tick labels apart from each other, and curves that fill their axes."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
import pytest
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from gossipsim.results import load, report
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.facets import choose_facets
from gossipsim.results.report.figures import draw, final_values
from gossipsim.results.report.figures.axes import scale_horizontally, scale_vertically
from gossipsim.results.report.figures.compose import draw_panels
from gossipsim.results.report.figures.frame import build_legend_handles
from gossipsim.results.report.figures.lines import LineData
from gossipsim.results.report.figures.names import MAX_NAME_LENGTH, shorten_names
from gossipsim.results.report.figures.settings import configure_matplotlib
from gossipsim.results.report.style import Style, Styles
from tests.results import fake_experiment

LONG = "stochastic gradient descent with heavy-ball momentum {}, cosine schedule, no weight decay"


@pytest.mark.parametrize(
    ("names", "told"),
    [
        ([LONG.format(k / 10) for k in range(1, 5)], ["0.1", "0.2", "0.3", "0.4"]),
        ([f"resnet_width_512_depth_3_lr_{k}_momentum_0.9_decay_0.001_cosine_warmup" for k in (1, 2)], ["lr_1", "lr_2"]),
        ([LONG.format("0.1"), LONG.format("0.1 and Nesterov"), "SGD"], ["0.1", "Nesterov", "SGD"]),
        ([f"{'x' * 60}{k}{'y' * 60}" for k in "ab"], ["", "#2"]),
        (["SGD", "Adam"], ["SGD", "Adam"]),
    ],
)
def test_long_names_are_cut_to_where_they_differ(names: list[str], told: list[str]) -> None:
    short = shorten_names(names)
    assert list(short) == names
    assert len(set(short.values())) == len(names)
    assert all(len(text) <= MAX_NAME_LENGTH for text in short.values())
    assert all(part in text for part, text in zip(told, short.values(), strict=True))


def test_legend_keeps_long_names_distinct_even_if_it_shows_only_one(tmp_path: Path) -> None:
    optimizers = tuple(LONG.format(rate) for rate in (0.1, 0.2, 0.3))
    results = load(fake_experiment.experiment(tmp_path / "exp_0001", models=("M",), optimizers=optimizers, seeds=(0,)))
    styles, parts = Styles.from_cells(results.cells), Composition.from_cells(results.cells)

    def legend(cells: list[Any]) -> list[str]:
        return [
            str(handle.get_label()) for handle in build_legend_handles(cells, choose_facets(cells, styles, parts))[0]
        ]

    every = legend(results.cells)
    assert len(set(every)) == 3
    assert legend([cell for cell in results.cells if cell.labels["optimizer"] == optimizers[1]]) == [every[1]]


SWEEP = {f"n={n}, b={b}": {"network.nodes": n, "b": b} for n in (2, 4, 8, 16) for b in (1e-4, 1.25e-4, 1000)}


@pytest.mark.slow
def test_no_tick_label_touches_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In any panel, nor those of the next."""
    panels = []

    def look(figure: Figure, plot: Any, _: Any) -> None:
        panels.append(len(figure.axes))
        found = list(rows(figure))
        assert found
        for row in found:
            for left, right in pairwise(sorted(row, key=lambda box: box.x0)):
                assert left.x1 < right.x0, plot.title

    for module in (draw, final_values):
        monkeypatch.setattr(module, "save_plot", look)
    monkeypatch.setattr(draw, "draw_networks", lambda *_: [])
    monkeypatch.setattr(draw, "collect_placements", lambda _: [])
    report.plots(fake_experiment.experiment(tmp_path / "exp_0001", models=("M",), cells=SWEEP, seeds=(0,)))
    assert max(panels) > 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("x", "lengths"), [("bytes_sent", (1e6, 1e9)), ("bytes_sent", (5e8, 1e9)), ("step", (1e5,)), ("sim_time", (1e4,))]
)
def test_panels_side_by_side_keep_their_labels_apart(x: str, lengths: tuple[float, ...]) -> None:
    figure = Figure(figsize=(3.5, 2))
    curves = [Curve("o", "c", np.linspace(0, length, 12), np.linspace(1, 2, 12), None) for length in lengths]
    with mpl.rc_context():
        configure_matplotlib([])
        for left in (0.6, 2.1):
            scale_horizontally(figure.add_axes((left / 3.5, 0.2, 1.3 / 3.5, 0.7)), curves, x)
        (row,) = rows(figure)
    assert len(row) >= 4
    for one, other in pairwise(sorted(row, key=lambda box: box.x0)):
        assert one.x1 < other.x0


def rows(figure: Figure) -> Iterator[list[Any]]:
    """Where the labels below the panels of each row are, in pixels."""
    renderer = FigureCanvasAgg(figure).get_renderer()
    found: dict[int, list[Any]] = {}
    for axes in figure.axes:
        low, high = axes.get_xlim()
        for label in axes.get_xticklabels():
            if label.get_visible() and label.get_text() and low <= label.get_position()[0] <= high:
                found.setdefault(round(axes.bbox.y0), []).append(label.get_window_extent(renderer))
    yield from found.values()


def accuracy(*values: float) -> Curve:
    return Curve("o", "c", np.arange(float(len(values))), np.array(values), None)


def limits(curves: list[Curve], *, start: bool = False) -> tuple[float, float]:
    axes = Figure().add_subplot()
    scale_horizontally(axes, curves, "epoch")
    scale_vertically(axes, curves, "test_accuracy", bands=False, start=start)
    return axes.get_ylim()


def test_the_untrained_model_does_not_squeeze_the_accuracy() -> None:
    fast, slow = accuracy(0.1, 0.9, 0.94, 0.96), accuracy(0.1, 0.2, 0.5, 0.9)
    low, high = limits([fast])
    assert 0.85 < low < 0.9
    assert 0.96 < high < 0.98
    assert limits([fast], start=True)[0] < 0.1
    assert limits([fast, slow])[0] < 0.1


def test_flat_accuracy_is_not_magnified() -> None:
    low, high = limits([accuracy(0.1, 1.0, 1.0, 0.9999)])
    assert 0.04 < high - low < 0.2
    assert low < 0.9999
    assert high > 1.0


def draw_accuracy(curve: Curve, x: str = "epoch", **options: Any) -> Any:
    axes = Figure().add_subplot()
    lines = [LineData.from_curve("", "", Style("red", "-", "o"), each) for each in (curve, *options.pop("others", ()))]
    draw_panels({axes: lines}, [], "test_accuracy", x, **options)
    return axes


def test_a_short_run_has_no_vertical_line() -> None:
    np.testing.assert_array_equal(draw_accuracy(accuracy(0.1, 0.9, 0.94)).lines[0].get_ydata(), [np.nan, 0.9, 0.94])
    axes = draw_accuracy(accuracy(0.1, 0.9))
    assert axes.get_ylim()[0] < axes.lines[0].get_ydata()[0] == 0.1


def test_limits_leave_out_what_a_log_axis_cannot_show() -> None:
    cheap = accuracy(0.1, 0.95, 0.96)
    axes = draw_accuracy(cheap, "bytes_sent", others=[replace(cheap, x=100 * cheap.x)])
    assert axes.get_xscale() == "log"
    assert axes.get_ylim() == pytest.approx((0.9495, 0.9605))
