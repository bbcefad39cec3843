"""Which model `close()` leaves on each rank."""

import time
import warnings
from contextlib import suppress

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from tests.integrations.own_loop.loops import batches, flatten, mlp, read_entries, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks

pytestmark = pytest.mark.slow


def start(rank, steps=3, **arguments):
    warnings.simplefilter("ignore")
    model = mlp(nn.BatchNorm1d(5))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    gossip = gs.Decentralized(model, optimizer, topology="path", **arguments)
    take_steps(model, optimizer, batches(rank, steps))
    return model, optimizer, gossip


def test_default_is_the_mean_of_parameters_and_buffers():
    def script(rank):
        own, _, gossip = start(rank)
        gossip.close(mean=False)
        closed, _, gossip = start(rank)
        gossip.close()
        in_block, _, gossip = start(rank)
        with gossip:
            pass
        try:
            raise FileNotFoundError
        except FileNotFoundError:  # a script that has found no checkpoint
            in_handler, _, gossip = start(rank)
            gossip.close()
        return list(map(flatten, (own, closed, in_block, in_handler)))

    own, *averaged = np.array(run_on_ranks(3, script)).swapaxes(0, 1)
    assert np.abs(own - own.mean(0)).max() > 1e-3
    for models in averaged:
        np.testing.assert_allclose(models, [own.mean(0)] * 3, atol=1e-6)


def test_weights_that_only_some_ranks_have_loaded_stay():
    def script(rank):
        results = []
        for loads in (rank == 0, True):
            model, _, gossip = start(rank, strategy="LocalThenGossip")
            if loads:
                model.load_state_dict({name: torch.full_like(t, rank + 1) for name, t in model.state_dict().items()})
            before = flatten(model)
            gossip.close()
            results.append([before, flatten(model)])
        return results

    of_some, of_all = np.array(run_on_ranks(2, script)).swapaxes(0, 1)
    np.testing.assert_array_equal(of_some[:, 1], of_some[:, 0])
    assert set(of_all[:, 1].flat) <= {1, 1.5, 2}  # BatchNorm's counter is an integer
    np.testing.assert_array_equal(of_all[0, 1], of_all[1, 1])


@pytest.mark.parametrize(
    "arguments", [{"strategy": "LocalOnly"}, {"personal": ["3.*"]}, {"max_age": 2}, {"trace": "trace"}]
)
def test_some_settings_keep_the_own_model(arguments, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def script(rank):
        model, _, gossip = start(rank, **arguments)
        gossip.join()
        before = flatten(model)
        gossip.close()
        return before, flatten(model)

    before, after = np.array(run_on_ranks(3, script)).swapaxes(0, 1)
    assert np.abs(before - before.mean(0)).max() > 1e-3
    np.testing.assert_array_equal(after, before)


def test_close_during_an_exception_waits_for_no_rank(tmp_path):
    has_closed = tmp_path / "closed"

    def script(rank):
        model, _, gossip = start(rank)
        gossip.join()
        before = flatten(model)
        deadline = time.monotonic() + 20
        while rank == 1 and not has_closed.exists():
            assert time.monotonic() < deadline, "rank 0 waits in close()"
            time.sleep(0.01)
        with suppress(ZeroDivisionError):
            try:
                raise ZeroDivisionError
            finally:
                gossip.close()
        has_closed.touch()
        return gossip.is_closed and flatten(model) == before

    assert run_on_ranks(2, script) == [True, True]


def test_early_rank_gets_the_mean_of_the_end():
    def script(rank):
        model, optimizer, gossip = start(rank)
        if rank == 0:
            with gossip.mean_model():
                pass
            take_steps(model, optimizer, batches(7, 3))
        gossip.close()
        return flatten(model)

    first, *others = run_on_ranks(3, script)
    assert others == [first, first]


def test_state_that_is_saved_afterwards_starts_the_strategy_again():
    def script(rank):
        restarts = []
        for mean in (None, False):
            _, _, gossip = start(rank, strategy="GradientTracking")
            gossip.close(mean)
            state = gossip.state_dict()
            restarts.append(read_entries(state).get("restarts", False))
            model, optimizer, gossip = start(rank, steps=0, strategy="GradientTracking")
            with gossip:
                gossip.load_state_dict(state)
                take_steps(model, optimizer, batches(rank, 2))
                assert gossip.step == 5
        return restarts

    assert run_on_ranks(3, script) == [[True, False]] * 3
