"""`mix.disagreement(X)` is X - W X with the exchange of `mix(X)`, but exactly zero where neighbors agree."""

import numpy as np
import pytest
import scipy.sparse as sp
import torch

from gossipsim.mixing import Compressed
from gossipsim.mixing.conservation import MeanMoved
from gossipsim.mixing.disagreement import Disagreement
from gossipsim.network import Byzantine, Links, SignFlip
from gossipsim.strategies.error_feedback import mix_and_add_disagreements
from gossipsim.utils.native.row_sums import differences
from gossipsim.world import World, columns
from tests.mixing.definition import bits
from tests.mixing.graphs import GRAPHS, N, build_mix, draw_rows
from tests.mixing.threads import on_threads


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("graph", GRAPHS)
def test_rounding_is_relative_to_the_differences(graph, dtype):
    mix = build_mix(graph)
    X = draw_rows(dtype)
    rows = X.double().numpy()
    expected = np.einsum("ij,ijd->id", mix.matrix.toarray(), rows[:, None] - rows[None])
    np.testing.assert_allclose(mix.disagreement(X).double(), expected, rtol=0, atol=8 * torch.finfo(dtype).eps)
    mix.conservation.check()
    assert not mix.disagreement(X[:1].repeat(N, 1)).any()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32], ids=str)
@pytest.mark.parametrize("graph", GRAPHS)
def test_bits_depend_neither_on_processes_nor_on_machine_code(graph, dtype, monkeypatch):
    X = draw_rows(dtype) - 100
    X[0, :3] = torch.tensor([-0.0, torch.inf, torch.nan])
    assert differences.of(dtype) is not None
    expected = bits(build_mix(graph).disagreement(X))
    monkeypatch.setattr(columns, "MIN_PART_BYTES", 128)

    def compute_on(ranks):
        parts = on_threads(ranks, N, lambda world: build_mix(graph, world).disagreement(X[list(world.hosted)]))
        return bits(torch.cat(parts))

    assert compute_on(2) == compute_on(N) == expected
    monkeypatch.setattr(differences, "of", lambda *_: None)
    assert compute_on(1) == compute_on(3) == expected


def test_long_rows_have_the_bits_of_their_columns():
    X = draw_rows(width=30_001)
    whole = build_mix().disagreement(X)
    assert torch.equal(whole[:, ::7], build_mix().disagreement(X[:, ::7]))


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"links": Links(drop=0.4, latency=0.01, bandwidth=1e4)},
        {"links": Links(churn={"leave": 0.3, "back": 0.3})},
        {"compress": lambda X: Compressed(X.round(), 9)},
        {"byzantine": Byzantine(np.arange(N) > 0, SignFlip())},
    ],
    ids=["plain", "drops", "churn", "compression", "attack"],
)
def test_exchange_is_the_same_as_for_mix(settings):
    X = draw_rows()
    mix, reference = build_mix(**settings), build_mix(**settings)
    for round_ in range(3):
        mix.round = reference.round = round_
        torch.testing.assert_close(mix.disagreement(X), X - reference(X), rtol=0, atol=1e-12)
    assert repr(mix.state_dict()) == repr(reference.state_dict())


def test_rows_that_do_not_sum_to_one_give_the_plain_difference(monkeypatch):
    mix = build_mix()
    W = sp.csr_array(0.9 * mix.network.matrix(0))
    monkeypatch.setattr(mix.network, "matrix", lambda _: W)
    X = draw_rows()
    np.testing.assert_allclose(mix.disagreement(X), X.numpy() - W @ X.numpy())


def test_corrupted_messages_are_noticed(monkeypatch):
    monkeypatch.setattr(Disagreement, "combine_rows", lambda self, plan, X, arriving, out: out.fill_(1.0))
    mix = build_mix()
    mix.disagreement(draw_rows())
    with pytest.raises(MeanMoved):
        mix.conservation.check()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("graph", GRAPHS)
def test_totals_have_the_precision_of_float64_on_any_processes(graph, dtype, monkeypatch):
    monkeypatch.setattr(columns, "MIN_BLOCK_COLUMNS", 16)
    monkeypatch.setitem(columns.BLOCK_NUMBERS, "cpu", 16)
    X = draw_rows(dtype)

    def add_to_ones(world):
        rows = X[list(world.hosted)]
        total = torch.ones_like(rows, dtype=torch.float64)
        mix_and_add_disagreements(build_mix(graph, world), [Compressed(rows, 8)], [total])
        return total

    total = add_to_ones(World(N))
    rows = X.double().numpy()
    np.testing.assert_allclose(total, 1 + rows - build_mix(graph).matrix @ rows, rtol=0, atol=1e-12)
    assert bits(torch.cat(on_threads(3, N, add_to_ones))) == bits(total)
