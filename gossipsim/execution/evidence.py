"""What a call has observed about its own runs, to compare them with stored ones."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gossipsim.builder.fingerprints import Fingerprint, take_fingerprints
from gossipsim.compat.revisions import REVISION, Changes, explain_mismatch, find_changes, mark_missing_corrections
from gossipsim.config import Plan, RunSpec
from gossipsim.execution.replay import Replays
from gossipsim.results.existing import StoredRun


@dataclass
class Evidence:
    """The outcomes of trials. A trial runs the user's code in a fork, so a call makes each only once.

    Attributes:
        fingerprints: What the user's code builds now, by the key of its run.
        changes: What has changed since an earlier revision, for the runs that have met a stored run of one.
        module_texts: The user's modules as they were when the call began, by their path in code/.
    """

    fingerprints: dict[str, Fingerprint] = field(default_factory=dict)
    changes: dict[str, Changes] = field(default_factory=dict)
    module_texts: dict[Path, bytes] = field(default_factory=dict)
    replays: Replays = field(default_factory=Replays)

    def examine(self, plan: Plan, stored: Sequence[StoredRun] = ()) -> list[StoredRun]:
        """Makes the trials that compare a plan with stored runs. Returns these with the corrections that they lack."""
        self.fingerprints |= take_fingerprints(plan, self.fingerprints)
        earlier = [run for run in stored if run.deciding and run.revision < REVISION]
        if not earlier:
            return list(stored)
        self.changes |= find_changes(plan, earlier, self.changes)
        return mark_missing_corrections(plan, stored, self.changes)

    def explain_refusal(self, run: RunSpec, stored: StoredRun) -> str | None:
        """Why a stored run cannot stand for an examined one, or None. The replay costs most, so it comes last."""
        mismatch = explain_mismatch(run, self.fingerprints.get(run.key), self.changes.get(run.key), stored)
        return mismatch or self.replays.refute(run, stored)
