"""Runs as their files describe them, and cells: runs that differ only in their seed.

Statistics are taken over the *complete* seeds of a cell. The others are left out and counted; see :meth:`Run.is_lost`.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields, replace
from functools import cached_property, wraps
from importlib import import_module
from os import PathLike
from pathlib import Path
from typing import Any, Literal, Self, cast

import numpy as np
from numpy.typing import NDArray

from gossipsim.results.arrival import find_arrival
from gossipsim.results.convergence import Verdict
from gossipsim.results.coordinates import Coordinates, Grid
from gossipsim.results.files import read_jsonl
from gossipsim.results.labels import Label
from gossipsim.results.manifest import WEIGHTS, ChangedResult, FileChange, find_changed_weights
from gossipsim.results.metrics import (
    AVERAGED_MODEL,
    LATE_COUNTERS,
    RECORDED_COUNTERS,
    WITHIN_ROUND,
    Mode,
    Modes,
    count_local_nodes,
    get_node_prefix,
    is_finite,
    is_never_negative,
    is_number,
)
from gossipsim.results.negative_errors import ends_negative, is_clearly_negative
from gossipsim.results.networks import name_graph_replacement
from gossipsim.results.rank_by import add_targets, list_deciding_names, name_without_test_data
from gossipsim.results.recorded_run import PARTIAL_METRICS, count_tokens, has_one_node, holds_one_model, is_partial
from gossipsim.results.run_metrics import Metric, resolve_metric
from gossipsim.results.states import RESULT_STATES
from gossipsim.results.statistics import Summary, summarize
from gossipsim.results.targets import Targets, get_target_costs
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config.names import format_swept_value, shorten_paths
from gossipsim.spec.config.runs import Stage
from gossipsim.spec.config.sweep import NAMED_AXES
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.stored_paths import OWN_LOOP
from gossipsim.utils.containers import get_nested
from gossipsim.utils.named_warnings import WarningText

_BUILDER = "gossipsim.experiments.builder"
"""A model is built as for a run, so `Run.model` and `Run.export` call this higher layer by name."""

OWN_LOOP_TRAINER = OWN_LOOP + "OwnLoop"
"""The "class" of the trainer in the runs that `gs.Decentralized` has recorded. No such class builds them."""


@dataclass(frozen=True)
class Run:
    """One training run: its configuration, status and recorded metrics.

    Attributes:
        directory: The folder of the run.
        seed: The random seed.
        labels: Display names of its task, model, optimizer and cell.
        swept: The values of the swept settings, by dotted path.
        status: "complete", "diverged", "failed", "interrupted", "running", or "missing" if it has never started.
        error: Details of the failure, or None.
        tuned: For a tuning candidate, a dict: "optimizer" is the method's name, and "params" has the tuned values.
            Parameters of the strategy have a prefix: "strategy.gamma".
        spec: The resolved configuration.
        history: One record per evaluation.
        steps: The records of steps.jsonl.
        timing: The records of timing.jsonl.
        summary: The contents of summary.json.
        doubts: A message for each file that is damaged, or has changed since it was written.
        modes: The directions of metrics, as given by the experiment and the task.
        revision: The revision of gossipsim in which it began; 0 if it has none. The changelog lists the revisions.
        stage: For a candidate, if `selection` has seeds: "tuning" if the run only selects the winner, "final" for the
            winner on a seed of the experiment, "both" if that seed is in `selection`, too. Otherwise None.
        swept_labels: The labels of swept values that are not specs, such as None, by swept path.
        candidates: For a run in `winners`, the number of candidates of its method.
        tuning_seeds: For a run in `winners`, the seeds on which it was selected.
        targets: The target values of its experiment, by metric.
        within: The settings held fixed when cells are compared; None if they are inferred.
        edges: For a run in `winners`, the tuned parameters whose value is the "smallest" or the "largest" one tried.
        rank_by: The ranking criterion of its experiment; None if it is inferred.
        requested: The names that the user has listed under `metrics`.
        valid_revision: The latest revision in which a check has confirmed its results; otherwise `revision`.
        changed_files: The files that differ from its manifest, each with `name`, `problem` and `is_missing`.
        eval_batches: With `training_step` or `collate`, the batch "sizes" of the evaluations by set, and the metrics
            that are "dependent" on them or "unchecked".
        full_labels: Only within views: the stored labels, by setting and shortened label.
    """

    directory: Path
    key: str
    seed: int
    labels: dict[str, str]
    swept: dict[str, Any]
    status: str = "missing"
    error: dict[str, Any] | None = None
    version: str = ""
    tuned: dict[str, Any] | None = None
    spec: dict[str, Any] = field(default_factory=dict, repr=False)
    history: list[dict[str, Any]] = field(default_factory=list, repr=False)
    steps: list[dict[str, Any]] = field(default_factory=list, repr=False)
    timing: list[dict[str, Any]] = field(default_factory=list, repr=False)
    summary: dict[str, Any] = field(default_factory=dict, repr=False)
    doubts: list[str] = field(default_factory=list)
    modes: Modes = field(default_factory=dict)
    revision: int = 0
    stage: Stage | None = None
    swept_labels: dict[str, str] = field(default_factory=dict)
    candidates: int = 1
    tuning_seeds: tuple[int, ...] = ()
    targets: Targets = field(default_factory=dict, repr=False, compare=False)
    within: Sequence[str] | None = field(default=None, repr=False, compare=False)
    edges: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)
    rank_by: str | None = field(default=None, repr=False, compare=False)
    requested: tuple[str, ...] = field(default=(), repr=False, compare=False, kw_only=True)
    valid_revision: int = field(default=0, repr=False, compare=False, kw_only=True)
    changed_files: tuple[FileChange, ...] = field(default=(), repr=False, compare=False)
    eval_batches: Mapping[str, Any] = field(default_factory=dict, repr=False, compare=False)
    full_labels: Mapping[tuple[str, str], str] = field(default_factory=dict, repr=False, compare=False)

    def __post_init__(self) -> None:
        vars(self)["_objects"] = find_object_paths(self.spec)  # keeps them alive for `model()` and `Results.config()`

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restores a pickled run. Fields that its release did not have get their defaults."""
        for member in fields(self):
            if member.default_factory is not MISSING:
                vars(self)[member.name] = member.default_factory()
        vars(self).update(state)

    @property
    def own_loop(self) -> bool:
        """Whether `gs.Decentralized.log` recorded this run."""
        return bool(self.spec.get("trainer", {}).get("class") == OWN_LOOP_TRAINER)

    @cached_property
    def labeled_values(self) -> dict[str, Any]:
        """The swept values for tables and figures. Parts, lists and named values become labels with a `value`."""
        return {path: Label.of(path, value, self.swept_labels.get(path)) for path, value in self.swept.items()}

    @property
    def axis_names(self) -> dict[str, str]:
        """The names of its "problem" and its "method", as far as the experiment has these axes."""
        return {axis: self.swept_labels[axis] for axis in NAMED_AXES if axis in self.swept_labels}

    @property
    def method_labels(self) -> dict[str, str]:
        """The run's labels without the tuned values."""
        return self.labels | {"optimizer": self.tuned["optimizer"]} if self.tuned else self.labels

    @property
    def tuned_values(self) -> dict[str, Any]:
        """For a candidate, the value of each tuned parameter, by its short name."""
        params = self.tuned["params"] if self.tuned else {}
        return dict(zip(shorten_paths(list(params)), params.values(), strict=True))

    @cached_property
    def tuned_columns(self) -> dict[str, Any]:
        """The tuned values for `where`. Each has the alias `tuned_<name>`, in case a metric has the same name."""
        values = {name: Label.of(name, value) for name, value in self.tuned_values.items()}
        return values | {f"tuned_{name}": value for name, value in values.items()}

    @property
    def verdict(self) -> Verdict | None:
        """For a result of `gs.minimize`: "converged", "still improving", "stalled" or "worse than its start".

        None for other runs, and for results that were stored without a verdict.
        """
        verdict: Verdict | None = self.summary.get("verdict")
        return verdict

    def metric(self, name: str) -> Metric:
        """Resolves the name of a metric for this run."""
        return resolve_metric(name, is_recorded=name in self.recorded)

    def value(self, metric: str) -> float | None:
        """The run's value of any metric that a table accepts, such as "best_val_loss"; None if it has none."""
        return self.metric(metric).read(self)

    def mode(self, metric: str) -> Mode | None:
        """ "max" if higher is better, "min" if lower is; None if unknown."""
        return self.metric(metric).mode(self.modes)

    def with_targets(self, targets: Targets) -> Self:
        """The same run in an experiment with these targets."""
        return self if targets == self.targets else replace(self, targets=targets)

    @cached_property
    def target_costs(self) -> dict[str, float]:
        """The costs of the targets that the run has reached, by column name."""
        return get_target_costs(self, add_targets(self.targets, list_deciding_names(self.rank_by)))

    @cached_property
    def arrival(self) -> Mapping[str, Any] | None:
        """The evaluation at which the run converged, to rounding error or by `tol` or `until`; None if it did not."""
        return find_arrival(self)

    @cached_property
    def recorded(self) -> Collection[str]:
        """Names of the metrics in the run's history, in the order in which they first appear."""
        return dict.fromkeys(name for record in self.history for name, value in record.items() if is_number(value))

    @cached_property
    def graph_replacement(self) -> str | None:
        """What the strategy used instead of the graph: "server", "all nodes" or "no links"; otherwise None."""
        return name_graph_replacement(self.spec.get("strategy") or {}, self.summary.get("over", "graph"))

    @property
    def graph_properties(self) -> dict[str, Any]:
        """Properties of the graph and its weights. Without a graph, only the number of nodes."""
        properties = self.summary.get("network") or {}
        if properties and self.graph_replacement is not None:
            return {"nodes": properties.get("nodes")}
        # A few random rounds can average exactly by luck. As in `plan`, the contraction in the mean square counts.
        slem = properties.get("expected_slem") or properties.get("sampled_slem")
        if slem is not None and properties.get("period") is None:
            return properties | {"slem": slem, "spectral_gap": 1 - slem}
        return properties

    @cached_property
    def coordinates(self) -> Coordinates:
        """Its labels, and each swept setting with its value and its label."""
        coordinates = Coordinates.of(self.labels, self.swept, self.swept_labels)
        return replace(coordinates, graph_replacement=self.graph_replacement)

    def is_lost(self, metric: str | None = None) -> bool:
        """Whether the run diverged, raised an error, or ended without the metric, as when it misses a target.

        Such seeds tend to be the worst ones, so the mean of the others would be too good. A run is not lost if it is
        unfinished, was killed, failed on a full disk, or lacks the records for a cost or a best value.
        """
        if self.status == "complete":
            if metric is None or self.metric(metric).source == "network":
                return False
            return self.value(metric) is None and not self.metric(metric).is_unknown(self)
        if self.status == "failed":  # a library can raise on a NaN, too, so the user's frames are not required
            return self.error is None or bool(self.error.get("traceback"))
        return self.status == "diverged"

    def parameters(self) -> NDArray[Any]:
        """Final parameters, shape (nodes, d), read from the file. With `keep_nodes: false`, one model (1, d).

        Raises:
            FileNotFoundError: if the run has no result, or comes from the user's own loop.
        """
        with np.load(find_parameters(self), allow_pickle=False) as archive:
            rows: NDArray[Any] = archive["params"]
        return rows

    def model(self, node: int | str | None = None, *, best: bool = False) -> Any:
        """The trained model, a ``torch.nn.Module`` in evaluation mode: the mean of online nodes, or one node's model.

        Imports the class of the model, builds it as for the run, and loads the stored parameters. A strategy's
        `server_model` replaces the mean. With `personal`, no node has the mean, and a warning says so. Nodes that
        never communicate have only their own models. The model of a `TableTask` with `standardize` takes
        standardized rows.

        Args:
            node: The number of a node, or the name of its client.
            best: The model of the best evaluation instead of the last one. Needs `keep_best` or `patience`. The best
                models of single nodes are available with a `server_model`, `personal` or absences, or if nodes never
                communicate.

        Raises:
            FileNotFoundError: if the run has no result, or comes from the user's own loop.
            ValueError: for a node that is missing or does not exist, or if the model cannot be built or has changed.
        """
        return import_module(f"{_BUILDER}.trained").load_trained_model(self, node, best)

    def export(
        self, folder: str | PathLike[str], node: int | str | None = None, *, merged: bool = False, best: bool = False
    ) -> Path:
        """Writes the :meth:`model` to a new folder, with its tokenizer and label names, and returns that folder.

        A peft model is saved as an adapter, and a transformers or timm model in its library's format. Other models
        become a state dict in model.safetensors. The adapters of :class:`gossipsim.models.LoRA` are always merged.
        For a standardized table, standardization.json has the `columns`, `shift` and `scale`. For an adapter,
        token_ids.json has the token IDs that the run has set on the base model.

        Args:
            merged: Merge the peft adapters into the base weights, and write the whole model.

        Raises:
            FileExistsError: if the folder is not empty.
            FileNotFoundError, ValueError: as :meth:`model`, or if an adapter would leave out trained weights.
        """
        path: Path = import_module(f"{_BUILDER}.export").export_model(self, folder, node, merged, best)
        return path

    def frames(self) -> list[dict[str, Any]]:
        """The per-node snapshots in nodes.jsonl; [] without the file."""
        return read_jsonl(self.directory / "nodes.jsonl")

    @cached_property
    def history_with_costs(self) -> list[dict[str, Any]]:
        """The history with `bits_sent`, which is 8 times `bytes_sent`, and `train_seconds` from timing.jsonl.

        A `TextTask` also has `tokens_seen`, over all nodes.
        `function_evals` and `hvp_evals` are 0 before their first call, if the run has any.
        """
        zeros = {name: 0 for name in LATE_COUNTERS if name in self.last}
        seconds = {record.get("step"): record.get("train_seconds") for record in self.timing}
        records = []
        for record in self.history:
            sent = record.get("bytes_sent")
            costs = {
                "bits_sent": 8 * sent if is_number(sent) else None,
                "train_seconds": seconds.get(record.get("step")),
                "tokens_seen": count_tokens(self, record),
            }
            records.append({name: cost for name, cost in costs.items() if cost is not None} | zeros | record)
        return records

    @cached_property
    def last(self) -> dict[str, float]:
        """The last value of each metric in the history, without metrics that are undefined (null) at the end."""
        last_values = {name: value for record in self.history for name, value in record.items()}
        for name in self.summary.get(PARTIAL_METRICS, ()):
            if name in last_values and name not in self.history[-1]:  # dropped before a resume
                del last_values[name]
        return {name: value for name, value in last_values.items() if is_number(value)}

    @property
    def ends_within_round(self) -> bool:
        """Whether the run is complete, and its last steps were not followed by an exchange."""
        marks = (record.get(WITHIN_ROUND) for record in reversed(self.history) if "step" in record)
        return self.status == "complete" and bool(next(marks, False))

    @cached_property
    def best(self) -> dict[str, float]:
        """The best finite value of each metric, without counters and metrics of unknown direction."""
        best_values: dict[str, float] = {}
        for name in dict.fromkeys(name for record in self.history for name in record):
            if is_partial(self, name):
                continue
            values = [record[name] for record in self.history if is_finite(record.get(name))]
            if values and name not in RECORDED_COUNTERS and (mode := self.mode(name)) is not None:
                best_values[name] = max(values) if mode == "max" else min(values)
        return best_values


