"""Ranks as threads of one process: their turns, their team, and stand-ins for torch.distributed.

Only one rank runs at a time, until it waits for another, so their order is fixed.

Threads have their own grad mode, autocast and current GPU. What a process has only once is exchanged at every turn:
the global random generators, the environment variables of the rank, and the user's own modules.
"""

from __future__ import annotations

import copy
import functools
import inspect
import math
import os
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, NoReturn
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor

from gossipsim.integrations.own_loop.mailbox import Letter, Mailbox, receive_letter, send_letter
from gossipsim.integrations.own_loop.team import AsynchronousTeam, Progress
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.streams import save_generators
from gossipsim.utils.user_code import is_user_file
from gossipsim.world.group_transport import GroupTransport
from gossipsim.world.timeout import ProgressWatch
from gossipsim.world.transport import Transfer, Transport


class ProcessState:
    """The global state of one rank's process, from the present one on.

    Args:
        variables: Its environment variables.
        folder: The modules that it imports from there are its own.
    """

    def __init__(self, variables: Mapping[str, str], folder: Path) -> None:
        self._variables = variables
        self._folder = folder
        self._main = sys.modules["__main__"]
        self._modules: dict[str, ModuleType] = {}
        self._module_count = 0
        self._shared = set(sys.modules)
        self._read_generators()

    def enter(self) -> None:
        """Gives the process this state."""
        os.environ.update(self._variables)
        sys.modules.update(self._modules)
        self._main, sys.modules["__main__"] = sys.modules["__main__"], self._main
        self._module_count = len(sys.modules)
        self._restore_generators()
        if self._gpus:
            torch.cuda.set_rng_state_all(self._gpus)

    def leave(self) -> None:
        """Takes this state back from the process."""
        self._read_generators()
        if len(sys.modules) != self._module_count:
            imported = {name: sys.modules[name] for name in set(sys.modules) - self._shared}
            self._modules = {name: module for name, module in imported.items() if self._is_own(name, module)}
            self._shared |= imported.keys() - self._modules.keys()
        for name in self._modules:
            sys.modules.pop(name, None)
        self._main, sys.modules["__main__"] = sys.modules["__main__"], self._main

    def _read_generators(self) -> None:
        self._restore_generators = save_generators()
        self._gpus = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]

    def _is_own(self, name: str, module: ModuleType) -> bool:
        """Whether a module is Python code of the user in the folder of this rank."""
        attributes = get_attributes(module)
        source: str | None = attributes.get("__file__")
        package = name.partition(".")[0]
        if source is None and package not in self._shared:  # a package without __init__.py
            source = next((f"{folder}/__init__.py" for folder in attributes.get("__path__", ())), None)
        if not isinstance(source, str) or not source.endswith(".py"):
            return False
        return is_user_file(source) and Path(source).resolve().is_relative_to(self._folder)


class Turns:
    """Runs one function for each rank.

    Attributes:
        rank: The rank that is running.
        unfinished: The ranks whose function has not returned.
        error: The exception that has ended the turn of `rank`, and with it all others; or None.
    """

    def __init__(self, states: Sequence[ProcessState]) -> None:
        self.rank = 0
        self.unfinished = list(range(len(states)))
        self.error: BaseException | None = None
        self._states = states
        self._conditions: list[Callable[[], bool]] = [lambda: True] * len(states)
        self._turns = [threading.Semaphore(0) for _ in states]
        self._end_of_turn = threading.Semaphore(0)

    def run(self, main: Callable[[int], None]) -> None:
        """Runs `main(rank)` for all ranks, until none can continue or one has raised an exception."""
        for rank in self.unfinished:
            threading.Thread(target=self._run_rank, args=(main, rank), name=f"rank {rank}", daemon=True).start()
        while self.error is None and (ready := [rank for rank in self.unfinished if self._conditions[rank]()]):
            self.rank = ready[0]
            self._states[self.rank].enter()
            self._turns[self.rank].release()
            self._end_of_turn.acquire()
            self._states[self.rank].leave()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Lets the other ranks run until a condition holds.

        Raises:
            RuntimeError: The rank is importing a module. The next rank would wait for the lock of that import forever.
        """
        rank = self.rank
        if not condition():
            files = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(inspect.currentframe()))
            if len(self._states) > 1 and any(file.startswith("<frozen importlib.") for file in files):
                raise RuntimeError(
                    "a replay cannot wait for other ranks during an import; move the training into a function, or "
                    "replay the imported file itself"
                )
            self._conditions[rank] = condition
            self._end_of_turn.release()
            self._turns[rank].acquire()

    def stop_rank(self) -> NoReturn:
        """Never continues this rank. An exception would run the script's handlers, which may save files."""
        self.wait_until(lambda: False)
        raise AssertionError

    def _run_rank(self, main: Callable[[int], None], rank: int) -> None:
        self._turns[rank].acquire()
        try:
            main(rank)
            self.unfinished.remove(rank)
        except BaseException as error:
            self.error = error
        self._end_of_turn.release()


