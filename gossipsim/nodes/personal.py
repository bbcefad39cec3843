"""Personal parameters: each node trains them, but never sends them.

    (u_i, v_i) <- a step of node i's optimizer, along the strategy's direction for u_i and the plain gradient for v_i
    u          <- the strategy's exchange

A strategy gets :class:`SharedNodes`, whose rows have only the shared parameters u, so it needs no code for them.
One node: the strategy's step for u, and the plain optimizer for v.

Source: Arivazhagan, Aggarwal, Singh and Choudhary, "Federated Learning with Personalization Layers", arXiv 1912.00818;
Li et al., "FedBN: Federated Learning on Non-IID Features via Local Batch Normalization", ICLR 2021.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import compress
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from gossipsim.engines.layout import RowLayout, allocate_zero_rows, list_trainable_parameters
from gossipsim.engines.queries import Data
from gossipsim.nodes.nodes import Nodes
from gossipsim.utils.torch_private import strip_compiled

if TYPE_CHECKING:
    from gossipsim.optim.constraints import ConstraintSet

MAX_LISTED_NAMES = 20
"""An error lists this many parameters: the first and the last ones, where a head usually is."""


@dataclass(frozen=True)
class Personal:
    """The parts of a model that stay on their node. It is false if there are none.

    Attributes:
        parameters, buffers: Their names.
        is_shared: For each parameter of a row, whether it is sent. Empty if nothing is personal.
    """

    parameters: tuple[str, ...] = ()
    buffers: tuple[str, ...] = ()
    is_shared: tuple[bool, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.names)

    @property
    def names(self) -> tuple[str, ...]:
        """Those of the parameters, then those of the buffers."""
        return self.parameters + self.buffers

    def find_columns(self, layout: RowLayout, *, shared: bool) -> list[slice]:
        """The columns of the shared or of the personal parameters. Adjacent ones are joined."""
        spans: list[slice] = []
        for span in compress(layout.slices, (flag == shared for flag in self.is_shared)):
            if spans and spans[-1].stop == span.start:
                spans[-1] = slice(spans[-1].start, span.stop)
            else:
                spans.append(span)
        return spans


def read_patterns(personal: object) -> tuple[str, ...]:
    """The argument `personal` as a tuple of patterns.

    Raises:
        ValueError: It is not None, a pattern or a list of them.
    """
    if personal is None:
        return ()
    patterns = [personal] if isinstance(personal, str) else personal
    if not (isinstance(patterns, list | tuple) and all(isinstance(pattern, str) for pattern in patterns)):
        raise ValueError(f'personal must be a list of patterns of names, such as ["head.*"], got {personal!r}')
    return tuple(patterns)


def select_personal(model: nn.Module, patterns: Sequence[str]) -> Personal:
    """The parameters and buffers that match shell patterns, and the buffers of modules whose parameters all match.

    A tied parameter is personal if any of its names matches.

    >>> select_personal(nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)), ["1.weight", "1.bias"]).buffers
    ('1.running_mean', '1.running_var', '1.num_batches_tracked')

    Raises:
        ValueError: A pattern matches nothing, or no parameter is left to share.
    """
    if not patterns:
        return Personal()
    trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
    tensors: list[tuple[str, Tensor]] = list(model.named_buffers(remove_duplicate=False))
    tensors += [(name, p) for name, p in model.named_parameters(remove_duplicate=False) if p.requires_grad]
    matched: set[int] = set()
    for pattern in patterns:
        matches = {id(tensor) for name, tensor in tensors if _matches(name, pattern)}
        if not matches:
            raise ValueError(f'"{pattern}" matches no trainable parameter; {_list_names(list(trainable))}')
        matched |= matches
    is_shared = tuple(id(p) not in matched for p in trainable.values())
    if not any(is_shared):
        raise ValueError(f"it matches all parameters, so nothing is left to send; {_list_names(list(trainable))}")
    for module in model.modules():
        own = {id(p) for p in module.parameters(recurse=False)}
        if own and own <= matched:
            matched |= set(map(id, module.buffers(recurse=False)))
    parameters = tuple(name for name, p in trainable.items() if id(p) in matched)
    return Personal(parameters, tuple(name for name, b in model.named_buffers() if id(b) in matched), is_shared)


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(strip_compiled(name), pattern)


def _list_names(names: list[str]) -> str:
    if len(names) > MAX_LISTED_NAMES:
        half = MAX_LISTED_NAMES // 2
        names = [*names[:half], f"{len(names) - 2 * half} more", *names[-half:]]
    return f"the model has {', '.join(names)}"


def take_columns(X: Tensor, spans: Sequence[slice], out: Tensor | None = None) -> Tensor:
    """Some columns of X (n, d) as aligned rows of their own."""
    widths = [span.stop - span.start for span in spans]
    if out is None:
        out = allocate_zero_rows(len(X), sum(widths), X.dtype, X.device)
    for span, part in zip(spans, torch.split(out, widths, dim=1), strict=True):
        part.copy_(X[:, span])
    return out


def put_columns(X: Tensor, spans: Sequence[slice], values: Tensor) -> None:
    """The inverse of :func:`take_columns`."""
    widths = [span.stop - span.start for span in spans]
    for span, part in zip(spans, torch.split(values, widths, dim=1), strict=True):
        X[:, span] = part


class SharedNodes(Nodes):
    """Nodes without their personal parameters.

    It has rows and a layout of its own. All other attributes are those of the whole nodes, for reading and writing.
    Operations that use the models run on the whole nodes, with the rows copied there and back.
    """

    _whole: Nodes
    _personal: Personal
    _shared_columns: list[slice]
    _personal_columns: list[slice]

    def __init__(self, whole: Nodes, personal: Personal) -> None:
        shared_columns = personal.find_columns(whole.layout, shared=True)
        vars(self).update(
            _whole=whole,
            _personal=personal,
            _shared_columns=shared_columns,
            _personal_columns=personal.find_columns(whole.layout, shared=False),
            _rows=take_columns(whole.X, shared_columns),
            layout=_select_layout(whole.layout, personal.is_shared),
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._whole, name)

    def __setattr__(self, name: str, value: object) -> None:
        if hasattr(type(self), name):  # a property, or a method that the caller wraps
            super().__setattr__(name, value)
        else:
            setattr(self._whole, name, value)

    def _copy_template(self) -> nn.Module:
        """A model whose personal parameters are frozen."""
        template = self._whole._copy_template()
        for p, is_shared in zip(list_trainable_parameters(template), self._personal.is_shared, strict=True):
            p.requires_grad_(is_shared)
        return template

    def read_rows(self) -> None:
        """Copies the shared parameters from the models."""
        take_columns(self._whole.X, self._shared_columns, self.X)

    def write_rows(self) -> None:
        """Copies the shared parameters to the models."""
        # Before the first `apply`, a write makes the round count as a step; see StepClock.
        if self.has_applied or self.X.is_meta or not torch.equal(self.X, self._narrow(self._whole.X)):
            put_columns(self._whole.X, self._shared_columns, self.X)

    @contextmanager
    def _on_models(self) -> Iterator[Nodes]:
        """Any operation can change the models: callbacks and the user's own loop run before a step's first oracle."""
        self.write_rows()
        yield self._whole
        self.read_rows()

    def _narrow(self, X: Tensor) -> Tensor:
        return take_columns(X, self._shared_columns)

    def _widen(self, X: Tensor, others: Tensor) -> Tensor:
        """Whole rows from shared ones, with the personal columns of `others` (n, d)."""
        if X.shape != self.X.shape:
            raise ValueError(f"expected {tuple(self.X.shape)}, a row per hosted node, not {tuple(X.shape)}")
        rows = take_columns(others, [slice(0, others.shape[1])])
        put_columns(rows, self._shared_columns, X)
        return rows

    def _widen_point(self, at: Tensor | None) -> Tensor | None:
        return None if at is None else self._widen(at, self._whole.X)

    def _widen_direction(self, V: Tensor) -> Tensor:
        return self._widen(V, V.new_zeros(()).expand_as(self._whole.X))

    def _get_kept_gradients(self) -> tuple[Tensor, Tensor]:
        """The personal gradients for the next `apply`, and whether each node has one, (n, 1).

        They are state of the algorithm, because a round can end with the gradient that the next one applies.
        """
        gradients = self._whole.rows("personal gradients", self._whole.layout.d - self.layout.d + 1)
        return gradients[:, :-1], gradients[:, -1:]

    def _drop_kept_gradients(self) -> None:
        if (gradients := self._kept.rows.get("personal gradients")) is not None:
            gradients.masked_fill_(self.hosting(self.acting), 0)

    def grad(
        self,
        at: Tensor | None = None,
        data: Data | Tensor = "batch",
        *,
        per_sample: bool = False,
        loss: Callable[..., Tensor] | None = None,
        args: Sequence[Any] = (),
    ) -> Tensor:
        with self._on_models() as whole:
            G = whole.grad(self._widen_point(at), data, per_sample=per_sample, loss=loss, args=args)
        if not isinstance(data, str) or data != "val":
            gradients, is_kept = self._get_kept_gradients()
            is_first = self.hosting(self.acting) & (is_kept == 0)
            mean = G.mean(1) if per_sample else G
            gradients[:] = torch.where(is_first, take_columns(mean, self._personal_columns), gradients)
            is_kept.masked_fill_(is_first, 1)
        return self._narrow(G.flatten(0, -2)).reshape(*G.shape[:-1], self.layout.d)

    def apply(self, G: Tensor) -> None:
        directions = self._widen_direction(G)
        put_columns(directions, self._personal_columns, self._get_kept_gradients()[0])
        with self._on_models() as whole:
            whole.apply(directions)
        self._drop_kept_gradients()

    def _clip_and_decay(self, G: Tensor) -> None:
        personal = self._get_kept_gradients()[0]
        gradients = self._widen_direction(G)  # the norm covers the personal parameters, too
        put_columns(gradients, self._personal_columns, personal)
        with self._on_models() as whole:
            whole._clip_and_decay(gradients)
        take_columns(gradients, self._shared_columns, G)
        take_columns(gradients, self._personal_columns, personal)

    def descend(self) -> None:
        with self._on_models() as whole:
            whole.descend()
        self._drop_kept_gradients()

    def repeat(self, step: Callable[[], None], count: int) -> None:
        self._whole.repeat(step, count)

    def end_step(self) -> None:
        with self._on_models() as whole:
            whole.end_step()

    def loss(self, at: Tensor | None = None, data: Data | Tensor = "batch") -> Tensor:
        with self._on_models() as whole:
            return whole.loss(self._widen_point(at), data)

    def forward(
        self,
        function: Callable[..., Any],
        *args: Any,
        at: Tensor | None = None,
        buffers: Tensor | None = None,
        data: Data | Tensor = "batch",
        train: bool = True,
    ) -> list[Any]:
        with self._on_models() as whole:
            return whole.forward(function, *args, at=self._widen_point(at), buffers=buffers, data=data, train=train)

    def read_optimizer_state(self, name: str) -> Tensor:
        return self._narrow(self._whole.read_optimizer_state(name))

    def write_optimizer_state(self, name: str, rows: Tensor) -> None:
        if rows.shape == self.X.shape[1:]:
            rows = rows.expand_as(self.X)
        with self._on_models() as whole:
            whole.write_optimizer_state(name, self._widen(rows, whole.read_optimizer_state(name)))

    def hvp(self, V: Tensor, at: Tensor | None = None, data: Data | Tensor = "batch") -> Tensor:
        with self._on_models() as whole:
            return self._narrow(whole.hvp(self._widen_direction(V), self._widen_point(at), data))

    def lmo(self, G: Tensor) -> Tensor:
        with self._on_models() as whole:
            return self._narrow(whole.lmo(self._widen_direction(G)))

    def prox(self, X: Tensor, step: float | Tensor = 1.0) -> Tensor:
        if isinstance(step, Tensor):
            step = self._widen(step.expand(self.X.shape), step.new_ones(()).expand_as(self._whole.X))
        with self._on_models() as whole:
            return self._narrow(whole.prox(self._widen(X, whole.X), step))

    def learning_rates(self, *, allow_zero: bool = False) -> Tensor:
        return self._narrow(self._whole.learning_rates(allow_zero=allow_zero))

    def read_buffers_of(self, rows: Sequence[int]) -> Tensor:
        return self._whole.read_buffers_of(rows)

    def write_buffers(self, B: Tensor) -> None:
        self._whole.write_buffers(B)

    def reset_optimizers(self) -> None:
        with self._on_models() as whole:
            whole.reset_optimizers()

    @property
    def sets(self) -> Sequence[ConstraintSet | None]:
        return list(compress(self._whole.sets, self._personal.is_shared))


def _select_layout(whole: RowLayout, is_shared: Sequence[bool]) -> RowLayout:
    """The layout of rows with only the shared parameters."""
    shapes = compress(whole.shapes, is_shared)
    layout = RowLayout(nn.ParameterList(torch.empty(shape, device="meta") for shape in shapes))
    layout.names = list(compress(whole.names, is_shared))
    layout.frozen = whole.frozen
    return layout
