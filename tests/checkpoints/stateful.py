"""Parts of ordinary programs that keep all kinds of attributes, as arguments of `gs.train`."""

import copy
import csv
import datetime
import enum
import itertools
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


class Stopwatch:
    def on_start(self, run):
        self.kept = datetime.datetime.now()

    def on_evaluation(self, run, record):
        assert self.kept <= datetime.datetime.now()


class Table:
    def on_start(self, run):
        self.file = open("table.csv", "a", buffering=1)  # noqa: SIM115  it stays open
        self.writer = csv.writer(self.file)
        self.count = 0

    def metrics(self, run):
        self.count += 1
        self.writer.writerow([run.step])
        return {"count": self.count}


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


class OwnState(Gossip):
    def state_dict(self):
        return {"kept": self.kept, "use": self.use}

    def load_state_dict(self, state):
        self.kept, self.use = state["kept"], state["use"]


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


class Rates:
    """Takes a factor from an iterator, and saves its position."""

    def start_at(self, position):
        self.position = position
        self.kept = iter(range(position + 1, 1000))

    def take(self):
        self.position += 1
        return 1 / next(self.kept)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.start_at(state["position"])


class Scheduler(Rates):
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.start_at(0)

    def step(self):
        self.optimizer.param_groups[0]["lr"] = 0.1 * self.take()


class ForgetfulScheduler(Scheduler):
    def state_dict(self):
        return {"position": 0, "kept": self.kept}


class ShrinkingCube:
    def __init__(self):
        self.kept = iter(range(1, 1000))  # each node gets a copy, and `itertools.count` cannot be copied

    def take(self):
        return 1 / next(self.kept)

    def lmo(self, g):
        return -g.sign() * (1 if gs.is_trial() else self.take())

    def project(self, x):
        return x.clamp(-1, 1)


class FadingCompressor:
    unbiased = False
    fixed_payload = True

    def __init__(self):
        self.kept = iter(range(100, 100_000))

    def encode(self, row, shapes, stream):
        return (row * (1 - 1 / next(self.kept)),)

    def decode(self, payload, like, shapes):
        return payload[0]

    def nbytes(self, d, itemsize, shapes):
        return d * itemsize

    def contraction(self, d, shapes):
        return 0.9


class SavedCube(Rates, ShrinkingCube):
    def __init__(self):
        self.start_at(0)


class OwnStateFrankWolfe(FrankWolfe):
    def state_dict(self):
        return super().state_dict()

    def load_state_dict(self, state):
        super().load_state_dict(state)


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


def write_log(kept, nodes):
    log = kept or open("strategy.log", "a")  # noqa: SIM115  it stays open
    print(nodes.step, file=log, flush=True)
    return log


def extend_path(kept, nodes):
    return kept / "x"


def scale_by_path(kept, nodes, G):
    return G / len(kept.parts)


def add_rows(kept, nodes):
    return nodes.X.clone() if kept is None else kept + nodes.X


def use_rows(kept, nodes, G):
    return G + kept / 99


def keep_in_callback(make):
    return {"callbacks": [Keeper(make)]}


def keep_in_optimizer(kind):
    return {"optimizer": partial(FrankWolfe, kind=kind)}


OF_CALLBACKS = {
    "datetime": keep_in_callback(lambda *_: datetime.datetime.now()),
    "best model": keep_in_callback(lambda run, _: copy.deepcopy(run.mean_model())),
    "named tuples": keep_in_callback(lambda run, record: [Point(run.step, record["train_loss"])]),
    "data frame": keep_in_callback(lambda _, record: pd.DataFrame([record])),
    "start time": {"callbacks": [Stopwatch()]},
}
"""Checkpoints omit the attribute `kept` of a callback."""

