import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.figure import Figure
from PIL import Image

from gossipsim.results import Cell, Run, load, report
from gossipsim.results.report import metrics as report_metrics
from gossipsim.results.report.curves import MAX_POINTS, Curve, build_curve, choose_x_axis
from gossipsim.results.report.facets import MAX_LINES
from gossipsim.results.report.figures import draw as figures
from gossipsim.results.report.figures import final_values
from gossipsim.results.report.figures import frame as frames
from gossipsim.results.report.figures import topology as graphs
from gossipsim.results.report.figures.axes import scale_horizontally
from gossipsim.results.report.page.svg import MAX_EDGES, draw_topology
from gossipsim.results.report.style import MARKERS, PALETTE, Styles
from tests.results import fake_experiment


@pytest.fixture(scope="module")
def plots(directory: Path) -> list[Path]:
    return sorted((directory / "plots").rglob("*.png"))


def run(values: list[float], *, status: str = "complete", seed: int = 0, **more: Any) -> Run:
    history = [{"epoch": k, "step": 10 * k, "test_accuracy": value} for k, value in enumerate(values)]
    labels = {"task": "t", "model": "m", "optimizer": more.pop("optimizer", "o"), "cell": more.pop("cell", "c")}
    return Run(Path("x"), "key", seed, labels, {}, status, history=history, **more)


def cell(*runs: Run) -> Cell:
    return Cell(runs[0].labels, {}, list(runs))


def test_every_plot_is_a_png_and_a_pdf_in_its_place(plots: list[Path], directory: Path) -> None:
    names_of_plots = {path.relative_to(directory / "plots").as_posix().removeprefix("digits/") for path in plots}
    assert {
        "partition_nodes=4,_cycle_graph.png",
        "MLP/test_accuracy.png",
        "MLP/train_loss.png",
        "MLP/consensus.png",
        "MLP/test_accuracy_vs_bytes_sent.png",
        "MLP/train_loss_vs_bytes_sent.png",
        "MLP/consensus_vs_bytes_sent.png",
        "MLP/steps/batch_loss.png",
        "MLP/steps/consensus.png",
    } <= names_of_plots
    assert {"topology_cycle_graph,_n=4.png", "topology_complete_graph,_n=8.png"} <= names_of_plots
    assert {"MLP/final_test_accuracy_vs_nodes.png", "MLP/final_test_accuracy_vs_topology.png"} <= names_of_plots
    assert "MLP/final_test_accuracy_vs_optimizer.png" in names_of_plots
    assert "MLP/final_local_test_accuracy_mean_vs_bytes_sent.png" in names_of_plots
    assert len(plots) <= 14 + 2 + 5 + 4 + 5  # the last are the final values of the nodes' models
    for path in plots:
        assert path.stat().st_size > 1000
        assert path.with_suffix(".pdf").read_bytes().startswith(b"%PDF")


@pytest.mark.slow
@pytest.mark.usefixtures("blank_plots")
def test_a_legend_lists_only_what_is_drawn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = fake_experiment.experiment(tmp_path / "exp_0001", models=("MLP",))
    for path in folder.rglob("StochasticFrankWolfe/**/history.jsonl"):
        records = [json.loads(line) | {"fw_gap": 1 / (k + 1)} for k, line in enumerate(path.read_text().splitlines())]
        fake_experiment.write_lines(path, records)
    listed: list[set[str]] = []

    def spy(cells: list[Cell], *arguments: Any, **options: Any) -> Any:
        listed.append({cell.labels["optimizer"] for cell in cells})
        return frames.build_frame(cells, *arguments, **options)

    monkeypatch.setattr("gossipsim.results.report.figures.chart.build_frame", spy)
    drawn = report.plots(folder)
    assert sorted(drawn) == sorted(folder.rglob("*.png"))
    assert "fw_gap.png" in [path.name for path in drawn]
    assert set(map(len, listed)) == {1, 2}  # frames for the gap, and frames with both
    assert {"StochasticFrankWolfe"} in listed


