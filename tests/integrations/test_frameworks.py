"""The integrations against each framework's own DDP, and against a plain loop. The checks are in `*_checks.py`."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from typing import Any

import pytest

import gossipsim as gs
from gossipsim.integrations.node import FrameworkNode
from tests.integrations.jobs import run_checks


@pytest.mark.slow(only=["accelerate_checks-1", "accelerate_checks-3", "trainer_checks-1", "lightning_checks-1"])
@pytest.mark.parametrize("ranks", [1, 3, 4])
@pytest.mark.parametrize("module", ["accelerate_checks", "trainer_checks", "lightning_checks"])
def test_integration_passes_its_checks(module: str, ranks: int, tmp_path: Path) -> None:
    run_checks(tmp_path, ranks, module)


@pytest.mark.slow
def test_hooks_of_lightning_may_catch_errors_and_change_the_training(tmp_path: Path) -> None:
    run_checks(tmp_path, 2, "lightning_checks")


@pytest.mark.slow
def test_each_framework_runs_freely_resumes_and_saves_the_mean(tmp_path: Path) -> None:
    run_checks(tmp_path, 3, "table_checks")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"topolgy": "ring"}, "topolgy: unknown setting; those of Decentralized are strategy, topology"),
        ({"on_failure": "continue"}, "on_failure: the framework would wait for a dead rank"),
        (gs.strategies.DPSGD(), "gossip: expected a dict"),
    ],
)
def test_unfit_settings_are_refused(settings: Any, message: str) -> None:
    with pytest.raises(gs.ConfigError, match=message):
        FrameworkNode(settings)


@pytest.mark.parametrize("package", ["accelerate", "transformers", "lightning"])
def test_missing_framework_names_the_command_that_installs_it(package: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [package, *(name for name in sys.modules if name.startswith(f"{package}."))]:
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.delitem(sys.modules, f"gossipsim.integrations.{package}", raising=False)
    with pytest.raises(ImportError, match=f"install it with: pip install {package}"):
        importlib.import_module(f"gossipsim.integrations.{package}")
