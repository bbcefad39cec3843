"""Any two options of `train` and `minimize` hold together, or a refusal names one of them.

Few calls cover all pairs, since each has many options. A call that runs is checked without a reference: its metrics,
its work, and that it resumes to the same bits. If a call is refused, the options that the refusal names are tried in
calls of their own, and the others without them.

That search takes hundreds of runs, so it is a check for releases. Its short version has one call for a strategy of each
kind, with as many options as hold together.
"""

import io
import itertools
import math
import random
from collections import Counter
from contextlib import redirect_stdout
from functools import partial

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs
from gossipsim.trainers.checkpoints import CheckpointFolder
from tests.settings.calls import (
    BATCH,
    HELD_OUT,
    NODES,
    RADIUS,
    ROWS,
    SHARDS,
    SIZES,
    TRAINING,
    Net,
    X,
    Y,
    attempt,
    build_paper_example,
    squares,
)

STEPS, LOCAL_STEPS, ATTACKER = 6, 2, 2
SERVERS = ("FedAvg", "FedProx", "SCAFFOLD", "DiLoCo")
SERVER_OPTIONS = {"participation": 0.5, "local_epochs": 2, "reset_optimizer": True}
PAPERS = ("ngc", "dispfl", "epidemic", "dfedsam", "feddyn")

NETWORK = {
    "topology": ["directed_ring", "OnePeerExponential", "RandomMatching"],
    "compression": ["TopK", "QSGD", "LowRank"],
    "links": ["drop", "churn", "delay"],
}
SWITCHES = ("initial", "schedule", "until", "callbacks")
FACTORS = {
    "train": {
        "strategy": [
            "DPSGD",
            "GradientTracking",
            "ExactDiffusion",
            "CHOCO",
            "ADPSGD",
            "ClippedGossip",
            *SERVERS,
            *PAPERS,
        ],
        "optimizer": ["Adam", "StochasticFrankWolfe", "Muon", "Scion"],
        **NETWORK,
        "byzantine": ["sign_flip", "label_flip"],
        **{name: ["on"] for name in (*SWITCHES, *SERVER_OPTIONS)},
        **{name: ["on"] for name in ("loader", "privacy", "personal", "batchnorm", "dropout", "training_step", "ema")},
    },
    "minimize": {
        "strategy": ["DstoFW", "FedFW", "NIDS", "CHOCO", "AllReduce", "FedAvg", "epidemic"],
        "problem": ["constraint", "regularizer"],
        **NETWORK,
        **{name: ["on"] for name in (*SWITCHES, "batch_size", "tol", "participation")},
    },
}

WORDS = {
    "topology": ("topology", "graph", "mixing"),
    "problem": ("constraint", "regularizer", "feasible set"),
    "batchnorm": ("statistics across samples",),
    "byzantine": ("byzantine", "label_flip"),
}
"""The words by which a refusal names a factor, if not by its name or its level."""


def is_expressible(options):
    """Whether the API has arguments for all of these."""
    return not options.keys() & SERVER_OPTIONS or options.get("strategy") in SERVERS


def list_pairs(options):
    return set(itertools.combinations(sorted(options.items()), 2))


def cover_pairs(factors):
    """Calls that have each pair at least once. Each starts with an open pair, and adds the levels that close most."""
    rng = random.Random(0)
    items = [(factor, level) for factor, levels in factors.items() for level in levels]
    pairs = [(a, b) for a, b in itertools.combinations(sorted(items), 2) if a[0] != b[0]]
    open_pairs = {pair for pair in pairs if "strategy" not in dict(pair) or is_expressible(dict(pair))}
    while open_pairs:
        options = dict(rng.choice(sorted(open_pairs)))
        if not is_expressible(options):
            options["strategy"] = rng.choice([name for name in SERVERS if name in factors["strategy"]])
        for factor in rng.sample(list(factors), len(factors)):
            candidates = [options | {factor: level} for level in factors[factor] if factor not in options]
            candidates = [options, *filter(is_expressible, candidates)]
            options = max(candidates, key=lambda candidate: len(list_pairs(candidate) & open_pairs))
        yield options, list_pairs(options) & open_pairs
        open_pairs -= list_pairs(options)


class CountsSteps:
    """A callback with a state, which a resumed run must restore."""

    def __init__(self):
        self.steps = 0

    def on_step(self, run):
        self.steps += 1

    def metrics(self, run):
        return {"seen_steps": self.steps}


