"""Nodes with equal matrices factorize them once, with the same bits."""

from contextlib import nullcontext

import pytest
import torch

from gossipsim.nodes.hosted import HostedModels
from gossipsim.optim.constraints.norms import find_largest
from gossipsim.optim.orthogonalize import _rescale_exactly, orthogonalize_all
from gossipsim.utils.equal_work import compute_or_reuse, share_equal_work
from tests.helpers import DIGITS, spec
from tests.trainers.runs import fit


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["loop", "stacked"])
@pytest.mark.parametrize("name", ["Muon", "Scion"])
def test_all_reduce_factorizes_for_one_node(name, engine, tmp_path, monkeypatch):
    sections = {
        "task": DIGITS,
        "model": spec("gossipsim.models.MLP", hidden=[6, 5]),
        "optimizer": f"gossipsim.optim.{name}",
        "strategy": "gossipsim.strategies.AllReduce",
    }
    factorized = []

    def count_and_compute(key, X, compute):
        return compute_or_reuse(key, X, lambda matrix: factorized.append(matrix.shape) or compute(matrix))

    monkeypatch.setitem(orthogonalize_all.__globals__, "compute_or_reuse", count_and_compute)
    fit(tmp_path / "warm", {"steps": 1, "engine": engine}, **sections)
    factorized.clear()
    shared = fit(tmp_path / "shared", {"steps": 3, "eval_every": None, "engine": engine}, **sections)
    once = factorized.count((5, 6))
    factorized.clear()
    monkeypatch.setattr(HostedModels, "share_factorizations", lambda *_: nullcontext())
    separate = fit(tmp_path / "separate", {"steps": 3, "eval_every": None, "engine": engine}, **sections)
    assert factorized.count((5, 6)) - once == 3 * (4 - 1)
    assert shared.summary["params_sha256"] == separate.summary["params_sha256"]


def test_only_equal_bits_are_reused_within_the_room():
    computed = []

    def negate(X):
        computed.append(X)
        return -X

    first = torch.tensor([1.0, 0.0])
    with share_equal_work(2):
        for key, X in [
            ("a", first),
            ("a", first.clone()),
            ("a", torch.tensor([1.0, -0.0])),
            ("b", first),
            ("b", first),
        ]:
            assert torch.equal(compute_or_reuse(key, X, negate).signbit(), (-X).signbit())
    assert len(computed) == 4
    compute_or_reuse("a", first, negate)
    assert len(computed) == 5


@pytest.mark.parametrize("exponent", [-100, -16, -15, 0, 1, 100])
def test_rescaling_does_not_round(exponent):
    G = torch.tensor([0.75, -1 / 3, 1e-5])
    assert torch.equal(_rescale_exactly(G * 2.0**exponent, 0.75 * 2.0**exponent), G)


@pytest.mark.parametrize("change", [lambda g: g, torch.round, lambda g: g.index_fill(1, torch.tensor(7), torch.nan)])
def test_many_largest_entries_are_those_of_topk(change):
    g = change(torch.randn(3, 9000, generator=torch.Generator().manual_seed(0)))
    assert torch.equal(find_largest(g, 900).sort().values, g.abs().topk(900, sorted=False).indices.sort().values)
