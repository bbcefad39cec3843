"""Selects the best candidate of a tuned method, and finds the cost of reaching targets.

Compares the candidates of one optimizer in one task, model and cell by the mean of the metric at the end of the run, or
of the cost of a target, over complete seeds. Candidates with fewer seeds that diverged, failed, are missing or missed
the target always rank first. Ties go to the lower validation loss, and then to the first listed. The test set is never
used, and the selection is not repeated for the report: test results come from the candidate selected here.

If the metric is an error, the candidates that have converged rank first, by their cost to reach one accuracy. Ties go
to fewer steps, and then to the lower error one evaluation earlier. A cost in `rank_by` ranks the candidates that reach
its target in the same way. If none does, the target's metric selects.

If `selection` has seeds, the winner is selected on these seeds alone, and only the winner's runs on the experiment's
seeds are shown.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from gossipsim.results.cells import (
    Cell,
    Run,
    get_metric_value,
    get_ranking_mode,
    has_negative_error,
    list_known_runs,
)
from gossipsim.results.lead import choose_lead, choose_tiebreak
from gossipsim.results.metrics import is_finite, is_number
from gossipsim.results.races import Race, choose_error_race, find_cost_race
from gossipsim.results.rank_by import explain_other_metric, name_without_test_data
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.statistics import Summary, summarize
from gossipsim.results.targets import Targets
from gossipsim.utils.containers import group_by
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_setting

MAX_LISTED_CELLS = 3
"""Cells listed in a warning."""

AUTO_RADIUS = "auto*"
"""Prefix of a radius that is a multiple of the initial norm."""


class SelectionRule(NamedTuple):
    """The metric and the tuning seeds that an experiment states; None and () for the defaults."""

    metric: str | None
    seeds: tuple[int, ...]


def format_selection_rules(rules: Iterable[SelectionRule]) -> str:
    texts = []
    for metric, seeds in rules:
        on_seeds = f" on the seeds {', '.join(map(str, seeds))}" if seeds else ""
        texts.append(f"{metric or 'the default metric'}{on_seeds}")
    return "; ".join(sorted(texts))


@dataclass(frozen=True)
class Candidate:
    """One combination of tuned values, ``params``. ``optimizer`` is its label, and ``seeds`` counts its tuning seeds.

    ``validation`` summarizes the metric over the complete seeds, and is None without any. ``lost`` counts the seeds
    without a complete run or without a value, and ``diverged`` the seeds that diverged. ``cell`` has all its runs,
    including the final ones.
    """

    optimizer: str
    params: dict[str, Any]
    validation: Summary | None
    seeds: int
    lost: int
    diverged: int
    cell: Cell


@dataclass(frozen=True)
class Selection:
    """The ``candidates`` of a method, compared by ``metric``. ``chosen`` is the winner; None if none has a value.

    If the winner was chosen by its cost to reach an accuracy, ``race`` holds that accuracy. ``is_close`` is true if the
    evaluations were too sparse to separate the winner from the next candidate.
    """

    task: str
    model: str
    cell: str
    optimizer: str
    metric: str | None
    candidates: list[Candidate]
    chosen: Candidate | None
    race: Race | None = None
    is_close: bool = False

    @property
    def final_runs(self) -> list[Run]:
        """The winner's runs on the seeds of the experiment; [] without a winner, or while it is still being tuned."""
        return [run for run in self.chosen.cell.runs if run.stage != "tuning"] if self.chosen else []

    @property
    def tuning_seeds(self) -> tuple[int, ...]:
        """The seeds on which the candidates were compared."""
        return tuple(sorted({run.seed for each in self.candidates for run in each.cell.runs if run.stage != "final"}))

    @property
    def standing(self) -> Cell:
        """The cell that tables show for the method: its :attr:`final_runs`, or else its best or first candidate."""
        return self._standing

    @cached_property
    def _standing(self) -> Cell:  # views recognize cells by their identity
        cell = (self.chosen or self.candidates[0]).cell
        return replace(cell, runs=self.final_runs) if 0 < len(self.final_runs) < len(cell.runs) else cell

    @property
    def at_edge(self) -> dict[str, str]:
        """The tuned parameters whose best value is the "smallest" or the "largest" one that was tried.

        Their optimum may lie outside of that range. "auto*V" counts as the number V. 0 does not count as an edge if
        all other values are positive. Neither does one local step, epoch or sample.
        """
        edges = {}
        for name, value in self.chosen.params.items() if self.chosen else ():
            tried = self.list_numbers(name)
            if len(tried) < 2:
                continue
            lowest = 1 if name in ("strategy.local_steps", "strategy.local_epochs", "trainer.batch_size") else 0
            if read_tuned_number(value) == tried[-1]:
                edges[name] = "largest"
            elif read_tuned_number(value) == tried[0] and tried[0] not in (0, lowest):
                edges[name] = "smallest"
        return edges

    def read_score(self, candidate: Candidate) -> tuple[str | None, Summary | None]:
        """The metric that has ranked a candidate, and its value on the tuning seeds."""
        tuning = replace(candidate.cell, runs=[run for run in candidate.cell.runs if run.stage != "final"])
        if self.race is not None and self.race.read_cost(tuning) is not None:
            return self.race.cost, tuning.summary(self.race.cost)
        return self.metric, candidate.validation

    def list_numbers(self, name: str) -> list[float]:
        """The values tried for a parameter, in ascending order; [] unless all are numbers, or all are "auto*V"."""
        values = [candidate.params.get(name) for candidate in self.candidates]
        numbers = [number for value in values if (number := read_tuned_number(value)) is not None]
        is_series = len(numbers) == len(values) and len({isinstance(value, str) for value in values}) == 1
        return sorted(set(numbers)) if is_series else []


