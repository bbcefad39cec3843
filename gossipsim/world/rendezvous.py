"""How ranks connect to each other: through shared memory on one machine, by a process group between machines.

Rendezvous           for ranks forked by the launcher
join_torchrun        for ranks started by torchrun, on one machine or several
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import torch
from torch.nn.parameter import UninitializedBuffer, UninitializedParameter

from gossipsim.utils.launchers import find_launcher, is_under_torchrun
from gossipsim.utils.memory_files import create_memory_file
from gossipsim.utils.processes import BOOT_ID_FILE
from gossipsim.utils.trees import view_bytes
from gossipsim.world.failure import FailureBoard
from gossipsim.world.gpus import select_gpu, uses_cuda
from gossipsim.world.job_store import gather_from_job
from gossipsim.world.process_group import ProcessGroup
from gossipsim.world.processes import supervised_by_parent
from gossipsim.world.rank_devices import (
    choose_rank_device,
    find_missing_gpu,
    find_mixed_devices,
    require_matching_devices,
)
from gossipsim.world.shared_memory import SharedMemory, SharedMemoryTransport
from gossipsim.world.timeout import ProgressWatch
from gossipsim.world.transport import (
    JointTransfer,
    Loan,
    Messages,
    SingleProcessTransport,
    Transfer,
    Transport,
    read_requested_transport,
    read_timeout,
)

NETWORK_FIRST_SECONDS = 3.0
"""In a stuck job, a rank that waits for another machine gives up earlier than its neighbors, which would blame it."""

_open = os.open


class TorchrunJob(NamedTuple):
    """A rank's connection to its job."""

    transport: Transport
    failures: FailureBoard
    watch: ProgressWatch
    processes: Sequence[int]  # the ID of each rank on its machine


@contextmanager
def join_torchrun(device: str = "cpu", *other_devices: str) -> Iterator[TorchrunJob]:
    """Connects the ranks of a torchrun job. The end of the context disconnects them, and restores the process.

    Args:
        other_devices: The devices of further runs. A rank connects once, so they must mean the same as `device`.

    Raises:
        ValueError: A rank lacks its GPU, only some ranks use one, or GOSSIPSIM_TRANSPORT is invalid or not available.
    """
    with supervised_by_parent(), ExitStack() as restore:  # otherwise ranks would outlive torchrun
        if uses_cuda():
            restore.callback(torch.cuda.set_device, torch.cuda.current_device())
        group, processes = _join_group([device, *other_devices])
        try:
            transport = select_transport(group)
            if isinstance(transport, HybridTransport):
                restore.callback(transport.memory.close)
            yield TorchrunJob(transport, group.failures, group.watch, processes)
        except BaseException:
            group.leave()
            raise
        transport.close()


def _join_group(requested: Sequence[str]) -> tuple[ProcessGroup, Sequence[int]]:
    """The group, and the process ID of each rank."""
    device = choose_rank_device(requested[0])
    problem = find_mixed_devices(requested) or find_missing_gpu(device)
    answers = gather_from_job([device, problem, os.getpid()])
    devices, problems, processes = zip(*answers, strict=True)
    require_matching_devices(devices, problems)
    return ProcessGroup(int(os.environ["RANK"]), find_launcher().size, "env://", device=device), processes


def copy_from_first_rank(tensors: Iterable[torch.Tensor]) -> None:
    """Copies tensors from the first rank of a torchrun job to all others, in place.

    Nothing is copied if their shapes or types differ between ranks, which the comparison of the ranks' runs reports.
    """
    if not is_under_torchrun():
        return
    initialized = [tensor for tensor in tensors if not isinstance(tensor, UninitializedParameter | UninitializedBuffer)]
    dense = [tensor for tensor in initialized if tensor.numel() and tensor.layout == torch.strided]
    layout = hashlib.sha256(repr([(tensor.shape, tensor.dtype) for tensor in dense]).encode())
    content = hashlib.sha256()
    for tensor in dense:
        content.update(view_bytes(tensor).data)
    layouts, contents = zip(*gather_from_job([layout.hexdigest(), content.hexdigest()]), strict=True)
    if len(set(layouts)) > 1 or len(set(contents)) == 1:  # a seeded or pretrained model need not travel
        return
    with join_torchrun() as job:
        for tensor in dense:
            values = tensor.detach().cpu().contiguous()
            job.transport.broadcast(values.reshape(-1).view(torch.uint8), 0)
            tensor.detach().copy_(values)