@pytest.mark.parametrize("kind", ["test_accuracy", "final_", "topology_", "partition_"])
def test_plots_carry_key_and_version_but_no_command(plots: list[Path], kind: str) -> None:
    path = next(path for path in plots if path.name.startswith(kind))
    with Image.open(path) as image:
        text = dict(image.text)  # type: ignore[attr-defined]
    assert "ring.json" not in str(text)
    assert text["Key"] == "ab" * 32
    assert text["Software"] == "gossipsim 0.1.0"
    pdf = path.with_suffix(".pdf").read_bytes()
    assert b"/Creator (gossipsim 0.1.0)" in pdf
    assert b"ring.json" not in pdf
    assert b"key=" + b"ab" * 32 in pdf


def test_pdf_fonts_are_ones_that_journals_accept(plots: list[Path]) -> None:
    pdf = next(path for path in plots if path.name == "test_accuracy.png").with_suffix(".pdf").read_bytes()
    assert not re.search(rb"/Subtype /Type3", pdf)
    assert re.search(rb"/FontFile2", pdf)


def test_curve_is_mean_and_std_over_complete_seeds() -> None:
    seeds = [[0.1, 0.5, 0.9], [0.2, 0.6, 0.7], [0.3, 0.1, 0.8]]
    found = build_curve(
        cell(*map(run, seeds), run([0.0, np.nan, 0.0], status="diverged"), run([9.0, 9.0], status="interrupted")),
        "epoch",
        "test_accuracy",
    )
    assert found is not None
    assert found.std is not None
    np.testing.assert_allclose(found.x, [0, 1, 2])
    np.testing.assert_allclose(found.mean, np.mean(seeds, axis=0))
    np.testing.assert_allclose(found.std, np.std(seeds, axis=0, ddof=1))


def test_curve_of_one_seed_has_no_band_and_long_ones_are_thinned() -> None:
    found = build_curve(cell(run(list(np.linspace(0, 1, 5001)))), "step", "test_accuracy")
    assert found is not None
    assert found.std is None
    assert len(found.x) <= MAX_POINTS + 1
    assert (found.x[0], found.x[-1], found.mean[-1]) == (0, 50000, 1)
    assert build_curve(cell(run([0.1, 0.2], status="diverged")), "step", "test_accuracy") is None
    assert build_curve(cell(run([0.1])), "step", "test_accuracy") is None
    assert build_curve(cell(run([0.1, 0.2])), "step", "absent") is None


def timed(times: list[float], losses: list[float]) -> Run:
    one = run(losses)
    one.history[:] = [{**record, "sim_time": time} for record, time in zip(one.history, times, strict=True)]
    return one


def test_curve_interpolates_seeds_at_different_positions() -> None:
    """Two straight lines in time: the mean over what both have covered is the mean of the lines, at every place."""
    slow = timed([0, 3, 6, 9], [1, 0.7, 0.4, 0.1])  # 1 - t/10
    fast = timed([0, 1, 2, 5], [1, 0.8, 0.6, 0.0])  # 1 - t/5
    found = build_curve(cell(slow, fast), "sim_time", "test_accuracy")
    assert found is not None
    assert found.std is not None
    np.testing.assert_allclose(found.x, [0, 1, 2, 3, 5])
    np.testing.assert_allclose(found.mean, 1 - 0.15 * found.x, atol=1e-15)
    np.testing.assert_allclose(found.std, 0.1 * found.x / np.sqrt(2), atol=1e-15)
    by_step = build_curve(cell(slow, fast), "step", "test_accuracy")
    assert by_step is not None
    np.testing.assert_allclose(by_step.mean, [1, 0.75, 0.5, 0.05])


