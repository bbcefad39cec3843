"""A `training_step` gets the node's steps. A counter that runs too fast is refused, unless it is only printed."""

import copy
import runpy
import textwrap
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import gossipsim as gs
from gossipsim.spec.introspection.log_variables import VariableFlow
from gossipsim.spec.introspection.outside_changes import SharedNumbers
from gossipsim.trainers.counters import NumberWatch

pytestmark = pytest.mark.usefixtures("in_tmp_path")

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
OPTIONS = {"steps": 6, "batch_size": None, "optimizer": "SGD", "lr": 0.1, "on_error": "raise", "processes": 1}


def warm_up(model, batch, step):
    return cross_entropy(model(batch[0]), batch[1]) + step / 10 * model.weight.square().sum()


class FailOnce:
    def on_step(self, run):
        if run.step == 4 and not (mark := Path("failed")).exists():
            mark.touch()
            raise KeyError


@pytest.mark.slow
def test_resumed_warm_up_is_that_of_gradient_descent():
    model = nn.Linear(4, 2)
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for step in range(6):
        optimizer.zero_grad()
        warm_up(plain, (X, Y), step).backward()
        optimizer.step()

    options = OPTIONS | {
        "nodes": 4,
        "topology": "complete",
        "overrides": {"trainer.params.checkpoint_every": 1},
        "resume": True,
    }
    train = partial(gs.train, model, (X, Y), training_step=warm_up, callbacks=[FailOnce()], **options)
    with pytest.raises(KeyError):
        train()
    (run,) = train().runs
    torch.testing.assert_close(run.model().weight, plain.weight)
    assert run.last["train_loss"] == pytest.approx(warm_up(plain, (X, Y), 6).item())


def test_node_counts_only_its_own_steps():
    seen = {}

    def record(model, batch, *, step):
        if model.training:
            seen.setdefault(id(model), []).append(step)
        return cross_entropy(model(batch[0]), batch[1])

    strategy = gs.strategies.FedAvg(local_steps=2, participation=1 / 3)
    gs.train(nn.Linear(4, 2), (X, Y), training_step=record, strategy=strategy, **OPTIONS | {"nodes": 3, "steps": 12})
    assert sum(map(len, seen.values())) == 12
    assert len(seen) > 1
    assert all(steps == list(range(len(steps))) for steps in seen.values())


@pytest.mark.parametrize(
    ("training_step", "step"),
    [
        (partial(warm_up, step=100), 100),
        ({"class": f"{__name__}.warm_up", "params": {"step": 100}}, 100),
        ({"class": f"{__name__}.warm_up"}, 6),
    ],
)
def test_step_with_a_value_keeps_it(training_step, step):
    results = gs.train(nn.Linear(4, 2), (X, Y), training_step=training_step, nodes=1, **OPTIONS)
    assert results.runs[0].last["train_loss"] == pytest.approx(warm_up(results.model(), (X, Y), step).item())


@pytest.mark.parametrize(("nodes", "culprits"), [(1, "the evaluations"), (2, "several nodes")])
def test_shared_counter_is_refused(nodes, culprits):
    state = {"step": 0}

    def step(model, batch):
        if model.training or nodes == 1:
            state["step"] += 1
        return warm_up(model, batch, state["step"])

    with pytest.raises(ValueError, match=rf"{culprits} advance the counter state\['step'\].*batch, step\).*buffer"):
        gs.train(nn.Linear(4, 2), (X, Y), training_step=step, nodes=nodes, **OPTIONS)


def test_counter_of_one_node_is_accepted():
    calls = 0

    def step(model, batch):
        nonlocal calls
        calls += model.training
        return warm_up(model, batch, calls)

    gs.train(nn.Linear(4, 2), (X, Y), training_step=step, nodes=1, **OPTIONS)
    assert calls == 6


