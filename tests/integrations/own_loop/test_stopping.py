"""`should_stop()` against undisturbed runs, and calls that interrupt a step."""

from __future__ import annotations

import copy
import signal
import time
import warnings
from unittest import mock

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader

import gossipsim as gs
from tests import warm
from tests.integrations.own_loop.loops import batches, flatten, mlp, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.integrations.own_loop.sharding import shard

STEPS = 30


def wrap(strategy="DPSGD", model=None, **settings):
    model = mlp() if model is None else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return model, optimizer, gs.Decentralized(model, optimizer, strategy, **settings)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_signal_stops_after_the_next_step_and_reaches_the_handler_of_the_script(number):
    def check():
        handler = mock.Mock()
        signal.signal(number, handler)
        model, optimizer, gossip = wrap()
        with gossip:
            take_steps(model, optimizer, batches(0, 1))
            assert not gossip.should_stop()
            model(torch.ones(4)).sum().backward()
            signal.raise_signal(number)
            assert not gossip.should_stop(), "the accumulated gradient would be lost"
            optimizer.step()
            assert gossip.should_stop()
            assert gossip.should_stop()
        assert handler.call_count == 1
        assert signal.getsignal(number) is handler

    warm.elsewhere(check)


@pytest.mark.parametrize("call", ["mean_model", "join", "state_dict", "should_stop", "close"])
def test_call_within_a_step_is_refused_and_leaves_the_step_intact(call):
    model, optimizer, gossip = wrap()

    def closure():
        with pytest.raises(RuntimeError, match=rf"{call}\(\) within a step"), getattr(gossip, call)():
            pass
        model(torch.ones(4)).sum().backward()

    optimizer.step(closure)
    plain = mlp()
    plain(torch.ones(4)).sum().backward()
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    assert flatten(model) == flatten(plain)


def test_should_stop_is_refused_if_ranks_may_leave():
    with pytest.raises(RuntimeError, match='needs on_failure="raise"'):
        wrap(on_failure="continue")[2].should_stop()


@pytest.mark.slow
def test_workers_that_have_started_earlier_get_a_warning():
    def check():
        with mock.patch("gossipsim.integrations.own_loop.loader_workers.WORKER_FUNCTION", "not yet protected"):
            iterator = iter(DataLoader(range(3), num_workers=1))
        with wrap()[2] as gossip, pytest.warns(gs.ExperimentWarning, match="would end 1 worker"):
            gossip.should_stop()
        del iterator

    warm.elsewhere(check)


def train(rank, strategy, *, state=None, signal_step=None, **settings):
    """Only rank 1 gets the signal. Returns the state at the stop, or the final weights."""
    model, optimizer, gossip = wrap(strategy, steps=STEPS, **settings)
    data = list(batches(rank, STEPS * gossip.nodes))
    with gossip, mock.patch("gossipsim.integrations.own_loop.stop_vote.LISTEN_SECONDS", 0):
        if state is not None:
            gossip.load_state_dict(state)
        assert not gossip.should_stop()
        while gossip.wants_gradient():
            if rank == 1 and signal_step is not None and gossip.step >= signal_step:
                signal.raise_signal(signal.SIGTERM)
            take_steps(model, optimizer, [data[gossip.step]])
            if gossip.should_stop():
                return gossip.state_dict()
            time.sleep(0.02 if "max_age" in settings else 0)  # or one rank could use up the budget
    return flatten(model)


@pytest.mark.slow
def test_signal_to_one_rank_stops_all_at_one_step():
    strategy = gs.strategies.FedAvg(3, participation=0.4)

    def script(rank):
        warnings.simplefilter("error", gs.ExperimentWarning)
        state = train(rank, strategy, signal_step=3)
        assert train(rank, strategy, state=state) == train(rank, strategy)
        return state["step"]

    (step,) = set(run_on_ranks(3, script))
    assert 3 < step < STEPS


@pytest.mark.slow
def test_ranks_that_do_not_wait_save_one_state():
    def script(rank):
        warnings.simplefilter("ignore")
        state = train(rank, "DPSGD", signal_step=3, max_age=4)
        assert isinstance(train(rank, "DPSGD", state=state, max_age=4), list)
        return state["step"]

    assert sum(run_on_ranks(3, script)) < 3 * STEPS


@pytest.mark.slow
def test_all_ranks_of_sharded_nodes_stop_at_one_step():
    def script(rank):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
        model = shard(mlp(), mesh["shard"])
        return train(rank, gs.strategies.DiLoCo(6), signal_step=3, model=model, group=mesh["node"])["step"]

    (step,) = set(run_on_ranks(4, script))
    assert 3 < step < STEPS


@pytest.mark.slow
def test_vote_does_not_wait_for_a_rank_whose_loader_has_ended():
    def script(rank):
        warnings.simplefilter("ignore")
        model, optimizer, gossip = wrap(gs.strategies.DiLoCo(50))
        with gossip, mock.patch("gossipsim.integrations.own_loop.stop_vote.MAX_VOTE_SECONDS", 600):
            gossip.should_stop()
            signal.raise_signal(signal.SIGTERM)
            # Rank 0 votes at step 1 and waits in join(), before rank 1 votes at its later steps.
            if rank == 0:
                take_steps(model, optimizer, batches(rank, 1))
                assert not gossip.should_stop()
            torch.distributed.barrier()
            if rank == 1:
                take_steps(model, optimizer, batches(rank, 2))
                assert not gossip.should_stop()
            gossip.join()
            for batch in batches(rank, STEPS):
                take_steps(model, optimizer, [batch])
                if gossip.should_stop():
                    return gossip.step
        return None

    assert run_on_ranks(2, script) == [3, 3]


class Preempted(Exception):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signals", "seconds", "step"),
    [
        ([signal.SIGTERM, signal.SIGTERM], 0, 1),
        ([signal.SIGUSR1, signal.SIGINT], 0, 1),
        ([signal.SIGINT, signal.SIGTERM], 0, 0),
        ([signal.SIGTERM], 30, 0),
    ],
)
def test_handler_waits_for_the_step_until_a_second_interrupt_or_the_time_to_stop(signals, seconds, step, monkeypatch):
    if seconds:
        monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "0.05")

    def check():
        handler = mock.Mock(side_effect=Preempted)
        for number in signals:
            signal.signal(number, handler)
        model, optimizer, gossip = wrap()

        def closure():
            for number in signals:
                signal.raise_signal(number)
            time.sleep(seconds)
            model(torch.ones(4)).sum().backward()

        with pytest.raises(Preempted):
            optimizer.step(closure)
        assert (gossip.step, handler.call_count) == (step, 1)
        assert signal.getsignal(signals[0]) is handler

    warm.elsewhere(check)


@pytest.mark.slow
def test_rank_that_has_saved_a_round_earlier_gets_the_state_of_its_neighbor():
    def script(rank):
        model, optimizer, gossip = wrap()
        with gossip:
            saved = []
            for batch in batches(rank, 3):
                take_steps(model, optimizer, [batch])
                saved.append((copy.deepcopy(gossip.state_dict()), flatten(model)))
            state, weights = saved[rank]
            with pytest.warns(gs.ExperimentWarning, match="steps 1 to 2.* of rank 0 are replaced by rank 1's"):
                gossip.load_state_dict(state)
            return {"saved": weights, "loaded": [gossip.step, flatten(model)]}

    behind, ahead = run_on_ranks(2, script)
    assert behind["loaded"] == ahead["loaded"] == [2, ahead["saved"]]
