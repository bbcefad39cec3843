"""The subject of the laws: the first run of an experiment, and the error of a law that does not hold for it."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossipsim.experiments.builder.parts import Parts
from gossipsim.experiments.builder.preflight import add_implied_settings, add_privacy_mode
from gossipsim.experiments.launch import run
from gossipsim.results import Run
from gossipsim.spec.caller import ExperimentWarning
from gossipsim.spec.config import RunSpec, plan

Config = str | Path | Mapping[str, Any]


class LawBroken(AssertionError):
    """A law does not hold for the experiment."""


def assert_law(condition: bool, message: str) -> None:
    if not condition:
        raise LawBroken(message)


def fingerprint(result: Run) -> dict[str, Any]:
    """The bytes of the records and the hash of the parameters, which must not depend on the number of processes."""
    paths = {name: result.directory / name for name in ("history.jsonl", "steps.jsonl", "nodes.jsonl")}
    files = {name: path.read_bytes() if path.exists() else b"" for name, path in paths.items()}
    return files | {"params_sha256": result.summary["params_sha256"]}


def execute_first_run(
    config: Config, processes: int, workflow: Path, overrides: Mapping[str, Any] | None = None
) -> Run:
    first = plan_first_run(config, overrides)
    cell = first.cell if processes <= first.network["nodes"] else {}  # otherwise choose a run that can use this many
    selection = {**(overrides or {}), **cell, "seeds": [first.seed]}
    if privacy := first.trainer["params"].get("privacy"):
        selection["trainer.params.privacy"] = privacy
    with warnings.catch_warnings(action="ignore", category=ExperimentWarning):  # the laws choose unusual settings
        result = run(config, processes=processes, overrides=selection, workflow=workflow).runs[0]
    assert_law(
        result.status in ("complete", "diverged"),
        f"the run on {processes} processes {result.status}: {result.error}",
    )
    return result


def parts_of(config: Config, overrides: Mapping[str, Any] | None = None) -> Parts:
    return Parts(add_implied_settings(plan_first_run(config, overrides)))


def plan_first_run(config: Config, overrides: Mapping[str, Any] | None = None) -> RunSpec:
    """The run that a law tests. Laws compare bits, so the noise of `privacy` comes from the seed."""
    return add_privacy_mode(plan(config, overrides=overrides or {}).runs[0], seeded=True)
