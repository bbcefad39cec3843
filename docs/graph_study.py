"""Writes the table and the figure of which_graph.md from stored results: ``python -m docs.graph_study``."""

from __future__ import annotations

import runpy
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

import gossipsim as gs
from docs.study import ASSETS, fill_tables, format_rows
from gossipsim.results import Cell, Results
from gossipsim.utils.containers import group_by

PAGE = Path(__file__).with_name("which_graph.md")
METRIC = "local_test_accuracy_mean"
OPTIMIZERS = ("SGD", "Frank-Wolfe")
SLOW_LINKS = gs.network.Links(latency=0.02, uplink=12.5e6, compute=0.01)
COLORS = {"ring": "#D55E00", "one-peer": "#E69F00", "torus": "#009E73", "exponential": "#0072B2", "all-reduce": "black"}
MARKERS = {"1 local step": "o", "4 local steps": "s", "12 local steps": "^"}

time_network = runpy.run_path(str(PAGE.parents[1] / "examples/which_graph.py"))["time_network"]


def name_network(cell: Cell) -> str:
    labels = cell.runs[0].labeled_values
    method = labels["strategy"].partition(",")[0]
    if method == "all-reduce":
        return method
    graph = labels["network.topology"]
    return graph if method == "gossip" else f"{graph}, {method}"


def fill_page(study: Results) -> str:
    rows = []
    for nodes in (8, 32, 128):
        for network, cells in group_by(study.winners.where(nodes=nodes).cells, name_network).items():
            cells.sort(key=lambda cell: OPTIMIZERS.index(cell.labels["optimizer"]))
            statistics = [cell.statistics(METRIC) for cell in cells]
            rows.append([str(nodes), network, *(f"{100 * mean:.1f}±{100 * std:.1f}" for mean, std in statistics)])
    heads = [f"{optimizer}, {steps}" for optimizer in ("SGD", "FW") for steps in (1, 4, 12)]
    return fill_tables(PAGE, {"accuracy": format_rows(["nodes", "network", *heads], rows, names=2)})


def draw_panel(axes: Axes, winners: Results) -> None:
    by_network = group_by(winners.cells, name_network)
    for network, color in COLORS.items():
        cells = by_network[network]
        seconds = [time_network(cell.runs[0], SLOW_LINKS)[1] * cell.runs[0].last["round"] for cell in cells]
        means, deviations = zip(*(cell.statistics(METRIC) for cell in cells), strict=True)
        axes.plot(seconds, means, color=color, label=network)
        for x, y, deviation, marker in zip(seconds, means, deviations, MARKERS.values(), strict=True):
            axes.errorbar(x, y, deviation, marker=marker, color=color, elinewidth=0.7)
    axes.set(xscale="log", xlabel="simulated seconds for three epochs", ylim=(0.82, 0.97))
    axes.set_xticks([5, 10, 20], ["5", "10", "20"])
    axes.minorticks_off()
    axes.yaxis.set_major_formatter("{x:.0%}")
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)


def draw_figure(study: Results) -> Figure:
    figure = Figure(figsize=(8.5, 4), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    for axes, optimizer in zip((left, right), OPTIMIZERS, strict=True):
        draw_panel(axes, study.winners.where(nodes=32, optimizer=optimizer))
        axes.set_title(optimizer)
    left.set_ylabel("test accuracy of the nodes' models")
    left.legend(loc="lower right", frameon=False, reverse=True)
    symbols = [right.plot([], [], marker, color="0.4")[0] for marker in MARKERS.values()]
    right.legend(symbols, MARKERS, loc="lower right", frameon=False)
    figure.suptitle("32 nodes with skewed MNIST shards, on links of 20 ms and 100 Mbit/s")
    return figure


def main() -> None:
    study = gs.load("builtin:which_graph")
    PAGE.write_text(fill_page(study))
    draw_figure(study).savefig(ASSETS / "which_graph.png", dpi=150)


if __name__ == "__main__":
    main()