def cache_per_cell[Function: Callable[..., Any]](function: Function) -> Function:
    """Caches a function of a cell and of hashable arguments in that cell. Callers must not modify its result.

    A report needs the same facts about a cell in every table, and again for each of its rivals.
    """

    @wraps(function)
    def look_up(cell: Cell, /, *args: Any, **kwargs: Any) -> Any:
        cache = vars(cell).setdefault("_cache", {})
        key = function, args, *kwargs.items()
        if key not in cache:
            cache[key] = function(cell, *args, **kwargs)
        return cache[key]

    return cast(Function, look_up)


@dataclass(frozen=True)
class Cell:
    """The seeds of one task, model, optimizer and combination of swept values."""

    labels: dict[str, str]
    swept: dict[str, Any]
    runs: list[Run]

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_cache"}

    @cached_property
    def coordinates(self) -> Coordinates:
        """Its labels, and each swept setting with its value and its label."""
        return (self.complete or self.runs)[0].coordinates  # a run that has not started has no spec

    @property
    def complete(self) -> list[Run]:
        """The runs that are complete."""
        return [run for run in self.runs if run.status == "complete"]

    @property
    def plotted(self) -> list[Run]:
        """The runs that its curves show: the complete runs, or else the running, stopped and failed ones."""
        return self.complete or list(filter(_has_partial_curve, self.runs))

    @property
    def tuned(self) -> dict[str, Any] | None:
        """For a tuning candidate, a dict with the method's name ("optimizer") and the tuned values ("params")."""
        return self.runs[0].tuned

    @property
    def modes(self) -> Modes:
        """Direction of metrics, as given by the experiment and the task."""
        return self.runs[0].modes

    def mode(self, metric: str) -> Mode | None:
        """ "max" if higher is better, "min" if lower is; None if unknown."""
        return self.runs[0].mode(metric)

    @property
    def diverged(self) -> int:
        """The number of runs that have diverged."""
        return sum(run.status == "diverged" for run in self.runs)

    @property
    def ends_within_round(self) -> bool:
        """Whether one of its runs ends within a round; see :attr:`Run.ends_within_round`."""
        return any(run.ends_within_round for run in self.runs)

    @cache_per_cell
    def is_biased(self, metric: str | None = None) -> bool:
        """Whether one of its runs is lost; see :meth:`Run.is_lost`."""
        return any(run.is_lost(metric) for run in self.runs)

    def values(self, metric: str) -> dict[int, float]:
        """The value of each complete seed that has one; see :meth:`Run.value`."""
        return dict(self._read_values(metric))

    @cache_per_cell
    def _read_values(self, metric: str) -> dict[int, float]:
        values = {run.seed: run.value(metric) for run in self.complete}
        return {seed: value for seed, value in values.items() if value is not None}

    @cache_per_cell
    def summary(self, metric: str) -> Summary | None:
        """Mean, standard deviation and 95% confidence interval of the last values; None without values."""
        return summarize(self.values(metric).values())

    def statistics(self, metric: str) -> tuple[float | None, float | None]:
        """Mean and standard deviation of the last values over complete seeds; None if undefined."""
        summary = self.summary(metric)
        return (None, None) if summary is None else (summary.mean, summary.std)


