"""Finds the results of single runs in other experiments of a workflow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from gossipsim.builder.inspection import has_user_code
from gossipsim.compat.keys import list_digest_forms
from gossipsim.config import Plan, RunSpec
from gossipsim.execution.evidence import Evidence
from gossipsim.execution.replay import Replays, awaits_replay
from gossipsim.results import RESULT_STATES, Results, find_changed_files, find_experiments
from gossipsim.results.existing import StoredRun, read_run_directories, read_stored_run
from gossipsim.results.files import read_experiment_number
from gossipsim.results.run_record import RunRecord
from gossipsim.trainers.model_metrics import parse_pruned_metric, select_model_metrics
from gossipsim.trainers.partial_metrics import is_field_of, list_pruned_fields
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.waiting import explain_wait
from gossipsim.world.isolation import call_in_one_fork


@dataclass(frozen=True)
class Match:
    """A stored result with the key of a run.

    Attributes:
        mismatch: Why it cannot stand for the run, such as another fingerprint; None if it can.
    """

    stored: StoredRun
    mismatch: str | None

    def is_usable(self) -> bool:
        """Whether it can stand for the run, and its files are unchanged."""
        stored = self.stored
        return self.mismatch is None and not find_changed_files(stored.directory, stored.key, stored.status)


def find_matches(plan: Plan, evidence: Evidence, runs: Iterable[RunSpec], experiment: Path) -> dict[RunSpec, Match]:
    """The results that an experiment has for some runs of a plan. The files of its other runs are not read."""
    directories = read_run_directories(experiment)
    candidates = {}
    for run in runs:
        if stored := find_result(directories, run):
            candidates[run] = _find_form(directories, run), stored
    met = replace(plan, runs=[form for form, _ in candidates.values()])
    evidence.examine(met, [stored for _, stored in candidates.values()])
    return {run: Match(stored, evidence.explain_refusal(form, stored)) for run, (form, stored) in candidates.items()}


def find_result(directories: Mapping[str, Path], run: RunSpec) -> StoredRun | None:
    """The result with a key of this run, among the directories of an experiment. It is not examined."""
    key = _find_form(directories, run).key
    stored = read_stored_run(directories[key]) if key in directories else None
    if stored is None or stored.key != key or stored.status not in RESULT_STATES:
        return None
    return stored


def _find_form(directories: Mapping[str, Path], run: RunSpec) -> RunSpec:
    return next((form for form in (run, *list_digest_forms(run)) if form.key in directories), run)


def gather_evidence(plan: Plan, *, reuse: bool, exp_id: int | None = None) -> Evidence:
    """Takes the fingerprints of a plan and replays its stored results, in one fork.

    Both would otherwise follow on demand. But a fork costs several times as much as the replay of a small run, and
    after an edit of gossipsim, every cell has two replays.

    Args:
        reuse: Whether the call reuses finished experiments. It then replays the user's code in the newest one.
        exp_id: The experiment that the call continues.
    """
    experiments = find_experiments(Path(plan.workflow))
    replayed = [source for source in _list_sources(plan, experiments, exp_id) if _needs_replays(plan, source)]
    if reuse and any(has_user_code(run.deciding) for run in plan.runs):
        replayed += experiments[-1:]
    if not replayed or any(run.fork_problem for run in plan.runs):
        return Evidence()

    def run_trials() -> tuple[Any, Any]:
        evidence = Evidence()
        evidence.examine(plan)
        for experiment in replayed:
            find_matches(plan, evidence, plan.runs, experiment)
        return evidence.fingerprints, evidence.replays.verdicts

    with explain_wait("taking trial steps, to recognize stored runs"):
        outcome = call_in_one_fork(run_trials)
    if outcome is None:  # after a crash, the separate trials find the run that has caused it
        return Evidence()
    fingerprints, verdicts = outcome
    return Evidence(fingerprints, replays=Replays(verdicts))


def _list_sources(plan: Plan, experiments: Sequence[Path], exp_id: int | None) -> list[Path]:
    """The chosen experiment and the newest ones, until they have all runs. Older results are rarely looked at."""
    chosen = [experiment for experiment in experiments if read_experiment_number(experiment) == exp_id]
    missing = {run.key for run in plan.runs}
    sources = []
    for experiment in dict.fromkeys([*chosen, *reversed(experiments)]):
        if not missing:
            break
        sources.append(experiment)
        for key, directory in read_run_directories(experiment).items():
            if key in missing and RunRecord.read_or_empty(directory).status in RESULT_STATES:
                missing.remove(key)
    return sources


def _needs_replays(plan: Plan, experiment: Path) -> bool:
    """Whether the plan's runs await a replay after an edit. The first one decides, since only speed depends on it."""
    directories = read_run_directories(experiment)
    for run in plan.runs:
        if run.key in directories:
            return awaits_replay(run, directories[run.key])
    return False


