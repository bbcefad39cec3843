"""The device of each rank of a torchrun job. If a machine has too few GPUs, its ranks share them."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from gossipsim.utils.launchers import is_under_torchrun, read_count
from gossipsim.utils.spelling import spell_option
from gossipsim.world.gpus import count_gpus, is_gpu, resolve_device
from gossipsim.world.timeout import name_ranks

_pinned_gpu: str | None = None


def count_local_ranks() -> int:
    """The ranks that torchrun has started on this machine; 1 without torchrun."""
    return max(1, read_count("LOCAL_WORLD_SIZE")) if is_under_torchrun() else 1


def pin_gpu(device: str | None) -> None:
    """Makes "cuda" mean a GPU such as "cuda:1" for this rank. None: the GPU follows from the local rank."""
    global _pinned_gpu  # noqa: PLW0603  it belongs to the process, since the runs of all ranks must be equal
    _pinned_gpu = device


def choose_rank_device(requested: str) -> str:
    """The device of this process. Under torchrun, a GPU has its index."""
    device = resolve_device(requested)
    if device != "cuda" or not is_under_torchrun():
        return device
    return _pinned_gpu or f"cuda:{read_count('LOCAL_RANK') % max(1, count_gpus())}"


def find_missing_gpu(device: str) -> str | None:
    """Why this rank cannot have a result of :func:`choose_rank_device`, with the remedy; None if it can."""
    if not is_gpu(device):
        return None
    available = count_gpus()
    if available == 0:
        return f"no GPU found on this machine; use {spell_option('device', 'cpu')}"
    if torch.device(device).index >= available:
        remedy = f"with {spell_option('device', 'cuda')}, the ranks share its GPUs"
        return f"there is no {device} on this machine, whose last GPU is cuda:{available - 1}; {remedy}"
    return None


def find_mixed_devices(requested: Sequence[str]) -> str | None:
    """Why this rank cannot train runs with all of these devices, with the remedy; None if they are the same one."""
    devices = dict.fromkeys(map(choose_rank_device, requested))
    if len(devices) == 1:
        return None
    return (
        f"the cells need {' and '.join(devices)}, but under torchrun a rank has one device for all cells; "
        "run one experiment per device, or start without torchrun"
    )


def require_matching_devices(devices: Sequence[str], problems: Sequence[str | None]) -> None:
    """Raises ValueError unless all ranks have their devices, and all or none of these are GPUs."""
    for rank, problem in enumerate(problems):
        if problem is not None:
            raise ValueError(f"device of rank {rank}: {problem}")
    on_cpu = [rank for rank, device in enumerate(devices) if not is_gpu(device)]
    if 0 < len(on_cpu) < len(devices):
        raise ValueError(
            f"device: {name_ranks(on_cpu)} would train on the CPU, and the rest on GPUs; "
            f"use {spell_option('device', 'cpu')} on all ranks, or only machines with a GPU"
        )


def measure_gpu_share(device: torch.device) -> int:
    """This process's share of a GPU's memory, in bytes. The free memory would make last bits depend on the load."""
    _, total_bytes = torch.cuda.mem_get_info(device)
    return total_bytes // math.ceil(count_local_ranks() / max(1, torch.cuda.device_count()))
