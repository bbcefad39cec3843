"""Checks of `gossipsim.integrations.lightning`, each called on every rank of a job."""

from __future__ import annotations

import inspect
import os
import signal
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning import Fabric, LightningModule, Trainer
from lightning.fabric.plugins import MixedPrecision as FabricMixedPrecision
from lightning.pytorch import callbacks
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from torch import Tensor
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

import gossipsim as gs
from gossipsim.integrations.lightning import FabricGossipStrategy, GossipStrategy
from tests.integrations import reference
from tests.integrations.own_loop.loops import Average
from tests.integrations.reference import ALL_REDUCE, DILOCO, GOSSIP, SAMPLES, Net, assert_same_weights, flatten, replay

Settings = dict[str, Any] | None
"""Those of the gossip. None: DDP."""


class Module(LightningModule):
    def __init__(self, *, overflows: bool = False) -> None:
        super().__init__()
        self.net = Net(overflows=overflows)
        self.validation_losses: list[float] = []

    def training_step(self, batch: Tensor) -> Tensor | None:
        return self.net(batch)

    def validation_step(self, _: Tensor) -> None:
        self.validation_losses.append(self.net(SAMPLES).item())
        self.log("loss", self.validation_losses[-1], batch_size=1, sync_dist=True)

    def configure_optimizers(self) -> Any:
        return reference.make_optimizer(self)


class TwoOptimizers(Module):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch: Tensor) -> None:
        self.zero_grad()
        self.manual_backward(self.net(batch))
        for optimizer in self.optimizers():
            optimizer.step()

    def configure_optimizers(self) -> Any:
        return reference.make_two_optimizers(self)


def count_ranks() -> int:
    return int(os.environ.get("WORLD_SIZE", "1"))


def fit(settings: Settings, module: Module | None = None, resume: str | None = None, **changes: Any) -> Trainer:
    saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1, enable_version_counter=False)
    options = {"accelerator": "cpu", "devices": count_ranks(), "max_epochs": 2, "accumulate_grad_batches": 2}
    options |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "callbacks": [saver]}
    trainer = Trainer(strategy="ddp" if settings is None else GossipStrategy(**settings), **options | changes)
    trainer.fit(module or Module(), DataLoader(SAMPLES, batch_size=4), DataLoader(range(3)), ckpt_path=resume)
    return trainer


def fit_with_scaler(settings: Settings, resume: str | None = None) -> Trainer:
    plugin = MixedPrecision("16-mixed", "cpu", reference.make_scaler())
    return fit(settings, Module(overflows=resume is None), resume, plugins=[plugin], gradient_clip_val=0.5)


def load_net(path: str) -> Net:
    return Module.load_from_checkpoint(path).net


def all_reduce_equals_ddp() -> None:
    torch.testing.assert_close(flatten(fit(ALL_REDUCE).model), flatten(fit(None).model))


def gossip_equals_a_plain_loop_and_validates_and_saves_the_mean() -> None:
    module = fit(GOSSIP, num_sanity_val_steps=0, val_check_interval=3).model  # also between accumulated batches
    means = replay(module.net)
    assert_same_weights(module.net, means[7])
    assert_same_weights(load_net("saved/epoch=0.ckpt"), means[2])
    losses = [means[step](SAMPLES).item() for step in (2, 6)]
    assert module.validation_losses[1::2] == pytest.approx(losses, rel=1e-5)
    reference.assert_same_on_all_ranks(module)


def strategy_that_mixes_first_equals_its_own_loop() -> None:
    settings = GOSSIP | {"strategy": gs.strategies.GossipThenLocal()}
    trained = fit(settings).model.net
    net = Net()
    optimizer = reference.make_optimizer(net)
    gossip = gs.Decentralized(net, optimizer, **settings)
    for index, batch in enumerate(trained.batches):
        (net(batch) / 2).backward()
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()
    gossip.close(mean=True)
    assert_same_weights(trained, net, exact=True)


def mixed_precision_equals_a_plain_loop() -> None:
    net = fit(GOSSIP, precision="bf16-mixed", gradient_clip_val=0.5).model.net
    assert_same_weights(net, replay(net, autocast=torch.bfloat16, clip=0.5)[-1])
    net = fit_with_scaler(GOSSIP).model.net
    assert_same_weights(net, replay(net, autocast=torch.float16, scales=True, clip=0.5)[-1])


