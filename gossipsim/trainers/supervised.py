"""The trainer and its options.

`fit` builds this process's share of a run (active_run.py), trains it (loop.py) and stores it (result_writer.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import torch

from gossipsim.data.augment import Augmentation
from gossipsim.engines.privacy import Privacy
from gossipsim.nodes.personal import read_patterns
from gossipsim.spec import checked
from gossipsim.spec.ranges import Momentum, Positive, PositiveInt, Probability
from gossipsim.spec.signature import Default, records_arguments
from gossipsim.trainers.active_run import ActiveRun
from gossipsim.trainers.callbacks import Callback, UserCallback
from gossipsim.trainers.checkpointing import Checkpointing
from gossipsim.trainers.checkpoints import CheckpointFolder, CheckpointFrequency
from gossipsim.trainers.components import Components
from gossipsim.trainers.record_schedule import (
    DEFAULT_LOG_EVERY,
    LOG_SPACED,
    SCALAR_FIELDS,
    SNAPSHOTS_KEY,
    Snapshots,
    is_recording_off,
    resolve_evaluation_interval,
    resolve_log_frequencies,
)
from gossipsim.trainers.recorder import FLUSH_SECONDS, Recorder
from gossipsim.trainers.result_writer import ResultWriter
from gossipsim.world import Transport, World, check_device, release_freed_memory, resolve_device
from gossipsim.world.launcher import Emit

Dtype = Literal["float32", "float64"]
Init = Literal["same", "independent"]
Engine = Literal["auto", "loop", "stacked", "closed", "fast"]
OnDivergence = Literal["stop", "record"]
Precision = Literal["full", "bf16"]
OptimizerState = Literal["local", "mixed"]
Monitor = Literal["full", "light"]
EvaluationRule = Literal["auto", "log"]

_EVAL_EVERY = Default(1)

LARGE_ROWS_BYTES = 64 << 20
"""Rows of at least this many bytes fragment the heap, so the memory is returned when the run ends."""


@checked
@records_arguments
class SupervisedTrainer:
    """Trains with local steps and rounds of gossip, and records metrics.

    Args:
        epochs: Passes over the data. An epoch has ceil(training samples / (nodes * batch_size)) steps per node. The
            last round is shortened to end with them, and has its exchange.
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
            25, ..., ten per decade. By default and with "auto", an epoch's evaluation waits for the end of its round.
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
            evaluation uses all samples, and so does one that may end the run by `until` or `tol`. If the optimum is
            known, the training set stays whole. null always uses all.
        ema: Decay per step of an exponential moving average of the parameters, such as 0.999. Evaluations add its
            metrics, such as `ema_test_accuracy`. Training does not change.
        initial: Initial weights: a state dict in a .pt or .safetensors file, or a model.
        merge: Average the present nodes after the last step, by a ring all-reduce that counts as traffic. BatchNorm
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
        eval_every: PositiveInt | EvaluationRule | None = _EVAL_EVERY,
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
        if tol is not None and (merge or privacy is not None):
            raise ValueError("tol cannot be combined with merge or privacy; remove one of them")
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
        self.on_divergence: str = on_divergence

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
        self.evaluation_rule: str | None = eval_every if isinstance(eval_every, str) else None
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
        with closing(recorder), world.receive_ahead():
            run = ActiveRun(self, components, world, recorder, emit)
            with run.nodes.reader.use_workers():
                status = run.train(checkpoints)
            checkpoints.finish()
            if status != "interrupted":
                ResultWriter(run, status).write(directory)
            is_large = run.nodes.X.nbytes >= LARGE_ROWS_BYTES
            del run
            if is_large:
                release_freed_memory()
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

    def waits_for_rounds(self, nodes: int) -> bool:
        """Whether an evaluation is postponed to the end of its round. It is not if the user has placed it."""
        is_placed = not isinstance(self.eval_every, Default) and self.evaluation_rule != "auto"
        return self.shortens_last_round(nodes) and not is_placed

    def shortens_last_round(self, nodes: int) -> bool:
        """Whether the last step ends a round, with its exchange. With `steps`, that round is cut off instead."""
        return self.steps is None and nodes > 1

    def total(self, epoch_length: int) -> int:
        """Steps of the run."""
        return self.steps if self.steps is not None else (self.epochs or 0) * epoch_length

    def snapshots(self, nodes: int, epoch_length: int, *, parameters: int = 0, doubling: bool = True) -> Snapshots:
        """The steps with a snapshot in nodes.jsonl; for the options see :meth:`Snapshots.plan`."""
        total, every = self.total(epoch_length), self.evaluation_length(epoch_length)
        is_quiet = self.is_light or (doubling and is_recording_off(self.frequencies, every, total))
        return Snapshots.plan(
            nodes=nodes,
            total=total,
            evaluation=every,
            requested=self.snapshots_every,
            parameters=parameters,
            doubling=doubling,
            between_evaluations=not is_quiet,
        )

    def list_evaluation_fields(self) -> frozenset[str]:
        """The fields of steps.jsonl that are written only at steps with an evaluation."""
        return frozenset(self.frequencies.keys() - SCALAR_FIELDS - {*self.requested} if self.is_light else ())
