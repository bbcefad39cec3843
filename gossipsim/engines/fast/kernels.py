"""Machine code for the layers of small networks.

A vector holds one feature of WIDTH samples. Weights are read from the node's row one number at a time, so they need no
copy, and any number of channels fills the registers. Tables of offsets describe all shapes: each kernel is compiled
once for all networks.

The kernels come in this order: matrix products, copies, activations, pooling, normalization, losses, arithmetic,
activations with settings or kinks, and softmax. These activations also write their derivatives. Three kinds of kernels
work on groups of `size` entries, with j < size:

    pooling         window k consists of the vectors at windows[k * size + j]
    normalization   set k consists of the vectors at starts[k] + members[j]
    softmax         sample s consists of the numbers at samples[s] + members[j]
"""

from __future__ import annotations

import math

from gossipsim.engines.closed.losses import compute_loss_and_slope, compute_penalty, cross_entropy, exp_nonpositive
from gossipsim.utils.native import LANES, Floats, ShortIntegers, native
from gossipsim.utils.native.intrinsics import (
    WIDTH,
    broadcast,
    inverse_root,
    load,
    moved,
    multiply_add,
    registers,
    store,
    total,
    transpose,
    vectors,
    where_above,
)

ZERO, BIAS, OUTPUT = range(3)
"""The values that the sums of a product start from."""

Matrix = tuple[Floats, ShortIntegers, ShortIntegers]
"""Numbers, the offsets of the rows, and those of the columns."""

TINY_EXPONENT = -87.0
"""Below this, `exp_nonpositive` rounds up in float32. That matters for a probability, since a loss takes its log."""

SATURATION = 0.99
"""The probability above which rounding it to float32 changes 1 - p by more than 3e-6 of its value."""


@native()
def product(
    rows: int,
    inner: int,
    columns: int,
    span: int,
    a: Floats,
    a_rows: ShortIntegers,
    a_columns: ShortIntegers,
    b: Floats,
    b_rows: ShortIntegers,
    b_columns: ShortIntegers,
    out: Floats,
    out_rows: ShortIntegers,
    out_columns: ShortIntegers,
    start: int,
    bias: Floats,
) -> None:
    """out = start + A B, for numbers A (rows, inner) and vectors B (inner, columns).

    Entry (i, j) of A is a[a_rows[i] + a_columns[j]], and likewise for the others. Overlapping entries make this a
    convolution.

    Args:
        span: Number of columns to compute at a time, so that their part of B stays in the cache.
        start: ZERO, BIAS (one number per row) or OUTPUT.
    """
    A, B, C = (a, a_rows, a_columns), (b, b_rows, b_columns), (out, out_rows, out_columns)
    for first in range(0, columns, span):
        last = min(first + span, columns)
        for i in range(0, rows, 8 if last - first == 1 else 4):
            j = first
            while last - j == 3 or last - j > 4:
                _multiply_tile(4, 3, i, j, rows, inner, A, B, C, start, bias)
                j += 3
            while last - j >= 2:
                _multiply_tile(4, 2, i, j, rows, inner, A, B, C, start, bias)
                j += 2
            if j < last:
                _multiply_tile(8, 1, i, j, rows, inner, A, B, C, start, bias)


def _multiply_tile(
    height: int,
    width: int,
    i: int,
    j: int,
    rows: int,
    inner: int,
    A: Matrix,
    B: Matrix,
    C: Matrix,
    start: int,
    bias: Floats,
) -> None:
    """A part of a product whose sums stay in registers. Rows beyond the last one repeat it."""
    sums, left, right = vectors(bias), registers(A[1]), registers(B[2])
    for c in range(width):
        right[c] = B[2][j + c]
    for r in range(height):
        left[r] = A[1][min(i + r, rows - 1)]
        for c in range(width):
            sums[r * width + c] = broadcast(bias, 0)
    for k in range(inner):
        column, row = A[2][k], moved(B[0], B[1][k])
        for r in range(height):
            factor = broadcast(bias, moved(A[0], left[r])[column])
            for c in range(width):
                sums[r * width + c] = multiply_add(factor, load(row, right[c]), sums[r * width + c])
    for r in range(height):
        if i + r < rows:
            out = moved(C[0], C[1][i + r])
            for c in range(width):
                sum_, offset = sums[r * width + c], C[2][j + c]
                if start != ZERO:
                    sum_ += broadcast(bias, bias[i + r]) if start == BIAS else load(out, offset)
                store(out, offset, sum_)


