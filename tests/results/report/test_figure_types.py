"""Panels, guides, final values and node colors: what the further kinds of figures show."""

import json
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.figure import Figure

from gossipsim.results import Results, load
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import Curve, build_curve, list_extra_axes
from gossipsim.results.report.facets import Facets, choose_facets
from gossipsim.results.report.figures.axes import scale_vertically
from gossipsim.results.report.figures.final_values import build_series
from gossipsim.results.report.figures.frame import build_legend_handles
from gossipsim.results.report.figures.lines import group_lines, position_cells
from gossipsim.results.report.figures.theory import build_guides
from gossipsim.results.report.figures.topology import choose_node_colors, group_networks
from gossipsim.results.report.style import Styles
from tests.results import fake_experiment

TOPOLOGIES = ("cycle_graph", "complete_graph", "star_graph")
CELLS = {
    f"{topology}, alpha={alpha}": {"network.topology": f"networkx.{topology}", "alpha": alpha}
    for topology in TOPOLOGIES
    for alpha in (0.1, 1, 10)
}


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    folder = tmp_path_factory.mktemp("kinds") / "exp_0001"
    return load(fake_experiment.experiment(folder, models=("M",), cells=CELLS, seeds=(0, 1, 2)))


def lay_out(tmp_path: Path, cells: dict[str, dict[str, Any]]) -> tuple[Any, ...]:
    """Titles of the panels, their columns, and the legend."""
    results = load(
        fake_experiment.experiment(tmp_path / "e", models=("M",), optimizers=("SGD",), cells=cells, seeds=(0,))
    )
    facets = choose_facets(results.cells, Styles.from_cells(results.cells), Composition.from_cells(results.cells))
    legend = [handle.get_label() for block in build_legend_handles(results.cells, facets) for handle in block]
    return *facets.arrange(results.cells), legend


def sweep(combine: Any, **values: list[Any]) -> dict[str, dict[str, Any]]:
    paths = [name.replace("__", ".") for name in values]
    return {str(row): dict(zip(paths, row, strict=True)) for row in combine(*values.values())}


GRAPHS, METHODS = ["x.ring", "x.star"], ["x.DGD", "x.EXTRA"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (sweep(product, strategy=METHODS), ([""], 1, ["DGD", "EXTRA"])),
        (sweep(product, strategy=METHODS, network__topology=GRAPHS), (["ring", "star"], 2, ["DGD", "EXTRA"])),
        (sweep(product, strategy=METHODS, a=[1, 2, 3]), (["a=1", "a=2", "a=3"], 3, ["DGD", "EXTRA"])),
        (sweep(product, a=[1, 2, 3], b=["on", "off"]), (["b=on", "b=off"], 2, ["a=1", "a=2", "a=3"])),
        (sweep(zip, strategy=METHODS, a=[1, 2]), ([""], 1, ["DGD, a=1", "EXTRA, a=2"])),
        (
            sweep(zip, strategy=METHODS, partition=METHODS[::-1]),
            ([""], 1, ["strategy=DGD, partition=EXTRA", "strategy=EXTRA, partition=DGD"]),
        ),
        (
            sweep(product, strategy=METHODS, a=[1, 2], network__topology=GRAPHS),
            (["ring, a=1", "star, a=1", "ring, a=2", "star, a=2"], 2, ["DGD", "EXTRA"]),
        ),
    ],
)
def test_conditions_form_panels_and_methods_lines(cells: Any, expected: Any, tmp_path: Path) -> None:
    assert lay_out(tmp_path, cells) == expected


@pytest.mark.slow
def test_legend_has_a_block_for_colors_dashes_and_markers(results: Results) -> None:
    blocks = build_legend_handles(results.cells, Facets(Styles.from_cells(results.cells)))
    assert [[handle.get_label() for handle in block] for block in blocks] == [
        ["SGD", "StochasticFrankWolfe"],
        list(TOPOLOGIES),
        ["alpha=0.1", "alpha=1", "alpha=10"],
    ]


@pytest.mark.slow
def test_the_guide_shrinks_by_slem_squared_per_round(results: Results) -> None:
    cell = next(cell for cell in results.cells if cell.labels["cell"].startswith("cycle"))
    for axis in ("epoch", "step"):
        line = build_curve(cell, axis, "consensus")
        assert line is not None
        [guide] = build_guides([(cell, line)], axis, Styles.from_cells(results.cells).topology, lowest=1e-30)
        slem = cell.runs[0].summary["network"]["slem"]
        per_round = (
            np.diff(np.log(guide.y)) / np.diff(guide.x) / (fake_experiment.STEPS_PER_EPOCH if axis == "epoch" else 1)
        )
        np.testing.assert_allclose(per_round, 2 * np.log(slem), rtol=1e-9)
        start = int(np.flatnonzero(line.x == guide.x[0])[0])
        assert guide.y[0] == pytest.approx(line.mean[start])
        assert guide.topology == "cycle_graph"


