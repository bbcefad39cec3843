"""GPUs: their number, whether a process that uses them can fork, and settings for reproducible results.

A process that has used CUDA cannot fork others that use it, not even after only counting GPUs through CUDA. With any
second device, or after `torch.compile`, a process that has run a backward pass cannot fork others that do, because
autograd has threads. macOS can abort a fork in its first backward pass, which loads Metal, so nothing forks there.
"""

from __future__ import annotations

import os
import re
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from typing import Any

import torch

from gossipsim.utils.spelling import spell_option
from gossipsim.utils.torch_private import is_bad_cuda_fork
from gossipsim.world.attention import make_attention_strict
from gossipsim.world.forks import fork

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""The environment variable that `import gossipsim` sets, so that scripts can ask for CUDA before ranks are forked."""

TF32_KINDS = ("conv", "matmul", "rnn")
"""The kinds of operations for which PyTorch has a switch for TF32."""

fork_trials: dict[int, bool] = {}
"""The outcome of the trial of :func:`can_fork` in the current call, by process ID."""


def system_allows_forks() -> bool:
    """Whether this system is one on which gossipsim forks at all."""
    return sys.platform != "darwin"


def uses_cuda() -> bool:
    """Whether this process has used CUDA."""
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def can_fork(device: str = "cpu") -> bool:
    """Whether this call may fork processes that train. Only a fork can find that out, so one is tried.

    A failure holds for the rest of the call, which may then train in this process. The answer is the same for all
    devices: Adam initializes CUDA even for parameters on the CPU.
    """
    if uses_cuda():
        return False
    if os.getpid() not in fork_trials:
        fork_trials[os.getpid()] = bool(_call_in_fork(partial(_try_backward, has_gpus=count_gpus() > 0)))
    return fork_trials[os.getpid()]


def forget_successful_fork() -> None:
    """Makes :func:`can_fork` try again, because this process runs code that may contain a backward pass."""
    if fork_trials.get(os.getpid()):
        del fork_trials[os.getpid()]


def _try_backward(*, has_gpus: bool) -> bool:
    if has_gpus and is_bad_cuda_fork():  # without a GPU, it only means that the parent has looked for one
        return False
    with torch.inference_mode(False):
        torch.autograd.backward(torch.ones((), requires_grad=True))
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
    if not system_allows_forks():
        return None
    read, write = os.pipe()

    def send_result() -> None:
        warnings.simplefilter("ignore")  # a thread of the parent may have held the lock of stderr
        if (result := function()) is not None:
            os.write(write, b"%d" % result)

    try:
        child = fork(send_result)
    except OSError:  # too many processes
        os.close(read)
        os.close(write)
        return None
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
        raise ValueError(f"device: no GPU found on this machine; use {spell_option('device', 'cpu')}")
    if max(requested) >= available:
        raise ValueError(f"device: there is no {device} on this machine; the last GPU is cuda:{available - 1}")
    if len(requested) < processes:
        supply = f"this machine has {available}" if device == "cuda" else f"{device} is one"
        raise ValueError(
            f"device: cuda with {processes} processes needs {processes} GPUs, {supply}; "
            f"use {spell_option('processes', 1)} to host all nodes on one GPU, or {spell_option('device', 'cpu')}"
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
    """A context in which GPUs compute reproducibly and in full float32, except in :func:`allow_tf32`.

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
    strict, warns = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
    restore.callback(torch.use_deterministic_algorithms, strict, warn_only=warns)
    torch.use_deterministic_algorithms(True, warn_only=warns or not strict)
    if not strict or warns:
        restore.enter_context(make_attention_strict())
    settings: list[tuple[object, str, object]] = [
        (torch.utils.deterministic, "fill_uninitialized_memory", False),
        (torch.backends.cudnn, "benchmark", False),
        (torch.backends.cudnn, "deterministic", True),
    ]
    for owner, name, value in settings:
        restore.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)
    _save_tf32(restore)
    _set_tf32(())


def list_tf32_kinds() -> tuple[str, ...]:
    """The :data:`TF32_KINDS` for which PyTorch's defaults and the script allow TF32 at present."""
    return tuple(kind for kind, backend in _get_fp32_backends().items() if backend.fp32_precision == "tf32")


@contextmanager
def allow_tf32(kinds: tuple[str, ...]) -> Iterator[None]:
    """A context within :func:`deterministic_mode`, in which these kinds of operations use TF32 on a GPU."""
    outside = list_tf32_kinds()
    _set_tf32(kinds)
    try:
        yield
    finally:
        _set_tf32(outside)


def _get_fp32_backends() -> dict[str, Any]:
    backends: Any = torch.backends
    return dict(zip(TF32_KINDS, (backends.cudnn.conv, backends.cuda.matmul, backends.cudnn.rnn), strict=True))


def _set_tf32(kinds: tuple[str, ...]) -> None:
    # torch has two generations of switches, and refuses to read the older ones while they contradict the newer ones.
    torch.backends.cuda.matmul.allow_tf32 = "matmul" in kinds
    torch.backends.cudnn.allow_tf32 = "conv" in kinds
    for kind, backend in _get_fp32_backends().items():
        backend.fp32_precision = "tf32" if kind in kinds else "ieee"


def _save_tf32(restore: ExitStack) -> None:
    """Arranges that the script gets its switches back. The older ones write to the newer ones, so they come first."""
    backends: Any = torch.backends
    for backend in (*_get_fp32_backends().values(), backends.mkldnn.matmul):
        restore.callback(setattr, backend, "fp32_precision", backend.fp32_precision)
    with suppress(RuntimeError):  # the script has set only the newer ones
        restore.callback(setattr, backends.cudnn, "allow_tf32", backends.cudnn.allow_tf32)
    with suppress(RuntimeError):
        precision = torch.get_float32_matmul_precision()
        restore.callback(torch.set_float32_matmul_precision, precision)
        torch.set_float32_matmul_precision("highest")  # this also covers the CPU, whose switch must agree


def read_synced_clock(device: torch.device) -> float:
    """`time.perf_counter()` after a GPU has finished its work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()
