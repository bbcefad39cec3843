"""With nothing but its name, a built-in strategy or optimizer trains the digits, or is refused with a remedy."""

import inspect
import warnings

import pytest
import torch

import gossipsim as gs
from gossipsim.spec.kinds import list_paths
from gossipsim.spec.locate import locate
from gossipsim.spec.short_names import is_base_class

SOUND_ACCURACY = 0.85
"""One node with the default optimizer has 96%."""

REMEDIES = {
    "CECA": 'write topology="gossipsim.network.CECA"',
    "CHOCO": "requires 'compressor'",
    "DeFW": "only with the optimizer FrankWolfe.*set that optimizer",
    "DeMuon": "only with the optimizer Muon.*set that optimizer",
    "DstoFW": "give the problem or the optimizer a constraint",
    "FedFW": "give the problem or the optimizer a constraint",
    "Krum": "use a denser graph",
    "MuLoCo": "only with the optimizer Muon.*set that optimizer",
    "NoLoCo": "only with the topology RandomMatching.*set such a topology",
    "RelaySGD": "use gossipsim.network.path",
    "AdaGradSFW": "requires 'constraint'",
    "FrankWolfe": "requires 'constraint'",
    "ProjectedSGD": "requires 'constraint'",
    "ProximalSGD": "requires 'regularizer'",
    "StochasticFrankWolfe": "requires 'constraint'",
}


OWN_DEFAULTS = {"DiLoCo", "GradientTracking", "MoTEF"}
"""Strategies that have rates of their own, or change the default optimizer."""


def list_names(kind):
    """The parts of gossipsim itself. Functions with names in lower case are helpers."""
    paths = {name: path for name, path in list_paths(kind).items() if path.startswith("gossipsim.")}
    parts = {name: locate(path) for name, path in paths.items() if name[0].isupper()}
    return [name for name, part in parts.items() if not (inspect.isclass(part) and is_base_class(part))]


def train(steps=300, **options):
    """Any warning is an error."""
    with warnings.catch_warnings(action="error", category=gs.ExperimentWarning):
        (run,) = gs.train("MLP", "DigitsSupervisedTask", steps=steps, eval_every=None, **options).runs
    return run


def check_part(name, **options):
    if name in REMEDIES:
        with pytest.raises(gs.ConfigError, match=REMEDIES[name]):
            train(**options)
    else:
        assert train(**options).last["test_accuracy"] > SOUND_ACCURACY


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in list_names("strategy") if name in OWN_DEFAULTS or name in REMEDIES])
def test_strategy_trains_or_is_refused(name):
    check_part(name, strategy=name)


@pytest.mark.slow
@pytest.mark.parametrize("name", list_names("optimizer"))
def test_optimizer_trains_on_skewed_shards_or_is_refused(name):
    check_part(name, optimizer=name, partition=gs.data.Dirichlet(0.1))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ProjectedSGD", "StochasticFrankWolfe"])
def test_optimizer_trains_with_the_set_that_its_refusal_suggests(name):
    constraint = {"class": "L2", "params": {"radius": "auto*10"}}
    optimizer = {"class": name, "params": {"constraint": constraint}}
    if name == "ProjectedSGD":  # it has no default rate
        optimizer["params"]["lr"] = 0.1
    assert train(optimizer=optimizer, partition=gs.data.Dirichlet(0.1)).last["test_accuracy"] > SOUND_ACCURACY


@pytest.mark.parametrize(
    ("strategy", "options"),
    [("DeMuon", {"optimizer": torch.optim.SGD}), ("NoLoCo", {"topology": "ring"}), ("Krum", {"topology": "ring"})],
)
def test_written_part_confirms_a_variant(strategy, options):
    with pytest.warns(gs.ExperimentWarning, match="published method|denser graph"):
        results = gs.train("MLP", "DigitsSupervisedTask", strategy=strategy, steps=2, eval_every=None, **options)
    assert results.runs[0].status == "complete"
