"""The commands that read results: report, table, export, compare, cite and animate."""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from gossipsim.cli.commands.arguments import Directory, exit_on_error, exit_with_error
from gossipsim.experiments.execution.terminal import FAILED, make_console, print_plain, print_table
from gossipsim.utils.containers import group_by
from gossipsim.utils.named_warnings import WarningText, list_warning_lines
from gossipsim.utils.text import make_printable
from gossipsim.utils.text_table import Column
from gossipsim.utils.waiting import is_terminal

if TYPE_CHECKING:
    from rich.console import Console

    from gossipsim.results import Results, Run
    from gossipsim.results.comparison import CellPair, ExperimentComparison

AssumeEqual = Annotated[
    bool,
    typer.Option("--assume-equal", help="Combine seeds, assuming that objects, code and files with equal names match."),
]
Within = Annotated[
    str | None,
    typer.Option(
        metavar="AXIS,...",
        help="Compare only cells that share these settings; '' compares all. Default: the experiment's `within`.",
    ),
]

_NUMBER = re.compile(r"((?<!\w)-)?\d+(\.\d+)?(e[-+]?\d+)?")
"""A number in a label. A hyphen after a word, as in top-1, is not a sign."""


def report(
    directory: Directory,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the paths of the report, plots and tables as JSON.")
    ] = False,
    others: Annotated[list[Path] | None, typer.Argument(help="More experiments to combine with the first.")] = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "-o",
            "--output",
            help="New folder for the report. Default: the experiment's folder; for a .zip, several experiments or a "
            "running sweep, a temporary folder.",
        ),
    ] = None,
    assume_equal: AssumeEqual = False,
    metric: Annotated[
        str | None, typer.Option(metavar="NAME", help="Metric for the headline, the first table and the first figure.")
    ] = None,
    within: Within = None,
) -> None:
    """Rebuild the tables, plots and report.html of an experiment: gossipsim report workflow/quickstart/exp_0001"""
    from gossipsim.experiments.execution.drawing import draw_report
    from gossipsim.results import load
    from gossipsim.results.archive import is_from_archive
    from gossipsim.results.lock import is_locked
    from gossipsim.results.reading import resolve_experiment
    from gossipsim.results.report import write_readme
    from gossipsim.results.run_metrics import find_metric
    from gossipsim.results.sharing import copy_records
    from gossipsim.results.study import override_within
    from gossipsim.results.tables import write_tables

    with exit_on_error(FileNotFoundError, ValueError):
        # A sweep that ends during the reading must not get outdated tables.
        was_locked = directory.is_dir() and is_locked(resolve_experiment(directory))
        results = load(directory, *(others or ()), assume_equal=assume_equal)
        # Each run that starts or ends removes the report in its experiment.
        may_change = _announce_running(results) or was_locked or _awaits_jobs(results)
        if metric is not None:
            find_metric(metric, results.runs)
        results = override_within(results, within)
        if may_change or results.sources or output is not None or is_from_archive(results.directory):
            results = copy_records(results, output)
    write_tables(results)
    write_readme(results)
    page = draw_report(results, make_console(quiet=as_json), metric)
    if as_json:
        plots = sorted((results.directory / "plots").rglob("*.png"))
        tables = [results.directory / name for name in ("results.csv", "results_mean.csv", "summary.json")]
        paths = {"report": str(page), "plots": list(map(str, plots)), "tables": list(map(str, tables))}
        typer.echo(json.dumps(paths, indent=2))
    else:
        typer.echo(f"report: {page}")


def _announce_running(results: Results) -> bool:
    """Whether the sweep is running. If so, says on stderr how far it is."""
    from gossipsim.results.sharing import format_progress, is_running

    running = is_running(results)
    if running:
        typer.echo(f"the sweep is still running: {format_progress(results)}", err=True)
    return running


def _awaits_jobs(results: Results) -> bool:
    """Whether queued cluster jobs may start further runs."""
    has_jobs = (results.directory / "slurm" / "jobs.json").exists()
    return has_jobs and any(run.status in ("missing", "interrupted") for run in results.runs)


