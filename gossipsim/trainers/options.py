"""What a run reads from its trainer. :mod:`gossipsim.spec.config.trainer_options` declares the options."""

from __future__ import annotations

import math
from collections.abc import Collection
from functools import wraps
from typing import TYPE_CHECKING, Any

import torch

from gossipsim.data.augment import Augmentation
from gossipsim.engines.privacy import Privacy
from gossipsim.nodes.personal import read_patterns
from gossipsim.spec.config.trainer_options import TrainerOptions
from gossipsim.spec.signature import Default
from gossipsim.trainers.budget import Budget
from gossipsim.trainers.callbacks import UserCallback
from gossipsim.trainers.checkpoints import CheckpointFrequency
from gossipsim.trainers.record_schedule import (
    LOG_SPACED,
    SCALAR_FIELDS,
    SNAPSHOTS_KEY,
    Snapshots,
    is_recording_off,
    resolve_evaluation_interval,
    resolve_log_frequencies,
)
from gossipsim.world.forks import expect_threads
from gossipsim.world.gpus import check_device, resolve_device

MAX_THREADS = 1024
"""Limit of `threads`. PyTorch ends the process with a segmentation fault if the system cannot start its threads."""

_CONSUMED_OPTIONS = ("budget", "log", "log_every", "monitor", "optimizer_state", "threads")
"""Options that do not become attributes. A subclass may use their names for methods, properties or fields."""


