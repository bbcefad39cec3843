"""Tables for papers: right numbers, escaped names, marks, and a LaTeX that compiles."""

import csv
import io
import json
import re
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import stats

from gossipsim.results import Results, load, summarize
from gossipsim.results.lead import Lead
from gossipsim.results.report.opening import choose_opening
from gossipsim.results.report.page.headline import build_headline
from gossipsim.results.report.requested import filter_results
from gossipsim.results.report.tables import Entry, Row, Table, build_cell_table, build_pivot_table
from gossipsim.results.report.typesetting import (
    SPREADS,
    escape_latex,
    format_latex,
    format_markdown,
    table_to_csv,
    write_paper_tables,
)
from tests.results import fake_experiment

NAMES = ("SGD_50%", "Dirichlet(α=0.1)|{x}", "Ünicode & 学 ~^\\")
DIVERGED = {("M_1", NAMES[1], "nodes=8, cycle_graph", 1): "diverged"}


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    folder = tmp_path_factory.mktemp("workflow") / "exp_0001"
    return load(
        fake_experiment.experiment(folder, models=("M_1",), optimizers=NAMES, seeds=(0, 1, 2), statuses=DIVERGED)
    )


def ends(results: Results, metric: str, **labels: str) -> list[float]:
    """Last values of complete seeds from the raw files."""
    found = []
    for run in results.runs:
        record = json.loads((run.directory / "run.json").read_text())
        if record["status"] == "complete" and all(record[key] == value for key, value in labels.items()):
            found.append(json.loads((run.directory / "history.jsonl").read_text().splitlines()[-1])[metric])
    return found


@pytest.mark.parametrize("spread", ["std", "ci95"])
def test_numbers_follow_from_the_raw_files(results: Results, spread: Any) -> None:
    text = format_markdown(build_cell_table(results.selected_cells, ["test_accuracy", "train_loss"]), spread=spread)
    table = [line for line in text.splitlines() if line.startswith("|")]
    assert len(table) == 2 + 12
    for name in NAMES:
        for cell in fake_experiment.CELLS:
            columns = cell.removeprefix("nodes=").replace(", ", " | ")
            values = ends(results, "test_accuracy", optimizer=name, cell=cell)
            sem = np.std(values, ddof=1) / np.sqrt(len(values))
            half = {"std": np.std(values, ddof=1), "ci95": stats.t.ppf(0.975, len(values) - 1) * sem}[spread]
            plain = [re.sub(r"\*|\\", "", line) for line in table]
            shown = name.replace("\\", "")
            (line,) = [each for each in plain if each.startswith(f"| {shown} | {columns} |")]
            mean, given = re.search(r"\| ([\d.]+) ± ([\d.]+)", line.removeprefix(f"| {shown}")).groups()  # type: ignore[union-attr]
            assert float(mean) == pytest.approx(np.mean(values), abs=0.51 * 10 ** -len(mean.partition(".")[2]))
            assert float(given) == pytest.approx(half, abs=0.51 * 10 ** -len(given.partition(".")[2]))


@pytest.mark.parametrize("spread", ["std", "ci95"])
def test_latex_has_the_spread_that_its_note_names(results: Results, spread: Any) -> None:
    cell = "nodes=4, cycle_graph"
    values = ends(results, "test_accuracy", optimizer=NAMES[0], cell=cell)
    std = float(np.std(values, ddof=1))
    wanted = {"std": std, "ci95": stats.t.ppf(0.975, 2) * std / np.sqrt(3)}[spread]
    text = format_latex(build_cell_table(results.selected_cells, ["test_accuracy"]), spread=spread)
    (line,) = [line for line in text.splitlines() if line.startswith(f"{escape_latex(NAMES[0])} & 4 & cycle\\_graph &")]
    given = re.search(r"\\pm ([\d.]+)", line)
    assert given is not None
    assert float(given[1]) == pytest.approx(wanted, abs=0.51 * 10 ** -len(given[1].partition(".")[2]))
    assert f"Mean ± {SPREADS[spread]} over complete seeds" in text


def test_the_headline_has_the_standard_deviation_and_the_interval_of_the_best(results: Results) -> None:
    cells = [cell for cell in results.selected_cells if cell.labels["cell"] == "nodes=4, complete_graph"]
    found = build_headline(cells, {}, Lead("test_accuracy"), choose_opening(cells, Lead("test_accuracy"), ()))
    raw = {name: ends(results, "test_accuracy", optimizer=name, cell="nodes=4, complete_graph") for name in NAMES}
    best = max(raw.values(), key=lambda values: float(np.mean(values)))
    mean, std = np.mean(best), np.std(best, ddof=1)
    half = stats.t.ppf(0.975, 2) * std / np.sqrt(3)
    assert [float(text) for text in found.value.split(" ± ")] == pytest.approx([mean, std], abs=std / 20)
    assert found.interval == f"{mean - half:.4f} to {mean + half:.4f}"


