"""FedBuff against an event simulator, on f_i(x) = |x - c_i|^2 / 2."""

import heapq
import itertools
from functools import partial

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim import testing
from gossipsim.network import Links, PerNode
from gossipsim.strategies import FedBuff
from tests.helpers import DIGITS, config, spec

CENTERS = np.random.default_rng(0).normal(size=(4, 3))
COMPUTE = [1.0, 1.37, 2.11, 4.73]
LINKS = Links(compute=PerNode(COMPUTE), latency=0.05)


def simulate(
    buffer=4, local_steps=1, outer_lr=1.0, staleness=0.5, max_delay=np.inf, rate=lambda _: 0.1, momentum=0.0, send=None
):
    """Yields the time, the model, the arrivals so far and the delays of each update."""
    x, velocity, version, total, delays = np.zeros(3), 0.0, 0, 0.0, []
    trips = local_steps * np.array(COMPUTE) + 0.1
    queue = sorted((trips[i], i, 0, x) for i in range(4))
    for arrivals in itertools.count(1):
        time, i, received, start = heapq.heappop(queue)
        update = (1 - (1 - rate(received)) ** local_steps) * (start - CENTERS[i])
        if version - received <= max_delay:
            delays.append(version - received)
            total = total + (1 + delays[-1]) ** -staleness * (update if send is None else send(update))
        if len(delays) == buffer:
            velocity = momentum * velocity + total / buffer
            x = x - outer_lr * velocity
            yield time, x, arrivals, delays
            version, total, delays = version + 1, 0.0, []
        heapq.heappush(queue, (time + trips[i], i, version, x))


def objective(x, center):
    return ((x - center[0]) ** 2).sum() / 2


def minimize(strategy, links=LINKS, **options):
    data = [(torch.tensor(center)[None],) for center in CENTERS]
    start = torch.zeros(3, dtype=torch.float64)
    return gs.minimize(
        objective, start, data=data, strategy=strategy, lr=0.1, links=links, on_error="raise", **options
    ).runs[0]


def assert_ends_with(run, update):
    time, x, _, _ = update
    np.testing.assert_allclose(next(run.model().parameters()).detach().numpy(), x, atol=1e-13)
    assert run.last["sim_time"] == pytest.approx(time)


@pytest.mark.parametrize(
    "params",
    [{}, {"buffer": 1, "staleness": 0}, {"buffer": 2, "local_steps": 3, "outer_lr": 0.7, "max_delay": 1}],
    ids=["defaults", "asynchronous SGD", "limited delay"],
)
def test_models_times_work_and_delays_are_those_of_the_simulator(params):
    updates = list(itertools.islice(simulate(**params), 12))
    run = minimize(FedBuff(**params), steps=12, eval_every=4)

    assert_ends_with(run, updates[-1])
    for record in run.history[1:]:
        time, _, arrivals, _ = updates[record["step"] - 1]
        delays = [delay for update in updates[record["step"] - 4 : record["step"]] for delay in update[3]]
        assert record["sim_time"] == pytest.approx(time)
        assert record["gradient_evals"] == arrivals * params.get("local_steps", 1)
        assert record["bytes_sent"] == 24 * (4 + 2 * arrivals)
        assert (record["delay_mean"], record["delay_max"]) == (pytest.approx(np.mean(delays)), max(delays))


def test_a_client_uses_the_rate_of_the_version_that_it_has_received():
    schedule = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.8)
    run = minimize(FedBuff(buffer=2), steps=10, schedule=schedule)
    assert_ends_with(run, list(itertools.islice(simulate(2, rate=lambda version: 0.1 * 0.8**version), 10))[-1])


def test_a_client_uses_the_momentum_of_the_version_that_it_has_received():
    schedule = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=12)
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1, momentum=0.9)
    scheduler = schedule(optimizer)
    settings = []
    for _ in range(10):
        settings.append(dict(optimizer.param_groups[0]))
        optimizer.step()
        scheduler.step()

    x, velocities = np.zeros(3), np.zeros((4, 3))
    trips = np.array(COMPUTE) + 0.1
    queue = sorted((trips[i], i, 0, x) for i in range(4))
    for version in range(1, 11):
        time, i, received, start = heapq.heappop(queue)
        velocities[i] = settings[received]["momentum"] * velocities[i] + start - CENTERS[i]
        x = x - settings[received]["lr"] * velocities[i]
        heapq.heappush(queue, (time + trips[i], i, version, x))
    sgd = partial(torch.optim.SGD, momentum=0.9)
    run = minimize(FedBuff(buffer=1, staleness=0), steps=10, optimizer=sgd, schedule=schedule)
    assert_ends_with(run, (time, x, None, None))


