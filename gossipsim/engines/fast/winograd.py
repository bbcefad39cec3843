"""Convolutions of 3 x 3 with a quarter of the multiplications: Winograd's minimal filtering F(4 x 4, 3 x 3).

An image is cut into tiles y of 4 x 4 outputs, which depend on 6 x 6 inputs x. For one pair of channels,

    y = A' [(G w G') * (B' x B)] A          dw = G' [sum over the tiles of (A dy A') * (B' x B)] G

with * entry by entry. The sum over the channels is one matrix product for each of the 36 entries. A and G evaluate
polynomials at six points, and B interpolates. The gradient of the input is a convolution with the flipped weights.

In the kernels, a vector holds adjacent channels, and `entries` has 36 matrices (tiles, channels), `step` numbers apart.
The functions `_times_...` multiply one row or column of a tile in place: the vectors v[0], v[s], v[2 s], ...

Source: Lavin and Gray, "Fast Algorithms for Convolutional Neural Networks", CVPR 2016.
"""

from __future__ import annotations

import math
from functools import cache, lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.grad import conv2d_weight

from gossipsim.engines.fast.tape import Matrix, Offsets, Tape, calls_to_program
from gossipsim.utils.native import Address, Floats, Program, ShortIntegers, native, vector_width
from gossipsim.utils.native.intrinsics import WIDTH, Vector, broadcast, load, moved, multiply_add, store, vectors

P, Q = 0.625, 1.5
"""The points are 0, P, -P, Q, -Q and infinity. The usual 1 and 2 give larger rounding errors."""

TILES_PER_PASS = 64
"""Tiles that are transformed at a time, so that they stay in the cache. Wide layers take one per channel."""

X, Y, FILTERS = Address("x"), Address("y"), Address("filters")


def can_use_winograd(x: Tensor, weight: Tensor) -> bool:
    """Whether the algorithm supports these images and weights, and is faster: it needs many full tiles."""
    images, channels, height, width = x.shape
    if weight.shape[1:] != (channels, 3, 3) or x.dtype != weight.dtype or torch.is_autocast_enabled("cpu"):
        return False
    tiles, min_channels = _count_tiles(height, width), min(weight.shape[:2])
    if height * width < 12 * tiles or images * tiles < max(TILES_PER_PASS, min_channels / 2) or min_channels < 16:
        return False
    return transform_inputs.of(x.dtype) is not None and math.gcd(*weight.shape[:2]) % vector_width(x.dtype) == 0


