"""The costs, errors and warnings of an algorithm. Each warning is tried next to cases that just avoid it."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from gossipsim.optim import FrankWolfe, ProjectedSGD, ProximalSGD
from gossipsim.optim.constraints import Linf
from gossipsim.optim.regularizers import L1
from gossipsim.optim.step_sizes import ShortStep
from gossipsim.spec.config import ConfigError
from gossipsim.strategies import Claims
from gossipsim.trainers.algorithm import checks, rules
from gossipsim.trainers.algorithm.building import seeded_build, substitute_rounds
from gossipsim.trainers.algorithm.optimizers import inspect_optimizer
from tests.nodes.small import MOMENTUM, SGD, Point, make_algorithm, part


class OwnOracle(torch.optim.SGD):
    lmo_based = True


def inspect(optimizer=SGD, **task):
    model = Point()
    return inspect_optimizer(optimizer(model.parameters()), model, SimpleNamespace(**task))


def attack(name, nodes=(0,), on=None, **params):
    return {"byzantine": {"nodes": list(nodes), "attack": part(f"network.{name}", **params), "on": on}}


def list_warnings(algorithm, optimizer, *written):
    settings = rules.list_network_settings(algorithm) | rules.list_optimizer_settings(optimizer) | set(written)
    unused = rules.warn_without_effect(algorithm, optimizer, settings, has_other_strategies=False)
    return [*checks.warn_algorithm(algorithm, optimizer, settings), *unused]


def assert_messages(issues, *expected):
    texts = list(map(str, issues))
    assert len(texts) == len(expected), texts
    for text, fragment in zip(texts, expected, strict=True):
        assert fragment in text


FRANK_WOLFE = partial(FrankWolfe, constraint=Linf(1.0))
AWAY = partial(FRANK_WOLFE, variant="away", step_size=ShortStep(1.0))
PROJECTED = partial(ProjectedSGD, constraint=Linf(1.0), lr=0.5)
PROXIMAL = partial(ProximalSGD, regularizer=L1(1.0), lr=0.5)
TOP_K = {"compression": part("compression.TopK", k=1)}
ALONE = {"nodes": 1, "topology": part("network.complete")}
PATH = {"topology": {"class": "networkx.path_graph", "params": {}}}
GOSSIP = "LocalThenGossip"


@pytest.mark.parametrize(
    ("strategy", "settings", "optimizer", "expected"),
    [
        (GOSSIP, {}, SGD, []),
        (GOSSIP, TOP_K, MOMENTUM, []),
        (GOSSIP, {}, lambda parameters: SGD([next(parameters)]), ["does not train head"]),
        (GOSSIP, {}, FRANK_WOLFE, ["wrong point"]),
        (GOSSIP, ALONE | TOP_K, AWAY, []),
        (GOSSIP, {}, PROJECTED, []),
        (GOSSIP, TOP_K, PROJECTED, ["not convex combinations"]),
        (GOSSIP, attack("SignFlip"), PROJECTED, ["arbitrary points"]),
        (GOSSIP, attack("LabelFlip"), PROJECTED, []),
        ("NIDS", attack("SignFlip") | TOP_K, PROJECTED, []),
        ("NIDS", {}, MOMENTUM, ["momentum has no effect"]),
        ("EXTRA", {}, PROXIMAL, ["stalls"]),
        ("EXTRA", {}, PROJECTED, ["does not keep the iterates", "stalls"]),
        ("EXTRA", ALONE, PROJECTED, []),
        ("EXTRA", {}, SGD, []),
        ("DeFW", {}, FRANK_WOLFE, []),
        ("DeFW", {}, SGD, ["only with the optimizer FrankWolfe"]),
        ("DeMuon", {}, FRANK_WOLFE, ["only with the optimizer Muon"]),
        ("DeFW", {}, OwnOracle, ["OwnOracle is unknown"]),
        ("DeFW", {}, AWAY, ['variant="away" has no effect']),
        ("AllReduce", {}, AWAY, []),
        ("AllReduce", {"params": {"collective": "ring"}} | TOP_K, PROJECTED, ["cannot be added"]),
        ("FedAvg", {"params": {"error_feedback": True}}, SGD, ["set network.compression"]),
        ("FedAvg", {"params": {"error_feedback": True}} | TOP_K, SGD, []),
        ("FedAvg", attack("SignFlip"), SGD, []),
        ("FedAvg", attack("SignFlip") | TOP_K, SGD, []),
        ("FedAvg", attack("SignFlip", on="model") | TOP_K, SGD, []),
        ("FedAvg", attack("Dissensus", (0, 1)) | TOP_K, SGD, []),
        ("FedAvg", attack("ALittleIsEnough", (0, 1)), SGD, ["more clients"]),
        ("AllReduce", attack("ALittleIsEnough"), SGD, []),
        (GOSSIP, attack("LabelFlip", on="model"), SGD, ["forges nothing"]),
        (GOSSIP, attack("ALittleIsEnough"), SGD, ["no effect: z is 0 for 1 forged rows of 3"]),
        (GOSSIP, attack("ALittleIsEnough", z=1.5), SGD, []),
        (GOSSIP, attack("Dissensus", (1,)) | PATH | {"nodes": 4}, SGD, ["on 50% of its receivers"]),
        ("ADPSGD", attack("Dissensus"), SGD, ["not average in pairs"]),
        ("RobustGossip", attack("SignFlip"), SGD, []),
        (
            "RobustGossip",
            attack("SignFlip", (0, 2)) | {"nodes": 6},
            SGD,
            ["1 Byzantine rows of 3, but a node can receive 2"],
        ),
        ("RobustGossip", PATH, SGD, ["at least 3 rows, but a node combines only 2"]),
    ],
)
def test_warnings(strategy, settings, optimizer, expected):
    algorithm = make_algorithm(strategy, **settings)
    assert_messages(list_warnings(algorithm, inspect(optimizer)), *expected)


@pytest.mark.parametrize(
    ("strategy", "expected"), [(GOSSIP, []), ("FedAvg", ["over the graph"]), ("ADPSGD", ["zeros"])]
)
def test_given_weights_must_be_read(strategy, expected):
    assert_messages(list_warnings(make_algorithm(strategy), inspect(), rules.WEIGHTS), *expected)


def test_regularizer_of_the_task_needs_a_value():
    without_value = inspect(proximal=SimpleNamespace(prox=lambda x, step: x))
    assert_messages(checks.warn_constraints(make_algorithm("NIDS"), without_value), "no method value")


@pytest.mark.parametrize(("bound", "expected"), [(-1 / 3, []), (-0.3, ["lambda_min of W is -0.3333"])])
def test_smallest_eigenvalue_may_equal_the_bound(bound, expected):
    algorithm = replace(make_algorithm(nodes=4), claims=Claims(lambda_min=bound))
    assert_messages(list_warnings(algorithm, inspect()), *expected)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"steps": 10}, []),
        ({"steps": None}, []),
        (ALONE, []),
        ({"steps": 4}, ["outlasts the 4 steps"]),
        ({"steps": 12}, []),
        ({"strategy": "Scaffnew", "params": {"probability": 1e-6}}, ["outlasts the 12 steps"]),
    ],
)
def test_run_that_is_shorter_than_a_round_is_reported(settings, expected):
    assert_messages(checks.warn_no_exchange(make_algorithm(**{"params": {"local_steps": 5}} | settings)), *expected)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (attack("SignFlip", (3,)), "distinct IDs"),
        (attack("SignFlip", (1, 1)), "distinct IDs"),
        (attack("SignFlip", (0, 1, 2)), "must be honest"),
        ({"topology": {"class": "networkx.empty_graph", "params": {}}}, "use the strategy LocalOnly"),
        (PATH | {"weights": part("network.Uniform")}, "give it claims"),
        (
            {"strategy": "CHOCO", "params": {"compressor": TOP_K["compression"], "gamma": lambda t: 0.1 + t / 10}},
            "gamma",
        ),
    ],
)
def test_invalid_algorithm_is_refused(settings, message):
    with pytest.raises(ConfigError, match=message):
        checks.check_algorithm(make_algorithm(**settings), inspect())


@pytest.mark.parametrize("speed", ["latency", "bandwidth", "uplink", "downlink", "server_bandwidth"])
def test_timed_messages_need_the_time_of_a_step(speed):
    links = part("network.Links", **{speed: 1.0})
    with pytest.raises(ConfigError, match="simulated time needs `compute`"):
        checks.check_algorithm(make_algorithm(links=links), inspect())
    checks.check_algorithm(make_algorithm(links=part("network.Links", compute=0, **{speed: 1.0})), inspect())
    checks.check_algorithm(make_algorithm(links=links, nodes=1), inspect())
    checks.check_algorithm(make_algorithm("LocalOnly", links=links), inspect())


@pytest.mark.parametrize(
    ("network", "names"),
    [
        ({"links": part("network.Links", latency=1.0)} | attack("SignFlip", ()), ""),
        ({"links": part("network.Links", absences=[{"nodes": [1], "leave": 0}])}, "LOSSY_LINKS LATE_NODES"),
        ({"links": part("network.Links", absences=[{"nodes": [1], "leave": 1}])}, "LOSSY_LINKS"),
        (attack("SignFlip") | TOP_K, "ATTACKS FORGED_MESSAGES COMPRESSION"),
        (attack("LabelFlip"), "ATTACKS LABEL_FLIP"),
    ],
)
def test_network_settings_are_listed(network, names):
    expected = {getattr(rules, name) for name in names.split()}
    assert rules.list_network_settings(make_algorithm(**network)) - {rules.NO_COMPRESSION} == expected


@pytest.mark.parametrize(
    ("settings", "optimizer", "expected"),
    [
        ({}, SGD, ["SGD re-evaluates"]),
        ({}, SGD, ["without a closure"]),
        ({}, FRANK_WOLFE, ["ShortStep"]),
        (ALONE, SGD, []),
        (ALONE | {"params": {"sarah": 2}}, SGD, ["re-evaluates"]),
    ],
)
def test_gradient_tracking_supports_a_closure_only_alone(settings, optimizer, expected):
    algorithm = make_algorithm("GradientTracking", **settings)
    issues = rules.find_refusals(algorithm, inspect(optimizer), {rules.CLOSURE})
    assert_messages(issues, *expected)


@pytest.mark.parametrize(
    ("strategy", "params", "per_round"),
    [
        (GOSSIP, {}, 4 * 24),
        ("FedAvg", {}, 6 * 32),  # with the buffers
        ("StreamingDiLoCo", {"fragments": 2, "local_steps": 2}, 6 * 16),
    ],
)
def test_bytes_per_round(strategy, params, per_round):
    algorithm = make_algorithm(strategy, params, **PATH)
    optimizer = replace(inspect(), statistics={"mean": 8})
    costs = algorithm.compute_costs(optimizer)
    assert (costs["bytes_per_round"], costs["row_bytes"]) == (per_round, 72)


def test_algorithm_describes_its_graph():
    assert make_algorithm(**PATH).describe_network()["graph"]["edges"] == [[0, 1], [1, 2]]
    assert make_algorithm("LocalOnly").is_isolated
    assert make_algorithm(topology={"class": "networkx.empty_graph", "params": {}}).is_isolated
    assert not make_algorithm("LocalOnly", **ALONE).is_isolated
    assert not make_algorithm("FedAvg").is_isolated
    assert not make_algorithm("FedAvg").uses_graph
    assert not make_algorithm(**ALONE).uses_graph


def test_rounds_in_a_formula_are_solved_for():
    strategy = part("strategies.LocalThenGossip", local_steps="=rounds+0*round")
    solved, _ = substitute_rounds(strategy, PATH | {"nodes": 3}, {}, 0, 49)
    assert make_algorithm(params=solved["params"], steps=49).rounds == 7


def test_own_part_is_built_with_seeded_generators():
    def draw(seed):
        with seeded_build("strategy", seed, {"class": "mine.Own", "params": {}}):
            return torch.rand(())

    assert draw(0) == draw(0) != draw(1)
