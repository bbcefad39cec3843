"""A job for each entrance that saves on a signal, and resumes from its checkpoint if there is one.

    python preempted_job.py ENTRANCE STRATEGY

All read real batches through loader workers. Those with one node per rank accumulate two batches per step, decay their
learning rate, and keep a moving average in a list of tensors. Each rank lists its steps in `steps_RANK`.
The workers start in Python's default way, unless the environment variable `JOB_START_METHOD` names another.
"""

from __future__ import annotations

import gc
import itertools
import multiprocessing
import os
import sys
import time
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import accelerate
import lightning
import torch
import transformers
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gossipsim as gs
from gossipsim.integrations.accelerate import prepare
from gossipsim.integrations.lightning import FabricGossipStrategy, GossipStrategy
from gossipsim.integrations.transformers import GossipTrainer
from tests.integrations.own_loop.loops import Average
from tests.integrations.reference import SAMPLES, Net, flatten, make_optimizer

STRATEGIES = {"DiLoCo": gs.strategies.DiLoCo(5), "GradientTracking": gs.strategies.GradientTracking()}

RANKS = 2
EPOCH_BATCHES = 12
EPOCHS = 5
STEPS = EPOCHS * EPOCH_BATCHES // 2

LAST_SIGNAL_STEP = 14
"""A job that finds the file `expects_signal` waits at this step until the file is gone, so it cannot end too early."""


def get_rank() -> int:
    return int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", "0")))


def note_step(step: int) -> None:
    with open(f"steps_{get_rank()}", "a") as file:
        file.write(f"{step}\n")
    while step >= LAST_SIGNAL_STEP and os.path.exists("expects_signal"):
        time.sleep(0.01)


def save_result(*weights: Tensor) -> None:
    if get_rank() == 0:
        torch.save(torch.cat([values.detach().flatten() for values in weights]), "result.pt")


def make_loader(samples: Any) -> DataLoader[Any]:
    return DataLoader(samples, batch_size=4, num_workers=1)


def list_remaining_batches(loader: Iterable[Tensor], step: int) -> Iterator[Tensor]:
    epochs = itertools.chain.from_iterable(itertools.repeat(loader, EPOCHS - 2 * step // EPOCH_BATCHES))
    return itertools.islice(epochs, 2 * step % EPOCH_BATCHES, None)


def train_until_stopped(
    gossip: gs.Decentralized, model: nn.Module, optimizer: Any, loader: Iterable[Tensor], average: Average
) -> bool:
    """Returns whether a signal has stopped it."""
    for index, batch in enumerate(list_remaining_batches(loader, gossip.step)):
        model(batch).backward()
        if index % 2:
            optimizer.param_groups[0]["lr"] = 0.02 * 0.95**gossip.step
            optimizer.step()
            optimizer.zero_grad()
            average.step(model.parameters())
        if gossip.should_stop():
            return True
        if index % 2:
            note_step(gossip.step)
    gossip.close(mean=True)
    save_result(flatten(model), *average.shadow_params)
    return False


def run_own_loop(strategy: Any) -> None:
    net = Net()
    optimizer = make_optimizer(net)
    average = Average(net.parameters())
    with gs.Decentralized(net, optimizer, strategy) as gossip:
        gossip.track(average)
        path = Path(f"node_{gossip.rank}.pt")
        if path.exists():
            gossip.load_state_dict(torch.load(path))
        if train_until_stopped(gossip, net, optimizer, make_loader(SAMPLES[gossip.rank :: RANKS]), average):
            torch.save(gossip.state_dict(), path)


def run_accelerate(strategy: Any) -> None:
    accelerator = accelerate.Accelerator(cpu=True)
    net = Net()
    average = Average(net.parameters())
    gossip, model, optimizer, loader = prepare(
        accelerator, net, make_optimizer(net), make_loader(SAMPLES), strategy=strategy
    )
    accelerator.register_for_checkpointing(average)
    if os.path.exists("state"):
        accelerator.load_state("state")
    if train_until_stopped(gossip, model, optimizer, loader, average):
        accelerator.save_state("state")
        accelerator.end_training()


def run_fabric(strategy: Any) -> None:
    fabric = lightning.Fabric(accelerator="cpu", devices=RANKS, strategy=FabricGossipStrategy(strategy=strategy))
    fabric.launch()
    net = Net()
    model, optimizer = fabric.setup(net, make_optimizer(net))
    loader = fabric.setup_dataloaders(make_loader(SAMPLES))
    state = {"model": model, "optimizer": optimizer, "average": Average(net.parameters())}
    with fabric.strategy.gossip as gossip:
        gossip.track(state["average"])
        if os.path.exists("last.ckpt"):
            fabric.load("last.ckpt", state)
        if train_until_stopped(gossip, net, optimizer, loader, state["average"]):
            fabric.save("last.ckpt", state)


class TrainerNet(Net):
    def forward(self, samples: Tensor) -> dict[str, Tensor]:
        return {"loss": super().forward(samples)}


class Averaging(transformers.TrainerCallback):
    def on_train_begin(self, *_: object, model: nn.Module, **__: object) -> None:
        self.average = Average(model.parameters(), warms_up=False)

    def on_step_end(self, _: object, state: Any, *__: object, model: nn.Module, **___: object) -> None:
        self.average.step(model.parameters())
        note_step(state.global_step)


def run_trainer(strategy: Any) -> None:
    options = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "dataloader_num_workers": 1}
    options |= {"use_cpu": True, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    arguments = transformers.TrainingArguments("out", max_steps=STEPS, enable_jit_checkpoint=True, **options)
    net = TrainerNet()
    averaging = Averaging()
    parts = {"train_dataset": [{"samples": sample} for sample in SAMPLES], "optimizers": (make_optimizer(net), None)}
    trainer = GossipTrainer(net, arguments, **parts, callbacks=[averaging], gossip={"strategy": strategy})
    (manager,) = (other.jit_manager for other in trainer.callback_handler.callbacks if hasattr(other, "jit_manager"))
    manager.kill_wait = 0  # the job would end within its 3 s
    trainer.train(bool(list(Path("out").glob("checkpoint-*"))))
    if trainer.state.global_step == STEPS:
        save_result(flatten(net), *averaging.average.shadow_params)


class ResumableLoader:
    """Lightning resumes within an epoch only if the loader has a state."""

    def __init__(self, samples: Tensor) -> None:
        self.loader = make_loader(samples)
        self.position = 0

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Tensor]:
        batches = itertools.islice(self.loader, self.position, None)
        return map(self._count, batches)

    def _count(self, batch: Tensor) -> Tensor:
        self.position = (self.position + 1) % len(self)
        return batch

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = Net()
        self.average = Average(self.net.parameters(), warms_up=False)

    def training_step(self, batch: Tensor) -> Tensor:
        return self.net(batch)

    def on_train_batch_end(self, _: object, __: object, index: int) -> None:
        if index % 2:
            self.average.step(self.net.parameters())
            note_step(self.global_step)

    def validation_step(self, batch: Tensor) -> None:
        self.log("loss", self.net(batch), batch_size=4, sync_dist=True)

    def train_dataloader(self) -> ResumableLoader:
        return ResumableLoader(SAMPLES[self.global_rank :: RANKS])

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(SAMPLES[:24], batch_size=4)

    def configure_optimizers(self) -> Any:
        optimizer = make_optimizer(self)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]


