"""The laws as functions of an experiment."""

from __future__ import annotations

import tempfile
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import torch

from gossipsim.data.forms import PerNode
from gossipsim.data.problem import Problem
from gossipsim.engines.selection import is_compiled_by_auto
from gossipsim.experiments.builder.build import Parts
from gossipsim.experiments.builder.preflight import add_implied_settings, add_privacy_mode
from gossipsim.experiments.launch import run
from gossipsim.mixing import Mix
from gossipsim.network import Network
from gossipsim.network.spectrum import spectrum
from gossipsim.nodes import Nodes
from gossipsim.nodes.step_clock import MAX_IDLE_ROUNDS
from gossipsim.results import Run
from gossipsim.results.files import RECORD_FILES, RESULT_FILES, read_json, write_json
from gossipsim.spec.caller import ExperimentWarning, preserve_process, warn_caller
from gossipsim.spec.config import RunSpec, plan
from gossipsim.testing.operations import count_last_clients, explain_layout, find_operations
from gossipsim.testing.reference_loop import decentralized_loop, plain_loop
from gossipsim.testing.rounds import states, trajectory
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm.checks import find_infeasibility
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.trainers.algorithm.rules import CLOSURE, PRIVACY, UNTIL
from gossipsim.trainers.options import get_threads
from gossipsim.utils.named_warnings import WarningText, read_summary_warnings, to_summary_fields
from gossipsim.utils.streams import generator
from gossipsim.world import Transport, World
from gossipsim.world.failure import Failure
from gossipsim.world.gpus import system_allows_forks
from gossipsim.world.launcher import Emit, Ranks, wait_for_ranks
from gossipsim.world.processes import single_thread_mode, use_threads
from gossipsim.world.transport import SingleProcessTransport

_ONE_NODE: dict[str, Any] = {"network": {"nodes": 1, "topology": "gossipsim.network.complete"}}


@preserve_process()
def layout(config: Config, processes: Sequence[int] = (1, 2, 4)) -> None:
    """History, steps, snapshots and final parameters are byte-identical for every number of processes.

    If a strategy of your own breaks this law, the error names the likely cause.
    """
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


# Resume: an interrupted and resumed run writes the same files as an uninterrupted one.
#
# The interruption simulates a kill: nothing is finished, and the last lines of files are incomplete.

COMPARED_FILES = tuple(name for name in RESULT_FILES if name != "timing.jsonl")

Hosting = tuple[int, str]
"""Number of processes and engine of a run."""


@preserve_process()
def resume(config: Config, after: int | None = None, hosted: Sequence[Hosting] | None = None) -> int:
    """A run that is interrupted, and resumed by other processes or another engine, writes identical bytes.

    Args:
        config: The experiment, whose first run is tested.
        after: The local step after which the run is interrupted. Default: half of the steps.
        hosted: Processes and engine of the interrupted part, of the resumed part and of the uninterrupted run. Default:
            one process each, but two for the first part if the strategy is your own. The engine is "auto" for the first
            part and "loop" for the others, unless "auto" selects "closed" or "fast". An experiment that requests one
            of these keeps it throughout.

    Returns:
        The step from which the run resumed; 0 if no round had ended before the interruption.
    """
    run = _plan_first_run(config)
    first, other = _choose_engines(Parts(run))
    # Attributes of the user's strategy that belong to the hosted nodes survive only within a single process.
    processes = 1 if is_built_in(Parts(run).strategy) else min(2, run.network["nodes"])
    until_cut, resumed, uninterrupted = hosted or ((processes, first), (1, other), (1, other))
    with tempfile.TemporaryDirectory(prefix="gossipsim-law-") as folder, single_thread_mode():
        whole_dir, cut_dir = Path(folder) / "whole", Path(folder) / "cut"
        total = max(message.get("step", 0) for message in _Attempt(run, whole_dir).train(*uninterrupted))
        middle = total // 2 if after is None else after
        _Attempt(run, cut_dir, saves=True, until=middle).train(*until_cut)
        assert_law(not (cut_dir / "summary.json").exists(), f"resume: a run of {total} steps ended after {middle}")
        _append_torn_lines(cut_dir)
        messages = _Attempt(run, cut_dir, saves=True).train(*resumed)
        if reasons := [message["cannot_resume"] for message in messages if "cannot_resume" in message]:
            # Training again gives the same bytes, too, so the files below would not show it.
            raise LawBroken(f"resume: the run starts again from step 0: {reasons[0]}")
        if warnings := [message["warning"] for message in messages if _is_about_checkpoint(message)]:
            # The run cannot know whether a callback needs its omitted state. The files below decide instead.
            summary = read_json(cut_dir / "summary.json")
            summary |= to_summary_fields([text for text in read_summary_warnings(summary) if text not in warnings])
            write_json(cut_dir / "summary.json", summary, durable=False)
        for name in COMPARED_FILES:
            expected, actual = (
                (directory / name).read_bytes() if (directory / name).exists() else b""
                for directory in (whole_dir, cut_dir)
            )
            assert_law(actual == expected, f"resume: {name} differs if the run is interrupted after step {middle}")
    return next((int(message["resumed_at"]) for message in messages if "resumed_at" in message), 0)


