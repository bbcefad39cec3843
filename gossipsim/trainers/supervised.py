"""The training loop: rounds of a strategy, with records, evaluations and checkpoints in between.

    SupervisedTrainer.fit     builds this process's nodes, trains, writes parameters.npz and summary.json
    _Run.train                runs one round after the other until the last step
    RoundRunner.run_round     one round: local steps and an exchange
    _Run.record               after every local step: runs the callbacks, and records what is due

Every process runs the same loop on its own nodes. One node on one process is ordinary supervised training.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch

from gossipsim.algorithm.rounds import RoundRunner
from gossipsim.algorithm.unused import warn_unused_settings
from gossipsim.data.augment import Augmentation
from gossipsim.data.columns import Values
from gossipsim.engines.privacy import Privacy
from gossipsim.nodes import Nodes, OutOfSteps
from gossipsim.nodes.personal import read_patterns, select_personal
from gossipsim.results import replace_atomically, write_json
from gossipsim.results.convergence import GRADIENT_MEASURES, Evidence, Verdict
from gossipsim.results.metrics import RECORDED_COUNTERS, WITHIN_ROUND
from gossipsim.spec import checked
from gossipsim.spec.ranges import Momentum, Positive, PositiveInt, Probability
from gossipsim.spec.signature import records_arguments
from gossipsim.strategies import steps_per_round
from gossipsim.tasks.functions import FunctionTask
from gossipsim.trainers.adapter_error import AdapterError
from gossipsim.trainers.buffers import SERVER_PREFIX, gather_buffer_arrays, model_to_arrays
from gossipsim.trainers.callbacks import Callback, MovingAverage, SchedulerStepper, Training, UserCallback
from gossipsim.trainers.checkpointing import Checkpointing
from gossipsim.trainers.checkpoints import CheckpointFolder, CheckpointFrequency
from gossipsim.trainers.components import Components, get_schedule_unit
from gossipsim.trainers.early_stopping import MetricWatcher, TargetStopper, ToleranceStopper, gather_mean_model
from gossipsim.trainers.evaluation import ConsensusState, Evaluator, LocalMetrics
from gossipsim.trainers.merging import FinalMerge
from gossipsim.trainers.real_traffic import FIELDS, MIN_ROUNDS, RealTraffic
from gossipsim.trainers.record_schedule import (
    DEFAULT_LOG_EVERY,
    LOG_SPACED,
    SCALAR_FIELDS,
    SNAPSHOTS_KEY,
    EvaluationCost,
    Snapshots,
    find_next_due,
    is_due,
    is_recording_off,
    make_snapshot,
    resolve_evaluation_interval,
    resolve_log_frequencies,
    select_extra_fields,
)
from gossipsim.trainers.recorder import FLUSH_SECONDS, Recorder
from gossipsim.trainers.round_ends import RoundEnds
from gossipsim.utils.trees import Tree, is_tree
from gossipsim.world import Transport, World, check_device, read_synced_clock, release_freed_memory, resolve_device
from gossipsim.world.launcher import Emit

Dtype = Literal["float32", "float64"]
Init = Literal["same", "independent"]
Engine = Literal["auto", "loop", "stacked", "closed", "fast"]
OnDivergence = Literal["stop", "record"]
Precision = Literal["full", "bf16"]
OptimizerState = Literal["local", "mixed"]
Monitor = Literal["full", "light"]
EvaluationRule = Literal["auto", "log"]

MANY_RANKS = 32
"""With at least this many ranks, each returns the memory freed after start-up: 1 to 3 MB in 1 ms."""

LARGE_ROWS_BYTES = 64 << 20
"""Rows of at least this many bytes fragment the heap, so the memory is returned when the run ends."""


@checked
@records_arguments
class SupervisedTrainer:
    """Trains with local steps and rounds of gossip, and records metrics.

    Args:
        epochs: Passes over the data. An epoch has ceil(training samples / (nodes * batch_size)) steps per node.
        batch_size: Samples per node and step. null uses the node's whole shard: one step per epoch.
        steps: Local optimizer steps per node. Overrides `epochs`; `eval_every` then counts steps.
        dtype: Type of the parameters: "float32" or "float64".
        device: "cpu", "cuda", a GPU such as "cuda:1", or "auto": "cuda" if the machine has a GPU.
        log_every: Steps between records in steps.jsonl.
        log: Steps between records of single fields, {field: steps}. Adds fields to steps.jsonl or overrides `log_every`
            for them; `nodes` sets the steps between snapshots in nodes.jsonl. `nonzeros`, `rank` and metrics after
            pruning, such as `test_accuracy_pruned_0.9`, are added to the evaluations too.
        eval_every: Epochs between evaluations (steps if `steps` is set). null evaluates only the first and last state.
            "auto": a round number that gives about 20 evaluations. "log": after the steps 1, 2, ..., 8, 10, 13, 16, 20,
            25, ..., ten per decade.
        init: Initial parameters: "same" on all nodes, or "independent" draws.
        engine: How a process computes the gradients of its nodes. "loop": one node after the other, with PyTorch's
            bits. "stacked": all nodes at once. "closed" (linear models) and "fast" (neural networks): compiled code,
            equal to PyTorch up to rounding. "auto": one of these two for several nodes if possible, otherwise stacked
            if a trial shows that it is faster and bitwise identical to the loop. With "stacked", the last bits of
            models with convolutions or affine norms depend on the number of processes.
        augment: Data augmentation: a callable (batch, generator) -> batch, or a list that is applied in order.
            Each node has its own generator.
        local_eval: Evaluate the nodes' own models on the whole held-out sets: true (at most 32, evenly spaced), false,
            or their number. Unless it is false, all nodes are evaluated on their own test data.
        optimizer_state: "local" keeps momentum and other optimizer state on its node. "mixed" averages it with the
            neighbors' in every exchange of parameters, which adds to the bytes sent.
        on_divergence: "stop" ends a diverged run at its next record; "record" continues to the last step.
        checkpoint_every: Interval between checkpoints, in steps (100) or time ("90s", "5m", "1h"). null disables them.
        precision: "full", or "bf16" to compute gradients with torch.autocast. Parameters, updates, messages and
            evaluations always use `dtype`.
        accumulate: Gradient accumulation: number of micro-batches per batch.
        until: Early stopping: {metric: value}. The run completes at the first evaluation that reaches all targets. As
            for `patience` and `keep_best`, an evaluation within a round does not count, and is repeated at its end.
            `epsilon` is a budget instead: the run completes at the last step that does not exceed it.
        label_smoothing: Weight of the uniform distribution in the targets of cross-entropy. Evaluations do not use it.
        eval_samples: Size of the fixed random subset of each data set that is evaluated during training. The last
            evaluation uses all samples. null always uses all.
        ema: Decay per step of an exponential moving average of the parameters, such as 0.999. Evaluations add its
            metrics, such as `ema_test_accuracy`. Training does not change.
        initial: Initial weights: a state dict in a .pt or .safetensors file, or a model.
        merge: Average all nodes once after the last step, by a ring all-reduce that counts as traffic. BatchNorm
            statistics of the result are recomputed on training data.
        privacy: DP-SGD on every node: {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "delta": 1e-5}. Only the
            first is required. Batches are Poisson samples of expected size `batch_size`. Evaluations add `epsilon`.
        eval_batch_size: Samples per forward pass in evaluations. null: that of a held-out DataLoader; else `batch_size`
            with `training_step`, `collate` or a pretrained model; else 1000, or fewer if the activations are large.
        patience: Early stopping: the run completes after this number of evaluations without a better `watch` metric.
        keep_best: Store the mean model of the best evaluation, for `model(best=True)`. With `personal`, a
            `server_model`, or nodes that never communicate, also that of each node. null: if `patience` is set.
        watch: The metric for `patience`, `keep_best` and ReduceLROnPlateau. null: `val_loss`, or `train_loss` without a
            validation set; `val_accuracy` for a scheduler with the mode "max". With `personal`, or if nodes never
            communicate, `local_val_loss_mean` and `local_val_accuracy_mean` replace those of the mean model.
        callbacks: Functions of the run that return further metrics for each evaluation, or objects with methods of
            `gossipsim.trainers.Callback`.
        monitor: "full" computes the mean model for every record and snapshot. "light" does so only at evaluations and
            for the fields in `log`, so that records send only scalars in between. Training does not change.
        keep_nodes: Store the model of every node, and the last checkpoint for longer runs. false stores only the mean
            model.
        tol: Early stopping: the run has converged at the first evaluation at which `fw_gap`, `grad_norm` or
            `grad_mapping`, the nodes' distance from their mean, and `feasibility` are at most this number.
        personal: Shell patterns of the parameters that each node trains but never sends, such as ["head.*"]. Buffers
            stay on their node if they match, or if all parameters of their module do.
    """

    def __init__(
        self,
        epochs: PositiveInt | None = 10,
        batch_size: PositiveInt | None = 32,
        steps: PositiveInt | None = None,
        dtype: Dtype = "float32",
        device: str = "cpu",
        log_every: PositiveInt = DEFAULT_LOG_EVERY,
        log: dict[str, int] | None = None,
        eval_every: PositiveInt | EvaluationRule | None = 1,
        init: Init = "same",
        engine: Engine = "auto",
        augment: list[Callable[..., Any]] | Any = None,
        local_eval: bool | PositiveInt = True,
        optimizer_state: OptimizerState = "local",
        on_divergence: OnDivergence = "stop",
        checkpoint_every: int | str | None = "60s",
        precision: Precision = "full",
        accumulate: PositiveInt = 1,
        until: dict[str, float] | None = None,
        label_smoothing: Probability = 0.0,
        eval_samples: PositiveInt | None = None,
        ema: Momentum | None = None,
        initial: str | torch.nn.Module | None = None,
        merge: bool = False,
        privacy: dict[str, float] | None = None,
        eval_batch_size: PositiveInt | None = None,
        patience: PositiveInt | None = None,
        keep_best: bool | None = None,
        watch: str | None = None,
        callbacks: list[Callback | Callable[..., Any]] | None = None,
        monitor: Monitor = "full",
        keep_nodes: bool = True,
        tol: Positive | None = None,
        personal: list[str] | str | None = None,
    ) -> None:
        if epochs is None and steps is None:
            raise ValueError("epochs or steps must be given")
        if precision != "full" and dtype != "float32":
            raise ValueError(f'precision must be "full" with dtype "{dtype}", got {precision!r}')
        if not isinstance(initial, str | torch.nn.Module | None):
            raise ValueError(f"initial must be the path of a file or a torch.nn.Module, got a {type(initial).__name__}")
        if tol is not None and (merge or privacy is not None or eval_samples is not None):
            raise ValueError("tol cannot be combined with merge, privacy or eval_samples; remove one of them")
        check_device(device)
        if checkpoint_every is not None:
            CheckpointFrequency.of(checkpoint_every)  # raises for an invalid interval

        # Length
        self.epochs = epochs
        self.steps = steps
        self.until = until
        self.tol = tol
        self.patience = patience
        self.watch = watch
        self.on_divergence = on_divergence

        # Training
        self.batch_size = batch_size
        self.dtype: torch.dtype = getattr(torch, dtype)
        self.precision = precision
        self.device = resolve_device(device)
        self.engine = engine
        self.init = init
        self.initial = initial
        self.augment = augment if Augmentation.of(augment).steps else None
        self.accumulate = accumulate
        self.label_smoothing = label_smoothing
        self.privacy = None if privacy is None else Privacy.of(privacy, until)
        self.personal = read_patterns(personal)
        self.mixes_state = optimizer_state == "mixed"
        self.merge = merge
        self.callbacks = [UserCallback(callback) for callback in callbacks or ()]

        # Records
        self.requested = tuple(log or {})
        self.frequencies = resolve_log_frequencies(log_every, log or {})
        self.snapshots_every = self.frequencies.pop(SNAPSHOTS_KEY, None)
        self.is_light = monitor == "light"
        self.evaluation_rule = eval_every if isinstance(eval_every, str) else None
        self.eval_every = resolve_evaluation_interval(eval_every, steps or epochs or 1)
        self.eval_samples = eval_samples
        self.eval_batch_size = eval_batch_size
        self.local_eval = local_eval
        self.ema = ema

        # Files
        self.checkpoint_every = checkpoint_every
        self.keep_best = patience is not None if keep_best is None else keep_best
        self.keep_nodes = keep_nodes

    def fit(self, parts: Components | Any, transport: Transport, directory: Path, emit: Emit) -> str:
        """Trains this process's share of the nodes to the end; rank 0 writes the run's files.

        Resumes from the newest checkpoint of the run, if there is one.

        Args:
            parts: The components of the run, or the :class:`gossipsim.builder.Parts` that a trainer of yours has got.

        Returns:
            "complete", "diverged", or "interrupted" if a stop was requested.
        """
        components = parts
        if not isinstance(parts, Components):  # the calling trainer may have another batch size
            components = replace(parts.components, epoch_length=parts.count_epoch_steps(self))
        world = World(components.algorithm.nodes, transport)
        patience = 0.0 if components.run.faults else FLUSH_SECONDS  # injected faults expect earlier records on disk
        recorder = Recorder(directory if world.rank == 0 else None, patience)
        folder = CheckpointFolder(directory, components.run.key)
        light = self.is_light and world.size > 1
        checkpoints = Checkpointing(folder, self.checkpoint_every, emit, light=light, keeps_last=self.keep_nodes)
        try:
            run = _Run(self, components, world, recorder, emit)
            with run.nodes.reader.use_workers():
                status = run.train(checkpoints)
            if status != "interrupted":
                run.mix.catch_up()
                with run.nodes.at_averages():
                    run.write_result(directory, status)
            is_large = run.nodes.X.nbytes >= LARGE_ROWS_BYTES
            del run
            if is_large:
                release_freed_memory()
        finally:
            recorder.close()
        return status

    def epoch_length(self, samples: int, nodes: int) -> int:
        """Steps per epoch."""
        return 1 if self.batch_size is None else math.ceil(samples / (nodes * self.batch_size))

    def evaluation_length(self, epoch_length: int) -> int | None:
        """Steps between evaluations, or LOG_SPACED; None if only the first and the last state are evaluated."""
        if self.evaluation_rule == "log":
            return LOG_SPACED
        unit = 1 if self.steps is not None else epoch_length
        return None if self.eval_every is None else self.eval_every * unit

    def total(self, epoch_length: int) -> int:
        """Steps of the run."""
        return self.steps if self.steps is not None else (self.epochs or 0) * epoch_length

    def snapshots(self, nodes: int, epoch_length: int, *, doubling: bool = True) -> Snapshots:
        """The steps with a snapshot in nodes.jsonl; for `doubling` see :meth:`Snapshots.plan`."""
        total, every = self.total(epoch_length), self.evaluation_length(epoch_length)
        is_quiet = self.is_light or (doubling and is_recording_off(self.frequencies, every, total))
        return Snapshots.plan(
            nodes=nodes,
            total=total,
            evaluation=every,
            requested=self.snapshots_every,
            doubling=doubling,
            between_evaluations=not is_quiet,
        )

    def list_evaluation_fields(self) -> frozenset[str]:
        """The fields of steps.jsonl that are written only at steps with an evaluation."""
        return frozenset(self.frequencies.keys() - SCALAR_FIELDS - {*self.requested} if self.is_light else ())


class _Diverged(Exception):
    """Ends a diverged run."""


class _Run:
    """One run in progress. All processes call its methods together.

    Bytes count as monitoring, except while the strategy or the final merge runs.

    Attributes:
        recorded: The last step that was recorded.
        diverged: Whether the last evaluation showed divergence.
        origin: The "node" that diverged first (None if it was no single node) and the "step"; None while all is finite.
        start_loss: Training loss of the initial mean model.
        evaluated_at: Time at which the last evaluation ended.
    """

    def __init__(
        self, trainer: SupervisedTrainer, components: Components, world: World, recorder: Recorder, emit: Emit
    ) -> None:
        self.trainer = trainer
        self.components = components
        self.recorder = recorder
        self.emit = emit
        self._meter = world.transport.meter
        self._traffic = RealTraffic(world, advises=not trainer.is_light)

        # The nodes of this process, and their exchange. The strategy starts in `train`, since it may read batches.
        algorithm = components.algorithm
        train, held_out = components.samples.to(world.device, trainer.dtype)
        shards = [components.shards[i].to(world.device) for i in world.hosted]
        self.nodes = Nodes(world, components.task, components.node_config, shards, train)
        self.mix = algorithm.connect(self.nodes)
        # Mixed state, drift and injected faults use the rows without a call to `catch_up`.
        reads_rows = trainer.mixes_state or "drift" in trainer.frequencies or components.run.faults
        self.mix.defers = trainer.is_light and not reads_rows
        self._runner: RoundRunner
        self._personal = select_personal(self.nodes.template, trainer.personal)
        self._clock = self.nodes.step_clock
        self._clock.closing_steps = steps_per_round(algorithm.strategy)  # until the first round has shown them

        self.evaluator = Evaluator(
            self.nodes,
            shards,
            train,
            held_out,
            components.optimum,
            trainer.local_eval,
            components.run.metrics,
            components.test_shards,
            trainer.eval_samples,
            None if algorithm.byzantine is None else algorithm.byzantine.honest,
            trainer.eval_batch_size,
            trainer.requested,
            measures_optimality=isinstance(components.task, FunctionTask) or trainer.tol is not None,
            personal=self._personal,
            is_isolated=algorithm.is_isolated and not trainer.merge,
            server_model=algorithm.claims.server_model,
        )

        # Callbacks, among them the rules for early stopping
        assert components.epoch_length is not None
        self.epoch_length = components.epoch_length
        stop_delay = int(trainer.merge or trainer.eval_samples is not None)  # these must know the last step in advance
        self._training = Training(self.nodes, self.evaluator, trainer.total(self.epoch_length), stop_delay)
        self._targets = TargetStopper(trainer.until, self.evaluator.modes)
        self._watch: MetricWatcher | None = None
        if metric := components.watched:
            keeps = {"keeps_model": trainer.keep_best, "keeps_nodes": trainer.keep_nodes}
            self._watch = MetricWatcher(metric, self.evaluator.modes, trainer.patience, **keeps)
        self._callbacks = self._list_callbacks(train[0])
        self._callbacks_read_rows = trainer.ema is not None or bool(trainer.callbacks)

        # When to record
        self._evaluation_fields = trainer.list_evaluation_fields()
        self._extra_fields = select_extra_fields(trainer.frequencies)
        self._log_periods = {trainer.frequencies[name] for name in trainer.frequencies.keys() - self._evaluation_fields}
        self._evaluation_period = trainer.evaluation_length(self.epoch_length) or 0  # 0: never on the way
        self.snapshots = trainer.snapshots(world.nodes, self.epoch_length)
        self.evaluator.watch_drift(self.mix, trainer.frequencies.get("drift"), self.total)
        has_targets = components.run.has_targets or self._targets.has_targets
        repeats = has_targets or trainer.patience is not None or trainer.keep_best
        self._round_ends = RoundEnds(self.nodes, recorder, repeats=repeats)

        # What has been recorded so far
        self.recorded = 0
        self._next_record = 0
        self._scheduled_step = 0  # of the last evaluation that was not a repetition
        self._recorded_engine = self.nodes.engine_choice
        self._last_batch_loss: tuple[float, bool] | None = None  # of the last step, if a further gradient follows it
        self.diverged = False
        self.origin: dict[str, int | None] | None = None
        self.start_loss = math.inf
        self._evaluation_cost = EvaluationCost(trainer.evaluation_rule)
        self.evaluated_at = 0.0
        self.train_seconds = 0.0
        self.eval_seconds = 0.0

    def _list_callbacks(self, inputs: Values) -> list[Callback]:
        trainer, components = self.trainer, self.components
        callbacks = [
            None if trainer.ema is None else MovingAverage(trainer.ema),
            SchedulerStepper(self.epoch_length if get_schedule_unit(components.run) == "epoch" else 1),
            AdapterError() if AdapterError.applies_to(self.nodes) else None,
            *trainer.callbacks,
            FinalMerge(self.mix, inputs, components.shards) if trainer.merge else None,
            self._watch,
            self._targets,
            None if trainer.tol is None else ToleranceStopper(trainer.tol),
        ]
        return [callback for callback in callbacks if callback is not None]

    @property
    def total(self) -> int:
        """Steps of the run; early stopping lowers it."""
        return self._training.total

    def train(self, checkpoints: Checkpointing) -> str:
        """Trains from the start, or from the newest checkpoint, to the end. Returns the run's status."""
        nodes = self.nodes
        meter = self._meter
        algorithm = self.components.algorithm
        try:
            meter.account = "algorithm"
            self._runner = algorithm.start(nodes, self._personal, mixes_state=self.trainer.mixes_state, mix=self.mix)
            meter.account = "monitoring"
            if not checkpoints.resume(self):
                self._record_start()
            self._clock.between_steps = self._between_steps  # a round can have several local steps
            self._clock.begin_closing = self._begin_closing
            nodes.keeps_loss = (lambda _: True) if self.trainer.callbacks else self._may_record
            if nodes.world.size >= MANY_RANKS:
                release_freed_memory()
            while nodes.step < self.total:
                meter.account = "algorithm"
                try:
                    self._runner.run_round()
                except OutOfSteps:
                    self.record()
                    break
                self._record_round_end()
                if nodes.step < self.total and checkpoints.after_round(self):
                    return "interrupted"
            return "diverged" if self.diverged else "complete"
        except _Diverged:
            return "diverged"
        finally:
            meter.account = "monitoring"
            self._round_ends.release()
            self._clock.detach()
            del nodes.keeps_loss  # the reference cycle would keep all rows in memory

    def _between_steps(self) -> None:
        """Records a step when the strategy turns to the next one."""
        if self.trainer.merge and self.nodes.step >= self.total:  # absent nodes would undo a merge within a round
            return
        self.record()
        self._meter.account = "algorithm"

    def _begin_closing(self) -> Callable[[], None]:
        """Lets the last round continue. If it takes a further step after all, it ends with the present rows."""
        self._meter.account = "monitoring"
        self._last_batch_loss = self.evaluator.batch_loss()
        self._meter.account = "algorithm"
        self.mix.catch_up()
        X = self.nodes.X
        rows = X.clone()

        def restore_rows() -> None:
            X[:] = rows

        return restore_rows

    def _record_start(self) -> None:
        self.mix.catch_up()
        for callback in self._callbacks:
            callback.on_start(self._training)
        state = ConsensusState(self.evaluator)
        if not self._write_step(self._due_fields(0) | {"batch_loss": False}, state):
            self._handle_non_finite(state)
        self._evaluate(state)

    def _record_round_end(self) -> None:
        if self.recorded < self.nodes.step:
            self.record()
            return
        # The round has ended with a gradient, before which its last step was recorded. Or it had no step.
        self._meter.account = "monitoring"
        self._round_ends.end_round()
        if self._round_ends.owes_evaluation:
            self.evaluator.use_subsets(True)
            self.mix.catch_up()
            with self.nodes.at_averages():
                self._evaluate(ConsensusState(self.evaluator))

    def _is_within_round(self) -> bool:
        """Whether the mean model is an average for which nothing has been sent."""
        is_merged = self.trainer.merge and self.nodes.step >= self.total
        return self._clock.is_within_round and self.nodes.world.nodes > 1 and not is_merged

    def record(self) -> None:
        """Runs the callbacks and writes what is due after the last local step, once per step.

        Switches the meter to monitoring.
        """
        step, self._meter.account = self.nodes.step, "monitoring"
        if step == self.recorded:
            return
        self.recorded = step
        self._round_ends.release()
        if self._callbacks_read_rows:
            self.mix.catch_up()
        for callback in self._callbacks:
            callback.on_step(self._training)
        repeats = self._round_ends.owes_evaluation and not self._clock.is_within_round
        if step < self._next_record and step < self._clock.total and not repeats:
            return
        periods = *self._log_periods, self._evaluation_period, self.snapshots.every, self.snapshots.evaluations
        self._next_record = min(find_next_due(step, period) for period in periods)
        logs = self._is_log_step(step)
        evaluates = repeats or self._is_eval_step(step)
        has_snapshot = self.snapshots.due(step)
        if not (logs or evaluates or has_snapshot):
            return
        self.evaluator.use_subsets(step < self.total)
        state, due = ConsensusState(self.evaluator), self._due_fields(step) if logs else {}
        if self._last_batch_loss is not None:
            state.batch_loss = self._last_batch_loss
        if logs:
            self.mix.conservation.check()
        is_scalar = not (evaluates or has_snapshot or any(due[name] for name in due if name not in SCALAR_FIELDS))
        if is_scalar and self._write_step(due, state):
            return
        sent_before = self._meter.over_network["monitoring"]
        self.mix.catch_up()
        with self.nodes.at_averages():
            if is_scalar or (logs and not self._write_step(due, state)):
                self._handle_non_finite(state)
            if evaluates:
                self._evaluate(state, last=step >= self.total)
            elif has_snapshot:
                self._write_snapshot(state, {})
        self._traffic.record_bytes += self._meter.over_network["monitoring"] - sent_before

    def _may_record(self, step: int) -> bool:
        """Whether a step, which is the next one, has a record with its loss."""
        if self._round_ends.owes_evaluation:
            return True
        if step < self._next_record and step < self._clock.total:
            return False
        return self._is_log_step(step) or self._is_eval_step(step)

    def _is_log_step(self, step: int) -> bool:
        """Whether a step has a record in steps.jsonl."""
        return step >= self.total or any(step % period == 0 for period in self._log_periods)

    def _is_eval_step(self, step: int) -> bool:
        """Whether a step has a record in history.jsonl."""
        return step >= self.total or is_due(step, self._evaluation_period)

    def _due_fields(self, step: int) -> dict[str, bool]:
        """Whether each field is part of a step's record in steps.jsonl."""
        due = {name: step >= self.total or step % period == 0 for name, period in self.trainer.frequencies.items()}
        if self._evaluation_fields and step and not self._is_eval_step(step):
            due |= dict.fromkeys(self._evaluation_fields, False)
        return due

    def _handle_non_finite(self, state: ConsensusState) -> None:
        """Reports that a record of steps.jsonl is not finite, and ends the run unless it is to continue."""
        self._report_divergence(state)
        if self.trainer.on_divergence == "stop":
            if self.nodes.step:
                self._evaluate(state, last=True)
            raise _Diverged

    def _write_step(self, due: Mapping[str, bool], state: ConsensusState) -> bool:
        """Appends the due fields to steps.jsonl. Returns False if a node or a value is not finite."""
        loss, non_finite = state.batch_loss
        values: dict[str, float | None] = {"batch_loss": loss} if due["batch_loss"] else {}
        if due["consensus"]:
            values["consensus"] = state.consensus
        if self.evaluator.knows_optimum and (due["suboptimality"] or due["distance"]):
            gaps = self.evaluator.optimality(state.model)
            values |= {name: gaps[name] for name in gaps if due[name]}
        if extra := [name for name in self._extra_fields if due[name]]:
            values |= self.evaluator.selected_metrics(extra, state)
        self.recorder.write("steps", {"step": self.nodes.step} | values)
        self.emit({"step": self.nodes.step, "total": self.total, "loss": loss if self.nodes.step else None})
        return not non_finite and all(math.isfinite(value) for value in (loss, *values.values()) if value is not None)

    def _evaluate(self, state: ConsensusState, *, last: bool = False) -> None:
        """Appends a record to history.jsonl and timing.jsonl, and a due snapshot to nodes.jsonl.

        Args:
            last: No further step follows.

        Raises:
            _Diverged: The run has diverged and is to stop.
        """
        started, step = read_synced_clock(self.nodes.world.device), self.nodes.step
        logged = self._is_log_step(step)
        # A repetition must not change training, so ReduceLROnPlateau does not see it.
        is_scheduled = step > self._scheduled_step and (last or self._is_eval_step(step))
        if is_scheduled:
            self._scheduled_step = step
        is_marked = self._is_within_round()
        self._round_ends.begin_evaluation(is_marked=is_marked)
        if step:
            self.train_seconds += started - self.evaluated_at
        local_metrics = self.evaluator.local_metrics(state)
        record = self._make_history_record(state, local_metrics)
        if self.trainer.eval_samples is not None and not last and self._targets.are_reached(record):
            self.evaluator.use_subsets(False)  # all samples decide whether the run ends
            local_metrics = self.evaluator.local_metrics(state)
            record = self._make_history_record(state, local_metrics)
        self._round_ends.write("history", record)
        if step == 0:
            self.start_loss = record["train_loss"]
        self.diverged = has_diverged(record["train_loss"], state, self.start_loss)
        stops = self.diverged and self.trainer.on_divergence == "stop"
        for callback in self._callbacks:
            callback.on_evaluation(self._training, record)
        if self._watch is not None and is_scheduled:
            self._watch.step_schedulers(self._training, record)
        reached = step >= self.total
        if self.snapshots and (last or stops or reached or self.snapshots.due(step)):
            self._write_snapshot(state, local_metrics)
        self.emit({"step": step, "total": self.total, "metrics": record})
        self._write_timing(started, record.get("sim_time"))
        if self.diverged:
            self._report_divergence(state)
        if (stops or reached) and not logged:  # the last step always has a record
            self._write_step(dict.fromkeys(self.trainer.frequencies, True), state)
        if stops:
            raise _Diverged

    def _write_timing(self, started: float, sim_time: float | None) -> None:
        """Appends a record to timing.jsonl for the evaluation that began at the time `started`."""
        step, world, totals = self.nodes.step, self.nodes.world, self._traffic.sum_over_ranks()
        self.evaluated_at = read_synced_clock(world.device)
        self.eval_seconds += self.evaluated_at - started
        timing: dict[str, Any] = {"step": step, "train_seconds": self.train_seconds, "eval_seconds": self.eval_seconds}
        if sim_time is not None:
            timing["sim_time"] = sim_time
        timing |= {name: totals[name] for name in FIELDS if name in totals}
        if step == 0 or self.nodes.engine_choice != self._recorded_engine:
            timing["engine"] = self._recorded_engine = self.nodes.engine_choice
            timing["device"] = str(world.device)
        self._round_ends.write("timing", timing)
        is_representative = self.mix.round >= MIN_ROUNDS or step >= self.total
        if world.rank == 0 and is_representative and (advice := self._traffic.advise(totals)):
            self.emit({"note": advice})
        if world.rank == 0 and (advice := self._evaluation_cost.advise(timing, self.total)):
            self.emit({"note": advice})

    def _make_history_record(self, state: ConsensusState, local_metrics: LocalMetrics) -> dict[str, Any]:
        epoch = self.nodes.step / self.epoch_length
        record: dict[str, Any] = {
            "epoch": int(epoch) if epoch.is_integer() else epoch,
            "step": self.nodes.step,
            "round": self.mix.round,
        }
        if self._is_within_round():
            record[WITHIN_ROUND] = True
        record |= self.evaluator.all_metrics(state, local_metrics)
        for callback in self._callbacks:
            metrics = callback.metrics(self._training)
            if duplicates := sorted(metrics.keys() & {*record, *RECORDED_COUNTERS} - {*GRADIENT_MEASURES}):
                raise ValueError(
                    f"a callback returns {', '.join(duplicates)}, which is already recorded; use another name"
                )
            record |= metrics
        if self.trainer.privacy is not None:
            record["epsilon"] = self.nodes.epsilon()
        record |= {"bytes_sent": self.mix.traffic.bytes_sent, "messages": self.mix.traffic.messages}
        if self.mix.clock is not None:
            record["sim_time"] = self.mix.clock.now
        return record | self.evaluator.count_oracle_calls()

    def _write_snapshot(self, state: ConsensusState, local_metrics: LocalMetrics) -> None:
        """Appends a record to nodes.jsonl."""
        distances = state.distances  # collective, so before the check of the rank
        if self.nodes.world.rank == 0:
            snapshot = make_snapshot(self.nodes.step, self.mix.round, distances.tolist(), local_metrics)
            self._round_ends.write("nodes", snapshot)

    def _report_divergence(self, state: ConsensusState) -> None:
        """Reports the first sign of divergence, once."""
        if self.origin is None:
            self.origin, message = find_divergence_origin(self.evaluator, state, self.nodes.step)
            if self.nodes.world.rank == 0:
                self.emit({"note": message})

    def state_dict(self) -> Tree:
        """The state between two rounds that is identical on every process, and the recorder's files on rank 0."""
        self.mix.catch_up()
        used = self._runner.list_used_operations()
        state: dict[str, Any] = {
            "real_traffic": self._traffic.sum_over_ranks(),
            "nodes": self.nodes.state_dict(),
            "mix": self.mix.state_dict(),
            "recorder": self.recorder.state_dict(),
            "strategy": self._runner.state.state_dict(self.nodes.world),
            "used": None if used is None else sorted(used),
            "observer": self._clock.read_stepping(),
            "closing_steps": self._clock.closing_steps,
            "frames": astuple(self.snapshots),
            "recorded": self.recorded,
            "diverged": self.origin,
            "start_loss": self.start_loss,
            "start": self._targets.start,
        }
        if self._watch is not None:
            state["watch"] = self._watch.state_dict()
        if self.trainer.callbacks:
            stop = self.total if self.total < self.trainer.total(self.epoch_length) else None  # a callback has asked
            states = [callback.state_dict() for callback in self.trainer.callbacks]
            state["callbacks"] = {"states": states, "stop": stop, "depends_on_total": self._training.depends_on_total}
        train_seconds = self.train_seconds + read_synced_clock(self.nodes.world.device) - self.evaluated_at
        return state | {"train_seconds": train_seconds, "eval_seconds": self.eval_seconds}

    def load_state_dict(self, shared: Tree, nodes: list[Tree]) -> None:
        """Restores a state returned by :meth:`state_dict`, with the states of the hosted nodes."""
        self.nodes.load_state_dict(shared["nodes"], nodes)
        self.mix.load_state_dict(shared["mix"])
        self._runner.state.load_state_dict(shared.get("strategy", {}))
        self._runner.used_earlier = shared.get("used")
        self._clock.load_stepping(shared.get("observer", {}))
        self._clock.closing_steps = shared.get("closing_steps", self._clock.closing_steps)
        if self._watch is not None:
            self._watch.load_state_dict(shared["watch"])
        if self.trainer.callbacks:
            self._training.total = shared["callbacks"]["stop"] or self.total
            self._training.depends_on_total = shared["callbacks"].get("depends_on_total", True)
            for callback, state in zip(self.trainer.callbacks, shared["callbacks"]["states"], strict=True):
                callback.load_state_dict(state)
        if "frames" in shared:
            self.snapshots = Snapshots(*shared["frames"])
        else:
            self.snapshots = self.trainer.snapshots(self.nodes.world.nodes, self.epoch_length, doubling=False)
        self.recorded, self.origin = shared["recorded"], shared["diverged"]
        self.start_loss, self._targets.start = shared.get("start_loss", math.inf), shared.get("start", {})
        self._traffic.resume(shared.get("real_traffic", {}))
        self.train_seconds, self.eval_seconds = shared["train_seconds"], shared["eval_seconds"]
        self.evaluated_at = read_synced_clock(self.nodes.world.device)

    def _judge(self, status: str, rows: torch.Tensor) -> Verdict:
        """The verdict of a run that has ended with these rows (N, d). Only on rank 0, which has the records."""
        if status == "diverged":
            return "worse than its start"
        start = self.nodes.recipe.initial_model(0, rows.device).parameters()
        start_norm = math.hypot(*(float(p.detach().double().norm()) for p in start))
        size = max(start_norm, float(self.evaluator.select_honest(rows.cpu()).double().mean(0).norm()))
        regularizer = self.nodes.oracles.regularizer
        has_objective = regularizer is None or regularizer.has_value
        epsilon = torch.finfo(rows.dtype).eps
        return Evidence(self.recorder.history, size, epsilon, has_objective, self.trainer.tol).judge()

    def write_result(self, directory: Path, status: str) -> None:
        """Writes parameters.npz and summary.json on rank 0. They are synced to disk when the result is sealed.

        Raises:
            CannotWrite: Names the file.
        """
        nodes, evaluator = self.nodes, self.evaluator
        rows, buffers = nodes.world.gather(nodes.X), gather_buffer_arrays(nodes)
        buffers |= {name: values.numpy() for name, values in evaluator.changed_attributes().items()}
        keeps_nodes = self.trainer.keep_nodes
        model = {} if keeps_nodes and evaluator.server_model is None else gather_mean_model(evaluator)
        strategy_warnings = self._runner.gather_warnings()
        if nodes.world.rank != 0:
            return
        assert rows is not None
        if status == "complete":
            strategy_warnings += warn_unused_settings(
                self.components.algorithm, self._runner, self.components.run.optimizer
            )
        self.recorder.verify()
        release_freed_memory()
        values = rows.cpu().numpy()
        digest = hashlib.sha256()
        for row in values:  # rows have gaps between them, so all at once would need a copy
            digest.update(np.ascontiguousarray(row, dtype=row.dtype.newbyteorder("<")).data)
        arrays: dict[str, Any] = model_to_arrays(model)
        if keeps_nodes:
            arrays = {"params": values, **buffers, **model_to_arrays(model, SERVER_PREFIX)}
        if self._watch is not None:
            arrays |= self._watch.to_arrays()
        with replace_atomically(directory / "parameters.npz", durable=False) as file:
            np.savez(file, **arrays)
        summary = {
            "status": status,
            "nodes": nodes.world.nodes,
            "parameters": nodes.layout.d,
            "steps": nodes.step,
            "rounds": self.mix.round,
            "last": self.recorder.last(),
            "best": self.recorder.best(evaluator.modes),
            "params_sha256": digest.hexdigest(),
        }
        if evaluator.measures_optimality:
            summary["verdict"] = self._judge(status, rows)
        if self.origin is not None:
            summary["diverged"] = self.origin
        if self._watch is not None:
            summary["watch"] = {"metric": self._watch.metric, **self._watch.best}
        if evaluator.modes:
            summary["metric_modes"] = dict(evaluator.modes)
        model_takes = {"input_shape": nodes.task.input_shape, "num_classes": nodes.task.num_classes}
        if is_tree(model_takes):
            summary["model_takes"] = model_takes
        description = dict(self.components.description) | evaluator.describe_models()
        description["warnings"] = [*description["warnings"], *evaluator.warnings, *strategy_warnings]
        write_json(directory / "summary.json", summary | description, durable=False)


