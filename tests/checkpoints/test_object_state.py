"""An object that gets the saved attributes of another one continues exactly like it."""

import csv
import io
import itertools
import logging
import random
import threading
from collections import defaultdict, deque
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import scipy.sparse.linalg
import torch

from gossipsim.spec.objects.state import ObjectState
from gossipsim.utils.trees import PackedTrees


class Meter:
    def __init__(self):
        self.total = 0
        self.itself = self

    def add(self):
        self.total += 2
        return self.total


def step(optimizer):
    (x,) = optimizer.param_groups[0]["params"]
    x.grad = x.detach() - 1
    optimizer.step()
    return x.tolist()


def make_views():
    whole = torch.zeros(2)
    return [whole, whole[:1]]


VALUES = {
    "torch": (lambda: torch.Generator().manual_seed(1), lambda rng: torch.rand((), generator=rng).item()),
    "numpy": (lambda: np.random.default_rng(1), lambda rng: rng.random()),
    "Philox": (lambda: np.random.Generator(np.random.Philox(1)), lambda rng: rng.random()),
    "RandomState": (lambda: np.random.RandomState(1), lambda rng: rng.randn()),
    "random": (lambda: random.Random(1), lambda rng: rng.gauss()),
    "deque": (lambda: deque([1], 3), lambda queue: queue.append(sum(queue)) or list(queue)),
    "set": (set, lambda seen: seen.add(len(seen)) or sorted(seen)),
    "pairs": (dict, lambda edges: edges.setdefault((0, len(edges)), len(edges))),
}
OBJECTS = {
    "optimizer": (lambda: torch.optim.Adam([torch.zeros(2)], lr=0.3), step),
    "module": (lambda: torch.nn.BatchNorm1d(2), lambda norm: (norm(torch.eye(2)), norm.running_mean.tolist())[1]),
    "own class": (Meter, Meter.add),
    "defaultdict": (lambda: defaultdict(list), lambda log: log[len(log)].append(1) or dict(log)),
    "views": (make_views, lambda views: (views[1].add_(1), views[0].tolist())[1]),
}


def pass_checkpoint(states):
    return PackedTrees.of([states]).trees()[0]


