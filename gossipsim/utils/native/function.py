"""Machine code of a Python function: taken from memory, loaded from a file, or compiled.

Files are stored next to this module, like Python's own bytecode, or in the user's cache if that is not writable. Their
names contain a hash of everything that the code depends on, and their content starts with its own hash.
"""

from __future__ import annotations

import ctypes
import hashlib
import inspect
import linecache
import os
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from struct import Struct
from types import FunctionType
from typing import TYPE_CHECKING, Any

import torch

from gossipsim.utils.cache_folder import get_cache_folder
from gossipsim.utils.freed_memory import reduce_garbage_collection
from gossipsim.utils.named_warnings import WarningText, issue_warning

if TYPE_CHECKING:
    from gossipsim.utils.native.llvm_backend import Machine

Integers = Any
"""An argument: address of 64-bit integers."""

ShortIntegers = Any
"""An argument: address of 32-bit integers."""

Floats = Any
"""An argument: address of floating-point numbers of the compiled type."""

DTYPES = torch.float32, torch.float64
"""Supported types."""


class Code:
    """A compiled function. Addresses are passed as integers.

    Attributes:
        address: Its entry point, which takes the address of the packed arguments.
        pack: Packs arguments into 8 bytes each; ctypes would take 0.15 us per argument.
    """

    def __init__(self, address: int, kinds: Sequence[str]) -> None:
        self.address, self._entry = address, ctypes.CFUNCTYPE(None, ctypes.c_char_p)(address)
        self.pack = Struct("".join("d" if kind == "float" else "q" for kind in kinds)).pack

    def __call__(self, *arguments: float) -> None:
        self._entry(self.pack(*arguments))


class Native:
    """A function that runs as machine code.

    Its arguments have the annotations `int`, `float`, :data:`Integers`, :data:`ShortIntegers` or :data:`Floats`. It can
    call other functions, which are inlined, and use constants of its module.

    Args:
        function: The Python function.
        contracts: Allow fused and reordered operations, which are faster. Otherwise every operation is rounded as
            written, bitwise identical to numpy and torch on any processor.
    """

    def __init__(self, function: Callable[..., None], *, contracts: bool = False) -> None:
        self.function, self.contracts = function, contracts
        self._sources = _collect_sources(function)
        self.of = cache(self._load_code)

    @property
    def kinds(self) -> list[str]:
        """The annotations of its arguments."""
        signature = inspect.signature(self.function, annotation_format=Format.STRING)
        return [parameter.annotation for parameter in signature.parameters.values()]

    def _load_code(self, dtype: torch.dtype | None) -> Code | None:
        """The compiled function for a type; None if the type or this machine is not supported."""
        if dtype not in DTYPES:
            return None
        name = f"{self.function.__module__}.{self.function.__name__}.{str(dtype).removeprefix('torch.')}"
        try:
            from gossipsim.utils.native.llvm_backend import Machine

            machine = Machine.detect()
            file = CodeFile(name, [*self._sources, machine.name, str(machine.vector_bytes)])
            code = file.read() or self._compile_once(dtype, name, machine, file)
        except (ImportError, OSError) as error:
            _warn_no_compiler(f"{type(error).__name__}: {error}".splitlines()[0])
            return None
        except Exception as error:  # e.g. an incompatible version of numba
            reason = f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else ''}"
            issue_warning(
                WarningText("slow-execution", f"{name} runs without machine code, which is slower: {reason}"),
                UserWarning,
                stacklevel=2,
            )
            return None
        return Code(machine.load(code, name), self.kinds)

    def _compile_once(self, dtype: torch.dtype, name: str, machine: Machine, file: CodeFile) -> bytes:
        """Compiles the function, or waits for another process that is compiling it."""
        for listener in _listeners:
            listener(self, dtype)
        with file.hold_lock(), reduce_garbage_collection():
            code = file.read()
            if code is None:
                from gossipsim.utils.native.numba_frontend import function_to_ir

                _announce_compilation()
                ir = function_to_ir(self.function, self.kinds, dtype.itemsize, name, contracts=self.contracts)
                code = machine.compile_ir(ir)
                file.write(code)
        return code