def diloco_resumes_within_a_round() -> None:
    whole = fit_with_scaler(DILOCO)
    resumed = fit_with_scaler(DILOCO, "saved/epoch=0.ckpt")
    assert len(resumed.model.net.batches) == 8
    assert resumed.scaler.get_scale() == whole.scaler.get_scale()
    assert_same_weights(resumed.model, whole.model, exact=True)


def checkpoint_after_fit_resumes_and_needs_every_state() -> None:
    whole = fit(DILOCO)
    fit(DILOCO, max_epochs=1).save_checkpoint("after.ckpt")
    assert_same_weights(fit(DILOCO, resume="after.ckpt").model, whole.model, exact=True)
    Path(f"gossip/after.ckpt.step4.rank{dist.get_rank()}").unlink()
    with pytest.raises(FileNotFoundError, match=r"after.ckpt.step4.rank\d is missing"):
        fit(DILOCO, resume="after.ckpt")
    fit(None, max_epochs=1)
    with pytest.raises(FileNotFoundError, match="has no states of ranks"):
        fit(DILOCO, resume="saved/epoch=0.ckpt")


def two_optimizers_equal_ddp_and_a_plain_loop_and_resume() -> None:
    def fit_two(settings: Settings, resume: str | None = None) -> Net:
        return fit(settings, TwoOptimizers(), resume, accumulate_grad_batches=1).model.net

    torch.testing.assert_close(flatten(fit_two(ALL_REDUCE)), flatten(fit_two(None)))
    net = fit_two(GOSSIP)
    assert_same_weights(net, replay(net, accumulation=1, optimizers=reference.make_two_optimizers)[-1])
    assert_same_weights(fit_two(DILOCO), fit_two(DILOCO, "saved/epoch=0.ckpt"), exact=True)


def early_stopping_keeps_the_best_and_the_last_checkpoint() -> None:
    saver = ModelCheckpoint("saved", "{epoch}", monitor="loss", save_last=True)
    trainer = fit(GOSSIP, max_epochs=9, callbacks=[saver, EarlyStopping("loss", patience=1, min_delta=1e3)])
    means = replay(trainer.model.net)
    dist.barrier()
    assert len(means) == 8
    assert sorted(os.listdir("saved")) == ["epoch=1.ckpt", "gossip", "last.ckpt"]
    states = [f"{name}.ckpt.step8.rank{rank}" for name in ("epoch=1", "last") for rank in range(3)]
    assert sorted(os.listdir("saved/gossip")) == states
    (metrics,) = trainer.validate(dataloaders=DataLoader(range(3)), ckpt_path="best", verbose=False)
    assert metrics["loss"] == pytest.approx(means[7](SAMPLES).item(), rel=1e-5)


def link_to_the_last_checkpoint_resumes() -> None:
    whole = fit(DILOCO, enable_checkpointing=False, callbacks=[])
    fit(DILOCO, max_epochs=1, callbacks=[ModelCheckpoint("saved", save_last="link")])
    resumed = fit(DILOCO, resume="last", callbacks=[ModelCheckpoint("saved", save_last="link")])
    assert len(resumed.model.net.batches) == 8
    assert_same_weights(resumed.model, whole.model, exact=True)


def moving_average_of_a_callback_is_saved_as_its_mean_and_resumes() -> None:
    def fit_with_average(resume: str | None = None) -> Net:
        saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1, enable_version_counter=False)
        return fit(DILOCO, resume=resume, callbacks=[callbacks.EMAWeightAveraging(decay=0.8), saver]).model.net

    if hasattr(callbacks, "EMAWeightAveraging"):  # since Lightning 2.6
        whole = fit_with_average()
        torch.testing.assert_close(flatten(load_net("saved/epoch=1.ckpt")), flatten(whole))
        assert_same_weights(fit_with_average("saved/epoch=0.ckpt"), whole, exact=True)


