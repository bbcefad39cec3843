"""Robust statistics against numpy, scipy and their definitions."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from scipy.spatial.distance import cdist

from gossipsim.mixing.robust import RobustRule


def apply(rule, rows, own=0):
    rows = torch.tensor(rows, dtype=torch.float64)
    return rule(SimpleNamespace(rows=rows, own=rows[own])).numpy()


@pytest.mark.parametrize("shape", [(7, 2), (8, 19)])
@pytest.mark.parametrize("nnm", [False, True])
def test_statistics_match_their_definitions(shape, nnm):
    for sent in np.random.default_rng(0).normal(size=(8, *shape)):
        rows = sent[cdist(sent, sent).argsort()[:, :-2]].mean(1) if nnm else sent
        expected = {
            "mean": rows.mean(0),
            "median": np.median(rows, 0),
            "trimmed_mean": np.sort(rows, 0)[2:-2].mean(0),
            "krum": rows[np.sort(cdist(rows, rows) ** 2)[:, 1:-3].sum(1).argmin()],
        }
        for statistic, value in expected.items():
            assert apply(RobustRule(statistic, 2, nnm), sent) == pytest.approx(value), statistic


@pytest.mark.parametrize("own", [0, 1])
def test_krum_breaks_a_tie_towards_the_own_row(own):
    assert apply(RobustRule("krum", 1), [[1], [2], [9]], own) == 1 + own


@pytest.mark.parametrize("scale", [1e-9, 1e9])
@pytest.mark.parametrize(
    ("points", "median"),
    [
        ([[0, 0], [1, 0], [0, 1], [np.inf, -np.inf]], [(3 - 3**0.5) / 6] * 2),  # the Fermat point
        ([[0, 0], [1, 0], [0, 1]], [(3 - 3**0.5) / 6] * 2),
        ([[0, 0], [5, 0], [3, 3], [0, 5]], [2.5, 2.5]),  # where the diagonals cross
        ([[1, 1], [1, 1], [5, 2]], [1, 1]),
        ([[1, 1], [1, 1]], [1, 1]),
    ],
)
def test_geometric_median_of_known_figures(points, median, scale):
    assert apply(RobustRule("geometric_median", 1), scale * np.array(points)) / scale == pytest.approx(median, abs=1e-6)


@pytest.mark.parametrize(
    ("statistic", "nnm", "min_rows", "among_12"),
    [("median", False, 3, 5), ("median", True, 7, 3), ("trimmed_mean", False, 7, 3), ("krum", False, 9, 3)],
)
def test_tolerance_of_three_attackers(statistic, nnm, min_rows, among_12):
    tolerance = RobustRule(statistic, 3, nnm).tolerance
    assert (tolerance.min_rows, tolerance.count_tolerated(12)) == (min_rows, among_12)
