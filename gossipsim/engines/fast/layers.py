"""Layers that record their forward and backward pass on a :class:`~gossipsim.engines.fast.tape.Tape`.

`weight` and `bias` are the columns of a row at which these parameters begin.
"""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from gossipsim.engines.fast import kernels
from gossipsim.engines.fast.tape import (
    CACHE_BYTES,
    GRADIENT,
    ROW,
    Features,
    Mask,
    Matrix,
    Offsets,
    Tape,
    combine_offsets,
)
from gossipsim.utils.native import Address, Native

Pair = tuple[int, int]

Backward = Callable[[Address, bool], Address]
"""Records a backward pass: (gradient of the output, whether that of the input is needed) -> gradient of the input.

It may overwrite the gradient of the output.
"""

JoinBackward = Callable[[Address], tuple[Address, Address]]
"""Records a backward pass: gradient of the output -> those of both inputs, in separate memory."""


def to_pair(size: int | Iterable[int]) -> Pair:
    """(height, width) for an argument of a layer that may be one number for both."""
    height, width = (size, size) if not isinstance(size, Iterable) else (*size, *size)[:2]
    return height, width


class Unsupported(Exception):
    """A model cannot be compiled, for the reason in the message."""


class Layer(Protocol):
    """One step of a network."""

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        """Records the forward pass, which leaves x unchanged. Returns the output, and the backward pass."""


@dataclass(frozen=True)
class Linear:
    """W x + b."""

    weight: int
    bias: int | None
    outputs: int

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        if x.offsets.ndim != 1:
            raise Unsupported("a linear layer gets samples that are not flat")
        y, count = tape.allocate_features([self.outputs]), x.offsets.size
        rows, columns = np.arange(self.outputs) * count, np.arange(count)
        inputs, outputs = Matrix(x.address, x.offsets, x.groups), Matrix(y.address, y.offsets, y.groups)
        order = np.argsort(x.offsets)  # flattened images are read twice as fast in the order of memory
        tape.product(Matrix(ROW + self.weight, rows, order), inputs._replace(rows=x.offsets[order]), outputs, self.bias)

        def backward(dy: Address, needs_dx: bool) -> Address:
            slopes = outputs._replace(address=dy)
            _record_bias_gradient(tape, y, dy, self.bias)
            if count < tape.width:
                _record_weight_gradient(tape, inputs, slopes, Matrix(GRADIENT + self.weight, rows, columns))
            else:  # vectors of inputs give the rows of the gradient without a transposition
                table = tape.add_transpose(inputs, tape.allocate(tape.round_up(count) * tape.round_up(tape.batch)))
                tape.product(
                    Matrix(dy, y.offsets, tape.locate_samples(y)[: tape.batch]),
                    table._replace(columns=tape.cover_with_vectors(count)),
                    Matrix(GRADIENT + self.weight, rows, tape.cover_with_vectors(count)),
                )
            if not needs_dx:
                return dy
            dx = tape.allocate(x.size)
            tape.product(Matrix(ROW + self.weight, columns, rows), slopes, inputs._replace(address=dx))
            return dx

        return y, backward