def _choose_engines(parts: Parts) -> tuple[str, str]:
    """Two engines that must give the same bits. "closed" and "fast" equal the loop only up to rounding."""
    recipe = parts.recipe()
    if recipe.engine in ("closed", "fast"):
        return recipe.engine, recipe.engine
    train, _ = parts.tensors(torch.device(parts.trainer.device), parts.dtype)
    compiled = parts.count > 1 and is_compiled_by_auto(recipe, parts.task, train)
    return "auto", "auto" if compiled else "loop"


def _is_about_checkpoint(message: dict[str, Any]) -> bool:
    return message.get("warning_name") == "incomplete-checkpoint"


class _Interrupted(Exception):
    """Interrupts a run."""


@dataclass(frozen=True)
class _Attempt:
    """Trains in a directory, from the start or from the checkpoint of an interrupted attempt.

    Attributes:
        saves: Whether to write a checkpoint after every round.
        until: The step after which the run is interrupted, or None.
    """

    run: RunSpec
    directory: Path
    saves: bool = False
    until: int | None = None

    def train(self, processes: int, engine: str) -> list[dict[str, Any]]:
        """Runs the attempt, and returns its messages."""
        self.directory.mkdir(exist_ok=True)
        messages: list[dict[str, Any]] = []

        def fit(transport: Transport, emit: Emit, _: object = None) -> None:
            def forward(message: dict[str, Any]) -> None:
                emit(message)
                if self.until is not None and message.get("step", 0) > self.until:
                    raise _Interrupted

            parts = Parts(self.run)
            parts.trainer.checkpoint_every = 1 if self.saves else None
            components = parts.components
            components = replace(components, node_config=replace(components.node_config, engine=engine))
            parts.trainer.fit(components, transport, self.directory, forward)

        if processes == 1:
            with suppress(_Interrupted):
                fit(SingleProcessTransport(), messages.append)
            return messages
        messages, failure = _run_ranks(Ranks(processes, fit))
        expected = failure is None or "_Interrupted" in failure.message
        assert_law(expected, f"resume: the run on {processes} processes failed: {failure}")
        return messages


def _run_ranks(ranks: Ranks) -> tuple[list[dict[str, Any]], Failure | None]:
    """Runs one job, and returns the messages of the ranks and their failure."""
    messages: list[dict[str, Any]] = []
    try:
        ranks.begin(None)
        while ranks.busy:
            wait_for_ranks([ranks], timeout=0.1)
            messages += ranks.poll()
    finally:
        ranks.stop()
    return messages, ranks.failure


def _append_torn_lines(directory: Path) -> None:
    """Appends an incomplete line to every file of records."""
    for path in (directory / name for name in RECORD_FILES):
        if path.exists():
            path.write_bytes(path.read_bytes() + b'{"step": 1')


# The user's loop: a script with `Decentralized` has the bits of the simulator.

MAX_LOOP_NODES = 16
"""The law needs one process per node."""


