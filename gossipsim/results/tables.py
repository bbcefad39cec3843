"""Tables of an experiment: results.csv (runs), results_mean.csv (cells), summary.json, exports in long format."""

import io
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from gossipsim.results.cells import Run
from gossipsim.results.csv_format import format_csv, to_csv_value
from gossipsim.results.files import LABELS, write_bytes, write_json, write_text
from gossipsim.results.long_format import Records, Row, list_long_columns
from gossipsim.results.metrics import WITHIN_ROUND, is_number
from gossipsim.results.reading import Results, load_whole
from gossipsim.results.statistics import Summary
from gossipsim.utils.containers import group_by
from gossipsim.utils.text import format_install_hint


def write_tables(source: Path | str | Results) -> None:
    """Writes results.csv, results_mean.csv and summary.json of an experiment."""
    results = load_whole(source)
    targets = results.cost_columns
    rows = [
        {name: row[name] for name in row if name not in targets or row[name] is not None} for row in results.table()
    ]
    write_text(results.directory / "results.csv", format_csv(results.columns, rows))
    write_text(results.directory / "results_mean.csv", format_csv(_list_mean_columns(results), mean_table(results)))
    write_json(results.directory / "summary.json", _build_summary(results))


def _list_mean_columns(results: Results) -> list[str]:
    """The columns of :func:`mean_table`, in order."""
    columns = [*LABELS, *results.paths]
    columns += [f"{name}_{statistic}" for name in results.metrics for statistic in ("mean", "std", "ci95")]
    targets = results.cost_columns
    columns += [f"{name}_{statistic}" for name in targets for statistic in ("mean", "std", "ci95", "n")]
    mark = [WITHIN_ROUND] if WITHIN_ROUND in results.columns else []
    return [*columns, "n", "diverged", "selected", *mark]


def mean_table(results: Results) -> list[dict[str, Any]]:
    """One row per cell, with the columns of results_mean.csv. Undefined values, such as the std of one seed, are
    absent.

    The cost of a target is averaged over the complete seeds that reached it; ``_n`` is their number. If it is less than
    ``n``, the mean covers the faster seeds only.
    """
    rows = []
    winners = {id(each.chosen.cell): each.standing for each in results.selections if each.chosen and each.final_runs}
    cost_columns = results.cost_columns
    for whole in results.cells:
        cell = winners.get(id(whole), whole)  # without the seeds that have selected it
        row: dict[str, Any] = {**cell.swept, **cell.labels}
        row |= {} if cell.tuned is None else {"selected": int(id(whole) in winners)}
        for metric in results.metrics:
            row |= _summary_to_columns(metric, cell.summary(metric))
        for column in cost_columns:
            row |= _summary_to_columns(column, cell.summary(column)) | {f"{column}_n": len(cell.values(column))}
        row |= {WITHIN_ROUND: True} if cell.ends_within_round else {}
        rows.append({**row, "n": len(cell.complete), "diverged": cell.diverged})
    return rows


def _summary_to_columns(name: str, summary: Summary | None) -> dict[str, float]:
    if summary is None:
        return {}
    statistics = {f"{name}_mean": summary.mean, f"{name}_std": summary.std, f"{name}_ci95": summary.ci95}
    return {column: value for column, value in statistics.items() if value is not None}


def _build_summary(results: Results) -> dict[str, Any]:
    by_task = group_by(results.runs, lambda run: run.labels["task"])
    verdicts = Counter(run.verdict for run in results.runs if run.verdict)
    return {
        "name": results.name,
        "key": results.key,
        "runs": len(results.runs),
        "status": dict(Counter(run.status for run in results.runs)),
        **({"verdicts": dict(verdicts)} if verdicts else {}),
        "best": {task: _find_best_values(runs, results.metrics) for task, runs in by_task.items()},
        "directories": {run.directory.relative_to(results.directory).as_posix(): run.status for run in results.runs},
    }


def _find_best_values(task_runs: Sequence[Run], metrics: Sequence[str]) -> dict[str, Any]:
    """For each metric of a task: its best value at any evaluation of a complete run, and which run had it."""
    best_values: dict[str, Any] = {}
    for metric in metrics:
        runs = [run for run in task_runs if run.status == "complete" and metric in run.best]
        if runs:
            choose = max if runs[0].mode(metric) == "max" else min
            run = choose(runs, key=lambda run: run.best[metric])
            best_values[metric] = {"value": run.best[metric], **run.labels, "seed": run.seed, "key": run.key}
    return best_values


_CHUNK_ROWS = 50_000  # rows that are held as Python objects at a time


def export(results: Results, path: Path, records: Records = "history") -> None:
    """Writes :meth:`gossipsim.results.Results.long` as .csv or .parquet, by the suffix of `path`.

    Floats keep all digits. Swept values that are not numbers are written as text, nested ones as JSON. The metadata of
    a Parquet file contain the name and key of the experiment.

    Raises:
        ValueError: for any other suffix.
        ModuleNotFoundError: for Parquet without pyarrow.
    """
    rows = results.long(records)
    columns = list_long_columns(results.runs, results.paths, records)
    if path.suffix == ".csv":
        present = ({name: value for name, value in row.items() if value is not None} for row in rows)
        write_bytes(path, format_csv(columns, present).encode(errors="backslashreplace"))
    elif path.suffix == ".parquet":
        write_bytes(path, _encode_parquet(results, columns, rows))
    else:
        command = shlex.join(["gossipsim", "export", str(results.directory), str(path.parent / path.stem)])
        raise ValueError(
            f"{path}: the file name must end in .csv or .parquet; for the model, give a folder without -o: {command}"
        )


def _encode_parquet(results: Results, columns: Sequence[str], rows: Iterator[Row]) -> bytes:
    try:
        import pyarrow as pa  # type: ignore[import-untyped]
        from pyarrow import parquet
    except ModuleNotFoundError as error:
        hint = f"Parquet needs pyarrow: {format_install_hint('pyarrow')}, or export to .csv"
        raise ModuleNotFoundError(hint, name=error.name) from error
    types: dict[str, Any] = dict.fromkeys(columns, pa.string())
    types |= {"seed": pa.int64(), "step": pa.int64(), "round": pa.int64(), "epoch": pa.float64(), "value": pa.float64()}
    if WITHIN_ROUND in columns:
        types[WITHIN_ROUND] = pa.bool_()
    for swept in results.paths:
        values = [value for run in results.runs if (value := run.labeled_values.get(swept)) is not None]
        if values and all(map(is_number, values)):
            types[swept] = pa.int64() if all(isinstance(value, int) for value in values) else pa.float64()
    text_columns = [name for name in columns if types[name] == pa.string()]
    metadata = {"experiment": results.name, "key": results.key}
    schema, sink = pa.schema(list(types.items()), metadata=metadata), io.BytesIO()
    with parquet.ParquetWriter(sink, schema, compression="zstd") as writer:
        while chunk := list(islice(rows, _CHUNK_ROWS)):
            for row in chunk:
                row |= {
                    name: str(to_csv_value(row[name])) for name in text_columns if not isinstance(row[name], str | None)
                }
            writer.write_table(pa.Table.from_pylist(chunk, schema))
    return sink.getvalue()