def read_tuned_number(value: object) -> float | None:
    """A number itself, or V of "auto*V"; None for other values."""
    if isinstance(value, str) and value.startswith(AUTO_RADIUS):
        with suppress(ValueError):
            return float(value.removeprefix(AUTO_RADIUS))
    return value if is_number(value) else None


def select_cells(cells: Sequence[Cell], selections: Sequence[Selection]) -> list[Cell]:
    """The untuned cells and the `standing` cell of each selection, in order. Tuning seeds are never shown."""
    shown = {
        id(selection.candidates[0].cell): selection.standing
        for selection in selections
        if all(run.stage != "tuning" for run in selection.standing.complete)
    }
    return [shown.get(id(cell), cell) for cell in cells if cell.tuned is None or id(cell) in shown]


def format_edge_warnings(selections: Sequence[Selection]) -> list[str]:
    """One sentence for each best value at the edge of the values tried, with the cells concerned.

    A metric that cannot rank the candidates favors an edge by itself, so the sentence is then about the metric.
    """
    about_sets = []
    groups: dict[tuple[str, str, Any, str], list[Selection]] = {}
    for selection in selections:
        if problem := _explain_different_sets(selection):
            about_sets.append(
                WarningText(
                    "unfair-comparison", f"tune: for {selection.optimizer}, {problem}; select by a loss or an accuracy"
                )
            )
            continue
        for name, side in selection.at_edge.items():
            assert selection.chosen is not None
            groups.setdefault((selection.optimizer, name, selection.chosen.params[name], side), []).append(selection)
    about_edges = [
        WarningText(
            "tuning-range",
            f"tune: the best {name} of {optimizer} is {value if isinstance(value, str) else format(value, 'g')}, "
            f"the {side} value tried"
            f"{_format_affected_cells(members, selections)}; "
            f"add {'larger' if side == 'largest' else 'smaller'} values",
        )
        for (optimizer, name, value, side), members in groups.items()
    ]
    return [*dict.fromkeys(about_sets), *about_edges]


def list_doubtful_edges(selection: Selection) -> dict[str, str]:
    """:attr:`Selection.at_edge`, unless the metric favors an edge by itself."""
    return {} if _explain_different_sets(selection) else selection.at_edge


def _explain_different_sets(selection: Selection) -> str:
    if selection.metric is None:
        return ""
    runs = [run for candidate in selection.candidates for run in candidate.cell.runs]
    metric = runs[0].metric(selection.metric)
    return "" if metric.is_comparable(runs) else metric.explain_different_sets()


def warn_about_sparse_evaluations(selections: Sequence[Selection]) -> list[str]:
    """One sentence for each optimizer whose fastest candidates reach their accuracy between the same evaluations."""
    groups = group_by([selection for selection in selections if selection.is_close], lambda each: each.optimizer)
    return [
        WarningText(
            "sparse-evaluations",
            f"tune: the evaluations are too sparse to separate the fastest candidates of {optimizer}"
            f"{_format_affected_cells(members, selections)}; use a smaller "
            f"{spell_setting('trainer.params.eval_every')}",
        )
        for optimizer, members in groups.items()
    ]


