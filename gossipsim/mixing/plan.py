"""The work of one process for one mixing matrix: the rows it sends and receives, and the sums it computes.

Entry (i, j) of W says that node i needs the row of node j. Every process knows all of W, so it can work out locally
what to send and what will arrive. On a ring of six nodes, the process that hosts nodes 0 to 2 has this plan:

    sends      its rows 0 and 2, to the other process
    halo       nodes 3 and 5, whose rows it receives
    positions  0 1 2 for its own rows, and 3 4 for the received rows
    sums       node 0 adds positions 0 1 4, node 1 adds 0 1 2, and node 2 adds 1 2 3

The terms of a sum stay in the order of the node IDs, not of the positions, so every layout gives the same bits.
:mod:`~gossipsim.mixing.state` builds a plan once per matrix, and :mod:`~gossipsim.mixing.kernel` executes it.

A plan offers the same sums in three forms: `sums` for machine code, `on_device` for a GPU, and `terms` for torch on a
CPU.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from gossipsim.network import Matrix
from gossipsim.world import World
from gossipsim.world.world import RowSelection

Integers = npt.NDArray[np.int64]

_MIN_TERMS_TO_COPY = 4  # minimum terms of a sum for which copying an equal result is faster than computing it


@dataclass(frozen=True)
class MixingPlan:
    """The work of one process for one W.

    Attributes:
        rows: Number of hosted rows.
        starts: Position of the first entry of each hosted row of W. See :class:`Sums` for the format.
        positions: Positions of the entries in [hosted rows, received rows].
        weights: Entries of W, float64.
        sends: Rows to send, for :meth:`World.begin`. A row is sent once to each process that needs it.
        receives: Number of rows to receive, for :meth:`World.begin`.
        identity: Whether every hosted node keeps its own row, with weight 1.
        hosted: Indices of the hosted messages, which are the columns of W.
        halo: Indices of the received messages, ascending.
        device: Device of the rows.
        from_differences: Whether float32 rows are averaged from their differences; see :mod:`~gossipsim.mixing.kernel`.
        prepared: Cache of the kernel's arguments by type, width and placement of the rows.
    """

    rows: int
    starts: Integers
    positions: Integers
    weights: npt.NDArray[np.float64]
    sends: list[tuple[int, RowSelection]]
    receives: list[tuple[int, int]]
    identity: bool
    hosted: range
    halo: Integers
    device: torch.device = field(default_factory=lambda: torch.device("cpu"))
    from_differences: bool = False
    prepared: dict[tuple[torch.dtype, int, bool], tuple[int, ...]] = field(default_factory=dict, repr=False)
    _sums: dict[torch.dtype, tuple[Sums, Sums]] = field(default_factory=dict, repr=False)
    _tensors: dict[torch.dtype, list[torch.Tensor]] = field(default_factory=dict, repr=False)

    def locate(self, sources: Integers) -> Integers:
        """The positions of messages in [hosted rows, received rows]."""
        return _locate(sources, self.hosted, self.halo)

    def sums(self, dtype: torch.dtype) -> tuple[Sums, Sums]:
        """The distinct sums over [hosted rows, received rows], and the copies that fill in repeated sums.

        Sums are equal if a row of W has the same entries as the previous one, as in a complete graph.
        """
        if dtype in self._sums:
            return self._sums[dtype]
        weights = self.weights.astype(str(dtype).removeprefix("torch."))
        is_repeated = find_repeated_sums(self.starts, self.positions, weights)
        rows = np.arange(self.rows)
        if not is_repeated.any():  # as in most graphs, which may change in every round
            no_copies = Sums(np.zeros(1, dtype=np.int64), rows[:0], weights[:0], rows[:0])
            self._sums[dtype] = Sums(self.starts, self.positions, weights, rows), no_copies
            return self._sums[dtype]

        degrees = np.diff(self.starts)
        distinct_rows = rows[~is_repeated]
        is_distinct_term = np.repeat(~is_repeated, degrees)
        distinct = Sums(
            starts=_counts_to_offsets(degrees[distinct_rows]),
            positions=self.positions[is_distinct_term],
            weights=weights[is_distinct_term],
            targets=distinct_rows,
        )

        # A copy is a sum with one term of weight 1: the first result in its run of equal rows.
        repeated_rows = rows[is_repeated]
        first_of_run = np.maximum.accumulate(np.where(is_repeated, 0, rows))
        copies = Sums(
            starts=np.arange(len(repeated_rows) + 1),
            positions=first_of_run[repeated_rows],
            weights=np.ones(len(repeated_rows), dtype=weights.dtype),
            targets=repeated_rows,
        )
        self._sums[dtype] = distinct, copies
        return distinct, copies

    def on_device(self, dtype: torch.dtype) -> list[torch.Tensor]:
        """Positions, starts and weights of the distinct sums, and the index of each row's sum, as tensors."""
        if dtype not in self._tensors:
            sums, _ = self.sums(torch.float64)
            sum_of_row = sums.number_rows(self.rows)
            weights = torch.from_numpy(sums.weights).to(dtype)
            arrays = (sums.positions, sums.starts[:-1], weights, sum_of_row)
            on_cpu = [torch.as_tensor(array, device="cpu") for array in arrays]
            self._tensors[dtype] = [tensor.to(self.device, non_blocking=True) for tensor in on_cpu]
        return self._tensors[dtype]

    @cached_property
    def terms(self) -> list[Term]:
        """The same sums for torch operations: the k-th terms of all rows, for ascending k."""
        return list_terms(self.starts, self.positions, self.weights, self.device)

    @cached_property
    def distinct_terms(self) -> tuple[list[Term], torch.Tensor]:
        """Like :attr:`terms` for the distinct sums in float32, with the index of each row's sum."""
        sums, _ = self.sums(torch.float32)
        terms = list_terms(sums.starts, sums.positions, sums.weights, self.device)
        return terms, torch.from_numpy(sums.number_rows(self.rows)).to(self.device, non_blocking=True)