@preserve_process()
def own_loop(config: Config, steps: int = 12) -> None:
    """A script with :class:`~gossipsim.Decentralized`, on one gloo process per node, matches the simulator bitwise.

    A script does not shorten its last round, so `steps` is rounded up to the end of a round. Buffers stay local.
    If all nodes take every step, the test also saves and resumes the script in the middle of the run.

    Raises:
        ValueError: The experiment has a setting that only the simulator has.
    """
    overrides: dict[str, Any] = {
        "trainer.params.engine": "loop",
        "trainer.params.eval_every": None,
        "network.average_buffers": False,
    }
    if (obstacle := _find_loop_obstacle(parts_of(config))) is not None:
        raise ValueError(f"own loop: the law does not apply to {obstacle}")
    overrides["trainer.params.steps"] = _find_whole_rounds(config, overrides, steps)
    parts = parts_of(config, overrides)
    with tempfile.TemporaryDirectory(prefix="gossipsim-law-") as folder:
        expected = execute_first_run(config, 1, Path(folder), overrides)
        rows, last = expected.parameters(), expected.history[-1]
    uses_closure = CLOSURE in parts.facts.settings or last["gradient_evals"] > last["step"] * parts.count
    uses_closure = uses_closure or "function_evals" in last

    def train(transport: Transport, emit: Emit, _: object) -> None:
        with warnings.catch_warnings(action="ignore", category=ExperimentWarning):
            row = decentralized_loop(parts, transport.rank, last["step"], uses_closure=bool(uses_closure)).numpy()
        if not np.array_equal(row, rows[transport.rank], equal_nan=True):
            emit({"node": transport.rank, "difference": repr(float(np.abs(row - rows[transport.rank]).max()))})

    with single_thread_mode():
        differences, failure = _run_ranks(Ranks(parts.count, train, shares_memory=False))
    assert_law(failure is None, f"own loop: the script failed: {failure and failure.traceback}")
    for entry in differences:
        raise LawBroken(f"own loop: node {entry['node']} differs from the simulator by {entry['difference']}")


def _find_whole_rounds(config: Config, overrides: Mapping[str, Any], steps: int) -> int:
    """A length of at least `steps` at which a round ends. A formula of `rounds` can move that end with the length."""
    while True:
        parts = parts_of(config, {**overrides, "trainer.params.steps": steps})
        ends = (nodes.step for nodes, _ in states(parts, steps * MAX_IDLE_ROUNDS))
        end = next(step for step in ends if step >= steps)
        if end == steps:
            return steps
        steps = end


def _find_loop_obstacle(parts: Parts) -> str | None:
    """A setting of the run that a script does not have, or computes differently; None without one."""
    config, trainer = parts.config, parts.trainer
    obstacles = {
        "another trainer": not isinstance(trainer, SupervisedTrainer) or config.device != "cpu",
        f"more than {MAX_LOOP_NODES} nodes": parts.count > MAX_LOOP_NODES,
        "several threads": (get_threads(trainer) or 1) > 1,
        "simulated links or attacks": parts.links is not None or parts.byzantine is not None,
        "a task with a set or a regularizer": parts.oracles.belong_to_task,
        "local epochs": _has_local_epochs(parts),
        "steps that count the updates of a server": parts.claims.counts_updates,
        "gradients on whole shards": parts.claims.sarah is not None,
        "a strategy whose rule depends on the batch size": getattr(parts.strategy, "stochastic", False) is None,
        "clip_grad_norm, which clips the strategy's direction": "clip_grad_norm" in parts.run.optimizer,
        "independent initial weights": config.init != "same",
        "mixed optimizer state or a final merge": config.mixes_state or config.merge,
        "privacy or a task's gradient noise": PRIVACY in parts.facts.settings or Problem(parts.task).gradient_noise,
        "settings that depend on evaluations": parts.watched
        or UNTIL in parts.facts.settings
        or getattr(trainer, "callbacks", ()),
    }
    if obstacle := next((name for name, applies in obstacles.items() if applies), None):
        return obstacle
    operations = find_operations(parts)
    if operations.takes_epochs:
        return "local epochs"
    if operations.needs_more_than_batches:
        return "oracles on shards or validation data, or Hessians"
    if not is_built_in(parts.strategy) and _changes_rows_after_closing_gradient(parts):
        return "rounds that change the rows after a gradient of the next batch, which a script's last round lacks"
    return None


