"""GPUs without one: tensors stay on the processor, but know where they would be, and what CUDA refuses is refused.

A mark on a tensor's storage says on which GPU it would be. The mode below sees each call of torch from Python; so it
finds tensors, indices and generators of different devices in one operation, and CUDA in a fork of a process that has
used it. It also follows CUDA's rules for memory, for recurrent layers, for deterministic kernels and for NCCL.

It does not run kernels: other bits, missing kernels and speed are not seen. Only tensors seen by Python take memory.
"""

from __future__ import annotations

import os
import re
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.utils import clip_grad
from torch.overrides import TorchFunctionMode
from torch.utils import _device
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_CPU = torch.device("cpu")
_GLOO = "cpu:gloo,cuda:gloo"
_Generator = torch.Generator
_DRIVER_FUNCTIONS = (
    "set_device",
    "current_device",
    "get_device_properties",
    "is_initialized",
    "_is_in_bad_fork",
    "synchronize",
)
_CAPTURE_CHECK = "_accelerator_graph_capture_health_check"


class Refused(RuntimeError):
    """What CUDA would have said."""


class Generator(_Generator):
    """Draws on the processor, for a GPU where that is asked for."""

    def __new__(cls, device: Any = "cpu") -> Any:
        made = super().__new__(cls, "cpu")
        made.where = _whole(device)
        return made

    def __init__(self, device: Any = "cpu") -> None:
        pass

    @property
    def device(self) -> torch.device:
        return self.where  # type: ignore[no-any-return,attr-defined]


class Driver:
    """CUDA's state in this process and its forks.

    Attributes:
        attention: For each backward pass of a fused attention kernel, whether it was deterministic.
    """

    def __init__(self, memory: int = 0) -> None:
        self.memory = memory
        self.allocated: Counter[torch.device] = Counter()
        self.attention: list[bool] = []
        self.user = self.current = self.asked = self.threads = 0
        self.waits: list[str] = []
        self.nccl_calls: list[str] = []

    def is_available(self) -> bool:
        if os.environ.get("PYTORCH_NVML_BASED_CUDA_CHECK") != "1":
            self.asked = self.asked or os.getpid()
        return True

    def _is_in_bad_fork(self) -> bool:
        return bool({self.user, self.asked} - {0, os.getpid()})

    def start_autograd(self) -> None:
        self.threads = self.threads or os.getpid()
        if self.threads != os.getpid():
            raise Refused("Unable to handle autograd's threading in combination with fork-based multiprocessing")

    def synchronize(self, device: Any = None) -> None:
        self.waits.append("synchronize")

    def use(self) -> None:
        self.user = self.user or os.getpid()
        if self._is_in_bad_fork():
            raise Refused("Cannot re-initialize CUDA in forked subprocess")

    def set_device(self, device: Any) -> None:
        self.use()
        self.current = device if isinstance(device, int) else _whole(device).index

    def current_device(self) -> int:
        self.use()
        return self.current

    def get_device_properties(self, device: Any = "cuda") -> SimpleNamespace:
        self.use()
        return SimpleNamespace(uuid=f"GPU-{_whole(device).index}", total_memory=self.memory)

    def allocate(self, storage: Any, device: torch.device) -> None:
        """Puts a storage on a device until it is freed."""
        if device.type == "cuda":
            self.use()
        if getattr(storage, "place", _CPU) == device:
            return
        storage.place = device
        size = storage.nbytes() * (device.type == "cuda")
        if self.allocated[device] + size > self.memory:
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size} bytes")
        self.allocated[device] += size
        weakref.finalize(storage, self.allocated.subtract, {device: size})

    def is_initialized(self) -> bool:
        return self.user != 0


driver = Driver()


class CurrentDevice:
    """`torch.cuda.device`."""

    def __init__(self, device: Any) -> None:
        self._device = device

    def __enter__(self) -> None:
        self._before = driver.current
        driver.set_device(self._device)

    def __exit__(self, *_: object) -> None:
        driver.current = self._before


