"""The rules by which two cells are compared, with p-values from scipy."""

import math

import pytest
from scipy import stats

from gossipsim.results.baselines import compare_with_baseline
from gossipsim.results.comparison import compare_experiments
from gossipsim.results.statistics import adjust_holm
from tests.results.in_memory import make_cell, make_results, make_run


def gate(a, b, tolerance=0.0):
    """Compares losses by seed. None stands for a seed that has diverged."""
    experiments = []
    for losses in (a, b):
        runs = []
        for seed, loss in enumerate(losses):
            status = "diverged" if loss is None else "complete"
            runs.append(make_run({"loss": loss}, seed=seed, status=status, summary={"params_sha256": loss}))
        experiments.append(make_results(*runs))
    return compare_experiments(*experiments, "loss", tolerance)


@pytest.mark.parametrize(
    ("a", "b", "flags"),
    [
        ([1], [1], "unchanged checked"),
        ([1], [1, 0], ""),
        ([2], [1], ""),
        ([1], [2], "declined"),
        ([1], [math.nan], "declined"),
        ([math.nan], [1], ""),
        ([2, 2], [1, 1], "checked"),
        ([1, 1], [2, 2], "declined"),
        ([1, 2, 3], [3, 1, 4], "declined checked"),
        ([1, 2, 3], [5, 6, 7], "declined checked worse"),
        ([5, 6, 7], [1, 2, 3], "checked"),
        ([1, 2, 3, None], [5, 6, 8, None], "declined checked worse"),
        ([1, 2, 3, None], [5, 6, None, 8], "declined worse"),
        ([1, 2], [1, 2, None], "unchanged checked worse"),
        ([1, None], [1, None, None], "unchanged checked"),
    ],
)
def test_verdict_on_two_cells(a, b, flags):
    comparison = gate(a, b)
    (pair,) = comparison.pairs
    assert [name for name in ("declined", "unchanged", "checked", "worse") if getattr(pair, name)] == flags.split()
    assert (not comparison.failure) == flags.endswith("checked")
    assert ("cannot be tested" in comparison.failure) == (flags == "declined")


def test_tolerance_shifts_the_hypothesis():
    (pair,) = gate([1, 2, 3], [5, 7, 10], tolerance=2).pairs
    assert pair.p_holm == pytest.approx(stats.ttest_1samp([4, 5, 7], 2).pvalue)
    assert (pair.change.significant, pair.change.undecided) == (True, False)


def test_bits_are_compared_for_seeds_with_two_results():
    (pair,) = gate([1, 2, 3, 4, None], [1, 5, 6, None, 7]).pairs
    assert (pair.same_bits, pair.shared, pair.incomplete) == (1, 3, [3])


def test_holm_keeps_the_order_and_stops_at_one():
    assert adjust_holm([0.6, 0.012, 0.01, 0.7, 0.1]) == pytest.approx([1, 0.05, 0.05, 1, 0.3])


def test_cell_without_a_baseline_has_no_difference():
    cells = []
    for rule, nodes, loss in [("a", 4, 1), ("b", 4, 3), ("b", 8, 9)]:
        cells.append(make_cell(make_run({"loss": loss}, cell=f"{rule}{nodes}", swept={"rule": rule, "nodes": nodes})))
    differences = compare_with_baseline(cells, "loss", {"rule": "a"})
    assert [each.to_row(100)["difference"] for each in differences] == [200, None]