def _changes_rows_after_closing_gradient(parts: Parts) -> bool:
    """Whether a round takes a gradient after its last step, and then changes the rows."""
    rows_by_step: dict[int, torch.Tensor] = {}
    last_step = 0
    for nodes, _ in states(parts, 3):
        rows = rows_by_step.get(nodes.step)
        if nodes.step > last_step and rows is not None and not rows.equal(nodes.X.nan_to_num()):
            return True
        last_step = nodes.step
        nodes.between_steps = partial(_save_rows, nodes, rows_by_step)
    return False


def _save_rows(nodes: Nodes, rows_by_step: dict[int, torch.Tensor]) -> None:
    rows_by_step[nodes.step] = nodes.X.nan_to_num()


# All laws together.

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

_FORKING_LAWS = ("layout", "resume", "traffic", "own loop")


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
        "degenerate": getattr(parts.trainer, "privacy", None) is not None or has_own_update or _has_local_epochs(parts),
        "relabelling": operations.names_peers,
        "mean": not network["doubly_stochastic"],
        "contraction": network["time_varying"],
        "own loop": _find_loop_obstacle(parts) is not None,
        "feasibility": not (parts.oracles.has_violation and parts.claims.keeps_feasible)
        or find_infeasibility(parts.objects.algorithm),
    }
    if not system_allows_forks():
        text = f"these laws need forked processes, and are not checked on macOS: {', '.join(_FORKING_LAWS)}"
        warn_caller([WarningText("platform-limit", text)])
        exceptions |= dict.fromkeys(_FORKING_LAWS, True)
    return {name: law for name, law in LAWS.items() if not exceptions.get(name)}


def _has_local_epochs(parts: Parts) -> bool:
    """Whether a step of the run is a whole round of optimizer steps."""
    return getattr(parts.strategy, "local_epochs", None) is not None


def _updates_rows_itself(parts: Parts) -> bool:
    """Whether the strategy calls oracles, or never steps the optimizer. One node is then not a plain loop."""
    if parts.claims.oracle is not None:
        return True
    *_, (nodes, _) = states(parts, 2)
    return bool(nodes.oracle_calls.any()) or not nodes.has_applied


# The subject of the laws: the first run of an experiment.

Config = str | Path | Mapping[str, Any]


class LawBroken(AssertionError):
    """A law does not hold for the experiment."""


def assert_law(condition: bool, message: str) -> None:
    if not condition:
        raise LawBroken(message)


def fingerprint(result: Run) -> dict[str, Any]:
    """The bytes of the records and the hash of the parameters, which must not depend on the number of processes."""
    paths = {name: result.directory / name for name in ("history.jsonl", "steps.jsonl", "nodes.jsonl")}
    files = {name: path.read_bytes() if path.exists() else b"" for name, path in paths.items()}
    return files | {"params_sha256": result.summary["params_sha256"]}


def execute_first_run(
    config: Config, processes: int, workflow: Path, overrides: Mapping[str, Any] | None = None
) -> Run:
    first = _plan_first_run(config, overrides)
    cell = first.cell if processes <= first.network["nodes"] else {}  # otherwise choose a run that can use this many
    selection = {**(overrides or {}), **cell, "seeds": [first.seed]}
    if privacy := first.trainer["params"].get("privacy"):
        selection["trainer.params.privacy"] = privacy
    with warnings.catch_warnings(action="ignore", category=ExperimentWarning):  # the laws choose unusual settings
        result = run(config, processes=processes, overrides=selection, workflow=workflow).runs[0]
    assert_law(
        result.status in ("complete", "diverged"),
        f"the run on {processes} processes {result.status}: {result.error}",
    )
    return result


def parts_of(config: Config, overrides: Mapping[str, Any] | None = None) -> Parts:
    return Parts(add_implied_settings(_plan_first_run(config, overrides)))


def _plan_first_run(config: Config, overrides: Mapping[str, Any] | None = None) -> RunSpec:
    """The run that a law tests. Laws compare bits, so the noise of `privacy` comes from the seed."""
    return add_privacy_mode(plan(config, overrides=overrides or {}).runs[0], seeded=True)
