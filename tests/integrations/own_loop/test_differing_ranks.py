"""Scripts that were written for DDP's equal ranks: their collectives, moving averages, files and interruptions."""

from __future__ import annotations

import copy
import io
import signal
import time
import warnings
from unittest import mock

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

import gossipsim as gs
from gossipsim.world import PeerLost
from tests.integrations.own_loop.loops import batches, flatten, mlp, read_entries, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.subjects import STRATEGIES

S = gs.strategies


def wrap(strategy, model=None, **settings):
    model = mlp() if model is None else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, optimizer, gs.Decentralized(model, optimizer, strategy, **settings)


def average(values):
    dist.all_reduce(total := values.detach().clone())
    return total / dist.get_world_size()


def reload(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.slow
def test_communication_of_the_script_is_refused_or_reported():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def train_with_zero(strategy):
        model = mlp()
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
        with gs.Decentralized(model, optimizer, strategy):
            take_steps(model, optimizer, batches(dist.get_rank()))
        return flatten(model)

    def list_warnings(strategy, period, group=None):
        model, optimizer, gossip = wrap(strategy)
        with warnings.catch_warnings(record=True, action="always") as caught, gossip:
            for x, y in batches(dist.get_rank()):

                def closure(x=x, y=y):
                    cross_entropy(model(x), y).backward()
                    if gossip.step % period == 0:
                        dist.all_reduce(torch.ones(100), group=group)

                optimizer.step(closure)
        return [str(warning.message) for warning in caught]

    def script(rank):
        methods = dict(vars(dist.ProcessGroup))
        model, optimizer, gossip = wrap("AllReduce")
        with gossip:
            take_steps(model, optimizer, batches(rank))
        assert train_with_zero("AllReduce") == flatten(model)
        (message,) = list_warnings(S.LocalSGD(4), 1)
        assert message.startswith("allreduce in test_communication")
        assert f"closure ({__file__}:" in message
        assert list_warnings(S.LocalSGD(4), 2) == []
        assert list_warnings("AllReduce", 1) == []
        assert list_warnings(S.LocalSGD(4), 1, [dist.new_group([0]), dist.new_group([1])][rank]) == []
        with pytest.raises(RuntimeError, match=r"ZeroRedundancyOptimizer exchanges parameters.*torch\.optim\.Muon"):
            train_with_zero(S.LocalSGD(4))
        assert dict(vars(dist.ProcessGroup)) == methods

    run_on_ranks(2, script)


class Follower:
    """A model with a copy that follows it without gradients. `by_hand` has the values that the copy must have."""

    def __init__(self, kind):
        self.kind = kind
        self.online = mlp()
        self.copy = mlp().requires_grad_(kind != "frozen")
        self.by_hand = parameters_to_vector(self.copy.parameters()).detach()
        model = self.online if kind == "outside" else nn.ModuleList([self.copy, self.online])
        self.optimizer = torch.optim.SGD((self.online if kind == "left out" else model).parameters(), lr=0.1)
        with warnings.catch_warnings(action="ignore"):
            self.gossip = gs.Decentralized(model, self.optimizer, S.DiLoCo(3))
        self.gossip.track(self.copy)

    def train(self, data):
        for batch in data:
            take_steps(self.online, self.optimizer, [batch])
            weights = parameters_to_vector(self.online.parameters()).detach()
            if self.kind != "loaded":
                self.by_hand = self.by_hand.lerp(weights, 0.5)
                for own, p in zip(self.copy.parameters(), self.online.parameters(), strict=True):
                    own.data.lerp_(p.data, 0.5)
            elif self.gossip.step % 5 == 0:
                self.by_hand = weights
                self.copy.load_state_dict(self.online.state_dict())


@pytest.mark.slow
def test_weights_without_gradients_are_the_state_of_a_node():
    def script(rank):
        warnings.simplefilter("error", gs.ExperimentWarning)
        data = list(batches(rank, 9))
        model, optimizer, gossip = wrap(S.DiLoCo(3))
        with gossip:
            take_steps(model, optimizer, data)
        for kind in ("frozen", "left out", "optimized", "loaded", "outside"):
            whole = Follower(kind)
            whole.train(data[:7])
            state = reload(whole.gossip.state_dict())
            with whole.gossip.mean_model():
                torch.testing.assert_close(parameters_to_vector(whole.copy.parameters()), average(whole.by_hand))
            whole.train(data[7:])
            torch.testing.assert_close(parameters_to_vector(whole.copy.parameters()), whole.by_hand)
            assert flatten(whole.online) == flatten(model), kind
            resumed = Follower(kind)
            resumed.gossip.load_state_dict(state)
            resumed.train(data[7:])
            for follower in (whole, resumed):
                follower.gossip.close(mean=True)
            assert flatten(resumed.copy) == flatten(whole.copy), kind
            torch.testing.assert_close(parameters_to_vector(whole.copy.parameters()), average(whole.by_hand))

    run_on_ranks(2, script)


def test_state_has_no_constant_weights_and_reads_left_out_ones_from_an_old_row():
    model = mlp()
    model[0].weight.requires_grad_(False)
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.1)
    with pytest.warns(gs.ExperimentWarning, match="does not train 0.bias"):
        gossip = gs.Decentralized(model, optimizer)
    take_steps(model, optimizer, batches(0))
    state = read_entries(gossip.state_dict())
    assert list(state["buffers"]) == ["0.bias"]
    gossip.load_state_dict(state | {"buffers": {}, "row": torch.arange(23.0)})
    assert model[0].bias.tolist() == [0, 1, 2, 3, 4]


