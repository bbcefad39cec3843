"""Observes a run that has resumed from a checkpoint which may lack some of its state.

No type tells whether an attribute matters. But the run repeats steps that its interrupted attempt has recorded. If
their records differ, or these steps raise, it starts again from step 0.

Equal records prove nothing, since state may act only every few rounds, as the slow weights of Lookahead do. So a run
that continues always keeps a warning with its result.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Collection, Mapping
from typing import Any

import torch

from gossipsim.trainers.part_states import Doubts
from gossipsim.utils.named_warnings import WarningText, to_run_message
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.trees import Tree
from gossipsim.utils.user_code import PACKAGE_FOLDER
from gossipsim.world import PeerLost, World
from gossipsim.world.failure import ResumeRefuted
from gossipsim.world.launcher import Emit

Records = dict[tuple[str, int], dict[str, Any]]
"""Records by the name of their file and their step."""

DECIDING_FIELDS = ("batch_loss", "train_loss", "consensus", "round", "bytes_sent", "sim_time")
"""The fields that only training determines. A metric of the user may measure time or memory."""

_MACHINE_ERRORS = (PeerLost, OSError, MemoryError, torch.OutOfMemoryError)
"""Errors that say nothing about a checkpoint."""


def shows_training(name: str, step: int, resumed_step: int) -> bool:
    """Whether a record depends on an update after a checkpoint. The loss of a batch precedes its step's update."""
    return name == "history" or (name == "steps" and step > resumed_step + 1)


class ResumeCheck:
    """The check of one run. It does nothing unless :meth:`begin` is called. Only rank 0 has records to compare."""

    def __init__(self, emit: Emit) -> None:
        self._emit = emit
        self._doubts = Doubts()
        self._expected: Records = {}
        self._refutation: ResumeRefuted | None = None
        self._is_exact = True
        self._has_compared = False
        self._other_fields: set[str] = set()
        self._is_comparing = False
        self._earlier_warnings: list[str] = []
        self._suspects: list[str] = []  # the doubtful attributes of this resume and of earlier ones

        # The steps that are repeated, on all ranks.
        self._first_step = 0
        self._last_step = 0
        self._awaited_evaluation = 0

    def begin(self, world: World, shared: Tree, doubts: Doubts, expected: Records, *, is_exact: bool) -> None:
        """Call it before the run loads the `shared` state of a checkpoint. Collective.

        Args:
            expected: The records that have followed the checkpoint.
            is_exact: Whether a repetition is promised to have the same bits.
        """
        earlier = shared.get("resume_check", {})
        self._earlier_warnings = [WarningText("incomplete-checkpoint", text) for text in earlier.get("warnings", ())]
        self._suspects = sorted({*earlier.get("suspects", ()), *doubts.names})
        if not doubts.names:
            return
        self._doubts = doubts
        self._expected = expected
        self._is_exact = is_exact
        self._is_comparing = world.rank == 0
        self._has_compared = was_compared(shared, doubts)
        self._first_step = shared["nodes"]["step"]

        # An error in the very first step counts, too, or it would end every further attempt.
        last_step = max((step for _, step in expected), default=self._first_step + 1)
        last_evaluation = max((step for name, step in expected if name == "timing"), default=0)
        self._last_step, self._awaited_evaluation = world.agree(last_step, last_evaluation)

    def compare(self, name: str, record: Mapping[str, Any]) -> None:
        """Takes each record before it is written.

        Raises:
            ResumeRefuted: It differs from that of the interrupted attempt.
        """
        step = record["step"]
        if step > self._last_step or (name, step) == ("timing", self._awaited_evaluation):  # its last record
            self._awaited_evaluation = 0
        if not self._is_comparing or name not in ("steps", "history"):
            return
        if step > self._last_step:
            self.finish()
        elif (before := self._expected.get((name, step))) is not None:
            fields = {field for field in before.keys() & record.keys() if before[field] != record[field]}
            deciding = [field for field in DECIDING_FIELDS if field in fields]
            if deciding and self._is_exact:
                raise self._refute(f"step {step} has another {deciding[0]} than before")
            if self._is_exact:
                self._other_fields |= fields
            self._has_compared |= shows_training(name, step, self._first_step)

    def finish(self) -> None:
        """Ends the comparison with its warning, if it has not ended yet.

        Raises:
            ResumeRefuted: A record has differed, and the strategy has caught that error.
        """
        if self._refutation is not None:
            raise self._refutation
        if not self._is_comparing:
            return
        self._is_comparing = False
        if doubt := self._describe_doubt():
            self._emit(to_run_message(doubt))

    def judge_error(self, error: Exception, step: int) -> None:
        """Raises ResumeRefuted if an error after this many steps is due to the checkpoint. Otherwise adds a hint."""
        if not self._suspects or isinstance(error, (ResumeRefuted, *_MACHINE_ERRORS)):
            return
        has_worked_before = step < self._last_step or step <= self._awaited_evaluation
        if self._doubts.names and has_worked_before:
            raise self._refute(f"resuming raises {type(error).__name__}") from error
        problem = f"it may have resumed without {', '.join(self._suspects)}"
        if _is_raised_near(error, self._suspects):
            raise ResumeRefuted(f"{problem}, and code that uses such state raises {type(error).__name__}") from error
        remedy = f"if that is the cause, {spell_option('new', True)} starts again"
        self._emit(to_run_message(WarningText("incomplete-checkpoint", f"a run has failed, and {problem}; {remedy}")))

    @property
    def warnings(self) -> list[str]:
        """The warnings that stay with the result, on rank 0."""
        return list(dict.fromkeys(filter(None, [*self._earlier_warnings, self._describe_doubt()])))

    def state_dict(self) -> Tree:
        """The entry "resume_check" of the next checkpoint, on rank 0."""
        compared = self._doubts.omitted if self._has_compared else []
        return {"compared": compared, "suspects": self._suspects, "warnings": self.warnings}

    def _describe_doubt(self) -> str | None:
        if not self._doubts.names:
            return None
        finding = "its result may differ from an undisturbed run's"
        if self._other_fields:
            finding += f", and its repeated steps differ in {', '.join(sorted(self._other_fields))}"
        remedy = f"{spell_option('new', True)} trains it again"
        return WarningText(
            "incomplete-checkpoint", f"a run has resumed, although {self._doubts.describe()}; {finding}; {remedy}"
        )

    def _refute(self, finding: str) -> ResumeRefuted:
        self._refutation = ResumeRefuted(f"{self._doubts.describe()}, and {finding}; {self._doubts.advise()}")
        return self._refutation


def was_compared(shared: Tree, doubts: Doubts) -> bool:
    """Whether an earlier attempt has already repeated steps without these attributes."""
    compared = shared.get("resume_check", {}).get("compared", ())
    return not doubts.moved and set(doubts.omitted) <= set(compared)


def _is_raised_near(error: Exception, names: Collection[str]) -> bool:
    """Whether an error comes from a function that names one of these attributes, or from a library that it has called.

    Such state may first matter long after the repeated steps. Every further attempt would then fail there, too.
    """
    used = set[str]()
    for frame, _ in traceback.walk_tb(error.__traceback__):
        used.update(frame.f_code.co_names)
        if frame.f_code.co_filename.startswith(PACKAGE_FOLDER + os.sep):
            used.clear()
    return any(name.rpartition(".")[2] in used for name in names)