@cache_per_cell
def list_known_runs(cell: Cell, metric: str) -> list[Run]:
    """The complete runs that have the records for a metric. The others are left out like unfinished ones."""
    return [run for run in cell.complete if not run.metric(metric).is_unknown(run)]


def _has_partial_curve(run: Run) -> bool:
    if not run.history:
        return False
    return run.own_loop or (run.status != "diverged" and max(len(run.history), len(run.steps)) > 1)


def get_metric_value(run: Run, metric: str, targets: Targets, which: Literal["last", "best"] = "last") -> float | None:
    """The value of a metric for gates, claims and figures; None if the run has none.

    Args:
        targets: The targets whose costs can be named, as in ``rounds_to_test_accuracy_0.9``.
        which: For a recorded metric, its last or its best value.
    """
    resolved = run.metric(metric)
    if which == "best" and resolved.has_curve:
        resolved = replace(resolved, source="best")
    return resolved.read(run.with_targets(targets))


def get_full_label(run: Run, path: str, label: Any) -> Any:
    """The stored form of a label that a view has shortened. Any other label or value is unchanged."""
    return run.full_labels.get((path, str(label)), label)


def build_grid(cells: Iterable[Cell]) -> Grid:
    return Grid(cell.coordinates for cell in cells)


def get_metric(cells: Iterable[Cell], name: str) -> Metric:
    """Resolves the name of a metric for these cells."""
    return resolve_metric(name, is_recorded=any(name in run.recorded for cell in cells for run in cell.runs))


