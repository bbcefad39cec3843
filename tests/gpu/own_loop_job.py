"""A user's training loop on a pretended GPU and on the CPU. As a script for torchrun, its argument names the group."""

from __future__ import annotations

import io
import os
import sys
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

import gossipsim as gs
from gossipsim.compression import QSGD, TopK
from tests.gpu.pretended import default_gpu, driver, gpus

STEPS, SAVED_STEP = 6, 3
SGD = partial(torch.optim.SGD, momentum=0.5)
CASES = {
    "gossip": {},
    "Adam": {"make_optimizer": torch.optim.Adam},
    "D-PSGD": {"strategy": gs.strategies.LocalAndGossip()},
    "all-reduce": {"strategy": gs.strategies.AllReduce()},
    "gradient tracking": {"strategy": gs.strategies.GradientTracking()},
    "learning rates": {"strategy": gs.strategies.QGDSGDm(), "make_optimizer": torch.optim.SGD},
    "local steps": {"strategy": gs.strategies.DiLoCo(local_steps=2)},
    "outer optimizer": {
        "strategy": gs.strategies.DiLoCo(2, outer_optimizer=lambda model: torch.optim.Adam(model.parameters()))
    },
    "CHOCO": {"strategy": gs.strategies.CHOCO(compressor=TopK(fraction=0.3), gamma=0.2)},
    "quantization": {"compression": QSGD(levels=4)},
}


class Outcome(NamedTuple):
    """The result of a loop.

    Attributes:
        own, mean: The final parameters and buffers of this node and of the averaged model, as vectors on the CPU.
        waits, nccl_calls: The waits for the GPU and the operations of NCCL in the last two steps.
        saved: The file of the state after SAVED_STEP steps.
    """

    own: torch.Tensor
    mean: torch.Tensor
    waits: list[str]
    nccl_calls: list[str]
    saved: bytes


def flatten_model(model: nn.Module, device: torch.device) -> torch.Tensor:
    assert {values.device for values in model.state_dict().values()} == {device}
    return torch.cat([values.cpu().flatten().float() for values in model.state_dict().values()])


def train(
    device: torch.device,
    saved: bytes | None = None,
    make_optimizer: Any = SGD,
    context: Any = nullcontext,
    **settings: Any,
) -> Outcome:
    """Trains a model with BatchNorm, from the start or from a saved state."""
    torch.manual_seed(int(os.environ.get("RANK", "0")))
    model = nn.Sequential(nn.Linear(5, 4, bias=False), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2)).to(device)
    inputs, targets = torch.randn(STEPS, 8, 5).to(device), torch.randn(STEPS, 8, 2).to(device)
    optimizer, file = make_optimizer(model.parameters(), lr=0.1), io.BytesIO()
    with context(), gs.Decentralized(model, optimizer, **settings) as gossip:
        if saved is not None:
            gossip.load_state_dict(torch.load(io.BytesIO(saved), map_location="cpu"))
        for step in range(gossip.step, STEPS):
            if step == STEPS - 2:
                driver.waits.clear()
                driver.nccl_calls.clear()
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs[step]), targets[step]).backward()
            optimizer.step()
            if gossip.step == SAVED_STEP:
                save_state(gossip.state_dict(), file)
        waits, nccl_calls = list(driver.waits), list(driver.nccl_calls)
        with gossip.mean_model():
            mean = flatten_model(model, device)
    return Outcome(flatten_model(model, device), mean, waits, nccl_calls, file.getvalue())


def save_state(state: dict[str, Any], file: io.BytesIO) -> None:
    """Saves the values of the tensors, without their marks of a pretended GPU."""
    with torch._C.DisableTorchFunction():
        torch.save(state, file)


def compare_devices(case: str, gpu: torch.device, group: Any = None) -> Outcome:
    """Checks that the GPU has the results of the CPU, even after resuming. Returns its outcome."""
    settings = CASES[case] | {"group": group}
    outcome, expected = train(gpu, **settings), train(torch.device("cpu"), **settings)
    torch.testing.assert_close(outcome[:2], expected[:2], msg=lambda text: f"{case}: {text}")
    resumed = train(gpu, outcome.saved, **settings)
    assert torch.equal(resumed.own, outcome.own), case
    return outcome


def swap_on_gpu(gpu: torch.device, group: Any) -> dict[str, Any]:
    """A run that does not wait. Its results depend on timing, so they cannot be compared with the CPU."""
    return train(gpu, strategy=gs.strategies.GradientTracking(), max_age=2, group=group)._asdict()


def train_with_default_gpu(gpu: torch.device, group: Any) -> None:
    """`torch.set_default_device` changes no result, and puts no message of gloo on the GPU."""
    expected = train(gpu, group=group)
    with torch.cuda.device(gpu):
        outcome = train(gpu, expected.saved, context=default_gpu, group=group)
        train(gpu, context=default_gpu, group=group, max_age=2)
    assert torch.equal(outcome.mean, expected.mean)


def reduce_within_a_round(gpu: torch.device) -> None:
    """D-PSGD has sent the row of rank 0 alone when the script calls a collective of its own."""
    model = nn.Linear(2, 1).to(gpu)
    optimizer = SGD(model.parameters(), lr=0.1)
    with gs.Decentralized(model, optimizer, gs.strategies.DPSGD()) as gossip:
        if gossip.rank == 0:
            model(torch.ones(2).to(gpu))
        dist.all_reduce(total := torch.ones(1).to(gpu))
        assert total.item() == gossip.nodes
        model(torch.ones(2).to(gpu)).sum().backward()
        optimizer.step()


def list_cases(group_kind: str) -> list[str]:
    """All cases through NCCL, and each kind of message through gloo. The others differ only in their groups."""
    if group_kind == "nccl":
        return list(CASES)
    if group_kind == "gloo":
        return ["gossip", "all-reduce", "local steps", "CHOCO"]
    return ["gossip", "all-reduce"] if group_kind == "subgroup" else ["gossip"]


def run_rank(group_kind: str) -> None:
    rank = int(os.environ["RANK"])
    if group_kind == "forced gloo" and rank == 1:  # the other ranks follow
        os.environ["GOSSIPSIM_TRANSPORT"] = "gloo"
    with gpus(int(os.environ["WORLD_SIZE"])):
        gpu = torch.device("cuda", 0 if group_kind == "one GPU" else rank)  # like DDP, it needs no `set_device`
        if group_kind not in ("none", "one GPU"):
            dist.init_process_group("gloo" if group_kind == "gloo" else "nccl")
        group = dist.new_group([1, 2]) if group_kind == "subgroup" else None
        if group_kind != "subgroup" or rank > 0:
            outcomes = {case: compare_devices(case, gpu, group)._asdict() for case in list_cases(group_kind)}
            torch.save(outcomes | {"swaps": swap_on_gpu(gpu, group)}, f"rank{rank}.pt")
            train_with_default_gpu(gpu, group)
        if group_kind == "nccl":
            reduce_within_a_round(gpu)
        dist.barrier()


if __name__ == "__main__":
    run_rank(sys.argv[1])