def test_where_can_exclude_a_value(results: Results) -> None:
    cells = results.winners.cells
    assert filter_results(results.winners, [f"optimizer!={NAMES[0]}", "nodes!=8"]).cells == [
        cell for cell in cells if cell.labels["optimizer"] != NAMES[0] and cell.swept["network.nodes"] == 4
    ]
    for conditions, message in (
        (["nodes!=9"], "nodes!=9: no run has nodes='9'; there are 4, 8"),
        (["nodes=4", "nodes!=4"], "nodes!=4: no cell is left"),
        (["nodes"], "write axis=value or axis!=value"),
    ):
        with pytest.raises(ValueError, match=message):
            filter_results(results.winners, conditions)


def test_csv_is_not_rounded(results: Results) -> None:
    grid = build_pivot_table(results.selected_cells, ["nodes", "optimizer"], "topology", "test_loss")
    rows = list(csv.DictReader(io.StringIO(table_to_csv(grid))))
    assert [(row["nodes"], row["optimizer"]) for row in rows] == [(n, name) for n in "48" for name in NAMES]
    for row in rows:
        for topology in ("cycle_graph", "complete_graph"):
            values = ends(results, "test_loss", optimizer=row["optimizer"], cell=f"nodes={row['nodes']}, {topology}")
            assert float(row[f"test_loss[{topology}]_mean"]) == pytest.approx(np.mean(values), rel=1e-14)
            assert float(row[f"test_loss[{topology}]_std"]) == pytest.approx(np.std(values, ddof=1), rel=1e-12)
            assert int(row[f"test_loss[{topology}]_n"]) == len(values)


def test_a_pivot_marks_the_best_entry_of_each_condition(results: Results) -> None:
    grid = build_pivot_table(results.selected_cells, ["nodes", "optimizer"], "topology", "test_accuracy")
    assert grid.columns == ["cycle_graph", "complete_graph"]
    for nodes in "48":
        entries = [entry for line in grid.rows if line.labels[0] == nodes for entry in line.numbers]
        best = max(entry.summary.mean for entry in entries)
        assert [entry.summary.mean for entry in entries if entry.mark == "best"] == [best]
        assert [entry.seeds for entry in entries if entry.seeds] == (["2 of 3"] if nodes == "8" else [])


def test_pivot_rejects_ambiguous_entries_with_a_hint(results: Results) -> None:
    with pytest.raises(ValueError, match=r"they differ in network\.nodes; add it to --rows, or .*--where 'nodes=4'"):
        build_pivot_table(results.selected_cells, ["optimizer"], "topology", "test_accuracy")
    with pytest.raises(ValueError, match=r"add it to rows, or .*results\.where\(nodes='4'\)"):
        results.to_latex(columns="topology")
    with pytest.raises(ValueError, match=r"'colour' is not an axis.*topology"):
        build_pivot_table(results.selected_cells, ["optimizer"], "colour", "test_accuracy")
    with pytest.raises(ValueError, match="recorded 'f1'; there are epoch"):
        build_cell_table(results.selected_cells, ["f1"])
    assert len(filter_results(results.winners, ["nodes=8", f"optimizer={NAMES[0]}"]).cells) == 2
    with pytest.raises(ValueError, match="there are 4, 8"):
        filter_results(results.winners, ["nodes=9"])


def test_one_seed_shows_no_spread(tmp_path: Path) -> None:
    single = load(fake_experiment.experiment(tmp_path / "exp_0001", models=("M",), seeds=(0,)))
    text = format_markdown(build_cell_table(single.selected_cells))
    assert "One seed per cell" in text
    assert "±" not in text
    assert "\\*" not in text


@pytest.mark.parametrize(
    ("values", "shown"),
    [
        ([3.1e-8, 3.3e-8], r"$(3.20 \pm 0.14) \times 10^{-8}$"),
        ([0.9712, 0.9734], r"$0.9723 \pm 0.0016$"),
        ([152.0, 148.0], r"$150.0 \pm 2.8$"),
        ([1e7, 1e7], r"$(1.00 \pm 0.00) \times 10^{7}$"),
        ([0.0, 0.0], r"$0 \pm 0$"),
        ([float("inf"), 1.0], r"$\infty \pm \mathrm{nan}$"),
        ([0.25], "$0.2500$"),
    ],
)
def test_number_of_digits_follows_the_spread(values: list[float], shown: str) -> None:
    summary = summarize(values)
    assert summary is not None
    grid = Table(["optimizer", "n"], ["loss"], ["loss"], [Row(["SGD", "2"], [Entry(summary)], ())], [])
    assert f"SGD & 2 & {shown} " in format_latex(grid)


def test_names_are_escaped() -> None:
    assert escape_latex("a_b & 50% #1 {x} $5 ~ ^ \\") == (
        r"a\_b \& 50\% \#1 \{x\} \$5 \textasciitilde{} \textasciicircum{} \textbackslash{}"
    )
    assert escape_latex("α≤Δ 学 ☂ é") == r"$\alpha$$\leq$$\Delta$ 学 ? é"


def format_names(names: Iterable[str]) -> str:
    return format_latex(Table(["optimizer"], ["a"], ["loss"], [Row([name], [None], ()) for name in names], []))


