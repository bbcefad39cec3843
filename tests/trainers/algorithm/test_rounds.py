"""What counts as a step, how the last round ends, and the warning about global generators, for users' strategies."""

from __future__ import annotations

import random
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import testing
from gossipsim.spec.caller import ExperimentWarning
from tests.helpers import config, spec

LR = 0.25
COMPILED = ("closed", "fast")
CENTERS = np.array([[0.0, 0.0], [0.0, 0.0], [1.0, -2.0], [3.0, 1.0]])
W = np.full((4, 4), 0.125) + 0.5 * np.eye(4)


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def _minimize(strategy, steps=5, **settings):
    """The gradient of node i is x - CENTERS[i]. The first two nodes start at their minimum."""
    functions = [lambda x, c=c: (x - c).square().sum() / 2 for c in torch.tensor(CENTERS)]
    settings |= {"topology": "complete", "mixing": W, "lr": LR, "steps": steps}
    (run,) = gs.minimize(functions, torch.zeros(2).double(), strategy=strategy, **settings).runs
    assert run.status == "complete", run.error
    return run


def _recur(update, steps):
    X = np.zeros((4, 2))
    for _ in range(steps):
        X = update(X)
    return X


def _descend(X):
    return X - LR * (X - CENTERS)


def _config(strategy, **changes):
    return config(strategy=f"{__name__}.{strategy.__name__}", **changes)


class Plain:
    def init(self, nodes, mix):
        pass


def _take_step(nodes, G):
    nodes.apply(G)


class StartsLate(Plain):
    def round(self, nodes, mix):
        G = nodes.rows("G").copy_(nodes.grad(at=nodes.X.clone()))
        if mix.round >= 2:
            _take_step(nodes, G)
            nodes.X[:] = mix(nodes.X)


class PausesToMix(Plain):
    def round(self, nodes, mix):
        if mix.round % 2:
            nodes.lmo(nodes.X)
            nodes.X[:] = mix(nodes.X)
        else:
            nodes.descend()


class Subclass(gs.strategies.LocalThenGossip):
    def round(self, nodes, mix):
        nodes.X[:] = mix(nodes.X) - LR * nodes.grad()


class Delayed(Plain):
    """Round 0 writes the values that the rows have."""

    def round(self, nodes, mix):
        nodes.X[:] = nodes.X - LR * nodes.rows("G")
        nodes.rows("G")[:] = nodes.grad()


class ThroughNumpy(Plain):
    """The rows of the first of two processes never change."""

    def round(self, nodes, mix):
        nodes.X.numpy()[:] -= LR * nodes.grad().numpy()


@pytest.mark.slow
def test_rounds_that_only_initialize_are_not_steps():
    run = _minimize(StartsLate())
    np.testing.assert_allclose(run.parameters(), _recur(lambda X: W @ _descend(X), 5), atol=1e-14)
    assert (run.summary["rounds"], run.summary["warnings"]) == (7, [])


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["stacked", *(name for name in COMPILED)])
def test_gradients_of_an_engine_do_not_count_as_writes(engine):
    model = nn.Sequential(nn.Linear(3, 2), nn.ReLU(), nn.Linear(2, 2)) if engine == "fast" else nn.Linear(3, 2)
    data = torch.randn(16, 3), torch.arange(16) % 2
    (run,) = gs.train(model, data, nodes=4, steps=2, strategy=StartsLate(), engine=engine).runs
    assert run.summary["rounds"] == 4


@pytest.mark.slow
def test_subclass_that_updates_rows_takes_a_step_per_round():
    expected = _recur(lambda X: W @ X - LR * (X - CENTERS), 5)
    np.testing.assert_allclose(_minimize(Subclass()).parameters(), expected, atol=1e-14)


@pytest.mark.slow
def test_write_of_equal_values_is_a_step():
    run = _minimize(Delayed())
    np.testing.assert_allclose(run.parameters(), _recur(_descend, 4), atol=1e-14)
    unused = [warning.partition(" has no effect")[0] for warning in run.summary["warnings"]]
    assert unused == ["topology", "mixing", "lr of the optimizer"]


@pytest.mark.slow
def test_processes_agree_on_a_step_that_only_one_of_them_sees():
    np.testing.assert_allclose(_minimize(ThroughNumpy(), processes=2).parameters(), _recur(_descend, 5), atol=1e-14)


