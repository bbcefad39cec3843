"""Faults in configurations and the environment: validation, and the number of occurrences."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim.experiments.execution.faults import LEDGER
from gossipsim.spec.config import ConfigError, plan
from gossipsim.spec.config.faults import FAULTS_VARIABLE, Fault, parse_faults
from gossipsim.spec.config.schema import build_document_schema
from tests.cli.conftest import Workplace
from tests.faults.conftest import RANKS, experiment, files

RAISE = {"fault": "raise", "rank": 0, "step": 30}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "where", "expected"),
    [
        ({"fault": "kil", "rank": 1}, ".fault", "expected 'kill', 'segv', 'stop', 'hang', 'raise', 'exit',"),
        ({"fault": "kill", "rnk": 1}, ".rnk", "unknown key (did you mean 'rank'?); allowed: fault, rank, node, step,"),
        ({"fault": "kill", "rank": "1"}, ".rank", 'expected an integer, got "1"'),
        ({"fault": "kill", "rank": -1}, ".rank", "expected an integer >= 0, got -1"),
        ({"fault": "kill"}, "", "'kill' takes 'rank' or 'node': give one"),
        ({"fault": "kill", "rank": 1, "node": 1}, "", "'kill' takes 'rank' or 'node': give one"),
        ({"fault": "nan", "rank": 1}, "", "'nan' has no 'rank'; allowed: node, step, attempts"),
        ({"fault": "disk", "rank": 1}, "", "'disk' has no 'rank'; allowed: step, attempts"),
        ({"fault": "kill", "rank": 1, "seconds": 2.0}, "", "'kill' has no 'seconds'; allowed: rank, node, step, att"),
        ({"fault": "slow", "rank": 1}, "", "'slow' needs 'seconds', the delay per exchange"),
        ({"fault": "corrupt", "file": "../../x"}, ".file", "expected a path below the directory of the run"),
        ({"fault": "raise", "node": RANKS}, "", f"there is no node {RANKS}; expected 0 to {RANKS - 1}"),
        ({"fault": "kill", "rank": 1, "attempts": 0}, ".attempts", "expected an integer >= 1, got 0"),
    ],
)
def test_invalid_faults_are_reported(fault: dict[str, Any], where: str, expected: str, place: Workplace) -> None:
    (error,) = place.refused(experiment(RAISE, fault))
    path, message = error.split(": ", 2)[1:]
    assert path == f"faults[1]{where}"
    assert message.startswith(expected)
    assert error.startswith("c.json:")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kill:rank", "environment variable GOSSIPSIM_FAULTS: 'rank' is not of the form name=value; example: kill:"),
        ("kill:rank=x", 'environment variable GOSSIPSIM_FAULTS: [0].rank: expected an integer, got "x"'),
        ("stop:rank=0;fall", "environment variable GOSSIPSIM_FAULTS: [1].fault: expected 'kill', 'segv'"),
        ('[{"fault": "kill", "rank": }]', "environment variable GOSSIPSIM_FAULTS: "),
        ('{"fault": "raise", "node": 7}', "environment variable GOSSIPSIM_FAULTS: [0]: there is no node 7; expected 0"),
    ],
)
def test_invalid_faults_in_the_environment_are_reported(
    text: str, expected: str, place: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FAULTS_VARIABLE, text)
    (error,) = place.refused(experiment())
    assert error.startswith(expected)


@pytest.mark.parametrize(
    "text",
    [
        "kill:rank=1,step=30",
        "slow:rank=0,seconds=0.05",
        "disk",
        "corrupt:step=3,file=steps.jsonl",
        "nan:node=2,attempts=3",
    ],
)
def test_short_notation_round_trips(text: str) -> None:
    (fault,) = parse_faults(f" {text} ; ")
    assert str(Fault.model_validate(fault)) == text
    assert Fault.model_validate(fault).record() == fault


@pytest.mark.slow
def test_schema_validates_faults() -> None:
    import jsonschema

    validator = jsonschema.Draft202012Validator(build_document_schema("experiment"))
    assert validator.is_valid(experiment(RAISE))
    assert not validator.is_valid(experiment({"fault": "fall", "rank": 0}))
    assert not validator.is_valid(experiment({"fault": "kill", "rnk": 0}))


def test_faults_are_not_part_of_the_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FAULTS_VARIABLE, "disk:step=3")
    (hurt,), (whole,) = plan(experiment(RAISE)).runs, plan(experiment()).runs
    assert [fault.fault for fault in hurt.faults] == ["raise", "disk"]
    assert hurt.key == whole.key
    assert "faults" not in hurt.resolved()


@pytest.mark.slow
def test_a_fault_happens_once_in_each_of_its_attempts(tmp_path: Path, untouched: dict[str, bytes]) -> None:
    content = experiment(RAISE | {"attempts": 2}, RAISE | {"step": 50})
    errors = []
    for _ in range(4):
        (run,) = gossipsim.run(content, workflow=tmp_path).runs
        errors.append(run.status if run.error is None else run.error["message"])
    assert errors == [
        "RuntimeError: injected fault raise:rank=0,step=30,attempts=2",
        "RuntimeError: injected fault raise:rank=0,step=30,attempts=2",
        "RuntimeError: injected fault raise:rank=0,step=50",
        "complete",
    ]
    assert files(run) == untouched
    ledger = [json.loads(line) for line in (run.directory / LEDGER).read_text().splitlines()]
    assert ledger == [RAISE | {"attempts": 2}] * 2 + [RAISE | {"step": 50}]


@pytest.mark.slow
def test_untriggered_faults_are_reported(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FAULTS_VARIABLE, "kill:rank=5,step=2; raise:rank=0,step=999")
    outcome = place.run(experiment())
    assert outcome.code == 0
    assert "the fault kill:rank=5,step=2 did not happen" in outcome.out
    assert "the fault raise:rank=0,step=999 did not happen" in outcome.out
    assert not list(place.folder.rglob(LEDGER))


@pytest.mark.slow
def test_corrupt_fault_damages_the_named_file(tmp_path: Path, untouched: dict[str, bytes]) -> None:
    corrupt = {"fault": "corrupt", "step": 30, "file": "checkpoint/*.json"}
    content = experiment(corrupt, RAISE | {"step": 31})
    (run,) = gossipsim.run(content, workflow=tmp_path).runs
    older, newest = sorted((run.directory / "checkpoint").glob("*.json"))
    json.loads(older.read_text())
    with pytest.raises(ValueError, match="can't decode byte"):
        json.loads(newest.read_bytes())
    (run,) = gossipsim.run(content, workflow=tmp_path).runs
    assert files(run) == untouched


@pytest.mark.slow
@pytest.mark.parametrize(("name", "processes"), [("history", 1), ("nodes", 2)])
@pytest.mark.filterwarnings("ignore:.*jsonl is damaged")  # the fault that the test injects
def test_externally_changed_records_are_not_a_result(
    name: str, processes: int, tmp_path: Path, untouched: dict[str, bytes]
) -> None:
    content = experiment({"fault": "corrupt", "step": 1, "file": f"{name}.jsonl"})
    (run,) = gossipsim.run(content, processes=processes, workflow=tmp_path).runs
    assert run.status == "failed"
    path = run.directory / f"{name}.jsonl"
    assert run.error is not None
    assert run.error["message"] == f"{path}: was changed during the run; run the same command to repeat the run"
    (run,) = gossipsim.run(content, processes=processes, workflow=tmp_path).runs
    assert files(run) == untouched


def test_nothing_is_injected_without_faults() -> None:
    from gossipsim.experiments.execution.faults import inject_faults

    strategy = object()
    with inject_faults((), strategy, Path("nowhere"), print) as same:
        assert same is strategy


def test_run_raises_config_error_for_invalid_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FAULTS_VARIABLE, "kill")
    with pytest.raises(ConfigError, match=r"GOSSIPSIM_FAULTS: \[0\]: 'kill' takes 'rank' or 'node': give one"):
        gossipsim.run(experiment())
