"""The roles of a model's parameters, by which Muon and Scion treat them.

    embedding   weights of nn.Embedding and nn.EmbeddingBag; position embeddings and class tokens
    vector      fewer than two dimensions, weights of normalization layers, and scales such as (channels, 1, 1)
    output      the weight that is used last; it may be tied to an embedding
    input       the first of the other weights
    hidden      the remaining ones

The order of use comes from a symbolic trace (torch.fx) of a copy without values, so no data and no backward pass are
needed. If the forward pass cannot be traced, for example because it branches on its input, or if it does not use
the layer that is defined last, the order of definition counts. It also counts within a layer with weights of its own.
"""

from __future__ import annotations

import copy
import re
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import fx, nn

from gossipsim.optim.constraints.stacks import report_guess
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.streams import seeded
from gossipsim.utils.torch_private import strip_compiled, unwrap_compiled

Role = Literal["input", "hidden", "output", "embedding", "vector"]
Architecture = Literal["mlp", "cnn", "transformer"]

_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)
_NORMALIZATIONS = (nn.LayerNorm, nn.RMSNorm)
_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)
_TABLE_NAME = re.compile(r"(^|_)(pos|positions?|positional|(cls|class)_token)(_|$)")
_ATTENTION_NAME = re.compile(r"attention|attn|query|qkv|(^|\.)wpe$", re.IGNORECASE)
_WEIGHT_NAME = re.compile("weight|kernel|filter")
_MAX_LISTED_NAMES = 3


@dataclass(frozen=True)
class Roles:
    """The roles of a model's parameters, frozen ones included.

    Attributes:
        matrices: The weights that are not embeddings or vectors, from input to output.
        order: Which order was used, in words.
        has_compiled_function: Whether a function with `torch.compile` has prevented the trace.
    """

    by_parameter: Mapping[nn.Parameter, Role]
    matrices: Sequence[nn.Parameter]
    architecture: Architecture
    order: str
    has_compiled_function: bool = False


def assign_roles(model: nn.Module, *, by_call_order: bool = True) -> Roles:
    """Assigns roles by module type and call order. The model and the random generators are left unchanged.

    >>> list(assign_roles(nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))).by_parameter.values())
    ['input', 'vector', 'output', 'vector']
    """
    named = list_weights(model)
    free = {p: role for name, p in named if len(named) > 1 and (role := _classify_free_parameter(name, p))}
    weights, order = [p for _, p in named if p not in free], "order of definition"
    has_compiled_function = False
    if len(weights) > 1 and by_call_order:
        try:
            used = _list_used_weights(model, set(free))
        except Exception as error:  # user code can raise anything for symbolic inputs
            order += f", since forward() cannot be traced ({type(error).__name__})"
            has_compiled_function = "dynamo-optimized" in str(error)  # torch raises a plain RuntimeError
        else:
            if weights[-1] in set(used):
                weights, order = [*dict.fromkeys([*used, *weights]), used[-1]], "call order"
            else:  # a training step may call it on the outputs
                order += ", since forward() does not use the last layer"
    has_attention = "embedding" in free.values() or _has_layer(model, nn.MultiheadAttention)
    convolved = sum(module.weight.numel() for module in model.modules() if isinstance(module, _CONVOLUTIONS))
    is_transformer = has_attention and 2 * convolved < sum(p.numel() for p in set(weights))
    roles = build_roles(model, weights, free, "transformer" if is_transformer else guess_architecture(model), order)
    return replace(roles, has_compiled_function=has_compiled_function)


def list_weights(model: nn.Module) -> list[tuple[str, nn.Parameter]]:
    """Parameters with two or more dimensions outside of embeddings and normalizations. Tied ones repeat."""
    return [
        (name, p)
        for name, p in model.named_parameters(remove_duplicate=False)
        if p.ndim >= 2 and not isinstance(model.get_submodule(name.rpartition(".")[0]), _EMBEDDINGS + _NORMALIZATIONS)
    ]


def _classify_free_parameter(path: str, p: nn.Parameter) -> Role | None:
    """The role of a parameter that has several dimensions, but is not a linear map; None for the weight of a layer."""
    if _WEIGHT_NAME.search(path):
        return None
    if _TABLE_NAME.search(path.rpartition(".")[2]):
        return "embedding"
    if p.ndim >= 3 and p.numel() in p.shape:
        return "vector"
    return "embedding" if p.ndim >= 3 and len(p) == 1 else None


def _has_layer(model: nn.Module, types: type | tuple[type, ...]) -> bool:
    return any(isinstance(module, types) for module in model.modules())


def has_attention_or_positions(model: nn.Module) -> bool:
    """Whether the names of its modules, their classes or its tables suggest attention or a position embedding."""
    modules = [text for name, module in model.named_modules() for text in (name, type(module).__name__)]
    tables = [part for name, p in model.named_parameters() if p.ndim >= 2 for part in name.split(".")]
    return any(map(_ATTENTION_NAME.search, modules)) or any(map(_TABLE_NAME.search, tables))


def guess_architecture(model: nn.Module) -> Architecture:
    """The kind of a model, from the types of its layers alone."""
    if _has_layer(model, _CONVOLUTIONS):
        return "cnn"
    return "transformer" if _has_layer(model, (nn.Embedding, nn.MultiheadAttention)) else "mlp"


def build_roles(
    model: nn.Module,
    weights: Sequence[nn.Parameter],
    free: Mapping[nn.Parameter, Role],
    architecture: Architecture,
    order: str,
) -> Roles:
    """The roles for `weights` in this order. `free` has those of the parameters that are not linear maps."""
    tables = {module.weight for module in model.modules() if isinstance(module, _EMBEDDINGS)}
    matrices = [p for p in dict.fromkeys(weights) if p not in tables]
    roles: dict[nn.Parameter, Role] = {p: "embedding" if p in tables else "vector" for p in model.parameters()}
    roles.update(free)
    roles.update({p: "hidden" if index else "input" for index, p in enumerate(matrices)})
    if weights:
        roles[weights[-1]] = "output"
    return Roles(roles, matrices, architecture, order)


