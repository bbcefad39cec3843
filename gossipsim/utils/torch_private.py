"""The private APIs of PyTorch that gossipsim uses, so that a change in a release of torch affects only this file.

They concern hooks, the memory and version counters of tensors, devices, the compiler, process groups and operators.
`tests/utils/test_torch_private.py` lists the names, and fails if the installed torch lacks one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import wraps
from importlib import import_module
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils import _pytree
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data._utils import signal_handling

pytree = _pytree
"""Flattens nested containers of tensors, including the classes that other packages register."""

_FORWARD_HOOKS = ("_forward_pre_hooks", "_forward_hooks")
_BACKWARD_HOOKS = ("_backward_pre_hooks", "_backward_hooks")
_TENSOR_HOOKS = ("_backward_hooks", "_post_accumulate_grad_hooks")
_STEP_HOOKS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")

_GLOBAL_REGISTRIES = [
    *(getattr(nn.modules.module, f"_global{name}") for name in (*_FORWARD_HOOKS, *_BACKWARD_HOOKS)),
    *(getattr(sys.modules[Optimizer.__module__], f"_global_optimizer_{when}_hooks") for when in ("pre", "post")),
]


FORWARD_PRE_HOOKS = _FORWARD_HOOKS[0]
"""The attribute of a module with the hooks that run before its forward pass."""


class PassiveHook:
    """A hook for all optimizers that changes nothing, and so keeps no run from an engine."""

    def __init__(self, method: Callable[[Optimizer], None]) -> None:
        self._method = method

    def __call__(self, optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self._method(optimizer)


def has_global_hooks() -> bool:
    """Whether there are hooks for all modules or all optimizers."""
    if not any(_GLOBAL_REGISTRIES):
        return False
    return any(type(hook) is not PassiveHook for hooks in _GLOBAL_REGISTRIES for hook in hooks.values())


def get_forward_hooks(module: nn.Module) -> list[Callable[..., Any]]:
    """The hooks that run before and after the module's own forward pass."""
    return _read_hooks(module, _FORWARD_HOOKS)


def get_backward_hooks(module: nn.Module) -> list[Callable[..., Any]]:
    """The hooks that run before and after the module's own backward pass."""
    return _read_hooks(module, _BACKWARD_HOOKS)


def get_gradient_hooks(tensor: Tensor) -> list[Callable[..., Any]]:
    """The hooks on the gradient of a tensor."""
    return _read_hooks(tensor, _TENSOR_HOOKS)


def has_gradient_hooks(tensors: Iterable[Tensor]) -> bool:
    """Whether :func:`get_gradient_hooks` finds any, fast enough for every pass."""
    return any(map(any, map(_READ_TENSOR_HOOKS, tensors)))


_READ_TENSOR_HOOKS = attrgetter(*_TENSOR_HOOKS)


def get_step_hooks(optimizer: Optimizer) -> list[Callable[..., Any]]:
    """The hooks that run before and after an optimizer's step."""
    return _read_hooks(optimizer, _STEP_HOOKS)


def step_without_hooks(optimizer: Optimizer) -> None:
    """The step of an optimizer without hooks. It skips the profiler's wrapper, which costs as much as a small step."""
    step: Any = type(optimizer).step
    (step.__wrapped__ if getattr(step, "hooked", False) else step)(optimizer)


def _read_hooks(owner: object, registries: tuple[str, ...]) -> list[Callable[..., Any]]:
    """A tensor without hooks has None for them, and an optimizer that skips `Optimizer.__init__` has no attribute."""
    return [hook for name in registries for hook in (getattr(owner, name, None) or {}).values()]


def get_parameter_slots(module: nn.Module) -> dict[str, Any]:
    """The module's own parameters, including None. Any tensor can be assigned to an entry."""
    return module._parameters


def get_buffer_slots(module: nn.Module) -> dict[str, Any]:
    """Like :func:`get_parameter_slots`, for buffers."""
    return module._buffers


def convert_tensors(model: nn.Module, convert: Callable[[Tensor], Tensor]) -> None:
    """Converts all parameters and buffers in place, as `model.to` does."""
    model._apply(convert)  # type: ignore[no-untyped-call]


def is_batch_norm(module: nn.Module) -> bool:
    """Whether a module derives from the private base class of all BatchNorm layers."""
    return isinstance(module, nn.modules.batchnorm._BatchNorm)


disable_subclass_dispatch: Callable[[], AbstractContextManager[None]] = torch._C.DisableTorchFunctionSubclass
"""A context in which subclasses of Tensor behave like plain tensors."""


def clone_lazily(tensor: Tensor) -> Tensor:
    """A copy that shares the memory until one of the two is written."""
    return torch._lazy_clone(tensor)


