"""The mixing kernel: weighted sums of rows, added in the order of their terms.

    target = weights[first] * source[first];  target = target + weights[k] * source[k]   for k = first + 1, ...

This is the last step of an exchange: :mod:`~gossipsim.mixing.plan` has listed the terms, and the rows of other
processes are in transit. A matrix product would be shorter, but its rounding depends on which rows it multiplies
together.

    float32, float64 on a CPU   the machine code of :mod:`gossipsim.utils.native.row_sums`, which rounds as above
    without machine code        torch, with the same bits
    16 bits                     converted to float32 block by block, with float32 weights, and rounded once
    on a GPU                    a sparse product

Rounded weights need not sum to one: three times float32(1/3) is 1 + 3e-8, so each exchange enlarges the rows. A plan
with `from_differences` avoids that in float32. Equal rows of W have the same first term, so they still give equal bits.

    target = source[first] + sum_k weights[k] * (source[k] - source[first])              for k = first + 1, ...

Rows are processed in blocks of columns that fit into a cache. If rows are replaced by their sums, each block of the old
rows is copied first. If a sum needs mostly the same rows as the previous one, whole rows are read in place.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING

import numpy as np
import torch

from gossipsim.mixing.plan import MixingPlan, Term, get_address
from gossipsim.world import World
from gossipsim.world.collectives import import_add_rows
from gossipsim.world.columns import get_sum_dtype, split_columns, split_message
from gossipsim.world.world import IncomingRows

if TYPE_CHECKING:
    from gossipsim.utils.native import Native

Combiner = Callable[[MixingPlan, torch.Tensor, IncomingRows | None, torch.Tensor], None]
"""The signature of :func:`combine_rows`."""

CACHE_BYTES = 3 << 18
"""Maximum size of a block of copied rows: most of a core's L2 cache."""

SHARED_CACHE_BYTES = 1 << 22
"""Maximum size of a block of rows that are read in place: a part of the last-level cache."""

MAX_IN_PLACE_ROWS = 512
"""With more rows than this, blocks are always copied, because rows and sums span too many pages for the TLB."""

_STRIP_COLUMNS = 64  # blocks are whole strips

# Placeholder for the addresses of received rows if there are none. Its address is looked up only once.
_NO_ADDRESSES = np.zeros(1, dtype=np.int64)
_NO_ADDRESSES_PTR = get_address(_NO_ADDRESSES)

_scratch_buffers: dict[torch.dtype, torch.Tensor] = {}


def combine_rows(plan: MixingPlan, X: torch.Tensor, arriving: IncomingRows | None, out: torch.Tensor) -> None:
    """Writes the sums of `plan` over the rows of X (n, d) and the received rows to `out` (n, d), which may be X.

    Args:
        X: Rows of one type, each contiguous in memory.
        arriving: The received rows; None if the plan receives none.
    """
    kernel = None
    if X.device.type == "cpu":
        kernel = _import_sums().of(X.dtype)
    if kernel is None:
        received = X[:0] if arriving is None else arriving.wait()
        _combine_in_blocks(plan, X, received, out)
        return

    # Machine code reads received rows where they are, which can be the shared memory of their sender.
    remote = _NO_ADDRESSES_PTR
    if arriving is not None:
        addresses = arriving.addresses()  # must stay alive until the kernel returns
        remote = get_address(addresses)

    if X.numel():
        source = X.data_ptr()
        target = out.data_ptr()
        overwritten = source == target
        key = (X.dtype, X.shape[1], overwritten)
        prepared = plan.prepared.get(key)
        if prepared is None:
            prepared = _prepare_arguments(plan, X, overwritten=overwritten)
            plan.prepared[key] = prepared

        n, _, width, copies_rows = prepared[:4]
        scratch = 0
        if copies_rows:
            scratch = _get_scratch_address(X.dtype, n * width)

        # Machine code takes no keywords. These are the names in `native.row_sums.sums`, which documents them.
        kernel(
            *prepared,  # the terms and weights of all sums
            source,  # base: the address of X as a number, from which it reaches the received rows
            source,  # rows: X as an array
            X.stride(0),  # stride
            remote,
            target,  # out
            out.stride(0),  # out_stride
            scratch,
        )

    if arriving is not None:
        arriving.release()  # the senders may now overwrite their messages


def exchange_in_parts(world: World, plan: MixingPlan, X: torch.Tensor, out: torch.Tensor, kernel: Combiner) -> None:
    """Applies a kernel to rows that have not been sent yet. Only two parts of each received row take memory."""
    parts = split_message(X)
    transfers = (world.begin(X[:, part], plan.sends, plan.receives) for part in parts)  # each starts at its `next`
    following = next(transfers, None)
    for part in parts:
        arriving = following
        following = next(transfers, None)  # keeps the links busy during the sums
        kernel(plan, X[:, part], arriving, out[:, part])


def _uses_differences(plan: MixingPlan, X: torch.Tensor) -> bool:
    return plan.from_differences and X.dtype == torch.float32