@native()
def sum_channels(pixels: int, channels: int, x: Floats, out: Floats) -> None:
    """The sums (channels,) over all pixels and samples of vectors x (pixels, channels)."""
    for c in range(channels):
        out[c] = 0
    for first in range(0, pixels, 32):
        for c in range(channels):
            sum_ = broadcast(x, 0)
            for p in range(first, min(first + 32, pixels)):
                sum_ += load(x, (p * channels + c) * WIDTH)
            out[c] += total(sum_)


@native()
def copy_numbers(count: int, x: Floats, sources: ShortIntegers, out: Floats, targets: ShortIntegers) -> None:
    """Copies numbers. A negative source stands for zero."""
    for k in range(count):
        out[targets[k]] = x[sources[k]] if sources[k] >= 0 else 0


@native()
def gather_vectors(count: int, x: Floats, sources: ShortIntegers, out: Floats) -> None:
    """Copies vectors to consecutive places. A negative source stands for zeros."""
    for k in range(count):
        store(out, k * WIDTH, load(x, sources[k]) if sources[k] >= 0 else broadcast(x, 0))


@native()
def transpose_squares(count: int, x: Floats, sources: ShortIntegers, out: Floats, targets: ShortIntegers) -> None:
    """Transposes squares of WIDTH vectors, whose offsets are (count, WIDTH)."""
    square = vectors(x)
    for k in range(count):
        for i in range(WIDTH):
            square[i] = load(x, sources[k * WIDTH + i])
        transpose(square)
        for i in range(WIDTH):
            store(out, targets[k * WIDTH + i], square[i])


@native()
def rectify(count: int, slope: float, signs: Floats, x: Floats, out: Floats) -> None:
    """Multiplies x by `slope` where `signs` is not positive: a leaky ReLU, and its backward pass."""
    for k in range(0, count, WIDTH):
        value = load(x, k)
        store(out, k, where_above(load(signs, k), broadcast(x, 0), value, value * broadcast(x, slope)))


@native()
def multiply(count: int, factors: Floats, x: Floats, out: Floats) -> None:
    """out = factors x, number by number."""
    for k in range(0, count, WIDTH):
        store(out, k, load(factors, k) * load(x, k))


@native(contracts=True)
def tanh(count: int, x: Floats, out: Floats, derivatives: Floats) -> None:
    for k in range(count):
        e = exp_nonpositive(-2 * abs(x[k]))
        y = math.copysign((1 - e) / (1 + e), x[k])
        out[k], derivatives[k] = y, 1 - y * y


@native(contracts=True)
def sigmoid(count: int, x: Floats, out: Floats, derivatives: Floats) -> None:
    for k in range(count):
        y = _compute_sigmoid(x[k])
        out[k], derivatives[k] = y, y * (1 - y)
    for k in range(count):  # apart from the first loop, which is vectorized
        if x[k] < TINY_EXPONENT:
            out[k] = derivatives[k] = 1 / (1 + math.exp(-x[k]))


@native(contracts=True)
def silu(count: int, x: Floats, out: Floats, derivatives: Floats) -> None:
    for k in range(count):
        gate = _compute_sigmoid(x[k])
        out[k], derivatives[k] = x[k] * gate, gate * (1 + x[k] * (1 - gate))


def _compute_sigmoid(x: float) -> float:
    e = exp_nonpositive(-abs(x))
    return (1 if x > 0 else e) / (1 + e)


@native(contracts=True)
def gelu(count: int, x: Floats, out: Floats, derivatives: Floats) -> None:
    """In float32 the normal distribution is Hastings' polynomial, which vectorizes; its error is below 1e-7."""
    for k in range(count):
        density = exp_nonpositive(-0.5 * x[k] * x[k]) / math.sqrt(2 * math.pi)
        if LANES == 8:
            t = 1 / (1 + 0.2316419 * abs(x[k]))
            tail = t * (0.31938153 + t * (-0.356563782 + t * (1.781477937 + t * (-1.821255978 + t * 1.330274429))))
            gate = 1 - density * tail if x[k] > 0 else density * tail
        else:
            gate = math.erfc(-x[k] / math.sqrt(2)) / 2
        out[k], derivatives[k] = x[k] * gate, gate + x[k] * density


