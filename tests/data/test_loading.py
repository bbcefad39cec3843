"""Reading a data set: into one tensor, within the memory of the job, and with its progress."""

from __future__ import annotations

import itertools
import resource
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset, default_collate

from gossipsim.data import samples
from gossipsim.data.columns import OnDemand
from gossipsim.data.in_memory import to_tensor_dataset
from gossipsim.tasks import DatasetTask
from gossipsim.utils import limits as process_limits
from gossipsim.world import memory_budget


class Made(Dataset[Any]):
    def __init__(self, make_sample: Callable[[int], Any], length: int = 300) -> None:
        self.make_sample, self.length = make_sample, length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> Any:
        return self.make_sample(index)


FIXED = Made(lambda index: (torch.full((10,), index / 2), index % 2), 25)
SIZE = 1000
"""Bytes of the inputs of FIXED."""


def is_held(data: Made) -> bool:
    return not isinstance(to_tensor_dataset(data).tensors[0], OnDemand)


def test_later_batches_widen_the_type_and_channels_stay_last() -> None:
    pixels = torch.arange(12.0).view(2, 2, 3).permute(2, 0, 1)
    data = Made(lambda index: (pixels + index, index if index < 256 else torch.tensor(index + 0.5)))
    inputs, targets = to_tensor_dataset(data).tensors
    expected = default_collate([data[index][0] for index in range(300)])
    assert torch.equal(inputs, expected)
    assert inputs.stride() == expected.stride()
    assert targets.tolist() == [index + 0.5 * (index >= 256) for index in range(300)]
    assert to_tensor_dataset(Made(lambda index: (0.0, "a" if index < 256 else "abc"))).classes == ("a", "abc")


@pytest.mark.parametrize(
    ("line", "file"), [("0::/job/step", "job/memory.max"), ("4:memory:/job/step", "memory/job/memory.limit_in_bytes")]
)
def test_ranks_share_half_of_the_limit_of_a_cgroup(
    line: str, file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = tmp_path / file
    (limit.parent / "step").mkdir(parents=True)
    (limit.parent / "step" / limit.name).write_text("max\n")
    (tmp_path / "own").write_text(f"1:cpu:/\n{line}\n")
    monkeypatch.setattr(process_limits, "CGROUP", tmp_path)
    monkeypatch.setattr(process_limits, "OWN_CGROUPS", tmp_path / "own")
    limit.write_text(f"{2 * SIZE - 1}\n")
    assert not is_held(FIXED)
    limit.write_text(f"{2 * SIZE}\n")
    assert is_held(FIXED)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    assert not is_held(FIXED)
    assert "read for each batch" in DatasetTask(FIXED).assumptions[0]


@pytest.mark.parametrize("kind", [resource.RLIMIT_DATA, resource.RLIMIT_AS])
def test_inputs_take_half_of_the_room_under_a_limit(kind: int, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = {kind: 10**6 + 2 * SIZE}
    monkeypatch.setattr(memory_budget, "_read_usage", lambda name: 10**6)
    monkeypatch.setattr(resource, "getrlimit", lambda name: (limits.get(name, resource.RLIM_INFINITY),) * 2)
    assert is_held(FIXED)
    limits[kind] -= 1
    assert not is_held(FIXED)


def test_limit_of_the_checks_counts_only_if_the_allocation_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise RuntimeError("can't allocate memory")

    budget = memory_budget.measure_memory_budget()
    with memory_budget.limit_memory():
        assert memory_budget.measure_memory_budget() == pytest.approx(budget, rel=0.01)
    allocate = torch.empty_strided
    monkeypatch.setattr(torch, "empty_strided", lambda size, *a, **k: (refuse if size[1:] else allocate)(size, *a, **k))
    inputs, targets = to_tensor_dataset(FIXED).tensors
    assert isinstance(inputs, OnDemand)
    assert (inputs[3].tolist(), targets[3]) == ([1.5] * 10, 1)


def test_slow_reading_shows_its_progress(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    data = Made(lambda index: (0.0, 0), 1100)
    to_tensor_dataset(data)
    assert not capsys.readouterr().err
    monkeypatch.setattr(samples, "monotonic", itertools.count().__next__)
    to_tensor_dataset(data)
    assert capsys.readouterr().err == "reading samples of Made: 512 of 1,100, about 3 s left\n"
