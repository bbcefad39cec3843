"""Parts of ordinary programs that keep all kinds of attributes, as arguments of `gs.train`."""

import copy
import datetime
import enum
import itertools
import time
from collections import deque, namedtuple
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import networkx as nx
import pandas as pd
import torch

import gossipsim as gs
from gossipsim.optim.constraints import L2

Point = namedtuple("Point", "step loss")
Phase = enum.Enum("Phase", "EARLY LATE")


@dataclass
class Gap:
    value: float


class Keeper:
    def __init__(self, make):
        self.make = make

    def on_evaluation(self, run, record):
        self.kept = self.make(run, record)


class OwnState:
    path = None
    count = 0

    def metrics(self, run):
        self.path = Path(str(run.step))
        self.count += 1
        return {"count": self.count}

    def state_dict(self):
        return {"kept": self.path, "count": self.count}

    def load_state_dict(self, state):
        self.path, self.count = state["kept"], state["count"]


class Timer:
    def metrics(self, run):
        self.kept = datetime.datetime.now()
        return {"now": time.monotonic()}


class Stopwatch:
    def on_start(self, run):
        self.kept = datetime.datetime.now()

    def on_evaluation(self, run, record):
        assert self.kept <= datetime.datetime.now()


class Distance:
    def on_start(self, run):
        self.start = run.parameters()

    def metrics(self, run):
        return {"moved": (run.parameters() - self.start).norm()}


class Gossip:
    """`update` changes the attribute in each round, and `use` turns it into the direction of the step."""

    def __init__(self, start, update, use=lambda kept, nodes, G: G):
        self.start, self.update, self.use = start, update, use

    def init(self, nodes, mix):
        self.kept = self.start(nodes)

    def round(self, nodes, mix):
        self.kept = self.update(self.kept, nodes)
        nodes.apply(self.use(self.kept, nodes, nodes.grad()))
        nodes.X[:] = mix(nodes.X)


class Wrapper:
    def __init__(self):
        self.kept = gs.strategies.LocalThenGossip(1)

    def init(self, nodes, mix):
        self.kept.init(nodes, mix)

    def round(self, nodes, mix):
        if nodes.step == 4:
            self.kept.local_steps = 2
        self.kept.round(nodes, mix)


class FrankWolfe(torch.optim.Optimizer):
    def __init__(self, params, kind):
        super().__init__(params, {"lr": 0.1, "kept": L2(3.0)})
        self.kind = kind
        self.kept = L2(3.0) if kind == "growing" else {}

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for index, p in enumerate(group["params"]):
            ball = group["kept"]
            match self.kind:
                case "dataclass":
                    self.kept = Gap(float(p.grad.norm()))
                case "by parameter":
                    self.kept[p] = float(p.grad.norm())
                case "by shape":
                    ball = L2(self.kept.setdefault(p.shape, 3.0))
                case "sets":
                    ball = self.kept.setdefault(index, L2(3.0))
                case "state":
                    self.state[p].setdefault("kept", deque()).append(index)
                case "growing":
                    ball = self.kept = L2(1.1 * self.kept.radius)
                case "group":
                    group["kept"] = L2(1.1 * ball.radius)
            p.lerp_(ball.lmo(p.grad), group["lr"])


class Lookahead(torch.optim.SGD):
    def __init__(self, params):
        super().__init__(params, lr=0.2)
        self.count = 0
        self.kept = {}

    @torch.no_grad()
    def step(self):
        parameters = self.param_groups[0]["params"]
        for p in parameters:
            self.kept.setdefault(p, p.clone())
        super().step()
        self.count += 1
        if self.count % 6 == 0:
            for p in parameters:
                p.copy_(self.kept[p].lerp_(p, 0.5))


class CountEvaluations:
    def __init__(self):
        self.kept = []

    def metrics(self, run):
        self.kept.append(Point(run.step, 0.0))
        return {"evaluations": len(self.kept) if run.step == 12 else 0}


def damp_every_sixth_step(kept, nodes, G):
    count = next(kept)
    return G / count if nodes.step % 6 == 5 else G


class NoisyCube:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)

    def lmo(self, g):
        return -(g + 0.01 * torch.randn(g.shape, generator=self.generator)).sign()

    def project(self, x):
        return x.clamp(-1, 1)


def keep_in_callback(make):
    return {"callbacks": [Keeper(make)]}


def keep_in_optimizer(kind):
    return {"optimizer": partial(FrankWolfe, kind=kind)}


HARMLESS = {
    "path": keep_in_callback(lambda run, _: Path(f"model_{run.step}.pt")),
    "datetime": keep_in_callback(lambda *_: datetime.datetime.now()),
    "best model": keep_in_callback(lambda run, _: copy.deepcopy(run.mean_model())),
    "named tuples": keep_in_callback(lambda run, record: [Point(run.step, record["train_loss"])]),
    "data frame": keep_in_callback(lambda _, record: pd.DataFrame([record])),
    "own state_dict": {"callbacks": [OwnState()]},
    "enum": {"strategy": Gossip(lambda _: Phase.EARLY, lambda *_: Phase.LATE)},
    "graph": {"strategy": Gossip(lambda _: None, lambda _, nodes: nx.path_graph(nodes.step))},
    **{kind: keep_in_optimizer(kind) for kind in ("dataclass", "by parameter", "by shape", "sets", "state")},
}
NEEDED = {
    "growing ball": keep_in_optimizer("growing"),
    "ball of a group": keep_in_optimizer("group"),
    "start time": {"callbacks": [Stopwatch()]},
    "iterator": {
        "strategy": Gossip(lambda _: itertools.count(1), lambda kept, _: kept, lambda kept, _, G: G / next(kept))
    },
    "compressor": {
        "strategy": Gossip(
            lambda _: gs.compression.TopK(0.9),
            lambda kept, nodes: gs.compression.TopK(0.2) if nodes.step == 4 else kept,
            lambda kept, nodes, G: nodes.compress(G, kept).rows,
        )
    },
}
OCCASIONAL = {
    "lookahead": {"optimizer": Lookahead},
    "last metric": {"callbacks": [CountEvaluations()]},
    "damping": {"strategy": Gossip(lambda _: itertools.count(1), lambda kept, _: kept, damp_every_sixth_step)},
}
SAVED = {
    "oracle": {"optimizer": partial(gs.optim.FrankWolfe, constraint=NoisyCube()), "strategy": "DeFW"},
    "wrapped strategy": {"strategy": Wrapper()},
}
SECONDS = {"strategy": Gossip(lambda _: 0.0, lambda kept, _: kept + time.monotonic())}
ROWS = {
    "strategy": Gossip(lambda nodes: 0 * nodes.X, lambda kept, nodes: kept + nodes.X, lambda kept, _, G: G + kept / 99)
}


def train(parts, name="study", every=4, **options):
    torch.manual_seed(0)
    x = torch.randn(64, 4)
    options = {"steps": 12, "nodes": 4, "batch_size": 4, "eval_every": 2, "engine": "loop", "name": name} | options
    overrides = {"trainer.params.checkpoint_every": every}
    (run,) = gs.train(torch.nn.Linear(4, 2), (x, x[:, :2].argmax(1)), overrides=overrides, **parts, **options).runs
    return run
