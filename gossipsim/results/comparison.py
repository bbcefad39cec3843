"""Compares two experiments cell by cell, to see the effect of a change of code, version or configuration.

Cells are matched by their labels, winners of tuning by their method, and runs by their seed.
Differences are B minus A, paired by seed if seeds are shared.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from gossipsim.results.cells import Cell, find_rank_by, is_measured
from gossipsim.results.differences import describe_differences
from gossipsim.results.files import LABELS, read_json
from gossipsim.results.frontier import read_cost
from gossipsim.results.lead import Lead, choose_lead, choose_primary_metric
from gossipsim.results.metrics import COST_COUNTERS, Mode, is_error
from gossipsim.results.races import choose_error_race, choose_race
from gossipsim.results.reading import Results
from gossipsim.results.recorded_run import is_isolated
from gossipsim.results.run_metrics import find_metric
from gossipsim.results.statistics import LEVEL, ROUNDING, Comparison, Summary, adjust_holm, compare, compute_p_beyond
from gossipsim.results.study import select_shown
from gossipsim.results.targets import parse_cost
from gossipsim.spec.build import is_spec
from gossipsim.utils.containers import flatten_nested

Labels = tuple[str, ...]

_ABSENT = "(absent)"
_IGNORED_ENV_KEYS = ("command", "interactive", "import_path")  # they depend on where an experiment was run


@dataclass(frozen=True)
class CellPair:
    """One cell in both experiments.

    Attributes:
        change: B minus A in the metric; None if one of them has no value.
        same_bits, shared: seeds with bitwise identical final parameters, and seeds with a result in both experiments.
        incomplete: seeds that have a value in A but not in B (diverged, failed, ...).
        mode: direction of the metric; None if unknown, and then only an incomplete seed counts as worse.
        classes: part -> its class in A and in B, if they differ: one label then stands for two methods.
        declined: whether the mean is worse by more than the tolerance, or only A has a finite mean.
        unchanged: whether both have the same seeds, and each has kept its value within the tolerance.
        p_holm: p-value of "the difference is within the tolerance", with Holm's correction for all tested cells.
        cells: the cell of A and the cell of B.
        target_metric: the metric that is compared instead, if both cells have no value; otherwise None.
        cost_kept: whether the metric is a cost that has risen in no seed.
    """

    labels: Labels
    a: Summary | None
    b: Summary | None
    change: Comparison | None
    same_bits: int
    shared: int
    incomplete: list[int]
    mode: Mode | None = "min"
    classes: dict[str, tuple[str, str]] = field(default_factory=dict)
    declined: bool = False
    unchanged: bool = False
    p_holm: float | None = None
    cells: tuple[Cell, ...] = field(default=(), repr=False)
    target_metric: str | None = None
    cost_kept: bool = False

    @property
    def worse(self) -> bool:
        """Whether seeds are incomplete, or the decline is significant."""
        return bool(self.incomplete) or (self.declined and self.p_holm is not None and self.p_holm < LEVEL)

    @property
    def differs(self) -> str:
        """What else differs between B and A, such as their steps or bytes; "" if nothing does."""
        return describe_differences(self.cells[1], self.cells[0]) if self.cells else ""

    @property
    def checked(self) -> bool:
        """Whether the pair was tested, or needs no test: it is unchanged, or all seeds agree that B is not worse."""
        is_constant = self.change is not None and self.change.untested == "no variance"
        if (is_constant or self.cost_kept) and not self.declined:
            return True
        return self.p_holm is not None or self.unchanged


@dataclass(frozen=True)
class ExperimentComparison:
    """``configuration`` and ``environment`` map a dotted path to its values in A and B.

    With ``allow_subset``, B may lack cells of A if it has no others, which could be those cells under new labels.
    If ``metric`` comes from a figure, ``main`` is the comparison by the main metric, which B must pass, too.
    """

    metric: str
    pairs: list[CellPair]
    only_a: list[Labels]
    only_b: list[Labels]
    configuration: dict[str, tuple[Any, Any]]
    environment: dict[str, tuple[Any, Any]]
    allow_subset: bool = False
    main: ExperimentComparison | None = None

    @property
    def by_metric(self) -> list[ExperimentComparison]:
        """The comparison by each guarded metric."""
        return [self] if self.main is None else [self, self.main]

    @property
    def failure(self) -> str:
        """Why B does not pass the regression gate; "" if it does."""
        if any(pair.worse for pair in self.pairs):
            return "B is worse than A"
        if self.main is not None and any(pair.worse for pair in self.main.pairs):
            return f"B is worse than A in {self.main.metric}"
        if self.only_a and self.only_b:
            return self.describe_unmatched()
        if self.only_a and not self.allow_subset:
            return f"{self.describe_unmatched()}; if B is a deliberate subset, pass --allow-subset"
        advice = "a test needs finite values of at least two seeds that differ; add seeds, or set --tolerance"
        for compared in self.by_metric:
            for pair in compared.pairs:
                if pair.declined and not pair.checked:
                    return f"{' · '.join(pair.labels)} has declined, and cannot be tested: {advice}"
        if not any(pair.checked for pair in self.pairs):
            return f"nothing was tested: {advice}"
        return ""

    def describe_unmatched(self) -> str:
        """The first cell of A without a counterpart, and the cell of B whose labels are most similar."""
        name = " · ".join(self.only_a[0])
        others = [" · ".join(labels) for labels in self.only_b or [pair.labels for pair in self.pairs]]
        nearest = "".join(f"; the nearest is {other}" for other in get_close_matches(name, others, n=1, cutoff=0))
        return f"{name} has no counterpart in B{nearest}"

    def as_json(self) -> dict[str, Any]:
        """Plain JSON values; NaN becomes null."""
        pairs = []
        for pair in self.pairs:
            entry = asdict(replace(pair, cells=())) | {"labels": dict(zip(LABELS, pair.labels, strict=True))}
            del entry["cells"]
            pairs.append(entry | {"worse": pair.worse, "checked": pair.checked, "differs": pair.differs})
        document = asdict(replace(self, pairs=[], main=None)) | {
            "pairs": pairs,
            "failure": self.failure,
            "only_a": [dict(zip(LABELS, labels, strict=True)) for labels in self.only_a],
            "only_b": [dict(zip(LABELS, labels, strict=True)) for labels in self.only_b],
        }
        if self.main is not None:
            document["main"] = {"metric": self.main.metric, "pairs": self.main.as_json()["pairs"]}
        sanitized: dict[str, Any] = json.loads(json.dumps(document), parse_constant=lambda _: None)
        return sanitized


def choose_compared_metric(a: Results, b: Results, *, has_tolerance: bool = False) -> str | None:
    """The default metric: the `rank_by` of both experiments, or their first figure's metric, or the main metric.

    If both converge, the cost replaces an error. A tolerance has a unit, so only `rank_by` may then change the metric.
    """
    a, b = _share_implied_rank_by(a, b)
    rank_by = find_rank_by(a.cells)
    has_same_rank_by = rank_by == find_rank_by(b.cells)
    metric: str | None
    if rank_by is not None and has_same_rank_by:
        metric = _read_lead(a).scores[0]  # the target's metric, if no cell reaches it
    elif not has_tolerance and (of_figure := _find_shared_figure_metric(a, b)):
        metric = of_figure
    else:
        metric = _choose_main_metric(a, b)
    if metric is None or has_tolerance or not has_same_rank_by:
        return metric
    return _find_shared_cost(a, b, metric) or metric


def add_main_metric(compared: ExperimentComparison, a: Results, b: Results) -> ExperimentComparison:
    """Adds the metric that would be compared without figures. Nodes that learn nothing have the best `consensus`."""
    metric = choose_compared_metric(replace(a, figures=[]), replace(b, figures=[]))
    if metric is None or metric == compared.metric:
        return compared
    return replace(compared, main=compare_experiments(a, b, metric))


def _share_implied_rank_by(a: Results, b: Results) -> tuple[Results, Results]:
    """Lets equal targets imply one cost. Experiments of 0.4.0 rank by the first value, later ones by the finest."""
    if not (a.rank_by and b.rank_by) or a.targets != b.targets:
        return a, b
    if b._is_rank_by_implied and _ranks_by_first_value(a):
        return replace(a, rank_by=b.rank_by), b
    if a._is_rank_by_implied and _ranks_by_first_value(b):
        return a, replace(b, rank_by=a.rank_by)
    return a, b


def _ranks_by_first_value(results: Results) -> bool:
    cost = parse_cost(results.rank_by or "")
    error, values = next(iter(results.targets.items()))
    return cost is not None and (cost.metric, cost.value) == (error, values[0])


def find_headline_metric(a: Results, b: Results) -> str | None:
    """The quantity in the headlines of both experiments; None if they differ. It may score the nodes' own models."""
    metric = _find_shared_figure_metric(a, b)
    if metric is None:
        leads = [_read_lead(a), _read_lead(b)]
        if not all(lead.scores for lead in leads):
            return None
        first, second = (lead.scores[0] for lead in leads)
        if first == second or second == leads[0].averaged:
            metric = first
        elif first == leads[1].averaged:  # the nodes' final models differ only in B
            metric = second
        else:
            return None
    return _find_shared_cost(a, b, metric) or metric


