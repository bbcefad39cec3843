"""The laws for strategies that take their own steps, with `lmo`, `prox` or neither."""

import pytest

from gossipsim import testing
from tests.subjects import OWN_STEPS, experiment_with_own_steps


@pytest.mark.slow
@pytest.mark.parametrize("strategy", OWN_STEPS)
def test_strategy_obeys_the_laws(strategy):
    config = experiment_with_own_steps(strategy, nodes=4)
    laws = testing.list_laws(config)
    assert ("feasibility" in laws) == (strategy != "OPAPC")
    assert ("own loop" in laws) == (strategy not in ("FedFW", "DstoFW"))
    testing.layout(config, processes=(1, 3))
    for name in sorted(laws.keys() - {"layout", "traffic"}):  # the next test has the traffic
        if name != "own loop" or strategy in ("PGEXTRA", "FedFW+"):  # one with `prox`, and one with `lmo`
            laws[name](config)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", OWN_STEPS)
def test_traffic_matches_the_claims(strategy):
    """On this ring OPAPC exchanges three times per round."""
    testing.traffic(experiment_with_own_steps(strategy, nodes=10, steps=2), processes=(1,))