def get_ranking_mode(cells: Sequence[Cell], metric: str) -> Mode | None:
    """Direction of a metric that measures the success of these cells; None for others."""
    resolved = get_metric(cells, metric)
    if not cells or not resolved.is_ranked(run for cell in cells for run in cell.runs):
        return None
    return resolved.mode(cells[0].modes)


def has_negative_error(runs: Iterable[Run], metric: str) -> bool:
    """Whether the metric is an error or its cost, and that error is clearly negative in one of the runs."""
    for run in runs:
        resolved = run.metric(metric)
        if ends_negative(run, resolved.measured_field):
            return True
        if is_never_negative(resolved.field) and is_clearly_negative(run, resolved.field, resolved.read(run)):
            return True
    return False


def clamp_rounding_error(value: float, metric: str, runs: Iterable[Run] = ()) -> float:
    """A value of some runs, as it is ranked and shown: an error that is negative only by rounding counts as zero."""
    if value < 0 and is_never_negative(resolve_metric(metric).field) and not has_negative_error(runs, metric):
        return 0.0
    return value


def clamp_summary(summary: Summary, metric: str, runs: Iterable[Run]) -> Summary:
    """:func:`clamp_rounding_error` for the mean of a summary. The consensus error of equal models is zero, too."""
    runs = list(runs)
    if metric == "consensus" and runs and all(map(holds_one_model, runs)):
        return replace(summary, mean=0.0, std=None, ci95=None)
    return replace(summary, mean=clamp_rounding_error(summary.mean, metric, runs))


