"""Every benchmark runs, small, and says what it measured; how fast this machine is plays no part."""

from __future__ import annotations

import importlib.util
import math
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from gossipsim.cli.bench import exchange, federated, many_nodes, networks, one_node, optimizers, ranks, startup, study
from gossipsim.cli.bench.jobs import LOGISTIC, MLP, Workers, build_parts, make_images_spec
from gossipsim.cli.bench.many_nodes import NaiveLoop, SpeedupCase
from gossipsim.cli.bench.measuring import Figures
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.world import World
from gossipsim.world.processes import single_thread_mode
from gossipsim.world.transport import Transport
from tests import warm
from tests.helpers import with_params

TINY_GPT = {"class": "gossipsim.models.GPT", "params": {"width": 8, "layers": 1, "heads": 2}}


def _measure_language_model() -> Figures:
    """On a short text, this file. Evaluations are not timed, and those of Python's help would take 20 s."""

    def build_with_short_text(task: dict[str, Any], *arguments: Any, **options: Any) -> Parts:
        return build_parts(with_params(task, path=__file__), *arguments, **options)

    with mock.patch.object(one_node, "build_parts", build_with_short_text):
        return one_node.measure_language_model(1, steps=8, nodes=2, model=TINY_GPT)


SMALL: dict[str, tuple[Callable[[], Figures], int]] = {
    "one_node": (lambda: one_node.measure_one_node(1, (("logistic", LOGISTIC, 20),)), 2),
    "many_nodes": (lambda: many_nodes.measure_many_nodes(1, (SpeedupCase("logistic", LOGISTIC, 5, 20, 8.0),)), 1),
    "engines": (lambda: many_nodes.measure_engines(1, (("logistic", LOGISTIC, 5, 20, ("auto", "stacked")),)), 2),
    "linear_models": (lambda: many_nodes.measure_linear_models(1, steps=80, nodes=5), 5),
    "language": (_measure_language_model, 2),
    "networks": (
        lambda: networks.measure_networks(1, [networks.Case("MLP", MLP, (9,), 4, 2, 3, {"fast": 3})]),
        1,
    ),
    "thousand_nodes": (lambda: many_nodes.measure_thousand_nodes(1, nodes=6, steps=20), 1),
    "scaling": (lambda: many_nodes.measure_scaling(1, (4, 8), work=160), 1),
    "mixing": (lambda: exchange.measure_mixing(1, ((8, 100),)), 3),
    "exchange": (lambda: exchange.measure_exchange(1, size=3, rounds=2), 2),
    "startup": (lambda: startup.measure_startup(1, {3: 0.6}), 1),
    "many_ranks": (lambda: startup.measure_many_ranks(1, size=4, steps=10), 0),
}
"""Suites with tiny sizes, and how many of their figures have a goal."""


@pytest.fixture(autouse=True)
def _single_thread() -> Iterator[None]:
    with single_thread_mode():
        yield


@pytest.mark.slow(only=["engines", "scaling", "mixing", "networks", "thousand_nodes"])
@pytest.mark.parametrize("name", SMALL)
def test_suite_returns_positive_figures(name: str) -> None:
    suite, goals = SMALL[name]
    figures = suite()
    assert all(math.isfinite(figure.value) and figure.value > 0 for figure in figures.values())
    assert all(figure.unit for figure in figures.values())
    assert sum(figure.holds is not None for figure in figures.values()) == goals


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suite", "count"),
    [
        (lambda: optimizers.measure_optimizer_rounds(1, nodes=4, rounds=1, inputs=6), 6),
        (lambda: federated.measure_local_epochs(1, clients=4, rounds=2), 1),
    ],
    ids=["optimizer_rounds", "local_epochs"],
)
def test_competitors_reach_the_same_parameters(suite: Callable[[], Figures], count: int) -> None:
    figures = suite()
    differences = [figures.pop(name) for name in list(figures) if "difference" in name]
    assert [figure.value for figure in differences] == pytest.approx([0] * count, abs=0.01)
    assert all(0 < figure.value < math.inf for figure in figures.values())


@pytest.mark.slow
def test_fedavg_names_fedlab_in_every_time() -> None:
    """With FedLab, the rows are ratios. Without it, they say that it is missing."""
    figures = federated.measure_fedavg(1, clients=10, samples=20, rounds=1)
    times = [figure.value for name, figure in figures.items() if "FedLab" in name]
    assert len(times) == (3 if importlib.util.find_spec("fedlab") else 2)
    assert min(times) > 0


