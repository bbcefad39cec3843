"""Compares the `metrics` of a run with those that stored runs have recorded.

Metrics are not part of a run's key, so a stored run can lack them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gossipsim.results import Results
from gossipsim.results.files import read_json, read_jsonl
from gossipsim.results.recorded_run import PARTIAL_METRICS
from gossipsim.results.run_record import RunRecord
from gossipsim.results.states import RESULT_STATES
from gossipsim.results.within_round import skips_round_end
from gossipsim.spec.config import Plan, RunSpec
from gossipsim.trainers.model_metrics import parse_pruned_metric, select_model_metrics
from gossipsim.trainers.partial_metrics import list_pruned_fields
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_option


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
            continue
        # `log` or another spelling may have requested a built-in one.
        is_recorded = definition["class"] is None and fields.issuperset(select_model_metrics([name], splits))
        if not is_recorded:
            problems.append(f"{name!r} is missing")
    return problems


def explain_missing_records(run: RunSpec, shorter: Path) -> str | None:
    """Why a run cannot append to the records of a shorter one; None if it can."""
    try:
        record = RunRecord.read(shorter)
        history = read_jsonl(shorter / "history.jsonl")
        summary_file = shorter / "summary.json"
        summary = read_json(summary_file) if summary_file.exists() else {}  # a user's trainer need not write one
    except (OSError, ValueError) as error:
        return f"its files are unusable ({error})"
    problems = list_metric_problems(run, record, history)
    problems += [f"{field!r} covers only a part of the run" for field in summary.get(PARTIAL_METRICS, ())]
    problems += list_other_metrics(run, record, history)
    if problems:
        return f"the metric {problems[0]} there"
    if run.has_targets and skips_round_end(history):
        return "targets need evaluations at the ends of rounds, which are missing there"
    return None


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
    current = define_metrics(run)
    changed = {name for name in current | record.metrics if current.get(name) != record.metrics.get(name)}
    return sorted(changed.union(record.changed_metrics))


def warn_about_stored_metrics(plan: Plan, results: Results) -> list[str]:
    """Warnings about `metrics` that stored runs lack, or have defined otherwise."""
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
