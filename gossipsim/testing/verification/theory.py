"""Compares strategies and graphs with theory: measured rates, limits and biases with the predicted ones.

The runs have four nodes with quadratics, full gradients and float64, on a ring (or a path, if the strategy needs a
tree). Predictions come from closed forms and from the strategy's `Claims`, independently of the code that is checked.
"""

from __future__ import annotations

import json
import math
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from rich.console import Console

from gossipsim import strategies, testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing import Mix
from gossipsim.network import BaseGraph, Network, OnePeerExponential, Own, Weights, hypercube, path, ring, star, torus
from gossipsim.spec.build import normalize_spec
from gossipsim.spec.config import plan
from gossipsim.spec.config.names import format_spec
from gossipsim.strategies import Claims, convergence_rate, stability_limit
from gossipsim.utils.limits import count_cores
from gossipsim.utils.streams import generator
from gossipsim.world import World
from gossipsim.world.forks import create_process
from gossipsim.world.gpus import can_fork
from gossipsim.world.processes import single_thread_mode

Spec = str | Mapping[str, Any]
Array = NDArray[np.float64]
NODES, ROUNDS = 4, 120

_FRANK_WOLFE = {
    "class": "gossipsim.optim.FrankWolfe",
    "params": {"constraint": {"class": "gossipsim.optim.constraints.Linf", "params": {"radius": 5.0}}},
}

_PROJECTED_SGD = {
    "class": "gossipsim.optim.ProjectedSGD",
    "params": {"constraint": {"class": "gossipsim.optim.constraints.L1", "params": {"radius": 1.0}}, "lr": 0.3},
}

_CORNERED_TASK = {"centers": [[0.0, 1.0]] * (NODES - 1) + [[1.5 * NODES, 1.0]]}
"""The mean of the minimizers is (1.5, 1), so the optimum in the unit L1 ball is (0.75, 0.25)."""

_HETEROGENEOUS_TASK = {"dim": 3, "condition": 2.0}
"""Nodes whose functions differ in curvature and minimizer."""

_MUON = {"class": "gossipsim.optim.Muon", "params": {"lr": 0.05, "momentum": 0.0, "nesterov": False}}

_OUTLIER_TASK = {"centers": [0.0] * (NODES - 1) + [float(NODES)]}
"""The minimizer is 0 for all nodes but one, and their mean is 1."""

_MARKS = {True: "[green]PASS[/green]", False: "[red]FAIL[/red]", None: "    "}
_COLUMN_WIDTHS = (36, 44, 20)


@dataclass(frozen=True)
class Outcome:
    """A gate with the predicted and the measured value. `passed` is None if there is no prediction."""

    passed: bool | None
    gate: str
    wanted: str
    found: str


def check_theory(console: Console, strategies: Sequence[Spec], *, shared: bool, with_laws: bool) -> bool:
    """Compares strategies with theory and prints a line per gate. Returns whether all gates passed.

    Raises:
        ConfigError: if a strategy cannot be built.
    """
    started, outcomes = time.perf_counter(), list[Outcome]()
    subjects = [build_subject(spec) for spec in strategies]
    _print_line(console, "    ", "strategy", "gate", "wanted", "found")
    if shared:
        outcomes += _print_outcomes(console, "(pure gossip)", check_networks())
    if with_laws or not can_fork():
        for subject in subjects:
            name = format_spec(normalize_spec(subject.spec))
            outcomes += _print_outcomes(console, name, check_strategy(subject))
            if with_laws:
                outcomes += _print_outcomes(console, name, check_laws(subject))
    else:
        outcomes += _print_in_parallel(console, strategies)
    if shared:  # last, as a process should not fork after a backward pass
        outcomes += _print_outcomes(console, "(oracles)", check_oracles())
    judged = [outcome for outcome in outcomes if outcome.passed is not None]
    failed = sum(not outcome.passed for outcome in judged)
    seconds = time.perf_counter() - started
    console.print(f"{len(judged) - failed} of {len(judged)} gates passed in {seconds:.0f} s", highlight=False)
    return not failed


