"""Gossip instead of DDP in Lightning: a strategy for its Trainer, and one for Fabric.

A checkpoint has the averaged model, and loads like any other.
The ranks' own states are in the folder `gossip` next to it.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import fsspec
from torch import Tensor, nn
from torch.optim import Optimizer

from gossipsim.integrations.node import (
    FrameworkNode,
    State,
    describe_missing_state,
    read_state,
    require_package,
    write_state,
)
from gossipsim.integrations.own_loop import Decentralized
from gossipsim.integrations.own_loop.model_hooks import list_held_models
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import ConfigError
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.torch_private import pytree

with require_package("lightning"):
    from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
    from lightning.pytorch import Callback, Trainer
    from lightning.pytorch.plugins import MixedPrecision, Precision
    from lightning.pytorch.strategies import DDPStrategy

    from gossipsim.integrations.lightning_stops import VotedStops

__all__ = ["FabricGossipStrategy", "GossipStrategy"]

LAUNCH_OPTIONS = ("cluster_environment", "process_group_backend", "start_method", "timeout")
"""The arguments of Lightning's DDPStrategy that concern processes rather than DDP."""

STATES_KEY = "gossip_states"
"""The key of a checkpoint that names its ranks' states. The name therefore survives links to the checkpoint."""

_SETUP_REMEDY = "call fabric.setup(model, *optimizers) once, with all trained models in one nn.ModuleDict"


def _declare_settings(init: Any) -> Any:
    """Lists the settings in the signature of a constructor, from which LightningCLI takes its `init_args`."""
    own, _, _, *settings = inspect.signature(Decentralized.__init__).parameters.values()
    defaults = {setting.name: setting.default for setting in settings} | {"find_unused_parameters": False}
    defaults |= {name: inspect.signature(DDPStrategy).parameters[name].default for name in LAUNCH_OPTIONS}
    keywords = [inspect.Parameter(name, own.KEYWORD_ONLY, default=defaults[name], annotation=Any) for name in defaults]
    init.__signature__ = inspect.Signature([own, *keywords])
    return init


class _Gossip:
    """What both strategies add to their DDPStrategy: the node, and the files of its state."""

    global_rank: int
    barrier: Callable[[], None]
    broadcast: Callable[[str], str]

    def __init__(self, **settings: Any) -> None:
        super().__init__(**{name: settings.pop(name) for name in LAUNCH_OPTIONS if name in settings})
        self._ddp_options = {"find_unused_parameters": settings.pop("find_unused_parameters", False)}
        self._node = FrameworkNode(settings)

    def __repr__(self) -> str:
        """The Trainer of `pytorch_lightning` refuses all classes of `lightning`, and shows only this text."""
        if {"pytorch_lightning", "lightning_fabric"}.isdisjoint(sys.modules):
            return super().__repr__()
        return f"<{type(self).__name__}, which needs `import lightning.pytorch` instead of `import pytorch_lightning`>"

    @property
    def gossip(self) -> Decentralized | None:
        """That of the present or the last training. None before the first."""
        return self._node.gossip

    def _save_with_state(self, path: Any, state: State | None, save: Callable[[dict[str, str]], None]) -> None:
        """Writes this rank's state, and calls `save` with the keys to add to the checkpoint. Collective.

        The file's name has the step, so an interruption leaves a complete checkpoint even if `path` is overwritten.
        """
        if state is None:
            save({})
            self._remove_states(path)
            return
        # After an exception, the ranks may have made the path from different steps.
        name = self.broadcast(f"{os.path.basename(path)}.step{state['gossip']['step']}")
        write_state(state, self._locate_state(path, name))
        self.barrier()
        save({STATES_KEY: name})
        self.barrier()
        self._remove_states(path, keep=name)

    def _read_state(self, path: Any, name: str | None) -> State:
        if name is None:
            raise FileNotFoundError(describe_missing_state(f"{path} has no states of ranks"))
        return read_state(self._locate_state(os.path.realpath(path) if os.path.islink(path) else path, name))

    def _remove_states(self, path: Any, keep: str | None = None) -> None:
        files, folder = fsspec.core.url_to_fs(os.path.dirname(self._locate_state(path, "")))
        listed = files.ls(folder, detail=False) if files.isdir(folder) else []
        for file in listed:
            name, _, rank = os.path.basename(file).rpartition(".rank")
            is_own = name.rpartition(".step")[0] == os.path.basename(path) and rank == str(self.global_rank)
            if is_own and name != keep:
                files.rm(file)

    def _locate_state(self, path: Any, name: str) -> str:
        # Lightning reads numbers from the names of all files next to a checkpoint, so these have a folder.
        return os.path.join(os.path.dirname(path), "gossip", f"{name}.rank{self.global_rank}")


