"""Divergence: engines note it and where it has arisen, and the trainer reads it with the losses.

A non-finite value must be found where it has arisen, before averaging spreads it to other nodes.

A *mark* has the step, the operation within that step, and the kind of value. Each node keeps its first mark, so the
earliest mark of all nodes is the origin, on any number of processes. Marks never end a run. They expire if the node's
weights are finite a step later, as after an optimizer has skipped a gradient.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.utils.readback import record_event


class Cause(IntEnum):
    """The kind of value that is not finite."""

    LOSS = 0
    GRADIENT = 1
    WEIGHTS = 2


LAST_OPERATION = 2**20 - 1
"""The number of the operation that comes after all others of its step."""

_MAX_JOINED_BYTES = 1 << 28
"""Up to this size, a GPU copies tensors into one sooner than the host launches five kernels for each."""


def encode_mark(step: int, operation: int, cause: Cause) -> int:
    """A mark as one number, which is smaller for an earlier mark. It is exact in float64."""
    return (step * (LAST_OPERATION + 1) + operation) * len(Cause) + cause


def decode_mark(mark: int) -> tuple[int, int, Cause]:
    """The step, the operation and the cause."""
    moment, cause = divmod(mark, len(Cause))
    step, operation = divmod(moment, LAST_OPERATION + 1)
    return step, operation, Cause(cause)


class _Moment(NamedTuple):
    """When a check was made, and whether it may set marks."""

    step: int
    operation: int
    is_paused: bool


_Judge = Callable[[Tensor], None]
"""Sets the marks for some values on the CPU."""


class _Backlog:
    """The checks of a GPU. Each leaves one number per node there, and the host judges hundreds of them together."""

    BATCH_SIZE = 256

    def __init__(self) -> None:
        self._values: list[Tensor] = []
        self._judges: list[_Judge] = []
        self._arriving: deque[tuple[torch.cuda.Event, Tensor, list[int], list[_Judge]]] = deque()

    def add(self, values: Tensor, judge: _Judge) -> None:
        """Adds a check of values (rows,) that nothing else writes to."""
        self._values.append(values)
        self._judges.append(judge)

    def take(self, *, waits: bool) -> Iterator[tuple[Tensor, list[int], list[_Judge]]]:
        """The batches that have arrived, or all: their joined values, and the size and the judge of each check."""
        if len(self._values) >= (1 if waits else self.BATCH_SIZE):
            joined = torch.cat(self._values)
            copy = joined.to("cpu", non_blocking=True)
            sizes = [values.shape[0] for values in self._values]
            self._arriving.append((record_event(joined.device), copy, sizes, self._judges))
            self._values = []
            self._judges = []
        if waits and self._arriving:
            self._arriving[-1][0].synchronize()
        while self._arriving and self._arriving[0][0].query():  # type: ignore[no-untyped-call]
            yield self._arriving.popleft()[1:]


class Origins:
    """The marks of the hosted nodes. There are none before :meth:`enable`, as in a user's own loop.

    On a CPU, a check of finite values costs one sum. On a GPU, it costs one kernel and no wait: the host judges its
    result later, at the latest when :attr:`marks` is read.

    Engines call :meth:`mark`, :meth:`check_losses` and :meth:`check_optimizer_step` within an operation.
    :meth:`check_gradients` and :meth:`check_update` run at its end, before its result can be sent.

    Attributes:
        step: The number of the current step.
        is_paused: Whether marks are dropped, because the values have no effect on training.
    """

    def __init__(self, count: int) -> None:
        self.step = 1
        self._marks = torch.zeros(count, dtype=torch.int64, device="cpu")
        self.is_paused = False
        self._operation = 0
        self._X: Tensor | None = None
        self._may_have_marks = False
        self._backlog = _Backlog()

    @property
    def marks(self) -> Tensor:
        """The result of :func:`encode_mark` for each node, (n,) on the CPU; 0 if it has none."""
        self._judge_backlog(waits=True)
        return self._marks

    def enable(self, X: Tensor) -> None:
        """Starts to watch the rows (n, d)."""
        self._X = X

    def begin_step(self, step: int) -> None:
        if step != self.step:
            self.step = step
            self._operation = 0

    def load(self, k: int, mark: int) -> None:
        """Restores the mark of a node."""
        self.marks[k] = mark
        self._may_have_marks = True

    def mark(self, k: int, cause: Cause) -> None:
        """Marks a node whose value is known not to be finite."""
        if self._X is not None:
            self._judge_backlog(waits=True)  # an earlier mark takes precedence
            self._mark_where(self._now, slice(k, k + 1), self._marks.new_ones(1, dtype=torch.bool), cause)

    def check_losses(self, rows: slice, losses: Tensor) -> None:
        """Marks the nodes whose loss is not finite. Call it before they step, since their weights may be to blame."""
        X = self._X
        if X is None:
            return
        if X.is_cpu:
            self._mark_where(self._now, rows, find_non_finite_rows(X[rows]), Cause.WEIGHTS)
        # A copy, since the caller may reuse its memory. The user may compute a loss on the CPU.
        losses = losses.detach().reshape(-1).to(X.device, non_blocking=losses.is_cpu, copy=True)
        self._submit(losses, partial(self._judge_values, self._now, rows, Cause.LOSS))

    def check_optimizer_step(self, rows: slice, X: Tensor, gradients: Iterable[Tensor | None]) -> None:
        """Marks the nodes whose rows X a step has spoiled. It reads the gradients, each (rows, ...), only then."""
        if self._X is None or not X.is_cpu or _is_surely_finite(X):
            return
        is_spoiled = find_non_finite_rows(self._X[rows])
        for gradient in gradients:
            if gradient is not None and gradient.numel():
                values = gradient.to_dense().reshape(len(is_spoiled), -1)
                self._mark_where(self._now, rows, is_spoiled & find_non_finite_rows(values), Cause.GRADIENT)
        self._mark_where(self._now, rows, is_spoiled, Cause.WEIGHTS)

    def check_gradients(self, G: Tensor, rows: Sequence[int] = ()) -> None:
        """Ends an operation that returns gradients, with a row for each hosted node or for each of these `rows`."""
        if self._X is not None and not _is_surely_finite(G):
            magnitudes = _find_magnitudes(G)
            if len(G) < len(self._X):
                index = torch.tensor(rows, dtype=torch.int64, device="cpu").to(G.device, non_blocking=True)
                magnitudes = magnitudes.new_zeros(len(self._X)).index_copy_(0, index, magnitudes)
            self._submit(magnitudes, partial(self._judge_values, self._now, slice(None), Cause.GRADIENT))
        self._operation += 1

    def check_update(self, rows: Sequence[int], *, hides_gradients: bool) -> None:
        """Ends an operation that has updated these rows.

        Args:
            hides_gradients: Whether it has used gradients that were not checked. Compiled code does not keep them, and
                a GPU would take too long. A finite gradient can make a weight overflow, but hardly makes it NaN.
        """
        X = self._X
        if X is not None and (
            not X.is_cpu or self._may_have_marks or not _is_surely_finite(X if len(rows) == len(X) else X[list(rows)])
        ):
            self._submit(_find_magnitudes(X), partial(self._judge_update, self._now, hides_gradients))
        self._operation += 1

    @property
    def _now(self) -> _Moment:
        return _Moment(self.step, self._operation, self.is_paused)

    def _submit(self, values: Tensor, judge: _Judge) -> None:
        if values.is_cpu:
            judge(values)
        else:
            self._backlog.add(values, judge)
            self._judge_backlog(waits=False)

    def _judge_backlog(self, *, waits: bool) -> None:
        for joined, sizes, judges in self._backlog.take(waits=waits):
            if self._may_have_marks or not _is_surely_finite(joined):
                for values, judge in zip(torch.split(joined, sizes), judges, strict=True):
                    judge(values)

    def _judge_values(self, moment: _Moment, rows: slice, cause: Cause, values: Tensor) -> None:
        self._mark_where(moment, rows, ~values.isfinite(), cause)

    def _judge_update(self, moment: _Moment, hides_gradients: bool, magnitudes: Tensor) -> None:
        is_finite = magnitudes.isfinite()
        if hides_gradients:
            self._mark_where(moment, slice(None), magnitudes.isnan(), Cause.GRADIENT)
        self._mark_where(moment, slice(None), ~is_finite, Cause.WEIGHTS)
        self._marks.masked_fill_(is_finite & (self._marks < encode_mark(moment.step, 0, Cause.LOSS)), 0)
        self._may_have_marks = bool(self._marks.any())

    def _mark_where(self, moment: _Moment, rows: slice, mask: Tensor, cause: Cause) -> None:
        if moment.is_paused:
            return
        marks = self._marks[rows]
        operation = min(moment.operation, LAST_OPERATION - 2)  # the last two are for what the records find
        marks.masked_fill_(mask & (marks == 0), encode_mark(moment.step, operation, cause))
        self._may_have_marks = True


def _find_magnitudes(X: Tensor) -> Tensor:
    """The largest absolute value in each row, (n,); NaN if any is. `X.isfinite()` would take 1.75 times X's memory."""
    if X.is_cpu:  # the norm is much slower there
        return torch.maximum(-X.amin(1), X.amax(1))
    magnitudes: Tensor = torch.linalg.vector_norm(X, math.inf, dim=1)
    return magnitudes


