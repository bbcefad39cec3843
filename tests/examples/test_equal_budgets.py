"""The studies with equal time and equal bytes: their stored results, and what their pages say about them."""

from functools import cache

import numpy as np
import pytest
from scipy import stats

import gossipsim as gs
from docs import graph_study as pages
from gossipsim.spec.build import build
from gossipsim.spec.config import plan
from tests.examples.which_graph import EXAMPLE

SHORTER_DELAYS = {
    "overlapped gossip": "one-peer, 1 of 2 steps overlapped",
    "overlapped all-reduce": "all-reduce, 1 of 2 steps overlapped",
}


@cache
def load(name):
    return gs.load(f"builtin:{name}")


def read_best(name, **where):
    """The test accuracies in percent of the matching cell with the best validation accuracy."""
    cells = load(name).winners.where(**where).cells
    best = max(cells, key=lambda cell: np.mean([run.last["local_val_accuracy_mean"] for run in cell.runs]))
    return np.array([100 * run.last["local_test_accuracy_mean"] for run in best.runs])


def compare(first, second):
    """The difference in points, and whether it is significant."""
    return round((first - second).mean(), 1), stats.ttest_rel(first, second).pvalue < 0.05


@pytest.mark.slow(only=["sparse_mnist-13"])
@pytest.mark.parametrize(
    ("name", "cells"),
    [("equal_time", 36), ("sparse_mnist", 13)],
)
def test_archive_is_the_whole_experiment_and_spends_its_budget(name, cells):
    stored = load(name)
    neutral = {"ignore_warnings": []}  # it changes no run
    assert stored.config() | neutral == plan(name).document | neutral
    assert [[run.seed for run in cell.complete] for cell in stored.selected_cells] == [list(range(5))] * cells
    for run in stored.winners.runs:
        ((cost, limit),) = run.spec["trainer"]["params"]["budget"].items()
        if run.summary["nodes"] > 1:
            assert 0.95 < round(run.last[cost] / limit, 9) <= 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["equal_time", "sparse_mnist", "sparse_mnist_direct"])
def test_no_winner_is_at_an_edge_that_could_move(name):
    for selection in load(name).selections:
        if "step_size" in selection.chosen.params:  # formulas are listed by size
            assert selection.chosen in selection.candidates[1:-1]
        if selection.at_edge:
            run = selection.chosen.cell.runs[0]
            strategy = run.spec["strategy"]["params"]
            assert selection.at_edge == {"strategy.local_steps": "smallest"}
            assert strategy["local_steps"] == strategy["delay"] + 1
            links, method = run.labeled_values["network.links"], run.labeled_values["strategy"]
            winner = read_best(name, links=links, strategy=method, optimizer=selection.optimizer)
            control = {"strategy": SHORTER_DELAYS[method], "optimizer": run.spec["optimizer"]["class"]}
            assert read_best("equal_time_controls", links=links, **control).mean() < winner.mean()


@pytest.mark.slow
@pytest.mark.parametrize("links", ["even", "jitter", "regions"])
def test_direct_mean_is_the_fastest_collective(links):
    model = build(load("equal_time").winners.where(links=links).runs[0].spec["network"]["links"])
    model_bytes = 4 * (785 * 32 + 33 * 10)
    milliseconds = {}
    for collective in EXAMPLE["COLLECTIVES"]:
        clock = model.clock(32, seed=0)
        for _ in range(50):
            if collective in EXAMPLE["RECURSIVE"]:
                EXAMPLE["reduce_recursively"](clock, 32, model_bytes, collective)
            else:
                clock.meet(np.ones(32, dtype=bool), model_bytes, collective)
        milliseconds[collective] = round(1000 * clock.now / 50)
    assert min(milliseconds, key=milliseconds.get) == "direct"
    assert f"| {milliseconds['direct']} ms | {milliseconds['recursive doubling']} ms |" in pages.PAGE.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("links", "lead", "gap_of_ring"),
    [("even", (-0.4, False), -2.4), ("jitter", (0.6, True), -2.9), ("regions", (0.1, False), -5.3)],
)
def test_findings_for_equal_time(links, lead, gap_of_ring):
    gossip = read_best("equal_time", links=links, strategy="overlapped gossip")
    assert compare(gossip, read_best("equal_time", links=links, strategy="all-reduce")) == lead
    assert compare(read_best("equal_time", links=links, topology="ring"), gossip) == (gap_of_ring, True)