class GossipStrategy(_Gossip, DDPStrategy):
    """Gossip in Lightning's Trainer: `Trainer(strategy=GossipStrategy(strategy="DPSGD", topology="ring"))`.

    Validation and checkpoints use the mean of all nodes. After `fit()`, every rank has that mean.

    Args:
        settings: Arguments of :class:`~gossipsim.Decentralized`, and these of DDPStrategy: `cluster_environment`,
            `process_group_backend`, `start_method`, `timeout` and `find_unused_parameters`.

    Raises:
        ConfigError: A setting is invalid.
    """

    @_declare_settings
    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self._validation = ExitStack()
        self._stops: VotedStops | None = None
        self._final_state: State | None = None

    def setup_environment(self) -> None:
        super().setup_environment()
        self._final_state = None

    def configure_ddp(self) -> None:
        self.model: nn.Module = self._node.join_own_ranks(self.model, **self._ddp_options)

    def setup_optimizers(self, trainer: Trainer) -> None:
        super().setup_optimizers(trainer)
        if self._node.is_training:  # a hook has called it
            self._node.follow_optimizers(self.optimizers)
            return
        plugin = self.precision_plugin
        scaler = getattr(plugin, "scaler", None)
        self._node.start(self.lightning_module, self.optimizers, ranks=self.world_size, scaler=scaler, owns_loop=True)
        if isinstance(plugin, MixedPrecision):  # it would refuse to clip, although the gradients are not scaled then
            plugin.clip_gradients = functools.partial(Precision.clip_gradients, plugin)
        if not any(isinstance(callback, _Events) for callback in trainer.callbacks):
            trainer.callbacks.insert(0, _Events())
        # Callbacks add their own weights to a checkpoint, so all of it is made within the mean.
        trainer.save_checkpoint = functools.partial(self._save_mean, trainer)
        self._stops = self._stops or VotedStops(trainer)  # Lightning's Tuner sets up the optimizers again

    def _save_mean(self, trainer: Trainer, /, *args: Any, **options: Any) -> None:
        with self._node.mean_model("save_checkpoint"):
            type(trainer).save_checkpoint(trainer, *args, **options)

    def on_train_start(self) -> None:
        self._node.track_attributes(self.lightning_module.trainer.callbacks)
        assert self._stops is not None
        self._stops.begin_training()

    def on_train_batch_start(self, *_: object) -> None:
        self._node.begin_step(self.optimizers)

    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], *args: Any, **options: Any) -> Any:
        """Unscales the gradients for hooks and clipping. Lightning leaves that to a step that handles overflows."""
        scaler = getattr(self.precision_plugin, "scaler", None)

        def compute_gradients() -> Any:
            loss = closure()
            skips_batch = loss is None and self.lightning_module.automatic_optimization
            if scaler is not None and not skips_batch:
                scaler.unscale_(optimizer)
            return loss

        return super().optimizer_step(optimizer, compute_gradients, *args, **options)

    def begin_validation(self) -> None:
        self._validation.enter_context(self._node.mean_model("validate"))

    def on_validation_end(self) -> None:
        self._validation.close()

    def end_batch(self, validation_batches: int) -> None:
        if self._stops is not None:
            self._stops.vote(validation_batches)

    def on_exception(self, exception: BaseException) -> None:
        try:
            if self._stops is not None:
                self._stops.requeue(exception)  # within the mean of a validation, whose callbacks may swap weights
        finally:
            self._validation.close()
            self._node.abort()

    def teardown(self) -> None:
        if self._node.is_training:
            self._final_state = pytree.tree_map_only(Tensor, Tensor.cpu, self._node.state_dict())
            self._node.finish()
        if self._stops is not None:
            self._stops.close()
            self._stops = None
        super().teardown()

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        self._node.check_saved(checkpoint.get("state_dict", {}).values())
        state = None
        if "optimizer_states" in checkpoint:
            state = (
                self._node.state_dict() if self._node.is_training or self._node.is_interrupted else self._final_state
            )
        save = super().save_checkpoint
        self._save_with_state(filepath, state, lambda keys: save(checkpoint | keys, filepath, storage_options))

    def remove_checkpoint(self, filepath: Any) -> None:
        super().remove_checkpoint(filepath)
        self._remove_states(filepath)

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **options: Any) -> dict[str, Any]:
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, *args, **options)
        if self.lightning_module.trainer.state.fn == "fit":
            self._node.resumed_state = self._read_state(checkpoint_path, checkpoint.get(STATES_KEY))
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        self._node.track_attributes(self.lightning_module.trainer.callbacks)
        self._node.resume()


class _Events(Callback):
    """The hooks that a strategy does not have. It is the first of the callbacks."""

    def on_validation_start(self, trainer: Trainer, _: object) -> None:
        """Enters the mean before other callbacks swap weights. The strategy leaves it after them."""
        trainer.strategy.begin_validation()

    def on_train_batch_end(self, trainer: Trainer, *_: object) -> None:
        trainer.strategy.end_batch(0)

    def on_validation_batch_end(self, trainer: Trainer, *_: object, **__: object) -> None:
        trainer.strategy.end_batch(trainer.fit_loop.epoch_loop.val_loop.batch_progress.current.ready)


