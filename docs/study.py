"""Writes the tables and figures of optimizers.md and strategies.md from stored results: ``python docs/study.py``."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

import gossipsim as gs
from gossipsim.results import Cell, Results
from gossipsim.results.cells import format_tuned_values
from gossipsim.results.frontier import list_frontier

PAGE = Path(__file__).with_name("optimizers.md")
BENCHMARK_PAGE = PAGE.with_name("strategies.md")
ASSETS = PAGE.with_name("assets")
METRIC = "test_accuracy"
IMAGE_METRIC = "local_test_accuracy_mean"
TEXT_METRIC = "test_loss"
TABLE = re.compile(r"(?<=<!-- table: )(\w+) -->\n.*?(?=<!-- end -->)", re.DOTALL)


def format_rows(heads: Sequence[str], rows: Iterable[Sequence[str]], names: int = 1) -> str:
    """A table in Markdown. Its first `names` columns are aligned to the left."""
    rule = ["---"] * names + ["--:"] * (len(heads) - names)
    return "\n".join(f"| {' | '.join(row)} |" for row in (heads, rule, *rows))


def format_mean(cell: Cell, metric: str = METRIC) -> str:
    mean, std = cell.statistics(metric)
    return f"{100 * mean:.2f} ± {100 * std:.2f}" if metric != TEXT_METRIC else f"{mean:.3f} ± {std:.3f}"


def format_differences(frame: pd.DataFrame) -> dict[str, str]:
    """Rows of `Results.compare` by optimizer: the difference in points, and half of its interval."""
    texts = {}
    for row in frame.itertuples():
        text = f"{100 * row.difference:+.2f} ± {50 * (row.high - row.low):.2f}".replace("-", "−")
        texts[row.optimizer] = f"**{text}**" if row.p_holm < 0.05 else text
    return texts


def format_columns(columns: Mapping[str, Mapping[str, str]]) -> str:
    """A table with a row per optimizer."""
    optimizers = next(iter(columns.values()))
    rows = [[name, *(column.get(name, "") for column in columns.values())] for name in optimizers]
    return format_rows(["optimizer", *columns], rows)


def name_column(strategy: str, partition: str) -> str:
    return strategy if partition == "skewed" else f"{strategy}, {partition}"


def split_columns(study: Results) -> dict[str, list[Cell]]:
    """The winners of the first experiment, by strategy and shards."""
    columns: dict[str, list[Cell]] = {}
    for cell in study.selected_cells:
        labels = cell.runs[0].labeled_values
        columns.setdefault(name_column(labels["strategy"], labels["partition"]), []).append(cell)
    return columns


def tabulate_optimizers(study: Results) -> dict[str, str]:
    columns = split_columns(study)

    def split(frame: pd.DataFrame) -> dict[str, dict[str, str]]:
        names = pd.Series(map(name_column, frame["strategy"], frame["partition"]))
        return {name: format_differences(rows) for name, rows in frame.groupby(names, sort=False)}

    accuracies = {
        name: {cell.runs[0].method_labels["optimizer"]: format_mean(cell) for cell in cells}
        for name, cells in columns.items()
    }
    tables = {"accuracy": accuracies, "to_sgd": split(study.compare(METRIC, {"optimizer": "SGD"}))}
    return {name: format_columns(table) for name, table in tables.items()}


def tabulate_networks(study: Results) -> dict[str, str]:
    """Tables with a row per network, and a column per optimizer."""
    heads = ["nodes", "graph", "strategy"]
    networks: dict[tuple[str, ...], list[Cell]] = {}
    for cell in study.selected_cells:
        labels = cell.runs[0].labeled_values
        graph = cell.runs[0].graph_replacement or labels["network.topology"]
        network = (str(labels["network.nodes"]), graph, labels["strategy"])
        networks.setdefault(network, []).append(cell)

    def tabulate_means() -> str:
        optimizers = [selection.optimizer for selection in study.selections]
        rows = [[*network, *map(format_mean, cells)] for network, cells in networks.items()]
        return format_rows([*heads, *dict.fromkeys(optimizers)], rows, len(heads))

    def compare(baseline: Mapping[str, str]) -> str:
        frame = study.compare(METRIC, baseline)
        groups = frame.groupby(["nodes", "topology", "strategy"], sort=False)
        rows = [[*map(str, network), *format_differences(group).values()] for network, group in groups]
        return format_rows([*heads, *frame["optimizer"].unique()], rows, len(heads))

    return {
        "networks": tabulate_means(),
        "networks_to_sgd": compare({"optimizer": "SGD"}),
    }


def tabulate_leaderboard(benchmark: Results, metric: str, head: str) -> str:
    """A row per method, the best first."""
    cells = list(benchmark.winners.cells)
    cells.sort(key=lambda cell: cell.statistics(metric)[0], reverse=cells[0].mode(metric) == "max")
    frontier = [cell.labels for _, cell in list_frontier(cells, metric, "bytes_sent")]
    gossip = benchmark.winners.where(strategy="gossip").cells[0]
    rows = []
    for cell in cells:
        name = cell.runs[0].labeled_values["strategy"]
        share = cell.statistics("bytes_sent")[0] / gossip.statistics("bytes_sent")[0]
        name = f"**{name}**" if cell.labels in frontier else name
        tuned = f"`{format_tuned_values(cell)}`"
        rows.append([name, cell.labels["optimizer"], tuned, f"{share:.2g}", format_mean(cell, metric)])
    return format_rows(["strategy", "optimizer", "tuned", "bytes, relative to gossip", head], rows, 3)


def fill_tables(page: Path, tables: Mapping[str, str]) -> str:
    """The text of a page, with the tables between their marks."""
    return TABLE.sub(lambda match: f"{match[1]} -->\n\n{tables[match[1]]}\n\n", page.read_text())


def fill_benchmark_page(images: Results, text: Results) -> str:
    tables = {
        "images": tabulate_leaderboard(images, IMAGE_METRIC, "test accuracy (%)"),
        "text": tabulate_leaderboard(text, TEXT_METRIC, "test loss"),
    }
    return fill_tables(BENCHMARK_PAGE, tables)


def fill_page(optimizers: Results, networks: Results) -> str:
    return fill_tables(PAGE, tabulate_optimizers(optimizers) | tabulate_networks(networks))


def draw_figure(study: Results) -> Figure:
    skewed = study.where(partition="skewed")
    axes = skewed.plot(METRIC, x="optimizer")
    (sgd,) = skewed.where(optimizer="SGD", strategy="all-reduce").selected_cells
    axes.axhline(sgd.statistics(METRIC)[0], color="0.3", linestyle="--", linewidth=0.7, zorder=1)
    axes.set_yticks([0.88, 0.9, 0.92, 0.94, 0.96, 0.98])
    axes.figure.set_figheight(4)
    return axes.figure


def draw_images(benchmark: Results) -> Figure:
    axes = benchmark.plot(IMAGE_METRIC, x="bytes_sent", final=True)
    axes.set_ylim(0.84, 0.98)
    return axes.figure


def main() -> None:
    optimizers = gs.load("builtin:optimizers_mnist")
    PAGE.write_text(fill_page(optimizers, gs.load("builtin:optimizers_mnist_networks")))
    draw_figure(optimizers).savefig(ASSETS / "optimizers.png", dpi=170)
    images, text = gs.load("builtin:strategies_mnist"), gs.load("builtin:strategies_shakespeare")
    BENCHMARK_PAGE.write_text(fill_benchmark_page(images, text))
    draw_images(images).savefig(ASSETS / "strategies_mnist.png", dpi=150)
    text.plot(TEXT_METRIC, x="bytes_sent", final=True).figure.savefig(ASSETS / "strategies_shakespeare.png", dpi=150)


if __name__ == "__main__":
    main()
