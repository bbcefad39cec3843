"""Every strategy that claims to be exact reaches the optimum in float32, and stays there.

The weights are thirds, the nodes' minima are far apart, and the optimum is far from zero.
"""

import numpy as np
import pytest
import torch

from gossipsim import strategies
from gossipsim.compression import TopK
from gossipsim.strategies.strategy import claims_of
from gossipsim.testing.rounds import states
from tests.strategies.quadratic import CENTERS, build_parts

LAST_DIGIT = float(np.spacing(np.float32(100)))

ARGUMENTS = {
    "LTADMM": {"local_steps": 1},
    "Scaffnew": {"probability": 0.9},
    "OPAPC": {"L": 4.0, "mu": 1.0},
    "MoTEF": {"compressor": TopK(0.5), "gamma": 0.4},
    "BEER": {"compressor": TopK(0.5), "gamma": 0.4},
    "CHOCO": {"compressor": TopK(0.5), "gamma": 0.3},
    "KGT": {"local_steps": 2},
    "SCAFFOLD": {"local_steps": 2},
    "FedAvg": {"local_steps": 1},
    "DiLoCo": {"local_steps": 1},
}


def build_strategy(name):
    return getattr(strategies, name)(**ARGUMENTS.get(name, {}))


NAMES = [name for name in strategies.__all__ if name != "Strategy" and hasattr(getattr(strategies, name), "round")]
EXACT = [name for name in NAMES if claims_of(build_strategy(name)).exact]


def measure_errors(name, dtype, lr, rounds):
    """The largest error of any entry after each round, in last digits of float32."""
    topology = "networkx.path_graph" if name == "RelaySGD" else "networkx.cycle_graph"
    trajectory = states(build_parts(dtype, topology, lr), rounds, strategy=build_strategy(name))
    return [np.abs(nodes.X.numpy() - CENTERS.mean(0)).max() / LAST_DIGIT for nodes, _ in trajectory]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["D2", "EXTRA", "GradientTracking", "PushDIGing", "Scaffnew"])
def test_rounding_errors_do_not_add_up(name):
    assert measure_errors(name, "float32", lr=0.3, rounds=250)[-1] < 10


@pytest.mark.slow(only=["GradientTracking"])
@pytest.mark.parametrize("name", EXACT)
def test_four_times_the_steps_do_not_leave_the_optimum(name):
    lr = 0.1
    assert measure_errors(name, "float64", lr, rounds=600)[-1] < 1
    errors = measure_errors(name, "float32", lr, rounds=2400)
    assert max(errors[600:]) < 2 / lr  # an error below one last digit over lr gives a step that rounding loses


@pytest.mark.parametrize(("name", "prefix"), [("CHOCO", ""), ("MoTEF", ""), ("MoTEF", "V ")])
def test_disagreement_of_the_estimates_sums_to_zero(name, prefix):
    parts = build_parts("float32", "networkx.cycle_graph", 0.3)
    *_, (nodes, mix) = states(parts, 10, strategy=build_strategy(name))
    known = nodes.rows(f"{prefix}known").numpy()
    disagreement = nodes.rows(f"{prefix}known_disagreement").numpy()
    assert np.abs(disagreement.sum(0)).max() < 1e-12
    assert disagreement == pytest.approx(known - mix.matrix @ known, abs=4 * LAST_DIGIT)
    assert nodes.rows(f"{prefix}around").numpy() == pytest.approx(mix.matrix @ known, abs=4 * LAST_DIGIT)


@pytest.mark.parametrize("name", ["CHOCO", "MoTEF"])
def test_state_without_the_disagreement_continues(name):
    parts = build_parts("float32", "networkx.cycle_graph", 0.3)
    *_, (saved, _) = states(parts, 3, strategy=build_strategy(name))
    *_, (expected, _) = states(parts, 6, strategy=build_strategy(name))
    added = [row for row in saved.get_named_rows() if row.endswith("known_disagreement")]
    assert added
    for nodes, _ in states(parts, 6, strategy=build_strategy(name)):
        if nodes.step == 3:
            for row in added:
                del nodes._kept.rows[row]
    torch.testing.assert_close(nodes.X, expected.X, rtol=0, atol=8 * LAST_DIGIT)


class ResetsEstimates(strategies.CHOCO):
    def round(self, nodes, mix):
        if mix.round == 3:
            nodes.rows("known").zero_()
            nodes.rows("around").zero_()
        super().round(nodes, mix)


class ReplacesInit(ResetsEstimates):
    def init(self, nodes, mix):
        pass


class SendsExactEstimates(strategies.MoTEF):
    def round(self, nodes, mix):
        super().round(nodes, mix)
        if mix.round == 2:
            nodes.rows("known")[:] = nodes.X
            nodes.rows("around")[:] = mix(nodes.X)


