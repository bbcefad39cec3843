"""The strategies in examples/papers equal independent recursions and obey the laws."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import gossipsim as gs
from gossipsim import testing
from gossipsim.testing.first_run import parts_of
from tests.examples import recursions
from tests.examples.papers import ASYNCHRONOUS, CLIENTS, DEEP, METHODS, Method
from tests.examples.recursions import N
from tests.helpers import Config, config, spec
from tests.laws.grids import fingerprints

FOLDER = Path(__file__).parents[2] / "examples" / "papers"
HERE = "tests.examples.test_papers"
ROUNDS = 6


each_method = pytest.mark.parametrize("method", METHODS, ids=lambda method: method.file)


class Task:
    """The data of the recursions."""

    input_shape = (4,)
    num_classes = 3

    def __init__(self, nodes: int = N) -> None:
        inputs = torch.tensor(recursions.INPUTS)
        labels = torch.tensor(recursions.LABELS)
        self.train = TensorDataset(inputs[:40], labels[:40])
        self.val = self.test = TensorDataset(inputs[40:], labels[40:])
        self.shards = [torch.tensor(shard) for shard in recursions.SHARDS[:nodes]]
        self.val_shards = [torch.tensor(shard - 40) for shard in recursions.VAL_SHARDS[:nodes]]

    def loss_fn(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(output, target)

    def metrics_fn(self, output: torch.Tensor, target: torch.Tensor) -> dict[str, float]:
        return {}


class Softmax(torch.nn.Module):
    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.tensor(recursions.START[:12].reshape(3, 4)))
        self.bias = torch.nn.Parameter(torch.tensor(recursions.START[12:]))
        self.dropout = torch.nn.Dropout(dropout)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.dropout(inputs) @ self.weight.T + self.bias


def triangle_with_tail() -> nx.Graph:
    return nx.Graph(recursions.EDGES)


class Draws:
    """Keeps the random numbers of the last round, which depend only on seed, node, round and name."""

    def __init__(self, name: str, shape: list[int], operation: str = "rand", shared: bool = False) -> None:
        self.draw = lambda nodes: getattr(nodes, operation)(name, *shape, shared=shared)
        if operation == "uniform":
            self.draw = lambda nodes: torch.from_numpy(nodes.uniform(name, nodes.round))

    def init(self, nodes: Any, mix: Any) -> None:
        pass

    def round(self, nodes: Any, mix: Any) -> None:
        nodes.descend()
        self.last = self.draw(nodes).numpy()


def build_config(strategy: Config, *, noisy: bool = False, steps: int = ROUNDS) -> Config:
    """With `noisy`, a run has dropout and momentum."""
    trainer = {"steps": steps, "batch_size": 4, "dtype": "float64", "log_every": 1}
    model = spec(f"{HERE}.Softmax", dropout=0.2 * noisy)
    optimizer = spec("torch.optim.SGD", lr=recursions.LR, momentum=0.5 * noisy)
    for method in METHODS:
        if method.spec["class"] == strategy["class"] and method.optimizer:
            optimizer = method.optimizer
    topology = f"{HERE}.triangle_with_tail"
    return config(f"{HERE}.Task", model, optimizer, nodes=N, topology=topology, trainer=trainer, strategy=strategy)


def draw_batches(experiment: Config) -> Iterator[list[Any]]:
    """The samples of all nodes, step by step."""
    parts = parts_of(experiment)
    order = parts.recipe().order(parts.shards, parts.trainer.batch_size, parts.run.seed, list(range(N)))
    while True:
        yield [np.array(order.next(node).tolist()) for node in range(N)]


@pytest.fixture(autouse=True)
def examples_on_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(FOLDER)


def test_every_file_is_tested_and_listed() -> None:
    names = {file.stem for file in FOLDER.glob("*.py")}
    assert names == {method.file for method in METHODS} | set(ASYNCHRONOUS) | set(DEEP)
    assert [name for name in names if f"({name}.py)" not in (FOLDER / "README.md").read_text()] == []


@pytest.mark.slow
@each_method
def test_strategy_equals_its_recursion(method: Method, tmp_path: Path) -> None:
    params = dict(method.params)
    if method.draws:
        parts = parts_of(build_config(spec(f"{HERE}.Draws", **method.draws)))
        params["draws"] = [parts.strategy.last for _ in testing.states(parts, ROUNDS)]
    experiment = build_config(method.spec, steps=ROUNDS * method.params.get("local_steps", 1))
    batches: Any = draw_batches(experiment)
    if method.draws is CLIENTS:  # a client draws batches only in the rounds in which it takes part
        batches = [map(itemgetter(node), own) for node, own in enumerate(itertools.tee(batches, N))]
    recursion = getattr(recursions, method.file)(batches, **params)
    *_, expected = itertools.islice(recursion, ROUNDS)
    run = gs.run(experiment, processes=1, workflow=tmp_path).runs[0]
    assert run.status == "complete", run.error
    np.testing.assert_allclose(run.parameters(), expected, rtol=0, atol=1e-11)


@pytest.mark.release
def test_strategies_give_the_same_bytes_on_one_two_and_all_processes(tmp_path: Path) -> None:
    experiment = build_config(METHODS[0].spec, noisy=True)
    experiment["trainer"]["params"]["eval_every"] = None  # every step still has a record
    optimizers = [build_config(method.spec, noisy=True)["tasks"][0]["optimizers"][0] for method in METHODS]
    experiment["zip"] = {"strategy": [method.spec for method in METHODS], "optimizer": optimizers}
    alone, *others = (fingerprints(experiment, count, tmp_path / str(count)) for count in (1, 2, N))
    assert len(alone) == len(METHODS)
    assert others == [alone, alone]


CHANGE_THE_STEP = {"dfedsam", "dispfl", "hdo", "dm_hsgd", "hypergradient_push", "desgtfw", "dmfw", "gt_saga"}
HAVE_A_SERVER = {"feddyn", "fednova", "ditto", "fedmuon", "sparse_loco"}
NAME_PEERS_BY_ID = {"epidemic", "dac", "d_cliques", "sparse_loco"}
NEED_MORE_THAN_BATCHES = {"dac", "hypergradient_push", "fednova", "gt_saga"}
EXCEPTIONS = {
    "degenerate": CHANGE_THE_STEP | HAVE_A_SERVER,
    "light cone": set(),
    "relabelling": NAME_PEERS_BY_ID,
    "resume": set(),
    "traffic": set(),
}
"""Laws, and the methods to which they do not apply."""


def select_methods(*files: str) -> list[Method]:
    by_file = {method.file: method for method in METHODS}
    return [by_file[file] for file in files]


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    select_methods("fednova", "dmfw"),
    ids=lambda method: method.file,
)
def test_check_skips_the_laws_that_do_not_apply(method: Method) -> None:
    exceptions = EXCEPTIONS | {"own loop": NEED_MORE_THAN_BATCHES}
    skipped = {law for law, files in exceptions.items() if method.file in files}
    if method.file != "dmfw":
        skipped.add("feasibility")
    assert set(testing.laws.LAWS) - set(testing.list_laws(build_config(method.spec))) == skipped


SUBJECTS = {
    "resume": select_methods("dispfl", "gt_saga", "sparse_loco", "dac"),
    "traffic": select_methods("hypergradient_push", "ngc", "fednova"),
    "degenerate": select_methods("epidemic"),
    "light cone": select_methods("dfedsam"),
    "relabelling": select_methods("ngc"),
}


@pytest.mark.slow(only=["resume-dac", "degenerate-epidemic", "light cone-dfedsam"])
@pytest.mark.parametrize(
    ("law", "method"),
    [pytest.param(law, method, id=f"{law}-{method.file}") for law, methods in SUBJECTS.items() for method in methods],
)
def test_strategy_obeys_the_law(law: str, method: Method) -> None:
    testing.laws.LAWS[law](build_config(method.spec, noisy=True))


@pytest.mark.slow
def test_decentralized_has_the_bits_of_the_simulator() -> None:
    (method,) = select_methods("dfedsam")
    testing.own_loop(build_config(method.spec, noisy=True))


@pytest.mark.parametrize("file", ["dac", "hypergradient_push", "gt_saga"])
def test_decentralized_refuses_a_strategy_that_needs_more_than_batches(file: str) -> None:
    (method,) = (method for method in METHODS if method.file == file)
    model = Softmax()
    with pytest.raises(gs.ConfigError, match=rf"{method.name} .* your loop .*; use gs\.train"):
        gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1), method.spec)


def test_d_cliques_refuses_a_clique_whose_nodes_are_not_neighbors(tmp_path: Path) -> None:
    with pytest.raises(gs.ConfigError, match="nodes 0 and 3 share a clique of size 4"):
        gs.run(build_config(spec("d_cliques.DCliques", size=4)), workflow=tmp_path)