def table(
    directory: Directory,
    format_: Annotated[
        Literal["text", "markdown", "latex", "csv"] | None,
        typer.Option("--format", help="Output format. Default: text on a terminal, otherwise markdown."),
    ] = None,
    metrics: Annotated[
        str | None,
        typer.Option(metavar="A,B", help="Metrics, or columns of results.csv, to show. Rows are ranked by the first."),
    ] = None,
    rows: Annotated[
        str | None,
        typer.Option(
            metavar="AXIS,...",
            help="Row axes, with --columns. Default: optimizer.",
        ),
    ] = None,
    columns: Annotated[
        str | None, typer.Option(metavar="AXIS,...", help="Column axes, for a table of one metric.")
    ] = None,
    where: Annotated[
        list[str] | None,
        typer.Option(
            metavar="AXIS=VALUE",
            help="Keep only cells with this value. AXIS!=VALUE excludes them instead. Repeatable.",
        ),
    ] = None,
    spread: Annotated[
        Literal["std", "ci95"],
        typer.Option(help="Value after ±: standard deviation, or half the width of the 95% confidence interval."),
    ] = "std",
    percent: Annotated[bool, typer.Option("--percent", help="Show accuracies and other scores in percent.")] = False,
    baseline: Annotated[
        list[str] | None,
        typer.Option(
            metavar="AXIS=VALUE", help="Test each method against this baseline, with Holm's correction. Repeatable."
        ),
    ] = None,
    others: Annotated[list[Path] | None, typer.Argument(help="More experiments to combine with the first.")] = None,
    assume_equal: AssumeEqual = False,
    within: Within = None,
) -> None:
    """Print results as a table: gossipsim table workflow/quickstart --columns topology --rows strategy,optimizer

    By default, the table has a row per cell and a column per metric. With --columns, it shows one metric, with a row
    per optimizer (or per value of --rows) and a column per value of the column axis. An axis is task, model, optimizer,
    cell or a swept parameter. Values are mean ± spread over seeds. The best value is bold, with an asterisk if it is
    significantly better than the others.
    """
    from gossipsim.results import load
    from gossipsim.results.report.requested import format_table

    labels = {}
    for condition in baseline or ():
        name, equals, value = condition.partition("=")
        if not equals or name in labels:
            exit_with_error(f"--baseline {condition}: write axis=value, once per axis")
        labels[name] = value
    with exit_on_error(FileNotFoundError, ValueError):
        results = load(*map(_choose_experiment, [directory, *(others or ())]), assume_equal=assume_equal)
        if _announce_running(results) and not any(cell.complete for cell in results.winners.cells):
            typer.echo("no final value yet; `gossipsim watch` shows the latest values", err=True)
            if metrics or columns or baseline or percent or not results.winners.runs:
                return  # only the plain table has rows without values
        text = format_table(
            results,
            format_ or ("text" if is_terminal(sys.stdout) else "markdown"),
            metrics,
            rows,
            columns,
            percent=percent,
            spread=spread,
            baseline=labels or None,
            where=where or (),
            within=within,
        )
    typer.echo(text, nl=False)


def _choose_experiment(path: Path) -> Path:
    """The experiment that a workflow stands for, which it names on stderr. Other paths stay."""
    from gossipsim.results.reading import resolve_experiment

    chosen = resolve_experiment(path) if path.is_dir() else path
    if chosen != path:
        typer.echo(make_printable(f"experiment: {chosen}"), err=True)
    return chosen