def copy_all(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copies tensors with a few kernels."""
    torch._foreach_copy_(targets, sources)


def get_storage_address(tensor: Tensor) -> int:
    """The address of a tensor's memory. Unlike `data_ptr()`, it does not count as a write."""
    return int(torch._C._data_address(tensor))  # type: ignore[attr-defined]


def is_modified(tensor: Tensor) -> bool:
    """Whether an in-place operation has changed a tensor since its creation."""
    return tensor._version > 0


def list_versions(tensors: Sequence[Tensor]) -> list[object]:
    """:func:`get_version` of each tensor, fast enough for every step."""
    return list(map(_READ_VERSION, tensors))


_READ_VERSION = attrgetter("_version")


def get_version(tensor: Tensor) -> int:
    """A counter that grows with every in-place operation on a tensor."""
    return tensor._version


def override_worker_signals(set_handlers: Callable[[], None]) -> None:
    """Makes this worker of a DataLoader call a function after torch has installed its signal handlers."""
    handling: Any = signal_handling
    set_handlers_of_torch = handling._set_worker_signal_handlers

    def set_all_handlers() -> None:
        set_handlers_of_torch()
        set_handlers()

    handling._set_worker_signal_handlers = set_all_handlers


def is_bad_cuda_fork() -> bool:
    """Whether this process was forked after CUDA had been initialized."""
    return bool(torch.cuda._is_in_bad_fork())


def end_allocation_to_pool(device: torch.device, pool: Any) -> None:
    """Ends the use of a graph's memory pool, which torch omits after a failed capture."""
    with suppress(RuntimeError):  # it has ended already
        torch._C._cuda_endAllocateToPool(device.index, pool)


def flatten_all(tensors: Sequence[Tensor]) -> Tensor:
    """The entries of some tensors of one type as a vector, without a line of Python for each."""
    return torch._C._nn.flatten_dense_tensors(list(tensors))


def unflatten_all(vector: Tensor, tensors: Sequence[Tensor]) -> list[Tensor]:
    """The inverse of :func:`flatten_all`: views with the shapes of these tensors."""
    return list(torch._C._nn.unflatten_dense_tensors(vector, list(tensors)))


def has_native_bf16() -> bool:
    """Whether the CPU computes in bf16 without emulation."""
    return torch.cpu._is_avx512_bf16_supported()


def has_onednn_kernels(name: str) -> bool:
    """Whether oneDNN has kernels for "bf16" or "fp16" on this CPU."""
    if not torch.backends.mkldnn.is_available():  # type: ignore[no-untyped-call]
        return False  # a build without oneDNN, such as that for macOS, lacks the operator below
    return bool(getattr(torch.ops.mkldnn, f"_is_mkldnn_{name}_supported")())


_COMPILER = "torch._dynamo"
"""PyTorch's compiler, whose import takes as long as that of torch itself."""


def import_compiler() -> None:
    """Imports the compiler ahead of the first optimizer: before ranks are forked, or before a measurement."""
    import_module(_COMPILER)


def defer_compiler() -> AbstractContextManager[object]:
    """Lets torch's optimizers work without the compiler until other code imports it.

    Their methods import it only to keep it from tracing them. Nothing is traced before that import, so the undecorated
    methods give the same results. Methods with unknown decorators stay as they are.

    Returns:
        A context whose end restores torch's classes.
    """
    restore = ExitStack()
    if _COMPILER in sys.modules:
        return restore
    for cls in (Optimizer, *Optimizer.__subclasses__()):
        if not cls.__module__.startswith(("torch.", "gossipsim.")):  # the code of the user's classes is part of keys
            continue
        for name, method in list(vars(cls).items()):
            match getattr(getattr(method, "__code__", None), "co_qualname", "").partition(".")[0]:
                case "_disable_dynamo":
                    replacement = method.__wrapped__
                case "_use_grad_for_differentiable":
                    replacement = _set_grad_mode(method.__wrapped__)
                case _:
                    continue
            setattr(cls, name, _replace_until_imported(method, replacement))
            restore.callback(setattr, cls, name, method)
    return restore


def _replace_until_imported(original: Callable[..., Any], replacement: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return (original if _COMPILER in sys.modules else replacement)(*args, **kwargs)

    return method


def _set_grad_mode(step: Callable[..., Any]) -> Callable[..., Any]:
    def method(self: Optimizer, *args: Any, **kwargs: Any) -> Any:
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return step(self, *args, **kwargs)

    return method


def override_operator(name: str, kernel: Callable[..., Any], keys: Iterable[str]) -> AbstractContextManager[object]:
    """Gives a composite operator of aten a kernel for some dispatch keys.

    Returns:
        A context whose end removes the kernel.
    """
    restore = ExitStack()
    operator = getattr(torch.ops.aten, name).default
    restore.callback(operator._dispatch_cache.clear)  # torch.compile would keep looking for the kernel
    library = restore.enter_context(torch.library._scoped_library("aten", "IMPL"))
    with suppress(RuntimeError):  # the user's code has registered a kernel of its own, which stays
        for key in keys:
            library.impl(name, kernel, key)
    return restore


def call_composite(name: str, *args: Any, **kwargs: Any) -> Any:
    """Calls torch's own implementation of an operator that :func:`override_operator` has replaced."""
    return getattr(torch.ops.aten, name).default.decompose(*args, **kwargs)


HANDLES_LOSS_SCALING = "_step_supports_amp_scaling"
"""With this attribute, GradScaler always calls an optimizer's `step`, and sets its `grad_scale` and `found_inf`.

Without it, GradScaler does not call `step` after an overflow, which then looks like a shorter data loader.
"""


def mark_as_stepped(optimizer: Optimizer) -> None:
    """Keeps a scheduler from warning that it has stepped before its optimizer."""
    vars(optimizer)["_opt_called"] = True


def list_non_persistent_buffers(module: nn.Module) -> set[str]:
    """The names of the module's own buffers that its `state_dict` leaves out."""
    return module._non_persistent_buffers_set


def get_active_ddp() -> nn.Module | None:
    """The DistributedDataParallel whose forward pass is running, if any."""
    return nn.parallel.DistributedDataParallel._active_ddp_module


def allows_graph_breaks() -> bool:
    """While `torch.compile` traces: whether it may leave the graph, unlike with `fullgraph`."""
    tracer = getattr(sys.modules["torch._dynamo.symbolic_convert"].tls, "current_tx", None)
    if tracer is None:  # `torch.export` runs the model without this tracer
        return True
    return not (tracer.one_graph or tracer.error_on_graph_break)


vars(allows_graph_breaks)["_dynamo_marked_constant"] = True  # `assume_constant_result`, which would import Dynamo


def has_compiled() -> bool:
    """Whether `torch.compile` has traced any code in this process."""
    frames = sys.modules.get("torch._dynamo.convert_frame")
    return frames is not None and frames.FRAME_COUNTER > 0


def is_tagged_by_compiler(module: nn.Module) -> bool:
    """Whether `torch.compile` refers weakly to a module, as to all that are created after its first use."""
    guards = sys.modules.get("torch._dynamo.mutation_guard")
    return guards is not None and module in guards.GenerationTracker.generation_values


def read_group_timeout(group: Any) -> float | None:
    """The timeout of a process group in seconds; None if its backend has no options, as with MPI."""
    for device in ("cpu", "cuda"):
        with suppress(AttributeError, RuntimeError):  # a group may have no backend for this device
            return float(group._get_backend(torch.device(device)).options._timeout.total_seconds())
    return None


_COMPILED_CHILD = "_orig_mod"


def unwrap_compiled(module: nn.Module) -> nn.Module:
    """The module that `torch.compile` has wrapped; any other module itself."""
    inner = dict(module.named_children()).get(_COMPILED_CHILD)
    return module if inner is None else unwrap_compiled(inner)


def strip_compiled(name: str) -> str:
    """The name that a parameter or a buffer has without `torch.compile`.

    >>> strip_compiled("_orig_mod.head.weight")
    'head.weight'
    """
    return ".".join(part for part in name.split(".") if part != _COMPILED_CHILD)


class DispatchMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A context that sees every operator, and does not import the compiler."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


COPY_OPERATORS = (torch.ops.aten.clone.default, torch.ops.aten._to_copy.default)
"""The operators behind `tensor.clone()` and `tensor.to(...)`."""


def is_operator(function: object) -> bool:
    """Whether a function is one that a :class:`DispatchMode` sees."""
    return isinstance(function, torch._ops.OpOverload)


def list_written_tensors(operator: Any, args: Sequence[Any], keywords: Mapping[str, Any]) -> list[Tensor]:
    """The arguments that an operator changes in place."""
    if operator is torch.ops.aten.native_batch_norm.default:  # its schema does not say so
        return [statistic for statistic in args[3:5] if statistic is not None and args[5]]
    if not operator._schema.is_mutable:
        return []
    parameters = operator._schema.arguments
    by_name = dict(zip((parameter.name for parameter in parameters), args, strict=False)) | dict(keywords)
    written = [by_name.get(parameter.name) for parameter in parameters if parameter.is_write]
    return [leaf for leaf in pytree.tree_leaves(written) if isinstance(leaf, Tensor)]


def get_operator_kernel(operator: Any) -> Callable[..., Any]:
    """The function behind an operator, whose call passes through no Python code."""
    kernel: Callable[..., Any] = operator._op
    return kernel


def list_python_bindings(operator: Any) -> list[Callable[..., Any]]:
    """The functions with the name of an operator, the fastest first."""
    packet = operator.overloadpacket
    modules = torch._C._VariableFunctions, torch._C._nn
    return [getattr(module, packet.__name__) for module in modules if hasattr(module, packet.__name__)]


def identify_storage(tensor: Tensor) -> int:
    """A number that tensors share if they are views of the same memory. A sparse or wrapped one has its own."""
    try:
        return int(torch._C._storage_address(tensor))  # type: ignore[attr-defined]
    except RuntimeError:
        return id(tensor)
