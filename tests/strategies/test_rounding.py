"""Every strategy that claims to be exact reaches the optimum in float32, and stays there. MoTEF drifts slowly.

The weights are thirds, the nodes' minima are far apart, and the optimum is far from zero.
"""

from functools import cache

import numpy as np
import pytest

from gossipsim import strategies
from gossipsim.builder.build import collect_warnings
from gossipsim.builder.probe import probe
from gossipsim.compression import TopK
from gossipsim.config import plan
from gossipsim.strategies.strategy import claims_of
from gossipsim.testing.laws import parts_of
from gossipsim.testing.rounds import states
from tests.helpers import FULL_BATCHES, config, spec

CENTERS = 100 + 3 * np.random.default_rng(0).normal(size=(5, 8))
LAST_DIGIT = float(np.spacing(np.float32(100)))

ARGUMENTS = {
    "LTADMM": {"local_steps": 1},
    "Scaffnew": {"probability": 0.9},
    "OPAPC": {"L": 4.0, "mu": 1.0},
    "MoTEF": {"compressor": TopK(0.5), "gamma": 0.4},
    "CHOCO": {"compressor": TopK(0.5)},
    "KGT": {"local_steps": 2},
    "SCAFFOLD": {"local_steps": 2},
    "FedAvg": {"local_steps": 1},
    "DiLoCo": {"local_steps": 1},
}


def build_strategy(name):
    return getattr(strategies, name)(**ARGUMENTS.get(name, {}))


NAMES = [name for name in strategies.__all__ if name != "Strategy" and hasattr(getattr(strategies, name), "round")]
EXACT = [name for name in NAMES if claims_of(build_strategy(name)).exact]


@cache
def build_parts(dtype, topology, lr):
    task = spec("gossipsim.tasks.QuadraticTask", centers=CENTERS.tolist())
    trainer = FULL_BATCHES | {"dtype": dtype}
    return parts_of(config(task, optimizer=spec("torch.optim.SGD", lr=lr), nodes=5, topology=topology, trainer=trainer))


def measure_errors(name, dtype, lr, rounds):
    """The largest error of any entry after each round, in last digits of float32."""
    topology = "networkx.path_graph" if name == "RelaySGD" else "networkx.cycle_graph"
    trajectory = states(build_parts(dtype, topology, lr), rounds, strategy=build_strategy(name))
    return [np.abs(nodes.X.numpy() - CENTERS.mean(0)).max() / LAST_DIGIT for nodes, _ in trajectory]


@pytest.mark.parametrize("name", ["D2", "EXTRA", "ExactDiffusion", "LTADMM", "NIDS", "OPAPC", "PGEXTRA", "Scaffnew"])
def test_sums_of_disagreements_do_not_drift(name):
    assert measure_errors(name, "float32", lr=0.3, rounds=250)[-1] < 10


@pytest.mark.slow
@pytest.mark.sampled(0, slow=3)
@pytest.mark.parametrize("name", EXACT)
def test_four_times_the_steps_do_not_leave_the_optimum(name):
    lr = 0.1
    assert measure_errors(name, "float64", lr, rounds=600)[-1] < 1
    errors = measure_errors(name, "float32", lr, rounds=2400)
    if name == "MoTEF":  # the limit in docs/methods.md: up to one last digit of the first gradient per round
        assert errors[-1] < len(errors)
    else:  # an error below one last digit over lr gives a step that rounding loses
        assert max(errors[600:]) < 2 / lr


@pytest.mark.parametrize(
    ("name", "nodes", "options", "is_warned"),
    [
        ("MoTEF", 3, {}, True),
        ("BEER", 3, {}, True),
        ("MoTEF", 1, {}, False),
        ("MoTEF", 3, {"dtype": "float64"}, False),
        ("MoTEF", 3, {"steps": 999}, False),
        ("MoTEF", 3, {"batch_size": 2}, False),
        ("GradientTracking", 3, {}, False),
    ],
)
def test_long_and_precise_run_of_motef_warns_in_float32(name, nodes, options, is_warned):
    task = spec("gossipsim.tasks.LogisticTask", samples=30, dim=2)
    trainer = FULL_BATCHES | {"dtype": "float32", "steps": 1000} | options
    (run,) = plan(config(task, nodes=nodes, strategy=spec(f"gossipsim.strategies.{name}"), trainer=trainer)).runs
    assert any("can drift" in str(issue) for issue in collect_warnings(*probe(run))) == is_warned
