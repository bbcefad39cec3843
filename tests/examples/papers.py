"""The strategies in examples/papers, with the parameters for their tests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch

from tests.examples import recursions
from tests.examples.recursions import N
from tests.helpers import Config, spec


@dataclass(frozen=True)
class Method:
    """A strategy, in the file that has the name of its recursion.

    Attributes:
        draws: The params of :class:`Draws` that give its random numbers.
        optimizer: Replaces SGD.
    """

    file: str
    name: str
    params: Config
    draws: Config | None = None
    optimizer: Config | None = None

    @property
    def spec(self) -> Config:
        return spec(f"{self.file}.{self.name}", **self.params)


CLIENTS = {"name": "participation", "shape": [], "operation": "uniform"}
FRANK_WOLFE = spec("gossipsim.optim.FrankWolfe", constraint=spec("gossipsim.optim.constraints.Linf", radius=3.0))
METHODS = [
    Method("dfedsam", "DFedSAM", {"rho": 0.1, "local_steps": 2, "gossip_steps": 2}),
    Method("epidemic", "EpidemicLearning", {"fanout": 2}, {"name": "receivers", "shape": [N]}),
    Method("ngc", "NGC", {"alpha": 0.7}),
    Method("dac", "DAC", {"peers": 2, "tau": 3.0, "local_steps": 2}, {"name": "peers", "shape": [N]}),
    Method(
        "dispfl",
        "DisPFL",
        {"density": 0.7, "drop": 0.5, "rounds": 10, "local_steps": 2},
        {"name": "mask", "shape": [15], "shared": True},
    ),
    Method("d_cliques", "DCliques", {"size": 3}),
    Method(
        "hdo",
        "ZerothOrderHDO",
        {"nu": 0.01, "directions": 3},
        {"name": "directions", "shape": [3, 15], "operation": "randn"},
    ),
    Method("dm_hsgd", "DMHSGD", {"maximize": ["bias"], "ratio": 0.5, "beta": 0.3}),
    Method(
        "hypergradient_push",
        "HyperGradientPush",
        {"rate": 0.5, "gamma": 0.3, "depth": 3, "pushes": 2, "local_steps": 2},
    ),
    Method("feddyn", "FedDyn", {"alpha": 0.3, "clients": 3, "local_steps": 2}, CLIENTS),
    Method("fednova", "FedNova", {"local_epochs": 2}),
    Method("ditto", "Ditto", {"lam": 0.5, "local_steps": 2}),
    Method(
        "fedmuon",
        "FedMuon",
        {"alpha": 0.4, "clients": 3, "local_steps": 2},
        CLIENTS,
        spec(f"{__name__}.SignDescent", lr=recursions.LR),
    ),
    Method("desgtfw", "DeSGTFW", {"horizon": 6}, optimizer=FRANK_WOLFE),
    Method("dmfw", "DMFW", {}, optimizer=FRANK_WOLFE),
    Method("gt_saga", "GTSaga", {}, {"name": "sample", "shape": [1]}),
    Method("sparse_loco", "SparseLoCo", {"local_steps": 2, "k": 3, "chunk": 8, "beta": 0.9, "alpha": 0.8}),
]

ASYNCHRONOUS = {"ringmaster_lmo": "RingmasterLMO", "a2cid2": "A2CiD2"}
DEEP = {"ccl": "CCL", "moon": "MOON", "liu_fedmuon": "LiuFedMuon"}
"""The classes, by file, that are compared with their authors' code instead of a recursion."""


class SignDescent(torch.optim.Optimizer):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                p.sub_(p.grad.sign(), alpha=group["lr"])
