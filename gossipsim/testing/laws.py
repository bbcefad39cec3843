"""The laws as functions of an experiment, and :func:`check`, which runs all that apply.

Two longer laws have their own modules: :mod:`~gossipsim.testing.resume_law` and :mod:`~gossipsim.testing.own_loop_law`.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import torch

from gossipsim.data.forms import PerNode
from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing import Mix
from gossipsim.network import Network
from gossipsim.network.spectrum import spectrum
from gossipsim.spec.caller import preserve_process, warn_caller
from gossipsim.testing.first_run import Config, LawBroken, assert_law, execute_first_run, fingerprint, parts_of
from gossipsim.testing.layout_causes import explain_layout
from gossipsim.testing.operations import count_last_clients, find_operations
from gossipsim.testing.own_loop_law import find_loop_obstacle, has_local_epochs, own_loop
from gossipsim.testing.reference_loop import plain_loop
from gossipsim.testing.resume_law import resume
from gossipsim.testing.rounds import states, trajectory
from gossipsim.trainers.algorithm.checks import find_infeasibility
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.trainers.options import get_threads
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import generator
from gossipsim.world import World
from gossipsim.world.gpus import system_allows_forks
from gossipsim.world.processes import single_thread_mode, use_threads

_ONE_NODE: dict[str, Any] = {"network": {"nodes": 1, "topology": "gossipsim.network.complete"}}

_FORKING_LAWS = ("layout", "resume", "traffic", "own loop")


@preserve_process()
def layout(config: Config, processes: Sequence[int] | None = None) -> None:
    """History, steps, snapshots and final parameters are byte-identical for every number of processes.

    If a strategy of your own breaks this law, the error names the likely cause.

    Args:
        processes: The numbers to compare. None: 1, 2 and 4, but at most one process per node.
    """
    processes = processes or _limit_processes(config, (1, 2, 4))
    with tempfile.TemporaryDirectory(prefix="gossipsim-law-") as folder:
        runs = {count: execute_first_run(config, count, Path(folder) / str(count)) for count in processes}
        fingerprints = {count: fingerprint(result) for count, result in runs.items()}
        warned = [text for result in runs.values() for text in result.summary.get("warnings", ())]
    reference = fingerprints[processes[0]]
    for count, files in fingerprints.items():
        for name, value in files.items():
            if value != reference[name]:
                cause = explain_layout(parts_of(config), warned)
                hint = "" if cause is None else f". Likely cause: {cause}"
                raise LawBroken(f"layout: {name} differs between {processes[0]} and {count} processes{hint}")


def _limit_processes(config: Config, processes: Sequence[int]) -> list[int]:
    nodes = parts_of(config).count
    return sorted({min(count, nodes) for count in processes})


@preserve_process()
def degenerate(config: Config, steps: int = 12) -> None:
    """A single node is bitwise identical to a hand-written PyTorch loop."""
    config = _keep_first_client(config)
    overrides = {**_ONE_NODE, "trainer.params.steps": steps}
    if getattr(parts_of(config, overrides).trainer, "engine", None) in ("closed", "fast", "stacked"):
        overrides["trainer.params.engine"] = "auto"  # those are equal only up to rounding
    with tempfile.TemporaryDirectory(prefix="gossipsim-law-") as folder:
        actual = execute_first_run(config, 1, Path(folder), overrides).parameters()[0]
    with single_thread_mode():
        parts = parts_of(config, overrides)
        with use_threads(get_threads(parts.trainer)):
            expected = plain_loop(parts, steps)
    difference = float(np.abs(actual - expected).max())
    remedy = 'if that is intended, set the claim "single_node_update" or "outer"'
    assert_law(
        bool(np.array_equal(actual, expected)),
        f"degenerate: one node differs from a plain loop by {difference}; {remedy}",
    )


def _keep_first_client(value: Any) -> Any:
    """A configuration in which each `per_node(function)` has only its first client, since one node cannot pool them."""
    if isinstance(value, PerNode) and callable(value.data):
        return PerNode(tuple(value.entries(1)))
    if type(value) is dict:
        return {key: _keep_first_client(entry) for key, entry in value.items()}
    return list(map(_keep_first_client, value)) if type(value) is list else value


@preserve_process()
def mean_preservation(config: Config, rounds: int = 20, tolerance: float = 1e-12) -> None:
    """Mixing with a doubly stochastic W preserves the mean of the rows (float64).

    16-bit rows are mixed in float32 and rounded once, because 16-bit weights would not add up to one.
    """
    parts = parts_of(config)
    mix, X = Mix(World(parts.count), parts.network), _draw_random_rows(parts.count)
    if not parts.network.certificate()["doubly_stochastic"]:
        raise ValueError("mean: W is not doubly stochastic, the law does not apply")
    before = X.mean(0)
    for _ in range(rounds):
        X = mix(X)
        mix.round += 1
    drift = float((X.mean(0) - before).abs().max())
    assert_law(drift <= tolerance, f"mean: {rounds} rounds moved the average by {drift:.2e} > {tolerance:.0e}")
    averages: dict[str, Callable[..., torch.Tensor]] = {"mix": mix, "average": mix.average, "mean": mix.world.mean}
    for dtype in (torch.bfloat16, torch.float16):
        X = _draw_random_rows(parts.count, 256).to(dtype)
        for name, average in averages.items():
            is_equal = torch.equal(average(X), average(X.float()).to(dtype))
            assert_law(is_equal, f"mean: the {name} of rows in {dtype} differs from the rounded one in float32")


@preserve_process()
def contraction(config: Config, tolerance: float = 1e-8) -> None:
    """Gossip contracts the distance to consensus by a factor of ||W - J||_2 or less, as `spectrum` predicts.

    The worst direction is found by power iteration with the simulator's own mix, not by an eigensolver.
    """
    parts = parts_of(config)
    W = parts.network.matrix(0)
    predicted = spectrum(W).slem
    mix, X = Mix(World(parts.count), parts.network), _draw_random_rows(parts.count)
    ratio = 0.0
    for _ in range(20_000):
        X = X - X.mean(0)
        X = X / torch.linalg.vector_norm(X, dim=0)
        mixed = mix(X)
        new_ratio = float(torch.linalg.vector_norm(mixed - mixed.mean(0), dim=0).max())
        assert_law(
            new_ratio <= predicted + tolerance, f"contraction: a direction shrank by {new_ratio}, slem is {predicted}"
        )
        if abs(new_ratio - ratio) <= tolerance * 1e-4 and abs(new_ratio - predicted) <= tolerance:
            return
        ratio, X = new_ratio, torch.from_numpy(W.T @ (mixed - mixed.mean(0)).numpy())
    raise LawBroken(f"contraction: measured {ratio}, spectrum predicts {predicted}")


@preserve_process()
def light_cone(config: Config, node: int = 0, rounds: int = 3) -> None:
    """After k exchanges, a change at one node has reached exactly the nodes within k hops."""
    parts = parts_of(config)
    _check_mixing_cone(parts, node, rounds)
    reference = trajectory(parts, rounds)
    for (nodes, mix), expected in zip(states(parts, rounds, change=node), reference, strict=True):
        count = None if mix.averaged else mix.exchanges
        reached = set(np.flatnonzero((nodes.X.numpy() != expected).any(axis=1)).tolist())
        allowed = _find_reachable(parts.network, node, count)
        assert_law(
            reached <= allowed,
            f"light cone: after {count} exchanges node {node} has reached {sorted(reached - allowed)}",
        )
        can_vanish = parts.oracles.is_nonsmooth  # at a vertex, or at zero
        can_vanish |= parts.claims.over == "server" and not parts.claims.full_participation  # or at an idle client
        assert_law(node in reached or can_vanish, f"light cone: a change at node {node} has disappeared")


@preserve_process()
def relabelling(config: Config, rounds: int = 5, tolerance: float = 1e-9) -> None:
    """Permuting the nodes, with their streams and shards, permutes the results (up to rounding, in float64)."""
    parts = parts_of(config, {"trainer.params.dtype": "float64"})
    order = np.random.default_rng(0).permutation(parts.count)
    actual = trajectory(parts, rounds, permutation=order)[-1]
    expected = trajectory(parts, rounds)[-1][order]
    difference = float(np.abs(actual - expected).max())
    assert_law(difference <= tolerance, f"relabelling: rows differ by {difference:.2e} > {tolerance:.0e}")


def streams(seeds: int = 10, nodes: int = 200, purposes: Sequence[str] = ("data", "init", "model")) -> None:
    """Streams are keyed by (seed, node, purpose), and no two keys collide."""
    seen: dict[bytes, tuple[int, int, str]] = {}
    for seed in range(seeds):
        for node in range(nodes):
            for purpose in purposes:
                words = torch.randint(0, 2**62, (2,), generator=generator(seed, node, purpose)).numpy().tobytes()
                key = (seed, node, purpose)
                assert_law(words not in seen, f"streams: {key} and {seen.get(words)} draw the same numbers")
                seen[words] = key


@preserve_process()
def traffic(config: Config, processes: Sequence[int] = (1, 2), rounds: int = 4) -> None:
    """The recorded bytes equal the traffic claimed by the strategy, for every number of processes.

    If the traffic is random (`claims.random_traffic`), it only has to be the same for every number of processes.
    """
    parts = parts_of(config, {"network.average_buffers": False})  # claims cover only the strategy's own messages
    counts = []
    buffer_bytes = 0
    for nodes, mix in states(parts, rounds):
        counts.append(mix.traffic.bytes_sent)
        buffer_bytes = nodes.buffer_bytes
    steady = counts[-1] - counts[-2]
    if not parts.claims.random_traffic:
        _check_claimed_bytes(parts, rounds, steady, buffer_bytes)
    with tempfile.TemporaryDirectory(prefix="gossipsim-law-") as folder:
        recorded = {
            count: execute_first_run(config, count, Path(folder) / str(count)).history[-1]["bytes_sent"]
            for count in processes
        }
    assert_law(len(set(recorded.values())) == 1, f"traffic: recorded bytes depend on the processes: {recorded}")


@preserve_process()
def feasibility(config: Config, rounds: int = 10, tolerance: float = 1e-9) -> None:
    """After every round, every node is in the feasible set (float64). It applies if `claims.keeps_feasible`.

    Without a set, or if the set has neither a projection nor a violation, nothing can be tested.
    """
    parts = parts_of(config, {"trainer.params.dtype": "float64"})
    if not parts.oracles.has_violation:
        return
    for nodes, mix in states(parts, rounds):
        worst = max(map(nodes.oracles.compute_violation, nodes.X))
        assert_law(worst <= tolerance, f"feasibility: after {mix.round} rounds a node violates its set by {worst:.2e}")


def _check_claimed_bytes(parts: Parts, rounds: int, sent: int, buffer_bytes: int) -> None:
    """Checks the bytes of the last of these rounds."""
    claims = parts.claims
    clients = None if is_built_in(parts.strategy) else count_last_clients(parts, rounds)
    if clients is None or claims.over != "server" or claims.messages is not None:
        expected = [_compute_claimed_bytes(parts, rounds - 1, buffer_bytes)]
    else:
        # Claims do not say who takes part, whether the server answers with `numbers` too, or whether buffers travel.
        optimizer = parts.facts.optimizer
        upload, answer = parts.objects.algorithm.count_message_bytes(optimizer, 0)[0]
        row_bytes = sum(shape.numel() for shape in optimizer.shared_shapes) * optimizer.itemsize
        answers = [answer, answer - claims.numbers * optimizer.itemsize, parts.traffic_claims.sends * row_bytes]
        expected = [clients * (upload + size + buffers) for size in answers for buffers in (0, 2 * buffer_bytes)]
    remedy = 'set the claims "sends" (rows per message), "numbers", "messages" or "random_traffic"'
    if clients is not None and claims.over != "server":
        remedy = 'it uses a server, so claim "over": "server"'
    assert_law(sent in expected, f"traffic: a round sends {sent} bytes, the claim is {expected[0]}; {remedy}")


def _compute_claimed_bytes(parts: Parts, round_: int, buffer_bytes: int) -> float:
    """The bytes that all nodes send in a round, according to the strategy's claims."""
    claims = parts.traffic_claims
    sizes = parts.objects.algorithm.count_message_bytes(parts.facts.optimizer, buffer_bytes)
    online, sent = parts.count, parts.network.messages(round_)
    if parts.links is not None and parts.links.loses:
        present = parts.links.present(round_, parts.count, parts.run.seed)
        online = parts.count if present is None else int(present.sum())
        sent = parts.links.deliver(parts.network.matrix(round_), round_, parts.run.seed).messages
    edges = claims.messages_per_exchange(online, sent)
    return float(edges * sum(sizes[round_ % len(sizes)]) / 2)