def resolve_compared_metric(a: Results, b: Results, name: str) -> str:
    """The standard spelling of a metric. Raises ValueError unless both experiments can have it."""
    cost = parse_cost(name)
    if cost is not None and is_error(cost.metric):  # the cost of an error needs no declared target
        is_reached = any(cell.values(cost.name) for cell in (*a.cells, *b.cells))
        if is_reached and is_measured(a.cells, cost.name) and is_measured(b.cells, cost.name):
            return cost.name
    find_metric(name, a.runs)
    return find_metric(name, b.runs).name


def _read_lead(results: Results) -> Lead:
    return choose_lead(select_shown(results).cells, figures=results.figures)


def _choose_main_metric(a: Results, b: Results) -> str | None:
    common = [name for name in a.metrics if name in b.metrics]
    metric = choose_primary_metric(common, b.runs)
    if any(map(is_isolated, b.runs)) and f"local_{metric}_mean" in common:
        return f"local_{metric}_mean"  # no isolated node has the averaged model
    return metric


def _find_shared_figure_metric(a: Results, b: Results) -> str | None:
    """The metric of both first figures, if it has a direction."""
    metric = _read_lead(a).figure
    if metric is None or metric != _read_lead(b).figure:
        return None
    if not all(cell.mode(metric) for cell in b.cells):
        return None
    return metric