@dataclass(frozen=True)
class Convolution:
    """A two-dimensional convolution: the product of the weights with the patches of the padded images."""

    weight: int
    bias: int | None
    outputs: int
    size: Pair
    stride: Pair
    padding: Pair
    dilation: Pair

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        images = _pad_images(tape, x, self.padding)
        corners, window = _compute_windows(images, self.size, self.stride, self.dilation)
        y = tape.allocate_features([self.outputs, *corners.shape])
        weight_offsets = np.arange(self.outputs * len(x.offsets) * window.size).reshape(self.outputs, -1, *self.size)
        taps = combine_offsets(weight_offsets[0, 0], weight_offsets[0, :, 0, 0])
        weights = Matrix(ROW + self.weight, weight_offsets[:, 0, 0, 0], taps)
        patches = Matrix(
            images.address, combine_offsets(window, images.offsets[:, 0, 0]), combine_offsets(images.groups, corners)
        )
        outputs = Matrix(y.address, y.offsets[:, 0, 0], combine_offsets(y.groups, y.offsets[0]))
        tape.product(weights, patches, outputs, self.bias)

        def backward(dy: Address, needs_dx: bool) -> Address:
            _record_bias_gradient(tape, y, dy, self.bias)
            gradient = weights._replace(address=GRADIENT + self.weight)
            _record_weight_gradient(tape, patches, outputs._replace(address=dy), gradient)
            return self._record_input_gradient(tape, x, y._replace(address=dy), weight_offsets) if needs_dx else dy

        return y, backward

    def _record_input_gradient(self, tape: Tape, x: Features, dy: Features, weight_offsets: Offsets) -> Address:
        """One product for each set of pixels that the same taps of the kernel read: edges, and phases of the stride."""
        dx = tape.allocate(x.size)
        axes = [self._group_by_taps(axis, x.offsets.shape[1 + axis], dy.offsets.shape[1 + axis]) for axis in (0, 1)]
        down, across = dy.offsets[0, :, 0], dy.offsets[0, 0]
        for (rows, row_taps, row_readers), (columns, column_taps, column_readers) in itertools.product(*axes):
            taps = combine_offsets(weight_offsets[0, 0][np.ix_(row_taps, column_taps)], weight_offsets[:, 0, 0, 0])
            shifts = combine_offsets(down[row_readers[0]], across[column_readers[0]])
            pixels = combine_offsets(down[row_readers[:, :1]].sum(1), across[column_readers[:, :1]].sum(1))
            readers = combine_offsets(shifts - pixels[0], dy.offsets[:, 0, 0])
            weights = Matrix(ROW + self.weight, weight_offsets[0, :, 0, 0], taps)
            slopes = Matrix(dy.address, readers, combine_offsets(dy.groups, pixels))
            out = Matrix(dx, x.offsets[:, 0, 0], combine_offsets(x.groups, x.offsets[0][np.ix_(rows, columns)]))
            tape.product(weights, slopes, out)
        return dx

    def _group_by_taps(self, axis: int, inputs: int, outputs: int) -> list[tuple[Offsets, Offsets, Offsets]]:
        """Along one axis: sets of input positions, the taps that read them, and for which outputs (positions, taps)."""
        reached = np.arange(inputs)[:, None] + self.padding[axis] - np.arange(self.size[axis]) * self.dilation[axis]
        readers, rest = np.divmod(reached, self.stride[axis])
        by_taps = defaultdict(list)
        for position, valid in enumerate((rest == 0) & (readers >= 0) & (readers < outputs)):
            by_taps[tuple(np.flatnonzero(valid))].append(position)
        return [
            (np.array(positions), np.array(taps, int), readers[positions][:, list(taps)])
            for taps, positions in by_taps.items()
        ]


@dataclass(frozen=True)
class Pooling:
    """The maximum or the mean of each window. Only the maximum supports padding."""

    size: Pair
    stride: Pair
    padding: Pair = (0, 0)
    mean: bool = False

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        _require_images(x)
        padded = np.pad(x.offsets, [(0, 0), *((p, p) for p in self.padding)], "edge")  # repeats change no maximum
        views = sliding_window_view(padded, (1, *self.size))[:, :: self.stride[0], :: self.stride[1]]
        return _record_pooling(tape, x, views.reshape(*views.shape[:3], -1), self.mean)


@dataclass(frozen=True)
class Mean:
    """The mean over some axes of a sample."""

    axes: tuple[int, ...]

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        windows = np.moveaxis(x.offsets, self.axes, range(-len(self.axes), 0))
        return _record_pooling(tape, x, windows.reshape(*windows.shape[: -len(self.axes)] or [1], -1), mean=True)


@dataclass(frozen=True)
class Rectifier:
    """ReLU, or leaky ReLU with a slope."""

    slope: float = 0.0

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        y = tape.allocate_like(x)
        tape.add(kernels.rectify, x.size, self.slope, x.address, x.address, y.address)
        return y, _in_place(lambda dy: tape.add(kernels.rectify, x.size, self.slope, x.address, dy, dy))


@dataclass(frozen=True)
class Activation:
    """A function of each number, whose kernel also writes the derivatives.

    Attributes:
        settings: The kernel's arguments between the count and the input.
        is_probability: Whether it is a sigmoid whose logarithm, or that of its complement, may follow.
    """

    kernel: Native
    settings: tuple[float, ...] = ()
    is_probability: bool = False

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        y, derivatives = tape.allocate_like(x), tape.allocate_like(x)
        tape.add(self.kernel, x.size, *self.settings, x.address, y.address, derivatives.address)
        if self.is_probability:
            tape.add(kernels.round_saturated_slopes, x.size, y.address, derivatives.address)
        return y, _in_place(lambda dy: tape.add(kernels.multiply, x.size, derivatives.address, dy, dy))


@dataclass(frozen=True)
class Dropout:
    """Multiplies by a mask that PyTorch has drawn, for each number or for whole `channels`."""

    probability: float
    channels: bool = False

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        y, mask, shape = tape.allocate_like(x), tape.allocate_like(x), x.offsets.shape
        tape.add_read(Address(f"mask {len(tape.masks)}"), mask)
        tape.masks.append(Mask(self.probability, (shape[0], 1, 1) if self.channels else shape, shape))
        tape.add(kernels.multiply, x.size, mask.address, x.address, y.address)
        return y, _in_place(lambda dy: tape.add(kernels.multiply, x.size, mask.address, dy, dy))


