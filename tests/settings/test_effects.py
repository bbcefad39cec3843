"""Every argument of `train` and `minimize` acts, or a message names it.

A case changes one argument of a tiny call. The result differs, or the call is refused or warned with that argument's
name. The arguments come from the signatures, so a new one must get a value below or be declared neutral.

Plain gossip gets every argument. A strategy of each kind gets one that it could overlook.
"""

import inspect
import re
from functools import cache, partial

import networkx as nx
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.testing.verification.theory import list_builtin_strategies
from tests.examples.papers import METHODS as PAPERS
from tests.settings.calls import (
    BATCH,
    HELD_OUT,
    NODES,
    ROWS,
    SHARDS,
    STEPS,
    TRAINING,
    Net,
    attempt,
    build_paper_example,
    frank_wolfe,
    squares,
)

L1 = gs.optim.constraints.L1


def name_builtin(spec):
    path = spec if isinstance(spec, str) else spec["class"]
    return path.rpartition(".")[2]


def shorten_rounds(spec):
    """Rounds that fit into a tiny run."""
    spec = {"class": spec, "params": {}} if isinstance(spec, str) else spec
    takes = inspect.signature(getattr(gs.strategies, name_builtin(spec))).parameters
    short = {name: value for name, value in {"local_steps": 2, "probability": 0.7}.items() if name in takes}
    return spec | {"params": spec.get("params", {}) | short}


STRATEGIES = {
    **{name_builtin(spec): partial(shorten_rounds, spec) for spec in list_builtin_strategies()},
    **{
        f"{paper.name}{suffix}": partial(build_paper_example, paper.file, has_claims=not suffix)
        for paper in PAPERS
        for suffix in ("", " without claims")
    },
}
NEED_A_SET = ("DstoFW", "DMFW")


def list_base_arguments(function, strategy):
    arguments = {"strategy": STRATEGIES[strategy](), "steps": STEPS, "batch_size": BATCH, "eval_every": 2}
    arguments |= {"engine": "loop", "topology": "ring"}
    arguments["overrides"] = {"trainer.params.log_every": 1}  # `monitor` acts between the evaluations
    needs_set = strategy.startswith(NEED_A_SET)
    if function is gs.minimize:
        arguments |= {"functions": squares, "x0": torch.full((6,), 0.1).double(), "data": ROWS}
        return arguments | ({"constraint": L1(2.0)} if needs_set else {"lr": 0.05})
    arguments |= {"model": Net, "train": TRAINING, "val": HELD_OUT, "partition": SHARDS}
    return arguments | {"optimizer": frank_wolfe() if needs_set else partial(torch.optim.SGD, lr=0.1)}


def halve_loss(output, target):
    return nn.functional.cross_entropy(output, target) / 2


def halve_step(model, batch):
    return halve_loss(model(batch[0]), batch[1])


def collate_doubled(samples):
    inputs, targets = torch.utils.data.default_collate(samples)
    return 2 * inputs, targets


def double_gradient(x, A, b):
    return 2 * A.T @ (A @ x - b) / len(b)