class Event:
    """`torch.cuda.Event`. The pretended GPU is never behind the host."""

    def __init__(self, enable_timing: bool = False) -> None:
        self._time = 0.0

    def record(self, stream: Any = None) -> None:
        self._time = time.perf_counter()

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        driver.waits.append("synchronize")

    def elapsed_time(self, end: Event) -> float:
        return 1000 * (end._time - self._time)


def _whole(device: Any) -> torch.device:
    """With the number of the GPU."""
    found = torch.device(device)
    return found if found.type == "cpu" or found.index is not None else torch.device("cuda", driver.current)


def _slice_storage(storage: Any, key: Any) -> Any:
    """A window of a storage is on the same device."""
    window = torch._C.StorageBase.__getitem__(storage, key)
    if isinstance(key, slice):
        window.place = getattr(storage, "place", _CPU)
    return window


def place(tensor: torch.Tensor) -> torch.device:
    """Where a tensor would be."""
    with torch._C.DisableTorchFunction():
        return getattr(_get_storage(tensor), "place", _CPU)


def _get_storage(tensor: torch.Tensor) -> Any:
    whole = getattr(tensor, "nodes", tensor)  # of Stacked, a tensor for many nodes
    return (whole._values() if whole.is_sparse else whole).untyped_storage()


def _put(value: Any, device: torch.device) -> Any:
    """Marks all tensors of a result."""
    with torch._C.DisableTorchFunction():
        for tensor in tree_leaves(value):
            if isinstance(tensor, torch.Tensor) and device.type == "cuda":
                driver.allocate(_get_storage(tensor), device)
    return value


_MAKE, _LIKE, _BY_INDEX, _ACROSS, _READ = (
    set(names.split())
    for names in (
        """empty zeros ones full arange tensor rand randn randint randperm eye linspace logspace as_tensor scalar_tensor
        empty_strided from_numpy""",
        """new_empty new_zeros new_ones new_full new_tensor zeros_like ones_like empty_like full_like rand_like
        randn_like""",
        "__getitem__ __setitem__ index_put_",  # take indices from the processor
        "copy_ set_ data.__set__ grad.__set__ _has_compatible_shallow_copy_type",  # take tensors from any device
        "item tolist __float__ __int__ __bool__ __index__ __repr__ __format__ __len__",
    )
)

_RECURRENT = {"lstm", "gru", "rnn_tanh", "rnn_relu"}

_RANDOM = re.compile("^rand|dropout|bernoulli|^normal|uniform_|exponential|multinomial|attention|gumbel|lstm|gru|rnn")
"""Operations that can draw from the global generator of their device."""


@contextmanager
def _draw_from(generator: torch.Generator) -> Iterator[None]:
    outside = torch.get_rng_state()
    torch.set_rng_state(generator.get_state())
    try:
        yield
    finally:
        generator.set_state(torch.get_rng_state())
        torch.set_rng_state(outside)


