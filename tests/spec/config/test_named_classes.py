"""Swept parameters of classes that are given by name among the params of another part."""

import pytest

from gossipsim.spec.config import ConfigError, plan
from tests.helpers import config, spec


@pytest.mark.parametrize("order", [list, reversed])
@pytest.mark.parametrize(
    ("parts", "path", "names", "param", "runs"),
    [
        ({"optimizer": "StochasticFrankWolfe"}, "optimizer.params.constraint", ["L1", "Linf"], "radius", 4),
        ({"strategy": "CHOCO"}, "strategy.params.compressor", ["gossipsim.compression.TopK", "Sign"], "fraction", 3),
    ],
)
def test_names_give_the_runs_of_specs(parts, path, names, param, runs, order):
    def list_keys(values):
        grid = dict(order([(path, values), (f"{path}.params.{param}", [0.2, 0.5])]))
        return [run.key for run in plan(config(grid=grid, **parts)).runs]

    assert list_keys(names) == list_keys([{"class": name} for name in names])
    assert len(set(list_keys(names))) == runs


def test_plain_string_has_no_params():
    grid = {"strategy.params.variant.params.radius": [1]}
    with pytest.raises(ConfigError, match="has no 'params'"):
        plan(config(strategy=spec("GradientTracking", variant="atc"), grid=grid))
