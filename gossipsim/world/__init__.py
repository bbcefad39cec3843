"""Which rows this process hosts, and the only way to bring a row from elsewhere."""

from gossipsim.utils.aliases import forward_names
from gossipsim.utils.allocator import release_freed_memory
from gossipsim.world.collectives import blocks
from gossipsim.world.failure import Failure
from gossipsim.world.forks import reopen_files
from gossipsim.world.gpus import (
    can_fork,
    check_device,
    deterministic_mode,
    is_gpu,
    list_gpus,
    read_synced_clock,
    require_gpus,
    resolve_device,
    select_gpu,
    uses_cuda,
)
from gossipsim.world.launcher import Ranks, wait_for_ranks
from gossipsim.world.process_group import ProcessGroup, has_reported_to_torchrun, hide_process_group, report_to_torchrun
from gossipsim.world.processes import kill_stuck_process, raise_on_exit, single_thread_mode
from gossipsim.world.rendezvous import connect_torchrun, copy_from_first_rank, join_torchrun
from gossipsim.world.stopping import (
    STOP_TIMEOUT,
    StopRequest,
    defer_signals,
    handle_signals,
    is_stop_requested,
    listen_for_stop,
    stop_on_interrupt,
)
from gossipsim.world.transport import PeerLost, SingleProcessTransport, Transfer, Transport, find_environment_problems
from gossipsim.world.world import Addresses, IncomingRows, RowSelection, World

__all__ = [
    "STOP_TIMEOUT",
    "Addresses",
    "Failure",
    "IncomingRows",
    "PeerLost",
    "ProcessGroup",
    "Ranks",
    "RowSelection",
    "SingleProcessTransport",
    "StopRequest",
    "Transfer",
    "Transport",
    "World",
    "blocks",
    "can_fork",
    "check_device",
    "connect_torchrun",
    "copy_from_first_rank",
    "defer_signals",
    "deterministic_mode",
    "find_environment_problems",
    "handle_signals",
    "has_reported_to_torchrun",
    "hide_process_group",
    "is_gpu",
    "is_stop_requested",
    "join_torchrun",
    "kill_stuck_process",
    "list_gpus",
    "listen_for_stop",
    "raise_on_exit",
    "read_synced_clock",
    "release_freed_memory",
    "reopen_files",
    "report_to_torchrun",
    "require_gpus",
    "resolve_device",
    "select_gpu",
    "single_thread_mode",
    "stop_on_interrupt",
    "uses_cuda",
    "wait_for_ranks",
]

forward_names(__name__)