def checkpoints_after_an_exception_and_after_sigterm_resume() -> None:
    class Failing(Module):
        def training_step(self, batch: Tensor) -> Tensor:
            if self.global_step == 5:
                raise MemoryError
            return self.net(batch)

    class Preempted(Module):
        def training_step(self, batch: Tensor) -> Tensor:
            if len(self.net.batches) == 1 + self.global_rank:
                signal.raise_signal(signal.SIGTERM)
            return self.net(batch)

    for module, error in ((Failing(), MemoryError), (Preempted(), SystemExit)):
        saver = OnExceptionCheckpoint(".", error.__name__)
        with pytest.raises(error):
            fit(DILOCO, module, callbacks=[saver], max_epochs=5)
        steps = reference.gather(torch.tensor(module.global_step))
        assert steps == [steps[0]] * 3
        assert fit(DILOCO, resume=saver.ckpt_path, max_epochs=-1, max_steps=24).strategy.gossip.step == 24


def max_time_stops_all_ranks_at_one_step_without_broadcasts() -> None:
    class Late(Module):
        def training_step(self, batch: Tensor) -> Tensor:
            calls.append(broadcast.call_count)
            if self.global_step == 3:
                next(c for c in self.trainer.callbacks if isinstance(c, callbacks.Timer))._offset = 3600
            return self.net(batch)

    calls: list[int] = []
    options = {"callbacks": [], "enable_checkpointing": False, "limit_val_batches": 0, "max_epochs": 50}
    with mock.patch.object(dist, "broadcast_object_list", wraps=dist.broadcast_object_list) as broadcast:
        trainer = fit(DILOCO, Late(), max_time={"hours": 1}, **options)
    assert len(set(calls)) == 1
    assert 3 < trainer.global_step < 20
    assert_same_weights(trainer.model, fit(DILOCO, max_steps=trainer.global_step, **options).model, exact=True)


def average_in_a_list_of_tensors_is_saved_as_its_mean_and_resumes() -> None:
    class Averaging(callbacks.Callback):
        def __init__(self) -> None:
            self.average: Average | None = None

        def on_train_batch_end(self, _: Trainer, module: Module, *__: object) -> None:
            self.average = self.average or Average(module.parameters())
            self.average.step(module.parameters())
            own[:] = [parameters_to_vector(self.average.shadow_params)]

        def state_dict(self) -> dict[str, Any]:
            return self.average.state_dict()

        def load_state_dict(self, state: dict[str, Any]) -> None:
            self.average = Average([])
            self.average.load_state_dict(state)

    def fit_with_average(resume: str | None = None) -> Tensor:
        saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1, enable_version_counter=False)
        fit(DILOCO, resume=resume, callbacks=[Averaging(), saver])
        return own[0]

    own: list[Tensor] = []
    whole = fit_with_average()
    saved = torch.load("saved/epoch=1.ckpt")["callbacks"][Averaging.__qualname__]
    reference.assert_is_mean(saved["shadow_params"], whole)
    assert torch.equal(fit_with_average("saved/epoch=0.ckpt"), whole)


def errors_of_pytorch_may_be_caught_in_the_step_the_optimizer_and_the_strategy() -> None:
    def fail(*_: object) -> None:
        with pytest.raises(torch.linalg.LinAlgError):
            torch.linalg.cholesky(torch.zeros(2, 2))

    class Catching(Module):
        def training_step(self, batch: Tensor) -> Tensor:
            fail()
            return self.net(batch)

        def configure_optimizers(self) -> Any:
            optimizer = super().configure_optimizers()
            optimizer.register_step_post_hook(fail)
            return optimizer

    class CatchingStrategy(gs.strategies.LocalThenGossip):
        def round(self, nodes: Any, mix: Any) -> None:
            super().round(nodes, mix)
            fail()

    caught = fit({"strategy": CatchingStrategy()}, Catching(), max_epochs=1).model
    assert_same_weights(caught, fit({}, max_epochs=1).model, exact=True)


class Pruning(Module):
    """Halves the first layer, prunes a row of it, and resets a buffer. It notes the weights before the next step."""

    def __init__(self) -> None:
        super().__init__()
        self.made: dict[str, Any] = {}
        self.continued: dict[str, Any] = {}

    def list_values(self) -> dict[str, Any]:
        """Tensors would be taken for a moving average."""
        return {name: values.tolist() for name, values in self.net.state_dict().items()}

    def on_validation_epoch_end(self) -> None:
        self.net.layers[0].weight.data.mul_(0.5)[0] = 0
        self.net.layers[2].running_var.fill_(2)
        self.made = self.made or self.list_values()

    def training_step(self, batch: Tensor) -> Tensor:
        if self.made and not self.continued:
            self.continued = self.list_values()
        return self.net(batch)