def _check_mixing_cone(parts: Parts, node: int, exchanges: int) -> None:
    """Checks that mixing alone reaches exactly the nodes within k hops, since W is nonzero on every edge."""
    mix = Mix(World(parts.count), parts.network)
    X = torch.zeros(parts.count, 1, dtype=torch.float64)
    X[node] = 1.0
    for k in range(1, exchanges + 1):
        X = mix(X)
        mix.round += 1
        reached = set(torch.nonzero(X[:, 0]).flatten().tolist())
        expected = _find_reachable(parts.network, node, k)
        assert_law(reached == expected, f"light cone: {k} mixes reach {sorted(reached)}, expected {sorted(expected)}")


def _find_reachable(network: Network, node: int, exchanges: int | None) -> set[int]:
    """The nodes that are reachable in this number of exchanges, on the graphs of those rounds."""
    if exchanges is None:
        return set(range(network.nodes))
    if network.period == 1:
        return set(nx.single_source_shortest_path_length(network.graph(0), node, cutoff=exchanges))
    reached = {node}
    for round_ in range(exchanges):
        graph = network.graph(round_)
        reached |= {v for u in reached for v in graph.neighbors(u)}
    return reached


def _draw_random_rows(nodes: int, columns: int = 4) -> torch.Tensor:
    return torch.randn(nodes, columns, dtype=torch.float64, generator=generator(0, None, "law"))


