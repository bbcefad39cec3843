"""Reads an experiment from its files: runs, cells (runs that differ only in their seed), and selected candidates."""

from __future__ import annotations

import shlex
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from importlib import import_module
from os import PathLike
from pathlib import Path
from typing import Any, Literal, NamedTuple

from gossipsim.results.archive import RECORDS, unpack_archive
from gossipsim.results.baselines import REAL_COLUMNS, Baseline
from gossipsim.results.cells import Cell, Run, get_metric, has_records_within_rounds, name_metric
from gossipsim.results.contest import Ranking
from gossipsim.results.existing import join_cells
from gossipsim.results.files import LABELS, LAST_USED, find_experiments, read_json, read_jsonl
from gossipsim.results.hints import describe_missing_folder, refuses_axes_options
from gossipsim.results.labels import Label
from gossipsim.results.lead import choose_lead
from gossipsim.results.lock import is_locked, read_lock_holders
from gossipsim.results.long_format import Records, iter_long_rows
from gossipsim.results.manifest import RUN_RECORD, ChangedResult, find_changed_records
from gossipsim.results.metrics import (
    COUNTERS,
    RECORDED_COUNTERS,
    WITHIN_ROUND,
    Modes,
    format_mode_override,
    merge_modes,
    mode_of,
)
from gossipsim.results.races import choose_cost_unit, infer_rank_by
from gossipsim.results.rank_by import RANKS_BY_TARGET, USES_FINEST_TARGET, explain_other_metric, lacks_counterpart
from gossipsim.results.recorded_run import is_isolated
from gossipsim.results.rivals import is_comparable
from gossipsim.results.run_metrics import Metric, find_metric, list_derived_counters
from gossipsim.results.run_record import RunRecord
from gossipsim.results.selection import (
    Selection,
    SelectionRule,
    format_selection_rules,
    list_doubtful_edges,
    select_candidates,
    select_cells,
)
from gossipsim.results.short_labels import LabelCache, select_by_any_label, shorten_labels
from gossipsim.results.states import RESULT_STATES
from gossipsim.results.study import select_shown
from gossipsim.results.targets import name_cost_column, parse_cost, target_columns
from gossipsim.results.versions import describe_version_differences
from gossipsim.results.within_round import infer_marks
from gossipsim.spec.caller import ExperimentWarning, warn_caller
from gossipsim.spec.config import Figure
from gossipsim.spec.config.shipped import RESULTS_PREFIX, find_builtin_results
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.utils.containers import get_nested, group_by
from gossipsim.utils.freed_memory import reduce_garbage_collection
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.processes import Process
from gossipsim.utils.spelling import PYTHON, use_spelling
from gossipsim.utils.waiting import is_terminal

_START_SECONDS = 30.0
"""Seconds to wait for a launcher that has locked a new experiment, but has not listed its runs yet."""

_WRITE_SECONDS = 0.1
"""Seconds in which a launcher finishes a line, or moves the files of a run."""


class BestRun(NamedTuple):
    """A run, and the metric or cost by which it was chosen."""

    run: Run
    metric: str