@pytest.mark.slow
def test_controls_for_equal_time():
    def read_control(links, strategy, seconds=8):
        return read_best("equal_time_controls", links=links, strategy=strategy, sim_time=seconds)

    even_mean = read_best("equal_time", links="even", strategy="all-reduce")
    assert compare(read_best("equal_time", links="even", strategy="gossip"), even_mean) == (-0.6, True)
    assert compare(read_control("even", "one-peer, D-PSGD"), even_mean) == (-0.3, False)

    longer = read_control("even", "one-peer, D-PSGD", 24)
    assert compare(longer, read_control("even", "all-reduce, 4 steps", 24)) == (0.0, False)
    assert compare(read_control("even", "ring, 2 steps", 24), longer) == (-1.1, True)

    gossip = "one-peer, 3 of 4 steps overlapped"
    for first, second in [
        (read_control("half the jitter", gossip), read_control("half the jitter", "all-reduce, 4 steps")),
        (read_control("jitter", gossip, 24), read_control("jitter", "all-reduce, 16 steps", 24)),
        (read_control("interleaved regions", gossip), read_best("equal_time", links="regions", strategy="all-reduce")),
    ]:
        lead, is_significant = compare(first, second)
        assert 0 < lead <= 0.2
        assert not is_significant


@pytest.mark.slow
def test_findings_hold_if_both_sides_improve():
    def read_improved(method, links):
        return read_best("equal_time_improved", strategy=f"{method} ({links})")

    gossip = "gossip, additive overlap"
    for links, lead in {"even": -0.4, "jitter": 0.4}.items():
        assert compare(read_improved(gossip, links), read_improved("all-reduce, outer momentum", links)) == (lead, True)

    two_levels = read_improved("all-reduce, two levels", "like regions")
    with_momentum = read_improved("all-reduce, two levels, outer momentum", "like regions")
    assert compare(two_levels, read_best("equal_time", links="regions", strategy="overlapped gossip")) == (0.6, True)
    assert compare(two_levels, read_improved(gossip, "regions")) == (0.3, True)
    assert compare(with_momentum, read_improved(gossip, "regions")) == (0.8, True)


@pytest.mark.slow
@pytest.mark.parametrize(("links", "loses"), [("even", False), ("jitter", True)])
def test_additive_overlap_does_not_help_all_reduce(links, loses):
    overlapped = read_best("equal_time_improved", strategy=f"all-reduce, additive overlap ({links})")
    blocking = read_best("equal_time", links=links, strategy="all-reduce", optimizer="SGD")
    gain, is_significant = compare(overlapped, blocking)
    assert gain < 0
    assert is_significant == loses


@pytest.mark.slow
def test_page_of_sparse_models_follows_from_the_runs():
    assert pages.fill_sparse_page(load("sparse_mnist"), load("sparse_mnist_direct")) == pages.SPARSE_PAGE.read_text()
    percents = {
        "gossip, 750 MB": 61,
        "gossip, 1 step": 60,
        "gossip, batches of 4": 66,
        "gossip, even shards": 78,
        "K-GT, 4 steps": 81,
        "DeFW, 750 MB": 81,
        "DeFW, 750 MB, complete": 79,
        "tracking, larger rate": 82,
    }
    assert {name: round(read_best("sparse_mnist_controls", strategy=name).mean()) for name in percents} == percents
