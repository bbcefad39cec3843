"""Joins the ranks of a run in a torch.distributed process group, and reports their failures to torchrun."""

from __future__ import annotations

import json
import os
import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import ProcessGroup as TorchGroup
from torch.distributed.distributed_c10d import Store
from torch.distributed.rendezvous import rendezvous

from gossipsim.world.failure import FailureBoard
from gossipsim.world.gpus import select_gpu
from gossipsim.world.group_transport import GroupTransport, connect_gloo, run_collective
from gossipsim.world.job_store import choose_startup_timeout, open_job_store, watch_progress
from gossipsim.world.loopback import explain_loopback
from gossipsim.world.transport import DEFAULT_TIMEOUT, PeerLost, read_requested_transport, read_timeout

created_groups: weakref.WeakSet[TorchGroup] = weakref.WeakSet()
"""The groups of :func:`create_torch_group`. Their timeout is not a choice of the script."""


@contextmanager
def hide_process_group() -> Iterator[None]:
    """A context that hides the process group from other libraries: torchmetrics would wait for all ranks."""
    original = dist.is_initialized
    dist.is_initialized = lambda: False
    try:
        yield
    finally:
        dist.is_initialized = original


def is_gloo_forced(store: Store, rank: int, size: int) -> bool:
    """Whether any rank has GOSSIPSIM_TRANSPORT=gloo. A user may set it on only one machine. Collective."""
    store.set(f"transport/{rank}", read_requested_transport() or "default")
    return b"gloo" in [store.get(f"transport/{other}") for other in range(size)]


def _has_gpu_per_rank(store: Store, rank: int, size: int, gpu: torch.device) -> bool:
    """Whether no two ranks share a GPU, which NCCL refuses. Collective."""
    store.set(f"gpu/{rank}", str(torch.cuda.get_device_properties(gpu).uuid))  # an index depends on the machine
    return len({store.get(f"gpu/{other}") for other in range(size)}) == size


def create_torch_group(
    store: Store, rank: int, size: int, device: torch.device, *, as_default: bool
) -> tuple[TorchGroup, bool]:
    """A new group of all ranks in torch.distributed, and whether it has NCCL besides gloo. Collective."""
    uses_nccl = False
    if device.type == "cuda" and not is_gloo_forced(store, rank, size):
        uses_nccl = _has_gpu_per_rank(store, rank, size, device)
    timeout = read_timeout()
    if not uses_nccl:  # only the script's collectives use the group, and no progress can extend their deadline
        timeout = max(timeout, DEFAULT_TIMEOUT)
    patience = timedelta(seconds=timeout)
    backend, gpu = ("cpu:gloo,cuda:nccl", device) if uses_nccl else ("gloo", None)
    group: object
    with explain_loopback(store):
        if as_default:
            excepthook = sys.excepthook  # torch wraps it for every new default group
            dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=patience, device_id=gpu)
            sys.excepthook = excepthook
            group = dist.group.WORLD
        else:
            group = dist.new_group(backend=backend, timeout=patience, device_id=gpu)
    assert isinstance(group, TorchGroup)
    created_groups.add(group)
    return group, uses_nccl


class ProcessGroup(GroupTransport):
    """A torch.distributed process group: gloo for CPU tensors, NCCL for rows on GPUs.

    If ranks share a GPU, or with GOSSIPSIM_TRANSPORT=gloo, rows travel through the CPU.

    Its messages on the CPU have connections of their own, so the script's backend, timeout and messages do not matter.
    Unless a script under torchrun has initialized the default group, it provides that for callbacks until it is closed.

    Args:
        rank: Rank of this process.
        size: Number of processes.
        init_method: `file://...` for local ranks, `env://` under torchrun.
        device: Device of the rows. "cuda" uses the GPU with the index `local_rank`.
        local_rank: Rank of this process on its machine.

    Attributes:
        failures: The failures that the ranks of this group have posted.
        shares_gpus: Whether some ranks have the same GPU.
    """

    def __init__(self, rank: int, size: int, init_method: str, *, device: str = "cpu", local_rank: int = 0) -> None:
        selected = select_gpu(device, local_rank)
        timeout = read_timeout()
        if init_method == "env://":
            store = open_job_store(rank, size).meet()
        else:
            store, _, _ = next(rendezvous(init_method, rank, size, timeout=choose_startup_timeout(timeout)))
        self.failures = FailureBoard(store, size)
        is_default = init_method != "env://" or not dist.is_initialized()
        if not is_default and (dist.get_rank(), dist.get_world_size()) != (rank, size):
            raise ValueError("the script's process group must have the ranks of torchrun: RANK and WORLD_SIZE")
        group = None
        uses_nccl = False
        if is_default or selected.type == "cuda":
            group, uses_nccl = create_torch_group(store, rank, size, selected, as_default=is_default)
        # torch keeps the group until it is destroyed. Channels copy this attribute, and must not keep it any longer.
        self._group = None if group is None else weakref.ref(group)
        self.shares_gpus = selected.type == "cuda" and not _has_gpu_per_rank(store, rank, size, selected)
        with explain_loopback(store):
            gloo = connect_gloo(store, rank, size, timedelta(seconds=timeout))
        nccl = group if uses_nccl else None
        super().__init__(gloo, rank, size, selected, watch_progress(store, timeout, rank, range(size)), nccl=nccl)

    def close(self) -> None:
        # Unlike the barrier, this waits for as long as rank 0 works on the report.
        self.gather(torch.zeros(1, device="cpu"))
        self.watch.close()  # the store may end with rank 0
        # Without a barrier, 1 in 8 runs aborted at exit.
        if (group := self._group) is None:
            run_collective(self._gloo.wait_at_barrier)
        else:
            run_collective(lambda: dist.barrier(group()))
        self.release()

    def release(self) -> None:
        super().release()
        if self._group is not None:
            dist.destroy_process_group(self._group())


def report_to_torchrun(error: BaseException) -> None:
    """Reports an exception to the torchrun agent as the cause of a failure."""
    from torch.distributed.elastic.multiprocessing.errors import get_error_handler

    get_error_handler().record_exception(error)


def shares_torchrun_agent(rank: int) -> bool:
    """Whether a rank was started by the same torchrun as this one, which ends all its ranks if one fails."""
    first = int(os.environ["RANK"]) - int(os.environ["LOCAL_RANK"])
    return first <= rank < first + int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def has_reported_to_torchrun(rank: int) -> bool:
    """Whether another rank of this machine has reported an exception other than the loss of a peer."""
    error_file = Path(os.environ.get("TORCHELASTIC_ERROR_FILE", "missing/0/error.json"))  # .../<local rank>/error.json
    local_rank = rank - int(os.environ["RANK"]) + int(os.environ["LOCAL_RANK"])
    try:
        report_file = error_file.parents[1] / str(local_rank) / error_file.name
        message = json.loads(report_file.read_text())["message"]["message"]
    except OSError, ValueError, LookupError, TypeError:
        return False
    return not str(message).startswith(PeerLost.__name__)