def export(
    directory: Annotated[
        Path,
        typer.Argument(help="Experiment (exp_0001) or workflow directory. For a model, a run (.../seed_0) also works."),
    ],
    folder: Annotated[Path | None, typer.Argument(help="New folder for the trained model.")] = None,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="Table (.csv, .parquet) or archive (.zip) to write.")
    ] = None,
    records: Annotated[
        Literal["history", "steps", "runs"],
        typer.Option(help="Records to export: evaluations (history), logged steps, or last and best values (runs)."),
    ] = "history",
    run: Annotated[
        str | None,
        typer.Option("--run", help="Labels of the run whose model is exported, e.g. 'ring seed_1'."),
    ] = None,
    node: Annotated[str | None, typer.Option(help="Export this node's own model: a number or a client's name.")] = None,
    merged: Annotated[bool, typer.Option("--merged", help="Merge the adapters into the base model.")] = False,
    best: Annotated[bool, typer.Option("--best", help="Export the model of the best evaluation (keep_best).")] = False,
    with_code: Annotated[
        bool, typer.Option("--with-code", help="Add your script and modules to the archive, with any secrets in them.")
    ] = False,
) -> None:
    """Export results as a table or archive, or a trained model: gossipsim export workflow/quickstart -o results.csv

    The table is in long format. Each row holds one value: task, model, optimizer, cell, the swept parameters, seed,
    status, step, epoch, round, metric, value. Parquet requires pyarrow (pip install pyarrow).

    With -o study.zip, it writes the records and the configuration as one small file, without parameters. gs.load,
    table, compare and report read it.

    With FOLDER, it writes the model of the best run that matches --run, with its tokenizer and label names: a PEFT
    adapter, a transformers or timm model, or a state dict. This imports the classes named in the results.
    """
    from gossipsim.results import export as write
    from gossipsim.results import load
    from gossipsim.results.sharing import write_archive

    if folder is None and (output is None or run is not None or node is not None or merged or best):
        exit_with_error(
            "give -o FILE for a table, or a FOLDER for a model; --run, --node, --merged and --best need that"
        )
    if output is None and records != "history":
        exit_with_error("--records has no effect on a model; give -o FILE for a table")
    is_archive = output is not None and output.suffix.lower() == ".zip"
    if with_code and not is_archive:
        exit_with_error("--with-code needs an archive; give -o FILE.zip")
    with exit_on_error(OSError, ValueError, ModuleNotFoundError):
        if output is not None and is_archive:
            if records != "history":
                raise ValueError("--records has no effect on an archive; give -o FILE.csv for a table")
            for line in write_archive(load(directory), output, with_code=with_code):
                typer.echo(line)
            typer.echo(f"archive: {output} ({output.stat().st_size / 1000:,.0f} kB)")
        elif output is not None:
            write(load(directory), output, records)
            typer.echo(f"{records}: {output}")
        if folder is not None:
            results, matches = _find_runs(directory, run)
            selected = matches[0]
            reason = "as the only matching run"
            if len(matches) > 1:
                selected, metric = replace(results, runs=matches)._choose_best()
                reason = f"by {metric}"
            typer.echo(f"run: {selected.directory}")
            typer.echo(make_printable(f"chosen {reason}"))
            written = selected.export(folder, _read_node(node, selected), merged=merged, best=best)
            typer.echo(f"{'adapter' if (written / 'adapter_config.json').exists() else 'model'}: {written}")
            if note := _describe_other_leader(results, selected, directory):
                typer.echo(make_printable(note))


def _read_node(text: str | None, run: Run) -> int | str | None:
    """The value of --node. Digits are the number of a node, unless they fit only the name of a client."""
    if text is None or not text.isdecimal():
        return text
    if text in run.summary.get("node_names", ()) and int(text) >= run.summary["nodes"]:
        return text
    return int(text)


def _describe_other_leader(results: Results, exported: Run, directory: Path) -> str:
    """A line if the headline leads with another cell, with the arguments that export it; otherwise ""."""
    from gossipsim.results.cell_names import CellNames
    from gossipsim.results.report.coverage import find_other_leader

    leader = find_other_leader(results, exported)
    if leader is None:
        return ""
    # A winner of tuning has the name of its method, but --run reads the stored labels.
    run = next(run for run in results.runs if run.directory == leader.complete[0].directory)
    cells = results.cells
    names = CellNames([cell.coordinates for cell in cells]).short
    name = next(name for name, cell in zip(names, cells, strict=True) if cell.labels == run.labels)
    selector = _find_selector(results, run)
    if selector is None:
        arguments = ["gossipsim", "export", str(run.directory), "FOLDER"]
    elif (directory / "run.json").is_file():
        arguments = ["gossipsim", "export", str(results.directory), "FOLDER", "--run", selector]
    else:
        arguments = ["--run", selector]
    return f"the headline leads with another cell, {name}; to export it, use {shlex.join(arguments)}"


def _find_selector(results: Results, run: Run) -> str | None:
    """The words for --run that match only the cell of a run; None if another cell has all its words."""
    descriptions = list(map(_describe_run, results.runs))
    own = {_describe_run(other) for other in results.runs if other.labels == run.labels}
    varying = [label for key, label in run.labels.items() if any(other.labels[key] != label for other in results.runs)]
    selector = " ".join(varying)
    return selector if _match_descriptions(selector, descriptions) <= own else None


