"""Runs on a network of named sites: their times against max-plus algebra, two properties, and their messages."""

import copy
import warnings
from dataclasses import replace

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.builder.notes import list_link_notes
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.trial_rounds import build_nodes, build_trial_config, start_trial_rounds
from gossipsim.network import Clock, Constant, Links, PerEdge, PerNode, Stragglers, Trace
from gossipsim.network.spectrum import as_matrix
from gossipsim.spec.config import plan
from gossipsim.trainers.algorithm.link_checks import warn_server_links
from gossipsim.trainers.algorithm.unused import warn_unused_settings
from tests.helpers import SGD, config, spec

SITES = ["Oslo", "Bern", "Rome", "Gozo", "Kiel"]
N = len(SITES)
ROUNDS = 4
LINE = nx.path_graph(SITES)
DISTANCES = pd.DataFrame(abs(np.arange(N)[:, None] - np.arange(N)) / 8, SITES, SITES)
NEIGHBORS = DISTANCES.where(DISTANCES == 1 / 8)


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Clients(gs.tasks.LogisticTask):
    def __init__(self, names):
        super().__init__()
        self.node_names = names


def plan_run(links, name="LocalThenGossip", params=None, graph=LINE, clients=SITES):
    optimizer = spec("FrankWolfe", constraint=spec("L2", radius=9.0)) if name.endswith("FW") else SGD
    task = spec(f"{__name__}.Clients", names=clients)
    document = config(optimizer=optimizer, task=task, model="LogisticRegression", strategy=spec(name, **params or {}))
    document["network"] = {"nodes": N, "topology": "CECA" if name == "CECA" else graph, "links": links}
    return plan(document).runs[0]


def run_rounds(run):
    return run_probed(*probe(run))


def run_probed(objects, facts):
    nodes, _ = build_nodes(objects, build_trial_config(objects, facts), range(N), "cpu")
    runner = start_trial_rounds(objects, facts, nodes)
    for _ in range(ROUNDS):
        runner.run_round()
    return runner


def measure(*arguments, **keywords):
    return run_rounds(plan_run(*arguments, **keywords)).mix.clock.now


def train(links, clients=SITES, **options):
    """A whole run, whose messages have 40 bytes."""
    data = gs.per_node({name: (torch.eye(4), torch.arange(4) % 2) for name in clients})
    options |= {"steps": ROUNDS, "batch_size": None, "engine": "loop", "eval_every": None, "processes": 1}
    with warnings.catch_warnings(action="ignore"):
        return gs.train(torch.nn.Linear(4, 2), data, links=links, **options).runs[0]


@pytest.mark.slow
def test_all_nodes_take_part_in_events_if_steps_are_free():
    parameters = []
    for links in (Links(compute=0), None):
        torch.manual_seed(0)
        parameters.append(train(links, strategy="ADPSGD").parameters())
    np.testing.assert_array_equal(*parameters)


IDS = [17, 40, 34, 10, 2]


@pytest.mark.parametrize(
    ("values", "clients", "expected"),
    [
        ({str(k): k for k in range(12)}, None, list(range(12))),
        ({f"worker_{k}": k for k in range(12)}, None, list(range(12))),
        ({k: k for k in range(N)}, [3, 1, 4, 0, 2], [3, 1, 4, 0, 2]),
        ({k: k for k in IDS}, IDS, IDS),
        (pd.Series(sorted(IDS), sorted(IDS)), IDS, IDS),
        (pd.Series([4, 3, 2, 1, 0], [4, 3, 2, 1, 0]), [0, 1, 2, 3, 4], [0, 1, 2, 3, 4]),
        (pd.Series([4, 3, 2, 1, 0], [4, 3, 2, 1, 0]), SITES, [4, 3, 2, 1, 0]),  # the numbers of a sorted frame's rows
    ],
)
def test_each_client_gets_the_value_of_its_number(values, clients, expected):
    task = spec(f"{__name__}.Clients", names=clients)
    document = config(task=task, model="LogisticRegression", nodes=len(expected))
    document["network"]["links"] = Links(compute=PerNode(values))
    objects, _ = probe(plan(document).runs[0])
    assert objects.algorithm.links.link_models["compute"].list_values().tolist() == expected


def draw_table(rng, low, high):
    return pd.DataFrame(rng.uniform(low, high, (N, N)), SITES, SITES).mask(np.eye(N, dtype=bool))


def draw_speeds(rng):
    return {
        "latency": draw_table(rng, 0.01, 0.2),
        "bandwidth": draw_table(rng, 100, 2000),
        "uplink": pd.Series(rng.uniform(200, 4000, N), SITES),
        "compute": pd.Series(rng.uniform(0.01, 0.2, N), SITES),
    }


