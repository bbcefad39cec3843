"""The usual slips in a sweep lead to their remedy."""

from pathlib import Path

import pytest

import gossipsim as gs
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.spec.config import plan
from tests.helpers import config, spec

BALL = spec("StochasticFrankWolfe", constraint=spec("L2", radius=1))
PINGS = spec("Links", compute=0.01, latency=spec("PerEdge", path="pings.csv"))
CHOCO = spec("CHOCO", compressor=spec("TopK", fraction=0.5), gamma=0.4)


@pytest.mark.parametrize(
    ("overrides", "remedy"),
    [
        ({"network.links": PINGS, "trainer.params.budget": {"sim_time": 5}}, 'give PerEdge the unit "ms"'),
        ({"network.links": spec("Links", latency="pings.csv")}, '{"class": "PerEdge", "params": {"path": "pings.csv"'),
        ({"optimizer": BALL, "optimizer.params.radius": 2}, "constraint.params.radius"),
        ({"strategy": CHOCO, "network.nodes": 8, "network.topology": "exponential"}, "CHOCO needs symmetric weights"),
    ],
)
def test_error_names_the_remedy(overrides, remedy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("pings.csv").write_text("0,160,90\n160,0,40\n90,40,0\n")
    with pytest.raises(gs.ConfigError) as caught:
        preflight(plan(config(nodes=3), overrides=overrides))
    assert remedy in str(caught.value)
