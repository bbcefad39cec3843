"""GPUs: their number, their assignment to ranks, and settings for reproducible results.

A process that has used CUDA cannot fork others that use it, not even after only counting GPUs through CUDA. With any
second device, or after `torch.compile`, a process that has run a backward pass cannot fork others that do, because
autograd has threads. macOS can abort a fork in its first backward pass, which loads Metal, so nothing forks there.
"""

from __future__ import annotations

import math
import os
import re
import sys
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from typing import Any

import torch
from torch import Tensor

from gossipsim.utils.launchers import is_under_torchrun, read_count
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.torch_private import call_composite, is_bad_cuda_fork, override_operator
from gossipsim.world.forks import fork
from gossipsim.world.timeout import name_ranks

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""The environment variable that `import gossipsim` sets, so that scripts can ask for CUDA before ranks are forked."""

CUBLAS_WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"
"""The environment variable that makes the order of sums in cuBLAS reproducible."""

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


# Reproducible attention on GPUs.
#
# The fused kernels of `scaled_dot_product_attention` are deterministic only in torch's strict mode, which refuses all
# operations without a deterministic kernel, such as the gradient of adaptive pooling. So that mode is on only during
# the forward and the backward pass of attention. The unfused kernel would need memory for all pairs of tokens.


_ATTENTION = "scaled_dot_product_attention"

_is_attention_strict = False


@contextmanager
def make_attention_strict() -> Iterator[None]:
    """A context for `torch.use_deterministic_algorithms(True, warn_only=True)` that makes attention deterministic."""
    global _is_attention_strict  # noqa: PLW0603  an operator can have only one further kernel
    if _is_attention_strict:
        yield
        return
    _is_attention_strict = True
    try:
        with override_operator(_ATTENTION, _attend, ("AutogradCUDA", "AutogradCPU")):
            yield
    finally:
        _is_attention_strict = False


def _attend(*arguments: Any, **options: Any) -> Any:
    if torch.compiler.is_compiling() or not torch.is_deterministic_algorithms_warn_only_enabled():
        return call_composite(_ATTENTION, *arguments, **options)
    # Autograd visits later operations first, so it reaches these views right after the operations of attention.
    # Made from the last to the first, they keep the order in which the gradients of a repeated input are added.
    inputs = [_leave_strict_mode_at(value) for value in reversed(arguments)][::-1]
    _enter_strict_mode()
    try:
        output = call_composite(_ATTENTION, *inputs, **options)
    finally:
        _leave_strict_mode()
    if output.requires_grad:
        output.register_hook(_enter_strict_mode)
    return output


def _leave_strict_mode_at(value: Any) -> Any:
    """An input whose gradient ends the strict mode."""
    if not (isinstance(value, Tensor) and value.requires_grad and torch.is_grad_enabled()):
        return value
    view: Any = value.view_as(value)
    view.register_hook(_leave_strict_mode)
    return view


def _enter_strict_mode(_: object = None) -> None:
    if _is_attention_strict:  # a graph can outlive the run
        torch.use_deterministic_algorithms(True)


def _leave_strict_mode(_: object = None) -> None:
    if _is_attention_strict:
        torch.use_deterministic_algorithms(True, warn_only=True)


# The device of each rank of a torchrun job. If a machine has too few GPUs, its ranks share them.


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
