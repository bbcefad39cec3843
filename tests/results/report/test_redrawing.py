"""`results.plot` draws the figures of the report, in the user's style. The default LaTeX table has one header."""

import sys
from dataclasses import replace

import matplotlib as mpl
import numpy as np
import pytest
from matplotlib import pyplot
from matplotlib.colors import to_hex
from matplotlib.text import Text

from gossipsim.results import Results, Run
from gossipsim.results.lead import choose_lead
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.figures.chart import render_chart
from gossipsim.results.report.figures.draw import _draw_setup, open_drawings
from gossipsim.results.report.figures.final_values import chart_final_values
from gossipsim.results.report.figures.saving import save_plot
from gossipsim.results.report.opening import choose_opening
from gossipsim.results.report.page.render import _find_plot
from gossipsim.results.report.style import Styles
from gossipsim.results.report.typesetting import write_paper_tables
from tests.results.report.planted import plant_sweep

LR = "optimizer.params.lr"


@pytest.fixture(autouse=True)
def _close_figures():
    yield
    pyplot.close("all")


def read_data(figure):
    """The points of the lines and of the dots in each panel."""
    return [
        [np.round(line.get_xydata(), 9).tolist() for line in axes.lines]
        + [np.round(dots.get_offsets(), 9).tolist() for dots in axes.collections if dots.get_label() != "_ring"]
        for axes in figure.axes
        if axes.has_data()
    ]


def draw_report(results, monkeypatch):
    """Each plot of the report with its data."""
    drawn = []
    for name, module in list(sys.modules.items()):
        if name.startswith("gossipsim.results.report") and vars(module).get("save_plot") is save_plot:
            monkeypatch.setattr(module, "save_plot", lambda figure, plot, _: drawn.append((plot, read_data(figure))))
    with open_drawings(results, None, None) as drawings:
        for drawing in drawings:
            if drawing.func is not _draw_setup:
                list(drawing())
    return drawn


def check_redrawing(results, monkeypatch):
    drawn = draw_report(results, monkeypatch)
    cells = results.winners.cells
    opening = choose_opening(cells, choose_lead(cells, figures=results.figures), results.figures)
    first = _find_plot(opening, [plot for plot, _ in drawn])
    assert read_data(results.plot().figure) == next(data for plot, data in drawn if plot is first)
    for plot, data in drawn:
        assert repr(read_data(eval(f"results.{plot.call}").figure)) == repr(data), plot.call
        pyplot.close("all")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 12, 33], ids=lambda seed: f"{plant_sweep(seed).shape}-{seed}")
def test_plot_redraws_the_figures_of_planted_sweeps(seed, tmp_path, monkeypatch):
    check_redrawing(plant_sweep(seed).build_results(tmp_path, order=0), monkeypatch)


def build_sweep(folder, path=LR, values=(0.1, 0.2, 0.4), **fields):
    """Two strategies over a setting. The accuracy is 0.5 or 0.6, plus a hundredth per value."""
    runs = []
    for k, strategy in enumerate(["gossip", "tracking"]):
        for position, value in enumerate(values):
            swept = {"strategy": strategy, path: value}
            labels = {"task": "T", "model": "M", "optimizer": "SGD", "cell": f"{strategy}, {value}"}
            accuracies = [0.4, 0.45, 0.5 + k / 10 + position / 100]
            history = [{"step": t, "round": t, "bytes_sent": t, "test_accuracy": a} for t, a in enumerate(accuracies)]
            runs.append(
                Run(
                    folder.joinpath("runs", *labels.values(), "seed_0"),
                    labels["cell"],
                    0,
                    labels,
                    swept,
                    "complete",
                    history=history,
                )
            )
    return Results(folder, runs, swept=["strategy", path], **fields)


def read_looks(axes):
    lines = [line for line in axes.lines if not line.get_label().startswith("_")]
    return {line.get_label(): (to_hex(line.get_color()), line.get_marker()) for line in lines}


def test_number_gets_a_line_per_method_which_keeps_its_look_after_where(tmp_path):
    results = build_sweep(tmp_path)
    axes = results.plot("test_accuracy", x="lr")
    (line,) = (line for line in axes.lines if line.get_label() == "tracking")
    assert line.get_xydata() == pytest.approx(np.array([[0.1, 0.6], [0.2, 0.61], [0.4, 0.62]]))
    alone = results.where(strategy="tracking").plot("test_accuracy", x="lr")
    assert list(read_looks(alone).values()) == [read_looks(axes)["tracking"]]
    named = results.plot(figure={"metric": "test_accuracy", "over": "lr"})
    assert line.get_xydata().tolist() in [each.get_xydata().tolist() for each in named.lines]


@pytest.mark.parametrize("values", [(0.1, 9.0), (0.1, 0.2, 9.0)], ids=str)
def test_named_setting_has_a_panel_for_a_value_that_diverges(values, tmp_path):
    results = build_sweep(tmp_path, values=values)
    runs = [replace(run, status="diverged") if run.swept[LR] == 9 else run for run in results.runs]
    panels = replace(results, runs=runs).plot("test_accuracy", x="step", panels="lr").figure.axes
    assert [(axes.get_title(), len(axes.lines)) for axes in panels] == [
        (f"lr={value}", 0 if value == 9 else 2) for value in values
    ]


def test_wrapped_names_take_the_place_of_the_label_only_in_the_report(tmp_path):
    results = build_sweep(tmp_path, "partition", [f"{word} partition, with a name that is long" for word in "ABC"])
    axes = results.plot("test_accuracy", x="partition")
    assert "\n" in axes.get_xticklabels()[0].get_text()
    assert axes.get_xlabel() == "partition"
    looks = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
    figure = render_chart(chart_final_values(results.cells, "partition", *looks, "test_accuracy"))
    assert "partition" not in [text.get_text() for text in figure.findobj(Text)]


def test_plot_follows_the_style_of_the_user(tmp_path):
    results = build_sweep(tmp_path)
    with mpl.rc_context({"font.family": "serif", "font.size": 8, "axes.prop_cycle": mpl.cycler(color=["r", "b"])}):
        axes = results.plot("test_accuracy", x="lr", colors={"gossip": "black"})
    colors = {name: color for name, (color, _) in read_looks(axes).items()}
    assert colors == {"gossip": "#000000", "tracking": "#0000ff"}
    assert (axes.xaxis.label.get_fontfamily(), axes.xaxis.label.get_fontsize()) == (["serif"], 8)
    with pytest.raises(ValueError, match=r"no cell has the label 'gosip'.*gossip"):
        results.plot("test_accuracy", colors={"gosip": "black"})


@pytest.mark.parametrize("targets", [{}, {"test_accuracy": [0.5]}], ids=["plain", "targets"])
def test_default_latex_table_is_one_grid(targets, tmp_path):
    write_paper_tables(build_sweep(tmp_path, "network.topology", ["ring", "star", "torus"], targets=targets))
    text = (tmp_path / "tables/T/M.tex").read_text()
    body = "\n".join(line for line in text.splitlines() if not line.startswith("%"))
    assert [body.count(part) for part in (r"\begin{tabular}", r"\midrule", "gossip", "tracking", "torus")] == [1] * 5
    assert "topology" in body
