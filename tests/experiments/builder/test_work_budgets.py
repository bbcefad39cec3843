"""A budget of gradients or oracle calls ends with the last round that fits, by the counters of a real run."""

from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs
from gossipsim import strategies
from gossipsim.optim.constraints import L1

pytestmark = pytest.mark.usefixtures("in_tmp_path")

INPUTS = torch.randn(83, 5, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] > 0).long()
FRANK_WOLFE = partial(gs.optim.FrankWolfe, constraint=L1(2.0))
LOADERS = [DataLoader(TensorDataset(INPUTS[a:b], LABELS[a:b]), 8) for a, b in ((0, 20), (20, 45), (45, 83))]

CASES = {
    "dstofw": {"strategy": "DstoFW", "optimizer": FRANK_WOLFE},
    "fedfw": {"strategy": "FedFW", "optimizer": FRANK_WOLFE},
    "local_epochs": {"strategy": strategies.FedAvg(local_epochs=1)},
    "loaders": {"train": gs.per_node(LOADERS), "nodes": 3, "batch_size": ...},
}
LIMITS = {"sample_gradients": 700, "lmo_calls": 90}


def train(**changes):
    options = {"model": gs.models.LogisticRegression, "train": (INPUTS, LABELS), "nodes": 4, "batch_size": 4}
    return gs.train(**{name: value for name, value in (options | changes).items() if value is not ...})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "counter"),
    [
        ("dstofw", "sample_gradients"),
        ("local_epochs", "sample_gradients"),
        ("loaders", "sample_gradients"),
        ("fedfw", "lmo_calls"),
    ],
)
def test_a_run_ends_with_the_last_round_that_fits(name, counter):
    (run,) = train(budget={counter: LIMITS[counter]}, **CASES[name]).runs
    steps = run.last["step"]
    (longer,) = train(steps=steps + max(1, steps // run.last.get("round", steps)), **CASES[name]).runs
    assert run.last[counter] <= LIMITS[counter] < longer.last[counter]


class DependsOnData:
    """Takes a second gradient if the first adds up to zero, as for softmax, but not in a rehearsal."""

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        G = nodes.grad()
        if nodes.any(G.sum(1).abs() < 1e-5):
            nodes.grad()
        nodes.apply(G)
        nodes.X[:] = mix(nodes.X)


@pytest.mark.slow
def test_views_state_costs_that_depart_from_the_rehearsal():
    with pytest.warns(gs.ExperimentWarning, match="budget"):
        results = train(budget={"gradient_evals": 80}, strategy=DependsOnData())
    assert results.runs[0].last["gradient_evals"] == 160
    assert "spent 200%" in str(results)
    assert "spent 200%" in results.to_latex()


@pytest.mark.slow
def test_the_first_figure_has_the_cost_on_its_axis():
    results = train(budget={"sample_gradients": 8000}, batch_size=gs.sweep(2, 16))
    assert [15 <= len(run.history) <= 30 for run in results.runs] == [True, True]
    assert results.plot().get_xlabel() == "sample gradients"


def test_a_wrong_budget_is_the_only_error():
    with pytest.raises(gs.ConfigError) as error:
        gs.minimize(lambda x: (INPUTS.double() @ x).sum(), torch.zeros(5).double(), budget={"lmo_call": 40})
    assert len(error.value.issues) == 1