def warn_about_missing_winners(selections: Sequence[Selection]) -> list[str]:
    """One sentence for each optimizer that has no winner in some cell."""
    groups: dict[str, list[Selection]] = {}
    for selection in selections:
        if selection.chosen is None:
            groups.setdefault(selection.optimizer, []).append(selection)
    return [
        WarningText(
            "tuning-range",
            f"tune: {optimizer} has no winner{_format_affected_cells(members, selections)}: every candidate has "
            f"diverged, has failed, or has no {members[0].metric or 'result'}; try other values",
        )
        for optimizer, members in groups.items()
    ]


def warn_about_other_metric(selections: Sequence[Selection], rank_by: str) -> list[str]:
    """One sentence for each optimizer whose winner is not selected by the metric of `rank_by`, or by its cost."""
    wanted = resolve_metric(name_without_test_data(rank_by))
    groups: dict[tuple[str, str], list[Selection]] = {}
    for selection in selections:
        if selection.chosen and selection.metric and selection.metric not in (wanted.name, wanted.measured_field):
            groups.setdefault((selection.optimizer, selection.metric), []).append(selection)
    return [
        WarningText(
            "deciding-metric",
            f"tune: the winner of {optimizer}{_format_affected_cells(members, selections)} is selected "
            f"{explain_other_metric(rank_by, metric)}; `selection` can name the metric",
        )
        for (optimizer, metric), members in groups.items()
    ]


def _format_affected_cells(members: Sequence[Selection], selections: Sequence[Selection]) -> str:
    """The cells that a warning is about; "" if it applies to all cells of the optimizer."""
    same_optimizer = [selection for selection in selections if selection.optimizer == members[0].optimizer]
    if len(members) == len(same_optimizer):
        return ""
    parts = [
        part
        for part in ("task", "model", "cell")
        if len({getattr(selection, part) for selection in same_optimizer}) > 1
    ]
    cell_names = [" · ".join(getattr(selection, part) for part in parts) for selection in members]
    more = f" and {len(cell_names) - MAX_LISTED_CELLS} more" if len(cell_names) > MAX_LISTED_CELLS else ""
    return f" in {'; '.join(cell_names[:MAX_LISTED_CELLS])}{more}"


def select_candidates(
    cells: Sequence[Cell], metric: str | None = None, targets: Targets | None = None
) -> list[Selection]:
    """A selection for each task, model, cell and tuned optimizer; untuned cells are left out.

    Args:
        metric: a recorded metric, or the cost of one of the `targets`, such as ``rounds_to_val_accuracy_0.9``.

    Raises:
        ValueError: for a metric of the test set.
    """
    if metric is not None and "test" in metric.split("_"):
        raise ValueError(
            f"selection by {metric!r}: the test set cannot be used for selection; use e.g. val_accuracy or val_loss"
        )
    groups: dict[tuple[str, str, str, str], list[Cell]] = {}
    for cell in cells:
        if cell.tuned is not None:
            labels = cell.labels
            group = (labels["task"], labels["model"], labels["cell"], cell.tuned["optimizer"])
            groups.setdefault(group, []).append(cell)
    return [_build_selection(group, members, metric, targets or {}) for group, members in groups.items()]


def _build_selection(
    group: tuple[str, str, str, str], cells: Sequence[Cell], metric: str | None, targets: Targets
) -> Selection:
    tuned = cells[0].tuned or {}
    if own_rule := tuned.get("selection"):  # from a join of experiments with different rules
        metric = own_rule["metric"]
    tuning_cells = _keep_tuning_runs(cells)
    if "rank_by" in tuned:  # from a join of experiments that rank differently
        tuning_cells = [_set_rank_by(cell, tuned["rank_by"]) for cell in tuning_cells]
    tried = [cell for cell in tuning_cells if cell.runs]
    metric, race = _choose_rule(tried or cells, metric)

    candidates = []
    for cell, tuning in zip(cells, tuning_cells, strict=True):
        candidates.append(_build_candidate(cell, tuning, metric, targets))
    undecided = Selection(*group, metric, candidates, chosen=None)

    # Added or removed runs must not dethrone a winner in favor of a candidate that has nothing to show.
    finalists = _find_finalists(candidates)
    eligible = finalists or range(len(cells))

    arrived = _run_race(tuning_cells, race)
    fastest = [index for index in arrived if index in eligible]
    if race is not None and fastest:
        winner, *slower = fastest
        is_close = any(race.is_too_close(tuning_cells[winner], tuning_cells[index]) for index in slower)
        if winner != arrived[0]:  # an earlier rule has selected it
            race = None
        return replace(undecided, chosen=candidates[winner], race=race, is_close=is_close)

    ranks = []
    for index in eligible:
        rank = _rank(candidates[index], tuning_cells[index], metric)
        if rank is not None:
            ranks.append((rank, index))
    if ranks:
        _, winner = min(ranks)
        return replace(undecided, chosen=candidates[winner])
    if finalists:
        return replace(undecided, chosen=candidates[finalists[0]])
    return undecided