@pytest.mark.slow
def test_own_weights_and_calls_of_one_rank_are_reported(tmp_path, monkeypatch):
    def script(rank):
        warnings.simplefilter("error", gs.ExperimentWarning)
        model, optimizer, gossip = wrap(S.LocalSGD(4))
        with gossip:
            take_steps(model, optimizer, batches(rank))
            best = copy.deepcopy(model.state_dict())
            with pytest.warns(gs.ExperimentWarning, match="weights are those of one node"):
                mlp().load_state_dict(reload(best))
            with pytest.warns(gs.ExperimentWarning, match="weights are those of one node"):
                safetensors.torch.save_model(model, tmp_path / str(rank))
            x = torch.ones(4)
            with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
                own = model(x)
                with gossip.mean_model():
                    (mean := mlp()).load_state_dict(reload(model.state_dict()))
                    assert model(x).tolist() == mean(x).tolist() != own.tolist()

        warnings.simplefilter("ignore")
        model, optimizer, gossip = wrap("LocalThenGossip")
        take_steps(model, optimizer, batches(rank, 2 * rank))
        with pytest.raises(RuntimeError, match=r"call mean_model\(\) on every rank"), gossip:
            gossip.close(mean=True) if rank else gossip.mean_model().__enter__()

        monkeypatch.setenv("GOSSIPSIM_TIMEOUT", "3")
        _, _, gossip = wrap("LocalThenGossip")
        if rank == 0:
            monkeypatch.setattr("gossipsim.integrations.own_loop.member.NOTICE_SECONDS", 1.0)
            monkeypatch.setattr("sys.stderr", output := io.StringIO())
            with pytest.raises(PeerLost, match=r"^rank 0 has waited 3 s in join\(\), which rank 1 has not called"):
                gossip.join()
            assert output.getvalue() == "rank 0 is waiting for rank 1 in join(); every rank must call it\n"
        dist.barrier()

    run_on_ranks(2, script)


def test_parameters_are_aligned_for_the_compiler():
    model, optimizer, gossip = wrap("DPSGD")
    take_steps(model, optimizer, batches(0, 1))
    with gossip.mean_model():
        assert [p.data_ptr() % 16 for p in model.parameters()] == [0] * 4
    assert [p.data_ptr() % 16 for p in model.parameters()] == [0] * 4
    assert read_entries(gossip.state_dict())["row"].tolist() == flatten(model)


