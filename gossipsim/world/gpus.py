"""GPUs: their number, their assignment to ranks, and settings for reproducible results.

A process that has used CUDA cannot fork others that use it, not even after only counting GPUs through CUDA. On a
machine with GPUs, or after `torch.compile`, a process that has run any backward pass cannot fork others that do,
because autograd has threads.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch

from gossipsim.utils.torch_private import is_bad_cuda_fork
from gossipsim.world.attention import (
    make_attention_strict,
)

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""The environment variable that `import gossipsim` sets, so that scripts can ask for CUDA before ranks are forked."""

CUBLAS_WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"
"""The environment variable that makes the order of sums in cuBLAS reproducible."""


def uses_cuda() -> bool:
    """Whether this process has used CUDA."""
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def can_fork(device: str = "cpu") -> bool:
    """Whether processes that are forked from this one can train. Only a fork can find that out.

    The answer is the same for all devices: Adam initializes CUDA even for parameters on the CPU.
    """
    if uses_cuda():
        return False

    def try_backward() -> int:
        if is_bad_cuda_fork():
            return False
        torch.autograd.backward(torch.ones((), requires_grad=True))
        return True

    may_have_threads = count_gpus() > 0 or _has_autograd_threads()
    return not may_have_threads or bool(_call_in_fork(try_backward))


def _has_autograd_threads() -> bool:
    """Whether autograd runs threads for devices. After `torch.compile`, it does so even without a GPU. Linux only."""
    with suppress(OSError):  # a thread has just ended
        return any(name.read_text().startswith("pt_autograd") for name in Path("/proc/self/task").glob("*/comm"))
    return True


def count_gpus() -> int:
    """The number of GPUs that this process can use. Does not initialize CUDA unless something else has begun to."""
    count = None if uses_cuda() else _count_gpus_in_fork(os.environ.get("CUDA_VISIBLE_DEVICES"))
    return torch.cuda.device_count() if count is None else count


@lru_cache(maxsize=8)
def _count_gpus_in_fork(visible: str | None) -> int | None:
    if torch.version.cuda is None and torch.version.hip is None:
        return 0
    return _call_in_fork(lambda: None if is_bad_cuda_fork() else torch.cuda.device_count())


def _call_in_fork(function: Callable[[], int | None]) -> int | None:
    """The result of a function in a forked process; None if it fails."""
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            if (result := function()) is not None:
                os.write(write, b"%d" % result)
        finally:
            os._exit(0)
    os.close(write)
    with os.fdopen(read, "rb") as answer:
        text = answer.read()
    os.waitpid(child, 0)
    return int(text) if text else None


def check_device(device: str) -> None:
    """Raises ValueError unless runs support the device."""
    if device.startswith("mps"):
        raise ValueError('device "mps" is not supported: it has no float64, which evaluations need; use "cpu"')
    if not re.fullmatch(r"cpu|auto|cuda(:\d+)?", device):
        raise ValueError(f'device must be "cpu" or "cuda", a GPU such as "cuda:1", or "auto", got {device!r}')


def resolve_device(device: str) -> str:
    """The device that "auto" stands for on this machine; any other one unchanged."""
    return ("cuda" if count_gpus() else "cpu") if device == "auto" else device


def is_gpu(device: str) -> bool:
    """Whether a device is "cuda" (each rank's own GPU) or a specific GPU such as "cuda:1"."""
    return device.startswith("cuda")


def list_gpus(device: str) -> list[int]:
    """The indices of the GPUs that a device such as "cuda" or "cuda:1" refers to."""
    if not is_gpu(device):
        return []
    index = torch.device(device).index
    return list(range(count_gpus())) if index is None else [index]


def require_gpus(device: str, processes: int) -> None:
    """Checks that there is a GPU for every rank.

    Raises:
        ValueError: This machine has fewer GPUs than `processes`, or not the one named by `device`.
    """
    if not is_gpu(device):
        return
    available, requested = count_gpus(), list_gpus(device)
    if available == 0:
        raise ValueError("device: no GPU found on this machine; use --device cpu")
    if max(requested) >= available:
        raise ValueError(f"device: there is no {device} on this machine; the last GPU is cuda:{available - 1}")
    if len(requested) < processes:
        supply = f"this machine has {available}" if device == "cuda" else f"{device} is one"
        raise ValueError(
            f"device: cuda with {processes} processes needs {processes} GPUs, {supply}; "
            "use --processes 1 to host all nodes on one GPU, or --device cpu"
        )


def select_gpu(device: str, rank: int = 0) -> torch.device:
    """The GPU of a rank, which torch's own calls take from here on as well."""
    selected = torch.device(device)
    if selected.type == "cuda":
        selected = torch.device("cuda", rank if selected.index is None else selected.index)
        torch.cuda.set_device(selected)
    return selected


@contextmanager
def deterministic_mode(device: torch.device) -> Iterator[None]:
    """A context in which GPUs compute reproducibly and in full float32. CPUs always do.

    Every operation that has a reproducible kernel uses it. torch warns about the others, or raises an error if the
    script has asked for that.
    """
    with ExitStack() as restore:
        if (nvml_check := os.environ.pop(NVML_CHECK, None)) is not None:  # Adam would query NVML at every step
            restore.callback(os.environ.__setitem__, NVML_CHECK, nvml_check)
        if device.type == "cuda":
            _make_deterministic(restore)
        yield


def _make_deterministic(restore: ExitStack) -> None:
    os.environ.setdefault(CUBLAS_WORKSPACE, ":4096:8")
    strict, warns = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
    restore.callback(torch.use_deterministic_algorithms, strict, warn_only=warns)
    torch.use_deterministic_algorithms(True, warn_only=warns or not strict)
    if not strict or warns:
        restore.enter_context(make_attention_strict())
    # This setting changes as a whole: torch refuses to read it while its parts for CPU and GPU disagree.
    with suppress(RuntimeError):  # the script has set these parts itself
        precision = torch.get_float32_matmul_precision()
        if precision != "highest":
            restore.callback(torch.set_float32_matmul_precision, precision)
            torch.set_float32_matmul_precision("highest")
    settings: list[tuple[object, str, object]] = [
        (torch.utils.deterministic, "fill_uninitialized_memory", False),
        (torch.backends.cudnn, "benchmark", False),
        (torch.backends.cudnn, "deterministic", True),
        *_list_fp32_settings(),
    ]
    for owner, name, value in settings:
        restore.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)


def _list_fp32_settings() -> list[tuple[object, str, object]]:
    """The settings that disable TF32. torch rejects its older switches once a script has used `fp32_precision`."""
    backends: Any = torch.backends
    settings: list[tuple[object, str, object]] = []
    for owner, operations in ((backends.cuda.matmul, ()), (backends.cudnn, ("conv", "rnn"))):
        with suppress(RuntimeError):
            settings += [(owner, "allow_tf32", False)] if owner.allow_tf32 else []
        if hasattr(backends, "fp32_precision"):
            settings += [
                (backend, "fp32_precision", "ieee")
                for backend in [getattr(owner, name) for name in operations] or [owner]
            ]
    return settings


def read_synced_clock(device: torch.device) -> float:
    """`time.perf_counter()` after a GPU has finished its work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()