class Pretended(TorchFunctionMode):
    """Decides where each result would be, or what is wrong."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        has_default_gpu = str(_device.CURRENT_DEVICE).startswith("cuda")
        if has_default_gpu and func in _device._device_constructors() and kwargs.get("device") is None:
            kwargs["device"] = _device.CURRENT_DEVICE
        name = getattr(func, "__name__", "")
        if name in ("__get__", "__set__"):
            name = f"{getattr(func.__self__, '__name__', '')}.{name}"
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        places = [place(tensor) for tensor in tensors]
        if name in ("backward", "grad"):
            driver.start_autograd()
        if _waits(name, tensors, places, kwargs):
            driver.waits.append(name)
        if name == "device.__get__":
            return places[0]
        if name in ("is_cuda.__get__", "is_cpu.__get__"):
            return places[0].type in name
        if name in ("to", "cpu", "cuda", "type_as"):
            return _moved(name, tensors, places, args, kwargs)
        if name == "numpy" and places[0].type == "cuda":
            raise Refused("can't convert cuda device type tensor to numpy. Use Tensor.cpu() first")
        asked = kwargs.pop("device", None) if name in _MAKE | _LIKE else None
        here = _whole(asked) if asked is not None else places[0] if places and name not in _MAKE else _CPU
        if name not in _MAKE | _LIKE | _ACROSS | _READ:
            here = _common(name, tensors, places)
        source = kwargs.get("generator")
        if source is not None and source.device != here:
            raise Refused(f"{name}: expected a {here} generator, but found {source.device}")
        draws = here.type == "cuda" and source is None and _RANDOM.search(name)
        if draws and "dropout" in name and hasattr(tensors[0], "nodes"):
            with self:  # Stacked draws node by node, which this mode must see
                return tensors[0].__torch_function__(func, types, args, kwargs)
        with _draw_from(torch.cuda.default_generators[here.index]) if draws else nullcontext():
            found = func(*args, **kwargs)
        if here.type == "cuda":
            _watch_backward_pass(name, args, tensors, found)
        return found if name in _READ | _ACROSS else _put(found, here)


def _is_strict() -> bool:
    return torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled()


def _watch_backward_pass(name: str, args: Any, inputs: list[torch.Tensor], result: Any) -> None:
    """Applies the rules for the gradients of recurrent layers, attention and adaptive pooling."""

    def refuse_evaluation_mode(_: Any) -> None:
        raise Refused("cudnn RNN backward can only be called in training mode")

    def refuse_strict_mode(_: Any) -> None:
        if _is_strict():
            raise Refused(f"{name} does not have a deterministic implementation")

    if name in _RECURRENT:
        _, is_training, *_ = (value for value in args if isinstance(value, bool))
        if torch.backends.cudnn.enabled and not is_training and result[0].requires_grad:
            result[0].register_hook(refuse_evaluation_mode)
    elif "attention" in name or name.startswith("adaptive"):
        for node in _list_graph(result, inputs):
            if node.name().startswith("ScaledDotProduct"):  # the CPU has a fused kernel, too
                node.register_prehook(lambda _: driver.attention.append(_is_strict()))
            elif node.name().startswith("Adaptive"):
                node.register_prehook(refuse_strict_mode)


def _list_graph(result: Any, inputs: list[torch.Tensor]) -> set[Any]:
    """The nodes of autograd that an operation has added."""
    ends, nodes = {None, *(tensor.grad_fn for tensor in inputs)}, set()
    waiting = [leaf.grad_fn for leaf in tree_leaves(result) if isinstance(leaf, torch.Tensor)]
    while waiting:
        if (node := waiting.pop()) not in ends and node not in nodes:
            nodes.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
    return nodes


def _flatten_as_cudnn(module: torch.nn.RNNBase) -> None:
    """cuDNN gives the weights of a recurrent layer new memory."""
    for parameter in module.parameters():
        if parameter.is_cuda:
            parameter.data = parameter.data.clone()


def _waits(name: str, tensors: list[torch.Tensor], places: list[torch.device], kwargs: Any) -> bool:
    """Whether the host would wait for the GPU: to read values, for a size that depends on them, or to copy."""
    if name in _BY_INDEX | {"copy_"}:
        masked = name == "__getitem__" and any(each.dtype == torch.bool for each in tensors[1:]) and places[0] != _CPU
        return masked or (len(set(places)) > 1 and not kwargs.get("non_blocking"))
    if name in ("tensor", "as_tensor"):
        return _whole(kwargs.get("device") or "cpu") != _CPU
    return name in _READ - {"__len__"} | {"nonzero", "equal", "allclose", "unique"} and places[0] != _CPU


class Kernels(TorchDispatchMode):
    """Counts the operations that would be kernels: all but views and allocations, those of the processor included.

    A `foreach` operation counts once for each tensor if some have gaps or different strides (ATen's ForeachUtils.h).
    """

    count = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunction():
            if func.__name__.startswith("_foreach") and not _has_fast_path(args):
                self.count += len(args[0])
            else:
                self.count += not (func.is_view or "empty" in func.__name__ or "view" in func.__name__)
            return func(*args, **(kwargs or {}))


def _has_fast_path(args: Any) -> bool:
    def list_strides(tensor: torch.Tensor) -> list[int]:
        return [stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if size > 1]

    def is_dense(tensor: torch.Tensor) -> bool:
        return tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True)).is_contiguous()

    lists = [values for values in args if isinstance(values, list) and isinstance(values[0], torch.Tensor)]
    return all(
        is_dense(tensor) and list_strides(tensor) == list_strides(first)
        for values in lists
        for first, tensor in zip(lists[0], values, strict=True)
    )


def _common(name: str, tensors: list[torch.Tensor], places: list[torch.device]) -> torch.device:
    """The one device of an operation; single numbers may come from the processor."""
    whole = [where for tensor, where in zip(tensors, places, strict=True) if where != _CPU or tensor.dim() > 0]
    if name in _BY_INDEX:
        whole = [places[0], *(where for where in places[1:] if where != _CPU)]
    if name in _RECURRENT and not tensors[1].is_floating_point():  # the batch sizes of a packed sequence
        whole = [places[0], *places[2:]]
    if len(set(whole)) > 1:
        raise Refused(f"{name}: expected all tensors to be on the same device, but found {whole}")
    return whole[0] if whole else _CPU


def _moved(name: str, tensors: list[torch.Tensor], places: list[torch.device], args: Any, kwargs: Any) -> torch.Tensor:
    """`to`, `cpu`, `cuda` and `type_as`: a copy where the device changes."""
    target, rest = places[0], []
    if name in ("cpu", "cuda"):
        target = _whole(name)
    for value in (*args[1:], kwargs.pop("device", None)):
        if isinstance(value, torch.Tensor):
            target, value = place(value), value.dtype  # noqa: PLW2901
        if isinstance(value, str | torch.device):
            target = _whole(value)
        elif isinstance(value, torch.dtype):
            rest.append(value)
    moved = tensors[0].to(*rest, **kwargs) if rest or kwargs else tensors[0]
    if place(moved) != target:
        driver.waits += [name] * (places[0] != target and not kwargs.get("non_blocking"))
        moved = moved.clone() if moved is tensors[0] else moved
        with torch._C.DisableTorchFunction():
            driver.allocate(_get_storage(moved), target)
    return moved


def _one_group(lists: list[list[torch.Tensor]]) -> dict[Any, Any]:
    """torch groups tensors in C++, which would see their real device."""
    return {(lists[0][0].device, lists[0][0].dtype): (lists, [])}


_NCCL_TYPES = {torch.bool, torch.uint8, torch.int8, torch.int32, torch.int64}
"""Those that NCCL sends besides floating-point numbers."""


class Backends:
    """Process groups that run on gloo, but report the backend that was asked for, and refuse what it would refuse."""

    def __init__(self) -> None:
        self._configs: dict[str, str] = {}
        self._connected: set[Any] = set()
        self._batches: list[_Batch] = []  # those that have not been waited for
        self._all_gather = dist.all_gather
        self._init_process_group, self._new_group = dist.init_process_group, dist.new_group

    def init_process_group(self, backend: str, *, device_id: Any = None, **options: Any) -> None:
        if device_id is not None and device_id.index != driver.current:
            raise Refused("the group is bound to another device")
        if os.environ.get("TORCH_NCCL_BLOCKING_WAIT") == "1":
            raise Refused("every wait would sleep")
        self._init_process_group(_GLOO, **options)
        self._configs[dist.group.WORLD.group_name] = {"nccl": "cuda:nccl", "gloo": _GLOO}.get(backend, backend)
        if device_id is not None:
            self._connect_nccl(None, device_id)

    def _connect_nccl(self, group: Any, device: torch.device) -> None:
        """NCCL connects in the first collective operation of a group, and needs one GPU for each rank."""
        group = group or dist.group.WORLD
        if group not in self._connected:
            self._connected.add(group)
            indices = [torch.zeros(1) for _ in range(group.size())]
            self._all_gather(indices, torch.full((1,), float(device.index)), group=group)
            if len(set(map(float, indices))) < len(indices):
                raise Refused("NCCL error: invalid usage. Duplicate GPU detected")

    def new_group(self, ranks: Any = None, *, backend: str | None = None, device_id: Any = None, **options: Any) -> Any:
        if "nccl" in (backend or "") and device_id is None:
            raise Refused("without device_id, a new group of NCCL is bound to the GPU of LOCAL_RANK")
        group = self._new_group(ranks, backend=_GLOO, **options)
        if isinstance(group, dist.ProcessGroup):
            config = {None: self.get_backend_config(), "nccl": "cuda:nccl", "gloo": _GLOO}.get(backend, backend)
            self._configs[group.group_name] = config
        return group

    def get_backend_config(self, group: Any = None) -> str:
        return self._configs[(group or dist.group.WORLD).group_name]

    def get_backend(self, group: Any = None) -> str:
        config = self.get_backend_config(group)
        return {"cuda:nccl": "nccl", _GLOO: "gloo"}.get(config, config)

    def check_operation(self, name: str, operation: Callable[..., Any]) -> Callable[..., Any]:
        """An operation of torch.distributed that checks its tensors first, and notes if NCCL would run it."""

        def run(first: Any, *args: Any, **kwargs: Any) -> Any:
            is_batch = name == "batch_isend_irecv"
            config = self.get_backend_config(first[0].group if is_batch else kwargs.get("group"))
            leaves = [each.tensor for each in first] if is_batch else tree_leaves((first, args))
            tensors = [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]
            device, *others = {place(tensor) for tensor in tensors}
            if others or device.type not in config:
                raise Refused(f"{name}: no backend of {config} takes tensors on {[device, *others]}")
            if f"{device.type}:nccl" in config:
                if not all(t.is_contiguous() and (t.is_floating_point() or t.dtype in _NCCL_TYPES) for t in tensors):
                    raise Refused(f"{name}: NCCL needs contiguous tensors of a type that it knows")
                driver.nccl_calls.append(name)
                self._batches = [batch for batch in self._batches if batch.is_open]
                if is_batch:
                    self._batches.append(_Batch(operation, first, device))
                    return [self._batches[-1]]
                for batch in self._batches:  # a group runs its operations in order
                    if batch.group is (kwargs.get("group") or dist.group.WORLD):
                        batch.match()
                self._connect_nccl(kwargs.get("group"), device)
            return operation(first, *args, **kwargs)

        return run

    def install(self, patch: pytest.MonkeyPatch) -> None:
        for name in ("init_process_group", "new_group", "get_backend_config", "get_backend"):
            patch.setattr(dist, name, getattr(self, name))
        for name in ("batch_isend_irecv", "all_reduce", "all_gather", "broadcast"):
            patch.setattr(dist, name, self.check_operation(name, getattr(dist, name)))
        for name in ("send", "recv"):
            patch.setattr(dist.ProcessGroupGloo, name, _refuse_gpu_messages(getattr(dist.ProcessGroupGloo, name)))


class _Batch:
    """A batch of NCCL. Until `wait()`, its receives hold garbage and its sends must not change.

    Both sides must agree on each size and type.
    """

    def __init__(self, post: Callable[..., Any], operations: list[Any], device: torch.device) -> None:
        if device.index != driver.current:
            raise Refused(
                f"batch_isend_irecv can hang: its tensors are on {device}, but cuda:{driver.current} is current"
            )
        self.group = operations[0].group
        self.is_open = True
        self._operations = operations
        self._sizes = [[each.tensor.numel(), each.tensor.element_size()] for each in operations]
        with torch._C.DisableTorchFunction():  # the copies take no memory of the GPU
            self._headers = list(map(torch.tensor, self._sizes))
            self._copies = [each.tensor.clone() for each in operations]
            for each in operations:
                if each.op is dist.irecv:
                    each.tensor.data.fill_(torch.nan if each.tensor.is_floating_point() else 1)
        pairs = zip(2 * operations, self._headers + self._copies, strict=True)
        self._works = post([dist.P2POp(each.op, tensor, each.peer, each.group) for each, tensor in pairs])

    def is_completed(self) -> bool:
        return not self._works

    def match(self) -> None:
        """Waits for the peers."""
        while self._works:
            self._works.pop(0).wait()

    def wait(self) -> None:
        if not self.is_open:
            return
        self.is_open = False
        self.match()
        with torch._C.DisableTorchFunction():
            if (sent := [header.tolist() for header in self._headers]) != self._sizes:
                raise Refused(f"batch_isend_irecv: the peers send {sent}, but this rank expects {self._sizes}")
            for each, copy in zip(self._operations, self._copies, strict=True):
                if each.op is dist.irecv:
                    each.tensor.data.copy_(copy)
                elif not torch.equal(each.tensor.flatten().view(torch.uint8), copy.flatten().view(torch.uint8)):
                    raise Refused("batch_isend_irecv: a tensor has changed while it was being sent")


def _refuse_gpu_messages(post: Callable[..., Any]) -> Callable[..., Any]:
    def run(gloo: Any, tensors: list[torch.Tensor], *args: Any) -> Any:
        if place(tensors[0]) != _CPU:
            raise Refused("gloo sends and receives only tensors on the CPU")
        return post(gloo, tensors, *args)

    return run


def _skip_default_device(_: Any, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    """torch applies the default device last, when a result has been placed. So :class:`Pretended` applies it."""
    return func(*args, **(kwargs or {}))


@contextmanager
def default_gpu() -> Iterator[None]:
    """A script that begins with `torch.set_default_device`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_device.DeviceContext, "__torch_function__", _skip_default_device)
        torch.set_default_device(torch.device("cuda", driver.current))
        try:
            yield
        finally:
            torch.set_default_device(None)


