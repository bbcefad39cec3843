"""What makes an object another one, and what does not."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import textwrap
import threading
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

from gossipsim.spec.config import plan
from gossipsim.spec.introspection.identity import have_same_identity, identify_object
from tests.helpers import config

FACTOR = 2.0


def _made(source: str, **names: Any) -> Any:
    """What a cell of a notebook defines as `it`."""
    space = {"__name__": "__main__", "torch": torch, "functools": functools} | names
    exec(textwrap.dedent(source), space)
    return space["it"]


ORIGINAL = """
rate = 0.5
def helper(x):
    return x * rate
class Net:
    '''Documented.'''
    size = 3
    def forward(self, x):
        return helper(x)
it = Net
"""


@pytest.mark.parametrize(
    ("old", "new", "same"),
    [
        ("'''Documented.'''", "'''In other words.'''  # and a comment", True),
        ("    size = 3\n", "    size = 3\n\n\n", True),
        ("rate = 0.5", "rate = 0.6", False),
        ("x * rate", "x + rate", False),
        ("size = 3", "size = 4", False),
        ("return helper(x)", "return helper(x) + 1", False),
        ("class Net:", "class Net(dict):", False),
    ],
)
def test_code_is_identified_by_its_behavior(old: str, new: str, same: bool) -> None:
    assert old in ORIGINAL
    assert (identify_object(_made(ORIGINAL)) == identify_object(_made(ORIGINAL.replace(old, new)))) is same


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        (torch.ones(2), torch.ones(2), True),
        (torch.ones(2), torch.ones(2, dtype=torch.float64), False),
        (np.arange(3), np.arange(4), False),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, True),
        ({1, 2, 3}, {3, 2, 1}, True),
        (nx.cycle_graph(4), nx.cycle_graph(4), True),
        (nx.cycle_graph(4), nx.path_graph(4), False),
        (functools.partial(max, 1), functools.partial(max, 2), False),
        (1, 1.0, False),
        (1, True, False),
    ],
)
def test_values_are_identified_by_content(one: Any, other: Any, same: bool) -> None:
    assert (identify_object(one) == identify_object(other)) is same


def test_model_is_identified_by_its_weights() -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.ReLU())
    before = identify_object(model)
    model(torch.ones(1, 2)).sum().backward()
    assert identify_object(model) == before, "gradients do not count"
    with torch.no_grad():
        model[0].bias += 1
    assert identify_object(model) != before


def test_identity_lists_unidentifiable_parts() -> None:
    found = identify_object({"model": [threading.Lock()]})
    assert found.unknown == ("['model'][0].lock",)


def test_identity_handles_reference_cycles() -> None:
    ring: list[Any] = [1]
    ring.append(ring)
    assert identify_object(ring) == identify_object(ring)


@pytest.mark.slow
def test_identity_is_equal_across_processes(tmp_path: Path) -> None:
    """Whatever its hash seed is."""
    script = tmp_path / "script.py"
    shown = "print(identify_object((it, {'a', 'b', 'c'})).digest)"
    script.write_text(f"{ORIGINAL}from gossipsim.spec.introspection.identity import identify_object\n{shown}\n")
    commands = [["env", f"PYTHONHASHSEED={seed}", sys.executable, str(script)] for seed in (1, 2)]
    found = {subprocess.run(command, check=True, capture_output=True, text=True).stdout for command in commands}
    assert len(found) == 1
    assert len(found.pop().strip()) == 64


def test_large_arrays_are_compared_by_every_entry():
    def build():
        return {"a": torch.zeros(200_000), "b": torch.ones(200_000)}

    changed, swapped = build(), dict(zip("ba", build().values(), strict=True))
    changed["b"][-1] = 2
    assert have_same_identity(build(), build())
    assert not have_same_identity(build(), changed)
    assert not have_same_identity(build(), swapped)


def test_single_number_has_one_identity_whatever_its_stride() -> None:
    expanded = torch.tensor(1.0, dtype=torch.float64).expand(1)
    assert identify_object(expanded) == identify_object(torch.ones(1, dtype=torch.float64))


def test_file_with_a_mixing_matrix_keeps_its_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The key has the digest of the matrix's graph. Version 0.8.0 has computed it, and its runs can be resumed."""
    monkeypatch.chdir(tmp_path)
    np.savetxt("W.csv", np.full((4, 4), 0.25), delimiter=",")
    (run,) = plan(config() | {"network": {"nodes": 4, "weights": "W.csv"}}).runs
    assert run.network["topology"]["class"] == "gossipsim.given.Graph_30e5952d880c"


@pytest.mark.parametrize(("variable", "counts"), [("SLURM_RESTART_COUNT", False), ("RANK", False), ("GAMMA", True)])
def test_variables_of_the_launcher_do_not_count(variable: str, counts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_settings() -> list[str | None]:
        return [os.getenv("SLURM_RESTART_COUNT"), os.getenv("RANK"), os.getenv("GAMMA")]

    monkeypatch.setenv(variable, "0")
    before = identify_object(read_settings)
    monkeypatch.setenv(variable, "1")
    assert (identify_object(read_settings) != before) == counts