def build_links(speeds, **options):
    models = {name: (PerEdge if table.ndim == 2 else PerNode)(table) for name, table in speeds.items()}
    return Links(**models, **options)


def shuffle_sites(rng):
    return rng.permutation(SITES).tolist()


@pytest.mark.slow
@pytest.mark.parametrize("overlay", ["ring", "tree", "central server", "Gozo"])
def test_times_equal_max_plus_products(overlay):
    rng = np.random.default_rng(1)
    pings = draw_table(rng, 20, 300)
    rates = draw_table(rng, 0.002, 0.02)
    compute = pd.Series(rng.uniform(0.01, 0.1, N), SITES)
    delay = (pings / 2000 + 40 * 8 / (rates * 1e6)).fillna(0)
    server = overlay if overlay in SITES else None

    if overlay in ("ring", "tree"):
        tree = nx.minimum_spanning_tree(nx.from_pandas_adjacency(delay))
        graph = tree if overlay == "tree" else nx.cycle_graph(shuffle_sites(rng))
        options = {"topology": graph}
        times = dict.fromkeys(SITES, 0.0)
        for _ in range(ROUNDS):
            times = {v: max(times[u] + compute[u] + delay.loc[u, v] for u in [v, *graph[v]]) for v in SITES}
        expected = max(times.values())
    else:
        options = {"strategy": gs.strategies.LocalSGD(1)}
        site = server or (pings + pings.T).max().idxmin()
        expected = ROUNDS * max(delay.loc[site, u] + compute[u] + delay.loc[u, site] for u in SITES)

    pings.sort_index().to_csv("pings.csv")
    latency = PerEdge(path="pings.csv", unit="ms", round_trip=True)
    links = Links(latency=latency, bandwidth=PerEdge(rates, unit="Mbit/s"), compute=PerNode(compute), server=server)
    assert train(links, shuffle_sites(rng), **options).last["sim_time"] == pytest.approx(expected, rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "params"), [("AllReduce", {"collective": "ring"}), ("ADPSGD", {})])
def test_order_of_tables_and_graph_changes_no_time(name, params):
    rng = np.random.default_rng(list(f"{name}{params}".encode()))
    speeds = draw_speeds(rng)
    reordered = {parameter: table.loc[shuffle_sites(rng)] for parameter, table in speeds.items()}
    reordered["latency"] = reordered["latency"][shuffle_sites(rng)]
    reordered["bandwidth"] = reordered["bandwidth"].stack().reset_index().sample(frac=1, random_state=rng)
    graph = nx.empty_graph(shuffle_sites(rng))
    graph.add_edges_from(LINE.edges)
    assert measure(build_links(reordered), name, params, graph) == measure(build_links(speeds), name, params) > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["LocalAndGossip", "FedAvg", "AllReduce"])
def test_order_of_clients_changes_no_time(name):
    links = build_links(draw_speeds(np.random.default_rng(2)))
    assert measure(links, name, clients=sorted(SITES)) == measure(links, name, clients=None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "params", "overlap"),
    [
        ("AllReduce", {"collective": "tree"}, False),
        ("StreamingDiLoCo", {"local_steps": 2, "delay": 1}, False),
        ("LocalAndGossip", {}, True),
        ("Teleportation", {}, True),
    ],
)
def test_slower_link_never_shortens_a_run(name, params, overlap):
    rng = np.random.default_rng(list(f"{name}{params}{overlap}".encode()))
    speeds = draw_speeds(rng)
    uplink = speeds.pop("uplink")
    options = {"overlap": overlap, "server": shuffle_sites(rng)[0]}
    objects, facts = probe(plan_run(None, name, params))  # once, since it takes longer than the rounds

    def measure_speeds():
        strategy = copy.deepcopy(objects.algorithm.strategy)
        algorithm = replace(objects.algorithm, strategy=strategy, links=build_links(speeds, **options))
        return run_probed(replace(objects, algorithm=algorithm), facts).mix.clock.now

    times = [measure_speeds()]
    speeds["uplink"] = uplink
    for parameter, factor in [("uplink", 1), ("latency", 3), ("bandwidth", 0.3), ("uplink", 0.3)]:
        table = speeds[parameter]
        speeds[parameter] = table.mask(rng.random(table.shape) < 0.3, factor * table)
        times.append(measure_speeds())
    assert times == sorted(times)
    assert times[0] > 0