def training_step(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def build_strategy(options):
    name = options["strategy"]
    if name in SERVERS:
        params = {option: value for option, value in SERVER_OPTIONS.items() if option in options}
        return getattr(gs.strategies, name)(
            **({} if "local_epochs" in params else {"local_steps": LOCAL_STEPS}), **params
        )
    if name in PAPERS:
        return build_paper_example(name)
    if name == "CHOCO":
        return gs.strategies.CHOCO(gs.compression.TopK(0.25), gamma=0.2)
    return gs.strategies.ClippedGossip(0.05) if name == "ClippedGossip" else name


def list_shared_arguments(options):
    links = {
        "drop": {"drop": 0.4},
        "churn": {"churn": {"leave": 0.3, "back": 0.5}},
        "delay": {"compute": 0.01, "latency": 0.01, "uplink": 1e5},
    }
    compressors = {"TopK": 0.25, "QSGD": 15, "LowRank": 1}
    builders = {
        "strategy": lambda _: build_strategy(options),
        "topology": lambda level: level,
        "compression": lambda level: getattr(gs.compression, level)(compressors[level]),
        "links": lambda level: gs.network.Links(**links[level]),
        "schedule": lambda _: partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.8),
        "until": lambda _: {"train_loss": 1e-9} if "privacy" not in options else {"epsilon": 1e3},
        "callbacks": lambda _: [CountsSteps()],
    }
    arguments = {name: build(options[name]) for name, build in builders.items() if name in options}
    overrides = {"trainer.params.checkpoint_every": 2}
    return arguments | {"steps": STEPS, "eval_every": 3, "engine": "loop", "overrides": overrides}


def list_train_arguments(options):
    model = partial(Net, 4, "batchnorm" in options, "dropout" in options)
    optimizers = {
        None: partial(torch.optim.SGD, lr=0.1, momentum=0.9),
        "Adam": partial(torch.optim.Adam, lr=0.02),
        "StochasticFrankWolfe": partial(gs.optim.StochasticFrankWolfe, constraint=gs.optim.constraints.L2(RADIUS)),
        "Muon": partial(gs.optim.Muon, lr=0.05),
        "Scion": partial(gs.optim.Scion, lr=0.02),
    }
    arguments = list_shared_arguments(options) | {"model": model, "test": HELD_OUT, "partition": SHARDS}
    arguments |= {"optimizer": optimizers[options.get("optimizer")], "train": TRAINING, "batch_size": BATCH}
    if "loader" in options:
        arguments["train"] = DataLoader(TensorDataset(*TRAINING), BATCH, shuffle=True)
    if "initial" in options:
        arguments["initial"] = gs.per_node([(torch.manual_seed(node), model())[1] for node in range(NODES)])
    if "byzantine" in options:
        arguments["byzantine"] = {"nodes": [ATTACKER], "attack": options["byzantine"]}
    if "schedule" in options:
        arguments["schedule_every"] = "step"
    values = {
        "privacy": {"noise_multiplier": 1.5, "seeded": True},
        "personal": ["head.*"],
        "training_step": training_step,
        "ema": 0.5,
    }
    return arguments | {name: value for name, value in values.items() if name in options}


def list_minimize_arguments(options):
    starts = [torch.full((2, 3), 0.05 * node).double() for node in range(NODES)]
    arguments = list_shared_arguments(options) | {"functions": squares, "data": ROWS}
    arguments["x0"] = gs.per_node(starts) if "initial" in options else starts[0]
    if options.get("problem") == "regularizer":
        arguments["regularizer"] = gs.optim.regularizers.L1(0.1)
    elif "problem" in options or options.get("strategy") in ("DstoFW", "FedFW"):
        arguments["constraint"] = gs.optim.constraints.L1(RADIUS)
    return arguments | {name: value for name, value in {"batch_size": BATCH, "tol": 1e-12}.items() if name in options}


def call(api, options, name, **further):
    arguments = list_train_arguments(options) if api == "train" else list_minimize_arguments(options)
    return attempt(getattr(gs, api), **arguments, name=name, **further)


def check_metrics(api, options, run):
    """The last record equals what the returned models give."""
    if api == "minimize":
        (x,) = (p.detach() for p in run.model().parameters())  # the mean without absent nodes
        penalty = 0.1 * x.abs().sum() * (options.get("problem") == "regularizer")
        assert run.last["train_loss"] == pytest.approx(float(sum(squares(x, *rows) for rows in ROWS) / NODES + penalty))
        return
    honest = [node for node in range(NODES) if node != ATTACKER or "byzantine" not in options]
    mean = run.model()
    with torch.no_grad():
        expected = {
            "test_loss": cross_entropy(mean(HELD_OUT[0]), HELD_OUT[1]),
            "local_test_loss_mean": np.mean([cross_entropy(run.model(k)(HELD_OUT[0]), HELD_OUT[1]) for k in honest]),
            "train_loss": np.mean([cross_entropy(mean(X[SHARDS[k]]), Y[SHARDS[k]]) for k in honest]),
        }
    for name, value in expected.items():
        assert run.last[name] == pytest.approx(float(value), rel=1e-4), name


