"""The overlap and the all-reduce in two levels that serve as controls of the study with equal time."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest

import gossipsim as gs
from tests.strategies.rounds import LR, N, make_centers, make_ring, run_rounds

ROOT = Path(__file__).parents[2]
EXAMPLE = runpy.run_path(str(ROOT / "examples/equal_time_improved.py"))


@pytest.mark.parametrize(("over", "W"), [("graph", make_ring()), ("server", np.full((N, N), 1 / N))])
def test_additive_overlap_keeps_the_progress_of_the_delay(over, W):
    centers = make_centers()
    X = np.zeros_like(centers)
    for rows in run_rounds(EXAMPLE["AdditiveOverlap"](local_steps=3, delay=2, over=over)):
        sent = centers + (1 - LR) * (X - centers)
        progress = centers + (1 - LR) ** 3 * (X - centers) - sent
        X = W @ sent + progress
        np.testing.assert_allclose(rows, X, atol=1e-6)


def test_equivalent_links_give_a_direct_mean_the_time_of_two_levels():
    study = json.loads((ROOT / "configs/experiments/equal_time.json").read_text())
    regions = study["grid"]["network.links"]["regions"]
    clock = gs.network.Links(**EXAMPLE["build_equivalent_links"](regions)["params"]).clock(32, seed=0)
    clock.meet(np.ones(32, dtype=bool), 101_800, "direct")
    latencies = 0.001 + 0.08 + 0.001
    sending = (7 + 3 + 7) * (101_800 / 8) / 12.5e6
    assert clock.now == pytest.approx(latencies + sending, abs=1e-5)