def _keep_tuning_runs(cells: Sequence[Cell]) -> list[Cell]:
    """The cells with only the runs that select. Without stages, all runs select."""
    has_stages = any(run.stage for cell in cells for run in cell.runs)
    if not has_stages:
        return list(cells)
    tuning_cells = []
    for cell in cells:
        runs = [run for run in cell.runs if run.stage in ("tuning", "both")]
        tuning_cells.append(replace(cell, runs=runs))
    return tuning_cells


def _find_finalists(candidates: Sequence[Candidate]) -> list[int]:
    """The indices of the candidates that have runs on the seeds of the experiment."""
    finalists = []
    for index, candidate in enumerate(candidates):
        if any(run.stage in ("final", "both") for run in candidate.cell.runs):
            finalists.append(index)
    # After tuning seeds were added, an earlier winner can lack them. Its mean is then not comparable.
    most_seeds = max((candidates[index].seeds for index in finalists), default=0)
    return [index for index in finalists if candidates[index].seeds == most_seeds]


def _set_rank_by(cell: Cell, rank_by: str | None) -> Cell:
    return replace(cell, runs=[replace(run, rank_by=rank_by) for run in cell.runs])


def _choose_rule(cells: Sequence[Cell], requested: str | None) -> tuple[str | None, Race | None]:
    """The selection metric, and the accuracy whose cost takes precedence over it."""
    lead = choose_lead(cells, requested, use="tuning")
    if lead.rank_by is None or (race := find_cost_race(cells, lead.rank_by)) is None:
        return lead.metric, choose_error_race(cells, lead.metric) if lead.metric else None
    # Below a wrong optimum, the costs would silently drop the best candidates.
    is_sound = not any(has_negative_error(cell.complete, lead.rank_by) for cell in cells)
    if is_sound and _run_race(cells, race):
        return race.cost, race
    return race.accuracy.error, None


def _run_race(cells: Sequence[Cell], race: Race | None) -> list[int]:
    """The indices of the candidates that have reached the accuracy with all seeds, the cheapest first."""
    if race is None or get_ranking_mode([cell for cell in cells if cell.runs], race.cost) is None:
        return []
    indices = {id(cell): k for k, cell in enumerate(cells)}
    arrived = race.sort(cell for cell in cells if len(list_known_runs(cell, race.cost)) == len(cell.runs))
    return [indices[id(cell)] for cell in arrived]


def _build_candidate(cell: Cell, tuning: Cell, metric: str | None, targets: Targets) -> Candidate:
    """`tuning` is the cell with only the runs that select."""
    seed_values = [get_metric_value(run, metric, targets) for run in tuning.complete] if metric is not None else []
    values = [value for value in seed_values if value is not None]
    counted = tuning.complete if metric is None else values
    return Candidate(
        optimizer=cell.labels["optimizer"],
        params=dict((cell.tuned or {}).get("params", {})),
        validation=summarize(values),
        seeds=len(tuning.runs),
        lost=len(tuning.runs) - len(counted),
        diverged=tuning.diverged,
        cell=cell,
    )


def _rank(candidate: Candidate, tuning: Cell, metric: str | None) -> tuple[int, float, float] | None:
    """A key that is smallest for the best candidate; None if it has no value."""
    if metric is None:
        return None
    mode = candidate.cell.mode(metric)
    if mode is None or candidate.validation is None or not is_finite(candidate.validation.mean):
        return None
    mean = float(f"{candidate.validation.mean:.12g}")  # equal means of different accuracies can differ by rounding
    loss, _ = tuning.statistics(choose_tiebreak(tuning, metric))
    if not is_finite(loss):
        loss = math.inf
    return candidate.lost, -mean if mode == "max" else mean, loss
