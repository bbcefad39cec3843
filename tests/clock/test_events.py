"""The times of asynchronous strategies that users write, against values that can be found by hand."""

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.mixing import Mix
from gossipsim.network import Links, Network, PerNode
from gossipsim.world import World


def make_mix(nodes, **links):
    """Rows have 100 bytes."""
    mix = Mix(World(nodes), Network(nodes, nx.path_graph(nodes)), Links(**links) if links else None)
    mix.model_bytes = 100
    return mix


def serve(mix, count, **announced):
    """The clients and the times of arrivals, each of which is answered at once."""
    events = []
    for _ in range(count):
        client = mix.next_arrival(**announced)
        mix.arrivals.count_work(client * np.asarray(announced.get("local_steps", 1.0)))
        events.append((int(client.argmax()), round(mix.event_time, 9)))
        mix.from_server(torch.zeros(25), client)
    return events


def test_a_trip_is_the_download_the_computation_and_the_upload():
    mix = make_mix(1, compute=1.0, latency=0.25, uplink=50)
    assert serve(mix, 2, local_steps=3, nbytes=25) == [(0, 2.25 + 3 + 0.75), (0, 12)]
    assert (mix.clock.now, mix.traffic.messages, mix.traffic.bytes_sent) == (12, 5, 350)


def test_a_distant_client_delays_no_other():
    mix = make_mix(3, compute=1.0, latency=PerNode([0, 0, 5]))
    events = serve(mix, 23)
    assert events[:4] == [(0, 1), (1, 1), (0, 2), (1, 2)]
    assert events[-3:] == [(0, 11), (1, 11), (2, 11)]
    assert mix.clock.now == 11  # the distant client's next download ends later


def test_clients_share_the_link_of_the_server():
    mix = make_mix(3, compute=1.0, server_bandwidth=100)
    assert serve(mix, 4) == [(0, 5), (1, 6), (2, 7), (0, 8)]  # 3 s for the first models, and 1 s for each message


def test_equal_times_tie_despite_rounding():
    assert serve(make_mix(2, compute=PerNode([0.1, 0.3])), 4)[2:] == [(0, 0.3), (1, 0.3)]


def test_clients_can_differ_in_their_steps():
    assert serve(make_mix(2, compute=1.0), 3, local_steps=[5, 2]) == [(1, 2), (1, 4), (0, 5)]


def test_a_model_from_the_server_cancels_unfinished_work():
    mix = make_mix(2, compute=PerNode([2.0, 3.0]))
    serve(mix, 1)
    mix.from_server(torch.zeros(25), np.array([False, True]))
    assert serve(mix, 2) == [(0, 4), (1, 5)]


def test_only_clients_with_a_model_arrive():
    mix = make_mix(3, compute=1.0, latency=0.5)
    mix.from_server(torch.zeros(25), np.array([False, True, False]))
    assert mix.next_arrival().tolist() == [False, True, False]
    assert mix.event_time == 2
    with pytest.raises(ValueError, match=r"idles until mix\.from_server"):
        mix.next_arrival()


def test_the_order_without_links_is_random_and_seeded():
    clients = [client for client, _ in serve(make_mix(4), 400)]
    assert clients == [client for client, _ in serve(make_mix(4), 400)]
    assert np.bincount(clients).min() > 70
    assert 70 < np.count_nonzero(np.diff(clients) == 0) < 130


def test_a_trip_without_time_is_refused():
    with pytest.raises(ValueError, match=r"client 1 takes no simulated time.*`compute`"):
        make_mix(2, compute=PerNode([1.0, 0.0])).next_arrival()


def test_a_result_that_has_not_arrived_is_refused():
    mix = make_mix(2, compute=1.0)
    with pytest.raises(ValueError, match="client 1 has not arrived"):
        mix.to_server(torch.zeros(2, 25), ~mix.next_arrival())


def test_a_node_exchanges_when_its_gradient_is_ready():
    mix = make_mix(2, compute=PerNode([1.0, 2.75]), latency=0.25)
    events = [mix.next_pair() for _ in range(3)]
    assert [(event.node, event.partner, event.time) for event in events] == [(0, 1, 1), (0, 1, 2.25), (1, 0, 2.75)]


