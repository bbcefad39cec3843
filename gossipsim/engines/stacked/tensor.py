"""One forward and backward pass for many nodes: tensors with a hidden leading dimension of nodes.

The model's `forward` and the task's loss run on :class:`Stacked` tensors, which look like those of one node. Every
operation computes for each node what it would compute for that node alone, up to rounding. `torch.vmap` does that for
all but a few operations, which have a rule in :data:`RULES`. Unsupported operations raise :class:`Unstackable`.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from gossipsim.engines.refusals import Unstackable
from gossipsim.utils.torch_private import disable_subclass_dispatch, pytree

NodeStreamContext = Callable[[int], AbstractContextManager[object]]
"""The position of a node -> a context in which random numbers come from its stream."""

VIEW_OPS = frozenset({"view", "to"})
"""Rules whose result can share its memory with their input."""

IN_PLACE_OPS = {"iadd": "add", "add_": "add", "relu_": "relu"}
"""In-place operations, and the rules that compute their values. See :func:`_apply_in_place`."""

_use_node_stream: NodeStreamContext | None = None


@contextmanager
def draw_per_node(use_node_stream: NodeStreamContext) -> Iterator[None]:
    """A context in which dropout takes each node's mask from the stream of that node."""
    global _use_node_stream  # noqa: PLW0603  torch calls `Stacked`, so it cannot be an argument
    previous = _use_node_stream
    _use_node_stream = use_node_stream
    try:
        yield
    finally:
        _use_node_stream = previous


class Stacked(Tensor):
    """n tensors of equal shape that look like one tensor of that shape.

    Attributes:
        nodes: The tensors, (n, *shape).
        aliases: Weak references to all views of the same intermediate result. None for parameters and batches.
    """

    nodes: Tensor
    aliases: list[Callable[[], object]] | None = None

    @staticmethod
    def __new__(cls, nodes: Tensor) -> Stacked:
        wrapper: Stacked = Tensor._make_wrapper_subclass(cls, nodes.shape[1:], dtype=nodes.dtype, device=nodes.device)
        wrapper.nodes = nodes
        return wrapper

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        name = getattr(func, "__name__", "").removeprefix("__").removesuffix("__") or str(func)
        if name in _SAME_FOR_ONE_NODE or (name == "get" and _get_property_name(func) in _SAME_FOR_ONE_NODE):
            with disable_subclass_dispatch():
                return func(*args, **(kwargs or {}))
        options = dict(kwargs or {})
        if _prefers_rule(name, args, options):
            return _apply_rule(name, args, options)
        if name.startswith("dropout") and options.get("p") and options.get("training"):
            return _apply_node_dropout(func, args, options)
        return _apply_vmap(func, args, options)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        raise Unstackable(f"{func} is not supported for stacked nodes")

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return f"Stacked({self.nodes.shape[0]} nodes, shape={tuple(self.shape)}, dtype={self.dtype})"


_SAME_FOR_ONE_NODE = frozenset(
    {"shape", "dtype", "device", "ndim", "layout", "is_cuda", "is_sparse", "is_quantized", "is_nested"}
    | {"size", "dim", "numel", "len", "is_floating_point", "is_complex", "element_size", "nelement"}
)
"""Properties and methods that return the value for one node without a rule."""


def _prefers_rule(name: str, args: Sequence[Any], options: Mapping[str, Any]) -> bool:
    """Whether an operation uses its rule instead of `torch.vmap`.

    The layers of a ResNet do. Their images then stay (batch, nodes * channels, height, width) in memory, while
    `torch.vmap` would rearrange them in each layer.
    """
    if name in ("view", "contiguous", "to"):  # the memory of stacked nodes is not laid out like that of one
        return isinstance(args[0], Stacked)
    tensors = [value for value in (*args, *options.values()) if isinstance(value, Tensor)]
    if not args or not all(isinstance(tensor, Stacked) for tensor in tensors):
        return False
    if name in ("conv2d", "max_pool2d"):
        return bool(args[0].nodes.dim() == 5)
    if name == "batch_norm":
        return len(args) == 3  # that of torch.nn.functional
    if IN_PLACE_OPS.get(name, name) not in ("relu", "add") or options.keys() - {"inplace"} or len(tensors) < len(args):
        return False
    are_alike = len({(tensor.nodes.shape, tensor.nodes.dtype) for tensor in args}) == 1
    is_in_place = name in IN_PLACE_OPS or options.get("inplace")
    return are_alike and (not is_in_place or (torch.is_grad_enabled() and _has_no_other_view(args[0])))