LAWS: dict[str, Callable[[Config], object]] = {
    "layout": layout,
    "degenerate": degenerate,
    "mean": mean_preservation,
    "contraction": contraction,
    "light cone": light_cone,
    "relabelling": relabelling,
    "resume": resume,
    "traffic": traffic,
    "feasibility": feasibility,
    "own loop": own_loop,
}
"""The laws for experiments, by name."""


@preserve_process()
def check(config: Config) -> None:
    """Checks all laws that apply to an experiment.

    Raises:
        LawBroken: A law does not hold.
    """
    for law in list_laws(config).values():
        law(config)


def list_laws(config: Config) -> dict[str, Callable[[Config], object]]:
    """The laws that apply to an experiment, by name. On macOS, a warning names those that need several processes."""
    parts = parts_of(config)
    network = parts.network.certificate()
    operations = find_operations(parts)
    has_own_update = operations.has_further_oracles or operations.gathers_sparse_rows or _updates_rows_itself(parts)
    has_own_update = has_own_update or operations.takes_epochs or getattr(parts.strategy, "has_proximal_term", False)
    if operations.keeps_server_state and parts.claims.outer is None and parts.claims.single_node_update is None:
        has_own_update = True  # a server's own steps, and corrections toward its model, remain with one node
    if parts.claims.counts_updates:  # a step of the run can then be several steps of the optimizer
        *_, (nodes, _) = states(parts_of(_keep_first_client(config), _ONE_NODE), 1)
        has_own_update = has_own_update or nodes.gradient_evals != 1
    exceptions = {
        "degenerate": getattr(parts.trainer, "privacy", None) is not None or has_own_update or has_local_epochs(parts),
        "relabelling": operations.names_peers,
        "mean": not network["doubly_stochastic"],
        "contraction": network["time_varying"],
        "own loop": find_loop_obstacle(parts) is not None,
        "feasibility": not (parts.oracles.has_violation and parts.claims.keeps_feasible)
        or find_infeasibility(parts.objects.algorithm),
    }
    if not system_allows_forks():
        text = f"these laws need forked processes, and are not checked on macOS: {', '.join(_FORKING_LAWS)}"
        warn_caller([WarningText("platform-limit", text)])
        exceptions |= dict.fromkeys(_FORKING_LAWS, True)
    return {name: law for name, law in LAWS.items() if not exceptions.get(name)}


def _updates_rows_itself(parts: Parts) -> bool:
    """Whether the strategy calls oracles, or never steps the optimizer. One node is then not a plain loop."""
    if parts.claims.oracle is not None:
        return True
    *_, (nodes, _) = states(parts, 2)
    return bool(nodes.oracle_calls.any()) or not nodes.has_applied