_listeners: list[Callable[[Native, torch.dtype], None]] = []


@contextmanager
def listen_for_compilation(listener: Callable[[Native, torch.dtype], None]) -> Iterator[None]:
    """A context that calls `listener` with each function whose machine code is not in the cache, and with its type."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def _collect_sources(function: Any) -> list[str]:
    """The source of the modules of a function and of all functions that it calls."""
    called, modules = [function], {}
    for caller in called:  # grows during the loop
        namespace = caller.__globals__
        modules[caller.__code__.co_filename] = "".join(linecache.getlines(caller.__code__.co_filename, namespace))
        referenced = [namespace.get(name) for name in caller.__code__.co_names]
        called += [callee for callee in referenced if isinstance(callee, FunctionType) and callee not in called]
    return list(modules.values())


@cache
def _announce_compilation() -> None:
    """Says once why the program pauses. Standard output may be JSON."""
    with suppress(OSError, ValueError):  # a closed stream is no reason to run without machine code
        print("compiling machine code with numba; this takes some seconds, and later runs reuse it", file=sys.stderr)


@cache
def _warn_no_compiler(reason: str) -> None:
    """Warns once, not for every function."""
    issue_warning(
        WarningText("slow-execution", f"numba cannot be imported, so slower, uncompiled code runs: {reason}"),
        UserWarning,
        stacklevel=3,
    )


def native(*, contracts: bool = False) -> Callable[[Callable[..., None]], Native]:
    """Decorates a function to run as machine code; see :class:`Native`."""
    return partial(Native, contracts=contracts)


def vector_width(dtype: torch.dtype) -> int:
    """:data:`~gossipsim.utils.native.intrinsics.WIDTH` for a type on this machine, which must support machine code."""
    from gossipsim.utils.native.llvm_backend import Machine

    return Machine.detect().vector_bytes // dtype.itemsize


LOCK_SECONDS = 60
"""Seconds to wait for another process that is compiling the same function."""

_DIGEST_BYTES = hashlib.sha256().digest_size

_PACKAGE_SOURCES = [path.read_text() for path in sorted(Path(__file__).parent.glob("*.py"))]
"""The source of this package when the process started."""


class CodeFile:
    """The file with the machine code of one function.

    Args:
        name: Name of the function.
        dependencies: Sources, versions and processor on which the code depends.
    """

    def __init__(self, name: str, dependencies: Sequence[str]) -> None:
        self._file = f"{name}-{hashlib.sha256(repr([_PACKAGE_SOURCES, *dependencies]).encode()).hexdigest()[:16]}.o"

    def read(self) -> bytes | None:
        """The code, or None."""
        for folder in _list_cache_folders():
            with suppress(OSError):
                content = (folder / self._file).read_bytes()
                if hashlib.sha256(content[_DIGEST_BYTES:]).digest() == content[:_DIGEST_BYTES]:
                    return content[_DIGEST_BYTES:]
        return None

    @contextmanager
    def hold_lock(self) -> Iterator[None]:
        """A context that only one process of this machine enters at a time, if any folder is writable."""
        from filelock import FileLock, Timeout

        lock = None
        for folder in _list_cache_folders():
            with suppress(OSError, Timeout):
                folder.mkdir(parents=True, exist_ok=True)
                lock = FileLock(folder / f"{self._file}.lock", timeout=LOCK_SECONDS)
                lock.acquire()
                break
        try:
            yield
        finally:
            if lock is not None:
                lock.release()

    def write(self, code: bytes) -> None:
        """Writes the code to the first writable folder."""
        for folder in _list_cache_folders():
            with suppress(OSError):
                folder.mkdir(parents=True, exist_ok=True)
                name = folder / f"tmp{os.urandom(8).hex()}"  # mkstemp would hide the file from other users
                try:
                    with open(name, "xb") as file:
                        file.write(hashlib.sha256(code).digest() + code)
                    os.replace(name, folder / self._file)
                except OSError:
                    os.unlink(name)
                    raise
                return


def _list_cache_folders() -> list[Path]:
    return [Path(__file__).parent / "__pycache__", get_cache_folder()]
