"""Rank 0 writes and reads the nodes of other ranks piece by piece."""

import io
import itertools
import zipfile
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from gossipsim.trainers.checkpoints import Checkpoint, CheckpointFolder, NodeStates, gather_state, scatter_state
from gossipsim.trainers.node_arrays import StreamedArray, read_rows, stream_by_name, stream_rows, write_npz
from gossipsim.utils.trees import PackedTrees
from gossipsim.world import World, byte_transfer
from gossipsim.world.byte_transfer import exhausting
from gossipsim.world.memory_budget import _read_usage
from tests.world.ranks import on_ranks

NODES = 3


def tensors_of(node):
    tensors = {
        "beside.same": torch.ones(2, dtype=torch.bfloat16),
        "beside.last_differs": torch.tensor(node == 2),
        "beside.promoted": torch.tensor([0.5 if node else 1]),
        "beside.empty": torch.zeros(0, 2),
        "beside.ragged": torch.zeros(1 + node // 2),
        "params": torch.ones(3),
    }
    return tensors | ({"beside.missing": torch.ones(1)} if node < 2 else {})


@pytest.mark.parametrize("processes", [1, 2, pytest.param(4, marks=pytest.mark.slow)])
def test_streamed_arrays_are_those_of_numpy(processes, tmp_path, monkeypatch):
    monkeypatch.setattr(byte_transfer, "PIECE_BYTES", 7)
    X = torch.arange(24.0).view(NODES, 8)[:, :5]
    path = tmp_path / "arrays.npz"

    def write(transport):
        world = World(NODES, transport)
        arrays = {"rows": stream_rows(world, X[world.hosted.start : world.hosted.stop])}
        arrays |= stream_by_name(world, [tensors_of(node) for node in world.hosted], "beside.")
        arrays["whole"] = StreamedArray.of(np.arange(3))
        with byte_transfer.exhausting(itertools.chain(*(array.pieces for array in arrays.values()))):
            if world.rank == 0:
                with path.open("wb") as file:
                    write_npz(file, arrays)

    on_ranks(processes, write)
    arrays = {
        "rows": X.numpy(),
        "beside.same": np.ones((1, 2), np.float32),
        "beside.last_differs": np.array([False, False, True]),
        "beside.promoted": np.array([[1], [0.5], [0.5]], np.float32),
        "beside.empty": np.zeros((1, 0, 2), np.float32),
        "params": np.ones((NODES, 3), np.float32),
        "node.0.beside.ragged": np.zeros((1, 1), np.float32),
        "node.0.beside.missing": np.ones((1, 1), np.float32),
        "node.1.beside.ragged": np.zeros((1, 1), np.float32),
        "node.1.beside.missing": np.ones((1, 1), np.float32),
        "node.2.beside.ragged": np.zeros((1, 2), np.float32),
        "whole": np.arange(3),
    }
    expected = io.BytesIO()
    np.savez(expected, **arrays)
    with zipfile.ZipFile(path) as archive:
        assert archive.namelist() == [f"{name}.npy" for name in arrays]
    assert path.read_bytes() == expected.getvalue()
    assert torch.equal(torch.stack(list(read_rows(path, "rows"))), X)


def test_senders_finish_if_rank_0_cannot_write(monkeypatch):
    monkeypatch.setattr(byte_transfer, "PIECE_BYTES", 2)

    def work(transport):
        stream = byte_transfer.collect_bytes(transport, [np.zeros(99, np.uint8)], [99, 99])
        has_failed = False
        try:
            with byte_transfer.exhausting(stream):
                for _ in stream:
                    raise OSError("disk full")
        except OSError:
            has_failed = True
        return World(2, transport).all_gather_json(has_failed)

    assert on_ranks(2, work) == [[True, False]] * 2


@pytest.mark.slow
def test_rank_0_needs_no_more_memory_than_the_others(tmp_path):
    row_bytes = 16 << 20
    folder = CheckpointFolder(tmp_path, "key")

    def measure_peak(transport):
        world = World(6, transport)
        X = torch.ones(1, row_bytes // 4)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = _read_usage("VmHWM")
        states = gather_state(world, [{"x": X[0]}])
        rows = stream_rows(world, X)
        with byte_transfer.exhausting(itertools.chain(states.pieces, rows.pieces)):
            if world.rank == 0:
                folder.write(Checkpoint(1, 1, PackedTrees.of([{}]), states), durable=False)
                with (tmp_path / "rows.npz").open("wb") as file:
                    write_npz(file, {"params": rows})
        (tree,) = scatter_state(world, folder.read(folder.names()[0]).nodes if world.rank == 0 else None)
        peak = _read_usage("VmHWM") - before
        assert torch.equal(tree["x"], X[0])
        return peak

    first, *others = on_ranks(6, measure_peak)
    assert first < max(others) + row_bytes


def test_failed_write_of_a_checkpoint_takes_all_pieces(tmp_path, monkeypatch):
    unsent = [np.zeros(8, np.uint8)] * 5
    states = NodeStates([], [], [], (unsent.pop() for _ in range(5)))
    file = Mock(write=Mock(side_effect=[None, None, None, OSError("No space left")]))
    monkeypatch.setattr("gossipsim.trainers.checkpoints.replace_atomically", lambda *_, **__: nullcontext(file))
    with pytest.raises(OSError, match="No space"), exhausting(states.pieces):
        CheckpointFolder(tmp_path, "key").write(Checkpoint(1, 1, PackedTrees.of([1]), states))
    assert unsent == []


def test_state_is_read_tensor_by_tensor(monkeypatch):
    monkeypatch.setattr(byte_transfer, "PIECE_BYTES", 8)
    stored = torch.arange(12.0).view(3, 4)
    states = gather_state(World(1), [list(stored)])
    unread = list(states.pieces)
    states = NodeStates(states.skeletons, states.which, states.sizes, (unread.pop(0) for _ in range(6)))
    restored = torch.zeros(3, 4)
    unread_bytes = []

    def find_target(path, dtype, shape):
        unread_bytes.append(sum(map(len, unread)))
        return restored[path]

    scatter_state(World(1), states, [find_target])
    assert unread_bytes == [48, 32, 16]
    assert torch.equal(restored, stored)