@pytest.mark.parametrize("name", ["LocalThenGossip", "PushSum", "Median", "RandomParticipation"])
def test_drops_free_no_uplink(name):
    params = {"probability": 1.0} if name == "RandomParticipation" else {}
    mix = run_rounds(plan_run(Links(uplink=100, drop=0.8, symmetric=False), name, params, "complete")).mix
    assert mix.clock.now == pytest.approx(mix.traffic.bytes_sent / N / 100)


class ByPosition:
    def of_edges(self, senders, receivers, exchange, rng):
        return abs(senders - receivers) / 8

    def of_nodes(self, steps, rng):
        return np.arange(N) / 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "links",
    [
        Links(latency=PerEdge(DISTANCES.to_numpy()), compute=Stragglers(PerNode([1, 2, 3, 4, 5]), nodes=[0])),
        Links(latency=ByPosition(), compute=ByPosition(), absences=[{"nodes": [4], "leave": 1}]),
    ],
)
def test_positional_links_stay_with_the_graph(links):
    expected = run_rounds(plan_run(links)).mix.clock.seconds[np.argsort(SITES)]
    renumbered = plan_run(links, clients=sorted(SITES))
    np.testing.assert_array_equal(run_rounds(renumbered).mix.clock.seconds, expected)
    assert ["graph's order" in text for text in list_warnings(renumbered)] == [True] * 3


def list_warnings(run):
    return [issue.message for issue in probe(run)[0].alignment.warnings]


class Jitter:
    def of_edges(self, senders, receivers, exchange, rng):
        return rng.random(len(senders))


SWAPPED = ["Bern", "Oslo", *SITES[2:]]


@pytest.mark.parametrize(
    ("options", "owners"),
    [
        ({"uplink": PerNode([1, 2, 2, 2, 2])}, "0 is Oslo, 1 is Bern, 2 is Rome"),
        ({"drop": PerEdge(DISTANCES.to_numpy())}, "0 is Oslo"),
        ({"compute": Stragglers(Stragglers(nodes=[1, "Kiel"]))}, ": 1 is Bern;"),
        ({"absences": [{"nodes": [0]}, {"nodes": [1], "leave": 2}]}, ": 0 is Oslo, 1 is Bern;"),
        ({"latency": PerEdge(DISTANCES), "server": 0}, ": 0 is Oslo;"),
        ({"latency": PerEdge(DISTANCES), "server": 2}, None),
        ({"uplink": PerNode([1, 1, 2, 3, 4]), "latency": PerEdge(1 - np.eye(N))}, None),
        ({"absences": [{"nodes": [0, 1]}], "compute": Stragglers(nodes=["Oslo", 3]), "latency": Jitter()}, None),
    ],
)
def test_positions_warn_only_if_the_order_changes_the_links(options, owners):
    name = "FedAvg" if "server" in options else "LocalThenGossip"
    told = list_warnings(plan_run(Links(**options), name, clients=SWAPPED))
    assert len(told) == bool(owners)
    assert all(owners in text and "names" in text for text in told)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clients", "graph", "expected"),
    [
        (SWAPPED, LINE, [1, 10, 1, 1, 1]),
        (SWAPPED, "ring", [1, 10, 1, 1, 1]),
        (None, LINE, [10, 1, 1, 1, 1]),
        (list("abcde"), LINE, [10, 1, 1, 1, 1]),
    ],
)
def test_names_choose_slow_and_absent_nodes(clients, graph, expected):
    absences = [{"nodes": ["Gozo", 4], "leave": ROUNDS}]
    for links in (
        Links(compute=Stragglers(nodes=["Oslo"]), absences=absences),
        spec("Links", compute=spec("Stragglers", nodes=["Oslo"]), absences=absences),
        spec("Links", compute=spec("PerNode", values=dict.fromkeys(SITES, 1) | {"Oslo": 10}), absences=absences),
    ):
        run = plan_run(links, "LocalOnly", graph=graph, clients=clients)
        mix = run_rounds(run).mix
        assert (mix.clock.seconds / ROUNDS).tolist() == expected
        assert mix.links.present(ROUNDS, N, 0).tolist() == [True, True, True, False, False]
        assert list_warnings(run) == []


@pytest.mark.parametrize(("nodes", "message"), [(["Köln"], "no node 'Köln'"), ([0, *SITES[1:]], "all nodes are")])
def test_named_absences_are_checked(nodes, message):
    with pytest.raises(gs.ConfigError, match=message):
        probe(plan_run(Links(absences=[{"nodes": nodes}])))


def test_name_does_not_move_the_positions_beside_it():
    for nodes in ([0, 4], [0, "Kiel"]):
        run = plan_run(Links(compute=Stragglers(nodes=nodes)), "LocalOnly", clients=SWAPPED)
        assert (run_rounds(run).mix.clock.seconds / ROUNDS).tolist() == [10, 1, 1, 1, 10]