def train_until_error(name, failing_step=None, state=None):
    """The weights after seven steps, or the state after an exception in a closure."""
    model, optimizer, gossip = wrap(STRATEGIES[name])
    data = list(batches(gossip.rank, 7))

    def closure():
        optimizer.zero_grad()
        x, y = data[gossip.step]
        (loss := cross_entropy(model(x), y)).backward()
        if gossip.step == failing_step:
            raise MemoryError
        return loss

    with gossip:
        if state is not None:
            gossip.load_state_dict(state)
        try:
            while gossip.step < 7:
                optimizer.step(closure)
        except MemoryError:
            gossip.join()
            return reload(gossip.state_dict())
    return flatten(model)


@pytest.mark.slow
def test_state_after_an_exception_resumes_exactly():
    name = "LocalAndGossip"

    def script(_):
        warnings.simplefilter("ignore")
        expected = train_until_error(name)
        return [train_until_error(name, state=train_until_error(name, step)) == expected for step in range(2, 6)]

    assert run_on_ranks(2, script) == [[True] * 4] * 2


class InterruptedSGD(torch.optim.SGD):
    interrupts = 0

    def step(self):
        for _ in range(self.interrupts):
            signal.raise_signal(signal.SIGINT)
        super().step()


@pytest.mark.parametrize("interrupts", [1, 2])
def test_first_interrupt_waits_for_the_step_and_a_second_keeps_the_weights(interrupts):
    data = list(batches(0, 4))
    model = mlp()
    optimizer = InterruptedSGD(model.parameters(), lr=0.1)
    gossip = gs.Decentralized(model, optimizer, "GradientTracking")
    take_steps(model, optimizer, data[:2])
    optimizer.interrupts = interrupts
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # jobs in the background ignore the signal
    try:
        with pytest.raises(KeyboardInterrupt), gossip:
            take_steps(model, optimizer, data[2:])
    finally:
        signal.signal(signal.SIGINT, handler)
    with warnings.catch_warnings(record=True, action="always") as caught:
        state = gossip.state_dict()
    assert (state["step"], len(caught)) == {1: (3, 0), 2: (2, 1)}[interrupts]
    model, optimizer, gossip = wrap("GradientTracking")
    gossip.load_state_dict(state)
    take_steps(model, optimizer, data[gossip.step :])
    plain = mlp()
    take_steps(plain, torch.optim.SGD(plain.parameters(), lr=0.1), data)
    assert flatten(model) == pytest.approx(flatten(plain), abs=1e-6)


@pytest.mark.slow
def test_common_step_serves_schedules_and_evaluations():
    def script(rank):
        model, optimizer, gossip = wrap("LocalThenGossip", max_age=16, steps=30)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=30)
        evaluated = []
        with warnings.catch_warnings(record=True, action="always") as caught, gossip:
            while gossip.wants_gradient():
                while scheduler.last_epoch < gossip.common_step:
                    scheduler.step()
                time.sleep(0.05 * rank)
                take_steps(model, optimizer, batches(rank, 1))
                if gossip.common_step % 10 == 0:
                    with gossip.mean_model():
                        evaluated.append(average(torch.tensor(gossip.step)).item())
        assert [str(w.message) for w in caught if "max_age" in str(w.message)] == []
        with gs.Decentralized(model, optimizer, max_age=16, steps=30), pytest.warns(match="max_age: a scheduler"):
            take_steps(model, optimizer, batches(rank, 1))
        return evaluated, scheduler.last_epoch

    assert run_on_ranks(2, script) == [[[10, 20, 30], 29]] * 2


def test_models_of_a_container_start_the_round():
    models = nn.ModuleDict({"net": mlp(nn.BatchNorm1d(5))})
    _, optimizer, _ = wrap(S.GossipThenLocal(), models)
    started = []
    models.net[0].register_forward_hook(lambda *_: started.append(len(rounds)))
    rounds = []
    with mock.patch.object(S.GossipThenLocal, "round", lambda _, nodes, mix: rounds.append(1) or nodes.descend()):
        take_steps(models.net, optimizer, batches(0, 2))
    assert started == [1, 2]