class Wires:
    """Values in transit between the ranks. Those of a sender, a receiver and a tag are matched in order, as in gloo.

    Attributes:
        progress: What each rank has posted, by the number of the team.
    """

    def __init__(self, turns: Turns, size: int) -> None:
        self.turns = turns
        self.size = size
        self.progress: dict[int, list[Progress]] = {}
        self._values: dict[Hashable, Any] = {}
        self._sent: Counter[Hashable] = Counter()
        self._expected: Counter[Hashable] = Counter()

    def put(self, receiver: int, tag: Hashable, value: object) -> None:
        """Sends a value from the running rank."""
        wire = self.turns.rank, receiver, tag
        self._values[wire, self._sent[wire]] = value
        self._sent[wire] += 1

    def expect(self, sender: int, tag: Hashable) -> Callable[[], Any]:
        """Returns a function that waits for the next value to the running rank."""
        wire = sender, self.turns.rank, tag
        key = wire, self._expected[wire]
        self._expected[wire] += 1

        def take() -> Any:
            self.turns.wait_until(lambda: key in self._values)
            return self._values.pop(key)

        return take

    def share(self, value: object) -> list[Any]:
        """Copies of the values of all ranks. Collective."""
        for rank in range(self.size):
            self.put(rank, "script", copy.deepcopy(value))
        return [self.expect(rank, "script")() for rank in range(self.size)]


class _Work:
    """An operation of a process group, which takes effect at the first wait."""

    def __init__(self, finish: Callable[[], object] = lambda: None) -> None:
        self._finish = functools.cache(finish)

    def wait(self, timeout: timedelta | None = None) -> None:
        self._finish()


class _Group(NamedTuple):
    """The part of a gloo group that :class:`GroupTransport` uses."""

    wires: Wires
    number: int

    def send(self, tensors: Sequence[Tensor], peer: int, tag: int) -> _Work:
        self.wires.put(peer, (self.number, tag), tensors[0].clone())
        return _Work()

    def recv(self, tensors: Sequence[Tensor], peer: int, tag: int) -> _Work:
        take = self.wires.expect(peer, (self.number, tag))
        return _Work(lambda: tensors[0].copy_(take().view(tensors[0].shape)))


class _Transport(GroupTransport):
    """It has no side channel, because a further thread would run out of turn."""

    group = None
    side_channel = None


class _Mailbox(NamedTuple):
    """A mailbox that receives a letter when it is read."""

    channel: Transport
    header_length: int

    def send(self, peer: int, letter: Letter) -> Transfer:
        return send_letter(self.channel, peer, letter)

    def listen(self, peers: Sequence[int]) -> None:
        pass

    def count_unread(self, peer: int) -> int:
        return 0

    def read(self, peer: int) -> Letter:
        return receive_letter(self.channel, peer, self.header_length)

    def close(self) -> None:
        pass