class ReadsMessage(strategies.CHOCO):
    def round(self, nodes, mix):
        nodes.descend()
        message = self._gossip.encode(nodes, nodes.X)
        self._gossip.send(nodes, mix, {"": message})
        self._gossip.pull(nodes, mix, nodes.X)
        nodes.X -= 0.1 * message.rows


class CHOCO:
    """A wrapper with the name of the method that it wraps."""

    method = strategies.CHOCO

    def __init__(self, compressor, gamma):
        self.inner = self.method(compressor, gamma)
        self.claims = self.inner.claims

    def init(self, nodes, mix):
        self.inner.init(nodes, mix)
        self.estimates = nodes.rows("known"), nodes.rows("around")

    def round(self, nodes, mix):
        self.inner.round(nodes, mix)
        if mix.round == 2:
            for rows in self.estimates:
                rows.zero_()


class WrapsMoTEF(CHOCO):
    method = strategies.MoTEF


@pytest.mark.parametrize(
    "method", [ResetsEstimates, ReplacesInit, SendsExactEstimates, ReadsMessage, CHOCO, WrapsMoTEF]
)
def test_own_round_with_error_feedback_agrees_with_float64(method):
    rows = {}
    for dtype in ("float32", "float64"):
        *_, (nodes, _) = states(build_parts(dtype, "networkx.cycle_graph", 0.3), 6, strategy=method(TopK(0.5), 0.3))
        rows[dtype] = nodes.X.numpy()
    assert rows["float32"] == pytest.approx(rows["float64"], abs=8 * LAST_DIGIT)


def test_own_round_that_leaves_the_estimates_alone_has_the_built_in_bits():
    parts = build_parts("float32", "networkx.cycle_graph", 0.3)
    *_, (nodes, _) = states(parts, 3, strategy=ResetsEstimates(TopK(0.5), 0.3))
    *_, (expected, _) = states(parts, 3, strategy=strategies.CHOCO(TopK(0.5), 0.3))
    assert torch.equal(nodes.rows("known_disagreement"), expected.rows("known_disagreement"))
    assert not expected.has_rows("noted_disagreement")


@pytest.mark.parametrize(("name", "momentum", "share"), [("DecentLaM", "M", 1), ("QGDSGDm", "M^", 0.1)])
def test_tiny_rate_adds_no_rounding_error_to_the_momentum(name, momentum, share):
    trajectory = states(build_parts("float32", "networkx.cycle_graph", 1e-10), 2, strategy=build_strategy(name))
    nodes, _ = next(trajectory)
    nodes.X[:] = torch.from_numpy(CENTERS[0])
    nodes.rows(momentum).zero_()
    list(trajectory)
    assert nodes.rows(momentum).numpy() == pytest.approx(share * (CENTERS[0] - CENTERS), abs=2 * LAST_DIGIT)


@pytest.mark.parametrize("name", ["DecentLaM", "LTADMM", "NIDS", "PGEXTRA", "QGDSGDm", "Scaffnew"])
def test_rates_of_zero_leave_the_mean_alone_and_training_continues(name):
    parts = build_parts("float32", "networkx.cycle_graph", 0.0)
    rates = [0.3] * 5 + [0.0] + [0.3] * 200 + [0.0] * 2  # from the second round on
    means = []
    for (nodes, _), rate in zip(states(parts, len(rates), strategy=build_strategy(name)), rates, strict=True):
        means.append(nodes.X.mean(0).numpy())
        for optimizer in nodes.engine.optimizers:
            optimizer.param_groups[0]["lr"] = rate
    assert means[6] == pytest.approx(means[5], abs=8 * LAST_DIGIT)
    assert means[-1] == pytest.approx(CENTERS.mean(0), abs=0.01)


def test_rate_of_zero_needs_permission_and_a_missing_rate_is_refused():
    parts = build_parts("float32", "networkx.cycle_graph", 0.0)
    with pytest.raises(ValueError, match="`lr` above 0"):
        list(states(parts, 1, strategy=strategies.OPAPC()))
    ((nodes, _),) = states(parts, 1)
    assert not nodes.learning_rates(allow_zero=True).any()
    for optimizer in nodes.engine.optimizers:
        del optimizer.param_groups[0]["lr"]
    with pytest.raises(ValueError, match="`lr` above 0"):
        nodes.learning_rates(allow_zero=True)


class OwnRates:
    def __init__(self, nodes):
        self._nodes = nodes

    def __getattr__(self, name):
        return getattr(self._nodes, name)

    def learning_rates(self):
        return self._nodes.learning_rates()


def test_wrapper_of_the_nodes_needs_no_argument_for_positive_rates():
    class Wrapping(strategies.NIDS):
        def round(self, nodes, mix):
            super().round(OwnRates(nodes), mix)

    parts = build_parts("float32", "networkx.cycle_graph", 0.3)
    *_, (nodes, _) = states(parts, 3, strategy=Wrapping())
    *_, (expected, _) = states(parts, 3, strategy=strategies.NIDS())
    assert torch.equal(nodes.X, expected.X)