def is_measured(cells: Sequence[Cell], metric: str) -> bool:
    """Whether a complete run has a value of the metric. For a cost, the metric of its target suffices."""
    resolved = get_metric(cells, metric)
    name = resolved.measured_field if resolved.source == "target" else metric
    return any(cell.values(name) and list_known_runs(cell, metric) for cell in cells)


def find_rank_by(cells: Sequence[Cell], *, to_choose: bool = False) -> str | None:
    """The `rank_by` of some cells, if they have measured it. `to_choose` replaces test by validation data."""
    name = cells[0].runs[0].rank_by if cells else None
    if name is None:
        return None
    if to_choose:
        name = name_without_test_data(name)
    return name if is_measured(cells, name) else None


def count_seeds(cells: Iterable[Cell], metric: str) -> set[int]:
    """The different numbers of seeds behind the means of these cells."""
    return {len(cell.values(metric)) for cell in cells} - {0}


def format_tuned_value(value: Any) -> str:
    """A tuned value as text. Numbers have at most six digits, since `widen` adds values such as 1/3."""
    return format_swept_value(float(f"{value:g}") if isinstance(value, float) else value, is_class_path=False)


def format_tuned_values(cell: Cell) -> str:
    """The values of a candidate, such as "lr=0.1, radius=2"; "" for other cells."""
    run = cell.runs[0]
    values = run.tuned_values
    text = ", ".join(f"{name}={format_tuned_value(value)}" for name, value in values.items())
    if values and "method" in run.axis_names and run.candidates > 1:  # their number can differ between methods
        text += f" (best of {run.candidates})"
    return text


