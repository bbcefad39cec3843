"""The check that an exchange keeps the mean: silent on rounding, on every topology and size, and loud on damage."""

from __future__ import annotations

import inspect
import math
from contextlib import nullcontext

import pytest
import torch

from gossipsim.mixing import Mix
from gossipsim.mixing.conservation import Conservation, MeanMoved
from gossipsim.network import NAMES, Network
from gossipsim.world import World

SIZED = [name for name, topology in NAMES.items() if inspect.signature(topology).parameters]


def _network(name: str, nodes: int) -> Network:
    """Some are of few sizes."""
    nodes = 1 << nodes.bit_length() if name in ("hypercube", "hyper_hypercube") else nodes
    nodes = math.isqrt(nodes) ** 2 if name in ("expander", "torus") else nodes
    return Network(nodes, NAMES[name](nodes))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "nodes"),
    [*((name, 10 if name == "matcha" else 300) for name in SIZED), ("ring", 10), ("star", 1000), ("complete", 1000)],
)
def test_exchange_preserves_the_mean_up_to_rounding(name: str, nodes: int) -> None:
    network = _network(name, nodes)
    apart = torch.randn(network.nodes, 50, generator=torch.Generator().manual_seed(0))
    for X in (apart, apart[:1].expand_as(apart).clone(), apart.double()):
        mix = Mix(World(network.nodes), network)
        mix(X)
        mix.conservation.check()
        mix = Mix(World(network.nodes), network)
        exchange = mix.begin(X)
        X[network.nodes // 2] *= -10  # a row that changes under way
        exchange.finish()
        with pytest.raises(MeanMoved, match="messages were corrupted"):
            mix.conservation.check()


def test_only_the_first_exchange_of_every_fiftieth_round_is_checked() -> None:
    W = _network("ring", 4).matrix(0)
    conservation = Conservation(World(4))
    assert [conservation.is_due(t, W) for t in (0, 0, 1, 49, 50)] == [True, False, False, False, True]
    assert not conservation.is_due(100, W / 2)
    assert not Conservation(World(1)).is_enabled


@pytest.mark.parametrize("width", [3, 70_000])
@pytest.mark.parametrize(("multiple", "fails"), [(31, False), (33, True), (math.inf, False)])
def test_mean_may_move_by_32_rounding_errors(width: int, multiple: float, fails: bool) -> None:
    X = torch.zeros(4, width)
    X[:, 0] = 2
    conservation = Conservation(World(4))
    conservation.is_due(0, _network("ring", 4).matrix(0))
    compare = conservation.watch(X, 1.5 * X)
    X[3, -1] = multiple * 4 * math.sqrt(3) * (2 + 3) * 2**-23  # four sums of three terms; norms 2 and 3
    compare(X)
    with pytest.raises(MeanMoved) if fails else nullcontext():
        conservation.check()


def test_plain_gossip_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipsim.mixing.exchange.Exchange._combine", lambda self, mixed: mixed.zero_())
    mix = Mix(World(4), _network("ring", 4))
    mix(torch.ones(4, 1))
    with pytest.raises(MeanMoved):
        mix.conservation.check()
