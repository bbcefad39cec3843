"""The user's trainable parameters, and how they become a row.

Ordinary parameters are windows of the row, so nothing is copied. The others have a stand-in, whose values are copied to
and from the model whenever control passes between the strategy and the user's code. A parameter needs one if its window
would be misaligned. With several types, or with the shards of FSDP, all need one; these stand-ins form the mirror.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.spec.config import ConfigError
from gossipsim.spec.given import is_instance
from gossipsim.utils.torch_private import copy_all, list_versions

_FSDP = "torch.distributed.fsdp"

COMPILER_ALIGNMENT = 16
"""Bytes. `torch.compile` assumes that parameters begin at a multiple of it, and its GPU kernels crash otherwise."""


def is_sharded(tensor: Tensor) -> bool:
    """Whether it is a DTensor, as the parameters of FSDP2 are."""
    return is_instance(tensor, "torch.distributed.tensor", "DTensor")


def get_local(tensor: Any) -> Tensor:
    """The numbers of a tensor that this rank has, without a copy. Writing to them is invisible to autograd."""
    local: Tensor = tensor.detach().to_local().data if is_sharded(tensor) else tensor.data
    return local


@contextmanager
def mark_trainable(model: nn.Module, trainable: Iterable[Tensor]) -> Iterator[None]:
    """A context in which exactly these parameters of a model have `requires_grad`."""
    ids = set(map(id, trainable))
    switched = [p for p in model.parameters() if p.requires_grad != (id(p) in ids)]
    for p in switched:
        p.requires_grad_(id(p) in ids)
    try:
        yield
    finally:
        for p in switched:
            p.requires_grad_(id(p) not in ids)


class UserParameters:
    """The parameters of the user's model.

    Attributes:
        trainable: Those that form the row, in its order.
        device, dtype: Those of the row.
        row_model: The module whose trainable parameters are windows of the row.
        mirror: That module if it is not the model, otherwise None.
        windows: The windows of the row: each trainable parameter, or its stand-in.
        unused: The positions of the parameters that have not had a gradient yet.
        apart: The positions of those that the strategy must leave alone. It sees their stand-ins, which are not copied.

    Raises:
        ConfigError: They cannot form a row.
    """

    def __init__(self, model: nn.Module) -> None:
        if not isinstance(model, nn.Module):
            raise ConfigError([f"model: expected a torch.nn.Module, got a {type(model).__name__}"])
        self.model = model
        self._sharded_modules: list[Any] = [m for m in model.modules() if is_instance(m, _FSDP, "FSDPModule")]
        self._reshard()
        self.trainable = list_trainable_parameters(model)
        self._frozen = [p for p in model.parameters() if not p.requires_grad]
        if problem := _find_problem(model, self.trainable):
            raise ConfigError([f"model: {problem}"])
        self._kinds = [(p.dtype, p.device) for p in self.trainable]
        self.device = self.trainable[0].device
        self.dtype = functools.reduce(torch.promote_types, (p.dtype for p in self.trainable))
        self.is_sharded = any(map(is_sharded, self.trainable))
        self.mirror: nn.ParameterList | None = None
        if self.is_sharded or any(p.dtype != self.dtype for p in self.trainable):
            self.mirror = nn.ParameterList(get_local(p).to(self.dtype, copy=True) for p in self.trainable)
        self.row_model = model if self.mirror is None else self.mirror
        self.windows = list(self.mirror or self.trainable)
        self.unused = set() if self.is_sharded else set(range(len(self.trainable)))
        self.apart: set[int] = set()
        self._copied = set(range(len(self.mirror or ())))  # the positions whose values are copied
        start = 0
        for index, p in enumerate(self.trainable):
            if start % COMPILER_ALIGNMENT and self.mirror is None:
                self.windows[index] = nn.Parameter(p.data)
                self._copied.add(index)
            start += p.numel() * p.itemsize

    def check_frozen(self) -> None:
        """Raises ValueError if a frozen parameter has become trainable."""
        if self._frozen and any(p.requires_grad for p in self._frozen):
            raise ValueError(
                "a parameter was unfrozen, but only those that were trainable at the start are exchanged; "
                "close() this Decentralized and create a new one"
            )

    def check_kinds(self) -> None:
        """Raises ValueError if the model has moved to another type or device."""
        if [(p.dtype, p.device) for p in self.trainable] != self._kinds:
            raise ValueError("the model has changed its type or device; do that before you create Decentralized")

    def check_identity(self) -> None:
        """Raises ValueError if the model no longer has the parameters that the optimizer trains."""
        self._reshard()
        if not set(map(id, self.trainable)) <= set(map(id, self.model.parameters())):
            raise ValueError(
                "the model has new parameters, which neither the optimizer nor Decentralized knows; call "
                "load_state_dict() without assign=True, or before you create them"
            )

    def read_versions(self) -> list[object]:
        """A value for each parameter that changes with operations in place, except those on its `data`."""
        return list_versions(self.trainable)

    def exclude_from_gossip(self, positions: Collection[int]) -> None:
        """Keeps the present values of some parameters on this node: exchanges no longer write to them."""
        for index in positions:
            p = self.trainable[index]
            if self.windows[index] is p:
                self.windows[index] = nn.Parameter(p.data)
                p.data = p.data.clone()
        self.apart.update(positions)
        self._copied -= self.apart

    def note_gradients(self) -> None:
        """Counts the parameters that have a gradient as used. Those that were apart return to the row."""
        used = {index for index in self.unused if self.trainable[index].grad is not None}
        self.unused -= used
        self._copied |= used & self.apart
        self.apart -= used

    def copy_to_row(self) -> None:
        """Gives the stand-ins the values of the model."""
        if self._copied:
            self.check_kinds()
            copy_all(self._list_copied(self.windows), self._list_copied(self.trainable))

    def copy_to_model(self) -> None:
        """Makes the model use the present values of the row. They are rounded to the parameters' types."""
        torch.clear_autocast_cache()  # it has 16-bit copies of the earlier values
        if self._copied:
            self._reshard()
            copy_all(self._list_copied(self.trainable), self._list_copied(self.windows))

    def _list_copied(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        return [get_local(parameters[index]) for index in self._copied]

    def _reshard(self) -> None:
        """Frees the whole parameters that FSDP keeps after a forward pass. They would not follow their shards."""
        for module in self._sharded_modules:
            module.reshard()

    def list_gradients(self) -> list[Tensor | None]:
        """This rank's part of each gradient."""
        if not self.is_sharded:
            return [p.grad for p in self.trainable]
        return [None if p.grad is None else get_local(p.grad) for p in self.trainable]

    def swap_gradients(self, directions: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Gives the parameters other gradients, from this rank's parts. Returns their own."""
        own = [p.grad for p in self.trainable]
        if self.mirror is not None:
            directions = list(map(_convert_gradient, directions, self.trainable))
        self.set_gradients(directions)
        return own

    def set_gradients(self, gradients: Sequence[Tensor | None]) -> None:
        """Sets the `grad` of each parameter."""
        for p, gradient in zip(self.trainable, gradients, strict=True):
            p.grad = gradient


def _find_problem(model: nn.Module, parameters: Sequence[nn.Parameter]) -> str | None:
    if any(is_instance(module, _FSDP, "FullyShardedDataParallel") for module in model.modules()):
        return "FullyShardedDataParallel (FSDP1) is not supported; shard it with fully_shard (FSDP2)"
    if not parameters:
        return "it has no trainable parameters"
    if any(isinstance(p, nn.UninitializedParameter) for p in parameters):
        return "its lazy layers have no parameters yet; call it once on a batch first"
    if len(devices := sorted({str(p.device) for p in parameters})) > 1:
        return f"trainable parameters must be on one device, got {' and '.join(devices)}"
    if len({p.is_complex() for p in parameters}) > 1:
        return "trainable parameters must be all real or all complex"
    return None


def _convert_gradient(direction: Tensor | None, p: Any) -> Tensor | None:
    """A part of a row as the gradient of a parameter."""
    if direction is None:
        return None
    local = direction.to(p.dtype)
    if not is_sharded(p):
        return local
    gradient: Tensor = type(p.data).from_local(local, p.device_mesh, p.placements, shape=p.shape, stride=p.stride())
    return gradient