def name_label(label: str, cells: Sequence[Cell]) -> str:
    """The heading of a label among these cells; see :meth:`Coordinates.name_label`."""
    headings = (cell.coordinates.name_label(label) for cell in cells)
    return next((heading for heading in headings if heading != label), label)


def format_seeds(cell: Cell, *, reasons: bool = False) -> str:
    """Number of complete seeds: ``3``, ``1 of 3``, or with reasons ``1 of 3 (1 diverged, 1 failed)``."""
    complete, planned = len(cell.complete), len(cell.runs)
    if complete == planned:
        return str(complete)
    statuses = Counter(run.status for run in cell.runs if run.status != "complete")
    detail = f" ({', '.join(f'{count} {status}' for status, count in statuses.items())})" if reasons else ""
    return f"{complete} of {planned}{detail}"


def mark_cut_round(text: str, cell: Cell) -> str:
    """An entry of a table, with a dagger if the cell ends within a round."""
    return f"{text} †" if cell.ends_within_round else text


def divides_test_set(cells: Iterable[Cell], metric: str) -> bool:
    """Whether a metric of each node's own test data rests on an assumed division of the test set."""
    return "own_test_" in metric and any(run.summary.get("assumes_label_skew") for cell in cells for run in cell.runs)


def format_verdicts(runs: Iterable[Run]) -> str:
    """The verdict that runs share, or their counts, such as "2 converged, 1 stalled"; "" if none has one."""
    counts = Counter(run.verdict or "unknown" for run in runs if run.status in RESULT_STATES)
    if counts.keys() <= {"unknown"}:
        return ""
    if len(counts) == 1:
        return next(iter(counts))
    return ", ".join(f"{count} {verdict}" for verdict, count in counts.items())


def describe_node_sample(metric: str, runs: Iterable[Run], *, is_curve: bool = False) -> str:
    """The nodes that a metric covers, such as "32 of 50 nodes"; "" unless it leaves out honest nodes in some run.

    Args:
        is_curve: Whether all evaluations are shown. The last one may cover more nodes than the others.
    """
    prefix = get_node_prefix(metric)
    if prefix is None:
        return _describe_reported_model(runs) if metric.startswith(("train_", "val_", "test_", "ema_")) else ""
    runs = [run for run in runs if run.summary and not run.own_loop]
    is_last_value = not is_curve and metric.startswith(prefix)
    if prefix == "local" and not is_last_value:
        counts = {read_local_nodes(run.spec) for run in runs}
    else:
        counts = {_count_evaluated_nodes(run, prefix) for run in runs}
    samples = sorted((count / honest, count, honest) for count, honest in counts if 0 < count < honest)
    if not samples:
        return ""
    _, count, honest = samples[0]
    if len(counts) == 1:
        return f"{count} of {honest} nodes"
    if all(other == count for other, _ in counts):
        return f"{count} of the nodes"
    return f"as few as {count} of {honest} nodes"