def test_a_swap_exchanges_two_rows():
    mix = make_mix(4)
    event = mix.next_pair()
    expected = list(range(4))
    expected[event.node], expected[event.partner] = event.partner, event.node
    assert mix.swap(torch.arange(4.0)[:, None], event)[:, 0].tolist() == expected
    assert mix.traffic.messages == 2


@pytest.mark.parametrize("links", [{}, {"compute": 1.0}])
def test_exchanges_can_be_events_without_a_gradient(links):
    mix = make_mix(4, **links)
    events = [mix.next_pair(exchange_rate=2) for _ in range(900)]
    gradients = [event for event in events if event.finished.any()]
    assert all((event.partner == event.node) == event.has_gradient for event in events)
    assert (np.diff([event.time for event in events]) >= 0).all()
    assert len(gradients) == pytest.approx(300, rel=0.15)  # three standard deviations
    assert mix.event_time == pytest.approx(75, rel=0.1)


def test_a_node_has_one_exchange_at_a_time():
    mix = make_mix(2, compute=1.0, latency=0.5)
    events = [mix.next_pair(exchange_rate=10) for _ in range(20)]
    assert np.diff([event.time for event in events if not event.has_gradient]).min() >= 0.5


class AsynchronousSGD:
    claims = gs.strategies.Claims(over="server", server_model="w")

    def __init__(self, announced=1, nbytes=None):
        self.announced = announced
        self.nbytes = nbytes

    def init(self, nodes, mix):
        nodes.server("w")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        worker = mix.next_arrival(local_steps=self.announced, nbytes=self.nbytes)
        with nodes.only(worker, events=True):
            G = nodes.grad()
            nodes.end_step()
        w = nodes.server("w")
        w -= 0.1 * mix.to_server(G, worker)
        nodes.X[:] = torch.where(nodes.hosting(worker), mix.from_server(w, worker), nodes.X)


class InTurn:
    """Node 0 takes all steps, and the strategy may charge them itself."""

    def __init__(self, charges="never"):
        self.charges = charges

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        first = np.arange(mix.nodes) == 0
        if self.charges == "before":
            mix.clock.work(first)
        if self.charges == "by its finish":
            mix.clock.begin(mix.clock.next_to_finish(first))
        with nodes.only(first, events=True):
            nodes.descend()
        if self.charges == "after":
            mix.clock.work(first)


def minimize(strategy, nodes=4, **options):
    functions = [lambda x, c=c: ((x - c) ** 2).sum() / 2 for c in range(nodes)]
    return gs.minimize(functions, torch.zeros(3), strategy=strategy, lr=0.1, on_error="raise", **options).runs[0]


pytestmark = pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("charges", ["never", "before", "after", "by its finish"])
def test_an_event_is_charged_once(charges, overlap):
    last = minimize(InTurn(charges), 2, steps=3, links=Links(compute=1.0, overlap=overlap)).last
    assert (last["gradient_evals"], last["sim_time"]) == (6, 6)


def test_a_step_can_have_more_events_than_a_run_may_have_idle_rounds(monkeypatch):
    monkeypatch.setattr("gossipsim.nodes.step_clock.MAX_IDLE_ROUNDS", 3)
    last = minimize(AsynchronousSGD(), 6, steps=2, links=Links(compute=1.0, latency=0.25)).last
    assert (last["gradient_evals"], last["sim_time"], last["bytes_sent"]) == (12, 3, 12 * (6 + 2 * 12))


@pytest.mark.parametrize("gradients", [3, 4, 7])
def test_a_budget_can_end_within_a_step(gradients):
    last = minimize(AsynchronousSGD(), budget={"gradient_evals": gradients}).last
    assert (last["gradient_evals"], last["round"]) == (gradients, gradients)


@pytest.mark.parametrize("links", [None, Links(compute=1.0)])
def test_other_work_than_announced_is_refused(links):
    with pytest.raises(Exception, match=r"has computed 1 batches.*local_steps=2"):
        minimize(AsynchronousSGD(announced=2), steps=2, links=links)


def test_another_upload_than_announced_gets_a_warning():
    with pytest.warns(gs.ExperimentWarning, match="other bytes than mix.next_arrival has timed"):
        minimize(AsynchronousSGD(nbytes=1), steps=1, links=Links(compute=1.0, uplink=1e6))