def test_names_need_a_run():
    with pytest.raises(ValueError, match="give the node's number"):
        Links(absences=[{"nodes": ["Oslo"]}]).present(0, N, 0)


LEVELS = pd.MultiIndex.from_arrays([list("nsssn"), SITES])
RESPELLED = DISTANCES.rename(index={"Kiel": "KEL"}, columns={"Kiel": "KEL"})
CLIQUE_FIRST = gs.network.Schedule([[0, nx.complete_graph(sorted(SITES))], [ROUNDS, LINE]])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "options", "hops", "warning"),
    [
        (DISTANCES.rename(columns={"Kiel": "KEL"}), {}, 1, "KEL with Kiel"),
        (pd.DataFrame(DISTANCES.to_numpy(), LEVELS, LEVELS), {"clients": SWAPPED}, 1, "several levels"),
        (RESPELLED, {}, 1, "lacks Kiel, and has KEL"),
        (RESPELLED, {"clients": SWAPPED}, 1, "lacks Kiel, and has KEL"),
        (DISTANCES, {"graph": CLIQUE_FIRST}, 4, "order Oslo, Bern"),
        (DISTANCES, {"graph": CLIQUE_FIRST, "clients": None}, 4, "order Oslo, Bern"),
        (pd.DataFrame(DISTANCES.to_numpy()).iloc[[2, 0, 4, 1, 3], [2, 0, 4, 1, 3]], {}, 1, "integer labels (2, 0, 4"),
    ],
)
def test_doubtful_labels_get_one_warning(table, options, hops, warning):
    run = plan_run(Links(latency=PerEdge(table)), **options)
    assert run_rounds(run).mix.clock.now == hops * ROUNDS / 8
    assert [warning in text for text in list_warnings(run)] == [True]


@pytest.mark.slow
def test_labels_of_traces_frames_and_gml_are_names():
    pd.DataFrame([[1, 2, 3, 4, 5]], columns=SITES[::-1]).to_csv("trace.csv", index=False)
    clock = run_rounds(plan_run(Links(compute=Trace("trace.csv")), "LocalOnly")).mix.clock
    assert (clock.seconds / ROUNDS).tolist() == [5, 4, 3, 2, 1]
    nx.write_gml(LINE, "line.gml")
    for graph in ("line.gml", nx.to_pandas_adjacency(LINE)[sorted(SITES)]):
        run = plan_run(Links(latency=PerEdge(NEIGHBORS)), graph=graph, clients=sorted(SITES))
        assert run_rounds(run).mix.clock.now == ROUNDS / 8


@pytest.mark.slow
def test_server_can_stand_at_a_site_without_a_node():
    run = train(
        Links(compute=0, latency=PerEdge(DISTANCES), server="Kiel"), SITES[:3], strategy=gs.strategies.LocalSGD(1)
    )
    assert run.last["sim_time"] == ROUNDS * 2 * 4 / 8


@pytest.mark.slow
def test_array_with_an_empty_diagonal_trains():
    assert (
        train(Links(compute=0, latency=PerEdge(NEIGHBORS.to_numpy())), topology="path").last["sim_time"] == ROUNDS / 8
    )


@pytest.mark.parametrize(
    ("table", "options", "message"),
    [
        (DISTANCES, {"clients": ["Köln", *SITES[:4]]}, "lacks Köln, and has Kiel"),
        (DISTANCES[SWAPPED].rename(columns={"Kiel": "KEL"}), {}, "no value for the message"),
        (DISTANCES, {"topology": nx.path_graph(["Köln", *SITES[:4]])}, "the graph has Köln, and the data has Kiel"),
        (DISTANCES, {"topology": gs.network.Schedule([[0, nx.path_graph(sorted(SITES))]])}, "order Oslo, Bern"),
        (NEIGHBORS, {"topology": ["path", "ring"]}, "no value for the message from Kiel to Oslo"),
        (NEIGHBORS, {"topology": "path", "merge": True}, "from Kiel to Oslo"),
        (NEIGHBORS, {"strategy": "FedAvg"}, "no value for the message"),
    ],
)
def test_missing_name_or_pair_is_an_error_before_training(table, options, message):
    with pytest.raises(gs.ConfigError, match=message):
        train(Links(compute=0, latency=PerEdge(table)), **options)


@pytest.mark.parametrize("server", ["Köln", N])
def test_unknown_server_site_is_an_error(server):
    with pytest.raises(gs.ConfigError, match="there is no site"):
        probe(plan_run(Links(latency=PerEdge(DISTANCES), server=server), "FedAvg"))