def _describe_reported_model(runs: Iterable[Run]) -> str:
    """Whose model the runs end with, such as "server"; "" unless absences matter in one of them."""
    summaries = [run.summary for run in runs if run.summary]
    if not any("reported_model" in summary for summary in summaries):
        return ""
    # Without absences, all nodes are present.
    return " or ".join(sorted({summary.get("reported_model", "present nodes") for summary in summaries}))


def _count_evaluated_nodes(run: Run, prefix: str) -> tuple[int, int]:
    """The number of nodes in the "local" or "own" metrics of a run's last evaluation, and of honest nodes."""
    count, honest = read_local_nodes(run.spec)
    # In a run without this field, both kinds of metrics cover the same nodes.
    return run.summary.get("evaluated_nodes", {}).get(prefix, count), honest


def read_local_nodes(spec: Mapping[str, Any]) -> tuple[int, int]:
    """The number of nodes in the `local_` metrics during a run with this spec, and the number of honest nodes."""
    honest = get_nested(spec, "network.nodes", 1) - len(get_nested(spec, "network.byzantine.nodes", ()))
    return count_local_nodes(honest, get_nested(spec, "trainer.params.local_eval", True)), honest


def label_metric(metric: str, cells: Iterable[Cell] = (), *, is_curve: bool = False) -> str:
    """The label of a metric of these cells. It names a sample of nodes, and an averaged model that no node has."""
    cells = list(cells)
    runs = [run for cell in cells for run in cell.complete]
    resolved = get_metric(cells, metric)
    label = resolved.label(describe_node_sample(metric, runs, is_curve=is_curve))
    if resolved.is_averaged(runs):
        return f"{label}, {AVERAGED_MODEL}"
    if divides_test_set(cells, metric):
        return f"{label} (test set divided by class)"
    return label


def name_metric(metric: str, runs: Iterable[Run]) -> str:
    """The recorded name of a metric, with the nodes that it covers if they are a sample."""
    sample = describe_node_sample(metric, runs)
    return f"{metric} ({sample})" if sample else metric


def list_recorded_metrics(cells: Iterable[Cell]) -> list[str]:
    """Names of the numbers that complete runs end with, in the order in which they were recorded."""
    return list(dict.fromkeys(name for cell in cells for run in cell.complete for name in run.last))


def list_shown_metrics(cells: Sequence[Cell]) -> list[str]:
    """The :func:`list_recorded_metrics` from which tables for people choose. One node has no consensus error."""
    is_centralized = all(has_one_node(run) for cell in cells for run in cell.runs)
    return [name for name in list_recorded_metrics(cells) if name != "consensus" or not is_centralized]


def list_plotted_metrics(cells: Iterable[Cell]) -> list[str]:
    """Names of the numbers that can have a curve. In the user's own loop, these include numbers that end as NaN."""
    runs = [run for cell in cells for run in cell.plotted]
    records = (record for run in runs for record in (run.history if run.own_loop else [run.last]))
    return list(dict.fromkeys(name for record in records for name in record if name != WITHIN_ROUND))


def has_records_within_rounds(runs: Iterable[Run]) -> bool:
    """Whether any of their evaluations was taken within a round."""
    return any(record.get(WITHIN_ROUND) for run in runs for record in run.history)


def count_incomplete_plotted(cells: Iterable[Cell]) -> int:
    """The number of runs that have a curve although they are not complete."""
    return sum(len(cell.plotted) for cell in cells if not cell.complete)


def find_parameters(run: Run) -> Path:
    """The path of a run's parameters.npz. Warns if it has changed, and raises FileNotFoundError if there is none."""
    if run.own_loop:
        raise FileNotFoundError(
            f"{run.directory}: gs.Decentralized stores records, but no parameters; save the model in your script, "
            "for example with torch.save inside `with gossip.mean_model():`"
        )
    path = run.directory / WEIGHTS
    if not path.exists():
        raise FileNotFoundError(f"{path}: no final parameters; the status of this run is {run.status!r}")
    changes = find_changed_weights(run.directory, run.key)
    warn_caller(
        [WarningText("unverified-result", f"{run.directory}: {change}") for change in changes], category=ChangedResult
    )
    return path
