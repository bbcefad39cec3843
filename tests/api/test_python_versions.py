"""Code that versions of Python read differently. `.ci/installed` also runs these tests on a recent version."""

import ast
import importlib
import runpy
import sys

import pytest
import torch

import gossipsim as gs
from gossipsim.spec.introspection.module_source import _ast_to_tuples
from gossipsim.spec.introspection.outside_changes import OutsideTensors
from tests.helpers import config, spec

ANNOTATED = """
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from numbers import Real
    from torch import Tensor


def cost(x: Tensor) -> Tensor:
    return (x - 1).square().sum() / 2


@dataclass
class Rate:
    value: Real


class Descent(torch.optim.SGD):
    def __init__(self, params: Iterable[Tensor], lr: Real | None = None, factors: Sequence[Real] = (1,)):
        super().__init__(params, lr=Rate(lr).value * factors[0])

    def step(self, closure: Tensor = None) -> Tensor:
        return super().step(closure)
"""


@pytest.fixture
def annotated(tmp_path, monkeypatch):
    (tmp_path / "annotated.py").write_text(ANNOTATED)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("annotated")
    sys.modules.pop("annotated", None)


def test_minimize_accepts_annotations_for_type_checkers(annotated):
    results = gs.minimize(annotated.cost, torch.zeros(1), strategy="LocalThenGossip", lr=0.5, steps=3)
    assert results.runs[0].parameters().item() == 1 - 0.5**3


@pytest.mark.slow
def test_class_with_annotations_for_type_checkers_takes_its_params(annotated):
    document = config(optimizer=spec("annotated.Descent", lr=0.1, factors=[0.5]))
    results = gs.run(document)
    assert gs.run(document, resume=True).directory == results.directory
    torch.testing.assert_close(results.runs[0].parameters(), gs.run(config()).runs[0].parameters())


def test_import_is_hashed_as_lazy_only_if_it_is():
    (statement,) = ast.parse("import os").body
    statement._fields = ("names", "is_lazy")  # as in Python 3.15
    names = ("names", [("alias", [("name", "'os'")])])
    statement.is_lazy = 0
    assert _ast_to_tuples(statement) == ("Import", [names])
    statement.is_lazy = 1
    assert _ast_to_tuples(statement) == ("Import", [names, ("is_lazy", "1")])


def test_trial_steps_accept_a_loss_with_names_for_type_checkers(tmp_path):
    file = tmp_path / "losses.py"
    file.write_text(ANNOTATED)
    loss = runpy.run_path(str(file))["cost"]
    assert OutsideTensors(loss, [torch.nn.Identity()]).find_changed() == {}