@native()
def pool(count: int, size: int, windows: ShortIntegers, mean: int, x: Floats, out: Floats, winners: Floats) -> None:
    """The mean of each window, or its maximum and the first j that attains it."""
    for k in range(count):
        result, winner = load(x, windows[k * size]), broadcast(x, 0)
        for j in range(1, size):
            value = load(x, windows[k * size + j])
            winner = where_above(value, result, broadcast(x, j), winner)
            result = result + value if mean else where_above(value, result, value, result)
        store(out, k * WIDTH, result * broadcast(x, 1 / size) if mean else result)
        store(winners, k * WIDTH, winner)


@native()
def unpool(
    count: int, size: int, windows: ShortIntegers, mean: int, dx: Floats, dy: Floats, winners: Floats, adds: int
) -> None:
    """The backward pass of :func:`pool`, which overwrites the windows of dx or `adds` to them."""
    zero = broadcast(dx, 0)
    for k in range(count):
        slope, winner = load(dy, k * WIDTH), load(winners, k * WIDTH)
        for j in range(size):
            offset, miss = windows[k * size + j], winner - broadcast(dx, j)
            share = slope * broadcast(dx, 1 / size) if mean else where_above(miss * miss, zero, zero, slope)
            store(dx, offset, load(dx, offset) + share if adds else share)


@native()
def normalize(
    count: int,
    size: int,
    starts: ShortIntegers,
    members: ShortIntegers,
    eps: float,
    x: Floats,
    out: Floats,
    scales: Floats,
) -> None:
    """Gives each set mean 0 and variance 1. Writes the factor of each set to `scales`."""
    share = broadcast(x, 1 / size)
    for k in range(count):
        mean = variance = broadcast(x, 0)
        for j in range(size):
            mean += load(x, starts[k] + members[j]) * share
        for j in range(size):
            deviation = load(x, starts[k] + members[j]) - mean
            variance += deviation * deviation
        scale = inverse_root(variance * share + broadcast(x, eps))
        store(scales, k * WIDTH, scale)
        for j in range(size):
            store(out, starts[k] + members[j], (load(x, starts[k] + members[j]) - mean) * scale)


@native()
def normalize_backward(
    count: int, size: int, starts: ShortIntegers, members: ShortIntegers, y: Floats, scales: Floats, dy: Floats
) -> None:
    """dy <- scale (dy - mean(dy) - y mean(dy y)) for each set."""
    share = broadcast(y, 1 / size)
    for k in range(count):
        mean = along = broadcast(y, 0)
        for j in range(size):
            slope = load(dy, starts[k] + members[j]) * share
            mean, along = mean + slope, along + slope * load(y, starts[k] + members[j])
        for j in range(size):
            offset = starts[k] + members[j]
            store(dy, offset, load(scales, k * WIDTH) * (load(dy, offset) - mean - load(y, offset) * along))


@native()
def scale_channels(
    pixels: int, channels: int, weight: Floats, shifts: int, bias: Floats, x: Floats, out: Floats
) -> None:
    """out = weight x, plus the bias if it `shifts`, for vectors x (pixels, channels)."""
    for p in range(pixels):
        for c in range(channels):
            offset = (p * channels + c) * WIDTH
            store(
                out,
                offset,
                multiply_add(broadcast(x, weight[c]), load(x, offset), broadcast(x, bias[c] if shifts else 0)),
            )


@native(contracts=True)
def loss_and_slopes(
    samples: int, classes: int, loss: int, scale: float, delta: float, outputs: Floats, targets: Floats, value: Floats
) -> None:
    """Writes the loss of a batch to `value`, and replaces the outputs (samples, classes) by its derivatives."""
    weight, sum_ = scale / samples, 0.0
    for s in range(samples):
        if classes > 1:
            sum_ += cross_entropy(classes, outputs, s * classes, int(targets[s]), weight)
        else:
            sample_loss, slope = compute_loss_and_slope(loss, outputs[s], targets[s], delta, 1)
            sum_ += sample_loss
            outputs[s] = weight * slope
    value[0] = weight * sum_