def compare(
    a: Annotated[
        Path,
        typer.Argument(
            help="Reference: an experiment directory (exp_0001), or a workflow directory for its last used experiment."
        ),
    ],
    b: Annotated[Path, typer.Argument(help="Experiment or workflow directory to compare with A.")],
    metric: Annotated[
        str | None,
        typer.Option(help="Any metric of `table`. Default: the quantity of both headlines, or else the main metric."),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    fail_on_regression: Annotated[
        bool,
        typer.Option(
            "--fail-on-regression",
            help="Exit with code 1 if a cell is worse or missing in B, or nothing can be tested.",
        ),
    ] = False,
    tolerance: Annotated[
        float | None,
        typer.Option(min=0, help="Allowed regression per cell: in --metric, rank_by, or else the main metric."),
    ] = None,
    allow_subset: Annotated[
        bool, typer.Option("--allow-subset", help="Let B pass if its cells are a subset of the cells of A.")
    ] = False,
) -> None:
    """Compare two experiments cell by cell: gossipsim compare workflow/quickstart/exp_0001 workflow/quickstart/exp_0002

    The table shows, for each cell, the difference B - A of the metric's last value with its 95% confidence interval and
    p-value (paired by seed), and how many runs end with bitwise identical parameters. Below it, differences in
    configuration and versions are listed. Tuned methods are compared by their best candidates. A cell is worse if some
    of its seeds no longer have a result, or if its metric declined significantly beyond the tolerance, with Holm's
    correction for the number of cells. A decline that cannot be tested also fails --fail-on-regression, and so does a
    cell of A without a counterpart. To try the example, run `gossipsim run quickstart` twice first.
    """
    from gossipsim.results import load
    from gossipsim.results.comparison import add_main_metric, compare_experiments
    from gossipsim.results.metrics import format_unknown_mode

    if allow_subset and not (fail_on_regression or json_):
        exit_with_error("--allow-subset has no effect without --fail-on-regression")
    with exit_on_error(FileNotFoundError, ValueError):
        first, second = load(a), load(b)
        chosen = _choose_metric(first, second, metric, has_tolerance=tolerance is not None)
        guards_all = metric is None and tolerance is None and (first.rank_by is None or first.rank_by != second.rank_by)
        compared = compare_experiments(
            first, second, chosen, tolerance or 0.0, allow_subset=allow_subset, guards_all=guards_all
        )
        if guards_all:
            compared = add_main_metric(compared, first, second)
    if fail_on_regression and any(pair.mode is None for pair in compared.pairs):
        exit_with_error(f"--fail-on-regression: {format_unknown_mode(compared.metric)}")
    if not compared.pairs:
        example = f": {compared.describe_unmatched()}" if compared.only_a else ""
        problem = f"{a} and {b} have no common cell (same task, model, optimizer and swept values){example}"
        remedy = f"to see both in one table: {shlex.join(['gossipsim', 'table', str(a), str(b)])}"
        exit_with_error("\n".join([problem, *_describe_settings(first, second), remedy]))
    if json_:
        typer.echo(json.dumps(compared.as_json(), indent=2))
    else:
        _print_comparison(compared, [*first.runs, *second.runs])
        if metric is None and (decline := _describe_headline_decline(first, second, chosen)):
            print_plain(make_console(), decline)
        if fail_on_regression and compared.failure:
            typer.echo(f"--fail-on-regression: {compared.failure}", err=True)
    raise typer.Exit(FAILED if fail_on_regression and compared.failure else 0)


def _describe_settings(a: Results, b: Results) -> list[str]:
    """A line for each setting in which two experiments differ."""
    from gossipsim.results.inventory import find_differing_settings, read_stored_experiment

    first, second = read_stored_experiment(a.directory), read_stored_experiment(b.directory)
    paths = find_differing_settings([first, second])
    return [f"{path}: {first.format_values(path)} in A, {second.format_values(path)} in B" for path in paths]


def _choose_metric(a: Results, b: Results, metric: str | None, *, has_tolerance: bool = False) -> str:
    """The metric to compare.

    Raises:
        ValueError: naming the available metrics, if `metric` is not one of both experiments.
    """
    from gossipsim.results.comparison import choose_compared_metric, resolve_compared_metric

    selected = metric or choose_compared_metric(a, b, has_tolerance=has_tolerance)
    try:
        return resolve_compared_metric(a, b, selected or "")
    except ValueError:
        common = [name for name in a.metrics if name in b.metrics]
        available = ", ".join(common) or "none"
        raise ValueError(f"--metric {metric}: not recorded in both experiments; available: {available}") from None


def _describe_headline_decline(a: Results, b: Results, compared_metric: str) -> str:
    """A line if the headline's quantity has declined, and the table shows another metric; otherwise ""."""
    from gossipsim.results.comparison import compare_experiments, find_headline_metric

    metric = find_headline_metric(a, b)
    if metric is None or metric == compared_metric:
        return ""
    pairs = compare_experiments(a, b, metric).pairs
    count = sum(pair.worse or (pair.declined and not pair.unchanged) for pair in pairs)
    if not count:
        return ""
    return f"the headline's quantity has declined in {count} of {len(pairs)} cells; --metric {metric} tests it"


def _print_comparison(compared: ExperimentComparison, all_runs: Sequence[Run]) -> None:
    from gossipsim.results.caveats import list_caveats_on_values
    from gossipsim.results.cell_names import CellNames
    from gossipsim.results.cells import name_metric
    from gossipsim.results.short_labels import shorten_run_labels

    console = make_console()
    cells = [pair.cells[0] for pair in compared.pairs]
    runs = [(cell.complete or cell.runs)[0] for cell in cells]
    if console.is_terminal and not compared.only_a:  # a cell without a partner may differ in any parameter
        runs = shorten_run_labels(runs)
    names = CellNames(run.coordinates for run in runs)
    for table in compared.by_metric:
        _print_pairs(console, table, names.full, name_metric(table.metric, all_runs))
    if names.shared:
        print_plain(console, f"all rows: {names.shared}")
    cells = [cell for pair in compared.pairs for cell in pair.cells]
    for caveat in list_caveats_on_values(cells, [table.metric for table in compared.by_metric]):
        print_plain(console, caveat)
    _print_cell_differences(console, compared.pairs, names.full, compared.metric)
    _print_experiment_differences(console, compared)
    _print_totals(console, compared)


def _print_pairs(console: Console, compared: ExperimentComparison, names: list[str], title: str) -> None:
    """Prints the table with a row for each cell that both experiments have."""
    from gossipsim.results.run_metrics import resolve_metric

    rows = [_format_row(pair, pair.target_metric or compared.metric) for pair in compared.pairs]
    if not resolve_metric(compared.metric).is_summary:
        title += ", last value"
    console.print(f"{title}: mean ± standard deviation over complete seeds", markup=False, highlight=False)
    heads = ("cell", "A", "B", "B - A", "95% interval", "p", "p (Holm)", "identical", "")
    columns = [names, *zip(*rows, strict=True)]
    print_table(console, [Column(head, texts, head == "cell") for head, texts in zip(heads, columns, strict=True)])
    if any(pair.change and pair.change.factor for pair in compared.pairs):
        print_plain(console, "×: B over A, in geometric means")


def _print_cell_differences(console: Console, pairs: Sequence[CellPair], names: list[str], metric: str) -> None:
    from gossipsim.results.metrics import is_cost

    by_difference = group_by(zip(names, pairs, strict=True), lambda row: row[1].differs)
    for difference, members in by_difference.items():
        if not difference:
            continue
        cells = "all cells"
        if len(members) < len(pairs):
            cells = "; ".join(name for name, _ in members)
        print_plain(console, f"B differs from A in {difference} ({cells})")
    for name, pair in zip(names, pairs, strict=True):
        if pair.target_metric:
            reason = "misses the target" if is_cost(metric) else f"lacks {metric}"
            print_plain(console, f"{name} {reason} in A and in B, so its row compares {pair.target_metric}")
        for part, (in_a, in_b) in pair.classes.items():
            text = f"{' · '.join(pair.labels)}: the {part} is {in_a} in A, but {in_b} in B"
            for line in list_warning_lines([WarningText("unfair-comparison", text)]):
                print_plain(console, line)


def _print_experiment_differences(console: Console, compared: ExperimentComparison) -> None:
    for labels in compared.only_a:
        print_plain(console, f"only in A: {' · '.join(labels)}")
    for labels in compared.only_b:
        print_plain(console, f"only in B: {' · '.join(labels)}")
    for section, differences in (("configuration", compared.configuration), ("environment", compared.environment)):
        for path, (in_a, in_b) in differences.items():
            print_plain(console, f"{section}: {path}: {json.dumps(in_a)} -> {json.dumps(in_b)}")


def _print_totals(console: Console, compared: ExperimentComparison) -> None:
    pairs = compared.pairs
    worse = len({pair.labels for table in compared.by_metric for pair in table.pairs if pair.worse})
    identical = sum(pair.same_bits == pair.shared > 0 for pair in pairs)
    unchecked = sum(not (pair.checked or pair.worse) for pair in pairs)
    if unchecked:
        print_plain(console, f"{unchecked} of {len(pairs)} cells cannot be tested")
    print_plain(console, f"{len(pairs)} cells in both: {identical} bitwise identical, {worse} worse in B")


def _format_row(pair: CellPair, metric: str) -> list[str]:
    from gossipsim.results.cells import mark_cut_round
    from gossipsim.results.numbers import format_comparison, format_number
    from gossipsim.results.report.metrics import format_summary

    change = pair.change
    means = [format_summary(cell.summary(metric), metric, cell) for cell in pair.cells]
    difference = interval = p = ""
    if change is not None:
        size, interval = format_comparison(change)
        sign = "+" if change.difference > 0 else ""
        difference = sign + format_number(change.difference)
        if change.factor is not None:
            difference += f" ({size})"
        if change.p is not None:
            p = f"{change.p:.2g}"
    missing = f", {len(pair.incomplete)} seeds incomplete" if pair.incomplete else ""
    verdict = f"worse{missing}" if pair.worse else ""
    if change is not None and change.lost_seeds > len(pair.incomplete):
        verdict = f"{verdict} ({change.lost_seeds} seeds lost)".strip()
    p_holm = "" if pair.p_holm is None else f"{pair.p_holm:.2g}"
    marked = map(mark_cut_round, means, pair.cells)
    return [*marked, difference, interval, p, p_holm, f"{pair.same_bits}/{pair.shared}", verdict]


def cite(
    path: Annotated[
        Path, typer.Argument(help="Run, experiment or workflow directory, archive, or experiment file.", metavar="PATH")
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Print the BibTeX entries to cite for a run: gossipsim cite workflow/quickstart > references.bib

    The entries cover the strategy, optimizer, feasible set, topology, weights, compression, partition, data and
    software that the run used. The command only reads files.
    """
    from gossipsim.results.report.citations import cite, read_run_specs
    from gossipsim.spec.config import ConfigError
    from gossipsim.utils.text import format_error_line

    try:
        citations, unknown = cite(*read_run_specs(path))
    except ConfigError as error:
        exit_with_error(str(error))
    except (OSError, ValueError) as error:
        exit_with_error(format_error_line(error))
    if as_json:
        typer.echo(
            json.dumps({"citations": [asdict(citation) for citation in citations], "unknown": unknown}, indent=2)
        )
        return
    for citation in citations:
        typer.echo("".join(f"% {reason}\n" for reason in citation.reasons) + citation.bibtex + "\n")
    for class_path in unknown:
        typer.echo(f"% no entry for {class_path}")
    if unknown:
        typer.echo(f"no entry for {', '.join(unknown)}: add its citation yourself", err=True)


def animate(
    directory: Annotated[
        Path, typer.Argument(help="Run (.../seed_0), experiment (exp_0001) or workflow directory.", metavar="RUN")
    ],
    output: Annotated[
        Path | None,
        typer.Option(
            "-o", "--output", help="File to write: .gif or .mp4. Default: a .gif in the experiment's animations folder."
        ),
    ] = None,
    run: Annotated[
        str | None,
        typer.Option("--run", help="Labels of the run to animate, e.g. 'Adam ring seed_1'."),
    ] = None,
    metric: Annotated[str | None, typer.Option(help="Metric to plot in the upper panel, e.g. train_loss.")] = None,
    value: Annotated[
        str,
        typer.Option(
            help="Color of the nodes: distance (to their mean), or a metric of each node such as local_test_accuracy."
        ),
    ] = "distance",
    frames: Annotated[int, typer.Option(min=2, help="Maximum number of frames.")] = 100,
    fps: Annotated[float, typer.Option(min=0.5, max=50, help="Frames per second.")] = 12.0,
) -> None:
    """Animate a finished run: gossipsim animate workflow/quickstart --run 'ring seed_0' -o out.gif

    The animation shows the graph, with nodes colored by their distance to the mean, next to the curves. For an
    experiment, it shows the first complete run that matches --run. Writing .mp4 requires ffmpeg.
    """
    from gossipsim.results.report.figures.animation import AnimationOptions, animate

    with exit_on_error(OSError, ValueError):
        results, matches = _find_runs(directory, run)
        finished = [match for match in matches if match.status in ("complete", "diverged") and match.frames()]
        if not finished and not (directory / "run.json").is_file():
            raise ValueError(
                f"{directory}: none of the {len(matches)} runs is finished and has snapshots of its nodes (nodes.jsonl)"
            )
        selected = min(finished or matches, key=lambda match: match.status != "complete")
        written = animate(results, selected, output, AnimationOptions(metric, value, frames, fps))
    typer.echo(f"run: {selected.directory}")
    typer.echo(f"animation: {written}")


def _find_runs(directory: Path, selector: str | None) -> tuple[Results, list[Run]]:
    """The results of an experiment, and the runs that the directory and the words of `selector` name.

    Raises:
        ValueError: if no run matches.
        FileNotFoundError: if there is no experiment.
    """
    from gossipsim.results.reading import find_enclosing_experiment, load

    if (directory / "run.json").is_file():
        if selector is not None:
            raise ValueError(f"--run {selector!r}: {directory} is a single run; omit --run")
        experiment = find_enclosing_experiment(directory)
        if experiment is None:
            raise ValueError(f"{directory}: no parent folder of this run is an experiment (with resolved.json)")
        results = load(experiment)
        return results, [next(run for run in results.runs if run.directory.resolve() == directory.resolve())]
    results = load(directory)
    named = _match_descriptions(selector or "", [_describe_run(run) for run in results.runs])
    matches = [run for run in results.runs if _describe_run(run) in named]
    if not matches:
        known = ", ".join(dict.fromkeys(_describe_run(run) for run in results.runs[:5]))
        raise ValueError(f"--run {selector!r}: no run matches all these words; available: {known}, ...")
    return results, matches


def _describe_run(run: Run) -> str:
    return " ".join((*run.labels.values(), f"seed_{run.seed}")).lower()


def _match_descriptions(selector: str, descriptions: Sequence[str]) -> set[str]:
    """The descriptions of runs that contain all words of the selector. Whole words take precedence over parts."""
    words = _normalize_words(selector).split()
    totals = {}
    for description in descriptions:
        scores = [_score_word(word, _normalize_words(description)) for word in words]
        if all(scores):
            totals[description] = sum(scores)
    best = max(totals.values(), default=0)
    return {description for description, total in totals.items() if total == best}


def _normalize_words(text: str) -> str:
    """The text in lower case, with 1 for 1.0."""
    return _NUMBER.sub(lambda number: number[0].removesuffix(".0"), text.lower())


def _score_word(word: str, text: str) -> int:
    """How well a word matches: "sgd" scores 3 in "sgd(lr=1)", 2 in "d-sgd", 1 in "powersgd" and 0 in "adam".

    A match cannot begin or end within a number.
    """
    within_numbers: set[int] = set()
    for number in _NUMBER.finditer(text):
        within_numbers.update(range(number.start() + 1, number.end()))
    score = 0
    for match in re.finditer(re.escape(word), text):
        if within_numbers.intersection(match.span()):
            continue
        neighbors = text[: match.start()][-1:] + text[match.end() :][:1]
        if any(map(str.isalnum, neighbors)):
            score = max(score, 1)
        elif "-" in neighbors or "_" in neighbors:
            score = 2
        else:
            return 3
    return score
