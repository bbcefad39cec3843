"""The claims of papers fail if their method lacks its central idea."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

import gossipsim
from gossipsim.compression import TopK
from gossipsim.spec.config import plan
from gossipsim.spec.given import object_to_spec
from gossipsim.strategies import ClippedGossip, MoTEF, RobustGossip, Teleportation
from gossipsim.testing.verification.claims import FAIL, evaluate_claims
from gossipsim.testing.verification.papers import list_papers


def broken(name: str) -> Any:
    class WithoutTracking(MoTEF):
        def round(self, nodes: Any, mix: Any) -> None:
            super().round(nodes, mix)
            nodes.rows("V")[:] = nodes.rows("M")
            nodes.rows("V around")[:] = nodes.rows("V known")

    class Farthest(RobustGossip):
        attack_tolerance = None

        def _make_rule(self) -> Any:
            return lambda seen: seen.rows[(seen.rows - seen.own).norm(dim=1).argmax()]

    class SameNodes(Teleportation):
        def round(self, nodes: Any, mix: Any) -> None:
            with patch.object(nodes, "uniform", lambda *_: np.arange(nodes.world.nodes)):
                super().round(nodes, mix)

    return {
        "BEER": lambda: WithoutTracking(TopK(fraction=0.2), 0.4, 0.0),
        "MoTEF": lambda: WithoutTracking(TopK(fraction=0.2), 0.1),
        "ClippedGossip": lambda: ClippedGossip(radius=1e30),
        "Krum": lambda: Farthest("krum"),
        "Teleportation": lambda: SameNodes(8),
    }[name]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("ClippedGossip", marks=pytest.mark.slow),
        *(pytest.param(name, marks=pytest.mark.release) for name in ("BEER", "MoTEF", "Krum", "Teleportation")),
    ],
)
def test_broken_method_fails_the_first_claim_of_its_paper(name: str, tmp_path: Path) -> None:
    file = list_papers()[name.lower().replace("gossip", "_gossip")]
    experiment, claim = json.loads(file.read_text()), plan(file).claims[0]
    grid = experiment["grid"] | {path: [value] for path, value in claim.where.items()}
    baseline = next(one for one in grid["strategy"] if claim.cells[1]["strategy"] in str(one))
    grid["strategy"] = [object_to_spec(broken(name)) | {"name": name}, baseline]
    results = gossipsim.run(experiment | {"grid": grid, "seeds": [0]}, processes=1, workflow=tmp_path, report=False)
    (finding,) = evaluate_claims(results, [claim])
    assert (finding.verdict, finding.reason) == (FAIL, "")
