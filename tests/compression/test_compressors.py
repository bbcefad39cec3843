"""Compressors: numbers, sizes, the two inequalities, and bits that depend on nothing but the row and the stream."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch

from gossipsim.compression import QSGD, Compressor, Identity, LowRank, RandK, Sign, TopK, compress
from gossipsim.utils.streams import generator
from tests.compression.subjects import SUBJECTS

SHAPES = [torch.Size(shape) for shape in [(7, 5), (7,), (4, 3, 2, 2), (), (6, 1)]]
D = sum(shape.numel() for shape in SHAPES)

RANDOM = [name for name in SUBJECTS if not name.startswith(("identity", "top", "sign"))]

compressors = pytest.mark.parametrize("name", SUBJECTS)


def _stream(seed: int = 0) -> torch.Generator:
    return generator(seed, 0, "compression")


def _row(d: int = D, dtype: torch.dtype = torch.float64, seed: int = 0) -> torch.Tensor:
    return torch.randn(d, dtype=dtype, generator=generator(seed, None, "row"))


def _as_float32(row: torch.Tensor) -> torch.Tensor:
    return row.float()


def _error(compressor: Compressor, row: torch.Tensor, draws: int = 200) -> np.ndarray[Any, Any]:
    """||Q(x) - x||^2/||x||^2 of each draw."""
    stream = _stream()
    differences = [(compress(row, compressor, SHAPES, stream) - row).double() for _ in range(draws)]
    return np.array([float((e * e).sum() / (row.double() * row.double()).sum()) for e in differences])


@compressors
@pytest.mark.parametrize("seed", [0, 1, 2])
def test_compressors_match_numpy_references(name: str, seed: int) -> None:
    compressor, reference = SUBJECTS[name]
    ours, theirs, row = _stream(seed), _stream(seed), _row(seed=seed)
    for _ in range(3):  # the streams stay in step
        found = compress(row, compressor, SHAPES, ours).numpy()
        assert np.abs(found - reference(row.numpy(), SHAPES, theirs)).max() <= 1e-12
    assert torch.equal(ours.get_state(), theirs.get_state())


@pytest.mark.slow
@compressors
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(
    "shapes",
    [[(1,)], [()], [(17,)], [(1, 1)], [(3, 7), (3,)], [(20, 30)], [(8, 4, 3, 3), (8,), (8,)], [(13,)] * 9, [(2, 64)]],
)
def test_nbytes_is_the_size_of_the_payload(name: str, dtype: torch.dtype, shapes: list[tuple[int, ...]]) -> None:
    sizes = [torch.Size(shape) for shape in shapes]
    d = sum(shape.numel() for shape in sizes)
    compressor, _ = SUBJECTS[name]
    if name in ("top 11", "random 11") and d < 11:
        with pytest.raises(ValueError, match=f"k must be at most the number of parameters: got k=11 for d={d}"):
            compressor.nbytes(d, dtype.itemsize, sizes)
        return
    for row in (_row(d, dtype), torch.zeros(d, dtype=dtype)):
        payload = compressor.encode(row, sizes, _stream())
        assert sum(part.nbytes for part in payload) == compressor.nbytes(d, dtype.itemsize, sizes)
        decoded = compressor.decode(payload, row, sizes)
        assert (decoded.shape, decoded.dtype) == (row.shape, dtype)
    assert not decoded.any()  # zero stays zero


def test_payload_sizes_match_known_values() -> None:
    shapes = [torch.Size((100, 50)), torch.Size((100,))]
    sizes = {
        Identity(): 5100 * 4,
        TopK(0.01): 51 * (4 + 4),
        TopK(k=5100): 5100 * (4 + 4),
        RandK(0.01): 51 * 4 + 8,
        Sign(): 4 + 638,
        QSGD(1): 4 + 5100 * 2 // 8,
        QSGD(7): 4 + 5100 * 4 // 8,
        QSGD(8): 4 + 3188,  # 17 levels: 5 bits
        QSGD(127, 512): 10 * 4 + 5100,
        QSGD(128): 4 + 5738,  # 257 levels: 9 bits
        LowRank(2): (2 * 150 + 100) * 4,
        LowRank(40): 5100 * 4,  # the factors would be larger
    }
    assert [c.nbytes(5100, 4, shapes) for c in sizes] == list(sizes.values())
    assert TopK(k=3).nbytes(2**31, 4, []) == 3 * (4 + 8)  # the indices no longer fit into int32


@pytest.mark.slow
@compressors
@pytest.mark.parametrize(
    ("kind", "scale"), [("Gaussian", 1.0), ("Gaussian", 1e30), ("one entry", 1e-30), ("equal", 1e30), ("graded", 1e-30)]
)
def test_compressors_satisfy_their_contraction_bound(name: str, kind: str, scale: float) -> None:
    """E||Q(x) - x||^2 <= (1 - delta) ||x||^2, or omega ||x||^2, to four standard errors of the mean of 200 draws."""
    rows = {
        "Gaussian": _row(),
        "one entry": torch.eye(D, dtype=torch.float64)[3],
        "equal": torch.ones(D, dtype=torch.float64),
        "graded": 0.8 ** torch.arange(D, dtype=torch.float64),
    }
    compressor, _ = SUBJECTS[name]
    errors = _error(compressor, _as_float32(rows[kind] * scale), draws=200 if name in RANDOM else 1)
    noise = 4 * errors.std() / math.sqrt(len(errors)) + 1e-6
    delta = compressor.contraction(D, SHAPES)
    assert 0 <= delta <= 1
    assert errors.mean() <= 1 - delta + noise or (compressor.unbiased and delta == 0)
    if isinstance(compressor, QSGD | RandK) and compressor.unbiased:
        assert errors.mean() <= compressor.omega(D) + noise


@pytest.mark.slow
def test_contraction_bounds_are_attained() -> None:
    ones = torch.ones(D, dtype=torch.float64)
    spike = torch.eye(D, dtype=torch.float64)[5]
    assert _error(TopK(k=11), ones, 1)[0] == pytest.approx(1 - 11 / D, abs=1e-12)
    assert _error(Sign(), spike, 1)[0] == pytest.approx(1 - 1 / D, abs=1e-12)
    assert _error(Sign(), ones, 1)[0] == pytest.approx(0, abs=1e-12)
    for compressor, expected in [(RandK(k=11), 1 - 11 / D), (RandK(k=11, unbiased=True), D / 11 - 1)]:
        errors = _error(compressor, ones, 400)
        assert abs(errors.mean() - expected) <= 4 * errors.std() / 20 + 1e-12


def test_low_rank_of_equal_singular_values() -> None:
    """The bound of an isometry is an equality, for every draw."""
    shapes, stream = [torch.Size((6, 9))], _stream()
    M = torch.linalg.qr(torch.randn(9, 6, dtype=torch.float64, generator=stream)).Q.T
    row = M.reshape(-1)
    for _ in range(5):
        error = compress(row, LowRank(2), shapes, stream) - row
        assert float((error * error).sum() / 6) == pytest.approx(1 - LowRank(2).contraction(54, shapes), abs=1e-12)


def test_low_rank_is_exact_for_low_ranks_and_near_optimal_with_more_iterations() -> None:
    shapes, stream = [torch.Size((12, 2, 10))], _stream()
    U, V = (torch.randn(n, 3, dtype=torch.float64, generator=stream) for n in (12, 20))
    row = (U @ V.T).reshape(-1)
    assert (compress(row, LowRank(3), shapes, stream) - row).abs().max() <= 1e-12
    noisy = row + 0.1 * torch.randn(240, dtype=torch.float64, generator=stream)
    error = (compress(noisy, LowRank(2, iterations=40), shapes, stream) - noisy).square().sum()
    best = torch.linalg.svdvals(noisy.view(12, 20))[2:].square().sum()
    assert float(error / best) == pytest.approx(1, abs=1e-9)


def _z(draws: torch.Tensor, row: torch.Tensor) -> np.ndarray[Any, Any]:
    """How many standard errors the mean of the draws (number, d) is off, entry by entry."""
    found = draws.numpy()
    z: np.ndarray[Any, Any] = (found.mean(0) - row.numpy()) / (found.std(0, ddof=1) / math.sqrt(len(found)))
    return z


@pytest.mark.parametrize("levels", [1, 3, 40])
def test_qsgd_is_unbiased(levels: int) -> None:
    """By a z-test on every entry of 4000 blocks that are drawn at once; the variance is the binomial one."""
    row = _row(20)
    blocks = row.repeat(4000)
    draws = compress(blocks, QSGD(levels, 20), [blocks.shape], _stream()).view(4000, 20)
    z = _z(draws, row)
    assert QSGD(levels).unbiased
    assert np.abs(z).max() < 4.5
    assert z.std() > 0.4  # as spread as chance has it: the test is not blind
    place = np.abs(row.numpy()) / np.linalg.norm(row) * levels
    p = place - np.floor(place)
    variance = (np.linalg.norm(row) / levels) ** 2 * (p * (1 - p)).sum()
    assert draws.numpy().var(0).sum() == pytest.approx(variance, rel=0.05)
    scaled = compress(blocks, QSGD(levels, 20, unbiased=False), [blocks.shape], _stream()).view(4000, 20)
    assert (scaled * (1 + QSGD(levels).omega(20)) - draws).abs().max() <= 1e-12
    assert np.abs(_z(scaled, row)).max() > 4.5


@pytest.mark.slow
@pytest.mark.parametrize("unbiased", [True, False])
def test_rand_k_is_unbiased_if_requested(unbiased: bool) -> None:
    row, stream, compressor = _row(20), _stream(), RandK(k=7, unbiased=unbiased)
    draws = torch.stack([compress(row, compressor, [], stream) for _ in range(1500)])
    assert compressor.unbiased == unbiased
    assert (np.abs(_z(draws, row)).max() < 4.5) == unbiased
    assert np.abs(_z(draws, row if unbiased else row * 7 / 20)).max() < 4.5
    assert ((draws != 0).sum(1) == 7).all()


def test_contractions_of_unbiased_compressors() -> None:
    """delta = 1 - omega where that is above 0, 1/(1 + omega) once scaled."""
    assert RandK(k=60, unbiased=True).contraction(80, []) == pytest.approx(2 - 80 / 60)
    assert RandK(k=30, unbiased=True).contraction(80, []) == 0
    assert QSGD(8).omega(16) == pytest.approx(16 / 64)
    assert QSGD(8).contraction(16, []) == pytest.approx(3 / 4)
    assert QSGD(2).omega(400) == pytest.approx(10)
    assert QSGD(2).contraction(400, []) == 0
    assert QSGD(2, unbiased=False).contraction(400, []) == pytest.approx(1 / 11)
    assert QSGD(2, 16).omega(400) == pytest.approx(2)
    assert LowRank(2).contraction(0, [torch.Size((10, 40)), torch.Size((7,)), torch.Size((8, 9))]) == 2 / 10
    assert LowRank(5).contraction(0, [torch.Size((10, 10)), torch.Size((7,))]) == 1


def test_top_k_takes_the_first_of_equal_entries() -> None:
    row = torch.tensor([1.0, -2.0, 2.0, 0.0, -2.0, 2.0])
    for k, kept in [(1, [1]), (2, [1, 2]), (3, [1, 2, 4]), (5, [0, 1, 2, 4, 5])]:
        values, indices = TopK(k=k).encode(row, [], _stream())
        assert indices.tolist() == kept
        assert torch.equal(values, row[kept])
        assert indices.dtype == torch.int32
    assert TopK(k=2).encode(torch.zeros(5), [], _stream())[1].tolist() == [0, 1]
    assert TopK(k=1).encode(torch.tensor([0.0, -1e-45, 1e-45]), [], _stream())[1].tolist() == [1]


@pytest.mark.slow
def test_top_k_of_a_large_row() -> None:
    row = _row(10**6, torch.float32)
    values, indices = TopK(0.01).encode(row, [], _stream())
    expected = np.sort(np.argsort(-np.abs(row.numpy()), kind="stable")[: 10**4])
    assert np.array_equal(indices.numpy(), expected)
    assert np.array_equal(values.numpy(), row.numpy()[expected])


def test_fraction_is_rounded_to_the_nearest_count() -> None:
    """0.07 * 100 is a little above 7 in floating point."""
    assert [TopK(0.07).nbytes(d, 4, []) // 8 for d in (1, 7, 8, 100, 107, 108)] == [1, 1, 1, 7, 7, 8]


@pytest.mark.slow
@compressors
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_compressors_propagate_non_finite_values(name: str, bad: float, dtype: torch.dtype) -> None:
    compressor, _ = SUBJECTS[name]
    for place in (0, 20, 40, D - 1):
        row = _row(dtype=dtype)
        row[place] = bad
        decoded = compress(row, compressor, SHAPES, _stream())
        assert not decoded.isfinite().all()
        assert decoded.isnan().any() or not math.isnan(bad)
    assert not compress(torch.full((D,), bad, dtype=dtype), compressor, SHAPES, _stream()).isfinite().all()


@compressors
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_bits_do_not_depend_on_the_address(name: str, dtype: torch.dtype) -> None:
    compressor, _ = SUBJECTS[name]
    d, shapes = 96 * 77 + 50, [torch.Size((96, 77)), torch.Size((50,))]
    row = _row(d, dtype)
    expected = compress(row.clone(), compressor, shapes, _stream()).numpy().tobytes()
    for offset in range(16):
        elsewhere = torch.zeros(d + 16, dtype=dtype)
        elsewhere[offset : offset + d] = row
        found = compress(elsewhere[offset : offset + d], compressor, shapes, _stream())
        assert found.numpy().tobytes() == expected
    strided = torch.stack([row, -row, row], 1)[:, 2]
    assert compress(strided, compressor, shapes, _stream()).numpy().tobytes() == expected


@compressors
def test_draws_do_not_depend_on_the_row(name: str) -> None:
    """The stream stands where it stood after another row; global generators are not touched."""
    compressor, _ = SUBJECTS[name]
    states, before = [], torch.random.get_rng_state()
    for row in (_row(), torch.zeros(D, dtype=torch.float64), torch.full((D,), math.nan, dtype=torch.float64)):
        stream = _stream()
        compressor.encode(row, SHAPES, stream)
        states.append(stream.get_state())
    assert all(torch.equal(state, states[0]) for state in states)
    assert torch.equal(states[0], _stream().get_state()) == (name not in RANDOM)
    assert torch.equal(torch.random.get_rng_state(), before)


@compressors
def test_compressors_do_not_modify_the_row(name: str) -> None:
    """And the payload is not a view of it."""
    compressor, _ = SUBJECTS[name]
    row = _row()
    kept = row.clone()
    payload = compressor.encode(row, SHAPES, _stream())
    expected = compressor.decode(payload, row, SHAPES).clone()
    assert torch.equal(row, kept)
    row.fill_(7.0)
    assert torch.equal(compressor.decode(payload, row, SHAPES), expected)


@compressors
def test_compressors_support_rows_of_one_entry(name: str) -> None:
    compressor, _ = SUBJECTS[name]
    if name in ("top 11", "random 11"):
        return
    shapes, row = [torch.Size((1,))], torch.tensor([-0.3])
    shrink = 1 + QSGD(3).omega(1) if name == "QSGD(3), scaled" else 1
    assert compress(row, compressor, shapes, _stream()).item() * shrink == pytest.approx(-0.3, rel=1e-7)


def test_a_compressor_needs_no_base_class() -> None:
    class Half:
        unbiased = False

        def encode(self, row: Any, shapes: Any, stream: Any) -> Any:
            return (row.half(),)

        def decode(self, payload: Any, like: Any, shapes: Any) -> Any:
            return payload[0].to(like)

        def nbytes(self, d: int, itemsize: int, shapes: Any) -> int:
            return 2 * d

        def contraction(self, d: int, shapes: Any) -> float:
            return 1 - 2.0**-20

    assert isinstance(Half(), Compressor)
    assert not isinstance("gossipsim.compression.TopK", Compressor)
    assert (compress(_row(), Half(), SHAPES, _stream()) - _row()).abs().max() < 2e-3


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (TopK, "give either fraction or k, got fraction=None, k=None"),
        (lambda: RandK(0.1, 5), "give either fraction or k, got fraction=0.1, k=5"),
        (lambda: TopK(0.0), "fraction: expected a number in (0, 1] or null, got 0.0"),
        (lambda: TopK(1.5), "fraction: expected a number in (0, 1] or null, got 1.5"),
        (lambda: TopK(math.nan), "fraction: expected a number in (0, 1] or null, got NaN"),
        (lambda: RandK(k=0), "k: expected an integer >= 1 or null, got 0"),
        (lambda: QSGD(0), "levels: expected an integer in [1, 32,767], got 0"),
        (lambda: QSGD(2**15), "levels: expected an integer in [1, 32,767], got 32768"),
        (lambda: QSGD(4, 0), "block: expected an integer >= 1 or null, got 0"),
        (lambda: LowRank(0), "rank: expected an integer >= 1, got 0"),
        (lambda: LowRank(2, 0), "iterations: expected an integer >= 1, got 0"),
    ],
)
def test_compressors_reject_invalid_arguments(make: Any, message: str) -> None:
    with pytest.raises(ValueError) as refused:
        make()
    assert str(refused.value) == message