@dataclass(frozen=True)
class Reshape:
    """Gives each sample another shape."""

    shape: tuple[int, ...]

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        return x._replace(offsets=x.offsets.reshape(self.shape)), lambda dy, needs_dx: dy


@dataclass(frozen=True)
class Normalization:
    """Gives each group of a sample's channels mean 0 and variance 1. With one group, this is layer normalization."""

    groups: int
    eps: float

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        members = x.offsets.reshape(self.groups, -1)
        if not np.array_equal(members, members[:, :1] + members[0]):
            raise Unsupported("a group normalization follows a reshape")
        starts = combine_offsets(x.groups, members[:, 0])
        sets = starts.size, members.shape[1], starts, np.sort(members[0])
        y, scales = tape.allocate_like(x), tape.allocate(starts.size * tape.width)
        tape.add(kernels.normalize, *sets, self.eps, x.address, y.address, scales)
        return y, _in_place(lambda dy: tape.add(kernels.normalize_backward, *sets, y.address, scales, dy))


@dataclass(frozen=True)
class Affine:
    """A weight and a bias for each channel, as they follow a normalization."""

    weight: int
    bias: int | None

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        y, channels = tape.allocate_features(x.offsets.shape), len(x.offsets)
        if not np.array_equal(x.offsets, y.offsets):
            raise Unsupported("a normalization with weights follows a reshape")
        scaling = x.size // (channels * tape.width), channels, ROW + self.weight
        tape.add(kernels.scale_channels, *scaling, self.bias is not None, ROW + (self.bias or 0), x.address, y.address)

        def backward(dy: Address, needs_dx: bool) -> Address:
            _record_bias_gradient(tape, y, dy, self.bias)
            tape.add(kernels.multiply, x.size, x.address, dy, y.address)  # later layers are done with y
            _record_bias_gradient(tape, y, y.address, self.weight)
            tape.add(kernels.scale_channels, *scaling, False, ROW, dy, dy)
            return dy

        return y, backward


WEIGHTED_LAYERS = Linear, Convolution, Affine
"""The layers with parameters."""


@dataclass(frozen=True)
class Scaling:
    """factor x + shift."""

    factor: float
    shift: float = 0.0

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        y = tape.allocate_like(x)
        tape.add(kernels.scale_and_shift, x.size, self.factor, self.shift, x.address, y.address)
        return y, _in_place(lambda dy: tape.add(kernels.scale_and_shift, x.size, self.factor, 0.0, dy, dy))


@dataclass(frozen=True)
class Softmax:
    """The softmax of all numbers of a sample."""

    def record(self, tape: Tape, x: Features) -> tuple[Features, Backward]:
        y, samples = tape.allocate_like(x), tape.locate_samples(x)
        sets = samples.size, x.offsets.size, samples, x.offsets.ravel()
        tape.add(kernels.softmax, *sets, x.address, y.address)
        return y, _in_place(lambda dy: tape.add(kernels.softmax_backward, *sets, y.address, dy))


@dataclass(frozen=True)
class Join(ABC):
    """A layer with a second input of the same shape.

    Attributes:
        other: The position of that input among the network's values: its input, then the output of each layer.
    """

    other: int

    def record(self, tape: Tape, x: Features, other: Features) -> tuple[Features, JoinBackward]:
        """Records the forward pass, which leaves both inputs unchanged. Returns the output, and the backward pass."""
        y = tape.allocate_like(x)
        record_slopes = self._record_aligned(tape, x, _rearrange(tape, other, x), y.address)

        def backward(dy: Address) -> tuple[Address, Address]:
            slopes = tape.allocate_like(x)
            record_slopes(dy, slopes.address)
            return dy, _rearrange(tape, slopes, other)

        return y, backward

    @abstractmethod
    def _record_aligned(
        self, tape: Tape, x: Features, other: Address, y: Address
    ) -> Callable[[Address, Address], None]:
        """Records the forward pass for equal layouts.

        Returns:
            The backward pass (dy, out). It writes the gradient of `other` to `out`, and that of x to dy.
        """


@dataclass(frozen=True)
class Sum(Join):
    """x + factor other."""

    factor: float = 1.0

    def _record_aligned(
        self, tape: Tape, x: Features, other: Address, y: Address
    ) -> Callable[[Address, Address], None]:
        tape.add(kernels.add_multiple, x.size, self.factor, x.address, other, y)
        return lambda dy, out: tape.add(kernels.scale_and_shift, x.size, self.factor, 0.0, dy, out)


@dataclass(frozen=True)
class Product(Join):
    """x other, number by number."""

    def _record_aligned(
        self, tape: Tape, x: Features, other: Address, y: Address
    ) -> Callable[[Address, Address], None]:
        tape.add(kernels.multiply, x.size, x.address, other, y)

        def backward(dy: Address, out: Address) -> None:
            tape.add(kernels.multiply, x.size, x.address, dy, out)
            tape.add(kernels.multiply, x.size, other, dy, dy)

        return backward


