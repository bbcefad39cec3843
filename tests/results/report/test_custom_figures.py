"""The figures that a configuration asks for: what is drawn, and what is refused before anything runs."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import matplotlib.figure
import numpy as np
import pytest
from matplotlib.axes import Axes
from matplotlib.lines import Line2D

import gossipsim
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import make_plan
from gossipsim.results import load, report
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.figures.axes import apply_axis_config
from gossipsim.results.report.figures.custom import build_custom_figure
from gossipsim.results.report.style import Styles
from gossipsim.spec.config import Figure
from gossipsim.spec.config.models import Axis
from tests.helpers import config
from tests.results import fake_experiment

NODES = (4, 16, 64)


@pytest.fixture(scope="module")
def experiment(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """On a ring an accuracy of 0.8 takes n rounds, on a complete graph sqrt(n); the loss is 1/round^2."""
    folder = tmp_path_factory.mktemp("workflow") / "exp_0001"
    cells = {
        f"nodes={n}, topology={name}": {"network.nodes": n, "network.topology": f"networkx.{name}_graph"}
        for n in NODES
        for name in ("cycle", "complete")
    }
    fake_experiment.experiment(folder, models=("M",), optimizers=("SGD",), cells=cells, seeds=(0, 1, 2))
    for n in NODES:
        for name, power in (("cycle", 1.0), ("complete", 0.5)):
            for file in folder.glob(f"runs/*/M/SGD/nodes={n}*{name}*/seed_*/history.jsonl"):
                rounds = [0, 1, 2, n**power, 100]
                records = [
                    {"step": k, "round": r, "train_loss": 1 / max(r, 0.5) ** 2, "test_accuracy": 0.9 if k >= 3 else 0.1}
                    for k, r in enumerate(rounds)
                ]
                fake_experiment.write_lines(file, records)
    plan = json.loads((folder / "resolved.json").read_text())
    (folder / "resolved.json").write_text(json.dumps(plan | {"targets": {"test_accuracy": [0.8]}}))
    return folder


def drawn(experiment: Path, **figure: Any) -> matplotlib.figure.Figure:
    results = load(experiment)
    asked = Figure.model_validate({"name": "f", "metric": "train_loss", "over": "round"} | figure)
    found = build_custom_figure(results, asked, Styles.from_cells(results.cells), Composition.from_cells(results.cells))
    assert found is not None
    return found


def points(axes: Axes) -> list[Line2D]:
    """The lines that have markers, without the ends of error bars and published points."""
    return [line for line in axes.lines if line.get_marker() not in ("_", "None") and line.get_fillstyle() == "full"]


def texts(figure: matplotlib.figure.Figure) -> list[str]:
    return [text.get_text() for text in figure.texts]


COST = {"metric": "rounds_to_test_accuracy_0.8", "over": "network.nodes"}


@pytest.mark.slow
def test_a_cost_over_a_swept_number_has_a_fitted_slope_for_each_line(experiment: Path) -> None:
    figure = drawn(experiment, **COST, fit=True, name="Figure 3")
    (axes,) = figure.axes
    assert (axes.get_xscale(), axes.get_yscale()) == ("log", "log")
    assert [list(line.get_xdata()) for line in points(axes)] == [list(NODES)] * 2
    assert [list(line.get_ydata()) for line in points(axes)] == [[4, 16, 64], [2, 4, 8]]
    assert {"cycle_graph: slope 1.00", "complete_graph: slope 0.50", "nodes"} <= set(texts(figure))


@pytest.mark.parametrize(
    ("fit", "text"), [([1, 4], "slope −2.00 from 1 to 4"), ([50, 100], "too few points from 50 to 100")]
)
def test_a_fit_keeps_to_its_range(experiment: Path, fit: list[int], text: str) -> None:
    where = {"network.nodes": 4, "network.topology": "cycle_graph"}
    log = {"scale": "log"}
    figure = drawn(experiment, fit=fit, lines=[{"where": where, "name": "a"}], x=log, y=log)
    assert f"a: {text}" in texts(figure)
    ends = [line.get_xdata()[-1] for line in figure.axes[0].lines[1:]]
    assert ends == pytest.approx([4] if "slope" in text else [])


def test_lines_use_configured_names_colors_and_labels(experiment: Path) -> None:
    lines = [{"where": {"network.topology": "complete_graph"}, "name": "all to all", "colour": "#123456"}]
    axis = {"scale": "linear", "limits": [0, 80], "label": "workers"}
    figure = drawn(experiment, **COST, lines=lines, x=axis, y={"label": "steps"})
    (axes,) = figure.axes
    (line,) = points(axes)
    assert (list(line.get_ydata()), line.get_color()) == ([2, 4, 8], "#123456")
    assert (axes.get_xscale(), axes.get_xlim()) == ("linear", (0, 80))
    assert {"all to all", "workers", "steps"} <= set(texts(figure))
    assert not {"cycle_graph", "complete_graph"} & set(texts(figure))


@pytest.mark.slow
def test_titles_and_notes_appear_only_on_request(experiment: Path) -> None:
    by_graph = partial(drawn, experiment, panels="network.topology")
    plain, bare = by_graph(), by_graph(title="", note="", width=5)
    own = drawn(experiment, name="Figure 4", title="Loss", note="Three seeds each.", width=2.5)
    assert set(texts(plain)) == set(texts(bare))
    assert not any(text == "f" or "seeds" in text for text in texts(plain))
    assert {"Loss", "Three seeds each."} <= set(texts(own))
    assert "Figure 4" not in texts(own)
    assert [figure.get_figwidth() for figure in (plain, bare, own)] == [3.5, 5, 2.5]
    assert plain.get_figheight() < by_graph(title="Loss").get_figheight()


def test_where_includes_optimizers_whose_equal_names_were_numbered(tmp_path: Path) -> None:
    names = ("L2", "L2 #2", "L1")
    cells = {f"nodes={n}": {"network.nodes": n} for n in (4, 8)}
    statuses = {("M", "L2", "nodes=8", 0): "missing", ("M", "L2 #2", "nodes=4", 0): "missing"}  # as if zipped
    fake_experiment.experiment(tmp_path, models=("M",), optimizers=names, cells=cells, seeds=(0,), statuses=statuses)
    lines = [{"where": {"optimizer": "L2"}}]
    assert len(drawn(tmp_path, where={"optimizer": "L2"}).axes[0].lines) == 2
    assert len(drawn(tmp_path, where={"optimizer": "L2 #2"}).axes[0].lines) == 1
    (line,) = points(drawn(tmp_path, over="network.nodes", lines=lines).axes[0])
    assert list(line.get_xdata()) == [4, 8]
    with pytest.warns(UserWarning, match=r"leaves out L2 #2 \(nodes=8\)"):
        drawn(tmp_path, lines=lines)


def test_published_points_may_name_a_line_with_its_path(tmp_path: Path) -> None:
    cells = {f"strategy={name}": {"strategy": f"x.{name}"} for name in ("DGD", "EXTRA")}
    fake_experiment.experiment(tmp_path, models=("M",), optimizers=("SGD",), cells=cells, seeds=(0,))
    figure = drawn(tmp_path, published={"strategy=EXTRA": [[20, 1]]})
    _, extra, ring = figure.axes[0].lines
    assert ring.get_color() == extra.get_color()
    assert {"DGD", "EXTRA", "published"} <= set(texts(figure))


@pytest.mark.parametrize("key", ["colour", "color"])
def test_a_color_may_be_spelled_in_both_ways(key: str) -> None:
    line = {"where": {"strategy": "D2"}, key: "#123456"}
    figure = {"name": "f", "metric": "train_loss", "over": "step", "lines": [line]}
    found = Figure.model_validate(figure)
    assert found.lines[0].colour == "#123456"
    assert Figure.model_validate(found.model_dump(exclude_defaults=True)) == found
    with pytest.raises(ValueError, match="'color' and 'colour' are the same key"):
        Figure.model_validate(figure | {"lines": [line | {"colour": "#123456", "color": "#123456"}]})


def test_published_points_are_rings_in_the_color_of_their_line(experiment: Path) -> None:
    published = {"cycle_graph": [[4, 5.0], [16, 17.0]], "a paper's own": [[64, 3.0]]}
    figure = drawn(experiment, **COST, published=published)
    (axes,) = figure.axes
    rings = [line for line in axes.lines if line.get_fillstyle() == "none"]
    assert [list(ring.get_ydata()) for ring in rings] == [[5, 17], [3]]
    assert rings[0].get_color() == points(axes)[0].get_color() != rings[1].get_color()
    assert {"published", "a paper's own, published"} <= set(texts(figure))


def test_a_reference_has_its_slope_on_the_axes_of_the_figure(experiment: Path) -> None:
    references = [{"slope": -2}, {"slope": -1, "through": [10, 0.5], "name": "O(1/t)"}]
    where = {"network.nodes": 4, "network.topology": "cycle_graph"}
    log = {"scale": "log"}
    figure = drawn(experiment, where=where, x=log, y=log, references=references)
    (axes,) = figure.axes
    curve, two, one = (np.array(line.get_data()) for line in axes.lines)
    assert np.interp(np.log(10), *np.log(one)) == pytest.approx(np.log(0.5))
    for line, slope in ((two, -2), (one, -1)):
        assert np.polyfit(*np.log(line), 1)[0] == pytest.approx(slope)
    on_the_curve = np.interp(np.log(curve[0, 1:]), *np.log(two))
    assert on_the_curve == pytest.approx(np.log(curve[1, 1:])), "it goes through the middle of the first line"
    assert {"slope −2", "O(1/t)"} <= set(texts(figure))


@pytest.mark.parametrize("values", [[], [np.nan], [0.0, -1.0]])
def test_logarithmic_axis_without_visible_values_keeps_its_limits(values: list[float]) -> None:
    axes = matplotlib.figure.Figure().subplots()
    axes.set_ylim(-2, 3)
    apply_axis_config(axes, "y", Axis(scale="log", label="loss"), np.array(values), logarithmic=True)
    assert (axes.get_ylim(), axes.get_ylabel()) == ((-2, 3), "loss")


def test_figure_has_a_panel_per_value(experiment: Path) -> None:
    figure = drawn(experiment, panels="network.topology", y={"limits": [1e-4, 2]})
    assert [len(axes.lines) for axes in figure.axes] == [3, 3]
    assert all(axes.get_ylim() == (1e-4, 2) for axes in figure.axes)
    assert {"cycle_graph", "complete_graph", "nodes=4", "nodes=16", "nodes=64"} <= set(texts(figure))


def test_values_determined_by_the_axis_do_not_split_lines(tmp_path: Path) -> None:
    cells = {f"nodes={n}, steps={10 * n}": {"network.nodes": n, "trainer.params.steps": 10 * n} for n in NODES}
    folder = fake_experiment.experiment(tmp_path / "exp_0001", models=("M",), optimizers=("SGD",), cells=cells)
    (axes,) = drawn(folder, metric="test_accuracy", over="network.nodes").axes
    assert [list(line.get_xdata()) for line in points(axes)] == [list(NODES)]


@pytest.mark.slow
def test_report_shows_custom_figures_and_redraws_them_from_files(tmp_path: Path) -> None:
    table = tmp_path / "figure_1.csv"
    table.write_text("step,measured,theirs\n1,0.5,\n5,0.1,0.2\n")
    asked = {"name": "Figure 1", "metric": "suboptimality", "over": "step", "published": str(table)}
    done = gossipsim.run(config(workflow=str(tmp_path / "wf"), figures=[asked]))
    table.unlink()
    page = report.build(done.directory)
    assert (done.directory / "plots" / "Figure_1.png").is_file()
    assert 'alt="Figure 1"' in page.read_text()
    assert load(done.directory).figures[0].published == {"measured": [[1, 0.5], [5, 0.1]], "theirs": [[5, 0.2]]}


@pytest.mark.slow
def test_figure_plots_a_network_property_against_size(tmp_path: Path) -> None:
    asked = {"name": "slem", "metric": "network.slem", "over": "network.nodes", "x": {"scale": "linear"}}
    done = gossipsim.run(config(workflow=str(tmp_path), grid={"network.nodes": [4, 8, 16]}, figures=[asked]))
    (line,) = points(drawn(done.directory, **asked).axes[0])
    rings = [(1 + 2 * np.cos(2 * np.pi / n)) / 3 for n in (4, 8, 16)]
    assert list(line.get_ydata()) == pytest.approx(rings)


@pytest.mark.slow
@pytest.mark.usefixtures("blank_plots")
def test_figure_of_an_unrecorded_metric_warns(tmp_path: Path) -> None:
    done = gossipsim.run(config(workflow=str(tmp_path), figures=[{"name": "a", "metric": "test_f1", "over": "step"}]))
    with pytest.warns(UserWarning, match="figure 'a' is not drawn: no complete run has test_f1 over step"):
        report.plots(done)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("figure", "message"),
    [
        ({"colour": "red"}, "figures[0].colour: unknown key; allowed: name, title, note, width, metric"),
        ({"over": "network.node"}, "figures[0].over: 'network.node' is neither a counter"),
        ({"fit": [1000, 100]}, "figures[0].fit: must be true, false, or an ascending range"),
        ({"fit": [100]}, "figures[0].fit: must be true, false, or an ascending range"),
        ({"over": "strategy", "fit": True}, "figures[0].fit: needs numbers on the horizontal axis"),
        (
            {"metric": "suboptimalty"},
            "figures[0].metric: no run records 'suboptimalty' (did you mean 'suboptimality'?)",
        ),
        ({"metric": "network.slm"}, "figures[0].metric: networks have no 'network.slm' (did you mean 'network.slem'?)"),
        ({"metric": "rounds_to_distance_1"}, "figures[0].metric: 'rounds_to_distance_1' has one value per run"),
        (COST, "figures[0].metric: 'targets' has no 'rounds_to_test_accuracy_0.8'"),
        ({"panels": "topology"}, "figures[0].panels: 'topology' is neither swept"),
        ({"where": {"strategy": "D2"}}, "figures[0].where: no run matches strategy=D2"),
        ({"lines": [{"where": {"strategy": "D2"}}]}, "figures[0].lines[0].where: no run matches strategy=D2"),
        (
            {"lines": [{"where": {"strategy": "GradientTracking"}}]},
            "figures[0].lines[0].where: strategy=GradientTracking matches 2 cells at the same place of the axis",
        ),
        ({"x": {"limits": [2, 1]}}, "figures[0].x: 'limits' are two numbers, the smaller one first"),
        ({"y": {"scale": "log", "limits": [0, 1]}}, "figures[0].y: a logarithmic axis has 'limits' above zero"),
        ({"published": "nowhere.csv"}, "figures[0].published: there is no file"),
        ({"published": "texts.csv"}, "figures[0].published: texts.csv: expected numbers in column ring"),
        ({"published": "one.csv"}, "figures[0].published: one.csv: expected a column with a heading for each line"),
    ],
)
def test_invalid_figures_are_rejected_before_any_run(
    figure: dict[str, Any], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("texts.csv").write_text("nodes,ring\n4,few\n8,many\n")
    Path("one.csv").write_text("nodes\n4\n8\n")
    asked = {"name": "f", "metric": "suboptimality", "over": "step"} | figure
    strategies = [f"gossipsim.strategies.{name}" for name in ("LocalThenGossip", "GradientTracking")]
    grid = {"network.nodes": [4, 8], "strategy": strategies}
    with pytest.raises(gossipsim.ConfigError) as caught:
        make_plan(Options(config(grid=grid, figures=[asked])))
    (line,) = caught.value.errors
    assert message in line
    assert not list(tmp_path.glob("wf*"))