def select_transport(group: ProcessGroup) -> Transport:
    """The transport for a process group, with shared memory between ranks of the same machine if possible.

    It is possible if all of them can open the memory created by the first one, so not between containers.

    Raises:
        ValueError: GOSSIPSIM_TRANSPORT is invalid or not available.
    """
    requested = read_requested_transport()
    if group.size == 1 or group.device.type != "cpu" or any(_gather_flags(group, requested == "gloo")):
        return group
    local = _find_local_ranks(group)
    memory = _open_local_memory(group, local)
    usable = _gather_flags(group, memory is not None)
    if requested == "shared" and not all(usable):
        raise ValueError("environment variable GOSSIPSIM_TRANSPORT is 'shared', but not all ranks can share memory")
    if memory is None:
        return group
    if not all(usable[rank] for rank in local):
        memory.close()
        return group
    return HybridTransport(group, memory, local)


def _gather_flags(group: ProcessGroup, flag: bool) -> list[bool]:
    return [bool(answer) for answer in group.gather(torch.tensor(flag))]


def _find_local_ranks(group: ProcessGroup) -> list[int]:
    """The ranks on this machine, including this one."""
    name = BOOT_ID_FILE.read_bytes().strip()[:36] if BOOT_ID_FILE.exists() else secrets.token_bytes(36)
    names = group.gather(torch.tensor(list(name.ljust(36)), dtype=torch.uint8))
    return [rank for rank, other in enumerate(names) if torch.equal(other, names[group.rank])]


def _open_local_memory(group: ProcessGroup, local: Sequence[int]) -> SharedMemory | None:
    """Opens the shared memory of this machine's ranks, which the first one creates; None if that fails.

    A random number in it identifies the file.
    """
    memory, announcement = None, torch.zeros(4, dtype=torch.int64)
    if group.rank == local[0]:
        with suppress(OSError):
            memory = SharedMemory(len(local))
            memory.mark = secrets.randbits(62)
            announcement = torch.tensor([1, os.getpid(), memory.file, memory.mark])
    is_created, process, file, mark = group.gather(announcement)[local[0]].tolist()
    if memory is None and is_created:
        with suppress(OSError):
            opened = _open(f"/proc/{process}/fd/{file}", os.O_RDWR)
            memory = SharedMemory(len(local), opened)
    return memory if memory is not None and memory.mark == mark else None