def check_work(options, run):
    """The run has taken the rounds and gradients that its settings mean."""
    strategy = options.get("strategy")
    local_steps = LOCAL_STEPS if strategy in (*SERVERS, "dispfl", "dfedsam", "feddyn") else 1
    if options.get("links") == "churn":  # rounds without any node have no step
        assert run.last["step"] == STEPS
        return
    assert run.last["round"] == (STEPS if "local_epochs" in options else STEPS // local_steps)
    if "participation" not in options and strategy not in ("ngc", "DstoFW", "feddyn"):
        batches = 2 * sum(math.ceil(size / BATCH) for size in SIZES) if "local_epochs" in options else NODES
        assert run.last["gradient_evals"] == STEPS * batches * (2 if strategy == "dfedsam" else 1)


def check_resume(api, options, run, name, monkeypatch, processes):
    """A run that fails half way and continues on that many processes has the same bits and records."""
    with monkeypatch.context() as patch:
        patch.setenv("GOSSIPSIM_FAULTS", "raise:node=1,step=3")
        failed = call(api, options, name).run
    assert failed.status == "failed"
    has_checkpoint = bool(CheckpointFolder(failed.directory, failed.key).names())  # a long round has not ended yet
    with redirect_stdout(io.StringIO()) as output:
        resumed = call(api, options, name, processes=processes, resume=True).run
    assert ("resuming from step" in output.getvalue()) == has_checkpoint
    assert resumed.directory == failed.directory
    assert resumed.summary["params_sha256"] == run.summary["params_sha256"]
    assert resumed.history == run.history


def find_named_factors(options, refusal):
    refusal = refusal.lower()

    def is_named(factor):
        words = [factor, *WORDS.get(factor, ())]
        return any(word in refusal for word in words) or (
            options[factor] != "on" and options[factor].lower() in refusal
        )

    return [factor for factor in options if is_named(factor)]


def check_pairs(api, options, pairs, monkeypatch, counts):
    """Checks the call. After a refusal, checks its pairs in calls that lack one of two named options each."""
    counts["calls"] += 1
    name = f"call{counts['calls']}"
    outcome = call(api, options, name)
    if outcome.run is not None:
        assert outcome.run.status == "complete", (options, outcome.run.error)
        check_metrics(api, options, outcome.run)
        check_work(options, outcome.run)
        processes = 1 if counts["pairs that hold"] else 2  # the first call of a case has the most options
        check_resume(api, options, outcome.run, f"{name}_resumed", monkeypatch, processes)
        counts["pairs that hold"] += len(pairs)
        return
    named = find_named_factors(options, outcome.messages)
    assert named, (options, outcome.messages)
    for factor in sorted(named, key=lambda factor: factor == "strategy"):
        fewer = {other: level for other, level in options.items() if other != factor}
        if not is_expressible(fewer):
            fewer = {other: level for other, level in fewer.items() if other not in SERVER_OPTIONS}
        if covered := pairs & list_pairs(fewer):
            check_pairs(api, fewer, covered, monkeypatch, counts)
            pairs = pairs - covered
    # The remaining pairs consist of named options, but the conflict may lie between two others.
    for pair in sorted(pairs):
        alone = dict(pair) if is_expressible(dict(pair)) else dict(pair) | {"strategy": options["strategy"]}
        if alone == options:
            counts["pairs refused"] += 1
        else:
            check_pairs(api, alone, {pair}, monkeypatch, counts)


CALLS = [
    pytest.param(api, options, pairs, id=f"{api}-{number}")
    for api, factors in FACTORS.items()
    for number, (options, pairs) in enumerate(cover_pairs(factors))
]


KINDS = {"train": ("ClippedGossip", "SCAFFOLD", "dispfl"), "minimize": ("FedAvg",)}


def list_first_calls():
    """The first call of each strategy in `KINDS`, which has the most options."""
    calls = {}
    for api, options, _ in (case.values for case in CALLS):
        if options.get("strategy") in KINDS[api]:
            calls.setdefault((api, options["strategy"]), options)
    return [pytest.param(api, options, id=f"{api}-{strategy}") for (api, strategy), options in calls.items()]


RESUMED_ON_TWO_PROCESSES = ("SCAFFOLD", "dispfl")


@pytest.mark.slow
@pytest.mark.parametrize(("api", "options"), list_first_calls())
def test_strategy_holds_with_all_options_that_no_refusal_names(api, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    while (outcome := call(api, options, "whole")).run is None:
        named = [factor for factor in find_named_factors(options, outcome.messages) if factor != "strategy"]
        assert named, (options, outcome.messages)
        options = {factor: level for factor, level in options.items() if factor != named[0]}
    assert outcome.run.status == "complete", (options, outcome.run.error)
    check_metrics(api, options, outcome.run)
    check_work(options, outcome.run)
    processes = 2 if options["strategy"] in RESUMED_ON_TWO_PROCESSES else 1
    check_resume(api, options, outcome.run, "resumed", monkeypatch, processes)


@pytest.mark.release
@pytest.mark.parametrize(("api", "options", "pairs"), CALLS)
def test_options_hold_together_or_are_refused_by_name(api, options, pairs, tmp_path, monkeypatch, record_property):
    monkeypatch.chdir(tmp_path)
    counts = Counter()
    check_pairs(api, options, pairs, monkeypatch, counts)
    assert counts["pairs that hold"] + counts["pairs refused"] == len(pairs)
    record_property("counts", dict(counts))