@pytest.mark.parametrize(("headings", "warns"), [("V1 V2 V3 V4 V5", False), ("vm3 vm1 vm7 vm2 vm9", True)])
def test_table_with_other_headings_is_paired_by_position(headings, warns):
    run = plan_run(Links(latency=PerEdge(pd.DataFrame(DISTANCES.to_numpy(), columns=headings.split()))))
    assert run_rounds(run).mix.clock.now == ROUNDS / 8
    assert ["by position" in issue.message for issue in probe(run)[0].alignment.warnings] == [True] * warns


class Machines(Links):
    def __init__(self):
        self.speeds = [1, 2, 4, 2, 1]
        self.models = ["laptop"] * N
        self.server = "workstation"
        super().__init__(compute=PerNode([1 / speed for speed in self.speeds]))


class Regions(PerEdge):
    def check(self, nodes):
        pass

    def of_edges(self, senders, receivers, exchange, rng):
        return self.matrix[senders // 3, receivers // 3]


class SlowSender(PerEdge):
    def of_edges(self, senders, receivers, exchange, rng):
        return super().of_edges(senders, receivers, exchange, rng) * np.array([3, 1, 1, 1, 1])[senders]


@pytest.mark.slow
def test_subclasses_keep_their_attributes_and_their_layout():
    assert measure(Machines()) == ROUNDS
    assert measure(Links(latency=Regions([[0, 0.5], [0.5, 0]]))) == ROUNDS / 2
    # Oslo is 1/4 s from the server in Rome, and its answer takes three times as long.
    assert measure(Links(latency=SlowSender(DISTANCES)), "FedAvg") == ROUNDS


class Devices(PerEdge):
    def __init__(self):
        super().__init__(np.full((N, N), 1e6))
        self.names = ["phone"] * N
        self.unit = "MB/s"


def test_table_may_have_its_own_names_and_unit():
    run = plan_run(Links(bandwidth=Devices()))
    assert probe(run)[0].alignment.warnings == []
    assert run_rounds(run).mix.clock.now == measure(Links(bandwidth=1e6))


class HeaderClock(Clock):
    def deliver(self, senders, receivers, nbytes, departures=None):
        super().deliver(senders, receivers, nbytes + 60, departures)


def test_own_clock_also_times_rounds_with_drops():
    clock = HeaderClock(2, 0, None, None, Constant(100))
    clock.exchange_with_drops(as_matrix(np.tri(2)), as_matrix(np.ones((2, 2))), 40, None)
    assert clock.now == 1


def test_labels_of_a_series_enter_the_key():
    seconds = [1, 2, 3, 4, 5]
    forms = [seconds, pd.Series(seconds, SITES), pd.Series(seconds, sorted(SITES))]
    assert len({plan_run(Links(compute=PerNode(values))).key for values in forms}) == 3


class Unclaimed:
    def __init__(self, has_server):
        self.has_server = has_server

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.descend()
        nodes.X[:] = mix.to_server(nodes.X, np.ones(N, bool)) if self.has_server else mix(nodes.X)


@pytest.mark.parametrize("has_server", [False, True])
def test_own_strategy_is_warned_about_the_diagonal_only_with_a_server(has_server):
    run = plan_run(Links(latency=PerEdge(DISTANCES + 1e-3)), f"{__name__}.Unclaimed", {"has_server": has_server})
    algorithm = probe(run)[0].algorithm
    told = [*warn_server_links(algorithm), *warn_unused_settings(algorithm, run_rounds(run), {})]
    assert sum("diagonal" in str(text) for text in told) == has_server


def test_header_has_the_speeds_and_the_site_of_the_server():
    links = Links(latency=PerEdge(DISTANCES), uplink=12.5e6, compute=2)
    speeds, server, *_ = list_link_notes(*probe(plan_run(links, "FedAvg", graph="ring", clients=None)))
    assert speeds == "links: latency 125 ms to 500 ms, uplink 100 Mbit/s, compute 2 s"
    assert "at Rome, the most central site" in server


@pytest.mark.slow
def test_subclass_of_the_clock_times_the_exchanges(tmp_path):
    class Toll(gs.network.Clock):
        def exchange(self, W, nbytes, departures=None):
            self.seconds += 3

    class TollLinks(Links):
        def clock(self, nodes, seed):
            return Toll(nodes, seed)

    document = config(trainer={"steps": ROUNDS}, network={"nodes": N, "links": TollLinks(drop=0.3)})
    (run,) = gs.run(document, workflow=tmp_path, on_error="raise").runs
    assert run.last["sim_time"] == 3 * ROUNDS
