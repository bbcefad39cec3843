"""Turns the trainer's options into the callbacks of one run, and calls them in order."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gossipsim.mixing import Mix
from gossipsim.results.convergence import GRADIENT_MEASURES
from gossipsim.results.metrics import RECORDED_COUNTERS
from gossipsim.trainers.adapter_error import AdapterError
from gossipsim.trainers.algorithm.attributes import PartState
from gossipsim.trainers.callbacks import Callback, MovingAverage, SchedulerStepper, Training
from gossipsim.trainers.components import Components, get_schedule_unit
from gossipsim.trainers.early_stopping import MetricWatcher, TargetStopper, ToleranceStopper
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.merging import FinalMerge
from gossipsim.trainers.metrics import all_gather_json
from gossipsim.trainers.options import CheckedOptions
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.trees import Tree


class RunCallbacks:
    """All callbacks of a run, among them the rules for early stopping. Its methods are collective.

    Attributes:
        of_user: The trainer's `callbacks`.
        user_states: Save and restore their attributes.
        targets: The callback of `until`.
        watcher: The callback of `patience`, `keep_best` and ReduceLROnPlateau; None without these.
    """

    def __init__(self, trainer: CheckedOptions, components: Components, evaluator: Evaluator, mix: Mix) -> None:
        assert components.epoch_length is not None
        self._mix = mix
        self._merges = trainer.merge
        self._reads_rows = trainer.ema is not None or bool(trainer.callbacks)
        self._planned_steps = trainer.total(components.epoch_length)
        stop_delay = int(trainer.merge or trainer.ends_with_other_samples)  # these must know the last step in advance
        self._training = Training(evaluator.nodes, evaluator, self._planned_steps, stop_delay, components.run.labels)

        self.of_user = trainer.callbacks
        self.user_states = [PartState(callback.wrapped) for callback in self.of_user]
        self._needs_start: list[int] = []  # the user's callbacks whose `on_start` creates what checkpoints leave out
        self.targets = TargetStopper(trainer.until, evaluator.modes)
        self._tolerance = None if trainer.tol is None else ToleranceStopper(trainer.tol)
        self.watcher: MetricWatcher | None = None
        if components.watched:
            self.watcher = MetricWatcher(
                components.watched,
                evaluator.modes,
                trainer.patience,
                keeps_model=trainer.keep_best,
                keeps_nodes=trainer.keep_nodes,
            )
        self._callbacks = self._list_callbacks(trainer, components, components.epoch_length)

    def _list_callbacks(self, trainer: CheckedOptions, components: Components, epoch_length: int) -> list[Callback]:
        evaluator = self._training.evaluator
        callbacks: list[Callback] = []
        if trainer.ema is not None:
            callbacks.append(MovingAverage(trainer.ema))
        if evaluator.nodes.engine.schedulers:
            callbacks.append(SchedulerStepper(epoch_length if get_schedule_unit(components.run) == "epoch" else 1))
        if AdapterError.applies_to(evaluator.nodes):
            callbacks.append(AdapterError())
        callbacks += self.of_user
        if trainer.merge:
            inputs, _ = evaluator.plan.train
            callbacks.append(FinalMerge(self._mix, inputs, components.shards))
        if self.watcher is not None:
            callbacks.append(self.watcher)
        if trainer.until:
            callbacks.append(self.targets)
        if self._tolerance is not None:
            callbacks.append(self._tolerance)
        return callbacks

    def merges_now(self) -> bool:
        """Whether the current step ends with the final merge."""
        return self._merges and self._training.step >= self._training.total

    def may_end_run(self, record: Mapping[str, Any]) -> bool:
        """Whether an evaluation on subsets suggests that `until` or `tol` ends the run."""
        may_meet_tolerance = self._tolerance is not None and self._tolerance.may_be_met(record)
        return self.targets.are_reached(record) or may_meet_tolerance

    def on_start(self) -> None:
        before = [state.list_unsaved() for state in self.user_states]
        for callback in self._callbacks:
            callback.on_start(self._training)
        self._needs_start = [k for k, state in enumerate(self.user_states) if state.list_unsaved() - before[k]]

    def restart(self, state: Tree) -> None:
        """Repeats `on_start` where it creates what a checkpoint lacks, such as a log. Call it before loading that."""
        self._needs_start = state.get("callbacks", {}).get("needs_start", [])
        for index in self._needs_start:
            self._mix.catch_up()
            self.of_user[index].on_start(self._training)

    def on_step(self) -> None:
        if self._reads_rows:
            self._mix.catch_up()
        for callback in self._callbacks:
            callback.on_step(self._training)

    def add_metrics(self, record: dict[str, Any]) -> None:
        """Adds the callbacks' metrics to a record of history.jsonl. Raises ValueError if a name is taken."""
        for callback in self._callbacks:
            metrics = callback.metrics(self._training)
            taken = {*record, *RECORDED_COUNTERS}.difference(GRADIENT_MEASURES)
            if duplicates := sorted(taken.intersection(metrics)):
                raise ValueError(
                    f"a callback returns {', '.join(duplicates)}, which is already recorded; use another name"
                )
            record.update(metrics)

    def on_evaluation(self, record: Mapping[str, Any]) -> None:
        for callback in self._callbacks:
            callback.on_evaluation(self._training, record)

    def gather_warnings(self) -> list[str]:
        """Warnings about callbacks that have asked to stop, but not on the first process."""
        ignored = [
            WarningText(
                "callback-effect",
                f"callbacks: run.stop() in {name}.on_step did not end the run at step {total}, because the first "
                "process did not call it; decide from run.parameters(), which has all nodes, or stop in on_evaluation",
            )
            for name, total in self._gather_ignored_stops().items()
            if total < self._training.step
        ]
        followed = [
            WarningText(
                "callback-effect",
                f"callbacks: run.stop() in {name} ended the run at step {total}, but the first process did not call "
                "it; each process has its own copy of a callback, so measure on all of them, or call run.stop() only "
                "on the process that measures. If the callback watches its own nodes, ignore this warning",
            )
            for name, total in self._gather_stops_of_others().items()
            if total == self._training.step
        ]
        return [*ignored, *followed]

    def _gather_stops_of_others(self) -> dict[str, int]:
        """By callback, the end that the run follows although rank 0 has not asked for it."""
        if not self.of_user:
            return {}
        return dict(all_gather_json(self._training.nodes.world, [self._training._stops_of_others])[0])

    def _gather_ignored_stops(self) -> dict[str, int]:
        """By callback, the earliest end that any rank has asked for in vain."""
        if not self.of_user:
            return {}
        earliest: dict[str, int] = {}
        for name, total in all_gather_json(self._training.nodes.world, list(self._training._ignored_stops.items())):
            earliest[name] = min(total, earliest.get(name, total))
        return earliest

    def state_dict(self) -> dict[str, Tree]:
        """The callbacks' entries of a checkpoint."""
        state: dict[str, Tree] = {"start": self.targets.start}
        if self._tolerance is not None and self._tolerance.estimate is not None:
            state["estimate"] = self._tolerance.estimate
        if self.watcher is not None:
            state["watch"] = self.watcher.state_dict()
        if self.of_user:
            total = self._training.total
            state["callbacks"] = {
                "stop": total if total < self._planned_steps else None,  # a callback has asked for it
                "depends_on_total": self._training.depends_on_total,
            }
            if needs_start := all_gather_json(self._training.nodes.world, self._needs_start):
                state["callbacks"]["needs_start"] = sorted(set(needs_start))
            if ignored_stops := self._gather_ignored_stops():
                state["callbacks"]["ignored_stops"] = ignored_stops
            if stops_of_others := self._gather_stops_of_others():
                state["callbacks"]["stops_of_others"] = stops_of_others
        return state

    def load_state_dict(self, state: Tree) -> None:
        self.targets.start = state.get("start", {})
        if self._tolerance is not None:
            self._tolerance.estimate = state.get("estimate")
        if self.watcher is not None:
            self.watcher.load_state_dict(state["watch"])
        if self.of_user:
            saved = state["callbacks"]
            self._training.total = saved["stop"] or self._training.total
            self._training.depends_on_total = saved.get("depends_on_total", True)
            self._training._ignored_stops = dict(saved.get("ignored_stops", {}))
            self._training._stops_of_others = dict(saved.get("stops_of_others", {}))