SCRIPT = """
import itertools, logging, torch
from types import SimpleNamespace

n, beta, total, counts, ticks = 0, 0.5, torch.zeros(()), [0], itertools.count()
state = {{"n": 0, "beta": 0.5}}
args = SimpleNamespace(n=0)

class Meter:
    def __init__(self):
        self.sum = 0
    def add(self, amount):
        self.sum += amount
    @property
    def mean(self):
        return self.sum / 2

meter = Meter()

class Scale:
    def __init__(self):
        self.sum = 2
    def apply(self, x):
        return x * self.sum

class Ticker:
    def __init__(self):
        self.ticks = 0
    def __call__(self):
        self.ticks += 1
        return self.ticks

class Logger:
    def __init__(self):
        self.lines = 0
        self.ticker = Ticker()
    def step(self):
        self.lines += 1
        return self.lines

scale, ticker, logger = Scale(), Ticker(), Logger()

def tick(entries):
    entries["n"] += 1

def weigh(x, entries):
    return x * entries["beta"]

def report(x, count):
    print(count)
    return x

def is_due():
    return n % 10 == 0

def step(x):
    global n, beta, total
{body}
    return x
"""

COUNTERS = [
    "n += 1; x = x * min(1, n / 40)",
    "n = n + 1\nif n > 40: x = 2 * x",
    "n += 1\nif n < 40: return x\nx = 2 * x",
    "old = state['n']; state['n'] = old + 1; x = x * old",
    "tick(state); x = x * state.get('n')",
    "state['beta'] *= 0.99; x = weigh(x, state)",
    "beta = min(1.0, beta + 0.01); x = x * beta",
    "state['n'] += 1; x = weigh(*[x], {'beta': state['n']})",
    "counts[0] += 1; x = x * counts[0]",
    "args.n += 1; x = x * args.n",
    "meter.add(1); x = x * meter.mean",
    "total += 1; x = x * total",
    "x = x * next(ticks)",
    "x = x * ticker()",
    "x = x * logger.step()",
    "x = x * logger.ticker()",
    "scale.sum += 1; x = scale.apply(x)",
    "n += 1; out = dict(loss=x * n); return out",
    "n += 1; out = {'loss': x, 'weight': n}; x = out['loss'] * out['weight']",
    "n += 1; y = 1\nfor _ in range(2):\n    x = x * y\n    if n > 40: y = 2",
]

ONLY_LOGS = [
    "n += 1",
    "n += 1\nif n % 10 == 0: print(n, x)",
    "n += 1\nif is_due():\n    text = f'step {n}'\n    logging.info(text)",
    "n += 1\nif n % 100 == 0:\n    with open('log', 'a') as file: file.write(str(n))",
    "n += 1\nif n % 10: return x\nprint(n)",
    "n += 1; x = report(x, n)",
    "n += 1; return {'loss': x, 'calls': n}",
    "tick(state); x = weigh(x, state) * state.get('beta')",
    "meter.add(1); print(meter.mean); x = x.sum()",
    "meter.add(1); x = scale.apply(x)",
    "n += 1\nif n % 10 == 0:\n    print(n)\n    return x",
    "print(ticker())",
    "print(logger.step(), logger.ticker())",
    "n += 1; return dict(loss=x, calls=n)",
    "n += 1; out = {'loss': x, 'calls': n}; return out",
    "n += 1; y = x; x = 2 * y\nif n % 10 == 0:\n    y = y.cpu()\n    print(y)",
]

NO_COUNTERS = [
    "beta = 0.9 * beta + x.item(); x = x / beta",
    "n = int(x) + 1; x = x * n",
    "n = 0; n += int(x); x = x * n",
    "n += 1; assert n < 1000",
    "n += 1\nwith torch.profiler.record_function(f'step {n}'): x = 2 * x",
    "if n == 0: args.weight = torch.ones(1)\nn += 1; x = x * args.weight",
]


def observe_steps(body):
    """The numbers that get a warning after two steps of two nodes."""
    Path("script.py").write_text(SCRIPT.format(body=textwrap.indent(body, "    ")))
    step = runpy.run_path("script.py", run_name="__main__")["step"]
    watch = NumberWatch(SharedNumbers([step], [step]), partial(VariableFlow, [step]), nodes=2)
    for inputs in [(1.0, 3.0), (2.0, 7.0)]:
        watch.begin_step()
        for x in inputs:
            step(torch.tensor(x))
        watch.end_step(gradients=2)
    return watch.list_state()


@pytest.mark.parametrize("body", COUNTERS)
def test_counter_is_found_in_any_form(body):
    with pytest.raises(ValueError, match="several nodes advance the counter"):
        observe_steps(body)


@pytest.mark.parametrize("body", [*ONLY_LOGS, *NO_COUNTERS])
def test_other_numbers_are_accepted(body):
    assert bool(observe_steps(body)) == (body in NO_COUNTERS)