def test_curve_uses_the_last_record_at_a_position() -> None:
    """Bytes do not change between two exchanges."""
    one, other = timed([0, 0, 4, 4], [1, 0.8, 0.5, 0.4]), timed([0, 2, 2, 8], [1, 0.9, 0.6, 0.0])
    found = build_curve(cell(one, other), "sim_time", "test_accuracy")
    assert found is not None
    np.testing.assert_allclose(found.x, [0, 2, 4])
    np.testing.assert_allclose(found.mean, [(0.8 + 1) / 2, (0.6 + 0.6) / 2, (0.4 + 0.4) / 2])


def test_a_single_seed_is_drawn_through_its_records() -> None:
    found = build_curve(cell(timed([0, 0, 4, 4], [1, 0.8, 0.5, 0.4])), "sim_time", "test_accuracy")
    assert found is not None
    np.testing.assert_array_equal(found.x, [0, 0, 4, 4])
    np.testing.assert_array_equal(found.mean, [1, 0.8, 0.5, 0.4])


def test_seeds_that_have_nothing_in_common_have_no_curve() -> None:
    assert build_curve(cell(timed([0, 1], [1, 0]), timed([2, 3], [1, 0])), "sim_time", "test_accuracy") is None


@pytest.mark.slow
@pytest.mark.usefixtures("blank_plots")
def test_curves_against_rounds_bytes_and_simulated_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Against rounds where they are not the steps again, and against time where it is known."""
    folder = fake_experiment.experiment(tmp_path / "exp_0001", models=("MLP",), optimizers=("SGD",))
    fake_experiment.keep_metrics(folder, "consensus", "train_loss", "val_loss", "test_accuracy")
    for module in (figures, final_values, graphs):
        monkeypatch.setattr(module, "save_plot", lambda *_: None)

    def drawn(metric: str) -> set[str]:
        return {path.stem for path in plots if path.parent.name == "MLP" and path.stem.startswith(metric)}

    plots = report.plots(folder)
    assert drawn("consensus") == {"consensus", "consensus_vs_bytes_sent"}
    for path in folder.rglob("nodes=8*/**/history.jsonl"):
        records = [json.loads(line) for line in path.read_text().splitlines()]
        slower = [record | {"round": record["round"] // 4, "sim_time": 0.5 * record["step"]} for record in records]
        fake_experiment.write_lines(path, slower)
    plots = report.plots(folder)
    axes = ("", "_vs_round", "_vs_bytes_sent", "_vs_sim_time")
    assert drawn("consensus") == {f"consensus{axis}" for axis in axes}
    assert drawn("train_loss") == {f"train_loss{axis}" for axis in axes}
    assert drawn("val_loss") == {"val_loss"}


def straight(length: float) -> Curve:
    x = np.array([0.0, 0.25, 0.5, 1.0]) * length
    return Curve("o", "c", x, np.array([1.0, 0.8, 0.5, 0.2]), None)


def test_a_curve_that_ends_long_before_the_others_is_seen() -> None:
    """On a log axis of what it costs; steps stay linear."""
    axes = Figure().add_subplot()
    for x, lengths, scale in (
        ("bytes_sent", (1e4, 1e6), "log"),
        ("bytes_sent", (1e5, 1e6), "linear"),
        ("sim_time", (1.0, 500.0), "log"),
        ("step", (10.0, 500.0), "linear"),
    ):
        scale_horizontally(axes, [straight(length) for length in lengths], x)
        assert axes.get_xscale() == scale
        low, high = axes.get_xlim()
        assert low <= (lengths[0] / 4 if scale == "log" else 0)
        assert high >= lengths[1]
        labels = [text.get_text() for text in axes.get_xticklabels()]
        assert sum(map(bool, labels)) >= 2, (x, labels)


def test_epochs_are_the_axis_only_if_they_differ_between_records() -> None:
    assert choose_x_axis([run([0.1, 0.2])]) == "epoch"
    same = run([0.1, 0.2])
    same.history[1]["epoch"] = 0
    assert choose_x_axis([same]) == "step"


def grid(optimizers: int, topologies: list[str], rests: int) -> Styles:
    cells = {f"{topology}, r{k}": (topology, f"r{k}") for topology in topologies for k in range(rests)}
    return Styles(
        [f"o{k}" for k in range(optimizers)],
        list(cells),
        {cell: topology for cell, (topology, _) in cells.items()},
        {cell: rest for cell, (_, rest) in cells.items()},
    )


def test_styles_give_colors_to_optimizers_dashes_to_topologies_and_markers_to_the_rest() -> None:
    topologies = ["ring", "complete", "mine"]
    styles = grid(7, topologies, 4)
    all_styles = {(o, c): styles(o, c) for o in styles.optimizers for c in styles.cells}
    for part, kept in (("color", lambda o, _: o), ("dash", lambda _, c: c[:-4]), ("marker", lambda _, c: c[-2:])):
        looks: dict[str, set[str]] = {}
        for (optimizer, name), style in all_styles.items():
            looks.setdefault(kept(optimizer, name), set()).add(str(getattr(style, part)))
        assert all(len(found) == 1 for found in looks.values())
        assert len({look for found in looks.values() for look in found}) == len(looks)
    assert [styles(f"o{k}", "ring, r0").color for k in range(7)] == list(PALETTE[:7])


def test_styles_are_distinct_in_a_full_panel() -> None:
    styles = grid(60, ["ring"], 1)
    looks = [styles(name, "ring, r0") for name in styles.optimizers]
    assert len({look.color for look in looks[: len(PALETTE)]}) == len(PALETTE)
    assert len({(look.color, look.marker) for look in looks}) == 60 > MAX_LINES


def test_colors_show_swept_values_with_a_single_optimizer() -> None:
    assert len({styles.color for styles in [Styles(["o"], ["a", "b"])("o", c) for c in "ab"]}) == 2
    rests = grid(1, ["ring", "star"], 5)
    assert len({rests("o0", f"ring, r{k}").color for k in range(5)}) == 5
    assert rests("o0", "ring, r3").color == rests("o0", "star, r3").color
    alone = grid(1, ["ring", "star"], 1)
    looks = [alone("o0", f"{topology}, r0") for topology in ("ring", "star")]
    assert all(getattr(looks[0], part) != getattr(looks[1], part) for part in ("color", "dash", "marker"))


def test_markers_show_optimizers_if_nothing_else_varies() -> None:
    styles = grid(3, ["ring", "star"], 1)
    assert len({styles(f"o{k}", "ring, r0").marker for k in range(3)}) == 3


def test_well_known_names_look_the_same_in_two_experiments(tmp_path: Path) -> None:
    def styles(number: int, optimizers: tuple[str, ...], topologies: tuple[str, ...]) -> Styles:
        cells = {name: {"network.topology": f"networkx.{name}"} for name in topologies}
        folder = tmp_path / f"exp_{number:04d}"
        fake_experiment.experiment(folder, models=("M",), optimizers=optimizers, cells=cells, seeds=(0,))
        return Styles.from_cells(load(folder).cells)

    one = styles(1, ("SGD", "Mine", "Muon"), ("path_graph", "cycle_graph", "complete_graph"))
    other = styles(2, ("Muon", "Adam", "SGD"), ("complete_graph", "mine", "cycle_graph"))
    assert one("SGD", "cycle_graph").color == other("SGD", "mine").color == PALETTE[0]
    assert one("Muon", "cycle_graph").color == other("Muon", "mine").color
    assert len({one(name, "cycle_graph").color for name in one.optimizers}) == 3
    for graph in ("cycle_graph", "complete_graph"):
        assert one("SGD", graph).dash == other("SGD", graph).dash
    assert len({str(other("SGD", graph).dash) for graph in other.cells}) == 3
    alone = styles(3, ("SGD",), ("complete_graph",))
    assert alone("SGD", "complete_graph").dash == "-"


def test_styles_convert_to_plotly() -> None:
    styles = grid(1, ["ring", "complete"], len(MARKERS))
    assert styles("o0", "ring, r0").plotly_dash == "solid"
    assert styles("o0", "complete, r0").plotly_dash == "10px,3px"
    assert len({styles("o0", f"ring, r{k}").plotly_symbol for k in range(len(MARKERS))}) == len(MARKERS)


def test_curve_metrics_are_limited_and_ordered() -> None:
    recorded = ["epoch", "train_loss", "test_accuracy", "local_test_accuracy_worst", "local_val_loss_mean", "my_f1"]
    assert report_metrics.select_curve_metrics(recorded, ["epoch"], 14) == [
        "test_accuracy",
        "train_loss",
        "local_test_accuracy_worst",
        "my_f1",
    ]
    assert len(report_metrics.select_curve_metrics([f"m{k}" for k in range(99)], [], 14)) == 14


@pytest.mark.slow
def test_single_node_and_constant_runs_are_drawn(tmp_path: Path) -> None:
    directory = fake_experiment.experiment(
        tmp_path / "exp_0001", models=("M",), optimizers=("SGD",), cells={"": {"network.nodes": 1}}, seeds=(0,)
    )
    for path in directory.rglob("history.jsonl"):
        records = [
            {
                "epoch": k,
                "step": k,
                "round": 0,
                "train_loss": 0.5,
                "consensus": 0.0,
                "bytes_sent": 0,
                "test_loss": -0.1 * k,
            }
            for k in range(4)
        ]
        fake_experiment.write_lines(path, records)
    drawn = {path.name for path in report.plots(directory)}
    assert {"train_loss.png", "test_loss.png"} <= drawn
    assert not drawn & {"train_loss_vs_round.png", "train_loss_vs_bytes_sent.png"}


@pytest.fixture
def drawn(monkeypatch: pytest.MonkeyPatch) -> dict[str, Figure]:
    """The plots of the tests below by their names; none is written."""
    found: dict[str, Figure] = {}
    for module in (figures, final_values, graphs):
        monkeypatch.setattr(module, "save_plot", lambda figure, plot, _: found.update({plot.png.name: figure}))
    return found


def points_of(figure: Figure) -> int:
    """How many means are drawn, each with a marker of its own."""
    lines = [line for axes in figure.axes for line in axes.lines if line.get_marker() in MARKERS]
    return sum(len(np.atleast_1d(line.get_xdata())) for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("numeric", [True, False])
def test_plots_show_every_cell(numeric: bool, tmp_path: Path, drawn: dict[str, Figure]) -> None:
    """The worst as well as the best: 48 cells of 3 strategies, 8 values and 2 optimizers."""
    strategies = ("a.Slow", "a.Fast", "a.Middling")
    values = [k if numeric else f"v{k}" for k in range(1, 9)]
    cells = {f"{s}, {v}": {"strategy": s, "task.params.v": v} for s in strategies for v in values}
    folder = fake_experiment.experiment(tmp_path / "exp_0001", models=("M",), cells=cells, seeds=(0,))
    report.plots(fake_experiment.keep_metrics(folder, "test_accuracy"))
    assert points_of(drawn["final_test_accuracy_vs_v.png"]) == points_of(drawn["final_test_accuracy_vs_strategy.png"])
    assert points_of(drawn["final_test_accuracy_vs_v.png"]) == 48
    assert sum(len(axes.lines) for axes in drawn["test_accuracy.png"].axes) == 48


@pytest.mark.slow
def test_excess_lines_are_dropped_in_config_order_and_listed(tmp_path: Path, drawn: dict[str, Figure]) -> None:
    """Later cells are better in the synthetic results, and left out all the same."""
    cells = {f"alpha={k}": {"alpha": k} for k in range(MAX_LINES + 3)}
    folder = fake_experiment.experiment(tmp_path / "e", models=("M",), optimizers=("O",), cells=cells, seeds=(0,))
    results = load(fake_experiment.keep_metrics(folder, "test_accuracy"))
    note = figures.draw_plots(results, report.Provenance.of(results))[0].note
    assert "last 3 lines in the order of the configuration (alpha=48; alpha=49; alpha=50)" in note
    (axes,) = drawn["test_accuracy.png"].axes
    assert len(axes.lines) == MAX_LINES
    assert points_of(drawn["final_test_accuracy_vs_alpha.png"]) == MAX_LINES + 3, "one line of them all"


@pytest.mark.slow
def test_legends_keep_config_order_if_the_first_runs_failed(tmp_path: Path, drawn: dict[str, Figure]) -> None:
    statuses = {("M", "Adam", f"nodes={nodes}, cycle_graph", 0): "failed" for nodes in (4, 8)}
    options: dict[str, Any] = {"models": ("M",), "optimizers": ("Adam", "SGD"), "seeds": (0,), "statuses": statuses}
    report.plots(fake_experiment.experiment(tmp_path / "exp_0001", **options))
    for name in ("test_accuracy.png", "final_test_accuracy_vs_nodes.png"):
        texts = [text.get_text().partition(",")[0] for text in drawn[name].texts]
        assert texts.index("Adam") < texts.index("SGD"), name
        assert texts.index("cycle_graph") < texts.index("complete_graph"), name


@pytest.mark.slow
def test_cells_without_a_metric_are_left_out_of_that_plot_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first cell failed, the second was never evaluated, one node always agrees, an accuracy is undefined."""
    cells = {f"nodes={n}": {"network.nodes": n} for n in (2, 3, 1, 4, 8)}
    statuses = {("M", "SGD", "nodes=2", 0): "failed"}
    options: dict[str, Any] = {"models": ("M",), "optimizers": ("SGD",), "seeds": (0,), "statuses": statuses}
    folder = fake_experiment.experiment(tmp_path / "exp_0001", cells=cells, **options)
    for nodes, own in {3: None, 1: {"consensus": 0.0}, 4: {"test_accuracy": None}, 8: {"suboptimality": 0.1}}.items():
        (file,) = folder.glob(f"runs/*/M/SGD/nodes={nodes}/seed_0/history.jsonl")
        steps = [{"step": k, "epoch": k, "test_accuracy": 0.1 * k, "consensus": 10.0**-k} for k in range(4)]
        fake_experiment.write_lines(file, [] if own is None else [*steps[:3], steps[3] | own])
        if nodes == 1:
            fake_experiment.write_lines(file, [step | {"consensus": 0.0} for step in steps])
    seen: dict[str, list[list[float]]] = {}

    def look(figure: Figure, plot: Any, _: Any) -> None:
        figure.canvas.draw()
        lines = [line for axes in figure.axes for line in axes.lines if line.get_marker() in MARKERS]
        if plot.section != "steps":
            seen[plot.png.name] = [list(np.asarray(line.get_xdata(), dtype=float)) for line in lines]

    for module in (figures, final_values, graphs):
        monkeypatch.setattr(module, "save_plot", look)
    report.plots(folder)
    assert [len(x) for x in seen["consensus.png"]] == [4, 4, 4]
    assert [len(x) for x in seen["test_accuracy.png"]] == [4, 3, 4]
    assert seen["final_test_accuracy_vs_nodes.png"] == [[1, 8]]


def test_topology_drawing() -> None:
    drawing = draw_topology(3, [[0, 1], [1, 0], [1, 2]], directed=True)
    assert drawing is not None
    assert drawing.count("<circle") == 3
    assert drawing.split('class="heads"')[1].count("Z") == 1
    assert draw_topology(1, [], directed=False) is not None
    assert draw_topology(200, [[0, 1]] * (MAX_EDGES + 1), directed=False) is None