def _print_in_parallel(console: Console, strategies: Sequence[Spec]) -> list[Outcome]:
    """Measures on all cores, in forked processes, so that torch is not imported again."""
    printed: list[Outcome] = []
    workers = min(count_cores(), len(strategies))
    pipes = [Pipe(duplex=False) for _ in range(workers)]
    processes = [
        create_process(partial(_send_outcomes, strategies[k::workers], child_end), daemon=True)
        for k, (_, child_end) in enumerate(pipes)
    ]
    with ExitStack() as stack:
        for process in processes:
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)  # it has sent everything, unless this process was interrupted
        for _, child_end in pipes:
            child_end.close()
        for index, spec in enumerate(strategies):
            outcomes = [Outcome(**fields) for fields in json.loads(pipes[index % workers][0].recv_bytes())]
            printed += _print_outcomes(console, format_spec(normalize_spec(spec)), outcomes)
    return printed


def _send_outcomes(strategies: Sequence[Spec], pipe: Connection[Any, Any]) -> None:
    """The outcomes of each strategy, as JSON."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the parent too, which ends this process
    for spec in strategies:
        pipe.send_bytes(json.dumps([asdict(outcome) for outcome in check_strategy(build_subject(spec))]).encode())


def _print_outcomes(console: Console, name: str, outcomes: Iterable[Outcome]) -> list[Outcome]:
    printed = []
    for outcome in outcomes:
        _print_line(console, _MARKS[outcome.passed], name, outcome.gate, outcome.wanted, outcome.found)
        printed.append(outcome)
    return printed


def _print_line(console: Console, mark: str, *cells: str) -> None:
    *padded, last_cell = cells
    text = " ".join(f"{cell:<{width}}" for cell, width in zip(padded, _COLUMN_WIDTHS, strict=True))
    console.print(mark, end=" ", highlight=False)
    console.print(f"{text} {last_cell}", markup=False, highlight=False, soft_wrap=True)


def parse_strategy(text: str) -> Spec:
    """The spec of a strategy given as a class path, the name of a built-in one, or JSON.

    >>> parse_strategy("GradientTracking")
    'gossipsim.strategies.GradientTracking'

    Raises:
        ValueError: for JSON that is neither a string nor an object with a class.
    """
    try:
        spec = json.loads(text) if text.lstrip().startswith("{") else text
    except json.JSONDecodeError as error:
        raise ValueError(f"--strategy: {text}: invalid JSON: {error}") from error
    path = spec["class"] if isinstance(spec, dict) and "class" in spec else spec
    if not isinstance(path, str):
        raise ValueError(f'--strategy: {text}: expected a class path, or {{"class": ..., "params": {{...}}}}')
    full = path if "." in path else f"gossipsim.strategies.{path}"
    return {**spec, "class": full} if isinstance(spec, dict) else full


def list_builtin_strategies() -> list[Spec]:
    """All built-in strategies, with the parameters in `strategies.json` or else their defaults."""
    settings = json.loads((Path(__file__).parent / "strategies.json").read_text("utf-8"))
    parts = {name: getattr(strategies, name) for name in strategies.__all__ if name != "Strategy"}
    names = [name for name, part in parts.items() if hasattr(part, "round")]
    specs: list[Spec] = []
    for name in names:
        path = f"gossipsim.strategies.{name}"
        specs += [{"class": path, "params": params} if params else path for params in settings.get(name, [{}])]
    return specs


@dataclass(frozen=True)
class Subject:
    """A strategy, with a graph that it supports."""

    spec: Spec
    topology: str
    claims: Claims


def build_subject(spec: Spec) -> Subject:
    """Builds a strategy and chooses its graph.

    Raises:
        ConfigError: if it cannot be built.
    """
    on_ring = Subject(spec, "gossipsim.network.ring", Claims())
    claims = _build_parts(on_ring).claims
    topology = "gossipsim.network.path" if "tree" in claims.needs else on_ring.topology
    return Subject(spec, topology, claims)


def check_networks() -> Iterator[Outcome]:
    """Compares the contraction of pure gossip with closed forms, and checks that finite-time graphs reach consensus."""
    n = 16
    closed_forms: list[tuple[str, object, float]] = [
        ("ring", ring(n), 1 / 3 + 2 / 3 * math.cos(2 * math.pi / n)),
        ("path", path(n), 1 / 3 + 2 / 3 * math.cos(math.pi / n)),
        ("star", star(n), 1 - 1 / n),
        ("torus", torus(n), (3 + 2 * math.cos(2 * math.pi / 4)) / 5),
        ("hypercube", hypercube(n), 1 - 2 / 5),
    ]
    for name, graph, predicted in closed_forms:
        measured = _measure_contraction(Network(n, graph))
        yield Outcome(
            abs(measured - predicted) < 1e-6, f"contraction: {name}({n})", f"{predicted:.6f}", f"{measured:.6f}"
        )
    exact: list[tuple[str, int, object, Weights | None, int]] = [
        ("one-peer exponential", 16, OnePeerExponential(16), None, 4),
        ("Base-3 graph", 25, BaseGraph(25, k=2), Own(), 6),
    ]
    for name, n, topology, weights, rounds in exact:
        residual = _measure_residual(Network(n, topology, weights), rounds)
        expectation = f"0 after {rounds} rounds"
        yield Outcome(residual < 1e-14, f"exact consensus: {name}({n})", expectation, f"{residual:.1e}")


def check_oracles() -> Iterator[Outcome]:
    """Muon on the complete graph, for (x - c_i)^2/2 with c = 0, 0, 0, 4: converges to the median 0, or with gradient
    tracking to the mean 1.
    """
    for name, predicted in (("LocalThenGossip", 0.0), ("GradientTracking", 1.0)):
        subject = Subject(f"gossipsim.strategies.{name}", "gossipsim.network.complete", Claims())
        parts = _build_parts(subject, _OUTLIER_TASK, init=1.5, optimizer=_MUON, model="Matrix")
        measured = float(np.mean(testing.rounds.trajectory(parts, ROUNDS)[-10:]))
        gate = f"Muon with {name}, complete graph"
        yield Outcome(abs(measured - predicted) <= 0.1, gate, f"{predicted:g} +- 0.1", f"{measured:.3f}")


def check_strategy(subject: Subject) -> Iterator[Outcome]:
    """Checks the `Claims` of a strategy."""
    gradient_gates = (_check_rate, _check_stability, _check_bias)
    gates = {
        None: (*gradient_gates, _check_oracle_bias),
        "gradient": gradient_gates,
        "prox": (*gradient_gates, _check_projected_bias),
        "lmo": (_check_oracle_bias,),
    }
    config = _build_config(subject, _HETEROGENEOUS_TASK, steps=12)
    if subject.claims.oracle is None and "degenerate" in testing.list_laws(config):
        yield _check_law("one node is a plain PyTorch loop", partial(testing.degenerate, config))
    for gate in gates[subject.claims.oracle]:
        yield from gate(subject)


def check_laws(subject: Subject) -> Iterator[Outcome]:
    """Checks the laws of the simulator for a strategy."""
    config = _build_config(subject, _HETEROGENEOUS_TASK, steps=12, batch_size=2)
    for name, law in testing.list_laws(config).items():
        if name in ("mean", "contraction", "degenerate"):  # properties of the network, or covered by a gate above
            continue
        yield _check_law(name, partial(law, config))


def _check_law(name: str, law: Callable[[], object]) -> Outcome:
    try:
        law()
    except testing.LawBroken as broken:
        return Outcome(False, f"law: {name}", "holds", str(broken).removeprefix(f"{name}: "))
    return Outcome(True, f"law: {name}", "holds", "holds")


def _check_rate(subject: Subject) -> Iterator[Outcome]:
    """Rate of convergence if all f_i are equal: each eigenspace of W follows the characteristic polynomial."""
    a = 0.3
    rows = _simulate_errors(subject, a)
    measured = _estimate_rate(rows)
    if subject.claims.characteristic is None:
        yield Outcome(measured < 1, f"converges, eta h = {a}", "rate < 1", f"{measured:.4f}")
        return
    eigenvalues, vectors = _compute_eigenpairs(subject)
    predicted = convergence_rate(subject.claims.characteristic, eigenvalues, a)
    yield Outcome(
        abs(measured - predicted) < 0.03, f"rate per round, eta h = {a}", f"{predicted:.4f}", f"{measured:.4f}"
    )
    if subject.claims.over != "graph":
        return
    residual = 0.0
    for w, v in zip(eigenvalues, vectors.T, strict=True):
        signal = np.einsum("n,tnd->t", v, rows[:30])
        errors = np.convolve(signal, subject.claims.characteristic(w, a), mode="valid")
        residual = max(residual, float(np.abs(errors).max()))
    yield Outcome(residual < 1e-12, "its recursion in every eigenspace of W", "error <= 1e-12", f"{residual:.1e}")


def _check_stability(subject: Subject) -> Iterator[Outcome]:
    """The largest stable step size: the error decreases just below it, and increases just above."""
    if subject.claims.characteristic is None:
        return
    limit = stability_limit(subject.claims.characteristic, _compute_eigenpairs(subject)[0])
    for factor, side in ((0.9, "<"), (1.1, ">")):
        rate = _estimate_rate(_simulate_errors(subject, factor * limit))
        passed = rate < 1 if side == "<" else rate > 1
        yield Outcome(passed, f"{factor} of its limit eta h = {limit:.4f}", f"rate {side} 1", f"{rate:.4f}")


def _check_bias(subject: Subject) -> Iterator[Outcome]:
    """Distance from the optimum if the nodes' functions and curvatures differ."""
    parts = _build_parts(subject, _HETEROGENEOUS_TASK, lr=0.18)
    optimum = parts.optimum()
    assert optimum is not None
    assert optimum.x is not None
    distance = float(np.abs(testing.rounds.trajectory(parts, 5 * ROUNDS // 2)[-1] - optimum.x.numpy()).max())
    yield _evaluate_distance("distance from the optimum, SGD", subject.claims.exact, distance, exact=1e-8, biased=1e-3)


def _check_oracle_bias(subject: Subject) -> Iterator[Outcome]:
    """Distance of Frank-Wolfe from the mean 1, for (x - c_i)^2/2 with c = 0, 0, 0, 4, whose median is 0."""
    gate = "distance from the mean, Frank-Wolfe"
    parts = _build_parts(subject, _OUTLIER_TASK, optimizer=_FRANK_WOLFE)
    rounds = 4 * ROUNDS if subject.claims.oracle == "lmo" else ROUNDS  # penalty methods converge like 1/sqrt(t)
    try:
        rows = testing.rounds.trajectory(parts, rounds)[-1]
    except ValueError as error:
        yield Outcome(None, gate, "-", f"not possible: {error}"[:60])
        return
    distance = abs(float(rows.mean()) - 1)
    yield _evaluate_distance(gate, subject.claims.exact_lmo, distance, exact=0.1, biased=0.5)


def _check_projected_bias(subject: Subject) -> Iterator[Outcome]:
    """Distance from the optimum on the boundary of a set, if the nodes' minimizers differ."""
    rows = testing.rounds.trajectory(_build_parts(subject, _CORNERED_TASK, optimizer=_PROJECTED_SGD), 2 * ROUNDS)[-1]
    distance = float(np.abs(rows - [0.75, 0.25]).max())
    gate = "distance from the optimum in an L1 ball"
    yield _evaluate_distance(gate, subject.claims.exact_prox, distance, exact=1e-8, biased=1e-3)


def _evaluate_distance(gate: str, claim: bool | None, distance: float, *, exact: float, biased: float) -> Outcome:
    if claim is None:
        return Outcome(None, gate, "no claim", f"{distance:.1e}")
    expectation = f"exact: <= {exact:g}" if claim else f"biased: >= {biased:g}"
    return Outcome(distance <= exact if claim else distance >= biased, gate, expectation, f"{distance:.1e}")


def _simulate_errors(subject: Subject, a: float) -> Array:
    """The rows after each round, (rounds, N, d), if all f_i are |x|^2/2 and the nodes start at different points."""
    parts = _build_parts(subject, {"centers": [[0.0, 0.0]] * NODES}, lr=a, init=1.0)
    return np.stack(testing.rounds.trajectory(parts, ROUNDS, change=0 if parts.claims.over == "graph" else None))


def _estimate_rate(rows: Array) -> float:
    """The asymptotic factor per round by which the rows approach 0, measured above the level of rounding errors."""
    distances = np.sqrt((rows * rows).sum(axis=(1, 2)))
    if not np.isfinite(distances).all():
        return math.inf
    rounds = np.flatnonzero(distances > 1e-11 * distances[0])
    rounds = rounds[len(rounds) // 2 :]
    slope, _ = np.polyfit(rounds, np.log(distances[rounds]), 1)
    return float(np.exp(slope))


def _measure_contraction(network: Network) -> float:
    """The contraction factor of pure gossip, by power iteration with :class:`~gossipsim.mixing.Mix`."""
    mix, ratio = Mix(World(network.nodes), network), 0.0
    X = torch.randn(network.nodes, 1, dtype=torch.float64, generator=generator(0, None, "theory"))
    with single_thread_mode():
        for _ in range(600):
            X = X - X.mean(0)
            X = mix(X / X.norm())
            ratio = float((X - X.mean(0)).norm())
    return ratio


def _measure_residual(network: Network, rounds: int) -> float:
    """The largest distance from the mean after a number of rounds of pure gossip."""
    mix = Mix(World(network.nodes), network)
    X = torch.randn(network.nodes, 3, dtype=torch.float64, generator=generator(0, None, "theory"))
    for _ in range(rounds):
        X = mix(X)
        mix.round += 1
    return float((X - X.mean(0)).abs().max())


def _compute_eigenpairs(subject: Subject) -> tuple[list[float], Array]:
    """Eigenvalues of W, and its eigenvectors as columns."""
    values, vectors = np.linalg.eigh(_build_parts(subject).network.matrix(0).toarray())
    return [float(value) for value in values], vectors


def _build_parts(subject: Subject, task: Mapping[str, Any] = _HETEROGENEOUS_TASK, **settings: Any) -> Parts:
    return Parts(plan(_build_config(subject, task, **settings)).runs[0])


def _build_config(
    subject: Subject,
    task: Mapping[str, Any],
    *,
    lr: float = 0.1,
    init: float = 0.0,
    optimizer: Mapping[str, Any] | None = None,
    model: str = "Vector",
    steps: int = 1,
    batch_size: int | None = None,
) -> dict[str, Any]:
    """A small run of the strategy on quadratics."""
    centers = task.get("centers")
    dim = task.get("dim", 1) if centers is None else len(np.atleast_1d(centers[0]))
    shape = {"dim": dim} if model == "Vector" else {"rows": dim, "columns": 1}
    default = _FRANK_WOLFE if subject.claims.oracle == "lmo" else {"class": "torch.optim.SGD", "params": {"lr": lr}}
    return {
        "name": "theory",
        "tasks": [
            {
                "task": {"class": "gossipsim.tasks.QuadraticTask", "params": dict(task)},
                "models": [{"class": f"gossipsim.models.{model}", "params": {**shape, "init": init}}],
                "optimizers": [dict(default if optimizer is None else optimizer)],
            }
        ],
        "trainer": {
            "class": "gossipsim.trainers.SupervisedTrainer",
            "params": {"steps": steps, "batch_size": batch_size, "dtype": "float64", "log_every": 5, "eval_every": 5},
        },
        "network": {"nodes": NODES, "topology": subject.topology},
        "strategy": subject.spec if isinstance(subject.spec, str) else dict(subject.spec),
    }