@dataclass(frozen=True)
class Results:
    """The runs of one experiment, in grid order, then by task, model, optimizer and seed.

    Attributes:
        directory: The folder of the experiment.
        runs: All runs.
        swept: The dotted paths of the swept settings.
        targets: Target values by metric.
        selection: How the candidates of tuned optimizers are selected.
        report: The report.html that the command has written, or None.
        figures: The figures of the configuration, with their published points.
        sources: The original results, after `where` or a join; [] for a whole experiment.
        within: The paths of the settings held fixed when cells are compared; None if they are inferred.
        rank_by: The ranking criterion for tables, the headline, tuning and :meth:`best`; None if it is inferred.
    """

    directory: Path
    runs: list[Run]
    name: str = ""
    key: str = ""
    swept: list[str] = field(default_factory=list)
    targets: dict[str, list[float]] = field(default_factory=dict)
    selection: dict[str, Any] = field(default_factory=dict)
    report: Path | None = None
    figures: list[Figure] = field(default_factory=list)
    sources: list[Results] = field(default_factory=list)
    within: list[str] | None = None
    rank_by: str | None = None
    _is_rank_by_implied: bool = field(default=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        runs = [run.with_targets(self.targets) for run in self.runs]
        runs = [run if run.within == self.within else replace(run, within=self.within) for run in runs]
        runs = [run if run.rank_by == self.rank_by else replace(run, rank_by=self.rank_by) for run in runs]
        object.__setattr__(self, "runs", runs)

    @property
    def failed(self) -> list[Run]:
        """The runs that have ended with an error."""
        return [run for run in self.runs if run.status == "failed"]

    @cached_property
    def metrics(self) -> list[str]:
        """Names of the recorded metrics, in the order in which they first appear."""
        return list(dict.fromkeys(name for run in self.runs for name in run.recorded))

    @cached_property
    def cells(self) -> list[Cell]:
        """The cells: groups of runs that differ only in their seed."""
        groups = group_by(self.runs, lambda run: tuple(run.labels.values()))
        return [Cell(runs[0].labels, runs[0].swept, runs) for runs in groups.values()]

    @cached_property
    def selections(self) -> list[Selection]:
        """The candidate selected for each tuned optimizer; [] if nothing is tuned."""
        if len(self.sources) == 1:
            kept = {run.directory for run in self.runs}
            return [
                selection
                for selection in self.sources[0].selections
                if any(run.directory in kept for candidate in selection.candidates for run in candidate.cell.runs)
            ]
        return select_candidates(self.cells, self.selection.get("metric"), self.targets)

    @cached_property
    def selected_cells(self) -> list[Cell]:
        """All untuned cells, and the winner of each tuned method on the seeds of the experiment."""
        if len(self.sources) == 1:
            selected = {run.directory for run in self.sources[0].winners.runs}
            cells = [replace(cell, runs=[run for run in cell.runs if run.directory in selected]) for cell in self.cells]
            return [cell for cell in cells if cell.runs]
        return select_cells(self.cells, self.selections)

    @cached_property
    def winners(self) -> Results:
        """The runs of :attr:`selected_cells`, labeled with their method's name: "SGD" instead of "SGD(lr=0.1)"."""
        if not self.selections:
            return self
        tuning: dict[Path, dict[str, Any]] = {}
        for each in self.selections:
            budget = {"candidates": len(each.candidates), "tuning_seeds": each.tuning_seeds}
            fields = budget | {"edges": list_doubtful_edges(each)}
            tuning |= {run.directory: fields for run in each.standing.runs}
        runs = [run for cell in self.selected_cells for run in cell.runs]
        runs = [replace(run, labels=run.method_labels, **tuning.get(run.directory, {})) for run in runs]
        return replace(self, runs=runs, sources=[self])

    def where(self, **labels: Any) -> Results:
        """The runs with these labels, such as ``results.where(strategy="gossip", nodes=[8, 16])``.

        This never changes the winners of tuning.

        Args:
            labels: A label, or a list of labels to choose from, for "task", "model", "optimizer", "cell", "seed",
                "status", "problem", "method", or a swept or tuned setting. An optimizer's name stands for all its
                candidates. If no run has the label, it is matched as a class name, such as "SGD".

        Raises:
            ValueError: for a setting or a label that no run has, and if no run is left.
        """
        runs = self.runs
        for name, wanted in labels.items():
            choices = wanted if isinstance(wanted, list | tuple | set | range) else [wanted]
            kept = {id(run) for choice in choices for run in self._select_runs(name, choice)}
            runs = [run for run in runs if id(run) in kept]
        if not runs:
            raise ValueError(f"where: no run has all of {labels}")
        return replace(self, runs=runs, sources=[self])

    def _select_runs(self, name: str, wanted: Any) -> list[Run]:
        if name == "selected" and self.selections:  # it is not a setting of a run, but the result of all
            return [run for run in self.runs if self._describe_run(run)[name] == wanted]
        try:
            return select_by_any_label(self, name, wanted)
        except ValueError as error:
            raise ValueError(f"where: {error}") from None

    def _describe_run(self, run: Run) -> dict[str, Any]:
        """The columns that identify a run in a data frame."""
        row = {**run.labels, **{path: run.labeled_values[path] for path in self.paths if path in run.swept}}
        row |= {"seed": run.seed, "status": run.status}
        if self.selections:
            is_selected = run.tuned is None or run.directory in self._final_runs
            row |= {"method": run.method_labels["optimizer"], "selected": is_selected}
        row |= run.axis_names
        # A recorded metric keeps its name, such as `rank`.
        for name, value in run.tuned_values.items():
            row[f"tuned_{name}" if name in self.metrics else name] = Label.of(name, value)
        return row

    @cached_property
    def _label_cache(self) -> LabelCache:
        return LabelCache()

    @cached_property
    def _final_runs(self) -> set[Path]:
        """The directories of the winners' runs on the seeds of the experiment."""
        return {run.directory for selection in self.selections for run in selection.final_runs}

    @property
    def paths(self) -> list[str]:
        """The swept paths with a column of their own.

        Whole tasks, models and optimizers are identified by their labels.
        """
        return [path for path in self.swept if path not in LABELS]

    @property
    def columns(self) -> list[str]:
        """The columns of :meth:`table` and results.csv, in order."""
        last = [f"last_{name}" for name in self.metrics]
        best = [f"best_{name}" for name in self.metrics if name not in RECORDED_COUNTERS]
        verdict = ["verdict"] if any(run.verdict for run in self.runs) else []
        mark = [WITHIN_ROUND] if any(run.ends_within_round for run in self.runs) else []
        return [
            *(*LABELS, "seed", "status", "key", *self.paths),
            *(*last, *best, *self.cost_columns, "selected", *verdict, *mark),
        ]

    @property
    def cost_columns(self) -> list[str]:
        """The columns of results.csv with the costs of the targets."""
        return target_columns(self.targets, timed=False, recorded=[*self.metrics, *list_derived_counters(self.runs)])

    def table(self) -> list[dict[str, Any]]:
        """One row per run, with the :attr:`columns` of results.csv.

        Swept parts appear by their labels, as in :meth:`to_pandas`.
        Values that do not apply to a run are absent; the cost of a target that it has not reached is None.
        """
        rows = []
        cost_columns = self.cost_columns
        for run in self.runs:
            row: dict[str, Any] = {**run.labels, "seed": run.seed, "status": run.status, "key": run.key}
            row |= {path: run.labeled_values[path] for path in self.paths if path in run.swept}
            row |= {} if run.tuned is None else {"selected": int(run.directory in self._final_runs)}
            row |= {name: run.value(name) for name in cost_columns}
            row |= {f"last_{name}": value for name, value in run.last.items()}
            row |= {f"best_{name}": value for name, value in run.best.items()}
            row |= {} if run.verdict is None else {"verdict": run.verdict}
            row |= {WITHIN_ROUND: True} if run.ends_within_round else {}
            rows.append(row)
        return rows

    @refuses_axes_options
    def plot(
        self,
        metric: str | None = None,
        x: str = "epoch",
        ax: Any = None,
        *,
        best_so_far: bool = False,
        panels: str | Sequence[str] | bool = False,
        candidates: bool = False,
        final: bool = False,
        colors: str | Mapping[str, Any] | None = None,
        records: str = "history",
        figure: str | Mapping[str, Any] | None = None,
    ) -> Any:
        """Plots a metric over the epochs, or another counter, and returns the matplotlib axes.

        Without a metric, it draws the first figure of the report. The report shows the call that draws each of the
        other figures. Fonts, sizes and a color cycle follow `matplotlib.rcParams`.

        Each line is the mean over the seeds of a cell; its band is one standard deviation. The legend also lists the
        cells without a line, with the reason. Curves over rounds, bytes and time leave out evaluations within a round,
        and warn if too few remain.

        If `x` is a swept setting, the plot shows final values: a dot per seed, and the mean with one standard
        deviation. For a numeric setting, a line joins the means of each method. Seeds without a value are noted at
        their cell, as in "2/3 diverged". For a categorical setting, outliers far beyond the axis are noted, too. Cells
        without that setting are drawn as horizontal lines.

        - A curve uses the evaluations that all seeds have. If their costs differ, or their rounds end at different
          steps, each seed is interpolated linearly instead.
        - On a logarithmic axis, values that are zero up to rounding are drawn at `≈ 0`. Bars and bands are drawn
          equally long above and below the mean.
        - If the nodes start from different points, the consensus figure has a dotted line for mixing alone. It shrinks
          by SLEM² per round.
        - A linear axis leaves out the untrained model if its value would take up most of the axis.
        - Markers that coincide are drawn as rings around each other.
        - A hollow marker is the mean of a cell in which some seeds diverged, raised an error or lack the metric.
        - With `final=True`, a line joins strategies whose names agree up to a comma or a parenthesis.

        Args:
            metric: Any metric that tables accept, such as "test_accuracy". A metric with a single value per run, such
                as "best_val_loss", implies `final`.
            x: A counter, such as "step", "sample_gradients", "lmo_calls", "projections", "bits" or "seconds";
                or a swept setting as in :meth:`where`, such as "strategy" or "optimizer"; or a property of the graph,
                "spectral_gap" or "max_degree".
            ax: Axes on which all lines are drawn, without panels; None creates a figure. Earlier lines stay in view and
                in the legend, and new lines get different colors and names.
            best_so_far: Draw the best value of each seed up to each point.
            panels: A swept setting, such as "strategy", or several, to get a panel per value. True chooses them as the
                report does.
            candidates: Draw all candidates of tuned methods, instead of their :attr:`winners`. `x` may then be a
                tuned parameter.
            final: Draw a point per cell, at the final values of the metric and of the counter `x`, such as
                "bytes_sent". A gray line is the Pareto frontier: the best value within each budget. In joined results,
                it covers the first experiment, and the cells of the other experiments are stars.
            colors: A swept setting, to get a color per value. Curves of one color then differ in line style. Or a dict
                of colors by label, such as `{"gossip": "black"}`. A label is a value of a setting, or a legend's entry.
            records: "steps" draws a curve from steps.jsonl.
            figure: Instead of a metric, the name of one of the experiment's `figures`, or a dict that describes a
                figure.

        Returns:
            The `Axes`. With `panels`, the first panel. The others are in `ax.figure.axes`. They share its
            limits, unless each shows another task.

        Raises:
            ValueError: for a metric or a counter that no run has recorded, or panels of a setting that is not swept.
        """
        with reduce_garbage_collection():
            from gossipsim.results.report.figures.user_axes import plot

        options = {"best_so_far": best_so_far, "panels": panels, "candidates": candidates, "final": final}
        return plot(self, metric, x, ax, colors=colors, records=records, figure=figure, **options)

    def protocol(self) -> str:
        """A paragraph on the budget and the tuning: values tried, candidates, metric, seeds and winners.

        For an image task, it states the sizes of the sets, and where the validation images come from. If the entries
        of `method` differ in their strategy, it states that, too. It is "" if none of these applies.
        """
        from gossipsim.results.report.tuning import describe_protocol

        return describe_protocol(self)

    def compare(self, metric: str, baseline: Baseline) -> Any:
        """Compares each of the :attr:`winners` with the baseline that has the same swept settings, paired by seed.

        Args:
            metric: Any metric that tables accept: a final value, a best value, or the cost of a target. "test_accuracy"
                scores the averaged model, and "local_test_accuracy_mean" scores the nodes' own models.
            baseline: The labels of the baseline, as in :meth:`where`, such as ``{"strategy": "gossip"}``. In joined
                results, "frontier" compares each cell of the later experiments with the best cell of the first
                experiment that sends no more bytes, or else with the cheapest. That cell is chosen on the validation
                set, and the column `baseline` has its labels.

        Returns:
            A ``pandas.DataFrame`` with a row per cell other than the baselines: the swept settings, `difference`
            (method minus baseline), its 95% interval from `low` to `high`, `p`, `p_holm` (corrected for all tested
            rows), the number of seeds `n`, `lost_seeds`, which have no value in one of the two cells, and `differs`.
            Named problems and methods have the columns `problem` and `method`, as in :meth:`to_pandas`.
            `differs` lists other differences between the two cells, such as steps, bytes or candidates, with both
            values. Interval and p-values are NaN with one seed, without variance, or if a seed has diverged or raised.
            Errors that span orders of magnitude are tested on a log scale, and also have `factor`, `factor_low` and
            `factor_high`.

        Raises:
            ValueError: for an unknown metric, setting or label, or if several baselines fit a cell.
        """
        from gossipsim.results.report.requested import list_differences

        rows = list_differences(self, metric, baseline)
        return import_module("pandas").DataFrame(rows).astype(dict.fromkeys(REAL_COLUMNS, float))

    @use_spelling(PYTHON)
    def to_latex(
        self,
        metrics: str | Sequence[str] | None = None,
        *,
        rows: str | Sequence[str] | None = None,
        columns: str | Sequence[str] | None = None,
        percent: bool = False,
        spread: Literal["std", "ci95"] = "std",
        baseline: Baseline | None = None,
        within: str | Sequence[str] | None = None,
    ) -> str:
        """The table of the :attr:`winners` that `gossipsim table` prints, as a ``tabular`` for booktabs.

        Args:
            metrics: Metrics, columns of results.csv, "spectral_gap" or "max_degree". Default: the main metrics.
            rows: The settings in the rows, with `columns`. Default: "optimizer".
            columns: The settings in the columns, for a table of one metric. With two settings, the first one groups the
                columns.
            percent: Show accuracies and other scores in percent.
            spread: The value after ±: "std", or "ci95" for half the 95% confidence interval.
            baseline: Show the differences of :meth:`compare`. With `columns`, they follow the table of means.
            within: Settings held fixed when cells are compared: ["topology"] marks the best method on each graph.
                [] lets all cells compete. Default: `within` of the experiment, or else inferred from the sweep.

        Raises:
            ValueError: for an unknown metric or setting, or if several cells share an entry.
        """
        from gossipsim.results.report.requested import format_table

        return format_table(
            self, "latex", metrics, rows, columns, percent=percent, spread=spread, baseline=baseline, within=within
        )

    @use_spelling(PYTHON)
    def to_markdown(
        self,
        metrics: str | Sequence[str] | None = None,
        *,
        rows: str | Sequence[str] | None = None,
        columns: str | Sequence[str] | None = None,
        percent: bool = False,
        spread: Literal["std", "ci95"] = "std",
        baseline: Baseline | None = None,
        within: str | Sequence[str] | None = None,
    ) -> str:
        """The table of :meth:`to_latex` in Markdown."""
        from gossipsim.results.report.requested import format_table

        return format_table(
            self, "markdown", metrics, rows, columns, percent=percent, spread=spread, baseline=baseline, within=within
        )

    def to_pandas(self) -> Any:
        """A ``pandas.DataFrame`` with one row per evaluation: labels, swept values, seed and everything recorded.

        A swept part appears by its label, which also gives access to its spec: `label["class"]`. If anything is tuned,
        the frame has all candidates, with the columns `method`, `selected` and one per tuned parameter.
        If any evaluation was taken within a round, the Boolean column `within_round` shows which.
        """
        unmarked = {WITHIN_ROUND: False} if has_records_within_rounds(self.runs) else {}
        rows = []
        for run in self.runs:
            columns = self._describe_run(run) | unmarked
            rows += [columns | record for record in run.history]
        pandas = import_module("pandas")
        frame = pandas.DataFrame(rows)
        for name in {name for row in rows for name, value in row.items() if isinstance(value, Label)}:
            frame[name] = pandas.Series([row.get(name) for row in rows], dtype=object)  # not converted to plain text
        return frame

    def best(self, metric: str | None = None) -> Run:
        """The complete run with the best final value of a metric, among the :attr:`winners`.

        When ranking by an error such as `suboptimality`, converged cells come first, ordered by their cost. This also
        applies by default if tables lead with an error. With `rank_by`, the default is the best run of the best cell,
        with validation data in place of test data.

        Args:
            metric: The metric to rank by. Default, as in tuning: the validation accuracy or loss of the models that
                tables rank, or else `train_loss`. Test data decide only if you name their metric.

        Raises:
            ValueError: if no complete run has the metric, or its direction is unknown.

        Warns:
            ExperimentWarning: if the choice cannot follow `rank_by`.
        """
        return self._choose_best(metric).run

    def _choose_best(self, metric: str | None = None) -> BestRun:
        cells = select_shown(self).cells
        # Seeds that were stored without the validation metric are left out, unless a cell has no others.
        measured = [replace(cell, runs=[run for run in cell.runs if not lacks_counterpart(run)]) for cell in cells]
        if metric is None and all(cell.runs for cell in measured):
            cells = measured
        runs = [run for cell in cells for run in cell.complete]
        lead = choose_lead(cells, metric, use="model")
        name = lead.metric or "train_loss"
        if metric is None and self.rank_by not in (None, name) and lead.rank_by is None and len(runs) > 1:
            text = f"the best run is chosen {explain_other_metric(self.rank_by or '', name)}"
            warn_caller([WarningText("deciding-metric", text)])
        ranking = Ranking(cells, name)
        if lead.rank_by or (ranking.race and parse_cost(name) is None):  # these rank cells, and not single runs
            name = ranking.race.cost if ranking.race else ranking.final_metric
            runs = ranking.best.complete if ranking.ranked and ranking.has_direction else runs
        read = Run.value if metric or lead.rank_by else _read_default_score
        values = [(value, run) for run in runs if (value := read(run, name)) is not None]
        if not values:
            if runs and parse_cost(name) is not None:
                find_metric(name, runs)  # its error says how to declare the target
            raise ValueError(f"no complete run has {name!r}; there are {', '.join(self.metrics)}")
        return _select_best(get_metric(cells, name), values)

    def model(self, metric: str | None = None, *, node: int | str | None = None, best: bool = False) -> Any:
        """The trained model of the :meth:`best` run: the mean over its nodes, or one node's; see :meth:`Run.model`."""
        return self.best(metric).model(node, best=best)

    def export(
        self, folder: str | PathLike[str], node: int | str | None = None, *, merged: bool = False, best: bool = False
    ) -> Path:
        """Writes the trained model of the :meth:`best` run to a new folder; see :meth:`Run.export`."""
        return self.best().export(folder, node, merged=merged, best=best)

    def config(self) -> dict[str, Any]:
        """The configuration. A warning lists Python objects that have no class path."""
        document: dict[str, Any] = read_json(self.directory / "config.json")
        objects = sorted({path for path in iter_class_paths(document) if path.startswith(GIVEN)})
        if objects:
            text = f"Python objects without a class path: {', '.join(objects)}; define them in a module"
            issue_warning(WarningText("unidentified-code", text), UserWarning, stacklevel=2)
        return document

    def __repr__(self) -> str:
        from gossipsim.results.report.overview import Overview

        states = Counter(run.status for run in self.runs)
        counts = ", ".join(f"{count} {status}" for status, count in states.items())
        title = self.name if self.sources else self.directory
        if not is_terminal(sys.stdout):
            return f"{title}: {counts}\n{Overview(self).to_text()}"
        command = shlex.join(["gossipsim", "report", *self._list_directories()])
        footer = f"report: {self.report}" if self.report else f"For a report, run: {command}"
        return Overview(shorten_labels(self)).to_terminal(f"{title}: {counts}", footer)

    def _list_directories(self) -> list[str]:
        """The experiments that these results come from."""
        directories = [directory for source in self.sources for directory in source._list_directories()]
        return list(dict.fromkeys(directories)) or [str(self.directory)]

    def _repr_html_(self) -> str:
        from gossipsim.results.report.overview import Overview

        return Overview(self).to_html()

    def overview(self) -> list[list[str]]:
        """A table of the :attr:`winners`, with a header row: mean and standard deviation of the main metrics."""
        from gossipsim.results.report.overview import Overview

        overview = Overview(self)
        head, *rows = overview.list_rows()
        keys = {column.title: name_metric(name, self.runs) for name, column in overview.metrics.items()}
        return [[keys.get(title, title) for title in head], *([text.strip() for text in row] for row in rows)]

    def long(self, records: Records = "history") -> Iterator[dict[str, Any]]:
        """One row per number in all histories, in all steps, or (``"runs"``) in :meth:`table`.

        Keys: task, model, optimizer, cell, the swept paths, seed, status, step, epoch, round, metric, value; None if
        one does not apply. Histories also have `within_round`, as in :meth:`to_pandas`.
        ``pandas.DataFrame(results.long())`` is a data frame.

        Raises:
            ValueError: for an unknown kind of records.
        """
        return iter_long_rows(self.runs, self.table(), self.paths, records)


def load(directory: Path | str, *others: Path | str, assume_equal: bool = False) -> Results:
    """Reads the results of an experiment. For a workflow directory, it reads the experiment that was used last.

    Damaged files of a run are skipped. A :class:`ChangedResult` warning and :attr:`Run.doubts` list them,
    with all other files that have changed since they were written. Weights above 1 MiB are checked only by their size
    until they are used.

    If several experiments are joined:

    - A run that is in several experiments counts once.
    - Seeds from another machine or job form one cell if their samples and code are equal. Their folders may differ, and
      so may a variable named `seed`.
    - If anything else differs in your objects, the later cell is marked `#2`, with a warning. `assume_equal=True` or
      `--assume-equal` declares objects, code and files with equal names to be equal.
    - Even then, two cells stay separate if the same seed has different final parameters in them, or if they have
      different revisions.
    - Candidates of one method are pooled, and the winner is selected again. This needs the same `selection`. If
      different methods were tuned with different `selection`s, each keeps its winner, with a warning. `where` never
      changes a winner.

    Args:
        directory: An experiment such as "workflow/quickstart/exp_0001", its workflow "workflow/quickstart", an
            archive "study.zip" from `gossipsim export`, or results in the package, such as "builtin:optimizers_mnist".
        others: Further experiments, whose runs are joined with these. Seeds with equal settings form one cell, and a
            setting in which the experiments differ counts as swept. Tuned experiments get a warning if their versions
            of torch or numpy, or their rules of selection, differ.
        assume_equal: Declares that Python objects, code and files with equal names are equal, so that seeds join even
            if the records cannot show that.

    Returns:
        All runs of the experiment, as the original call returned them.

    Raises:
        FileNotFoundError: if `directory` is not an experiment, a workflow or an archive.
        ValueError: if resolved.json is damaged, an archive is refused, or joined experiments select the winner of
            one method by different rules.

    Example:
        The last metrics of the best run::

            gs.load("workflow/quickstart").best().last
    """
    if others or assume_equal:
        return _join_results([load(path) for path in (directory, *others)], assume_equal=assume_equal)
    path = resolve_experiment(directory)
    try:
        return _read_experiment(path)
    except (LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"{directory}: the records are damaged ({type(error).__name__}: {error})") from error


def _read_default_score(run: Run, metric: str) -> float | None:
    """No isolated node has the averaged model, so their own models count, on the same data as the other runs."""
    if is_isolated(run) and f"local_{metric}_mean" in run.last:
        return run.last[f"local_{metric}_mean"]
    return run.value(metric)


def _select_best(metric: Metric, values: Sequence[tuple[float, Run]]) -> BestRun:
    runs = [run for _, run in values]
    mode = metric.mode(runs[0].modes)
    if mode is None and metric.field not in COUNTERS:  # for a cost, lower is better
        raise ValueError(
            f"it is unknown whether higher or lower {metric.name} is better; set `metrics` in the configuration, "
            f"or repeat the call with {format_mode_override(metric.field)}"
        )
    if not metric.is_comparable(runs):
        warn_caller([metric.explain_different_sets()])
    choose = max if mode == "max" else min
    _, best = choose(values, key=lambda pair: pair[0])
    return BestRun(best, metric.name)


def _read_experiment(path: Path) -> Results:
    plan = read_json(path / "resolved.json")
    declared_modes: Modes = plan.get("metrics", {})
    runs = _read_runs(path, plan["runs"], declared_modes)
    for run in runs:
        if run.doubts:
            issue_warning(
                WarningText("unverified-result", f"{run.directory}: {', '.join(run.doubts)}"),
                ChangedResult,
                stacklevel=2,
            )
    results = Results(
        directory=path,
        runs=runs,
        name=plan.get("name", path.name),
        key=plan.get("key", ""),
        swept=list(plan.get("swept", [])),
        targets={metric: list(values) for metric, values in plan.get("targets", {}).items()},
        selection=dict(plan.get("selection", {})),
        figures=[Figure.model_validate(figure) for figure in plan.get("figures", [])],
        within=plan.get("within"),
    )
    if rank_by := plan.get("rank_by"):
        return replace(results, rank_by=get_metric(results.cells, rank_by).name)
    if plan.get(USES_FINEST_TARGET):
        return replace(results, rank_by=infer_rank_by(results.cells, results.targets), _is_rank_by_implied=True)
    if plan.get(RANKS_BY_TARGET):  # its unit follows from the records
        error, values = next(iter(results.targets.items()))
        return replace(results, rank_by=name_cost_column(choose_cost_unit(results.cells), error, values[0]))
    return results


def _join_results(parts: list[Results], *, assume_equal: bool) -> Results:
    rules = [part.selection for part in parts if part.selections] or [{}]
    swept = list(dict.fromkeys(path for part in parts for path in part.swept))
    cells = [(part.name, cell) for part in parts for cell in part.cells]
    runs, swept = join_cells(cells, swept, assume_equal=assume_equal)
    runs = _keep_selection_rules(runs, parts)
    for text in describe_version_differences([(part.name, part.directory) for part in parts if part.selections]):
        issue_warning(WarningText("unfair-comparison", text), ExperimentWarning, stacklevel=3)
    targets: dict[str, list[float]] = {}
    for part in parts:
        for metric, values in part.targets.items():
            targets[metric] = list(dict.fromkeys([*targets.get(metric, ()), *values]))
    rule = dict(rules[0])
    if len({each.get("widen", 0) for each in rules}) > 1:  # it then holds only for some methods
        rule.pop("widen", None)
    name = " + ".join(dict.fromkeys(part.name for part in parts))
    within = next((part.within for part in parts if part.within is not None), None)
    directory = parts[0].directory
    joined = Results(directory, runs, name, swept=swept, targets=targets, selection=rule, sources=parts, within=within)
    for part in parts:
        if part.rank_by is None:
            continue
        if not part._is_rank_by_implied or is_comparable(joined.cells, part.rank_by):
            joined = replace(joined, rank_by=part.rank_by, _is_rank_by_implied=part._is_rank_by_implied)
            break
    return replace(joined, runs=_keep_rank_by(runs, parts, joined.rank_by))


def _keep_rank_by(runs: list[Run], parts: Sequence[Results], rank_by: str | None) -> list[Run]:
    """The joined runs. If an experiment has another `rank_by`, each candidate carries its own in `tuned`."""
    if all(part.rank_by == rank_by for part in parts):
        return runs
    by_key = {run.key: part.rank_by for part in reversed(parts) for run in part.runs}
    return [replace(run, tuned={"rank_by": by_key.get(run.key)} | run.tuned) if run.tuned else run for run in runs]


def _keep_selection_rules(runs: list[Run], parts: Sequence[Results]) -> list[Run]:
    """The joined runs. If their experiments select by different rules, each candidate carries its rule in `tuned`.

    Raises:
        ValueError: if the candidates of one method have different rules.
    """
    by_key: dict[str, set[SelectionRule]] = {}
    for part in parts:
        for run in part.runs:
            if run.tuned is not None:
                rule = run.tuned.get("selection", part.selection)
                by_key.setdefault(run.key, set()).add(SelectionRule(rule.get("metric"), tuple(rule.get("seeds", ()))))
    all_rules = {rule for rules in by_key.values() for rule in rules}
    if len(all_rules) < 2:
        return runs

    by_method: dict[tuple[str, ...], set[SelectionRule]] = {}
    marked = list(runs)
    for index, run in enumerate(runs):
        if run.tuned is None or run.key not in by_key:
            continue
        rules = by_method.setdefault(tuple(run.method_labels.values()), set())
        rules.update(by_key[run.key])
        if len(rules) > 1:
            raise ValueError(
                f"these experiments select the winner of {run.tuned['optimizer']} by different rules "
                f"({format_selection_rules(rules)}); load them one by one"
            )
        marked[index] = replace(run, tuned={**run.tuned, "selection": next(iter(rules))._asdict()})
    listed = format_selection_rules(all_rules)
    text = f"these experiments select by different rules ({listed}); each method keeps its own winner"
    warn_caller([WarningText("unfair-comparison", text)])
    return marked


def load_whole(source: Path | str | Results) -> Results:
    """The results from which the files of an experiment are written. Raises ValueError if they were cut or joined."""
    results = source if isinstance(source, Results) else load(source)
    if results.sources:
        raise ValueError(f"cut or joined results would overwrite the files of {results.directory}; pass that folder")
    return results


def resolve_experiment(directory: Path | str) -> Path:
    """The experiment in `directory`: itself, or if it is a workflow, the one that was used last. Unpacks an archive.

    Raises:
        FileNotFoundError: if `directory` is neither an experiment nor a workflow.
    """
    path = find_builtin_results(str(directory)) if str(directory).startswith(RESULTS_PREFIX) else Path(directory)
    if _wait_for_listing(path):
        return path
    if path.suffix.lower() == ".zip" and not path.is_dir():
        if not path.is_file():
            raise FileNotFoundError(f"{path}: no such file")
        return unpack_archive(path)
    if (path / RECORDS).is_file():
        raise FileNotFoundError(
            f"{path}: this is an unpacked archive, as Safari makes of a download; give the original .zip file, or zip "
            "the files in this folder again"
        )
    marker = path / LAST_USED
    last_used = marker.read_text(errors="replace").strip() if marker.is_file() else None
    experiments = sorted(find_experiments(path), key=lambda experiment: experiment.name == last_used)
    for candidate in reversed(experiments):
        if _wait_for_listing(candidate):
            return candidate
    if not path.is_dir():
        raise FileNotFoundError(describe_missing_folder(path))
    enclosing = find_enclosing_experiment(path)
    raise FileNotFoundError(
        f"{path}: neither an experiment (it has no resolved.json) nor a workflow (no exp_0001, exp_0002, ..."
        f" with one)" + (f"; it belongs to the experiment {enclosing}, give that" if enclosing else "")
    )


def _wait_for_listing(folder: Path) -> bool:
    """Whether a folder has a resolved.json. Waits for it if another process is starting an experiment there."""
    listing = folder / "resolved.json"
    deadline = time.monotonic() + _START_SECONDS
    while not listing.is_file() and is_locked(folder):
        is_own = any(holder.process == Process.this() for holder in read_lock_holders(folder))
        if is_own or find_experiments(folder):  # the user's own loop locks its whole workflow
            break
        if time.monotonic() > deadline:
            raise FileNotFoundError(f"{folder}: the experiment is starting, and has not listed its runs yet; try again")
        time.sleep(_WRITE_SECONDS)
    return listing.is_file()


def find_enclosing_experiment(path: Path) -> Path | None:
    """The experiment that is or contains this folder."""
    return next((folder for folder in (path, *path.resolve().parents) if (folder / "resolved.json").is_file()), None)


def _read_runs(experiment: Path, entries: Sequence[Mapping[str, Any]], declared_modes: Modes) -> list[Run]:
    """A file can seem damaged while a launcher writes or moves it, so such runs are read a second time."""
    runs = [_read_run(experiment, entry, declared_modes) for entry in entries]
    doubtful = [index for index, run in enumerate(runs) if run.doubts]
    if doubtful and (is_locked(experiment) or any(run.status == "running" for run in runs)):
        time.sleep(_WRITE_SECONDS)
        for index in doubtful:
            runs[index] = _read_run(experiment, entries[index], declared_modes)
    return runs


def _read_run(experiment: Path, entry: Mapping[str, Any], declared_modes: Modes) -> Run:
    relative_path = Path(entry["directory"])
    if relative_path.is_absolute() or ".." in relative_path.parts:
        raise ValueError(f"{experiment / 'resolved.json'}: {entry['directory']!r} is not a folder of this experiment")
    directory = experiment / relative_path
    files = _RunFileReader(directory)
    record = RunRecord(files.json(RUN_RECORD))
    status = record.state
    started = status != "missing"
    key = record.key or entry["key"]
    changed = find_changed_records(directory, key, status) if status in RESULT_STATES else []
    summary: dict[str, Any] = files.json("summary.json") if started else {}
    recorded_modes = summary.get("metric_modes", {})
    modes = merge_modes(recorded_modes, declared_modes)
    run = Run(
        directory=directory,
        key=key,
        seed=entry["seed"],
        labels={label: entry[label] for label in LABELS},
        swept=dict(entry.get("swept", {})),
        status=status,
        error=record.error,
        version=record.version or "",
        tuned=entry.get("tuned"),
        stage=entry.get("stage"),
        swept_labels=dict(entry.get("swept_labels", {})),
        spec=record.spec,
        history=_drop_stale_worst(files.read_records("history.jsonl"), recorded_modes, modes) if started else [],
        steps=files.read_records("steps.jsonl") if started else [],
        timing=files.read_records("timing.jsonl") if started else [],
        summary=summary,
        doubts=list(map(str, changed)) or files.damaged,
        changed_files=tuple(changed),
        modes=modes,
        revision=record.revision,
        valid_revision=record.valid_revision,
        eval_batches=summary.get("eval_batches") or (record.fingerprint or {}).get("eval_batches", {}),
        requested=_list_requested_metrics(record, declared_modes),
    )
    if status in RESULT_STATES and RunRecord.read_or_empty(directory).state != status:
        return _read_run(experiment, entry, declared_modes)  # a new attempt has begun, and removes these files
    return replace(run, history=infer_marks(run))


def _list_requested_metrics(record: RunRecord, declared_modes: Modes) -> tuple[str, ...]:
    """The names under `metrics`: in the experiment, or in the task that a Python call has made."""
    names = [*record.metrics, *declared_modes]
    of_task = get_nested(record.spec, "task.params.metrics")
    if isinstance(of_task, Mapping):
        names.extend(of_task)
    return tuple(dict.fromkeys(names))


def _drop_stale_worst(
    history: list[dict[str, Any]], recorded_modes: Modes, current_modes: Modes
) -> list[dict[str, Any]]:
    """Drops the worst node's value of metrics whose direction has changed since: it was the best node then."""
    worst_metrics = dict.fromkeys(name for record in history for name in record if name.endswith("_worst"))
    flipped = {name for name in worst_metrics if mode_of(name, recorded_modes) != mode_of(name, current_modes)}
    return [{k: v for k, v in record.items() if k not in flipped} for record in history] if flipped else history


class _RunFileReader:
    """Reads the files of a run; `damaged` describes the files that cannot be read."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.damaged: list[str] = []

    def json(self, name: str) -> dict[str, Any]:
        path = self.directory / name
        try:
            content = read_json(path) if path.is_file() else {}
        except FileNotFoundError:  # a new attempt has just removed it
            return {}
        except ValueError:
            content = None
        if not isinstance(content, dict):
            self.damaged.append(f"{name} is damaged")
            return {}
        return content

    def read_records(self, name: str) -> list[dict[str, Any]]:
        try:
            records = read_jsonl(self.directory / name)
            if any("step" not in record for record in records):
                raise ValueError("a record of something else")
            return records
        except FileNotFoundError:
            return []
        except ValueError:
            self.damaged.append(f"{name} is damaged")
            return []
