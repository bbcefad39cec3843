"""The stages of a study: an experiment whose `selection` has "seeds" or "widen".

The first stage runs the candidates. As long as a method's winner is at the edge of its values, the next stage adds
one. Otherwise, it runs that winner on the seeds of the experiment, without waiting for other methods. The plan of a
stage has all runs so far, and follows from their results alone. A study therefore resumes by passing through its stages
again, and every rank of a job plans the same.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any

from gossipsim.experiments.builder.preflight import preflight
from gossipsim.experiments.execution.decisions import Decision, list_pending
from gossipsim.experiments.execution.display import Display
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.results import Results, Selection, load
from gossipsim.results.metrics import format_label
from gossipsim.results.selection import AUTO_RADIUS
from gossipsim.spec.config import ConfigError, Issue, Plan, RunSpec
from gossipsim.spec.config.names import make_candidate
from gossipsim.spec.config.spec_checks import find_problems_besides_formulas
from gossipsim.spec.config.sweep import get_tuned_path
from gossipsim.utils.containers import group_by

Method = tuple[str, str, str, str]

DIGITS = 12
"""Significant digits of an added value, so that 0.01 and 0.1 continue with 0.001 and not with 0.0009999999999999998."""

BELOW_ONE = ("momentum", "dampening", "betas")
"""Parameters whose limit of 1 the optimizers of torch do not check."""


def plan_next_stage(plan: Plan, results: Results, busy: Collection[Method] = ()) -> tuple[Plan, list[Issue]]:
    """The plan that follows a stage, with its warnings. Collective under torchrun, like the checks of any plan.

    Args:
        busy: Methods that have runs in progress. They get their next runs from a later call.

    Raises:
        ConfigError: if a winner cannot run on a seed of the experiment.
    """
    assert plan.study is not None
    study = replace(plan.study, first_stage=plan.first_stage, attempted=frozenset(run.key for run in plan.runs))
    selections = _select_winners(plan, results)
    templates = _group_by_method(study.candidates)
    candidates = list(study.candidates)
    added: list[RunSpec] = []
    warnings: list[Issue] = []
    settled = set(study.settled)
    final_runs: list[RunSpec] = []
    for method, selection in selections.items():
        if method in settled or method in busy:
            continue
        if widened := _widen(plan, templates[method], selection):
            unchecked, checked, issues = widened
            candidates += unchecked
            added += checked
            warnings += issues
            continue
        settled.add(method)
        if "seeds" in plan.selection and selection.chosen is not None:
            winner = next(run for run in templates[method] if run.labels == selection.chosen.cell.labels)
            warnings += _explain_new_winner(selection, results)
            final_runs += [_move_to_seed(winner, seed, k) for k, seed in enumerate(study.seeds)]
    if final_runs:
        checked, issues = _check_runs(plan, final_runs)
        added += checked
        warnings += issues
    study = replace(study, candidates=candidates, settled=frozenset(settled), is_last_stage=settled >= {*selections})
    return replace(plan, runs=_merge(plan.runs, added), study=study), warnings


def _explain_new_winner(selection: Selection, results: Results) -> list[Issue]:
    """A warning if a stored study has its final runs for a candidate that another rule has selected."""
    if selection.chosen is None or not (selection.race or results.rank_by):
        return []
    method = selection.chosen.cell.runs[0].method_labels
    final_runs = [run for run in results.runs if run.stage in ("final", "both")]
    stored = {run.labels["optimizer"] for run in final_runs if run.method_labels == method}
    if not stored or selection.chosen.optimizer in stored:
        return []
    reason = f"it is the best by {selection.metric}"
    if selection.race is not None and not selection.race.is_target:
        reason = f"several candidates reach the level of rounding, so the {format_label(selection.race.cost)} decide"
    return [
        Issue(
            (),
            f"tune: {selection.chosen.optimizer} replaces the stored winner {min(stored)}: {reason}",
            name="deciding-metric",
        )
    ]


def _select_winners(plan: Plan, results: Results) -> dict[Method, Selection]:
    """The selections among the runs of a plan. The folder may also have those of later stages and of other plans."""
    stored = {run.key: run for run in results.runs}
    runs = []
    for planned in plan.runs:
        run = stored[planned.key]
        runs.append(replace(run, labels=planned.labels, tuned=planned.tuned, stage=planned.stage))
    selections = replace(results, runs=runs).selections
    return {(each.task, each.model, each.cell, each.optimizer): each for each in selections}


def _get_values(run: RunSpec) -> dict[str, Any]:
    return dict(run.tuned["params"]) if run.tuned else {}


def _group_by_method(runs: Sequence[RunSpec]) -> dict[Method, list[RunSpec]]:
    return group_by(runs, lambda run: run.method)


def _merge(runs: Sequence[RunSpec], added: Sequence[RunSpec]) -> list[RunSpec]:
    """All runs, with the added ones after the others of their cell or method. A run in both lists serves twice."""
    cells: dict[tuple[str, ...], dict[int, RunSpec]] = {}
    for method_runs in _group_by_method([*runs, *added]).values():
        for run in method_runs:
            seeds = cells.setdefault(tuple(run.labels.values()), {})
            seeds[run.seed] = replace(run, stage="both") if run.seed in seeds else run
    return [run for seeds in cells.values() for run in seeds.values()]


def _move_to_seed(winner: RunSpec, seed: int, position: int) -> RunSpec:
    origins = winner.origins.replaced(("seed",), winner.origins.anchor(("seeds", position)))
    return replace(winner, seed=seed, stage="final", origins=origins)


def _check_runs(plan: Plan, runs: Sequence[RunSpec]) -> tuple[list[RunSpec], list[Issue]]:
    """The runs as the checks complete them, and their warnings."""
    part, warnings = preflight(replace(plan, runs=list(runs), figures=[], within=None), earlier=plan.runs)
    return part.runs, warnings


def _widen(
    plan: Plan, runs: Sequence[RunSpec], selection: Selection
) -> tuple[list[RunSpec], list[RunSpec], list[Issue]] | None:
    """The runs for one further value of a method, before and after the checks, and their warnings; None if it has all.

    One parameter is widened at a time, since its new value can move the best value of another one.
    """
    first_values = [_get_values(run) for run in _group_by_method(plan.first_stage.runs)[runs[0].method]]
    for name, side in selection.at_edge.items():
        assert selection.chosen is not None
        numbers = selection.list_numbers(name)
        if len(numbers) - len({values[name] for values in first_values}) >= plan.selection.get("widen", 0):
            continue
        best = selection.chosen.params[name]
        inner, outer = numbers[-2:] if side == "largest" else numbers[1::-1]
        for number in list_next_numbers(inner, outer):
            if number >= 1 > outer and not {*BELOW_ONE}.isdisjoint(name.split(".")):
                continue
            value = f"{AUTO_RADIUS}{number:g}" if isinstance(best, str) else number
            added = [make_candidate(run, {name: value}) for run in runs if _get_values(run)[name] == best]
            part = get_tuned_path(name)[0]
            if find_problems_besides_formulas(part, getattr(added[0], part)):
                continue
            try:
                return added, *_check_runs(plan, added)
            except ConfigError:  # the value is beyond the limits of the parameter
                continue
    return None


def list_next_numbers(inner: float, outer: float) -> list[float]:
    """The number that continues a series beyond `outer`. For integers, also the nearest one, if a fraction is invalid.

    >>> list_next_numbers(0.1, 0.01), list_next_numbers(0, 0.5), list_next_numbers(2, 4), list_next_numbers(3, 5)
    ([0.001], [1.0], [8], [8.33333333333, 8])
    """
    exact = outer * (outer / inner) if inner * outer > 0 else 2 * outer - inner
    number = float(f"{exact:.{DIGITS}g}")
    numbers: list[float] = [number]
    if isinstance(inner, int) and isinstance(outer, int):
        numbers = [round(number)] if number.is_integer() else [number, round(number)]
    return [number for number in numbers if number != outer and (number != 0 or exact == 0)]  # rounding adds nothing


class WorkAhead:
    """Gives idle cores the next runs of a study, while the last runs of a stage are still in progress.

    It holds the plan of the stage, which grows while the stage runs. A method's next runs follow from its own results
    alone. The study therefore gets the same runs as stage by stage.
    """

    def __init__(
        self, plan: Plan, decide: Callable[[Experiment], list[Decision]], warn: Callable[[Sequence[Issue]], None]
    ) -> None:
        self.plan = plan
        self._decide = decide
        self._warn = warn
        self._unplanned: set[Method] = {run.method for run in plan.runs if run.tuned}

    def find_runs(self, experiment: Experiment, display: Display, active: Sequence[RunEntry]) -> list[RunEntry]:
        """The next runs of the methods that have none among the `active` ones. No other run may be waiting."""
        busy = {entry.run.method for entry in active}
        while self.plan.has_next_stage and self._unplanned - busy:
            try:
                plan, warnings = plan_next_stage(self.plan, load(experiment.directory), busy)
            except ConfigError:  # the end of the stage raises it again, and the active runs need not be lost
                self._unplanned.clear()
                break
            assert plan.study is not None
            self.plan = plan
            extended = {run.method for run in plan.runs if run.key not in plan.study.attempted}
            self._unplanned &= (busy | extended) - plan.study.settled
            self._warn(warnings)
            grown = Experiment(plan, experiment.directory)
            if pending := list_pending(self._decide(grown)):
                display.extend(grown.entries, pending)
                return pending
        return []