def _find_shared_cost(a: Results, b: Results, error: str) -> str | None:
    """The cost of one accuracy, in a unit that both experiments have; None unless both have converged cells."""
    by_labels_a = _index_cells(a)
    by_labels_b = _index_cells(b)
    cells_a = [cell for labels, cell in by_labels_a.items() if labels in by_labels_b]
    cells_b = [cell for labels, cell in by_labels_b.items() if labels in by_labels_a]
    if not cells_a or choose_error_race(cells_a, error) is None or choose_error_race(cells_b, error) is None:
        return None
    race = choose_race([*cells_a, *cells_b], error)
    if race is None:
        return None
    for labels in by_labels_a.keys() & by_labels_b.keys():
        if _may_be_evaluated_late(by_labels_a[labels], by_labels_b[labels], race.steps):
            return None
    converged = [cell for cell in (*cells_a, *cells_b) if read_cost(cell, race.steps) is not None]
    # A cell that sends nothing could slow down without a change in its bytes.
    for unit in (race.unit, "bytes"):
        if all(read_cost(cell, COST_COUNTERS[unit]) for cell in converged):
            return replace(race, unit=unit).cost
    return race.steps


def _may_be_evaluated_late(a: Cell, b: Cell, steps_to_accuracy: str) -> bool:
    """Whether a seed of B seems slower, but has no evaluation between its own arrival and that in A."""
    arrivals_a = a.values(steps_to_accuracy)
    arrivals_b = b.values(steps_to_accuracy)
    for run in b.runs:
        early = arrivals_a.get(run.seed, math.inf)
        late = arrivals_b.get(run.seed, -math.inf)
        if early < late and not any(early <= record["step"] < late for record in run.history):
            return True
    return False


def compare_experiments(
    a: Results, b: Results, metric: str, tolerance: float = 0.0, *, allow_subset: bool = False, guards_all: bool = False
) -> ExperimentComparison:
    """Matches the winners of both experiments, and tests whether they differ by more than `tolerance`.

    With `guards_all`, cells that lack the metric are compared by the main metric, as SGD is beside `fw_gap`.
    """
    cells_a = _index_cells(a)
    cells_b = _index_cells(b)
    common = [labels for labels in cells_a if labels in cells_b]
    pairs = [_compare_cells(labels, cells_a[labels], cells_b[labels], metric, tolerance) for labels in common]
    if (cost := parse_cost(metric)) and any(pair.a or pair.b for pair in pairs):
        pairs = [_compare_if_missed(pair, cost.metric, tolerance) for pair in pairs]
    if guards_all and (main_metric := _choose_main_metric(a, b)):
        pairs = [_compare_if_missed(pair, main_metric, tolerance) for pair in pairs]
    adjusted = adjust_holm([compute_p_beyond(pair.change, tolerance) if pair.change else None for pair in pairs])
    return ExperimentComparison(
        metric,
        pairs=[replace(pair, p_holm=p) for pair, p in zip(pairs, adjusted, strict=True)],
        only_a=[labels for labels in cells_a if labels not in cells_b],
        only_b=[labels for labels in cells_b if labels not in cells_a],
        configuration=_diff_json_files(a.directory / "config.json", b.directory / "config.json"),
        environment=_diff_json_files(a.directory / "env.json", b.directory / "env.json"),
        allow_subset=allow_subset,
    )


def _index_cells(results: Results) -> dict[Labels, Cell]:
    return {tuple(cell.labels[label] for label in LABELS): cell for cell in results.winners.cells}


