"""Many nodes in few processes, with D-SGD on a ring: compared with a naive loop, and between engines.

Linear models, whose gradients have a closed form, are measured separately.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from gossipsim.cli.bench.jobs import (
    CNN,
    LOGISTIC,
    LR,
    MLP,
    VECTOR,
    Workers,
    build_parts,
    make_images_spec,
    time_cpu,
    time_on_ranks,
)
from gossipsim.cli.bench.measuring import Action, Figure, Figures, Interleaved, time_calls
from gossipsim.experiments.builder.parts import Parts

PROCESSES = 2
AUTO_ENGINE_GOAL = 0.97
"""Goal for `auto` compared with the loop. If `auto` selects the loop, they differ only by noise."""

ENGINES = (
    ("logistic N=256", LOGISTIC, 256, 40, ("auto",)),
    ("mlp N=64", MLP, 64, 40, ("auto",)),
    ("cnn N=32", CNN, 32, 30, ("auto", "stacked")),
)

SIZES = (64, 256, 1024, 4096)


@dataclass(frozen=True)
class SpeedupCase:
    """A model with a number of nodes, and the goal for its speedup over the naive loop."""

    name: str
    model: dict[str, Any]
    nodes: int
    steps: int
    goal: float


CASES = (SpeedupCase("logistic", LOGISTIC, 256, 80, 8.0), SpeedupCase("mlp", MLP, 64, 80, 4.0))


def measure_many_nodes(repeats: int, cases: tuple[SpeedupCase, ...] = CASES) -> Figures:
    """Two processes that share the nodes, compared with one that loops over them and copies state dicts."""
    figures: Figures = {}
    for case in cases:
        parts = build_parts(make_images_spec(), case.model, case.steps, case.nodes)
        rounds = max(case.steps // 4, 1)
        naive = NaiveLoop(parts)
        with Workers(PROCESSES, {"ours": time_on_ranks(parts)}) as workers:
            timings = Interleaved(
                {"ours": workers.max_over_ranks("ours"), "naive": partial(naive.seconds, rounds)}, repeats
            )
        name = f"{case.name} N={case.nodes}"
        figures |= {
            f"{name}: node-steps per second": Figure(case.nodes / timings.median("ours"), "1/s"),
            f"{name}: naive loop": Figure(case.nodes / timings.median("naive"), "1/s"),
            f"{name}: times as fast": Figure(timings.ratio("naive", "ours"), "x", at_least=case.goal),
        }
    return figures


class NaiveLoop:
    """One process with one model per node. Deep copies of the state dicts are averaged after every step."""

    def __init__(self, parts: Parts) -> None:
        self.inputs, self.targets = parts.task.train.tensors
        self.loss, self.shards = parts.task.loss_fn, parts.shards
        self.models = [parts.model() for _ in range(parts.count)]
        self.optimizers = [torch.optim.SGD(model.parameters(), lr=LR) for model in self.models]

    def seconds(self, rounds: int, clock: Callable[[], float] = time.perf_counter) -> float:
        """Mean time of a round."""
        return time_calls(self._round, rounds, clock)

    def _round(self) -> None:
        for model, optimizer, shard in zip(self.models, self.optimizers, self.shards, strict=True):
            batch = shard[torch.randint(len(shard), (32,))]
            optimizer.zero_grad()
            torch.autograd.backward(self.loss(model(self.inputs[batch]), self.targets[batch]))
            optimizer.step()
        states = [copy.deepcopy(model.state_dict()) for model in self.models]
        for i, model in enumerate(self.models):
            neighbors = [states[j % len(states)] for j in (i - 1, i, i + 1)]
            model.load_state_dict({key: torch.stack([s[key] for s in neighbors]).mean(0) for key in neighbors[0]})


def measure_engines(
    repeats: int, cases: tuple[tuple[str, dict[str, Any], int, int, tuple[str, ...]], ...] = ENGINES
) -> Figures:
    """The engines `auto` and `stacked`, compared with `loop`: CPU time of one process."""
    figures: Figures = {}
    for name, model, nodes, steps, engine_names in cases:
        runs = {
            engine: build_parts(make_images_spec(), model, steps, nodes, engine=engine)
            for engine in ("loop", *engine_names)
        }
        timings = Interleaved({engine: time_cpu(parts) for engine, parts in runs.items()}, repeats)
        goals = {"auto": AUTO_ENGINE_GOAL, "stacked": 1.0}
        for engine in engine_names:
            gain = Figure(timings.ratio("loop", engine), "x", at_least=goals[engine])
            figures[f"{name}: {engine}, times as fast as loop"] = gain
    return figures


def measure_thousand_nodes(repeats: int, nodes: int = 1000, steps: int = 110) -> Figures:
    """A thousand nodes in one process, with a logistic model of 57 parameters."""
    parts = _build_vector_parts(steps, nodes)
    timings = Interleaved({"ours": time_cpu(parts)}, repeats)
    rate = Figure(nodes / timings.median("ours"), "1/s", at_least=200_000)
    return {f"logistic N={nodes} d=57: node-steps per CPU-second": rate}


def _build_vector_parts(steps: int, nodes: int, **trainer: Any) -> Parts:
    task = {"class": "gossipsim.cli.bench.jobs.RandomVectors", "params": {"samples": 50 * nodes}}
    return build_parts(task, VECTOR, steps, nodes, **trainer)


def measure_scaling(repeats: int, sizes: tuple[int, ...] = SIZES, work: int = 1 << 17) -> Figures:
    """Cost of a node-step in one process, for increasing numbers of nodes (d = 57).

    The runs differ in their steps, so the checkpoint before the last step is off: it would be spread over them.
    """
    runs = {n: _build_vector_parts(max(work // n // 10, 3) * 10, n, checkpoint_every=None) for n in sizes}
    timings = Interleaved({str(n): time_cpu(parts) for n, parts in runs.items()}, repeats)
    figures = {f"N={n}: CPU time of a node-step": Figure(timings.median(str(n)) / n * 1e6, "us") for n in sizes}
    first, last = sizes[0], sizes[-1]
    growth = Figure(timings.ratio(str(last), str(first)) * first / last, "x", at_most=1.5)
    return figures | {f"growth from N={sizes[0]} to N={sizes[-1]}": growth}


def measure_linear_models(repeats: int, steps: int = 2000, nodes: int = 256) -> Figures:
    """CPU time of linear models: rounds of quadratics, and logistic regression compared with a naive loop."""
    tracking = _build_quadratic_parts(8, 10, "GradientTracking", steps)
    autograd = _build_quadratic_parts(8, 10, "GradientTracking", steps // 4, engine="stacked")
    descent = _build_quadratic_parts(100, 20, "LocalAndGossip", steps)
    timings = Interleaved(
        {"tracking": time_cpu(tracking), "autograd": time_cpu(autograd), "descent": time_cpu(descent)}, repeats
    )
    name = "gradient tracking, 8 nodes, d = 10"
    return {
        f"{name}: a round": Figure(timings.median("tracking") * 1e6, "us", at_most=60),
        f"{name}: times as fast as stacked": Figure(timings.ratio("autograd", "tracking"), "x", at_least=7),
        "DGD, 100 nodes, d = 20: a round": Figure(timings.median("descent") * 1e6, "us"),
        f"logistic N={nodes}: times as fast as a naive loop": _compare_with_naive(repeats, nodes, max(steps // 25, 20)),
        **_measure_sparse(repeats, max(steps // 10, 20)),
    }


def _measure_sparse(repeats: int, steps: int) -> Figures:
    """Sparse data of the size of a9a, with full gradients, and of rcv1, with batches."""
    a9a = _build_sparse_parts(steps, 32_561, 123, 14, batch_size=None)
    small, large = (_build_sparse_parts(steps, 20_242, 47_236, 74, batch_size=size) for size in (32, 320))
    actions = {
        "round": time_cpu(a9a),
        "product": _time_product(a9a),
        "small": time_cpu(small),
        "large": time_cpu(large),
    }
    timings = Interleaved(actions, repeats)
    return {
        "32,561 x 123, sparse, 20 nodes: a round over one product with the data": Figure(
            timings.ratio("round", "product"), "x", at_most=2
        ),
        "20,242 x 47,236, sparse, 20 nodes: a round with batches of 320 over one with 32": Figure(
            timings.ratio("large", "small"), "x", at_most=5
        ),
    }


def _build_sparse_parts(steps: int, samples: int, dim: int, filled: int, batch_size: int | None) -> Parts:
    params = {"samples": samples, "dim": dim, "filled": filled}
    task = {"class": "gossipsim.cli.bench.jobs.SparseVectors", "params": params}
    strategy = {"class": "gossipsim.strategies.LocalAndGossip"}
    return build_parts(task, VECTOR, steps, 20, strategy=strategy, dtype="float64", batch_size=batch_size)


def _time_product(parts: Parts, times: int = 20) -> Action:
    """CPU time of a product of the run's data with a vector, in scipy."""
    train: Any = parts.task.train
    features = train.features
    weights = np.zeros(features.shape[1])
    return lambda: time_calls(lambda: features @ weights, times)


def _build_quadratic_parts(nodes: int, dim: int, strategy: str, steps: int, **trainer: Any) -> Parts:
    """Runs with full gradients in float64, and a record every tenth round."""
    task = {"class": "gossipsim.tasks.QuadraticTask", "params": {"dim": dim}}
    spec = {"class": f"gossipsim.strategies.{strategy}"}
    return build_parts(task, VECTOR, steps, nodes, "ring", spec, batch_size=None, dtype="float64", **trainer)


def _compare_with_naive(repeats: int, nodes: int, steps: int) -> Figure:
    """CPU time of one process with a naive loop, divided by that of the slower of two ranks that share the nodes."""
    parts = build_parts(make_images_spec(), LOGISTIC, steps, nodes)
    loop = partial(NaiveLoop(parts).seconds, max(steps // 10, 1), time.process_time)
    with Workers(PROCESSES, {"ours": time_on_ranks(parts, "cpu")}) as workers:
        timings = Interleaved({"ours": workers.max_over_ranks("ours"), "naive": loop}, repeats)
    return Figure(timings.ratio("naive", "ours"), "x", at_least=20)
