"""A baseline is not warned about the settings of other cells. By itself, it is."""

import warnings

import pytest

import gossipsim as gs
from tests.helpers import FULL_BATCHES, SGD, config, spec

FRANK_WOLFE = spec("FrankWolfe", constraint=spec("L2", radius=9))


def list_warnings(folder, path, values, word):
    document = config(trainer=FULL_BATCHES | {"steps": 1, "engine": "loop"}, metrics={"radius_share": "max"})
    document["strategy"] = "LocalThenGossip"
    document["network"]["links"] = spec("Links", compute=0.1, latency=0.1, uplink=1e6)
    with warnings.catch_warnings(record=True, action="always") as caught:
        gs.run(document, overrides={path: values}, workflow=folder, on_error="raise")
    return [warning for warning in caught if word in str(warning.message)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "baseline", "other", "word"),
    [
        ("network.nodes", 1, 3, "latency"),
        ("strategy", "LocalOnly", "LocalThenGossip", "latency"),
        ("optimizer", SGD, FRANK_WOLFE, "radius_share"),
    ],
)
def test_only_a_setting_that_no_cell_uses_warns(path, baseline, other, word, tmp_path):
    assert not list_warnings(tmp_path / "sweep", path, gs.sweep(baseline, other), word)
    assert len(list_warnings(tmp_path / "alone", path, baseline, word)) == 1