def _compare_cells(labels: Labels, a: Cell, b: Cell, metric: str, tolerance: float) -> CellPair:
    digests_a = _read_parameter_digests(a)
    digests_b = _read_parameter_digests(b)
    shared = digests_a.keys() & digests_b.keys()
    before = a.summary(metric)
    change = _measure_change(a, b, metric)
    mode = b.mode(metric) or a.mode(metric)
    if change is None:
        declined = before is not None and math.isfinite(before.mean)
        unchanged = False
    else:
        declined = _has_declined(change, mode, tolerance)
        unchanged = _is_unchanged(a.values(metric), b.values(metric), tolerance)
    return CellPair(
        labels,
        a=before,
        b=b.summary(metric),
        change=change,
        same_bits=sum(digests_a[seed] == digests_b[seed] for seed in shared),
        shared=len(shared),
        incomplete=_list_incomplete_seeds(a, b, metric),
        mode=mode,
        classes=_diff_classes(a, b),
        declined=declined,
        unchanged=unchanged,
        cells=(a, b),
        cost_kept=_is_cost_kept(a, b, metric),
    )


def _read_parameter_digests(cell: Cell) -> dict[int, str]:
    """Seed -> SHA-256 of the final parameters, for the runs that have one."""
    digests = {}
    for run in cell.runs:
        if digest := run.summary.get("params_sha256"):
            digests[run.seed] = digest
    return digests


def _find_lost_seeds(cell: Cell, metric: str) -> set[int]:
    """The seeds without a value. A gate needs evidence, so unfinished seeds count, too."""
    return {run.seed for run in cell.runs} - cell.values(metric).keys()


def _list_incomplete_seeds(a: Cell, b: Cell, metric: str) -> list[int]:
    """The seeds that B has lost. A seed that A has not run counts against B, unless A loses seeds, too."""
    lost = _find_lost_seeds(b, metric)
    if _find_lost_seeds(a, metric):
        lost = lost.intersection(a.values(metric))
    return sorted(lost)


def _measure_change(a: Cell, b: Cell, metric: str) -> Comparison | None:
    """B minus A. Seeds that A has lost already must not hide a regression on the others."""
    change = compare(b, a, metric)
    if change is None:
        return None
    lost_a = _find_lost_seeds(a, metric)
    lost_b = _find_lost_seeds(b, metric)
    if lost_a and lost_b <= lost_a:
        survivors = compare(_drop_seeds(b, lost_b), _drop_seeds(a, lost_a), metric)
        if survivors is not None:
            return replace(survivors, lost_seeds=change.lost_seeds)
    return change


def _has_declined(change: Comparison, mode: Mode | None, tolerance: float) -> bool:
    if mode == "max":
        return change.difference < -tolerance
    if mode == "min":
        return change.difference > tolerance
    return False


def _is_unchanged(before: Mapping[int, float], after: Mapping[int, float], tolerance: float) -> bool:
    if before.keys() != after.keys():
        return False
    return all(math.isclose(before[seed], after[seed], rel_tol=ROUNDING, abs_tol=tolerance) for seed in before)


def _is_cost_kept(a: Cell, b: Cell, metric: str) -> bool:
    """Whether a cost has risen in none of the shared seeds. A seed of A that misses the target has an infinite cost."""
    if parse_cost(metric) is None:
        return False
    before = a.values(metric)
    after = b.values(metric)
    shared = [run.seed for run in a.complete if run.seed in after]
    return bool(shared) and all(after[seed] <= before.get(seed, math.inf) for seed in shared)


def _compare_if_missed(pair: CellPair, target_metric: str, tolerance: float) -> CellPair:
    """Compares a cell without values by another metric. Otherwise it would pass a gate beside the other cells."""
    a, b = pair.cells
    if pair.a or pair.b or not (a.values(target_metric) or b.values(target_metric)):
        return pair
    return replace(_compare_cells(pair.labels, a, b, target_metric, tolerance), target_metric=target_metric)


def _drop_seeds(cell: Cell, seeds: set[int]) -> Cell:
    return replace(cell, runs=[run for run in cell.runs if run.seed not in seeds])


def _diff_classes(a: Cell, b: Cell) -> dict[str, tuple[str, str]]:
    specs = [{part: spec["class"] for part, spec in cell.runs[0].spec.items() if is_spec(spec)} for cell in (a, b)]
    return {part: (name, specs[1][part]) for part, name in specs[0].items() if specs[1].get(part, name) != name}


def _diff_json_files(a: Path, b: Path) -> dict[str, tuple[Any, Any]]:
    """The dotted paths at which two JSON files differ."""
    values_a, values_b = (flatten_nested(read_json(path) if path.is_file() else {}) for path in (a, b))
    paths = [path for path in dict.fromkeys([*values_a, *values_b]) if path.partition(".")[0] not in _IGNORED_ENV_KEYS]
    value_pairs = {path: (values_a.get(path, _ABSENT), values_b.get(path, _ABSENT)) for path in paths}
    return {path: values for path, values in value_pairs.items() if values[0] != values[1]}
