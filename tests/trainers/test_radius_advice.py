"""Advice on radii works when it is followed."""

import json
import re

import pytest

import gossipsim as gs
from tests.helpers import DIGITS, config, spec


def train(constraint, folder, steps=1, **model):
    optimizer = spec("StochasticFrankWolfe", **({"constraint": constraint} if constraint else {}))
    document = config(DIGITS, spec("MLP", **model), optimizer, nodes=1, trainer={"steps": steps, "batch_size": 32})
    return gs.run(document, workflow=folder, processes=1).runs[0]


@pytest.mark.slow
@pytest.mark.parametrize(("ball", "radius"), [("L1", "auto*20"), ("L2", 0.5), ("Linf", 0.01)])
def test_advised_radius_just_contains_the_initial_model(ball, radius, tmp_path):
    warnings = " ".join(train(spec(ball, radius=radius), tmp_path).summary["warnings"])
    multiple = float(re.search(r"auto\*([\d.]+)", warnings)[1])
    assert "start_moved" not in train(spec(ball, radius=f"auto*{multiple}"), tmp_path).summary
    assert train(spec(ball, radius=f"auto*{multiple / 3}"), tmp_path).summary["start_moved"] > 0
    assert ("KSparsePolytope" in warnings) == (ball == "L1")


@pytest.mark.slow
def test_suggested_set_and_radius_learn(tmp_path):
    with pytest.raises(gs.ConfigError) as without_set:
        train(None, tmp_path)
    suggested = json.loads(re.search(r"try (\{.*\})", str(without_set.value))[1])
    with pytest.raises(gs.ConfigError, match=re.escape(suggested["params"]["radius"])):
        train(spec("L2"), tmp_path)
    assert train(suggested, tmp_path, steps=150).last["test_accuracy"] > 0.85