def test_ranks_divides_each_cost_by_that_of_the_same_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    costs = {
        "gossipsim": ranks.RankCost(0.002, 330, 300),
        "ring": ranks.RankCost(0.004, 1, 200),
        "DDP": ranks.RankCost(0.001, 1, 1),
    }
    monkeypatch.setattr(ranks, "_launch", lambda size, side, model, lengths: costs[side])
    figures = ranks.measure_ranks(3, steps={"big": (1, 2)}).values()
    assert [figure.value for figure in figures] == pytest.approx([2, 0.5, 2, 1.1, 1.5])
    assert [figure.holds for figure in figures] == [None, True, False, True, False]


@pytest.mark.release
@pytest.mark.parametrize("side", ["gossipsim", "ring", "DDP"])
def test_each_side_of_ranks_runs_under_torchrun(side: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranks, "subprocess", warm)
    cost = ranks._launch(2, side, "mlp", (2, 4))
    assert math.isfinite(cost.seconds)
    assert min(cost.first_mb, cost.other_mb) > 50


TINY_STUDY = study.SmallStudy("DigitsSupervisedTask", 64, (512, 100, 40), steps=2, eval_every=1, eval_samples=64)


def test_floor_of_a_study_counts_the_products_of_torch() -> None:
    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 10))
    with FlopCounterMode(display=False) as counter:
        model(torch.ones(1000 + 512 + 2 * 64, 64)).sum().backward()  # steps, and the gradients for the gap
        model(torch.ones(100 + 2 * 64 + 3 * 40, 64))
        weight = model[0].weight
        for _ in range(16):
            weight @ weight.T @ weight
    last = {"sample_gradients": 1000, "gradient_evals": 16, "fw_gap": 1.0}
    result: Any = SimpleNamespace(history=[last] * 3, last=last, labels={"optimizer": "Scion(lr=0.1)"})
    assert TINY_STUDY.count_flops(result) == counter.get_total_flops()


@pytest.mark.release
def test_study_takes_longer_than_its_floor() -> None:
    figures = study.measure_study(1, TINY_STUDY)
    assert figures["study over its floor"].value == figures["study"].value / figures["floor"].value > 1


def _bias(model: nn.Module) -> torch.Tensor:
    return dict(model.named_parameters())["linear.bias"]


def test_naive_loop_matches_the_simulator_step() -> None:
    """One round of the baseline moves models as D-SGD does: a step each, then the mean of three."""
    parts = build_parts(make_images_spec(40), LOGISTIC, 10, 4)
    naive = NaiveLoop(parts)
    for shard_number, shard in enumerate(naive.shards):
        naive.shards[shard_number] = shard[:1].repeat(32)  # whatever is drawn is the same sample
    before = [_bias(model).detach().clone() for model in naive.models]
    steps = []
    for model, shard in zip(naive.models, naive.shards, strict=True):
        loss = naive.loss(model(naive.inputs[shard]), naive.targets[shard])
        (gradient,) = torch.autograd.grad(loss, [_bias(model)])
        steps.append(-0.05 * gradient)
    naive.seconds(1)
    stepped = [b + s for b, s in zip(before, steps, strict=True)]
    for i, model in enumerate(naive.models):
        expected = (stepped[i - 1] + stepped[i] + stepped[(i + 1) % 4]) / 3
        assert torch.allclose(_bias(model), expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "engine"), [(LOGISTIC, "closed"), (MLP, "fast")])
def test_auto_selects_the_expected_engine(model: dict[str, Any], engine: str) -> None:
    """What `many_nodes` measures is this engine, or its goals mean nothing."""
    parts = build_parts(make_images_spec(640), model, 10, 64)
    train, _ = parts.tensors(torch.device("cpu"), torch.float32)
    nodes = Nodes(World(64), parts.task, parts.recipe(), parts.shards, train)
    assert nodes.engine.name == engine, nodes.engine_choice


@pytest.mark.slow
def test_failing_rank_raises() -> None:
    def fail(transport: Transport) -> float:
        raise ZeroDivisionError("on purpose")

    with Workers(2, {"fail": fail}) as workers, pytest.raises(RuntimeError, match="on purpose"):
        workers.max_over_ranks("fail")()