DECAY = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5)
SHARED = {
    "topology": [{"topology": "star"}],
    "mixing": [{"mixing": 0.6 * torch.eye(NODES).double().numpy() + 0.2 * nx.to_numpy_array(nx.cycle_graph(NODES))}],
    "compression": [{"compression": gs.compression.TopK(0.25)}],
    "links": [
        {"links": gs.network.Links(drop=0.5)},
        {"links": gs.network.Links(absences=[{"nodes": [0, 1], "leave": 0, "back": 2}])},
        {"links": gs.network.Links(compute=0, latency=0.5)},
        {"links": gs.network.Links(compute=0.5)},
    ],
    "budget": [{"budget": {"bytes_sent": 500}}],
    "until": [{"until": {"train_loss": 1e3}}],
    "callbacks": [{"callbacks": [lambda run: {"seen": run.step}]}],
    "overrides": [{"overrides": {"optimizer.clip_grad_norm": 0.01}}],
    "schedule": [{"schedule": DECAY}],
    "lr": [{"lr": 0.02}],
    "steps": [{"steps": 2 * STEPS}],
    "batch_size": [{"batch_size": 2}],
    "eval_every": [{"eval_every": 4}],
}
CHANGES = {
    gs.train: SHARED
    | {
        "model": [{"model": partial(Net, 5)}],
        "train": [{"train": (2 * TRAINING[0], TRAINING[1])}],
        "test": [{"test": HELD_OUT}],
        "val": [{"val": TRAINING}],
        "collate": [{"collate": collate_doubled}],
        "loss": [{"loss": halve_loss}],
        "metrics": [{"metrics": {"half": halve_loss}}],
        "training_step": [{"training_step": halve_step}],
        "optimizer": [
            {"optimizer": partial(torch.optim.SGD, lr=0.1, weight_decay=0.5)},
            {"optimizer": partial(torch.optim.Adam, lr=0.1)},
        ],
        "schedule": [{"schedule": DECAY, "schedule_every": "step"}],
        "epochs": [{"epochs": 2, "steps": None}],
        "initial": [{"initial": Net()}],
        "augment": [{"augment": lambda batch, generator: 2 * batch}],
        "label_smoothing": [{"label_smoothing": 0.3}],
        "ema": [{"ema": 0.5}],
        "clip_grad_norm": [{"clip_grad_norm": 0.01}],
        "nodes": [{"nodes": 2, "partition": "IID"}],
        "partition": [{"partition": SHARDS[::-1]}],
        "personal": [{"personal": ["head.weight"]}],
        "average_buffers": [{"average_buffers": True}],
        "merge": [{"merge": True}],
        "privacy": [{"privacy": {"noise_multiplier": 1.0, "seeded": True}}],
        "byzantine": [{"byzantine": {"nodes": [1, 2], "attack": "sign_flip"}}],
        "eval_samples": [{"eval_samples": 8}],
        "last_eval_samples": [{"last_eval_samples": 8}],
        "patience": [{"patience": 1}],
        "watch": [{"watch": "val_accuracy"}],
        "keep_best": [{"keep_best": True}],
        "monitor": [{"monitor": "light"}],
        "keep_nodes": [{"keep_nodes": False}],
    },
    gs.minimize: SHARED
    | {
        "functions": [{"functions": lambda x, A, b: 2 * squares(x, A, b)}],
        "x0": [{"x0": torch.zeros(6).double()}],
        "grad": [{"grad": double_gradient}],
        "data": [{"data": ROWS[::-1]}],
        "nodes": [{"nodes": 2, "data": ROWS[:2]}],
        "constraint": [{"constraint": L1(0.61)}],  # x0 has the norm 0.6, so the first steps reach the boundary
        "regularizer": [{"regularizer": gs.optim.regularizers.L1(0.5)}],
        "optimum": [{"optimum": 0.0}],
        "metrics": [{"metrics": "nonzeros"}],
        "optimizer": [{"optimizer": torch.optim.Adam}],
        "step_size": [{"step_size": 0.1}],
        "tol": [{"tol": 1e3}],
    },
}
"""Argument -> the ways to change it."""

NEUTRAL = {
    "strategy": "the cases vary it",
    **dict.fromkeys(("device", "engine", "processes", "jobs", "eval_batch_size"), "it must not change results"),
    **dict.fromkeys(("on_error", "name", "resume", "new", "track"), "it decides what is done with runs"),
    **dict.fromkeys(("input", "target", "tokenizer", "max_length"), "it reads data, before any strategy"),
    **dict.fromkeys(("threads", "accumulate", "precision"), "it changes only the rounding"),
    "ignore_warnings": "it decides what is printed",
    "seeds": "a method without random draws has one result",
    **dict.fromkeys(("targets", "figures", "rank_by", "within"), "they are read from the records afterwards"),
    **dict.fromkeys(("problem", "method"), "they hold other arguments"),
    "selection": "it decides which runs there are",
    "schedule_every": "it is part of the schedule",
}

