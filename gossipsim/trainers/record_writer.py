"""Measures and writes the records that the schedule asks for.

    steps.jsonl     a few cheap fields
    history.jsonl   evaluations, each with a line in timing.jsonl
    nodes.jsonl     snapshots of all nodes

A record can end the run, by divergence or early stopping. Its step then gets all records, like any last step.
On a network, the records between evaluations arrive some steps later, and so does the end of a diverged run.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.results.metrics import WITHIN_ROUND
from gossipsim.trainers.background_records import BackgroundRecords, Measured
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.divergence import Diverged, DivergenceCheck, describe_origin
from gossipsim.trainers.epochs import EpochCounter
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.held_out import LocalMetrics
from gossipsim.trainers.record_schedule import SCALAR_FIELDS, Due, RecordSchedule, make_snapshot
from gossipsim.trainers.recorder import Recorder
from gossipsim.trainers.round_ends import RoundEnds
from gossipsim.trainers.run_callbacks import RunCallbacks
from gossipsim.trainers.timing import RunTimer
from gossipsim.world.launcher import Emit


@dataclass(kw_only=True, eq=False)
class RecordWriter:
    """Writes the records of one run. Its methods are collective, and raise `Diverged` to end a diverged run."""

    nodes: Nodes
    mix: Mix
    evaluator: Evaluator
    callbacks: RunCallbacks
    schedule: RecordSchedule
    divergence: DivergenceCheck
    timer: RunTimer
    recorder: Recorder
    round_ends: RoundEnds
    emit: Emit
    epochs: EpochCounter
    background: BackgroundRecords | None = None
    _last_loss: float | None = field(default=None, init=False)
    _kept_batch_loss: tuple[float, bool] | None = field(default=None, init=False)

    def write_start(self) -> None:
        """Writes the records of step 0, which has had no batch."""
        state = ConsensusState(self.evaluator.reported)
        if not self._write_step(self.schedule.fields - {"batch_loss"}, state):
            self._handle_non_finite(state)
        self._write_evaluation(state, is_last=False)

    def write(self, due: Due) -> None:
        """Writes the records of the current step."""
        with self.timer.count_records(), self.timer.traffic.count_record_bytes():
            if self.background is not None and self._can_postpone(due):
                self._postpone(self.background, due)
            else:
                self._flush()
                self._write_now(due)

    def _write_now(self, due: Due) -> None:
        self.evaluator.select_samples(is_last=due.is_last)
        has_equal_rows = self.mix.awaits_equal_rows and not self.nodes.averages_iterates
        state = ConsensusState(self.evaluator.reported, has_equal_rows=has_equal_rows)
        if self._kept_batch_loss is not None:
            state.batch_loss = self._kept_batch_loss
        if due.fields:
            self.mix.conservation.check()

        if due.needs_rows:
            with self._read_rows():
                self._write_with_rows(due, state)
        elif not self._write_step(due.fields, state):
            with self._read_rows():
                self._handle_non_finite(state)

    def _write_with_rows(self, due: Due, state: ConsensusState) -> None:
        if due.fields and not self._write_step(due.fields, state):
            self._handle_non_finite(state)
        if due.evaluation:
            self._write_evaluation(state, is_last=due.is_last)
        elif due.snapshot:
            self._write_snapshot(state, {})

    def write_round_end(self) -> None:
        """Settles the records of a step that was written before its round ended; see :class:`RoundEnds`."""
        self.round_ends.end_round()
        if self.round_ends.owes_evaluation:
            self.flush()
            self.evaluator.select_samples(is_last=False)
            with self._read_rows():
                self._write_evaluation(ConsensusState(self.evaluator.reported), is_last=False)

    def keep_batch_loss(self) -> None:
        """Keeps the loss of the last step for its record, because a further gradient will overwrite it."""
        self._kept_batch_loss = ConsensusState(self.evaluator.reported).batch_loss

    def _read_rows(self) -> AbstractContextManager[None]:
        """A context in which the rows are the models to evaluate."""
        self.mix.catch_up()  # idle nodes may still hold an old model
        return self.nodes.at_averages()

    def _can_postpone(self, due: Due) -> bool:
        """False for records that run a model, and for rows on GPUs, since NCCL needs one order of calls."""
        if due.evaluation or due.is_last or (due.needs_rows and not self.nodes.X.is_cpu):
            return False
        of_model = due.fields - SCALAR_FIELDS - {"consensus"}
        if not self.evaluator.objective.knows_optimum:
            of_model -= {"suboptimality", "distance"}
        return not of_model

    def _postpone(self, background: BackgroundRecords, due: Due) -> None:
        known = self._measure_fields(due.fields & {"learning_rate"}, ConsensusState(self.evaluator.reported))
        with self._read_rows() if due.needs_rows else nullcontext():
            arrived = background.add(due, known)
        self._write_arrived(background, arrived)
        if due.fields:
            self._show_progress()

    def flush(self) -> None:
        """Writes the records that are still on their way."""
        with self.timer.count_records(), self.timer.traffic.count_record_bytes():
            self._flush()

    def _flush(self) -> None:
        if self.background is not None:
            self._write_arrived(self.background, self.background.flush())

    def _write_arrived(self, background: BackgroundRecords, records: list[Measured]) -> None:
        for record in records:
            measured = {"batch_loss": record.batch_loss[0], "consensus": record.consensus, **record.known}
            values = {name: value for name, value in measured.items() if name in record.due.fields}
            if record.due.fields and not self._append_step(record.step, values, record.batch_loss):
                self.divergence.report_origin(*describe_origin(record.first_non_finite, record.step, record.consensus))
                if self.divergence.stops_run:
                    background.flush()  # later records are dropped, as in a run that stops at once
                    with self._read_rows():
                        self._handle_non_finite(ConsensusState(self.evaluator.reported))
            if record.due.snapshot and self.nodes.world.rank == 0:
                self.recorder.write("nodes", make_snapshot(record.step, record.round, record.distances.tolist(), {}))

    def _write_step(self, fields: Collection[str], state: ConsensusState) -> bool:
        """Appends these fields to steps.jsonl. Returns False if a node or a value is not finite."""
        batch_loss = state.batch_loss
        is_finite = self._append_step(self.nodes.step, self._measure_fields(fields, state), batch_loss)
        self._show_progress()
        return is_finite

    def _show_progress(self) -> None:
        self._emit_progress(loss=self._last_loss)

    def _emit_progress(self, **fields: object) -> None:
        clock = self.nodes.step_clock
        self.emit({"step": clock.step, "total": clock.total, "uses_threads": self.nodes.uses_threads, **fields})

    def _append_step(self, step: int, values: dict[str, float | None], batch_loss: tuple[float, bool]) -> bool:
        loss, has_non_finite_node = batch_loss
        self.recorder.write("steps", {"step": step} | values)
        if step:
            self._last_loss = loss
        numbers = [value for value in (loss, *values.values()) if value is not None]
        return not has_non_finite_node and all(map(math.isfinite, numbers))

    def _measure_fields(self, fields: Collection[str], state: ConsensusState) -> dict[str, float | None]:
        values: dict[str, float | None] = {}
        if "batch_loss" in fields:
            values["batch_loss"], _ = state.batch_loss
        if "consensus" in fields:
            values["consensus"] = state.consensus
        objective = self.evaluator.objective
        if objective.knows_optimum and "suboptimality" in fields:
            values |= objective.measure_suboptimality(objective.train_loss(state.model)[0])
        if objective.knows_optimum and "distance" in fields:
            values |= objective.measure_distance(state.model)
        if extra := [name for name in self.schedule.extra_fields if name in fields]:
            values |= self.evaluator.selected_metrics(extra, state)
        return values

    def _handle_non_finite(self, state: ConsensusState) -> None:
        """Reports that a record of steps.jsonl is not finite, and ends the run unless it is to continue."""
        self._report_divergence(state)
        if self.divergence.stops_run:
            if self.nodes.step:
                self._write_evaluation(state, is_last=True)
            raise Diverged

    def _report_divergence(self, state: ConsensusState) -> None:
        reported = self.evaluator.reported
        if self.nodes.step == 0 and (failing := self.evaluator.objective.list_non_finite_nodes(state.model)):
            self.divergence.report_start(failing[0], is_everywhere=failing == reported.honest_ids)
        else:
            self.divergence.report(state)
        if self.divergence.stops_run:
            self.divergence.debug_origin(reported.model)

    def _write_evaluation(self, state: ConsensusState, *, is_last: bool) -> None:
        """Evaluates, and shows the record to the callbacks. `is_last`: it is already known that no step follows."""
        clock = self.nodes.step_clock
        has_step_record = self.schedule.logs(clock.step, clock.total)  # before a callback lowers the total
        evaluated_steps = 1 + clock.step - (self.round_ends.postponed_step or clock.step)

        self.timer.begin_evaluation()
        self.round_ends.begin_evaluation(is_marked=self._is_within_round())
        self.divergence.anticipate(state)
        record, local_metrics = self._evaluate(state)
        plan = self.evaluator.plan
        held_out = self.evaluator.held_out
        is_partial = plan.samples != plan.last_samples or held_out.omits_nodes
        if is_partial and not is_last and self.callbacks.may_end_run(record):
            self.evaluator.select_samples(is_last=True)  # these decide whether the run ends
            record, local_metrics = self._evaluate(state)
        self.round_ends.write("history", record)

        stops = self.divergence.judge(record["train_loss"], state)
        self.callbacks.on_evaluation(record)
        if self.nodes.guard.has_monitoring_failed:  # possibly in these callbacks
            stops = self.divergence.judge(record["train_loss"], state)
        ends_run = stops or clock.step >= clock.total
        if ends_run and not self.evaluator.covers_all_nodes:  # only now is it known to be the last evaluation
            record["feasibility_worst"] = self.evaluator.objective.find_worst_violation()
            self.round_ends.rewrite_evaluation(record)
        if ends_run and held_out.omits_nodes:
            held_out.select_nodes(is_last=True)
            local_metrics = held_out.local_metrics()
            record |= self.evaluator.summarize_local_metrics(local_metrics)
            self.round_ends.rewrite_evaluation(record)

        if self.schedule.has_snapshot(clock.step, is_last=is_last or ends_run, evaluated_steps=evaluated_steps):
            self._write_snapshot(state, local_metrics)
        self._emit_progress(metrics=record)
        self.round_ends.write("timing", self.timer.end_evaluation(record.get("sim_time")))
        if self.divergence.is_diverged:
            self._report_divergence(state)
        if ends_run and not has_step_record:
            self._write_step(self.schedule.fields, state)
        if stops:
            raise Diverged

    def _is_within_round(self) -> bool:
        """Whether the averaged model is an average for which nothing has been sent."""
        nodes = self.nodes
        return nodes.step_clock.is_within_round and nodes.world.nodes > 1 and not self.callbacks.merges_now()

    def _evaluate(self, state: ConsensusState) -> tuple[dict[str, Any], LocalMetrics]:
        """A record for history.jsonl, and the metrics of the nodes' own models."""
        nodes = self.nodes
        mix = self.mix
        local_metrics = self.evaluator.held_out.local_metrics(state)
        record: dict[str, Any] = {"epoch": None, "step": nodes.step, "round": mix.round}
        if self._is_within_round():
            record[WITHIN_ROUND] = True
        record |= self.evaluator.all_metrics(state, local_metrics)
        self.callbacks.add_metrics(record)
        if nodes.config.privacy is not None:
            record["epsilon"] = nodes.epsilon()
        record |= {"bytes_sent": mix.traffic.bytes_sent, "messages": mix.traffic.messages}
        if mix.clock is not None:
            record["sim_time"] = mix.clock.now
        work = self.evaluator.count_oracle_calls()
        record |= work
        record["epoch"] = self.epochs.count(nodes.step, work)
        if nodes.guard.has_monitoring_failed:
            self._add_missing_metrics(record)
        return record, local_metrics

    def _add_missing_metrics(self, record: dict[str, Any]) -> None:
        """Code that has raised has not named its metrics. They are those of the previous record, which rank 0 has."""
        for name in self.nodes.world.all_gather_json(list(self.recorder.last()))[0]:
            if name != WITHIN_ROUND:
                record.setdefault(name, math.nan)

    def _write_snapshot(self, state: ConsensusState, local_metrics: LocalMetrics) -> None:
        distances = state.distances  # collective, so before the check of the rank
        if self.nodes.world.rank == 0:
            snapshot = make_snapshot(self.nodes.step, self.mix.round, distances.tolist(), local_metrics)
            self.round_ends.write("nodes", snapshot)