def test_latex_table_names_the_engine_it_needs() -> None:
    assert "XeLaTeX" not in format_names(["Zürich α"])
    assert "% Needs XeLaTeX or LuaLaTeX, with fontspec and a font that has: ą 中\n" in format_names(["中", "Dąb"])
    assert "% Needs XeLaTeX" in format_latex(Table(["n"], ["a"], ["损失"], [], [], pivot_metric="损失"))


@pytest.mark.slow
def test_paper_tables_are_written_as_latex_and_markdown(results: Results) -> None:
    written = write_paper_tables(results)
    metrics = ("local_test_accuracy_mean", "test_accuracy", "bytes_sent", "train_loss", "consensus")
    names = ("M_1", "M_1/all_metrics", *(f"M_1/{metric}" for metric in metrics))
    assert [path.relative_to(results.directory).as_posix() for path in written] == [
        f"tables/digits/{name}{suffix}" for name in names for suffix in (".tex", ".md")
    ]
    assert "nodes' models" in written[1].read_text()
    text = written[0].read_text()
    for rule in (r"\toprule", r"\bottomrule", r"\mathbf{", r"nodes & optimizer & cycle\_graph & complete\_graph \\"):
        assert rule in text
    assert all(line.startswith("%") for line in text.splitlines()[:3])


def compile_latex(engine: str, body: str, folder: Path) -> str:
    """The output of a LaTeX engine, which continues after errors."""
    if shutil.which(engine) is None:
        pytest.skip(f"needs {engine}")
    preamble = r"\documentclass{article}\usepackage{booktabs,longtable}\begin{document}"
    (folder / "table.tex").write_text(preamble + body + r"\end{document}", encoding="utf-8")
    command = [engine, "-interaction=nonstopmode", "table.tex"]
    output = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, errors="replace").stdout
    assert (folder / "table.pdf").read_bytes().startswith(b"%PDF"), output
    return output


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["pdflatex", pytest.param("lualatex", marks=pytest.mark.slow)])
def test_latex_compiles(results: Results, tmp_path: Path, engine: str) -> None:
    """Both tables have a Chinese letter, so pdflatex gets them without it."""
    grids = [
        build_cell_table(results.selected_cells),
        build_pivot_table(results.selected_cells, ["nodes", "optimizer"], "topology", "test_accuracy"),
    ]
    tables = "\n\n".join(format_latex(grid, origin="50% of \\x") for grid in grids)
    assert tables.count("% Needs XeLaTeX or LuaLaTeX, with fontspec and a font that has: 学\n") == 2
    if engine == "pdflatex":
        tables = tables.replace("学", "")
    output = compile_latex(engine, tables, tmp_path)
    assert not re.search(r"^! ", output, re.MULTILINE), output


@pytest.mark.slow
def test_paper_tables_fit_the_text_width_of_an_article(tmp_path: Path) -> None:
    optimizers = ("SGD(lr=0.05, momentum=0.9, weight_decay=0.0005)", "StochasticFrankWolfe")
    study = load(fake_experiment.experiment(tmp_path / "exp_0001", models=("M",), optimizers=optimizers))
    tables = [path.read_text() for path in write_paper_tables(study) if path.suffix == ".tex"]
    tables += [study.to_latex(), study.to_latex(columns=["topology", "nodes"], percent=True)]
    tables.append(study.to_latex("test_accuracy", baseline={"nodes": 4}))
    output = compile_latex("pdflatex", "\n\n".join(tables), tmp_path)
    assert not re.search(r"^! |Overfull \\hbox", output, re.MULTILINE), output


@pytest.mark.slow
def test_latex_asks_for_another_engine_if_pdflatex_fails(tmp_path: Path) -> None:
    """One table for each character of the Latin, Greek and Cyrillic alphabets, and for common symbols."""
    characters = [*map(chr, range(1, 0x460)), *"–—‘’“”…≤≥∞→☂学"]
    tables = {character: format_names([f"a{character}"]) for character in characters}
    body = "".join(rf"\typeout{{table {ord(character)}}}{table}\par" + "\n" for character, table in tables.items())
    _, *parts = re.split(r"^table (\d+)$", compile_latex("pdflatex", body, tmp_path), flags=re.MULTILINE)
    outputs = dict(zip(parts[::2], parts[1::2], strict=True))
    failing = [character for character in characters if "\n! " in outputs[str(ord(character))]]
    flagged = [character for character in characters if "% Needs XeLaTeX" in tables[character]]
    assert set(failing) <= set(flagged)
    assert [character for character in flagged if character < "ſ" and character not in failing] == []


def test_latex_does_not_take_the_first_cell_of_a_row_for_an_argument() -> None:
    """Of the line break, or of a rule: \\\\ [16, 8] would be a length."""
    lines = [Row([label], [None], ()) for label in ("[16, 8]", "*ours*", "Frank–Wolfe", "Zu\u0308rich")]
    text = format_latex(Table(["hidden"], ["a"], ["test_accuracy"], lines, []))
    rows = text.partition("\\midrule\n")[2].splitlines()
    assert [row.partition(" & ")[0] for row in rows[:4]] == ["{[16, 8]}", "{*ours*}", "Frank--Wolfe", "Zürich"]
