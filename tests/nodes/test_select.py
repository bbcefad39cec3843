"""`nodes.select`: the results of `nodes.only`, at no cost for idle clients."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import gossipsim as gs
from gossipsim.trainers.algorithm.rounds import RoundRunner
from gossipsim.trainers.loop import TrainingLoop
from tests.nodes.small import CENTERS, MIDDLE, MOMENTUM, assert_values, make_nodes

pytestmark = pytest.mark.usefixtures("in_tmp_path")

OUTER = np.array([True, False, True])
X = torch.linspace(-3, 3, 96 * 5).view(-1, 5).sin()
DATA = X, (X[:, 0] > 0).long()


def test_clients_have_only_their_own_rows():
    nodes = make_nodes(optimizer=MOMENTUM)
    with nodes.select(OUTER) as clients:
        assert clients.index.tolist() == [0, 2]
        assert nodes.loss().shape == (3,)
        for _ in range(2):
            clients.apply(clients.grad())
        with pytest.raises(ValueError, match=r"must be \(2, 3\), a row per hosted client"):
            clients.apply(nodes.X)
    assert_values(nodes.X, CENTERS * torch.tensor(OUTER)[:, None])  # steps of 1/2 and of 1/4 + 1/4
    with pytest.raises(ValueError, match="within their"):
        clients.grad()


def test_an_inner_only_keeps_the_shapes_of_the_clients():
    nodes = make_nodes()
    with nodes.select(MIDDLE | np.array([False, False, True])) as clients:
        with nodes.only(OUTER):
            assert_values(clients.grad(), [[0, 0, 0], (-CENTERS[2]).tolist()])
        assert_values(clients.grad(), -CENTERS[1:])  # a first gradient and a further one
        with nodes.only(OUTER):
            clients.apply(-CENTERS[1:])
    assert_values(nodes.X, [[0, 0, 0], [0, 0, 0], (CENTERS[2] / 2).tolist()])


def test_a_gradient_that_is_not_finite_marks_its_own_client():
    nodes = make_nodes()
    origins = nodes.finiteness.origins
    origins.enable(nodes.X)
    origins.check_gradients(torch.tensor([[0.0, 0, 0], [0, torch.nan, 0]]), [0, 2])
    assert origins.marks.bool().tolist() == [False, False, True]


class Plain:
    """FedProx on the rows of all nodes. With `by_loss`, the clients with the highest losses take part."""

    claims = {"over": "server", "needs": [], "full_participation": False}  # noqa: RUF012

    def __init__(self, *, by_loss=False):
        self.by_loss = by_loss

    def init(self, nodes, mix):
        nodes.server("x")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        x = nodes.server("x")
        numbers = -nodes.loss(data="shard").numpy() if self.by_loss else nodes.uniform("participation", mix.round)
        chosen = numbers.argsort().argsort() < 2
        mix.from_server(x, chosen, buffers=True)
        self.take_steps(nodes, chosen, x)
        x[:] = mix.to_server(nodes.X, chosen, buffers=True)
        self.finish(nodes, x)

    def take_steps(self, nodes, chosen, x):
        nodes.X[:] = x
        with nodes.only(chosen):
            for _ in range(nodes.limit_steps(3)):
                nodes.apply(nodes.grad() + 0.5 * (nodes.X - x))

    def finish(self, nodes, x):
        nodes.X[:] = x


class Selecting(Plain):
    def take_steps(self, nodes, chosen, x):
        with nodes.select(chosen, model=x) as clients:
            for _ in range(nodes.limit_steps(3)):
                clients.apply(clients.grad() + 0.5 * (nodes.X[clients.index] - x))

    def finish(self, nodes, x):
        pass


def build_model():
    return nn.Sequential(nn.Linear(5, 20), nn.BatchNorm1d(20), nn.Tanh(), nn.Linear(20, 2))


def train(strategy, **options):
    options = {"nodes": 8, "steps": 14, "batch_size": 4, "eval_every": 7, "new": True, "on_error": "raise"} | options
    return gs.train(build_model, DATA, strategy=strategy, **options).runs[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "plain", "options"),
    [
        (Selecting(), Plain(), {}),
        (Selecting(by_loss=True), Plain(by_loss=True), {}),
        (Selecting(), Plain(), {"personal": ["3.*"]}),
        (gs.strategies.FedProx(3, 0.25, mu=0.5), Plain(), {}),
    ],
)
def test_lagging_rows_and_buffers_change_no_result(strategy, plain, options):
    run, expected = train(strategy, **options), train(plain, **options)
    assert run.history == expected.history  # also within a round, at step 7
    np.testing.assert_array_equal(run.parameters(), expected.parameters())
    torch.testing.assert_close(run.model(node=0).state_dict(), expected.model(node=0).state_dict(), rtol=0, atol=0)


def test_a_round_without_the_model_is_refused():
    class Sometimes(Selecting):
        def take_steps(self, nodes, chosen, x):
            (Plain if nodes.step else Selecting).take_steps(self, nodes, chosen, x)

    with pytest.raises(ValueError, match="must do so in every round"):
        train(Sometimes(), nodes=3)


class LargestResult(TorchDispatchMode):
    """The size of the largest tensor that an operator has created or filled."""

    size = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if isinstance(result, torch.Tensor) and not (func.is_view or "index_put" in func.__name__):
            self.size = max(self.size, result.numel())
        return result


@pytest.mark.slow
@pytest.mark.parametrize("name", ["FedAvg", "FedProx", "SCAFFOLD", "DiLoCo", "own"])
def test_a_round_and_its_default_records_touch_no_idle_rows(name, monkeypatch):
    largest = LargestResult()
    run_round, write = RoundRunner.run_round, TrainingLoop._finish_step

    def watch(method, get_nodes):
        def watched(self):
            if not 6 <= get_nodes(self).step < 21:  # the first rounds create the state, and the last one evaluates
                return method(self)
            with largest:
                return method(self)

        return watched

    monkeypatch.setattr(RoundRunner, "run_round", watch(run_round, lambda r: r.nodes))
    monkeypatch.setattr(TrainingLoop, "_finish_step", watch(write, lambda loop: loop.runner.nodes))
    strategy = Selecting() if name == "own" else getattr(gs.strategies, name)(local_steps=3, participation=1 / 12)
    run = train(strategy, nodes=24, steps=27, eval_every=None, engine="loop")
    assert 0 < largest.size <= 4 * run.parameters().shape[1]  # SCAFFOLD sends two rows for each of two clients