MUST_TRAIN = {"byzantine", "constraint", "regularizer", "compression", "privacy", "lr", "schedule", "step_size"}
"""These also change records without an effect on training, so the parameters must differ."""

NAMES_IN_MESSAGES = {"overrides": "clip_grad_norm", "constraint": "constraint|feasible set", "links": "links|drop"}
NAMES_IN_MESSAGES |= {"topology": "topology|graph", "nodes": "nodes|topology"}


@pytest.mark.parametrize("function", CHANGES, ids=lambda function: function.__name__)
def test_every_argument_has_a_value_or_is_neutral(function):
    arguments = set(inspect.signature(function).parameters)
    assert arguments - set(NEUTRAL) == set(CHANGES[function])


def describe(run, argument):
    parameters = run.parameters().tobytes()
    if argument in MUST_TRAIN:
        return parameters
    if argument == "monitor":  # it changes only the records between evaluations
        return run.steps
    history = [{name: value for name, value in record.items() if name != "sim_time" or value} for record in run.history]
    return parameters, history, run.summary.get("watch")


@cache
def run_base(function, strategy, folder):
    """The call without a change. Its run can be read as long as the folder exists."""
    return attempt(
        function, **list_base_arguments(function, strategy), name=f"{function.__name__}_{strategy}".replace(" ", "_")
    )


FOR_STRATEGIES = {
    gs.train: {
        "FedAvg": ["privacy"],
        "ADPSGD": ["schedule"],
        "CHOCO": ["byzantine"],
        "SCAFFOLD": ["topology"],
        "LocalOnly": ["budget"],
        "HyperGradientPush": ["compression"],  # it needs `val`
        "DMFW without claims": ["lr"],
        "FedDyn without claims": ["topology"],
        "EpidemicLearning without claims": ["mixing"],
        "DisPFL without claims": ["byzantine"],
    },
    gs.minimize: {
        "DstoFW": ["regularizer"],
        "NIDS": ["optimizer"],
        "NGC without claims": ["compression"],
        "FedDyn": ["step_size"],
    },
}
"""Strategy -> arguments that it could overlook."""


def list_cases():
    cases = [(function, "LocalThenGossip", argument) for function, changes in CHANGES.items() for argument in changes]
    for function, strategies in FOR_STRATEGIES.items():
        cases += [(function, strategy, argument) for strategy, names in strategies.items() for argument in names]
    return [pytest.param(*case, id=f"{case[0].__name__}-{case[1]}-{case[2]}") for case in cases]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("effects")


@pytest.mark.slow
@pytest.mark.parametrize(("function", "strategy", "argument"), list_cases())
def test_argument_acts_or_is_named(function, strategy, argument, folder, monkeypatch, request, capsys):
    monkeypatch.chdir(folder)
    base = run_base(function, strategy, folder)
    assert base.has_run, base.messages
    assert "no effect" not in base.messages
    for index, change in enumerate(CHANGES[function][argument]):
        name = f"{request.node.callspec.id} {index}".replace(" ", "_")
        changed = attempt(function, **list_base_arguments(function, strategy) | change, name=name)
        if changed.has_run and describe(changed.run, argument) != describe(base.run, argument):
            continue
        if (strategy, argument) == ("LocalOnly", "budget"):  # a baseline that sends nothing deserves no warning
            assert "before it has spent its budget" in capsys.readouterr().out
            continue
        new_messages = [line for line in changed.messages.splitlines() if line not in base.messages]
        assert re.search(NAMES_IN_MESSAGES.get(argument, argument), "\n".join(new_messages)), (change, new_messages)