class InMemoryTeam(AsynchronousTeam):
    """The team of the running rank. No wait times out, so a rank can stay in a debugger.

    Args:
        number: The teams that this rank has joined before.
    """

    def __init__(self, wires: Wires, number: int, device: torch.device) -> None:
        dist.init_process_group()  # that of `replace_distributed`; real processes do so for a script without a group
        self.rank = wires.turns.rank
        self.size = wires.size
        self.members = list(range(self.size))
        self.watch = ProgressWatch(math.inf)
        self._transport = _Transport(_Group(wires, number), self.rank, self.size, device, self.watch)
        self.transport: Transport = self._transport
        self.control: Transport = self._transport.open_control_channel()
        self._turns = wires.turns
        self._progress = wires.progress.setdefault(number, [Progress()] * self.size)
        self._seen: list[Progress] = []

    def post(self, progress: Progress) -> None:
        self._progress[self.rank] = progress

    def read_progress(self) -> list[Progress]:
        self._turns.wait_until(lambda: self._progress != self._seen)
        self._seen = list(self._progress)
        return self._seen

    def open_mailbox(self, header_length: int) -> Mailbox:
        return _Mailbox(self._transport.open_mail_channel(), header_length)

    def count(self, name: str) -> int:
        raise AssertionError("counts depend on timing, so they come from the trace")

    def close(self) -> None:
        pass


_REDUCTIONS: dict[object, Callable[[Tensor, Tensor], Tensor]] = {
    dist.ReduceOp.SUM: torch.add,
    dist.ReduceOp.PRODUCT: torch.mul,
    dist.ReduceOp.MIN: torch.minimum,
    dist.ReduceOp.MAX: torch.maximum,
}


class _Distributed:
    """The functions of torch.distributed that a training script usually calls, for the default group."""

    def __init__(self, wires: Wires) -> None:
        self._wires = wires
        self._initialized: set[int] = set()

    def init_process_group(self, *_: object, **__: object) -> None:
        self._initialized.add(self.get_rank())

    def destroy_process_group(self, group: None = None) -> None:
        self._initialized.discard(self.get_rank())

    def is_initialized(self) -> bool:
        return self.get_rank() in self._initialized

    def get_rank(self, group: None = None) -> int:
        return self._wires.turns.rank

    def get_world_size(self, group: None = None) -> int:
        return self._wires.size

    def barrier(self, *_: object, **__: object) -> _Work:
        self._wires.share(None)
        return _Work()

    def broadcast(self, tensor: Tensor, src: int, *_: object, **__: object) -> _Work:
        tensor.detach().copy_(self._wires.share(tensor.detach())[src])
        return _Work()

    def all_reduce(self, tensor: Tensor, op: object = dist.ReduceOp.SUM, *_: object, **__: object) -> _Work:
        is_mean = op == dist.ReduceOp.AVG
        total = functools.reduce(torch.add if is_mean else _REDUCTIONS[op], self._wires.share(tensor.detach()))
        tensor.detach().copy_(total / self._wires.size if is_mean else total)
        return _Work()

    def all_gather(self, tensor_list: list[Tensor], tensor: Tensor, *_: object, **__: object) -> _Work:
        for out, values in zip(tensor_list, self._wires.share(tensor.detach()), strict=True):
            out.copy_(values)
        return _Work()

    def all_gather_object(self, object_list: list[Any], obj: object, *_: object, **__: object) -> None:
        object_list[:] = self._wires.share(obj)

    def broadcast_object_list(self, object_list: list[Any], src: int = 0, *_: object, **__: object) -> None:
        object_list[:] = self._wires.share(object_list)[src]


@contextmanager
def replace_distributed(wires: Wires) -> Iterator[None]:
    """A context in which the usual functions of torch.distributed connect the ranks that take turns."""
    stand_in = _Distributed(wires)
    names = [name for name in vars(_Distributed) if not name.startswith("_")]
    with mock.patch.multiple(dist, **{name: getattr(stand_in, name) for name in names}):
        yield