@pytest.mark.slow
def test_resumed_run_knows_that_the_strategy_takes_its_own_steps():
    optimizer = spec("gossipsim.optim.FrankWolfe", constraint=spec("gossipsim.optim.constraints.L1", radius=1.0))
    assert testing.resume(_config(PausesToMix, optimizer=optimizer), after=3) == 3


class MixesFirst(Plain):
    def round(self, nodes, mix):
        G = nodes.grad()
        nodes.X[:] = mix(nodes.X)
        if mix.round:
            nodes.apply(G)


class KeepsNoState(Plain):
    def round(self, nodes, mix):
        G = nodes.grad()
        if mix.round == 2:
            nodes.X[:] -= LR * G


@pytest.mark.slow
def test_rounds_without_state_are_steps_even_if_they_leave_the_rows_alone():
    run = _minimize(KeepsNoState())
    assert run.summary["rounds"] == 5
    assert np.allclose(run.parameters(), _recur(_descend, 1))


class WritesLate(Plain):
    def round(self, nodes, mix):
        G = nodes.rows("G").copy_(nodes.grad())
        if mix.round:
            nodes.X[:] -= LR * G


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "message", "rounds"), [(MixesFirst, r"count as steps \(1\)", 5), (WritesLate, "do not count", 6)]
)
def test_doubtful_first_round_is_reported(strategy, message, rounds):
    with pytest.warns(ExperimentWarning, match=message):
        assert _minimize(strategy()).summary["rounds"] == rounds


class EndsWithGradient(Plain):
    """Takes the steps in `counts` in turn."""

    def __init__(self, counts=(1,)):
        self.counts = counts

    def round(self, nodes, mix):
        for _ in range(self.counts[mix.round % len(self.counts)]):
            nodes.descend()
        nodes.grad()
        nodes.X[:] = mix(nodes.X)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("counts", "steps", "plan"), [((1,), 3, "smsmsm"), ((2,), 4, "ssmssm"), ((2,), 5, "ssmssms"), ((1, 2), 2, "sms")]
)
def test_last_round_ends_after_its_gradient_but_takes_no_further_step(counts, steps, plan):
    X = np.zeros((4, 2))
    after_steps = []
    for action in plan:
        X = _descend(X) if action == "s" else W @ X
        after_steps += [X] * (action == "s")
    before = after_steps[-2]  # the first gradient of the last step, which gives its loss
    run = _minimize(EndsWithGradient(counts), steps)
    np.testing.assert_allclose(run.parameters(), X, atol=1e-14)
    assert (run.last["step"], run.last["round"]) == (steps, plan.count("m"))
    assert run.last["consensus"] == pytest.approx(((X - X.mean(0)) ** 2).sum(1).mean())
    assert run.steps[-1]["batch_loss"] == pytest.approx(((before - CENTERS) ** 2).sum(1).mean() / 2)


@pytest.mark.slow
def test_law_of_the_own_loop_skips_rounds_that_a_script_cannot_finish():
    assert "own loop" not in testing.list_laws(_config(EndsWithGradient))
    assert "own loop" in testing.list_laws(_config(Subclass))


class Shaken(Plain):
    """Draws only in the process of the last node."""

    def __init__(self, library="torch"):
        self.library = library

    def round(self, nodes, mix):
        nodes.descend()
        if nodes.world.nodes - 1 in nodes.ids and mix.round == 2:
            draw = {"torch": lambda: torch.rand(()), "numpy": np.random.rand, "random": random.random}[self.library]
            nodes.X[0] += draw()


@pytest.mark.slow
@pytest.mark.parametrize(("library", "processes"), [("torch", 1), ("numpy", 2), ("random", 1)])
def test_global_generator_causes_one_warning(library, processes):
    with pytest.warns(ExperimentWarning) as caught:
        _minimize(Shaken(library), processes=processes)
    assert sum("nodes.rand" in str(warning.message) for warning in caught) == 1


class TwoSteps(Plain):
    def round(self, nodes, mix):
        nodes.repeat(nodes.descend, 2)
        nodes.X[:] = mix(nodes.X)


class Noisy(nn.Linear):
    def forward(self, x):
        return super().forward(nn.functional.dropout(x, 0.1, self.training)) + 0 * np.random.rand()