def changes_in_validation_hooks_stay_and_resume() -> None:
    def fit_pruning(settings: Settings, resume: str | None = None) -> Pruning:
        options = {"save_top_k": -1, "enable_version_counter": False, "save_on_train_epoch_end": settings is DILOCO}
        saver = ModelCheckpoint("saved", "{epoch}", **options)
        return fit(settings, Pruning(), resume, num_sanity_val_steps=0, callbacks=[saver]).model

    for settings in ({"strategy": "DPSGD"}, DILOCO, {"strategy": gs.strategies.FedAvg(4)}):
        module = fit_pruning(settings)
        for name in ("layers.0.weight", "layers.2.running_var", "layers.3.weight"):
            mean = torch.stack(reference.gather(torch.tensor(module.continued[name]))).mean(0)
            torch.testing.assert_close(mean, torch.tensor(module.made[name]))
        assert not any(module.continued["layers.0.weight"][0])
        assert not module.net.layers[0].weight[0].any()
        assert_same_weights(fit_pruning(settings, "saved/epoch=0.ckpt"), module, exact=True)


def weights_that_validation_moves_back_change_nothing() -> None:
    class Moving(Module):
        def on_validation_start(self) -> None:
            self.net.layers[0].weight.data.mul_(3)

        def on_validation_epoch_end(self) -> None:
            self.net.layers[0].weight.data.div_(3)

    assert_same_weights(fit(DILOCO, Moving()).model, fit(DILOCO).model)


class Unfreezing(Module):
    """Trains its first layer from the second epoch on. It notes its weights before and after that change."""

    def __init__(self, *, replaces_optimizer: bool = False) -> None:
        super().__init__()
        self.replaces_optimizer = replaces_optimizer
        self.net.layers[0].requires_grad_(False)
        self.rows: list[list[float]] = []

    def on_train_epoch_start(self) -> None:
        if self.current_epoch >= 1:
            self.net.layers[0].requires_grad_(True)
        if self.current_epoch == 1:
            self.rows = [flatten(self).tolist()]
            if self.replaces_optimizer:
                self.trainer.strategy.setup_optimizers(self.trainer)

    def training_step(self, batch: Tensor) -> Tensor:
        if len(self.rows) == 1:
            self.rows.append(flatten(self).tolist())
        return self.net(batch)


def unfreezing_and_new_optimizers_continue_from_the_mean_and_resume() -> None:
    diloco = {"strategy": gs.strategies.DiLoCo(4)}  # an epoch ends within a round
    for replaces in (False, True):
        trainer = fit(diloco, Unfreezing(replaces_optimizer=replaces), max_epochs=3)
        module = trainer.model
        before, after = torch.tensor(module.rows)
        reference.assert_is_mean([after], before)
        assert trainer.strategy.gossip.step == 18
        assert not torch.equal(module.net.layers[0].weight, Net().layers[0].weight)
        reference.assert_same_on_all_ranks(module)
        resumed = fit(diloco, Unfreezing(replaces_optimizer=replaces), "saved/epoch=1.ckpt", max_epochs=3).model
        assert_same_weights(resumed, module, exact=True)


def one_process_follows_hooks_like_plain_lightning() -> None:
    for make in (Pruning, Unfreezing, partial(Unfreezing, replaces_optimizer=True)):
        plain = Trainer(accelerator="cpu", max_epochs=2, accumulate_grad_batches=2, barebones=True)
        plain.fit(expected := make(), DataLoader(SAMPLES, batch_size=4), DataLoader(range(3)))
        trained = fit(GOSSIP, make(), use_distributed_sampler=False, num_sanity_val_steps=0).model
        assert_same_weights(trained, expected, exact=True)


def settings_and_the_other_package_are_explained() -> None:
    import pytorch_lightning

    assert inspect.signature(GossipStrategy).parameters["topology"].default == "ring"  # for LightningCLI
    with pytest.raises(ValueError, match=r"needs `import lightning\.pytorch` instead"):
        pytorch_lightning.Trainer(strategy=GossipStrategy())