def test_a_schedule_counts_updates_without_being_told():
    schedule = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5)
    options = {
        "batch_size": 2,
        "lr": 1.0,
        "schedule": schedule,
        "overrides": {"trainer.params.log": {"learning_rate": 1}},
    }
    data = torch.zeros(16, 1), torch.zeros(16, 1)
    run = gs.train(torch.nn.Linear(1, 1), data, nodes=2, strategy=FedBuff(), steps=3, **options).runs[0]
    assert run.steps[-1]["learning_rate"] == run.steps[-2]["learning_rate"] / 2


def test_the_outer_optimizer_gets_the_mean_as_its_gradient():
    run = minimize(FedBuff(2, 2, outer_optimizer=partial(torch.optim.SGD, lr=0.7, momentum=0.5)), steps=10)
    assert_ends_with(run, list(itertools.islice(simulate(2, 2, 0.7, momentum=0.5), 10))[-1])


def test_only_the_uplink_is_compressed():
    def keep_largest(update):
        return np.where(np.abs(update) == np.abs(update).max(), update, 0)

    last = list(itertools.islice(simulate(2, send=keep_largest), 10))[-1]
    run = minimize(FedBuff(2), steps=10, compression=gs.compression.TopK(0.3))
    assert_ends_with(run, last)
    assert run.last["bytes_sent"] == 24 * (4 + 20) + 20 * gs.compression.TopK(0.3).nbytes(3, 8, [torch.Size([3])])


def test_a_budget_ends_with_the_last_update_that_fits():
    fitting = list(itertools.takewhile(lambda update: update[0] <= 9, simulate(2)))
    run = minimize(FedBuff(2), budget={"sim_time": 9})
    assert run.last["step"] == len(fitting)
    assert_ends_with(run, fitting[-1])


def test_concurrency_limits_the_clients_at_work():
    run = minimize(FedBuff(1, concurrency=2), Links(compute=1.0), steps=12)
    assert (run.last["sim_time"], run.last["messages"]) == (6, 2 + 2 * 12)


def test_an_absent_client_delivers_when_it_is_back():
    links = Links(compute=1.0, absences=[{"nodes": [3], "leave": 1, "back": 9}])
    run = minimize(FedBuff(1), links, steps=10, eval_every=1)
    assert [record["delay_max"] for record in run.history[1:]] == [0, 1, 2, 2, 2, 2, 2, 2, 2, 9]
    assert run.last["sim_time"] == 3


def test_the_server_has_the_mean_statistics_of_its_results():
    data = gs.per_node([(torch.full((4, 1), value), torch.zeros(4, 1)) for value in (1.0, 3.0, 100.0)])
    links = Links(compute=PerNode([1.0, 1.5, 9.0]))
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(1, momentum=0.5), torch.nn.Linear(1, 1))
    run = gs.train(model, data, strategy=FedBuff(2), links=links, steps=2, batch_size=4, lr=0.01).runs[0]

    # The first update has (0.5 + 1.5) / 2. Client 0 has then started again from 0, and arrives at 2 s with 0.5. It
    # starts once more from 1, and arrives at 3 s with 1, just before client 1.
    assert run.model()[0].running_mean.item() == pytest.approx((0.5 + 1.0) / 2)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "loop"])
def test_bits_survive_other_processes_and_a_resume(engine):
    strategy = spec("FedBuff", buffer=2, local_steps=2, concurrency=3, max_delay=2, outer_optimizer="Adam")
    links = spec(
        "Links", compute=spec("LogNormal", median=1.0, sigma=1.0), uplink=1e5, churn={"leave": 0.2, "back": 0.5}
    )
    document = config(
        DIGITS,
        spec(f"{__name__}.build_normalized_model") if engine == "loop" else spec("MLP", hidden=[8]),
        spec("SGD", lr=0.1, momentum=0.9) | {"schedule": spec("ExponentialLR", gamma=0.9) | {"every": "step"}},
        network={"nodes": 5, "links": links, "compression": spec("RandK", fraction=0.5)},
        trainer={"steps": 10, "batch_size": 8, "eval_every": 4, "engine": engine},
        strategy=strategy,
    )
    testing.layout(document, processes=(1, 2))
    testing.resume(document)


def build_normalized_model():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 10))


def test_one_node_is_the_plain_optimizer():
    testing.degenerate(config(strategy="FedBuff"), steps=4)


def test_your_own_loop_is_refused():
    model = torch.nn.Linear(1, 1)
    with pytest.raises(gs.ConfigError, match=r"FedBuff.* use gs\.train"):
        gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1), FedBuff())


def test_epochs_are_refused():
    data = torch.zeros(8, 1), torch.zeros(8, 1)
    with pytest.raises(gs.ConfigError, match=r"has no epochs; set steps.*or a budget"):
        gs.train(torch.nn.Linear(1, 1), data, nodes=2, strategy=FedBuff(), epochs=2)