def build_mixing_plan(W: Matrix, world: World, *, from_differences: bool = False) -> MixingPlan:
    """The plan of this process for W (N, N). Rows without entries give zeros.

    If each node has m different messages, W is (N, N m), and the messages of node i start at column i m.
    """
    messages_per_node = W.shape[1] // world.nodes
    hosted = range(world.hosted.start * messages_per_node, world.hosted.stop * messages_per_node)

    # W is in CSR format and the hosted nodes are consecutive, so their entries are one slice of it.
    starts = W.indptr[world.hosted.start : world.hosted.stop + 1].astype(np.int64)
    entries = slice(int(starts[0]), int(starts[-1]))
    sources = W.indices[entries].astype(np.int64)
    weights = W.data[entries]
    starts -= starts[0]

    # Each remote row arrives once, however many hosted nodes need it. Ascending IDs are also ordered by their hosts.
    halo = sources[:0]
    positions = sources
    sends = []
    receives = []
    if world.size > 1:
        block_stops = np.array([block.stop for block in world.blocks])
        halo = np.unique(sources[(sources < hosted.start) | (sources >= hosted.stop)])
        positions = _locate(sources, hosted, halo)
        halo_ranks = np.searchsorted(block_stops, halo // messages_per_node, side="right")
        peers, counts = np.unique(halo_ranks, return_counts=True)
        receives = list(zip(peers.tolist(), counts.tolist(), strict=True))
        sends = _plan_sends(W, hosted, entries, block_stops, world.device)

    # With the identity, as for a single node, an exchange skips the kernel.
    identity = (
        not sends
        and np.array_equal(sources, np.arange(hosted.start, hosted.stop))
        and bool((np.diff(starts) == 1).all())
        and bool((weights == 1.0).all())
    )
    return MixingPlan(
        rows=len(world.hosted),
        starts=starts,
        positions=positions,
        weights=weights,
        sends=sends,
        receives=receives,
        identity=identity,
        hosted=hosted,
        halo=halo,
        device=world.device,
        from_differences=from_differences,
    )


def _locate(sources: Integers, hosted: range, halo: Integers) -> Integers:
    is_local = (sources >= hosted.start) & (sources < hosted.stop)
    return np.where(is_local, sources - hosted.start, len(hosted) + np.searchsorted(halo, sources))


def _plan_sends(
    W: Matrix, hosted: range, hosted_entries: slice, block_stops: Integers, device: torch.device
) -> list[tuple[int, RowSelection]]:
    """(peer, hosted rows that it needs), for each peer that needs any.

    Args:
        hosted_entries: The entries of W in the rows of the hosted nodes.
        block_stops: The end of each rank's block of nodes.
    """
    # An entry in a hosted column, but in the row of a remote node, is a message that must leave this process.
    leaves_process = (W.indices >= hosted.start) & (W.indices < hosted.stop)
    leaves_process[hosted_entries] = False
    entries = np.flatnonzero(leaves_process)
    receivers = np.searchsorted(W.indptr, entries, side="right") - 1
    peers = np.searchsorted(block_stops, receivers, side="right")
    rows = W.indices[entries] - hosted.start

    # `unique` drops repeated (peer, row) pairs and sorts the others, which is the order of the peer's halo.
    peers, rows = np.divmod(np.unique(peers * len(hosted) + rows), max(1, len(hosted)))
    return [(peer, _select_rows(rows[peers == peer], device)) for peer in dict.fromkeys(peers.tolist())]


def _select_rows(rows: Integers, device: torch.device) -> RowSelection:
    """A selection of rows. A single row is a slice, which is ten times as fast as an index."""
    if len(rows) == 1:
        return slice(int(rows[0]), int(rows[0]) + 1)
    return torch.from_numpy(rows).to(device, non_blocking=True)


@dataclass(frozen=True)
class Sums:
    """Sums over rows: sum i has the terms from starts[i] to starts[i + 1] - 1 and goes to row targets[i].

    Attributes:
        starts: Position of each sum's first term, (sums + 1).
        positions: Row of each term, (terms).
        weights: Weight of each term, (terms), in the type of the rows.
        targets: Row of each result, (sums).
    """

    starts: Integers
    positions: Integers
    weights: npt.NDArray[Any]
    targets: Integers

    @property
    def count(self) -> int:
        """Number of sums."""
        return len(self.targets)

    def number_rows(self, rows: int) -> Integers:
        """The index of each row's sum. A row without a sum of its own shares the preceding sum."""
        return np.searchsorted(self.targets, np.arange(rows), side="right") - 1

    @cached_property
    def reach(self) -> int:
        """Distance between the first and the last row of a sum (90 % quantile); 0 if no row is needed twice.

        If this many rows fit into the cache, every row is read from memory only once.
        """
        if self.count == 1 or len(np.unique(self.positions)) == len(self.positions):
            return 0
        first_terms = self.starts[:-1][np.diff(self.starts) > 0]  # `reduceat` cannot handle an empty sum
        spans = np.maximum.reduceat(self.positions, first_terms) - np.minimum.reduceat(self.positions, first_terms)
        return int(np.quantile(spans, 0.9)) + 1

    @cached_property
    def addresses(self) -> tuple[int, ...]:
        """Addresses of the four arrays."""
        return tuple(get_address(array) for array in (self.starts, self.positions, self.weights, self.targets))


@dataclass(frozen=True)
class Term:
    """The k-th neighbor of every hosted node that has one.

    Attributes:
        rows: Hosted rows with a k-th neighbor; None for all.
        sources: Position of each neighbor in [hosted rows, received rows].
        weights: Weights (len(sources), 1).
    """

    rows: torch.Tensor | None
    sources: torch.Tensor
    weights: torch.Tensor


def list_terms(starts: Integers, positions: Integers, weights: npt.NDArray[Any], device: torch.device) -> list[Term]:
    """The k-th terms of all sums, for ascending k. :class:`Sums` describes the arguments."""
    degrees = np.diff(starts)
    terms = []
    for k in range(int(degrees.max(initial=0))):
        rows = np.flatnonzero(degrees > k)
        entries = starts[rows] + k
        sources = torch.from_numpy(positions[entries]).to(device, non_blocking=True)
        factors = torch.from_numpy(weights[entries]).unsqueeze(1).to(device, non_blocking=True)
        if len(rows) == len(degrees):
            terms.append(Term(None, sources, factors))
        else:
            terms.append(Term(torch.from_numpy(rows).to(device, non_blocking=True), sources, factors))
    return terms


def find_repeated_sums(
    starts: npt.NDArray[Any], positions: npt.NDArray[Any], weights: npt.NDArray[Any]
) -> npt.NDArray[np.bool_]:
    """Mask of the sums that have the same terms as the previous one and are long enough to copy."""
    degrees = np.diff(starts)
    is_candidate = np.zeros(len(degrees), dtype=bool)
    is_candidate[1:] = (degrees[1:] == degrees[:-1]) & (degrees[1:] >= _MIN_TERMS_TO_COPY)
    if is_candidate.any():  # the first terms rule out most, which matters for a new graph per round
        first_terms = positions.take(starts[:-1], mode="clip")
        is_candidate[1:] &= first_terms[1:] == first_terms[:-1]
    if not is_candidate.any():
        return is_candidate

    # A candidate is as long as the sum before it, so the counterpart of each term lies that many entries back.
    lengths = degrees[is_candidate]
    entries = np.flatnonzero(np.repeat(is_candidate, degrees))
    counterparts = entries - np.repeat(lengths, lengths)
    is_same_term = (positions[entries] == positions[counterparts]) & (weights[entries] == weights[counterparts])

    is_repeated = np.zeros_like(is_candidate)
    is_repeated[is_candidate] = np.logical_and.reduceat(is_same_term, _counts_to_offsets(lengths)[:-1])
    return is_repeated


def _counts_to_offsets(counts: Integers) -> Integers:
    """Cumulative sums, starting with 0."""
    return np.concatenate([[0], np.cumsum(counts)]).astype(np.int64)


def get_address(array: npt.NDArray[Any]) -> int:
    """The address of an array; five times as fast as `array.ctypes.data`."""
    first: int = array.__array_interface__["data"][0]
    return first