# Divergence

MAX_LOSS_RATIO = 1e6
"""Largest loss of a run that has not diverged, in multiples of the initial loss (at least 1)."""

MAX_DISTANCE_RATIO = 1e6
"""Largest distance of the nodes from their mean, in multiples of its norm (at least 1)."""


def has_diverged(train_loss: float, state: ConsensusState, start_loss: float) -> bool:
    """Whether a value is not finite, a loss has exploded, or the nodes have drifted apart. Collective.

    Parameters can grow long before they overflow, and the nodes' mean can converge while the nodes themselves diverge,
    as with exact methods on a graph that mixes too slowly.

    Args:
        train_loss: Loss of the mean model.
        start_loss: Loss of the initial mean model.
    """
    loss = max(train_loss, state.batch_loss[0])
    distance = math.sqrt(state.consensus)
    if not (math.isfinite(train_loss) and math.isfinite(distance) and loss <= MAX_LOSS_RATIO * max(1.0, start_loss)):
        return True
    return distance > MAX_DISTANCE_RATIO and distance > MAX_DISTANCE_RATIO * float(state.mean.double().norm())


def find_divergence_origin(evaluator: Evaluator, state: ConsensusState, step: int) -> tuple[dict[str, int | None], str]:
    """The first non-finite "node" (None if it was no single node) and its "step", and a message. Collective."""
    first = evaluator.find_first_non_finite()
    if first is not None:
        return {"node": first.node, "step": first.step}, f"node {first.node} is not finite from step {first.step} on"
    distance = math.sqrt(state.consensus)
    distance_note = f"; nodes are {distance:.1g} from their mean" if distance > 1 else ""
    return {"node": None, "step": step}, f"losses have exploded by step {step}{distance_note}"
