"""What decides a study by default, and the messages about its choices."""

import warnings
from dataclasses import replace
from functools import partial

import pytest
import torch

import gossipsim as gs
from gossipsim.optim import constraints

pytestmark = [pytest.mark.usefixtures("in_tmp_path"), pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")]

DIGITS = gs.models.LogisticRegression, gs.tasks.DigitsSupervisedTask
SHARDS = {"nodes": 10, "partition": gs.data.Shards(2), "optimizer": "SGD", "steps": 100, "eval_every": None, "jobs": 1}


def test_tuning_and_best_follow_the_nodes_models_except_in_earlier_runs():
    tuned = gs.train(*DIGITS, lr=gs.tune(3, 10), **SHARDS)
    swept = gs.train(*DIGITS, lr=gs.sweep(3, 10), **SHARDS)
    low, high = (run.last for run in tuned.runs)
    assert low["val_accuracy"] > high["val_accuracy"]
    assert low["local_val_accuracy_mean"] < high["local_val_accuracy_mean"]
    assert "validation accuracy of the nodes' models" in tuned.protocol()
    for results in (tuned, swept):
        assert results.best().last == high
        earlier = replace(results, runs=[replace(run, revision=13) for run in results.runs])
        assert earlier.best().last == low


@pytest.mark.parametrize("option", [{"rank_by": "best_val_loss"}, {"selection": {"metric": "best_val_loss"}}])
def test_a_best_value_that_decides_sees_every_step(option):
    results = gs.train(*DIGITS, lr=gs.tune(0.1, 0.2), steps=45, nodes=1, jobs=1, **option)
    assert [len(run.history) for run in results.runs] == [46, 46]


@pytest.mark.parametrize(
    ("part", "name"),
    [
        (constraints.L2, "radius"),
        (constraints.Box, "lower"),
        (gs.data.Dirichlet, "alpha"),
        (gs.compression.TopK, "fraction"),
        (gs.network.Links, "drop"),
    ],
)
def test_a_sweep_inside_an_object_points_to_partial(part, name):
    others = {"upper": 1} if part is constraints.Box else {}
    with pytest.raises(ValueError, match=rf"partial\({part.__name__}, {name}=gs.sweep\(0.1, 0.2\)\)"):
        part(**{name: gs.sweep(0.1, 0.2)}, **others)


def test_the_partial_of_that_message_is_tuned():
    ball = partial(constraints.L2, radius=gs.tune(10, 30))
    optimizer = partial(gs.optim.StochasticFrankWolfe, constraint=ball, lr=0.3)
    assert len(gs.train(*DIGITS, optimizer=optimizer, nodes=1, steps=1, jobs=1).runs) == 2


class OwnServer:
    claims = gs.strategies.Claims(over="server", oracle="gradient")

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.X[:] = mix.mean(nodes.X - 0.1 * nodes.grad())
        nodes.end_step()


def test_a_strategy_with_own_steps_gets_only_advice_that_applies(capsys):
    options = {"strategy": OwnServer, "nodes": 2, "steps": 1, "links": gs.network.Links(latency=0.1, compute=1)}
    gs.train(*DIGITS, **options)
    printed = "".join(capsys.readouterr())
    assert "one server" in printed
    assert "collective" not in printed
    assert "momentum has no effect" not in printed
    gs.train(*DIGITS, optimizer=partial(torch.optim.SGD, lr=0.1, momentum=0.9), **options)
    assert "momentum has no effect" in "".join(capsys.readouterr())


@pytest.mark.slow
def test_a_warning_in_a_fork_reaches_the_caller():
    def loss(output, target):
        if len(target) == 7:  # only in training
            warnings.warn("overflow", RuntimeWarning, stacklevel=1)
        return torch.nn.functional.cross_entropy(output, target)

    with pytest.warns(RuntimeWarning, match="overflow") as caught:
        gs.train(*DIGITS, loss=loss, batch_size=7, nodes=2, steps=2, seeds=[0, 1], jobs=2)
    assert {warning.filename for warning in caught if warning.category is RuntimeWarning} == {__file__}