def compile_kernels(dtype: str | None = None) -> None:
    """Compiles the kernels before forking, so that child processes inherit them.

    Args:
        dtype: "float32", the default, or "float64".
    """
    torch_dtype = getattr(torch, str(dtype or "float32"), None)
    _import_sums().of(torch_dtype)
    import_add_rows().of(torch_dtype)


@cache
def _import_sums() -> Native:
    """The loops of :func:`combine_rows`. Cached, because an import statement would slow down every call."""
    from gossipsim.utils.native.row_sums import sums

    return sums


def _prepare_arguments(plan: MixingPlan, X: torch.Tensor, *, overwritten: bool) -> tuple[int, ...]:
    """The arguments of the machine code that are constant for a plan."""
    n, d = X.shape
    itemsize = X.element_size()
    distinct, copied = plan.sums(X.dtype)

    # In place, one sum would overwrite a row that the next one needs. A single sum has read all its terms by then.
    copies_rows = overwritten and distinct.count > 1
    width = choose_block_width(SHARED_CACHE_BYTES, n, d, itemsize)
    if not copies_rows and distinct.reach * d * itemsize <= CACHE_BYTES:
        width = d  # whole rows stay in the cache until their last use
    elif copies_rows or (n > MAX_IN_PLACE_ROWS and width < d):
        copies_rows = True
        width = choose_block_width(CACHE_BYTES, n, d, itemsize)
    flags = int(copies_rows), int(_uses_differences(plan, X))
    return n, d, width, *flags, distinct.count, *distinct.addresses, copied.count, *copied.addresses


def choose_block_width(budget: int, rows: int, columns: int, itemsize: int) -> int:
    """The number of columns of a block with at most `budget` bytes, but at least one strip."""
    strips = max(1, budget // (rows * itemsize * _STRIP_COLUMNS))
    return min(columns, strips * _STRIP_COLUMNS)


def _get_scratch_address(dtype: torch.dtype, elements: int) -> int:
    """Address of a reused scratch buffer; page faults on a new one would cost more than mixing."""
    buffer = _scratch_buffers.get(dtype)
    if buffer is None or buffer.shape[0] < elements:
        buffer = torch.empty(max(elements, CACHE_BYTES // dtype.itemsize), dtype=dtype, device="cpu")
        _scratch_buffers[dtype] = buffer
    return buffer.data_ptr()


def _combine_in_blocks(plan: MixingPlan, X: torch.Tensor, received: torch.Tensor, out: torch.Tensor) -> None:
    """The sums without machine code, one block of columns at a time."""
    if not len(X) or X.is_meta:  # the rows of a rehearsal may have no values
        return
    for columns in split_columns(X, len(X) + len(received)):
        available = X[:, columns]
        if len(received):
            available = torch.cat([available, received[:, columns]])
        available = available.to(get_sum_dtype(X.dtype))
        if _uses_differences(plan, X):
            out[:, columns] = _average_with_torch(plan, available)
        elif X.is_cuda:
            _combine_on_gpu(plan, available, out[:, columns])
        else:
            out[:, columns] = combine_with_torch(available, plan.terms, len(X))


def combine_with_torch(available: torch.Tensor, terms: list[Term], rows: int) -> torch.Tensor:
    """The same sums with torch operations: (available rows, d) -> (rows, d)."""
    mixed = available.new_zeros(rows, available.shape[1])
    for k, term in enumerate(terms):
        # Product and sum are separate operations, so each is rounded. `add_(x, alpha=w)` would round differently.
        addend = available.index_select(0, term.sources)
        addend.mul_(term.weights.to(available.dtype))
        # The first term replaces the zeros, since 0.0 + -0.0 would lose the sign.
        if k == 0 and term.rows is None:
            mixed = addend
        elif term.rows is None:
            mixed.add_(addend)
        elif k == 0:
            mixed.index_copy_(0, term.rows, addend)
        else:
            mixed.index_add_(0, term.rows, addend)
    return mixed


def _average_with_torch(plan: MixingPlan, available: torch.Tensor) -> torch.Tensor:
    """The sums from differences, with the bits of the machine code: (available rows, d) -> (hosted rows, d)."""
    terms, sum_of_row = plan.distinct_terms
    count = plan.sums(torch.float32)[0].count
    pivots = available.new_zeros(count, available.shape[1])
    totals = torch.full_like(pivots, -0.0)  # adding to -0.0 changes no number
    for k, term in enumerate(terms):
        rows = slice(None) if term.rows is None else term.rows
        neighbors = available.index_select(0, term.sources)
        if k == 0:
            pivots[rows] = neighbors
        else:
            totals[rows] += neighbors.sub_(pivots[rows]).mul_(term.weights)
    return pivots.add_(totals).index_select(0, sum_of_row)


def _combine_on_gpu(plan: MixingPlan, available: torch.Tensor, out: torch.Tensor) -> None:
    """Computes the distinct sums, then copies them to their rows. A dense product would spread NaN to all nodes."""
    sources, starts, weights, sum_of_row = plan.on_device(available.dtype)
    distinct = torch.nn.functional.embedding_bag(sources, available, starts, mode="sum", per_sample_weights=weights)
    torch.index_select(distinct.to(out.dtype), 0, sum_of_row, out=out)