def define_metrics(run: RunSpec) -> dict[str, Any]:
    """The class and params of the experiment's `metrics` that a run must have. Others may only give a direction."""
    return {
        name: {"class": spec["class"], "params": spec["params"]}
        for name, spec in run.metrics.items()
        if spec["class"] or (select_model_metrics([name], ["test"]) and not spec.get("is_optional"))
    }


def list_metric_problems(run: RunSpec, record: RunRecord, history: Sequence[dict[str, Any]]) -> list[str]:
    """A phrase for each of the run's `metrics` that a stored run lacks, or has defined otherwise."""
    fields = {field for evaluation in history for field in evaluation}
    splits = [split for split in ("val", "test") if f"{split}_loss" in fields]
    problems = []
    for name, definition in define_metrics(run).items():
        if name in record.metrics:
            if record.metrics[name] != definition:
                problems.append(f"{name!r} has another definition")
            elif record.revision <= 10 and _starts_late(name, history):  # later resumes store `changed_metrics`
                problems.append(f"{name!r} is missing at the start")
            continue
        if definition["class"] is None:  # `log` or another spelling may have requested it
            is_recorded = fields.issuperset(select_model_metrics([name], splits))
        else:  # the first releases did not store the definitions
            is_recorded = not record.metrics and any(f"_{name}_" in f"_{field}_" for field in fields)
        if not is_recorded:
            problems.append(f"{name!r} is missing")
    return problems


def _starts_late(metric: str, history: Sequence[dict[str, Any]]) -> bool:
    """Whether a metric may have been added in a resume. Step 0 alone may lack it, since the model is untrained."""
    has_value = [any(is_field_of(field, metric) for field in record) for record in [*history[:2], *history[-1:]]]
    return any(has_value) and not any(has_value[:2])


def list_other_metrics(run: RunSpec, record: RunRecord, history: Sequence[dict[str, Any]]) -> list[str]:
    """A phrase for each metric that the run does not need, but that only it or only a stored run records."""
    fields = {field for evaluation in history for field in evaluation}
    splits = [split for split in ("val", "test") if f"{split}_loss" in fields]
    logged = run.trainer["params"].get("log") or ()
    expected = select_model_metrics([*logged, *run.metrics], splits)
    stored = [name for name in record.metrics if not parse_pruned_metric(name)]
    stored += sorted(fields & list_pruned_fields(record.metrics))
    dropped = [name for name in stored if name not in expected and name not in define_metrics(run)]
    added = [name for name in expected if name.partition("_")[0] in splits and name not in fields]
    return [f"{name!r} is recorded only" for name in dropped] + [f"{name!r} is missing" for name in added]


def list_changed_metrics(run: RunSpec, record: RunRecord) -> list[str]:
    """The `metrics` that were added, dropped or redefined since the start of a run that now resumes."""
    if not record.metrics and record.revision <= 2:  # the first releases did not store the definitions
        return []
    current = define_metrics(run)
    changed = {name for name in current | record.metrics if current.get(name) != record.metrics.get(name)}
    return sorted(changed.union(record.changed_metrics))


def warn_about_stored_metrics(plan: Plan, results: Results) -> list[str]:
    """Warnings about `metrics` that stored runs lack, or have defined otherwise. Metrics are not part of the key."""
    if not define_metrics(plan.runs[0]):
        return []
    finished = [run for run in results.runs if run.status in RESULT_STATES]
    problems = Counter[str]()
    for run in finished:
        problems.update(list_metric_problems(plan.runs[0], RunRecord.read(run.directory), run.history))
    return [
        WarningText(
            "missing-metric",
            f"metrics: {problem} in {count} of {len(finished)} runs, which were stored earlier; "
            f"{spell_option('new', True)} trains them again",
        )
        for problem, count in problems.items()
    ]