def winograd_convolution(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """`conv2d` with stride 1 and padding 1, of images in channels_last."""
    y: Tensor = _Convolution.apply(x, weight)
    return y if bias is None else y.add_(bias[:, None, None])


class _Convolution(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        y = torch.empty(len(x), len(weight), *x.shape[2:], dtype=x.dtype, memory_format=torch.channels_last)
        taps = torch.unflatten(weight, 0, (-1, vector_width(x.dtype))).permute(3, 4, 0, 2, 1).reshape(9, -1)
        _run_in_groups(x, y, _build_filter_transform(x.dtype) @ taps, gradient=False)
        return y

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> Any:
        (x, weight), dx, dw = ctx.saved_tensors, None, None
        dy = dy.contiguous(memory_format=torch.channels_last)
        if ctx.needs_input_grad[0]:
            dx = winograd_convolution(dy, weight.flip(2, 3).transpose(0, 1), None)
        if ctx.needs_input_grad[1] and torch.is_grad_enabled():  # a second derivative will follow
            dw = conv2d_weight(x, weight.shape, dy, padding=1)  # type: ignore[no-untyped-call]
        elif ctx.needs_input_grad[1]:
            sums = x.new_zeros(36, weight.shape[:2].numel())
            _run_in_groups(x, dy, sums, gradient=True)
            dw = (sums.T @ _build_filter_transform(x.dtype)).view(weight.shape)
        return dx, dw


@cache
def _build_filter_transform(dtype: torch.dtype) -> Tensor:
    """The matrix (36, 9) of w -> G w G'."""
    points = 0, P, -P, Q, -Q
    G = np.array([*([p**k / math.prod(p - q for q in points if q != p) for k in range(3)] for p in points), [0, 0, 1]])
    return torch.tensor(np.kron(G, G), dtype=dtype)


def _run_in_groups(x: Tensor, y: Tensor, filters: Tensor, *, gradient: bool) -> None:
    """Runs :func:`_build_program` on groups of images, and on the remaining ones."""
    images, channels, height, width = x.shape
    group = max(max(TILES_PER_PASS, channels) // _count_tiles(height, width), 1)
    groups, rest = divmod(images, group)
    for first, count, size in (0, groups, group), (images - rest, 1, rest):
        if count and size:
            program, scratch = _build_program((size, height, width), channels, y.shape[1], x.dtype, gradient)
            xs, ys = (tensor.narrow(0, first, count * size).permute(0, 2, 3, 1).view(count, -1) for tensor in (x, y))
            program.run(count, {"x": xs, "y": ys, "filters": filters.view(-1), "scratch": x.new_empty(scratch)})


@lru_cache(maxsize=256)
def _build_program(
    shape: tuple[int, int, int], inputs: int, outputs: int, dtype: torch.dtype, gradient: bool
) -> tuple[Program, int]:
    """The calls for a group of images, and the size of their scratch memory.

    Args:
        shape: Images, height and width.
        inputs, outputs: Numbers of channels.
        gradient: False: writes y, from filters (36, outputs / WIDTH, inputs, WIDTH). True: reads dy from y, and adds
            to the gradient of the filters, (36, outputs, inputs).
    """
    tape, pixels = Tape(1, dtype), _list_tile_pixels(*shape)
    tiles, ins, outs = np.arange(len(pixels)), np.arange(inputs), np.arange(outputs)
    x_rows, y_rows = tiles * _pad_stride(inputs), tiles * _pad_stride(outputs)
    x_step, y_step = (_pad_stride(len(tiles) * _pad_stride(channels)) for channels in (inputs, outputs))
    xs, ys = tape.allocate(36 * x_step), tape.allocate(36 * y_step)
    output_arguments = len(tiles), outputs, Y, pixels[:, 1:5, 1:5] * outputs, ys, y_step
    tape.add(transform_inputs, len(tiles), inputs, X, pixels * inputs, xs, x_step)
    if gradient:
        tape.add(transform_slopes, *output_arguments)
    for k in range(36):
        x, y, w = xs + k * x_step, ys + k * y_step, FILTERS + k * inputs * outputs
        if gradient:
            right, sums = (
                Matrix(x, x_rows, tape.cover_with_vectors(inputs)),
                Matrix(w, outs * inputs, tape.cover_with_vectors(inputs)),
            )
            tape.product(Matrix(y, outs, y_rows), right, sums, adds=True)
        else:
            right = Matrix(w, ins * tape.width, tape.cover_with_vectors(outputs) * inputs)
            tape.product(Matrix(x, x_rows, ins), right, Matrix(y, y_rows, tape.cover_with_vectors(outputs)))
    if not gradient:
        tape.add(restore_outputs, *output_arguments)
    return calls_to_program(tape.calls, dtype), tape.scratch


def _count_tiles(height: int, width: int) -> int:
    return math.ceil(height / 4) * math.ceil(width / 4)


def _pad_stride(count: int) -> int:
    """A distance between rows of `count` numbers. With large powers of two, rows would collide in the cache."""
    return count + 16 if count % 128 == 0 else count


def _list_tile_pixels(images: int, height: int, width: int) -> Offsets:
    """The input pixels (tiles, 6, 6) of each tile; -1 outside of the image."""
    pixels = np.arange(images * height * width).reshape(images, height, width)
    padded = np.pad(pixels, [(0, 0), (1, 1 + -height % 4), (1, 1 + -width % 4)], constant_values=-1)
    return np.lib.stride_tricks.sliding_window_view(padded, (1, 6, 6))[:, ::4, ::4].reshape(-1, 6, 6)


@native()
def transform_inputs(tiles: int, channels: int, x: Floats, pixels: ShortIntegers, entries: Floats, step: int) -> None:
    """B' x B for each tile."""
    tile = vectors(x)
    for t in range(tiles):
        for c in range(0, channels, WIDTH):
            for i in range(6):
                _read_row(moved(x, c), moved(pixels, 36 * t + 6 * i), 6, moved(tile, 6 * i))
                _times_b_transposed(x, moved(tile, 6 * i), 1)
            for j in range(6):
                _times_b_transposed(x, moved(tile, j), 6)
                for i in range(6):
                    store(entries, (6 * i + j) * step + t * _pad_stride(channels) + c, tile[6 * i + j])


@native()
def transform_slopes(tiles: int, channels: int, dy: Floats, pixels: ShortIntegers, entries: Floats, step: int) -> None:
    """A dy A' for each tile."""
    tile = vectors(dy)
    for t in range(tiles):
        for c in range(0, channels, WIDTH):
            for i in range(4):
                _read_row(moved(dy, c), moved(pixels, 16 * t + 4 * i), 4, moved(tile, 6 * i))
                _times_a(dy, moved(tile, 6 * i), 1)
            for j in range(6):
                _times_a(dy, moved(tile, j), 6)
                for i in range(6):
                    store(entries, (6 * i + j) * step + t * _pad_stride(channels) + c, tile[6 * i + j])


@native()
def restore_outputs(tiles: int, channels: int, y: Floats, pixels: ShortIntegers, entries: Floats, step: int) -> None:
    """y = A' entries A for each tile."""
    tile = vectors(y)
    for t in range(tiles):
        for c in range(0, channels, WIDTH):
            for j in range(6):
                for i in range(6):
                    tile[6 * i + j] = load(entries, (6 * i + j) * step + t * _pad_stride(channels) + c)
                _times_a_transposed(y, moved(tile, j), 6)
            for i in range(4):
                _times_a_transposed(y, moved(tile, 6 * i), 1)
                for j in range(4):
                    offset = pixels[16 * t + 4 * i + j]
                    if offset >= 0:
                        store(y, offset + c, tile[6 * i + j])


def _read_row(x: Floats, pixels: ShortIntegers, count: int, row: Any) -> None:
    for j in range(count):
        row[j] = load(x, pixels[j]) if pixels[j] >= 0 else broadcast(x, 0)


def _times_b_transposed(like: Floats, v: Any, s: int) -> None:
    """The row of a point has the coefficients of the polynomial whose roots are the other points."""
    v1, v2, v3, v4 = v[s], v[2 * s], v[3 * s], v[4 * s]
    v[0] = _add_scaled(like, _add_scaled(like, v4, -P * P - Q * Q, v2), P * P * Q * Q, v[0])
    v[s], v[2 * s] = _add_subtract_scaled(like, _add_scaled(like, v4, -Q * Q, v2), P, _add_scaled(like, v3, -Q * Q, v1))
    v[3 * s], v[4 * s] = _add_subtract_scaled(
        like, _add_scaled(like, v4, -P * P, v2), Q, _add_scaled(like, v3, -P * P, v1)
    )
    v[5 * s] = _add_scaled(like, _add_scaled(like, v[5 * s], -P * P - Q * Q, v3), P * P * Q * Q, v1)


def _times_a(like: Floats, v: Any, s: int) -> None:
    """The values of the cubic polynomial with these coefficients."""
    v0, v1, v2, v3 = v[0], v[s], v[2 * s], v[3 * s]
    v[s], v[2 * s] = _add_subtract_scaled(like, _add_scaled(like, v0, P * P, v2), P, _add_scaled(like, v1, P * P, v3))
    v[3 * s], v[4 * s] = _add_subtract_scaled(
        like, _add_scaled(like, v0, Q * Q, v2), Q, _add_scaled(like, v1, Q * Q, v3)
    )
    v[5 * s] = v3


def _times_a_transposed(like: Floats, v: Any, s: int) -> None:
    even_p, odd_p, even_q, odd_q = v[s] + v[2 * s], v[s] - v[2 * s], v[3 * s] + v[4 * s], v[3 * s] - v[4 * s]
    v[0] = v[0] + even_p + even_q
    v[s] = _add_scaled(like, broadcast(like, P) * odd_p, Q, odd_q)
    v[2 * s] = _add_scaled(like, broadcast(like, P * P) * even_p, Q * Q, even_q)
    v[3 * s] = _add_scaled(like, _add_scaled(like, v[5 * s], P * P * P, odd_p), Q * Q * Q, odd_q)


def _add_scaled(like: Floats, a: Vector, factor: float, b: Vector) -> Vector:
    return multiply_add(broadcast(like, factor), b, a)


def _add_subtract_scaled(like: Floats, a: Vector, factor: float, b: Vector) -> tuple[Vector, Vector]:
    return _add_scaled(like, a, factor, b), _add_scaled(like, a, -factor, b)
