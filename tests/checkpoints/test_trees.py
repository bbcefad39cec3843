"""Trees become text and bytes and come back, also from and to other numbers of processes."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gossipsim.trainers.checkpoints import Checkpoint, CheckpointFolder, broadcast_state, gather_state, scatter_state
from gossipsim.utils.trees import PackedTrees, Tree, Unsaveable
from gossipsim.world import World, byte_transfer
from gossipsim.world.transport import Transport
from tests.world.ranks import on_ranks

NODES = 5

TREES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.tuples(inner, inner)
        | st.dictionaries(st.text(max_size=3) | st.integers(0, 9), inner, max_size=3)
    ),
    max_leaves=8,
)


def same(a: Tree, b: Tree) -> bool:
    """Equal in kind, type, shape and bits."""
    if type(a) is not type(b):
        return False
    if isinstance(a, torch.Tensor | np.ndarray):
        return a.dtype == b.dtype and a.shape == b.shape and bool((a == b).all())
    if isinstance(a, dict):
        return list(a) == list(b) and all(same(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(map(same, a, b))
    return bool(a == b)


@pytest.mark.slow
@given(st.lists(TREES, max_size=4))
def test_trees_round_trip(trees: list[Tree]) -> None:
    assert same(PackedTrees.of(trees).trees(), trees)


def test_unpacked_tensors_are_copies() -> None:
    dtypes = (torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8, torch.bool, torch.complex64)
    tensors = [torch.ones(3, 2, dtype=dtype).t() for dtype in dtypes]
    tree = {"x": [*tensors, torch.tensor(3.0), torch.empty(0, 4)], "n": np.arange(4.0), "c": Counter({3: 1, 7: 2})}
    (found,) = PackedTrees.of([tree]).trees()
    assert same(found, tree)
    found["x"][0].zero_()
    assert tensors[0].all()


def test_equal_structures_share_a_skeleton() -> None:
    packed = PackedTrees.of([{"lr": 0.1 * k, "momentum": torch.full((3,), float(k))} for k in range(NODES)])
    assert len(packed.skeletons) == 1
    assert packed.rows.shape == (NODES, 8 + 12)


@pytest.mark.parametrize(
    ("tree", "message"),
    [
        ({"momentum": [torch.ones(2), print]}, r"state\['momentum'\]\[1\] is a builtin_function_or_method"),
        ({"p": torch.nn.Parameter(torch.ones(2))}, "a Parameter"),
        ({(1, 2): 0.0}, "state is a dict"),
    ],
)
def test_unsaveable_error_names_the_object(tree: Tree, message: str) -> None:
    with pytest.raises(Unsaveable, match=message):
        PackedTrees.of([tree])


def _tree_of(node: int) -> Tree:
    """Different nodes have states of different structure and size."""
    values = {"x": torch.arange(4.0) + node, "step": node}
    return values | ({"history": [torch.ones(node)]} if node % 2 else {})


@pytest.mark.slow
@pytest.mark.parametrize(("write", "read"), [(1, 7), (2, 3), (7, 1)])
def test_trees_are_readable_by_any_number_of_processes(
    write: int, read: int, way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(byte_transfer, "PIECE_BYTES", 7)
    folder = CheckpointFolder(tmp_path, "key")

    def writes(transport: Transport) -> None:
        world = World(NODES, transport)
        states = gather_state(world, [_tree_of(node) for node in world.hosted])
        with byte_transfer.exhausting(states.pieces):
            if world.rank == 0:
                folder.write(Checkpoint(1, 1, PackedTrees.of([{"step": torch.ones(3)}]), states))

    on_ranks(write, writes)

    def reads(transport: Transport) -> Any:
        world = World(NODES, transport)
        checkpoint = folder.read(folder.names()[0]) if world.rank == 0 else None
        shared = broadcast_state(world, checkpoint and checkpoint.shared)
        trees = scatter_state(world, checkpoint and checkpoint.nodes)
        return same(trees, [_tree_of(node) for node in world.hosted]) and same(shared, {"step": torch.ones(3)})

    assert on_ranks(read, reads) == [True] * read


@pytest.mark.slow
def test_unsaveable_state_is_reported_on_all_processes() -> None:
    def writes(transport: Transport) -> Any:
        world = World(NODES, transport)
        try:
            gather_state(world, [{"x": print if node == 4 else 1.0} for node in world.hosted])
        except Unsaveable as error:
            return str(error)
        return None

    (message,) = set(on_ranks(3, writes))
    assert message.startswith("state['x'] is a builtin_function_or_method")