def pass_torch_file(states):
    file = io.BytesIO()
    torch.save(states, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.parametrize("store", [pass_checkpoint, pass_torch_file])
@pytest.mark.parametrize(
    ("name", "is_late"), [*itertools.product(VALUES, [False, True]), *((n, False) for n in OBJECTS)]
)
def test_restored_object_continues(name, is_late, store):
    make, advance = (VALUES | OBJECTS)[name]
    first, second = (SimpleNamespace(value=None if is_late else make()) for _ in range(2))
    state = ObjectState(first)
    if is_late:
        first.value = make()
    for _ in range(3):
        advance(first.value)
    states, lost = state.read()
    ObjectState(second).restore(store(states))
    assert lost == []
    assert [advance(second.value) for _ in range(3)] == [advance(first.value) for _ in range(3)]


def test_replaced_tensor_is_not_written_into_the_one_that_it_replaced():
    rows = torch.zeros(2)
    first, second = SimpleNamespace(previous=rows), SimpleNamespace(previous=rows)
    state = ObjectState(first)
    first.previous = rows + 1
    ObjectState(second).restore(state.read()[0])
    assert (second.previous.tolist(), rows.tolist()) == ([1, 1], [0, 0])


def test_other_changes_are_lost():
    owner = SimpleNamespace(rates=(1 / k for k in range(1, 9)), items=iter([1, 2]), graph=nx.path_graph(3), phase=min)
    state = ObjectState(owner)
    next(owner.rates), next(owner.items), owner.graph.add_edge(0, 2)
    vars(owner).update(phase=max, late=Meter())
    assert state.read() == ({}, ["rates", "items", "graph", "phase", "late"])


@pytest.mark.parametrize("bind", [lambda it: it.__next__, lambda it: partial(next, it), lambda it: lambda: next(it)])
def test_function_that_has_advanced_an_iterator_is_lost(bind):
    owner = SimpleNamespace(take=bind(iter([1, 2])))
    state = ObjectState(owner)
    assert state.read() == ({}, [])
    owner.take()
    assert state.read() == ({}, ["take"])


def test_only_the_unsaveable_attribute_of_an_inner_object_is_lost():
    first, second = (SimpleNamespace(meter=Meter(), rules={}) for _ in range(2))
    state = ObjectState(first)
    vars(first.meter).update(total=5, rule=max)
    first.rules.update(rule=min, count=3)
    states, lost = state.read()
    ObjectState(second).restore(states)
    assert (lost, second.meter.total, second.rules) == (["meter.rule", "rules"], 5, {"count": 3})


def test_sequence_loses_only_an_item_that_the_new_object_has():
    first, second = (SimpleNamespace(phase=[0, min], longer=[0]) for _ in range(2))
    state = ObjectState(first)
    vars(first).update(phase=[3, max], longer=[3, max])
    states, lost = state.read()
    ObjectState(second).restore(states)
    assert (lost, second.phase, second.longer) == (["phase", "longer"], [3, min], [0])


@pytest.mark.parametrize("store", [pass_checkpoint, pass_torch_file])
def test_dtypes_and_the_cpu_are_saved_but_no_gpu(store):
    first = SimpleNamespace(count=(0, torch.device("cuda:0")))
    second = SimpleNamespace(count=(0, torch.device("cuda:1")))
    state = ObjectState(first)
    first.count = (3, torch.device("cuda:0"))
    first.like = {"device": torch.device("cpu"), "dtype": torch.bfloat16}
    first.late = torch.device("cuda:0")
    states, lost = state.read()
    ObjectState(second).restore(store(states))
    assert (lost, second.count, second.like) == (["late"], (3, torch.device("cuda:1")), first.like)


def test_stored_reference_to_a_missing_value_does_not_become_none():
    owner = SimpleNamespace(sets=[])
    stored = {"sets": ["sequence", ["list", [["unchanged", None, True]], None], False]}
    assert (ObjectState(owner).restore(stored), owner.sets) == (["sets"], [])


def test_long_list_is_saved_only_after_a_change():
    first, second = (SimpleNamespace(atoms=[[k] for k in range(300)]) for _ in range(2))
    state = ObjectState(first)
    assert state.read() == ({}, [])
    first.atoms[7].append(1)
    ObjectState(second).restore(state.read()[0])
    assert second.atoms == first.atoms


def test_outputs_and_caches_are_no_state(tmp_path):
    with (tmp_path / "log").open("w") as file:
        owner = SimpleNamespace(file=file, path=tmp_path, log=logging.getLogger("a"), lock=threading.Lock())
        owner.graph = nx.path_graph(3)
        state = ObjectState(owner)
        print(owner.graph.degree[0], owner.graph.edges, owner.path, owner.log.isEnabledFor(1), file=file)
        assert state.read() == ({}, [])


def test_logs_that_training_opens_are_not_lost_but_other_handles_are(tmp_path):
    owner = SimpleNamespace(by_node=[None, None], by_name={})
    state = ObjectState(owner)
    with (tmp_path / "log").open("w") as file, (tmp_path / "log").open() as source:
        vars(owner).update(file=file, table=csv.DictWriter(file, ["a"]), logger=logging.getLogger("a"))
        owner.by_node[0] = owner.by_name["a"] = file
        vars(owner).update(
            source=source, mixed=[3, file], factors=scipy.sparse.linalg.splu(scipy.sparse.eye(2).tocsc())
        )
        assert state.read()[1] == ["source", "mixed", "factors"]
    assert state.logs == ["by_node", "by_name", "file", "table", "logger"]


@pytest.mark.parametrize("read", [next, io.TextIOWrapper.readline])
def test_position_in_a_file_is_lost(read, tmp_path):
    (tmp_path / "rates").write_text("1\n2\n")
    with (tmp_path / "rates").open() as file:
        state = ObjectState(SimpleNamespace(rates=file))
        assert state.read() == ({}, [])
        read(file)
        assert state.read() == ({}, ["rates"])


@pytest.mark.parametrize("store", [pass_checkpoint, pass_torch_file])
def test_only_a_changed_path_is_restored(store):
    first, second = (SimpleNamespace(paths={"folder": Path(name), "last": None}) for name in "ab")
    state = ObjectState(first)
    first.paths["last"] = Path("a/1.pt")
    ObjectState(second).restore(store(state.read()[0]))
    assert second.paths == {"folder": Path("b"), "last": Path("a/1.pt")}


def test_table_is_saved_only_after_an_entry_has_changed():
    oracle = SimpleNamespace(atoms=np.zeros(100_000))
    state = ObjectState(oracle)
    assert state.read() == ({}, [])
    oracle.atoms[54_321] = 1e-300
    assert list(state.read()[0]) == ["atoms"]
