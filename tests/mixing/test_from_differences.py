"""With `FrankWolfe` in float32, exchanges average from differences, so rounded weights do not scale the rows."""

from functools import partial

import numpy as np
import pytest
import scipy.sparse as sp
import torch

import gossipsim as gs
from gossipsim import testing
from gossipsim.network import Links
from gossipsim.optim.constraints import L1
from gossipsim.utils.native.row_sums import sums
from gossipsim.world import columns
from tests.mixing.constrained import configure
from tests.mixing.definition import bits
from tests.mixing.graphs import GRAPHS, N, build_mix, draw_rows
from tests.mixing.threads import on_threads

OPERATIONS = {
    "call": lambda mix, X: mix(X),
    "in place": lambda mix, X: mix(X, out=X),
    "overlapped": lambda mix, X: mix.begin(X).finish(out=X),
    "together": lambda mix, X: mix.together(X.clone(), X)[1],
    "by": lambda mix, X: mix.by(mix.matrix, X),
    "masked": lambda mix, X: mix(X, mask=torch.ones_like(X, dtype=torch.bool)),
}


def average_in_numpy(W, X):
    rows = X.numpy()
    averages = []
    for weights in W.toarray().astype(np.float32):
        pivot, *others = np.flatnonzero(weights)
        averages.append(rows[pivot] + sum(weights[j] * (rows[j] - rows[pivot]) for j in others))
    return torch.from_numpy(np.stack(averages))


@pytest.mark.parametrize("links", [None, Links(drop=0.3)], ids=["reliable", "drops"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_every_exchange_has_the_bits_of_the_formula(operation, links):
    mix = build_mix(links=links, from_differences=True)
    X = draw_rows(torch.float32, width=30_001)
    for mix.round in range(2):  # only round 0 checks the mean
        assert torch.equal(OPERATIONS[operation](mix, X.clone()), average_in_numpy(mix.matrix, X))
    mix.conservation.check()


@pytest.mark.parametrize("graph", GRAPHS)
def test_bits_depend_neither_on_processes_nor_on_machine_code(graph, monkeypatch):
    X = draw_rows(torch.float32) - 100
    expected = bits(average_in_numpy(build_mix(graph).matrix, X))
    monkeypatch.setattr(columns, "MIN_PART_BYTES", 128)

    def mix_hosted(world):
        rows = X[list(world.hosted)]
        return build_mix(graph, world, from_differences=True)(rows, out=rows)

    def compute_on(ranks):
        return bits(torch.cat(on_threads(ranks, N, mix_hosted)))

    assert sums.of(torch.float32) is not None
    assert compute_on(1) == compute_on(2) == compute_on(N) == expected
    monkeypatch.setattr(sums, "of", lambda *_: None)
    assert compute_on(1) == compute_on(3) == expected


def test_complete_graph_gives_equal_rows_that_a_ring_keeps():
    X = build_mix("complete", from_differences=True)(draw_rows(torch.float32))
    assert (X[0] == X).all()
    assert torch.equal(build_mix(from_differences=True)(X), X)


def test_other_types_and_other_row_sums_keep_the_plain_sum():
    mix = build_mix(from_differences=True)
    for dtype in (torch.float64, torch.float16):
        assert torch.equal(mix(draw_rows(dtype)), build_mix()(draw_rows(dtype)))
    X = draw_rows(torch.float32)
    assert torch.equal(mix.by(mix.matrix / 2, X), build_mix()(X) / 2)


@pytest.mark.parametrize("is_compiled", [True, False])
def test_empty_row_of_weights_gives_zeros(is_compiled, monkeypatch):
    if not is_compiled:
        monkeypatch.setattr(sums, "of", lambda *_: None)
    mix = build_mix(from_differences=True)
    X = draw_rows(torch.float32)
    M = mix.matrix.toarray()
    expected = average_in_numpy(mix.matrix, X)
    M[-1] = 0
    expected[-1] = 0
    assert torch.equal(mix.by(sp.csr_array(M), X), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "dtype", "expected"),
    [("FrankWolfe", "float32", True), ("FrankWolfe", "float64", False), ("StochasticFrankWolfe", "float32", False)],
)
def test_only_frank_wolfe_in_float32_averages_from_differences(optimizer, dtype, expected, monkeypatch, tmp_path):
    seen = set()
    monkeypatch.setattr(gs.strategies.DeFW, "init", lambda self, nodes, mix: seen.add(mix.from_differences))
    gs.run(configure("DeFW", optimizer, dtype), workflow=tmp_path, processes=1)
    assert seen == {expected}


@pytest.mark.slow
def test_bits_do_not_depend_on_the_processes():
    testing.layout(configure("DeFW", exchanges=2), processes=(1, 2))


@pytest.mark.parametrize(
    "steps", [pytest.param(2000, marks=pytest.mark.slow), pytest.param(20_000, marks=pytest.mark.release)]
)
@pytest.mark.parametrize(("topology", "nodes"), [("ring", 8), ("complete", 7)])
def test_long_run_stays_in_its_ball(topology, nodes, steps, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    results = gs.train(
        gs.models.Vector,
        gs.tasks.LassoTask(dim=30, nodes=nodes),
        nodes=nodes,
        topology=topology,
        strategy="DeFW",
        optimizer=partial(gs.optim.FrankWolfe, constraint=L1(5.0)),
        batch_size=None,
        steps=steps,
        eval_every=steps,
        overrides={"trainer.params.log_every": steps},
    )
    norms = np.abs(results.runs[0].parameters().astype(np.float64)).sum(-1)
    assert norms.max() == pytest.approx(5.0, rel=5e-6)
