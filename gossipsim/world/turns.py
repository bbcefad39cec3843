"""Ranks as threads of one process. Only one runs at a time, until it waits for another, so their order is fixed.

Threads have their own grad mode, autocast and current GPU. What a process has only once is exchanged at every turn:
the global random generators, the environment variables of the rank, and the user's own modules.
"""

from __future__ import annotations

import inspect
import os
import random
import site
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import numpy as np
import torch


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
        torch.set_rng_state(self._torch)
        np.random.set_state(self._numpy)
        random.setstate(self._random)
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
        self._torch = torch.get_rng_state()
        self._numpy = np.random.get_state()
        self._random = random.getstate()
        self._gpus = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]

    def _is_own(self, name: str, module: ModuleType) -> bool:
        """Whether a module is the user's Python code. An environment or this package may lie in the same folder."""
        attributes: dict[str, Any] = getattr(module, "__dict__", {})
        source: str | None = attributes.get("__file__")
        package = name.partition(".")[0]
        if source is None and package not in self._shared:  # a package without __init__.py
            source = next((f"{folder}/__init__.py" for folder in attributes.get("__path__", ())), None)
        if not isinstance(source, str) or not source.endswith(".py") or package == "gossipsim":
            return False
        path = Path(source).resolve()
        return path.is_relative_to(self._folder) and not any(map(path.is_relative_to, _list_libraries()))


def _list_libraries() -> list[Path]:
    folders = [*site.getsitepackages(), site.getusersitepackages(), sysconfig.get_path("stdlib")]
    return [Path(folder).resolve() for folder in folders]


def _is_importing() -> bool:
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_code.co_filename.startswith("<frozen importlib.") for frame, _ in frames)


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
            if len(self._states) > 1 and _is_importing():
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