class FabricGossipStrategy(_Gossip, FabricDDPStrategy):
    """Gossip in Fabric: `Fabric(strategy=FabricGossipStrategy(strategy="DPSGD", topology="ring"))`.

    After `fabric.setup(model, optimizer)`, `fabric.strategy.gossip` is the :class:`~gossipsim.Decentralized`.
    `fabric.save` writes the averaged model. If the state has an optimizer, `save` and `load` include each rank's state.

    Args:
        settings: Arguments of :class:`~gossipsim.Decentralized`, and these of DDPStrategy: `cluster_environment`,
            `process_group_backend`, `start_method`, `timeout` and `find_unused_parameters`.

    Raises:
        ConfigError: A setting is invalid.
    """

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self._backward_sync_control = _NoBackwardSync()
        self._unexchanged_modules: list[nn.Module] = []
        self._last_state: Mapping[str, Any] = {}

    def setup_module_and_optimizers(self, module: nn.Module, optimizers: list[Optimizer], *scheduler: Any) -> Any:
        prepared = self.setup_module(module)
        self._start(module, optimizers)
        return prepared, optimizers, *scheduler

    def setup_module(self, module: nn.Module) -> nn.Module:
        self._unexchanged_modules.append(module)
        self._node.track([module])
        for held in list_held_models(module):
            held.forward = functools.partial(_call_in_precision, self.precision, held)
        return self._node.join_own_ranks(module, **self._ddp_options)

    def _start(self, module: nn.Module, optimizers: list[Optimizer]) -> None:
        if self._node.is_training:
            raise ConfigError([f"optimizer: gossip has already started with another one; {_SETUP_REMEDY}"])
        scaler = getattr(self.precision, "scaler", None)
        if scaler is not None:  # the plugin refuses to unscale for a step that handles overflows, as ours does
            self.precision.unscale_gradients = scaler.unscale_
        self._node.start(module, optimizers, ranks=self.world_size, scaler=scaler, owns_loop=False)
        self._unexchanged_modules = [other for other in self._unexchanged_modules if other is not module]
        self._node.track(self._unexchanged_modules)
        self._search_state(self._last_state)
        self._node.resume()

    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        if not self._unexchanged_modules:
            raise ConfigError([f"optimizer: no model is waiting for one; {_SETUP_REMEDY}"])
        first = optimizer.param_groups[0]["params"][0]
        module = max(self._unexchanged_modules, key=lambda module: any(p is first for p in module.parameters()))
        self._start(module, [optimizer])
        return optimizer

    def backward(self, *args: Any, **options: Any) -> None:
        super().backward(*args, **options)
        if any(p.grad is not None for module in self._unexchanged_modules for p in module.parameters()):
            remedy = "pass it to fabric.setup(model, *optimizers), or freeze it with requires_grad_(False)"
            raise ConfigError([f"model: it was set up without an optimizer, so each rank would train alone; {remedy}"])

    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any, **options: Any) -> None:
        save = super().save_checkpoint
        self._node.check_saved(pytree.tree_leaves(state))  # Fabric has removed the mark of a `state_dict()`
        self._search_state(state)
        with self._node.mean_model("fabric.save"):
            own_state = self._node.state_dict() if self._node.is_training and _has_optimizer(state) else None
            self._save_with_state(path, own_state, lambda keys: save(path, state | keys, *args, **options))

    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **options: Any) -> dict[str, Any]:
        remainder: dict[str, Any] = super().load_checkpoint(path, state, *args, **options)
        name = remainder.pop(STATES_KEY, None)
        if _has_optimizer(state):
            self._node.resumed_state = self._read_state(path, name)
            self._search_state(state)
        elif not state and name is not None and self._node.is_training:
            remedy = 'to resume, call fabric.load(path, {"model": model, "optimizer": optimizer})'
            warn_caller(
                [WarningText("incomplete-checkpoint", f"the ranks' states of {path} are not restored; {remedy}")]
            )
        if self._node.is_training:
            self._node.resume()
        return remainder

    def _search_state(self, state: Mapping[str, Any]) -> None:
        """Finds the moving averages in the state of a checkpoint, now or when gossip starts."""
        self._last_state = state
        self._node.search({"state": state})


class _NoBackwardSync:
    """Serves `fabric.no_backward_sync`. Without DDP within the node, a backward pass sends nothing anyway."""

    def no_backward_sync(self, module: nn.Module, enabled: bool) -> AbstractContextManager[None]:
        if enabled and isinstance(module, nn.parallel.DistributedDataParallel):
            return module.no_sync()
        return nullcontext()


def _call_in_precision(precision: Any, module: nn.Module, /, *args: Any, **options: Any) -> Any:
    """The forward pass of a module, as Fabric runs it for the outermost one."""
    args, options = precision.convert_input((args, options))
    with precision.forward_context():
        output = type(module).forward(module, *args, **options)
    return precision.convert_output(output)


def _has_optimizer(state: Any) -> bool:
    return isinstance(state, Mapping) and any(isinstance(value, Optimizer) for value in state.values())