@native(contracts=True)
def add_penalty(count: int, l2: float, row: Floats, gradient: Floats, value: Floats) -> None:
    """Adds l2/2 ||row||^2 to the loss, and its gradient to the gradient."""
    value[0] += compute_penalty(l2, count, row, 0)
    for k in range(count):
        gradient[k] += l2 * row[k]


@native()
def scale_and_shift(count: int, factor: float, shift: float, x: Floats, out: Floats) -> None:
    """out = factor x + shift."""
    for k in range(0, count, WIDTH):
        store(out, k, broadcast(x, factor) * load(x, k) + broadcast(x, shift))


@native()
def add_multiple(count: int, factor: float, x: Floats, y: Floats, out: Floats) -> None:
    """out = x + factor y."""
    for k in range(0, count, WIDTH):
        store(out, k, load(x, k) + broadcast(x, factor) * load(y, k))


@native()
def clamp(count: int, low: float, high: float, edge_slope: float, x: Floats, out: Floats, derivatives: Floats) -> None:
    """`edge_slope` is the derivative at the bounds."""
    for k in range(count):
        value = x[k]
        out[k] = low if value < low else high if value > high else value  # a NaN stays
        derivatives[k] = 1 if low < value < high else edge_slope if low <= value <= high else 0


@native(contracts=True)
def elu(count: int, alpha: float, scale: float, x: Floats, out: Floats, derivatives: Floats) -> None:
    for k in range(count):
        e = exp_nonpositive(-abs(x[k]))
        out[k] = scale * (x[k] if x[k] > 0 else alpha * (e - 1))
        derivatives[k] = scale * (1 if x[k] > 0 else alpha * e)


@native(contracts=True)
def softplus(count: int, beta: float, threshold: float, x: Floats, out: Floats, derivatives: Floats) -> None:
    for k in range(count):
        z = beta * x[k]
        e = exp_nonpositive(-abs(z))
        out[k] = x[k] if z > threshold else ((z if z > 0 else 0) + math.log1p(e)) / beta
        derivatives[k] = 1 if z > threshold else (1 if z > 0 else e) / (1 + e)


@native(contracts=True)
def mish(count: int, x: Floats, out: Floats, derivatives: Floats) -> None:
    """x tanh(softplus(x)). With p = sigmoid(x) and q = 1 - p, the tanh is p (1 + q) / (1 + q^2)."""
    for k in range(count):
        e = exp_nonpositive(-abs(x[k]))
        p, q = (1 if x[k] > 0 else e) / (1 + e), (e if x[k] > 0 else 1) / (1 + e)
        gate = p * (1 + q) / (1 + q * q)
        out[k], derivatives[k] = x[k] * gate, gate + x[k] * p * (1 - gate * gate)


@native()
def round_saturated_slopes(count: int, probabilities: Floats, derivatives: Floats) -> None:
    """Takes the derivatives of a saturated sigmoid from its rounded outputs, as PyTorch does.

    The gradient of log(1 - p) divides by the rounded 1 - p, and only the same factor cancels that.
    """
    for k in range(count):
        if probabilities[k] > SATURATION:
            derivatives[k] = probabilities[k] * (1 - probabilities[k])


@native(contracts=True)
def softmax(count: int, size: int, samples: ShortIntegers, members: ShortIntegers, x: Floats, out: Floats) -> None:
    for s in range(count):
        first, largest, sum_ = samples[s], x[samples[s] + members[0]], 0.0
        for j in range(1, size):
            largest = max(largest, x[first + members[j]])
        for j in range(size):
            exponent = x[first + members[j]] - largest
            out[first + members[j]] = math.exp(exponent) if exponent < TINY_EXPONENT else exp_nonpositive(exponent)
            sum_ += out[first + members[j]]
        for j in range(size):
            out[first + members[j]] /= sum_


@native()
def softmax_backward(
    count: int, size: int, samples: ShortIntegers, members: ShortIntegers, y: Floats, dy: Floats
) -> None:
    """dy <- y (dy - sum(dy y)) for each sample."""
    for s in range(count):
        first, along = samples[s], 0.0
        for j in range(size):
            along += dy[first + members[j]] * y[first + members[j]]
        for j in range(size):
            dy[first + members[j]] = y[first + members[j]] * (dy[first + members[j]] - along)