def _list_used_weights(model: nn.Module, free: set[nn.Parameter]) -> list[nn.Parameter]:
    """The weights, except those in `free`, each time that the forward pass uses them."""
    parameters, used = dict(model.named_parameters(prefix="model", remove_duplicate=False)), []
    named = [(f"model.{name}", p) for name, p in list_weights(model) if p not in free]
    candidates = {p for _, p in named} | {m.weight for m in model.modules() if isinstance(m, nn.Embedding)}
    for node in _trace_forward(model, {name.rpartition(".")[0] for name, _ in named}).nodes:
        if node.op == "call_module":
            used += [p for name, p in named if name.startswith(f"{node.target}.")]
        elif not _reads_metadata(node):
            read = [parameters.get(str(source.target)) for source in node.all_input_nodes if source.op == "get_attr"]
            used += [p for p in read if p is not None and p in candidates]
    return used


def _reads_metadata(node: fx.Node) -> bool:
    if node.target is getattr:
        return node.args[1] not in ("T", "mT")
    return node.op == "output" or node.target in ("size", "dim", "numel", "to", "type_as", "new_zeros", "new_ones")


class _Caller(nn.Module):
    """Calls a model with symbols for its required arguments."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        arguments = get_signature(unwrap_compiled(model).forward).parameters.values()
        self.count = max(1, sum(a.default is a.empty and a.kind < a.VAR_POSITIONAL for a in arguments))

    def forward(self, x: Any) -> None:
        self.model(*[x] * self.count)


class _LayerTracer(fx.Tracer):
    """Records the calls of layers, without entering them and without running hooks."""

    def __init__(self, layers: set[str]) -> None:
        super().__init__()
        self._layers = layers

    def call_module(self, m: nn.Module, forward: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        m = unwrap_compiled(m)
        path = self.path_of_module(m)
        if strip_compiled(f"{path}.") != "model." and (path in self._layers or self.is_leaf_module(m, path)):
            return self.create_proxy("call_module", path, args, kwargs)
        return m.forward(*args, **kwargs)


def _trace_forward(model: nn.Module, layers: set[str]) -> fx.Graph:
    """The graph of a forward pass in evaluation mode, with names that start with "model"."""
    shells: dict[int, Any] = {id(b): torch.empty(b.shape, dtype=b.dtype, device="meta") for b in model.buffers()}
    for p in model.parameters():
        shells[id(p)] = nn.Parameter(torch.empty(p.shape, dtype=p.dtype, device="meta"), p.requires_grad)
    with seeded(0, None, "roles"), warnings.catch_warnings(action="ignore"):
        return _LayerTracer(layers).trace(_Caller(copy.deepcopy(model, shells)).eval())


_assignments: ContextVar[list[str] | None] = ContextVar("assignments", default=None)


@contextmanager
def record_assignments() -> Iterator[list[str]]:
    """Collects, in one line each, the roles of the optimizers that are built in the block, by whichever function."""
    assignments: list[str] = []
    token = _assignments.set(assignments)
    try:
        yield assignments
    finally:
        _assignments.reset(token)


_shared_roles: ContextVar[list[tuple[nn.Module, Roles]] | None] = ContextVar("shared roles", default=None)


@contextmanager
def share_roles() -> Iterator[None]:
    """A context for building the optimizers of copies of a model. Only the first forward pass is traced."""
    token = _shared_roles.set([])
    try:
        yield
    finally:
        _shared_roles.reset(token)


def _assign_shared_roles(model: nn.Module) -> Roles:
    known = _shared_roles.get()
    for first, roles in known or ():
        if _describe_parameters(first) == _describe_parameters(model):
            own = dict(zip(first.parameters(), model.parameters(), strict=True))
            by_parameter = {own[p]: role for p, role in roles.by_parameter.items()}
            return replace(roles, by_parameter=by_parameter, matrices=[own[p] for p in roles.matrices])
    roles = assign_roles(model)
    if known is not None:
        known.append((model, roles))
    return roles


def _describe_parameters(model: nn.Module) -> object:
    return type(model), [(name, p.shape) for name, p in model.named_parameters()]


def choose_by_role(model: nn.Module, choose: Callable[[Roles], list[Any]], title: Callable[[Roles], str]) -> list[Any]:
    """Returns `choose(roles)`, an optimizer's settings per parameter, and reports to :func:`record_assignments`."""
    roles = _assign_shared_roles(model)
    if roles.has_compiled_function:
        report_guess(
            WarningText(
                "parameter-roles",
                f"{title(roles)}: a compiled function prevents tracing forward(), so the roles of the parameters "
                "follow the order of definition; check that the input layer is defined first and the output layer "
                "last, or apply torch.compile to the model instead",
            )
        )
    if (assignments := _assignments.get()) is not None:
        assignments.append(f"{title(roles)}, {_describe_roles(model, roles)}")
    return choose(roles)


def _describe_roles(model: nn.Module, roles: Roles) -> str:
    texts = []
    for role in ("input", "output", "embedding", "hidden", "vector"):
        names = [name for name, p in model.named_parameters() if p.requires_grad and roles.by_parameter[p] == role]
        if names:
            texts.append(f"{role}: {', '.join(names) if len(names) <= _MAX_LISTED_NAMES else f'{len(names)} tensors'}")
    return f"by {roles.order}; {'; '.join(texts)}"
