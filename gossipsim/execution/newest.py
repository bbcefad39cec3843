"""Which of several results with one key counts: the one that was trained last.

Results with equal inputs can differ if something has changed that no record sees. The user then trains again with
`new=True`, and no call may return the replaced result afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossipsim.config import Plan, RunSpec
from gossipsim.execution.evidence import Evidence
from gossipsim.execution.reuse import find_matches, find_result
from gossipsim.results import Results, find_experiments, read_json, run_to_experiment
from gossipsim.results.existing import StoredRun, read_run_directories
from gossipsim.results.run_record import RunRecord
from gossipsim.utils.named_warnings import WarningText

_PLATFORM_FIELDS = ("python", "platform", "processor", "packages", "cpu_capability")
"""The fields of env.json on which the last bits of a result may depend."""


def date_result(directory: Path) -> dict[str, str]:
    """The field of run.json that marks a new result as later than those of experiments with higher numbers."""
    experiment = run_to_experiment(directory)
    last = [experiment, *find_experiments(experiment.parent)][-1]
    return {} if last == experiment else {"trained_after": last.name}


def _read_order(directory: Path) -> tuple[int, bool]:
    """Sorts results by their training. A copy has the place of its original. Clocks would differ between machines."""
    record = RunRecord.read(directory)
    origin = record.origin.get("experiment", run_to_experiment(directory).name)
    return int((record.trained_after or origin).rpartition("_")[2]), record.trained_after is not None


def find_newest(
    plan: Plan, evidence: Evidence, runs: Sequence[RunSpec], experiments: Iterable[Path]
) -> dict[RunSpec, StoredRun]:
    """The usable result of each run that was trained last. Among copies, that of the first experiment."""
    newest: dict[RunSpec, StoredRun] = {}
    for experiment in experiments:
        directories = read_run_directories(experiment)
        open_runs = [run for run in runs if run not in newest or _has_later_result(directories, run, newest[run])]
        for run, match in find_matches(plan, evidence, open_runs, experiment).items():  # each match may cost a replay
            if match.is_usable():
                newest[run] = match.stored
    return newest


def _has_later_result(directories: Mapping[str, Path], run: RunSpec, known: StoredRun) -> bool:
    stored = find_result(directories, run)
    return stored is not None and _read_order(stored.directory) > _read_order(known.directory)


def find_replaced(plan: Plan, evidence: Evidence, results: Mapping[RunSpec, Path], experiment: Path) -> set[RunSpec]:
    """The runs whose results, in these directories of an experiment, differ from those of a later training."""
    conflicts = _list_conflicts(plan, evidence, results, experiment)
    return {run for run, other in conflicts if _read_order(other) > _read_order(results[run])}


def warn_about_conflicts(plan: Plan, evidence: Evidence, results: Results) -> list[str]:
    """A warning if equal inputs have given other parameters on the same machine, which proves an unseen change."""
    by_key = {run.key: run.directory for run in results.runs}
    directories = {run: by_key[run.key] for run in plan.runs if run.key in by_key}
    for run, other in _list_conflicts(plan, evidence, directories, results.directory):
        if _read_platform(other) == _read_platform(directories[run]):
            older, newer = map(run_to_experiment, sorted([other, directories[run]], key=_read_order))
            return [
                WarningText(
                    "not-reproducible",
                    f"{older} and {newer} have runs with the same key but different parameters: an input has changed "
                    f"that gossipsim cannot see, or training is not deterministic; the runs of {newer.name} count",
                )
            ]
    return []


def _list_conflicts(
    plan: Plan, evidence: Evidence, results: Mapping[RunSpec, Path], experiment: Path
) -> list[tuple[RunSpec, Path]]:
    """The usable results of other experiments whose parameters differ from these, newest experiment first."""
    others = [path for path in reversed(find_experiments(experiment.parent)) if path.name != experiment.name]
    if not others:
        return []
    outcomes = {run: outcome for run, directory in results.items() if (outcome := _read_outcome(directory))}
    conflicts = []
    for other in others:
        stored = read_run_directories(other)
        differing = [run for run in outcomes if run.key in stored and _read_outcome(stored[run.key]) != outcomes[run]]
        matches = find_matches(plan, evidence, differing, other) if differing else {}
        conflicts += [(run, match.stored.directory) for run, match in matches.items() if match.is_usable()]
    return conflicts


def _read_outcome(directory: Path) -> str | None:
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(read_json(directory / "summary.json")["params_sha256"])
    return None


def _read_platform(directory: Path) -> list[Any]:
    environment = {}
    with suppress(OSError, ValueError, KeyError):
        origin = RunRecord.read(directory).origin
        environment = origin["environment"] if origin else read_json(run_to_experiment(directory) / "env.json")
    return [environment.get(name) for name in _PLATFORM_FIELDS]
