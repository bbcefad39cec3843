"""Compares the runs of a plan with stored runs of an earlier revision.

run.json has the revision of the code that has written it. Runs of this revision are compared by key, record and
fingerprint. Only if a plan meets a run of an earlier one does :func:`find_changes` find out which corrections
affect it, and only then are the corrections and their detectors imported.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from gossipsim.builder.fingerprints import Fingerprint, find_mismatch
from gossipsim.builder.inputs import explain_changed_inputs, may_be_reused
from gossipsim.builder.inspection import has_user_code
from gossipsim.config import Plan, RunSpec
from gossipsim.given import find_object_paths
from gossipsim.results.existing import StoredRun, digest_cell
from gossipsim.results.run_record import RunRecord
from gossipsim.spec import format_error_line
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.trials import trial_mode
from gossipsim.world import single_thread_mode
from gossipsim.world.isolation import call_isolated

REVISION = 12
"""The revision of new runs. The first correction after a release raises it by one."""

LENGTH_PARAMS = ("steps", "epochs")
"""Parameters of a trainer that set the length of a run. If both are given, the first one counts."""


@dataclass(frozen=True)
class Changes:
    """What has changed for one run of a plan since an earlier revision.

    Attributes:
        since: That revision.
        corrections: The names of the later corrections that affect the run.
        error: Why the corrections are unknown, or None.
        first_fingerprint: The fingerprint as revision 0 takes it, if that differs from the current one.
    """

    since: int
    corrections: Sequence[str] = ()
    error: str | None = None
    first_fingerprint: Fingerprint | None = None


def mark_missing_corrections(
    plan: Plan, stored: Sequence[StoredRun], changes: Mapping[str, Changes]
) -> list[StoredRun]:
    """The stored runs, each with the corrections that it is known to lack. `changes` are by key."""
    from gossipsim.compat.corrections import list_missing

    # The cells of other configurations cannot be built, but their corrected runs list what has affected them.
    by_cell: dict[str, set[str]] = {}
    for stored_run in stored:
        by_cell.setdefault(digest_cell(stored_run.deciding), set()).update(stored_run.corrections)
    for run in plan.runs:
        if run.key in changes:
            by_cell.setdefault(digest_cell(run.deciding), set()).update(changes[run.key].corrections)
    return [replace(run, lacks=list_missing(by_cell[digest_cell(run.deciding)], run)) for run in stored]


def explain_mismatch(
    run: RunSpec, fingerprint: Fingerprint | None, changes: Changes | None, stored: StoredRun
) -> str | None:
    """Why a stored run of any revision cannot stand for a current one; None if it can."""
    if changes is not None and stored.revision < REVISION:
        from gossipsim.compat.corrections import explain_missing, list_missing

        if changes.error is not None:
            return f"it cannot be verified ({changes.error})"
        if missing := list_missing(changes.corrections, stored):
            return explain_missing(missing)
        if stored.revision == 0 and changes.first_fingerprint is not None:
            fingerprint = changes.first_fingerprint
    changed = explain_changed_inputs(run, stored.directory) or _explain_other_metrics(run, stored)
    return changed or find_mismatch(run, fingerprint, stored.fingerprint)


def _explain_other_metrics(run: RunSpec, stored: StoredRun) -> str | None:
    """Names a metric that is a Python object, and that a stored run lacks. `metrics` are not in the key."""
    for name, spec in run.metrics.items():
        if paths := find_object_paths(spec):
            defined = RunRecord.read(stored.directory).metrics.get(name)
            if not all(path in str(defined) for path in paths):
                return f"it differs in the metric {name}"
    return None


def warn_about_other_seeds(plan: Plan, others: Sequence[StoredRun], changes: Mapping[str, Changes]) -> list[str]:
    """Warnings about stored seeds of the plan's cells that lack a correction, or may lack one."""
    earlier = [run for run in others if run.revision < REVISION]
    if not earlier:
        return []
    from gossipsim.compat.corrections import explain_missing

    errors = {digest_cell(run.deciding): changes[run.key].error for run in plan.runs if run.key in changes}
    folders = {}
    for run in earlier:
        cell = digest_cell(run.deciding)
        if cell in errors and run.lacks:
            folders[f"{explain_missing(run.lacks)}, so it is not averaged with the new runs"] = run.directory.parent
        elif error := errors.get(cell):
            folders[f"it may lack a correction ({error}), but is averaged with the new runs"] = run.directory.parent
    return [WarningText("unverified-result", f"{folder}: {text}") for text, folder in folders.items()]


def find_changes(plan: Plan, earlier: Sequence[StoredRun], known: Mapping[str, Changes]) -> dict[str, Changes]:
    """By key, the further changes of the runs that differ from one of these stored runs in seed and length at most."""
    oldest: dict[str, int] = {}
    for stored in earlier:
        method = _digest_method(stored.deciding)
        oldest[method] = min(stored.revision, oldest.get(method, REVISION))
    pending: dict[RunSpec, int] = {}
    for run in plan.runs:
        since = oldest.get(_digest_method(run.deciding), REVISION)
        if since < known.get(run.key, Changes(REVISION)).since:
            pending[run] = since

    # The user's code runs in a fork, so that the trials leave no trace in its objects.
    of_users = [run for run in pending if has_user_code(run.deciding)]
    may_fork = not any(run.fork_problem for run in of_users)
    outcomes = call_isolated(
        [partial(_try_corrections, run, pending[run]) for run in of_users],
        may_fork=may_fork,
        may_repeat=all(map(may_be_reused, of_users)),
        is_failure=lambda outcome: "error" in outcome,
    )
    outcomes_of_users = dict(zip(of_users, outcomes, strict=True))
    first_fingerprints = {}
    if of_revision_0 := [run for run in of_users if pending[run] == 0]:
        from gossipsim.compat.detectors import take_first_fingerprints

        first_fingerprints = take_first_fingerprints(of_revision_0)
    changes = {}
    for run, since in pending.items():
        outcome = outcomes_of_users[run] if run in outcomes_of_users else _try_corrections(run, since)
        if outcome is None:
            outcome = {"error": "the check for corrections crashed or did not end"}
        changes[run.key] = Changes(since, first_fingerprint=first_fingerprints.get(run), **outcome)
    return changes


def _digest_method(key_fields: Mapping[str, Any]) -> str:
    """A digest that is equal for runs that differ in seed and length only."""
    trainer = key_fields["trainer"]
    params = {name: value for name, value in trainer["params"].items() if name not in LENGTH_PARAMS}
    return digest_cell({**key_fields, "trainer": {**trainer, "params": params}})


def _try_corrections(run: RunSpec, since: int) -> dict[str, Any]:
    """The "corrections" of :class:`Changes`, or its "error", as JSON values."""
    from gossipsim.compat.corrections import list_corrections

    try:
        with single_thread_mode(), trial_mode():
            return {"corrections": list_corrections(run, since)}
    except (Exception, SystemExit) as error:  # user code can raise anything
        return {"error": f"{type(error).__name__}: {format_error_line(error)}"}