OF_TRAINING = {
    "damping": {"strategy": Gossip(lambda _: itertools.count(1), lambda kept, _: kept, damp_every_sixth_step)},
    "own state_dict": {"strategy": OwnState(lambda _: itertools.count(1), lambda kept, _: kept, damp_every_sixth_step)},
    "enum": {"strategy": Gossip(lambda _: Phase.EARLY, lambda *_: Phase.LATE)},
    "graph": {"strategy": Gossip(lambda _: None, lambda _, nodes: nx.path_graph(nodes.step))},
    "compressor": {
        "strategy": Gossip(
            lambda _: gs.compression.TopK(0.9),
            lambda kept, nodes: gs.compression.TopK(0.2) if nodes.step == 4 else kept,
            lambda kept, nodes, G: nodes.compress(G, kept).rows,
        )
    },
    **{kind: keep_in_optimizer(kind) for kind in ("dataclass", "by parameter", "sets", "state", "growing", "group")},
    "group in a state_dict": {"optimizer": partial(OwnStateFrankWolfe, kind="group")},
    "own compressor": {"compression": FadingCompressor()},
    "lookahead": {"optimizer": Lookahead},
    "outer optimizer": {"strategy": gs.strategies.DiLoCo(1, outer_optimizer=Lookahead)},
    "scheduler": {"schedule": ForgetfulScheduler, "schedule_every": "epoch"},
    "oracle": {"optimizer": partial(gs.optim.FrankWolfe, constraint=ShrinkingCube())},
}
"""Checkpoints omit the attribute `kept` of a part on which training depends."""

SAVED = {
    "path": {"strategy": Gossip(lambda _: Path("logs"), extend_path, scale_by_path)},
    "path in a state_dict": {"strategy": OwnState(lambda _: Path("logs"), extend_path, scale_by_path)},
    "path of a callback": keep_in_callback(lambda run, _: Path(f"model_{run.step}.pt")),
    "log": {"strategy": Gossip(lambda _: None, write_log)},
    "log in a state_dict": {"strategy": OwnState(lambda _: None, write_log)},
    "log of a callback": {"callbacks": [Table()]},
    "oracle": {"optimizer": partial(gs.optim.FrankWolfe, constraint=NoisyCube()), "strategy": "DeFW"},
    "oracle with a state_dict": {"optimizer": partial(gs.optim.FrankWolfe, constraint=SavedCube())},
    "scheduler with a state_dict": {"schedule": Scheduler, "schedule_every": "epoch"},
    "constant set in a state_dict": {"optimizer": partial(OwnStateFrankWolfe, kind="constant")},
    "wrapped strategy": {"strategy": Wrapper()},
}

UNBOUND = {
    "number": {"strategy": Gossip(lambda _: 1.0, lambda kept, _: 0.9 * kept, lambda kept, _, G: kept * G)},
    "entry of each node": {"strategy": Gossip(lambda _: torch.ones(4), lambda kept, _: 0.9 * kept)},
    "record": {"strategy": Gossip(lambda _: None, lambda _, nodes: (nodes.step, 0.5))},
    "path of a rank": {"strategy": Gossip(lambda _: None, lambda _, nodes: Path(f"node_{nodes.ids[0]}"))},
}
BOUND = {
    "rows": {"strategy": Gossip(lambda nodes: 0 * nodes.X, add_rows, use_rows)},
    "late rows": {"strategy": Gossip(lambda _: None, add_rows, use_rows)},
    "rows in a state_dict": {"strategy": OwnState(lambda nodes: 0 * nodes.X, add_rows, use_rows)},
    "list": {"strategy": Gossip(lambda nodes: [0] * len(nodes), lambda kept, _: [count + 1 for count in kept])},
}


def train(parts, name="study", every=4, **options):
    torch.manual_seed(0)
    x = torch.randn(64, 4)
    options = {"steps": 12, "nodes": 4, "batch_size": 4, "eval_every": 2, "engine": "loop", "name": name} | options
    overrides = {"trainer.params.checkpoint_every": every}
    (run,) = gs.train(
        torch.nn.Linear(4, 2), (x, x[:, :2].argmax(1)), overrides=overrides, resume=True, **parts, **options
    ).runs
    return run
