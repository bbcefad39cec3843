"""The schedule of records: evaluations, the fields of steps.jsonl, and the snapshots in nodes.jsonl."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from gossipsim.spec.config.trainer_options import TrainerOptions
from gossipsim.trainers.model_metrics import parse_pruned_metric
from gossipsim.utils.spelling import spell_entry, spell_setting

STEP_FIELDS = ("batch_loss", "consensus", "suboptimality", "distance")
"""Fields of steps.jsonl that are written every `log_every` steps."""

EXTRA_STEP_FIELDS = (
    "train_loss",
    "val_loss",
    "val_accuracy",
    "test_loss",
    "test_accuracy",
    "learning_rate",
    "grad_norm",
    "fw_gap",
    "feasibility",
    "drift",
    "nonzeros",
    "rank",
)
"""Further fields that `log` can request, besides a task's own metrics such as test_f1."""

SCALAR_FIELDS = frozenset({"batch_loss", "learning_rate"})
"""The fields that do not need the nodes' rows."""


SNAPSHOTS_KEY = "nodes"
"""The key of `log` for the snapshots in nodes.jsonl."""

MAX_SNAPSHOT_NODES = 256
"""With more nodes than this, snapshots are written only on request."""

MAX_SNAPSHOTS = 100
"""Maximum number of evenly spaced snapshots, and of further ones at evaluations."""

SHORT_RUN_SNAPSHOTS, SHORT_RUN_SPACING = 32, 8
"""A short run has up to this many evenly spaced snapshots, until they are this many steps apart.

The snapshot of a small model costs about half a round, and 16 to 32 frames are enough to follow an animation.
"""

LARGE_MODEL_PARAMETERS, LARGE_MODEL_SPACING = 1_000_000, 16
"""With more parameters, snapshots between evaluations are at least this many steps apart.

Such rows outgrow the cache, and their mean and distances then cost about as much as a round.
"""

ONLY_AT_ENDS = 1 << 62
"""Steps between snapshots if only the first and the last step have one: a power of two that no run reaches."""

AUTO_EVALUATIONS = 20
"""Number of evaluations that `eval_every: "auto"` aims at."""

LOG_SPACED = -1
"""Stands in for a number of steps between evaluations if they are log-spaced."""

_DECADE = (10, 13, 16, 20, 25, 32, 40, 50, 63, 80)  # 10^(k/10), rounded
_LOG_SPACED_STEPS = frozenset[int]({0, *range(1, 7), 8, *(step * 10**power for step in _DECADE for power in range(17))})

MEASURED_SECONDS = 2.0
"""Time after which the share of the evaluations is representative."""

LONG_RUN_SECONDS = 20.0
"""Expected remaining time from which a run is worth restarting with other settings."""