class CheckedOptions(TrainerOptions):
    """The options in the form that a run uses, and the numbers of steps that follow from them."""

    dtype: torch.dtype  # type: ignore[assignment]
    privacy: Privacy | None  # type: ignore[assignment]
    personal: tuple[str, ...]  # type: ignore[assignment]
    callbacks: list[UserCallback]  # type: ignore[assignment]
    initial: str | torch.nn.Module | None
    eval_every: int | None
    keep_best: bool
    budget_option: Budget | None
    threads_option: int | None

    if not TYPE_CHECKING:  # type checkers keep the signature of the options

        @wraps(TrainerOptions.__init__)
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            given = vars(TrainerOptions(*args, **kwargs))
            for name, value in given.items():
                if name not in _CONSUMED_OPTIONS:
                    setattr(self, name, value)
            self._check_options(given)
            self._convert_options(given)

    def _convert_options(self, given: dict[str, Any]) -> None:
        self.dtype = getattr(torch, given["dtype"])
        self.device = resolve_device(self.device)
        self.personal = read_patterns(given["personal"])
        self.callbacks = [UserCallback(callback) for callback in given["callbacks"] or ()]
        if not Augmentation.of(self.augment).steps:
            self.augment = None
        if given["privacy"] is not None:
            self.privacy = Privacy.of(given["privacy"], self.until)
        self.threads_option = given["threads"]
        if given["threads"] is not None:
            expect_threads(given["threads"])
        if given["keep_best"] is None:
            self.keep_best = self.patience is not None
        has_epochs = self.epochs is not None
        if isinstance(self.epochs, Default):
            has_epochs = False
            self.epochs = int(self.epochs)
        eval_every = given["eval_every"]
        self.budget_option = None
        if given["budget"] is not None:
            self.budget_option = Budget(given["budget"], has_step_limit=has_epochs or self.steps is not None)
            self.epochs = self.epochs or TrainerOptions.epochs  # a length for the checks before the rehearsal
            if isinstance(eval_every, Default):
                eval_every = "auto"
        self.evaluation_rule = eval_every if isinstance(eval_every, str) else None
        self.eval_every = resolve_evaluation_interval(eval_every, self.steps or self.epochs or 1)

        log = given["log"] or {}
        self.requested: tuple[str, ...] = tuple(log)
        self.frequencies = resolve_log_frequencies(given["log_every"], log)
        self.snapshots_every = self.frequencies.pop(SNAPSHOTS_KEY, None)
        self.is_light: bool = given["monitor"] == "light"
        self.mixes_state: bool = given["optimizer_state"] == "mixed"

    def _check_options(self, given: dict[str, Any]) -> None:
        dtype = given["dtype"]
        if self.epochs is None and self.steps is None and given["budget"] is None:
            raise ValueError("epochs or steps must be given")
        if self.precision != "full" and dtype != "float32":
            raise ValueError(f'precision must be "full" with dtype "{dtype}", got {self.precision!r}')
        if not isinstance(given["initial"], str | torch.nn.Module | None):
            kind = type(self.initial).__name__
            raise ValueError(f"initial must be the path of a file or a torch.nn.Module, got a {kind}")
        if self.tol is not None and (self.merge or self.privacy is not None):
            raise ValueError("tol cannot be combined with merge or privacy; remove one of them")
        if given["threads"] is not None and given["threads"] > MAX_THREADS:
            raise ValueError(f"threads: expected an integer from 1 to {MAX_THREADS}, got {given['threads']}")
        check_device(self.device)
        if self.checkpoint_every is not None:
            CheckpointFrequency.of(self.checkpoint_every)  # raises for an invalid interval

    def set_steps(self, steps: int) -> None:
        """Sets the length that follows from the budget."""
        self.steps = steps
        self.eval_every = resolve_evaluation_interval(self.evaluation_rule or self.eval_every, steps)

    def evaluate_automatically(self) -> None:
        """Sets `eval_every` to "auto", for a length in steps."""
        assert self.steps is not None
        self.evaluation_rule = "auto"
        self.set_steps(self.steps)

    @property
    def counts_epochs(self) -> bool:
        """Whether `epochs` sets or limits the length of the run."""
        return self.steps is None and (self.budget_option is None or self.budget_option.has_step_limit)

    @property
    def ends_with_other_samples(self) -> bool:
        """Whether the last evaluation has other samples than the earlier ones."""
        return self.eval_samples != self.last_eval_samples

    def epoch_length(self, samples: int, nodes: int) -> int:
        """Steps per epoch."""
        return 1 if self.batch_size is None else math.ceil(samples / (nodes * self.batch_size))

    def evaluation_length(self, epoch_length: int) -> int | None:
        """Steps between evaluations, or LOG_SPACED; None if only the first and the last state are evaluated."""
        if self.evaluation_rule == "log":
            return LOG_SPACED
        unit = 1 if self.steps is not None else epoch_length
        return None if self.eval_every is None else self.eval_every * unit

    def waits_for_rounds(self, nodes: int) -> bool:
        """Whether an evaluation is postponed to the end of its round. It is not if it has been placed at a step."""
        follows_epochs = self.steps is None and isinstance(self.eval_every, Default)
        has_whole_rounds = nodes > 1 or self.budget_option is not None
        return has_whole_rounds and (follows_epochs or self.evaluation_rule == "auto")

    def total(self, epoch_length: int) -> int:
        """Steps of the run."""
        return self.steps if self.steps is not None else (self.epochs or 0) * epoch_length

    def snapshots(self, nodes: int, epoch_length: int, *, parameters: int = 0) -> Snapshots:
        """The steps with a snapshot in nodes.jsonl; for the options see :meth:`Snapshots.plan`."""
        total, every = self.total(epoch_length), self.evaluation_length(epoch_length)
        is_quiet = self.is_light or is_recording_off(self.frequencies, every, total)
        return Snapshots.plan(
            nodes=nodes,
            total=total,
            evaluation=every,
            requested=self.snapshots_every,
            parameters=parameters,
            between_evaluations=not is_quiet,
        )

    def list_evaluation_fields(self, plotted: Collection[str] = ()) -> frozenset[str]:
        """The fields of steps.jsonl that are written only at steps with an evaluation.

        Args:
            plotted: The metrics of the experiment's `figures`.
        """
        costly = self.frequencies.keys() - SCALAR_FIELDS if self.is_light else {"suboptimality"} - {*plotted}
        return frozenset(costly - {*self.requested})


def get_threads(trainer: object) -> int | None:
    """The option `threads` of any trainer, if it is given. A user's own parameter of that name does not count."""
    return trainer.threads_option if isinstance(trainer, CheckedOptions) else None
