"""Gossip instead of DDP in the Trainer of transformers, and in its subclasses."""

from __future__ import annotations

import functools
import signal
import sys
from collections.abc import Callable, Mapping
from typing import Any

from torch import nn

from gossipsim.integrations.accelerate import (
    find_accelerator_problems,
    get_ddp_options,
    locate_state,
    warn_dispatched_batches,
)
from gossipsim.integrations.node import (
    FrameworkNode,
    read_state,
    require_package,
    warn_synchronization,
    write_state,
)
from gossipsim.integrations.own_loop import Decentralized
from gossipsim.integrations.own_loop.stop_vote import Reason, StopVote
from gossipsim.spec.config import ConfigError
from gossipsim.world.stopping import note_signals

with require_package("transformers"):
    from transformers import Trainer, TrainerCallback
    from transformers.trainer_utils import get_last_checkpoint

__all__ = ["GossipTrainer"]

ONLY_LOG_WHAT_THEY_GATHER = ("trl.trainer.sft_trainer",)
"""Modules whose `gather_for_metrics` can be left out. Others may use it for their loss, as the KL term of KTO does."""


class GossipTrainer(Trainer):
    """A Trainer with gossip instead of DDP. For a subclass of Trainer: `class Mine(GossipTrainer, SFTTrainer)`.

    Evaluations, predictions and saved models use the mean of all nodes. After `train()`, every rank has that mean.
    Each rank adds its own state to a checkpoint. `average_tokens_across_devices` is switched off.

    Args:
        gossip: Settings of :class:`~gossipsim.Decentralized`, such as `{"strategy": "DPSGD", "topology": "ring"}`.

    Raises:
        ConfigError: A setting is invalid, or the arguments ask for DeepSpeed or FSDP.
    """

    def __init__(self, *args: Any, gossip: Mapping[str, Any] | None = None, **options: Any) -> None:
        self._node = FrameworkNode({} if gossip is None else gossip)
        super().__init__(*args, **options)
        # On the instance, so that the methods of subclasses run within the mean too.
        for name in ("evaluate", "predict", "evaluation_loop", "save_model"):
            setattr(self, name, self._wrap_in_mean(getattr(self, name)))
        self.callback_handler.on_save = self._wrap_in_mean(self.callback_handler.on_save)
        self._events = _Events(self, self._node)
        self.callback_handler.callbacks.insert(0, self._events)  # first: others end with the averaged model
        self.callback_handler.on_train_begin = self._resume_after(self.callback_handler.on_train_begin)

    @property
    def gossip(self) -> Decentralized | None:
        """The `Decentralized` of the latest call of `train()`, for `bytes_sent` or `log()`. None before the first."""
        return self._node.gossip

    def create_accelerator_and_postprocess(self) -> None:
        if sharding := [name for name in ("deepspeed", "fsdp") if getattr(self.args, name)]:
            raise ConfigError([f"{name}: it would average the gradients of all ranks; remove it" for name in sharding])
        super().create_accelerator_and_postprocess()
        if problems := list(find_accelerator_problems(self.accelerator)):
            raise ConfigError(problems)
        self.args.average_tokens_across_devices = False  # it would gather from all ranks in every step
        self.accelerator.prepare_model = functools.partial(self._prepare_node_model, self.accelerator.prepare_model)

    def _prepare_node_model(
        self, prepare: Callable[..., Any], model: nn.Module, device_placement: Any = None, evaluation_mode: bool = False
    ) -> Any:
        """Replaces the accelerator's `prepare_model`, so that DDP never joins several nodes."""
        prepared = prepare(model, device_placement, evaluation_mode=True)
        return prepared if evaluation_mode else self._node.join_own_ranks(prepared, **get_ddp_options(self.accelerator))

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **options: Any) -> Any:
        folder = resume_from_checkpoint
        if folder is True:
            folder = get_last_checkpoint(self.args.output_dir)
        self._node.resumed_state = read_state(locate_state(folder, self.args.process_index)) if folder else None
        try:
            with note_signals([signal.SIGUSR1] if self._events.saves_on_signal else [], self._events.note_signal):
                return super().train(resume_from_checkpoint, *args, **options)
        finally:
            self._node.abort()
            # With this mark, a plain Trainer would leave out DDP, and its ranks would train alone.
            self.model.__dict__.pop("_is_accelerate_prepared", None)

    def training_step(self, *args: Any, **options: Any) -> Any:
        """Keeps the metrics of a step on their node, if they are known not to enter the loss."""
        gather = self.accelerator.gather_for_metrics
        self.accelerator.gather_for_metrics = functools.partial(_gather_unless_logged, gather)
        try:
            return super().training_step(*args, **options)
        finally:
            self.accelerator.gather_for_metrics = gather

    def _resume_after(self, begin_training: Callable[..., Any]) -> Callable[..., Any]:
        """Callbacks create their moving averages in `on_train_begin`, so the node's state is loaded afterwards."""

        def call(*args: Any, **options: Any) -> Any:
            control = begin_training(*args, **options)
            self._node.track_attributes(self.callback_handler.callbacks)
            if self._node.resumed_state is not None:
                self._node.load_state_dict(self._node.resumed_state)
            return control

        return call

    def _wrap_in_mean(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(*args: Any, **options: Any) -> Any:
            # A schedule-free optimizer moves the weights in eval(), and back in train(). Both must see the node's own.
            if self._node.is_training and hasattr(self.optimizer, "eval"):
                self.optimizer.eval()
            with self._node.mean_model(method.__name__):
                return method(*args, **options)

        return call

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        is_checkpoint = _internal_call and output_dir is not None and not self.args.save_only_model
        self._node.check_saved(p.data for p in self.model.parameters())
        if is_checkpoint and (self._node.is_training or self._node.is_interrupted):
            write_state(self._node.state_dict(), locate_state(output_dir, self.args.process_index))
            self.accelerator.wait_for_everyone()  # rank 0 deletes older checkpoints next
        super().save_model(output_dir, _internal_call)


class _Events(TrainerCallback):
    """Starts and ends the node.

    Attributes:
        saves_on_signal: Whether `enable_jit_checkpoint` is set.
    """

    def __init__(self, trainer: Trainer, node: FrameworkNode) -> None:
        self._trainer = trainer
        self._node = node
        self._vote: StopVote | None = None
        self._has_signal = False
        self.saves_on_signal = False
        for callback in trainer.callback_handler.callbacks:
            if (manager := getattr(callback, "jit_manager", None)) is not None:
                manager._enable_checkpoint = self.note_signal  # each rank would save at its own step
                self.saves_on_signal = True

    def note_signal(self) -> None:
        self._has_signal = True

    def on_train_begin(self, args: Any, *_: object, train_dataloader: object, **__: object) -> None:
        trainer = self._trainer
        ranks = trainer.accelerator.num_processes
        self._node.start(
            trainer.model, [trainer.optimizer], ranks=ranks, scaler=trainer.accelerator.scaler, owns_loop=True
        )
        self._node.track_attributes([trainer, *trainer.callback_handler.callbacks])
        self._vote = StopVote() if self.saves_on_signal else None
        warn_dispatched_batches(train_dataloader, ranks)
        if ranks > 1 and args.include_num_input_tokens_seen not in (False, "no"):
            warn_synchronization("include_num_input_tokens_seen", "switch it off")

    def on_epoch_begin(self, *_: object, **__: object) -> None:
        self._node.track_attributes(self._trainer.callback_handler.callbacks)

    def on_step_begin(self, *_: object, **__: object) -> None:
        self._node.begin_step([self._trainer.optimizer])

    def on_step_end(self, _: object, state: Any, control: Any, **__: object) -> None:
        if self._vote is not None:
            if self._has_signal:
                self._vote.request(Reason.SIGNAL)
            if self._vote.decide((state.global_step,)):
                self._has_signal = False
                control.should_save = True
                control.should_training_stop = True
        self._node.resumed_state = None  # until now, auto_find_batch_size may have started the training again

    def on_train_end(self, args: Any, state: Any, *_: object, **__: object) -> None:
        has_best_model = args.load_best_model_at_end and state.best_model_checkpoint is not None
        self._node.finish(mean=not has_best_model)  # the mean of equal models may differ from them by rounding


def _gather_unless_logged(gather: Callable[..., Any], values: Any, *args: Any, **options: Any) -> Any:
    if sys._getframe(1).f_globals.get("__name__") in ONLY_LOG_WHAT_THEY_GATHER:
        return values
    return gather(values, *args, **options)