def test_a_network_that_reaches_the_mean_at_once_has_no_guide(results: Results) -> None:
    cell = next(cell for cell in results.cells if cell.labels["cell"].startswith("complete"))
    line = build_curve(cell, "epoch", "consensus")
    assert line is not None
    assert build_guides([(cell, line)], "epoch", Styles.from_cells(results.cells).topology, lowest=1e-30) == []


def test_final_values_are_means_over_seeds_at_the_swept_value(results: Results) -> None:
    places = position_cells(results.cells, "alpha", Composition.from_cells(results.cells))
    assert places.numeric
    laid_out = choose_facets(
        [], Styles.from_cells(results.cells), Composition.from_cells(results.cells), without=("alpha",)
    )
    found = build_series(group_lines(results.cells, places, laid_out), "test_accuracy")
    assert len(found) == 2 * len(TOPOLOGIES)
    sgd_on_a_ring = found[0]
    np.testing.assert_array_equal(sgd_on_a_ring.values, [0.1, 1, 10])
    for alpha, mean, std in zip(sgd_on_a_ring.values, sgd_on_a_ring.mean, sgd_on_a_ring.std, strict=True):
        last = [
            run.history[-1]["test_accuracy"]
            for run in results.runs
            if run.labels["optimizer"] == "SGD" and run.labels["cell"] == f"cycle_graph, alpha={alpha:g}"
        ]
        assert len(last) == 3
        assert mean == pytest.approx(np.mean(last))
        assert std == pytest.approx(np.std(last, ddof=1))


def test_topologies_stand_side_by_side_with_all_seeds(results: Results) -> None:
    places = position_cells(results.cells, "network.topology", Composition.from_cells(results.cells))
    assert not places.numeric
    assert dict.fromkeys(places.words) == dict.fromkeys(TOPOLOGIES)
    laid_out = choose_facets([], Styles.from_cells(results.cells), Composition.from_cells(results.cells))
    found = build_series(group_lines(results.cells, places, laid_out), "test_accuracy")
    assert len(found) == 2 * 3  # optimizers and alphas
    assert all(len(seeds) == 3 for one in found for seeds in one.seeds)


def test_axes_that_only_rescale_another_are_left_out(results: Results) -> None:
    assert list_extra_axes(results.runs, "epoch") == ["bytes_sent"]
    run = results.runs[0]
    slower = [
        {**record, "round": record["round"] // 4, "gradient_evals": 3 * record["gradient_evals"]}
        for record in run.history
    ]
    other = type(run)(run.directory, run.key, 0, run.labels, {}, "complete", history=slower)
    assert list_extra_axes([run, other], "epoch") == ["round", "bytes_sent", "gradient_evals"]


def test_agreement_to_rounding_is_drawn_at_the_edge() -> None:
    axes = Figure().add_subplot()
    apart, agreed = (Curve("o", "c", np.arange(3.0), np.array(y), None) for y in ([1e-14, 0.5, 0.1], [1e-14] * 3))
    scale_vertically(axes, [apart, agreed], "consensus", bands=True)
    assert axes.get_ylim()[0] > 1e-3
    assert axes.get_yticklabels()[0].get_text() == "≈ 0"
    steady = Curve("o", "c", np.arange(15.0), 10.0 ** -np.arange(15), None)
    scale_vertically(axes, [steady], "consensus", bands=True)
    assert axes.get_ylim()[0] < 1e-14


def test_nodes_are_colored_by_distance_if_recorded(results: Results, tmp_path: Path) -> None:
    found = group_networks(results)
    runs = found["cycle_graph"]
    assert choose_node_colors(runs).label == "total variation of classes"
    assert choose_node_colors(runs).values in [run.summary["total_variation"] for run in runs]
    frames = [{"step": step, "round": step, "distance": [0.1 * step, 0.2, 0.3, 0.4]} for step in (0, 7)]
    recorded = type(runs[0])(tmp_path, "k", 0, runs[0].labels, {}, "complete", summary=runs[0].summary)
    (tmp_path / "nodes.jsonl").write_text("".join(json.dumps(frame) + "\n" for frame in frames))
    colours = choose_node_colors([recorded])
    assert (colours.label, colours.values) == ("distance to the mean after step 7", frames[-1]["distance"])
