"""The default weights are the topology's own, if it has any."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

from gossipsim.experiments.builder.parts import Parts
from gossipsim.spec.config import plan
from tests.helpers import SGD

ROOM = "gossipsim.network."
OWN, USUAL = f"{ROOM}Own", f"{ROOM}MetropolisHastings"


class Lopsided:
    """A pair of nodes with the weight 0.1."""

    period = 1

    def __init__(self, n: int) -> None:
        self.n = n

    def graph(self, round: int) -> nx.Graph:  # noqa: A002
        return nx.path_graph(self.n)

    def matrix(self, round: int) -> Any:  # noqa: A002
        return np.array([[0.9, 0.1], [0.1, 0.9]])


def lopsided(n: int) -> Lopsided:
    return Lopsided(n)


def planned(topology, overrides=None, grid=None, **network):
    quadratic = {"class": "gossipsim.tasks.QuadraticTask", "params": {"dim": 2}}
    task = {"task": quadratic, "models": ["gossipsim.models.Vector"], "optimizers": [SGD]}
    topology = topology if "." in topology else ROOM + topology
    document = {"name": "weights", "tasks": [task], "network": {"nodes": 2, "topology": topology, **network}}
    return plan(document | ({"grid": grid} if grid else {}), overrides=overrides).runs


def weights(*arguments, **network):
    return [run.network["weights"]["class"] for run in planned(*arguments, **network)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "topology",
    [
        *["BaseGraph", "SimpleBaseGraph", "Matcha", "DEquiStatic", "UEquiStatic", "ODEquiDyn", "OUEquiDyn"],
        *[f"{__name__}.Lopsided", f"{__name__}.lopsided"],
    ],
)
def test_default_weights_are_those_of_the_topology(topology):
    assert weights(topology) == [OWN]
    assert weights("ring", {"network.topology": topology if "." in topology else ROOM + topology}) == [OWN]
    assert Parts(planned(topology)[0]).warnings() == []


def test_default_weights_match_the_matrix_of_the_topology():
    (run,) = planned(f"{__name__}.Lopsided")
    assert Parts(run).network.matrix(0).toarray().tolist() == [[0.9, 0.1], [0.1, 0.9]]


def test_explicit_weights_are_kept():
    assert weights("BaseGraph", weights=USUAL) == [USUAL]
    assert weights("BaseGraph", weights={"class": USUAL}) == [USUAL]
    assert weights("BaseGraph", {"network.weights": USUAL}) == [USUAL]
    assert weights("BaseGraph", {"network.weights.class": USUAL}) == [USUAL]
    assert weights("BaseGraph", grid={"network.weights": [USUAL, OWN]}) == [USUAL, OWN]
    assert weights("ring", grid={"network.topology": [f"{ROOM}ring", f"{ROOM}BaseGraph"]}) == [USUAL, OWN]


@pytest.mark.parametrize("topology", ["ring", "OnePeerExponential", "CECA", "networkx.path_graph"])
def test_other_topologies_default_to_metropolis_hastings_with_the_same_key(topology):
    (unset,), (given,) = planned(topology), planned(topology, weights=USUAL)
    assert unset.network["weights"]["class"] == USUAL
    assert unset.key == given.key