def make_fabric(settings: Settings, **options: Any) -> Fabric:
    strategy = "ddp" if settings is None else FabricGossipStrategy(**settings)
    fabric = Fabric(accelerator="cpu", devices=count_ranks(), strategy=strategy, **options)
    fabric.launch()
    return fabric


def train_with_fabric(settings: Settings, resume: str | None = None, *, scales: bool = False, **options: Any) -> Net:
    """Trains for two epochs, and saves after each."""
    plugins = [FabricMixedPrecision("16-mixed", "cpu", reference.make_scaler())] if scales else None
    fabric = make_fabric(settings, plugins=plugins, **options)
    net = Net(overflows=scales and resume is None)
    model, optimizer = fabric.setup(net, reference.make_optimizer(net))
    loader = fabric.setup_dataloaders(DataLoader(SAMPLES, batch_size=4))
    state = {"model": model, "optimizer": optimizer, "epochs": 0}
    if resume:
        assert fabric.load(resume, state) == {}
    while state["epochs"] < 2:
        for index, batch in enumerate(loader):
            with fabric.no_backward_sync(model, enabled=index % 2 == 0):
                fabric.backward(model(batch) / 2)
            if index % 2:
                optimizer.step()
                optimizer.zero_grad()
        state["epochs"] += 1
        fabric.save(f"{state['epochs']}.ckpt", state)
    if settings is not None:
        fabric.strategy.gossip.close(mean=True)
    return net


def fabric_all_reduce_equals_ddp() -> None:
    torch.testing.assert_close(flatten(train_with_fabric(ALL_REDUCE)), flatten(train_with_fabric(None)))


def fabric_gossip_equals_a_plain_loop_and_saves_the_mean() -> None:
    net = train_with_fabric(GOSSIP)
    means = replay(net)
    assert_same_weights(net, means[7])
    torch.testing.assert_close(torch.load("1.ckpt")["model"], means[3].state_dict())
    reference.assert_same_on_all_ranks(net)


def fabric_diloco_resumes_within_a_round() -> None:
    whole = train_with_fabric(DILOCO, scales=True)
    resumed = train_with_fabric(DILOCO, "1.ckpt", scales=True)
    assert len(resumed.batches) == 8
    assert_same_weights(resumed, whole, exact=True)


def fabric_resumes_in_other_orders_of_calls() -> None:
    train_with_fabric(DILOCO)
    fabric = make_fabric(DILOCO)
    net = Net()
    optimizer = reference.make_optimizer(net)
    fabric.load("1.ckpt", {"model": net, "optimizer": optimizer})
    fabric.setup_module(net)
    fabric.setup_module(Net().requires_grad_(False))
    fabric.setup_optimizers(optimizer)
    with fabric.strategy.gossip as gossip:
        assert gossip.step == 4
        with pytest.warns(gs.ExperimentWarning, match="states of 1.ckpt are not restored"):
            fabric.load("1.ckpt")


def fabric_clips_a_container_in_float16_and_warns_about_own_weights() -> None:
    fabric = make_fabric(GOSSIP, plugins=[FabricMixedPrecision("16-mixed", "cpu", reference.make_scaler())])
    net = Net()
    models, optimizer = fabric.setup(torch.nn.ModuleDict({"net": net}), reference.make_optimizer(net))
    for batch in SAMPLES[fabric.global_rank :: 3].split(8):
        fabric.backward(models.net(batch))
        fabric.clip_gradients(models, optimizer, max_norm=0.5)
        optimizer.step()
        optimizer.zero_grad()
    with pytest.warns(gs.ExperimentWarning, match="weights are those of one node"):
        fabric.save("own.ckpt", {"model": models.state_dict()})
    fabric.strategy.gossip.close(mean=True)
    assert_same_weights(net, replay(net, accumulation=1, autocast=torch.float16, scales=True, clip=0.5)[-1])


def fabric_finds_an_average_in_the_state() -> None:
    def start() -> tuple[Fabric, dict[str, Any]]:
        fabric = make_fabric(DILOCO)
        net = Net()
        model, optimizer = fabric.setup(net, reference.make_optimizer(net))
        return fabric, {"model": model, "optimizer": optimizer, "average": Average(net.parameters())}

    fabric, state = start()
    fabric.backward(state["model"](SAMPLES[fabric.global_rank :: 3]))
    state["optimizer"].step()
    state["average"].step(state["model"].parameters())
    own = parameters_to_vector(state["average"].shadow_params)
    fabric.save("last.ckpt", state)
    fabric.strategy.gossip.close()
    reference.assert_is_mean(torch.load("last.ckpt")["average"]["shadow_params"], own)
    fabric, state = start()
    fabric.load("last.ckpt", state)
    fabric.strategy.gossip.close(mean=False)
    assert torch.equal(parameters_to_vector(state["average"].shadow_params), own)