def make_lightning_trainer(strategy: Any, **changes: Any) -> lightning.Trainer:
    options = {"accelerator": "cpu", "devices": RANKS, "max_epochs": EPOCHS, "accumulate_grad_batches": 2}
    options |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    options |= {"check_val_every_n_epoch": 2}
    return lightning.Trainer(strategy=GossipStrategy(strategy=strategy), **options | changes)


def run_lightning(strategy: Any) -> None:
    """Under Slurm, Lightning saves and finds the checkpoint of a requeued job itself."""
    module = Module()
    callbacks = [] if os.path.exists("requeues") else [OnExceptionCheckpoint(".", "last")]
    checkpoint = "last.ckpt" if os.path.exists("last.ckpt") else None
    make_lightning_trainer(strategy, callbacks=callbacks).fit(module, ckpt_path=checkpoint)
    save_result(flatten(module), *module.average.shadow_params)


def note_run(run: Any) -> None:
    note_step(run.step)
    time.sleep(0.02)  # the run looks for a stop request five times per second


def run_train(strategy: Any, processes: int | None = None) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
    loader = make_loader([(sample[:4], sample[4:]) for sample in SAMPLES])
    options = {"loss": nn.MSELoss(), "nodes": 4, "steps": 2 * STEPS, "engine": "loop", "callbacks": [note_run]}
    options |= {} if processes is None else {"processes": processes}
    results = gs.train(model, loader, strategy=strategy, resume=True, **options)
    if get_rank() == 0:
        save_result(flatten(results.runs[0].model()))


ENTRANCES = {
    "own_loop": run_own_loop,
    "accelerate": run_accelerate,
    "fabric": run_fabric,
    "trainer": run_trainer,
    "lightning": run_lightning,
    "train_on_ranks": run_train,
    "train": lambda strategy: run_train(strategy, processes=1),
    "train_with_forks": lambda strategy: run_train(strategy, processes=2),
}

if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ.get("JOB_START_METHOD"), force=True)
    gc.freeze()  # Accelerate collects garbage in every training, which would visit and copy all imported objects
    warnings.filterwarnings("error", "the state's|rank . calls|a signal to", gs.ExperimentWarning)
    ENTRANCES[sys.argv[1]](STRATEGIES[sys.argv[2]])