@contextmanager
def gpus(count: int, memory: int = 8 << 30) -> Iterator[Driver]:
    """Within, this process has `count` GPUs with `memory` bytes each; gloo stands in for nccl."""
    from gossipsim.world import gpus as ours

    driver.__init__(memory)
    with pytest.MonkeyPatch.context() as patch:
        for name in _DRIVER_FUNCTIONS:
            patch.setattr(torch.cuda, name, getattr(driver, name))
        patch.setattr(torch.cuda, "device", CurrentDevice)
        patch.setattr(torch.cuda, "Event", Event)
        patch.setattr(torch.nn.RNNBase, "flatten_parameters", _flatten_as_cudnn)
        patch.setattr(torch.cuda, "mem_get_info", lambda device=None: (memory, memory))
        patch.setattr(torch.cuda, "device_count", lambda: count)
        patch.setattr(torch.cuda, "default_generators", [Generator(f"cuda:{index}") for index in range(count)])
        patch.setattr(clip_grad, "_group_tensors_by_device_and_dtype", _one_group)
        patch.setattr(torch, "Generator", Generator)
        patch.setattr(torch.UntypedStorage, "__getitem__", _slice_storage)
        if count:  # Adam and others ask the GPU whether it captures a graph, even for parameters on the CPU
            patch.setattr(torch.optim.Optimizer, _CAPTURE_CHECK, lambda _: driver.use(), raising=False)
        Backends().install(patch)
        ours._count_gpus_in_fork.cache_clear()
        try:
            with Pretended():
                yield driver
        finally:
            ours._count_gpus_in_fork.cache_clear()
