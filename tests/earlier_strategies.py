"""Exact diffusion, D2 and EXTRA as version 0.3.0 computes them, for the tests of the states that it has saved."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from torch import Tensor

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies import D2, EXTRA, ExactDiffusion


def _init(self: object, nodes: Nodes, mix: Mix) -> None:
    nodes.rows("psi")[:] = nodes.X


def _take_half_step(nodes: Nodes) -> Tensor:
    correction = nodes.X - nodes.rows("psi")
    nodes.descend()
    nodes.rows("psi")[:] = nodes.X
    return nodes.X + correction


def run_diffusion_round(self: object, nodes: Nodes, mix: Mix) -> None:
    phi = _take_half_step(nodes)
    nodes.X[:] = (phi + mix(phi)) / 2


def run_d2_round(self: object, nodes: Nodes, mix: Mix) -> None:
    mix(_take_half_step(nodes), out=nodes.X)


def run_extra_round(self: object, nodes: Nodes, mix: Mix) -> None:
    psi = nodes.rows("psi")
    half_disagreement = nodes.rows("half_disagreement")
    X = nodes.X.clone()
    WX = mix(X)
    nodes.descend()
    moved = WX - psi
    psi[:] = nodes.X
    nodes.X[:] = psi + moved + half_disagreement
    half_disagreement[:] = (X - WX) / 2


@contextmanager
def use_earlier_strategies() -> Iterator[None]:
    rounds = {ExactDiffusion: run_diffusion_round, D2: run_d2_round, EXTRA: run_extra_round}
    with pytest.MonkeyPatch.context() as patch:
        for strategy, run_round in rounds.items():
            patch.setattr(strategy, "init", _init)
            patch.setattr(strategy, "round", run_round)
        yield