def _has_no_other_view(target: Tensor) -> bool:
    return sum(alias() is not None for alias in getattr(target, "aliases", None) or ()) == 1


def _apply_rule(name: str, args: Sequence[Any], options: dict[str, Any]) -> Any:
    if options.pop("inplace", False) or name in IN_PLACE_OPS:
        return _apply_in_place(name, args, options)
    result = RULES[name](*args, **options)
    if result is not args[0]:
        result.aliases = args[0].aliases if name in VIEW_OPS else []
        if result.aliases is not None:
            result.aliases.append(weakref.ref(result))
    return result


def _apply_in_place(name: str, args: Sequence[Any], options: dict[str, Any]) -> Any:
    """Replaces the values of an intermediate result. That equals writing to it, since it has no other view."""
    target = args[0]
    target.nodes = RULES[IN_PLACE_OPS.get(name, name)](*args, **options).nodes
    return target


def _apply_vmap(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Calls a function once for all nodes."""
    leaves, structure = pytree.tree_flatten((args, kwargs))
    stacked = {id(leaf): leaf.nodes for leaf in leaves if isinstance(leaf, Stacked)}
    for leaf in leaves:
        if isinstance(leaf, Stacked) and leaf.aliases is not None:
            leaf.aliases.append(lambda: True)  # stands for the result, which may be a view

    def call_one_node(node_tensors: dict[int, Tensor]) -> Any:
        positional, named = pytree.tree_unflatten([node_tensors.get(id(leaf), leaf) for leaf in leaves], structure)
        results[:], result_structure[0] = pytree.tree_flatten(function(*positional, **named))
        return [leaf_result for leaf_result in results if isinstance(leaf_result, Tensor)]

    results: list[Any] = []
    result_structure = [structure]
    try:
        dtypes = _find_autocast_types(function, leaves, structure)
        if dtypes[:1] == [torch.float32]:  # autocast would raise the precision of the inputs
            stacked = {key: nodes.float() if nodes.dtype == torch.bfloat16 else nodes for key, nodes in stacked.items()}
        with sdpa_kernel(SDPBackend.MATH) if "attention" in function.__name__ else nullcontext():  # has a batched form
            batched = torch.vmap(call_one_node)(stacked)
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        raise Unstackable(f"{function.__name__} is not supported for stacked nodes") from error
    converted = [tensor.to(dtype) for tensor, dtype in zip(batched, dtypes, strict=False)]
    tensors = iter([*converted, *batched[len(converted) :]])
    outputs = [Stacked(next(tensors)) if isinstance(leaf_result, Tensor) else leaf_result for leaf_result in results]
    return pytree.tree_unflatten(outputs, result_structure[0])


_autocast_types: dict[Hashable, list[torch.dtype]] = {}
"""The results of :func:`_find_autocast_types`, by the function and the types of its arguments."""


def _find_autocast_types(function: Callable[..., Any], leaves: Sequence[Any], structure: Any) -> list[torch.dtype]:
    """The types of the tensors that a call returns for one node under autocast; none without autocast.

    `torch.vmap` splits operations before autocast sees them. A linear layer would add its bias in float32, for example.
    """
    if not any(map(torch.is_autocast_enabled, ("cuda", "cpu"))):
        return []
    key = function, str(structure), *map(_describe_type, leaves)
    if key not in _autocast_types:
        with torch.no_grad():  # on copies, since the call may write to its arguments
            own = [leaf.nodes[0] if isinstance(leaf, Stacked) else leaf for leaf in leaves]
            positional, named = pytree.tree_unflatten(pytree.tree_map_only(Tensor, torch.clone, own), structure)
            results, _ = pytree.tree_flatten(function(*positional, **named))
        _autocast_types[key] = [result.dtype for result in results if isinstance(result, Tensor)]
    return _autocast_types[key]


def _describe_type(value: object) -> object:
    """The properties of an argument that can decide the type of a result."""
    if isinstance(value, Tensor):
        return value.dtype, value.dim() == 0  # scalars count less in type promotion
    return value if isinstance(value, torch.dtype | str | bool) else type(value)


def _apply_node_dropout(dropout: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Stacked:
    """Dropout with the masks that the nodes would draw by themselves."""
    assert _use_node_stream is not None
    X, masks = args[0].nodes, []
    ones = X.new_ones(X.shape[1:])
    for k in range(len(X)):
        with _use_node_stream(k):
            masks.append(dropout(ones, **{**kwargs, "inplace": False}))
    return Stacked(X.mul_(torch.stack(masks)) if kwargs.get("inplace") else X * torch.stack(masks))


def _get_property_name(func: Callable[..., Any]) -> str:
    return str(getattr(getattr(func, "__self__", None), "__name__", ""))


def unwrap_stacked(value: Any) -> Any:
    """The tensor (n, *shape) of a Stacked; other values unchanged."""
    return value.nodes if isinstance(value, Stacked) else value


def _apply_view(X: Stacked, *shape: Any) -> Stacked:
    sizes = shape if not shape or isinstance(shape[0], int) else shape[0]
    return Stacked(X.nodes.reshape(X.nodes.shape[0], *sizes))


def _apply_to(X: Stacked, *args: Any, **kwargs: Any) -> Stacked:
    return Stacked(X.nodes.to(*map(unwrap_stacked, args), **kwargs))


def _apply_conv2d(X: Stacked, weight: Stacked, bias: Stacked | None = None, *args: Any, **kwargs: Any) -> Stacked:
    """A grouped convolution, with one group of channels per node."""
    options = dict(zip(("stride", "padding", "dilation", "groups"), args, strict=False)) | kwargs
    options["groups"] = X.nodes.shape[0] * options.get("groups", 1)
    parameters = _join_channels(weight), _join_channels(bias)
    return _apply_to_channels(X, lambda images: functional.conv2d(images, *parameters, **options))


def _apply_max_pool2d(X: Stacked, *args: Any, **kwargs: Any) -> Stacked:
    def pool(images: Tensor) -> Tensor:
        if not images.is_cuda:  # several times as fast there
            images = images.contiguous(memory_format=torch.channels_last)
        # In the other layout, `flatten` would copy the result, and so miss a later change to it.
        pooled: Tensor = functional.max_pool2d(images, *args, **kwargs)
        return pooled.contiguous()

    return _apply_to_channels(X, pool)


def _apply_batch_norm(X: Stacked, *args: Any, **kwargs: Any) -> Stacked:
    statistics = [_join_channels(value) for value in args]
    options = {name: _join_channels(value) for name, value in kwargs.items()}
    return _apply_to_channels(X, lambda images: functional.batch_norm(images, *statistics, **options))


def _join_channels(value: Any) -> Any:
    """(nodes * channels, ...) for a Stacked; other values unchanged."""
    return value.nodes.flatten(0, 1) if isinstance(value, Stacked) else value


def _apply_to_channels(X: Stacked, function: Callable[[Tensor], Tensor]) -> Stacked:
    """Calls a function on images with the channels of all nodes: (batch, nodes * channels, height, width)."""
    images = X.nodes.transpose(0, 1).flatten(1, 2)
    return Stacked(torch.unflatten(function(images), 1, (len(X.nodes), -1)).transpose(0, 1))


RULES: dict[str, Callable[..., Stacked]] = {
    "view": _apply_view,
    "contiguous": lambda X, memory_format=None: X,
    "to": _apply_to,
    "conv2d": _apply_conv2d,
    "max_pool2d": _apply_max_pool2d,
    "batch_norm": _apply_batch_norm,
    "relu": lambda X: Stacked(X.nodes.relu()),
    "add": lambda X, Y: Stacked(X.nodes + Y.nodes),
}
"""Implementations of torch functions and methods, by name. That of the operator `__add__` is "add"."""