def synchronized_batch_norm_warns() -> None:
    net = torch.nn.SyncBatchNorm.convert_sync_batchnorm(Net())
    fabric = make_fabric(GOSSIP)
    with pytest.warns(gs.ExperimentWarning, match="SyncBatchNorm: all ranks wait"):
        fabric.setup(net, reference.make_optimizer(net))
    fabric.strategy.gossip.close()


def one_process_equals_plain_lightning() -> None:
    assert_same_weights(fit(GOSSIP | {"process_group_backend": "gloo"}).model, fit(None).model, exact=True)
    assert_same_weights(train_with_fabric(GOSSIP), train_with_fabric(None), exact=True)


def fabric_refuses_models_that_would_train_alone() -> None:
    fabric = make_fabric(GOSSIP)
    with pytest.raises(gs.ConfigError, match="no model is waiting for one"):
        fabric.setup_optimizers(reference.make_optimizer(Net()))
    model = fabric.setup(Net())
    with pytest.raises(gs.ConfigError, match="each rank would train alone"):
        fabric.backward(model(SAMPLES))
    fabric.setup_optimizers(reference.make_optimizer(model))
    with pytest.raises(gs.ConfigError, match="already started with another one"):
        fabric.setup(second := Net(), reference.make_optimizer(second))


def nodes_of_two_ranks_equal_a_plain_loop_and_resume() -> None:
    pairs = reference.pair_ranks()
    for net in (fit(pairs).model.net, train_with_fabric(pairs)):
        torch.testing.assert_close(flatten(net), reference.replay_in_pairs(net))
    with pytest.raises(gs.ConfigError, match="DDP within a node averages only"):
        fit(pairs, Unfreezing())
    assert_same_weights(fit(DILOCO | pairs).model, fit(DILOCO | pairs, resume="saved/epoch=0.ckpt").model, exact=True)


ON_TWO_RANKS = [
    errors_of_pytorch_may_be_caught_in_the_step_the_optimizer_and_the_strategy,
    changes_in_validation_hooks_stay_and_resume,
    weights_that_validation_moves_back_change_nothing,
    unfreezing_and_new_optimizers_continue_from_the_mean_and_resume,
]
ON_THREE_RANKS = [
    all_reduce_equals_ddp,
    gossip_equals_a_plain_loop_and_validates_and_saves_the_mean,
    strategy_that_mixes_first_equals_its_own_loop,
    mixed_precision_equals_a_plain_loop,
    diloco_resumes_within_a_round,
    checkpoint_after_fit_resumes_and_needs_every_state,
    two_optimizers_equal_ddp_and_a_plain_loop_and_resume,
    early_stopping_keeps_the_best_and_the_last_checkpoint,
    link_to_the_last_checkpoint_resumes,
    moving_average_of_a_callback_is_saved_as_its_mean_and_resumes,
    checkpoints_after_an_exception_and_after_sigterm_resume,
    max_time_stops_all_ranks_at_one_step_without_broadcasts,
    average_in_a_list_of_tensors_is_saved_as_its_mean_and_resumes,
    fabric_finds_an_average_in_the_state,
    fabric_all_reduce_equals_ddp,
    fabric_gossip_equals_a_plain_loop_and_saves_the_mean,
    fabric_diloco_resumes_within_a_round,
    fabric_resumes_in_other_orders_of_calls,
    fabric_clips_a_container_in_float16_and_warns_about_own_weights,
    synchronized_batch_norm_warns,
]
ON_FOUR_RANKS = [nodes_of_two_ranks_equal_a_plain_loop_and_resume]
IN_ONE_PROCESS = [
    one_process_equals_plain_lightning,
    one_process_follows_hooks_like_plain_lightning,
    fabric_refuses_models_that_would_train_alone,
    settings_and_the_other_package_are_explained,
]