def choose_round_interval(length: int) -> int:
    """The round number of steps or epochs that divides a run of this length into about AUTO_EVALUATIONS parts.

    >>> [choose_round_interval(length) for length in (10, 50, 300, 500, 1000, 30_000)]
    [1, 2, 20, 25, 50, 2000]
    """
    powers = range(len(str(length)))
    intervals: list[int] = [tenths * 10**power // 10 for power in powers for tenths in (10, 20, 25, 50)]
    return min(intervals, key=lambda interval: abs(math.log(length / (interval * AUTO_EVALUATIONS))))


def is_due(step: int, period: int) -> bool:
    """Whether a step is a multiple of a period. The period may also be LOG_SPACED, or 0 for never.

    >>> [step for step in range(30) if is_due(step, LOG_SPACED)]
    [0, 1, 2, 3, 4, 5, 6, 8, 10, 13, 16, 20, 25]
    """
    return step in _LOG_SPACED_STEPS if period == LOG_SPACED else period > 0 and step % period == 0


def find_next_due(step: int, period: int) -> int:
    """The first later step that :func:`is_due`.

    >>> find_next_due(20, 10), find_next_due(20, LOG_SPACED)
    (30, 25)
    """
    if period == LOG_SPACED:
        return min(later for later in _LOG_SPACED_STEPS if later > step)
    return (step // period + 1) * period if period else ONLY_AT_ENDS


def resolve_evaluation_interval(eval_every: int | str | None, length: int) -> int | None:
    """`eval_every` as a number, for a run of `length` steps or epochs. For "log", this is the mean interval."""
    if eval_every == "log":
        return length // len([step for step in _LOG_SPACED_STEPS if 0 < step <= length])
    return choose_round_interval(length) if isinstance(eval_every, str) else eval_every


def resolve_log_frequencies(log_every: int, log: dict[str, int]) -> dict[str, int]:
    """The steps between records, for each field.

    Raises:
        ValueError: A field is unknown, or its number of steps is below 1.

    >>> resolve_log_frequencies(10, {"distance": 1})
    {'batch_loss': 10, 'consensus': 10, 'suboptimality': 10, 'distance': 1}
    """
    known = (*STEP_FIELDS, *EXTRA_STEP_FIELDS, SNAPSHOTS_KEY)
    for name, every in log.items():
        if name not in known and not name.startswith(("val_", "test_")):
            raise ValueError(f"log: unknown field {name!r}; known are {', '.join(known)}, and val_... and test_...")
        if "_pruned_" in name and parse_pruned_metric(name) is None:
            raise ValueError(f"log: {name!r} must end with a sparsity in [0, 1), as in test_accuracy_pruned_0.9")
        if isinstance(every, bool) or not isinstance(every, int) or every < 1:
            raise ValueError(f"log.{name} must be a number of steps >= 1, got {every!r}")
    return dict.fromkeys(STEP_FIELDS, log_every) | log


def select_extra_fields(names: Iterable[str]) -> list[str]:
    """The names that are not in STEP_FIELDS, in the order of a record.

    >>> select_extra_fields(["test_f1", "batch_loss", "val_loss", "train_loss"])
    ['train_loss', 'val_loss', 'test_f1']
    """
    extra = [name for name in names if name not in STEP_FIELDS]
    return [name for name in EXTRA_STEP_FIELDS if name in extra] + [
        name for name in extra if name not in EXTRA_STEP_FIELDS
    ]


def is_recording_off(frequencies: Mapping[str, int], evaluation: int | None, total: int) -> bool:
    """Whether the settings leave no record and no evaluation between the first and the last step.

    A run that is merely shorter than the default `log_every` does not count.

    >>> is_recording_off({"batch_loss": 500}, None, 500), is_recording_off({"batch_loss": 10}, None, 8)
    (True, False)
    """
    period = min(frequencies.values())
    return period >= total and period > TrainerOptions.log_every and (evaluation is None or evaluation >= total)


@dataclass(frozen=True)
class Snapshots:
    """The steps with a snapshot: each node's distance to the mean, and at evaluations its own metrics.

    They depend only on the length of the run and the size of the model, so they are the same for any number of
    processes. Distances between snapshots are powers of two, so a shorter run has all snapshots of a longer one up to
    its end.

    Attributes:
        every: Steps between snapshots; 0 means never.
        evaluations: Evaluations at multiples of this number of steps have a snapshot too; 0 means none, and
            LOG_SPACED all.
    """

    every: int
    evaluations: int

    @classmethod
    def plan(
        cls,
        *,
        nodes: int,
        total: int,
        evaluation: int | None,
        requested: int | None,
        parameters: int = 0,
        between_evaluations: bool = True,
    ) -> Snapshots:
        """Chooses the steps for a run.

        Args:
            nodes: Number of nodes.
            total: Steps of the run.
            evaluation: Steps between evaluations, or LOG_SPACED; None without any between start and end.
            requested: Steps between snapshots as set in `log`, if they are.
            parameters: Length of a row.
            between_evaluations: Whether steps without an evaluation have snapshots, even if none are requested.

        >>> Snapshots.plan(nodes=8, total=1000, evaluation=300, requested=None)
        Snapshots(every=16, evaluations=300)
        >>> [Snapshots.plan(nodes=8, total=total, evaluation=None, requested=None).every for total in (30, 100, 300)]
        [1, 4, 8]
        >>> Snapshots.plan(nodes=1, total=1000, evaluation=300, requested=None)
        Snapshots(every=0, evaluations=0)
        """
        if requested is not None:
            return cls(requested, 0)
        if not 1 < nodes <= MAX_SNAPSHOT_NODES:
            return cls(0, 0)
        evaluations = evaluation or 0
        if evaluations > 0:
            evaluations *= _next_power_of_two(-(-total // (evaluations * MAX_SNAPSHOTS)))
        if not between_evaluations:
            return cls(ONLY_AT_ENDS, evaluations)
        least_spacing = min(-(-total // SHORT_RUN_SNAPSHOTS), SHORT_RUN_SPACING)
        every = _next_power_of_two(max(least_spacing, -(-total // MAX_SNAPSHOTS)))
        if parameters > LARGE_MODEL_PARAMETERS:
            every = max(every, LARGE_MODEL_SPACING)
        return cls(every, evaluations)

    def __bool__(self) -> bool:
        return self.every > 0

    def keep_evaluations(self) -> Snapshots:
        """Only those at evaluations and at both ends."""
        return Snapshots(ONLY_AT_ENDS, self.evaluations) if self else self

    def due(self, step: int, evaluated_steps: int = 1) -> bool:
        """Whether a step has a snapshot. The last step of a run always has one.

        Args:
            evaluated_steps: The steps up to this one whose evaluations take place here: more than one if they have
                waited for the end of the round, and none if this step's evaluation waits.
        """
        return is_due(step, self.every) or find_next_due(step - evaluated_steps, self.evaluations) <= step

    def is_subset_of(self, others: Snapshots) -> bool:
        """Whether all these steps are also among the others."""
        pairs = ((self.every, others.every), (self.evaluations, others.evaluations))
        return all(
            period == other_period or (other_period > 0 and period % other_period == 0)
            for period, other_period in pairs
        )


def _next_power_of_two(minimum: int) -> int:
    return 1 << max(0, minimum - 1).bit_length()


class Due(NamedTuple):
    """The records of one step.

    Attributes:
        fields: The fields of its record in steps.jsonl; empty if it has none.
        evaluation: Whether it has a record in history.jsonl.
        snapshot: Whether it has a record in nodes.jsonl.
        is_last: Whether it is the last step of the run.
    """

    fields: frozenset[str]
    evaluation: bool
    snapshot: bool
    is_last: bool

    @property
    def needs_rows(self) -> bool:
        """Whether the records read the nodes' parameters, which costs traffic between processes."""
        return self.evaluation or self.snapshot or not self.fields <= SCALAR_FIELDS


class RecordSchedule:
    """Decides which records a step has, from numbers alone. The last step has all of them.

    The methods take the `total` steps of the run, because early stopping lowers it.

    Args:
        frequencies: Steps between records, for each field of steps.jsonl.
        evaluation: Steps between evaluations, or LOG_SPACED; None without any between start and end.
        snapshots: A resumed run replaces them before its first step.
        evaluation_fields: The fields that are written only at steps with an evaluation.

    >>> schedule = RecordSchedule({"batch_loss": 4}, 6, Snapshots(0, 0))
    >>> [step for step in range(1, 11) if schedule.find_due(step, total=10)]
    [4, 6, 8, 10]
    """

    def __init__(
        self,
        frequencies: Mapping[str, int],
        evaluation: int | None,
        snapshots: Snapshots,
        evaluation_fields: frozenset[str] = frozenset(),
    ) -> None:
        self.fields = frozenset(frequencies)
        self.extra_fields = select_extra_fields(frequencies)
        self.snapshots = snapshots
        self._frequencies = frequencies
        self._evaluation_fields = evaluation_fields
        self._evaluation_period = evaluation or 0
        self._log_periods = {frequencies[name] for name in self.fields - evaluation_fields}
        self._quiet_steps = range(0)  # known to have no periodic record, so that most steps cost one comparison

    def find_due(self, step: int, total: float, *, repeats_evaluation: bool = False) -> Due | None:
        """The records of a step; None if it has none. `repeats_evaluation` adds an evaluation out of turn."""
        is_last = step >= total
        if step in self._quiet_steps and not (is_last or repeats_evaluation):
            return None
        periods = {*self._log_periods, self._evaluation_period, self.snapshots.every, self.snapshots.evaluations}
        self._quiet_steps = range(step + 1, min([find_next_due(step, period) for period in periods]))

        fields = self._select_fields(step, total)
        evaluation = repeats_evaluation or self.evaluates(step, total)
        snapshot = self.has_snapshot(step, is_last=is_last)
        if fields or evaluation or snapshot:
            return Due(fields, evaluation, snapshot, is_last)
        return None

    def drop_evaluation(self, due: Due, step: int) -> Due:
        """The records that remain of a step whose evaluation is postponed."""
        snapshot = self.snapshots.due(step, evaluated_steps=0)
        return Due(due.fields - self._evaluation_fields, evaluation=False, snapshot=snapshot, is_last=False)

    def _select_fields(self, step: int, total: float) -> frozenset[str]:
        if step >= total:
            return self.fields
        fields = frozenset([name for name, period in self._frequencies.items() if step % period == 0])
        # Evaluation fields join a record of other fields, but do not cause one.
        others = fields - self._evaluation_fields
        if others and self.evaluates(step, total):
            return fields
        return others

    def logs(self, step: int, total: float) -> bool:
        """Whether a step has a record in steps.jsonl."""
        return step >= total or any(step % period == 0 for period in self._log_periods)

    def evaluates(self, step: int, total: float) -> bool:
        """Whether a step has a record in history.jsonl."""
        return step >= total or is_due(step, self._evaluation_period)

    def has_snapshot(self, step: int, *, is_last: bool, evaluated_steps: int = 1) -> bool:
        """Whether a step has a record in nodes.jsonl; see :meth:`Snapshots.due`."""
        return bool(self.snapshots) if is_last else self.snapshots.due(step, evaluated_steps)

    def needs_loss(self, step: int, total: float) -> bool:
        """Whether the records of a step read the loss of its batch."""
        if step in self._quiet_steps and step < total:
            return False
        return self.logs(step, total) or self.evaluates(step, total)


def make_snapshot(
    step: int, round_: int, distances: Sequence[float], local_metrics: Mapping[str, Sequence[float | None]]
) -> dict[str, Any]:
    """A record of nodes.jsonl, with six digits per number: more than a color or a curve can show."""
    record: dict[str, Any] = {"step": step, "round": round_}
    for name, by_node in {"distance": distances, **local_metrics}.items():
        record[name] = [None if value is None else float(f"{value:.6g}") for value in by_node]
    return record


class EvaluationCost:
    """Gives a note early in a long run whose evaluations take more time than its training, from timing.jsonl.

    Args:
        rule: "auto" or "log" if `eval_every` is one of these. Log-spaced evaluations become rare by themselves.
    """

    def __init__(self, rule: str | None) -> None:
        self._advises = rule != "log"
        self._count = 0
        self._first: Mapping[str, Any] = {}  # it includes costs that occur once

    def advise(self, timing: Mapping[str, Any], total: int) -> str | None:
        """A note if evaluations take more than half of a run of `total` steps; at most once."""
        if not self._advises:
            return None
        self._first, self._count = self._first or timing, self._count + 1
        steps, training, evaluating = (
            timing[name] - self._first[name] for name in ("step", "train_seconds", "eval_seconds")
        )
        if not steps or training + evaluating < MEASURED_SECONDS or evaluating <= training:
            return None
        if (training + evaluating) * (total - timing["step"]) / steps < LONG_RUN_SECONDS:
            return None
        self._advises = False
        evaluations = (self._count - 1) * total / steps
        if evaluations > 2 * AUTO_EVALUATIONS:
            setting = spell_entry("trainer.params.eval_every", "auto")
            remedy = f"set {setting} for about {AUTO_EVALUATIONS} of them instead of {evaluations:,.0f}"
        else:
            remedy = f"raise {spell_setting('trainer.params.eval_every')}, or reduce local_eval or eval_samples"
        return f"evaluations take {evaluating / (training + evaluating):.0%} of the time; {remedy}"