class HybridTransport:
    """Shared memory between ranks of this machine, and a process group to all others.

    Args:
        local: The ranks on this machine.
    """

    def __init__(self, group: ProcessGroup, memory: SharedMemory, local: Sequence[int]) -> None:
        self.rank, self.size, self.device = group.rank, group.size, group.device
        self.memory = memory
        self.uses_network = len(local) < group.size
        delay = NETWORK_FIRST_SECONDS if self.uses_network else 0.0
        self._group = group
        self._shared = SharedMemoryTransport(memory, local.index(group.rank), local, watch=group.watch, delay=delay)
        self._local_indices = {rank: index for index, rank in enumerate(local)}
        self.meter = self._shared.meter = group.meter
        self._collective: Transport = group if self.uses_network else self._shared
        self.group = self._collective.group
        self.side_channel = self._collective.side_channel

    def begin(self, sends: Messages, receives: Messages) -> Transfer:
        remote = [
            [(rank, tensor) for rank, tensor in messages if rank not in self._local_indices]
            for messages in (sends, receives)
        ]
        local = [
            [(self._local_indices[rank], tensor) for rank, tensor in messages if rank in self._local_indices]
            for messages in (sends, receives)
        ]
        if not any(remote):
            return self._shared.begin(*local)
        remote_transfer = self._group.begin(*remote)
        return JointTransfer(self._shared.begin(*local), remote_transfer)

    def lend(self, sends: Messages, announced: Sequence[tuple[int, int]]) -> Loan | None:
        if any(rank not in self._local_indices for rank, _ in (*sends, *announced)):
            return None
        local_sends = [(self._local_indices[rank], tensor) for rank, tensor in sends]
        return self._shared.lend(local_sends, [(self._local_indices[rank], nbytes) for rank, nbytes in announced])

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        self._collective.broadcast(tensor, source)

    def gather(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._collective.gather(tensor)

    def close(self) -> None:
        self._group.close()


def describe_job_route(transport: Transport) -> str:
    """How the rows of a torchrun job travel, and where they are."""
    device = transport.device.type
    if transport.size == 1:
        return device
    if isinstance(transport, HybridTransport):
        return "shared memory and gloo, cpu" if transport.uses_network else "shared memory, cpu"
    if device == "cpu":
        return "gloo, cpu"
    assert isinstance(transport, ProcessGroup)
    if transport.uses_nccl:
        return "NCCL, cuda"
    return "gloo, cuda, shared GPUs" if transport.shares_gpus else "gloo, cuda"


def describe_local_route(size: int, device: str) -> str:
    """How the rows of the ranks of a :class:`Rendezvous` will travel, and where they are."""
    if size == 1:
        return device
    if device != "cpu" and os.environ.get("GOSSIPSIM_TRANSPORT") != "gloo":
        return f"NCCL, {device}"
    return "shared memory, cpu" if can_share_memory(size) else f"gloo, {device}"


def can_share_memory(size: int) -> bool:
    """Whether this number of local ranks on CPUs would exchange their rows through shared memory."""
    if os.environ.get("GOSSIPSIM_TRANSPORT") == "gloo":
        return False
    with suppress(ValueError):  # the run reports that the requested memory is missing
        memory = create_shared_memory(size)
        if memory is None:
            return False
        memory.close()
    return True


class Rendezvous:
    """Connects ranks that are forked from one process.

    Create it before forking. Every rank then calls :meth:`transport`, and the launcher :meth:`close`.

    Args:
        size: Number of ranks.
        device: "cpu" or "cuda".
        gpus: Index of each rank's GPU. Default: the first ones.
        shares_memory: False makes the ranks the default group of torch.distributed, even on one machine.

    Raises:
        ValueError: GOSSIPSIM_TRANSPORT is invalid or not available.
    """

    def __init__(
        self, size: int, device: str, gpus: Sequence[int] | None = None, *, shares_memory: bool = True
    ) -> None:
        self._size, self._device = size, device
        self._gpus = gpus or range(size)
        self._memory = create_shared_memory(size) if shares_memory and size > 1 and device == "cpu" else None
        self._resources = ExitStack()
        if self._memory is not None:
            self._resources.callback(self._memory.close)
        elif size > 1:
            self._store_url = f"file://{self._create_store_file()}"

    def _create_store_file(self) -> str:
        """The file in which ranks exchange their gloo addresses, which needs no port and is fast even for 64 ranks."""
        if (file := create_memory_file("gossipsim-rendezvous")) is not None:
            self._resources.callback(os.close, file)
            return f"/proc/self/fd/{file}"
        folder = tempfile.mkdtemp(prefix="gossipsim-")
        self._resources.callback(shutil.rmtree, folder, ignore_errors=True)
        return f"{folder}/rendezvous"

    def transport(self, rank: int) -> Transport:
        """Connects a rank to the others."""
        if self._memory is not None:
            watch = ProgressWatch(read_timeout(), self._memory.add_to_counter, rank, range(self._size))
            return SharedMemoryTransport(self._memory, rank, watch=watch)
        if self._size == 1:
            return SingleProcessTransport(select_gpu(self._device, self._gpus[rank]))
        if Path("/sys/class/net/lo").exists():
            os.environ["GLOO_SOCKET_IFNAME"] = os.environ["NCCL_SOCKET_IFNAME"] = "lo"
        return ProcessGroup(rank, self._size, self._store_url, device=self._device, local_rank=self._gpus[rank])

    def close(self) -> None:
        """Releases the memory and the file."""
        self._resources.close()


def create_shared_memory(size: int) -> SharedMemory | None:
    """Shared memory for `size` processes; None if it is disabled or not supported.

    Raises:
        ValueError: GOSSIPSIM_TRANSPORT requires shared memory, which is not supported here.
    """
    requested = read_requested_transport()
    if requested == "gloo":
        return None
    try:
        return SharedMemory(size)
    except OSError as error:
        if requested == "shared":
            raise ValueError(f"environment variable GOSSIPSIM_TRANSPORT is 'shared', but {error}") from error
        return None