def _rearrange(tape: Tape, x: Features, like: Features) -> Address:
    """The numbers of x in the layout of `like`; a copy if that differs, as between flattened images and vectors."""
    if np.array_equal(x.offsets.ravel(), like.offsets.ravel()):
        return x.address
    out, sources = tape.allocate(x.size), combine_offsets(x.groups, x.offsets.ravel()[np.argsort(like.offsets, None)])
    tape.add(kernels.gather_vectors, sources.size, x.address, sources, out)
    return out


def _in_place(record: Callable[[Address], None]) -> Backward:
    """The backward pass of calls that turn the gradient of the output into that of the input."""

    def backward(dy: Address, needs_dx: bool) -> Address:
        record(dy)
        return dy

    return backward


def _record_pooling(tape: Tape, x: Features, windows: Offsets, mean: bool) -> tuple[Features, Backward]:
    """The maximum or the mean of the offsets `windows` (channels, ..., window) over their last axis."""
    y = tape.allocate_features(windows.shape[:-1])
    winners = tape.allocate(y.size)
    shape = y.offsets.size, windows.shape[-1], np.ascontiguousarray(np.moveaxis(windows, 0, -2), np.int32), mean
    groups = list(zip(x.groups, y.groups, strict=True))
    for source, target in groups:
        tape.add(kernels.pool, *shape, x.address + source, y.address + target, winners + target)

    def backward(dy: Address, needs_dx: bool) -> Address:
        dx, vectors = tape.allocate(x.size), x.size // tape.width
        adds = not np.array_equal(np.sort(windows, None), np.sort(x.offsets, None))
        if adds:
            tape.add(kernels.gather_vectors, vectors, dx, np.full(vectors, -1), dx)
        for source, target in groups:
            tape.add(kernels.unpool, *shape, dx + source, dy + target, winners + target, adds)
        return dx

    return y, backward


def _record_bias_gradient(tape: Tape, y: Features, dy: Address, bias: int | None) -> None:
    if bias is not None:
        channels = len(y.offsets)
        tape.add(kernels.sum_channels, y.size // (channels * tape.width), channels, dy, GRADIENT + bias)


def _record_weight_gradient(tape: Tape, patches: Matrix, slopes: Matrix, out: Matrix) -> None:
    """out = slopes patches^T, summed over the samples. Vectors hold output channels here."""
    channels, inputs = tape.round_up(slopes.rows.size), patches.rows.size
    sums = Matrix(tape.allocate(inputs * channels), np.arange(inputs) * channels, tape.cover_with_vectors(channels))
    step = max(CACHE_BYTES // (channels * tape.width * tape.dtype.itemsize), 16)
    table = tape.allocate(step * tape.width * channels)
    for first in range(0, slopes.columns.size, step):
        chunk = slice(first, first + step)
        transposed = tape.add_transpose(slopes._replace(columns=slopes.columns[chunk]), table)
        samples = combine_offsets(patches.columns[chunk], np.arange(tape.width))
        tape.product(patches._replace(columns=samples), transposed, sums, adds=first > 0)
    sources = combine_offsets(np.arange(out.rows.size), sums.rows)
    targets = combine_offsets(out.rows, out.columns)
    tape.add(kernels.copy_numbers, sources.size, sums.address, sources, out.address, targets)


def _pad_images(tape: Tape, x: Features, padding: Pair) -> Features:
    """The images x with a border of zeros."""
    _require_images(x)
    if not any(padding):
        return x
    sources = np.pad(x.offsets, [(0, 0), *((p, p) for p in padding)], constant_values=-x.size)
    padded = tape.allocate_features(sources.shape)
    sources = combine_offsets(x.groups, np.moveaxis(sources, 0, -1))
    tape.add(kernels.gather_vectors, sources.size, x.address, sources, padded.address)
    return padded


def _compute_windows(x: Features, size: Pair, stride: Pair, dilation: Pair) -> tuple[Offsets, Offsets]:
    """The offsets of the first pixel of each window (height, width), and those of the pixels within a window."""
    reach = [(n - 1) * step + 1 for n, step in zip(size, dilation, strict=True)]
    views = sliding_window_view(x.offsets[0], reach)
    return views[:: stride[0], :: stride[1], 0, 0], views[0, 0, :: dilation[0], :: dilation[1]]


def _require_images(x: Features) -> None:
    if x.offsets.ndim != 3:
        raise Unsupported("a convolution or pooling gets samples without channels")
    if any(len(np.unique(np.diff(x.offsets, axis=axis))) > 1 for axis in range(3)):
        raise Unsupported("a reshape mixes the channels and pixels of images")