@pytest.mark.slow
def test_draws_of_models_and_callbacks_are_not_the_strategys():
    data = torch.randn(16, 3), torch.randn(16, 1)
    settings = {"nodes": 4, "steps": 4, "eval_every": 1, "callbacks": [lambda run: {"noise": random.random()}]}
    (run,) = gs.train(Noisy(3, 1), data, strategy=TwoSteps(), **settings).runs
    assert run.status == "complete"
    assert not any("nodes.rand" in text for text in run.summary["warnings"])


@pytest.mark.parametrize(("strategy", "count"), [(Shaken, 1), (TwoSteps, 0), (StartsLate, 0)])
def test_own_loop_warns_of_the_strategys_draws_but_not_of_the_scripts(strategy, count):
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)

    def backward():
        optimizer.zero_grad()
        model(torch.randn(2, 3)).sum().backward()

    with warnings.catch_warnings(record=True, action="always") as caught:
        gossip = gs.Decentralized(model, optimizer, strategy=strategy())
        for _ in range(6):
            torch.rand(())
            optimizer.step(backward)
        gossip.close()
    assert gossip.step == 6
    assert sum("nodes." in str(warning.message) for warning in caught) == count


class TakesHostedMean(Plain):
    def round(self, nodes, mix):
        nodes.descend()
        nodes.X[:] = (mix.average(nodes.X) + mix(nodes.X) + nodes.X.mean(0)) / 3


class UsesPositions(Plain):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad() / (1 + torch.arange(len(nodes.X)))[:, None])
        inbox = mix.gather(nodes.X)
        nodes.X[:] = (mix.average(nodes.X) + inbox.reply(inbox.rows + nodes.X[:, None]).rows[:, 0]) / 3


class HasOwnGenerator(Plain):
    def round(self, nodes, mix):
        nodes.descend()
        nodes.X[:] += np.random.default_rng().random()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "advice"),
    [
        (TakesHostedMean, r"X\.mean\(0\).*use mix\.average"),
        (UsesPositions, r"positions.*use nodes\.ids"),
        (Shaken, r"global random generator.*use nodes\.rand"),
        (HasOwnGenerator, r"unseeded random generator; use nodes\.rand"),
    ],
)
def test_broken_layout_names_its_cause(strategy, advice):
    with pytest.raises(testing.LawBroken, match=advice):
        testing.layout(_config(strategy), processes=(1, 2))


class AcceptsRowSums(TwoSteps):
    claims = {"needs": "row_stochastic"}  # noqa: RUF012


@pytest.mark.slow
def test_refusal_of_a_row_stochastic_matrix_names_the_claim_that_accepts_it():
    settings = {"nodes": 2, "topology": "complete", "mixing": np.array([[0.5, 0.5], [0.25, 0.75]]), "steps": 2}
    with pytest.raises(gs.ConfigError, match=r'not doubly stochastic.*"needs": "row_stochastic"'):
        gs.minimize(torch.sum, torch.zeros(2), strategy=TwoSteps(), lr=LR, **settings)
    results = gs.minimize(torch.sum, torch.zeros(2), strategy=AcceptsRowSums(), lr=LR, **settings)
    assert results.runs[0].status == "complete"


@pytest.mark.slow
def test_dissensus_on_pairs_is_reported_as_void():
    attack = {"network.byzantine": {"nodes": [3], "attack": "dissensus"}}
    with pytest.warns(ExperimentWarning, match="the attack has no effect: .*does not average in pairs"):
        _minimize(gs.strategies.ADPSGD(), overrides=attack)


class LooksAhead(Plain):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad(at=nodes.X + nodes.grad()))


class AsksNodeZero(Plain):
    def round(self, nodes, mix):
        nodes.descend()
        mix.gather(nodes.X, torch.tensor([[0 if i else -1] for i in nodes.ids]))


class ReadsShard(Plain):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad() * nodes.loss(None, "shard")[:, None])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "skipped"),
    [
        (TwoSteps, set()),
        (LooksAhead, {"degenerate"}),
        (AsksNodeZero, {"relabelling"}),
        (ReadsShard, {"degenerate", "own loop"}),
    ],
)
def test_operations_of_a_strategy_decide_which_laws_apply(strategy, skipped):
    assert set(testing.laws.LAWS) - set(testing.list_laws(_config(strategy))) == {"feasibility", *skipped}