def find_non_finite_rows(X: Tensor) -> Tensor:
    """The mask (n,) of the rows with a non-finite entry."""
    return ~(_find_magnitudes(X) < math.inf)


def _is_surely_finite(values: Tensor) -> bool:
    """False also if the sum overflows, or if reading it would wait for a GPU."""
    return values.is_cpu and math.isfinite(values.sum().item())


class Finiteness:
    """The first step at which each hosted node's loss or gradient was not finite.

    Attributes:
        since: The first non-finite step of each node, (n,); 0 if there was none. It ends the run.
        origins: More precise marks, which only serve the message.
    """

    def __init__(self, count: int) -> None:
        self.since: NDArray[np.int64] = np.zeros(count, dtype=np.int64)
        self.origins = Origins(count)

    @property
    def step(self) -> int:
        """The number of the current step."""
        return self.origins.step

    @step.setter
    def step(self, step: int) -> None:
        self.origins.begin_step(step)

    def mark_non_finite(self, rows: Iterable[int], cause: Cause = Cause.LOSS) -> None:
        """Marks these nodes as non-finite since the current step, unless they already were."""
        for k in rows:
            if self.since[k] == 0:
                self.since[k] = self.step
                self.origins.mark(k, cause)


def needs_finite_gradients(optimizer: torch.optim.Optimizer) -> bool:
    """Whether its step may raise for non-finite gradients: oracles and projections factorize matrices."""
    return hasattr(optimizer, "lmo_based")


