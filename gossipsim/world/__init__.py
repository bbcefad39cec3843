"""Which rows this process hosts, and the only way to bring a row from elsewhere."""

from gossipsim.utils.aliases import forward_names
from gossipsim.utils.allocator import give_back_memory
from gossipsim.world.gpus import (
    can_fork,
    check_device,
    chosen_device,
    deterministic_mode,
    gpus_for,
    is_gpu,
    now,
    require_gpus,
    take_gpu,
    uses_cuda,
)
from gossipsim.world.launcher import Failure, Ranks, watch
from gossipsim.world.process_group import ProcessGroup, alone, has_told_torchrun, tell_torchrun
from gossipsim.world.processes import end_stuck, one_thread, raising_exits, reopen_files
from gossipsim.world.rendezvous import from_first_rank, join_torchrun, joined_by_torchrun
from gossipsim.world.stopping import PATIENCE, Request, deferred, handle_signals, listening, stop_requested, stoppable
from gossipsim.world.transport import Alone, PeerLost, Transfer, Transport, environment_problems
from gossipsim.world.world import Addresses, Arriving, Chosen, World, blocks

__all__ = [
    "PATIENCE",
    "Addresses",
    "Alone",
    "Arriving",
    "Chosen",
    "Failure",
    "PeerLost",
    "ProcessGroup",
    "Ranks",
    "Request",
    "Transfer",
    "Transport",
    "World",
    "alone",
    "blocks",
    "can_fork",
    "check_device",
    "chosen_device",
    "deferred",
    "deterministic_mode",
    "end_stuck",
    "environment_problems",
    "from_first_rank",
    "give_back_memory",
    "gpus_for",
    "handle_signals",
    "has_told_torchrun",
    "is_gpu",
    "join_torchrun",
    "joined_by_torchrun",
    "listening",
    "now",
    "one_thread",
    "raising_exits",
    "reopen_files",
    "require_gpus",
    "stop_requested",
    "stoppable",
    "take_gpu",
    "tell_torchrun",
    "uses_cuda",
    "watch",
]

forward_names(__name__)