def is_finite(values: Iterable[torch.Tensor]) -> bool:
    """Whether all entries are finite. A finite sum proves it at half the cost; a non-finite one may be an overflow."""
    return all(math.isfinite(tensor.sum().item()) or bool(tensor.isfinite().all()) for tensor in values)


def find_non_finite(values: Sequence[torch.Tensor]) -> torch.Tensor:
    """The mask (n,) of the nodes with a non-finite entry in any of the values (n, ...)."""
    if values[0].is_cuda and sum(tensor.nbytes for tensor in values) <= _MAX_JOINED_BYTES:
        return find_non_finite_rows(torch.cat([tensor.reshape(len(tensor), -1) for tensor in values], dim=1))
    is_finite_by_tensor = [tensor.isfinite().reshape(len(tensor), -1).all(1) for tensor in values]
    return ~torch.stack(is_finite_by_tensor).all(0)


@contextmanager
def mask_non_finite(gradients: Sequence[torch.Tensor], X: torch.Tensor) -> Iterator[None]:
    """A context for a step, in which non-finite gradients (n, ...) are zero. Their rows of X (n, d) then become NaN.

    Unlike a branch on :func:`is_finite`, it does not wait for a GPU.
    """
    is_non_finite = find_non_finite(gradients)
    for gradient in gradients:
        shape = [-1] + [1] * (gradient.dim() - 1)  # broadcasts over each node's entries
        gradient.masked_fill_(is_non_finite.view(shape), 0)
    yield
    X.masked_fill_(is_non_finite.unsqueeze(1), math.nan)
