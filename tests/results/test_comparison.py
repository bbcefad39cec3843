"""Two experiments side by side: matched cells, differences, bits, regressions."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from scipy import stats
from typer.testing import CliRunner

from gossipsim.cli import app
from gossipsim.results import load
from gossipsim.results.comparison import compare_experiments
from gossipsim.results.files import read_json, write_json
from tests.results import fake_experiment

CELLS = {"ring": {"t": "ring"}, "star": {"t": "star"}}


def experiment(directory: Path, **options: Any) -> Path:
    options = {"models": ("M",), "optimizers": ("SGD",), "cells": CELLS, "seeds": (0, 1, 2)} | options
    return fake_experiment.experiment(directory, **options)


def change(directory: Path, accuracy: Callable[[int, float], float]) -> None:
    """Other last test accuracies in the ring cell, of seed and value."""
    for path in directory.glob("runs/*/M/*/ring/*/history.jsonl"):
        records = [json.loads(line) for line in path.read_text().splitlines()]
        records[-1]["test_accuracy"] = accuracy(int(path.parent.name[5:]), records[-1]["test_accuracy"])
        fake_experiment.write_lines(path, records)
        summary = read_json(path.with_name("summary.json"))
        write_json(path.with_name("summary.json"), summary | {"params_sha256": f"other{path.parent.name}"})


@pytest.fixture
def pair(tmp_path: Path) -> tuple[Path, Path]:
    return experiment(tmp_path / "a" / "exp_0001"), experiment(tmp_path / "b" / "exp_0001")


def call(*arguments: object) -> tuple[int, str]:
    outcome = CliRunner().invoke(app, ["compare", *map(str, arguments)])
    return outcome.exit_code, outcome.output


def test_an_experiment_equals_its_copy(pair: tuple[Path, Path]) -> None:
    code, text = call(*pair, "--fail-on-regression")
    assert code == 0
    assert "2 cells in both: 2 bitwise identical, 0 worse in B" in text
    assert "configuration" not in text


def test_isolated_nodes_are_compared_by_their_own_models(pair: tuple[Path, Path]) -> None:
    def add_to_last_records(cell: str, values: dict[str, float]) -> None:
        for path in (path for folder in pair for path in folder.glob(f"runs/*/M/*/{cell}/*/history.jsonl")):
            records = [json.loads(line) for line in path.read_text().splitlines()]
            fake_experiment.write_lines(path, [*records[:-1], records[-1] | values])

    add_to_last_records("*", {"local_test_accuracy_mean": 0.25, "own_test_accuracy_mean": 0.75})
    assert call(*pair)[1].startswith("test_accuracy")
    add_to_last_records("star", {"personal_spread": 1.0})
    assert call(*pair)[1].startswith("local_test_accuracy_mean")


def test_compare_reports_one_label_for_two_methods(pair: tuple[Path, Path]) -> None:
    for folder, name in zip(pair, ("a.First", "a.Second"), strict=True):
        for path in folder.glob("runs/*/M/SGD/ring/*/run.json"):
            write_json(path, read_json(path) | {"spec": {"strategy": {"class": name, "params": {}}, "seed": 0}})
    code, text = call(*pair)
    assert code == 0
    assert "warning: digits · M · SGD · ring: the strategy is a.First in A, but a.Second in B" in text
    assert text.count("warning") == 1


def test_compare_difference_matches_the_raw_files(pair: tuple[Path, Path]) -> None:
    change(pair[1], lambda seed, value: value - 0.05 - 0.001 * seed)
    code, text = call(*pair, "--json")
    assert code == 0
    found = json.loads(text)
    assert found["metric"] == "test_accuracy"
    ring, star = found["pairs"]
    assert (ring["same_bits"], ring["shared"], star["same_bits"]) == (0, 3, 3)
    assert (ring["worse"], star["worse"]) == (True, False)
    values = [[run.last["test_accuracy"] for run in load(path).cells[0].runs] for path in pair]
    wanted = stats.ttest_rel(values[1], values[0])
    assert ring["change"]["difference"] == pytest.approx(-0.051)
    assert ring["change"]["p"] == pytest.approx(wanted.pvalue, rel=1e-6)
    assert ring["change"]["high"] == pytest.approx(wanted.confidence_interval(0.95).high)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accuracy", "more", "code"),
    [
        (lambda seed, value: value - 0.05 - 0.001 * seed, [], 1),
        (lambda seed, value: value - 0.05 - 0.001 * seed, ["--tolerance", "0.1"], 0),
        (lambda seed, value: value - 0.05 * seed, [], 0),  # its interval contains 0
        (lambda seed, value: value + 0.05 + 0.001 * seed, [], 0),
        (lambda seed, value: value - 0.05, ["--metric", "test_loss"], 0),
    ],
)
def test_compare_fails_only_on_a_significant_regression(
    pair: tuple[Path, Path], accuracy: Callable[[int, float], float], more: list[str], code: int
) -> None:
    change(pair[1], accuracy)
    assert call(*pair, *more)[0] == 0
    assert call(*pair, *more, "--fail-on-regression")[0] == code


def test_incomplete_seeds_are_a_regression(tmp_path: Path) -> None:
    a = experiment(tmp_path / "a")
    b = experiment(tmp_path / "b", statuses={("M", "SGD", "star", 1): "failed"})
    code, text = call(a, b, "--fail-on-regression")
    assert code == 1
    assert "1 seeds incomplete" in text
    assert call(b, a, "--fail-on-regression")[0] == 0


def test_decline_of_one_seed_has_no_interval_and_does_not_pass(tmp_path: Path) -> None:
    a, b = (experiment(tmp_path / name, seeds=(0,)) for name in "ab")
    change(b, lambda _, value: value - 0.5)
    code, text = call(a, b, "--fail-on-regression")
    assert code == 1
    assert "one seed only" in text


def test_compare_lists_unmatched_cells_and_changed_settings(tmp_path: Path) -> None:
    a = experiment(tmp_path / "a", cells={"ring": {"t": "ring"}, "path": {"t": "path"}})
    b = experiment(tmp_path / "b", name="another")
    write_json(b / "env.json", read_json(b / "env.json") | {"version": "0.2.0", "command": "other"})
    compared = compare_experiments(load(a), load(b), "test_loss")
    assert [labels[-1] for labels in compared.only_a] == ["path"]
    assert [labels[-1] for labels in compared.only_b] == ["star"]
    assert compared.configuration == {"name": ("digits_ring", "another")}
    assert compared.environment == {"version": ("0.1.0", "0.2.0")}


def test_compare_rejects_bad_usage(pair: tuple[Path, Path], tmp_path: Path) -> None:
    assert call(pair[0], tmp_path / "nowhere")[0] == 2
    code, text = call(*pair, "--metric", "f1")
    assert (code, "not recorded in both experiments; available: epoch" in text) == (2, True)
    other = experiment(tmp_path / "c", optimizers=("Adam",))
    code, text = call(pair[0], other, "--fail-on-regression")
    assert (code, "no common cell" in text) == (2, True)
    assert "the nearest is digits · M · Adam · ring" in text


@pytest.mark.parametrize(
    ("names", "code", "code_as_subset", "nearest"),
    [
        (["ring", "lr=0.1", "star"], 0, 0, None),
        (["ring"], 1, 0, "ring"),
        (["ring", "star", "lr=0.5"], 1, 1, "lr=0.5"),
    ],
)
def test_gate_needs_a_counterpart_for_each_cell(
    names: list[str], code: int, code_as_subset: int, nearest: str | None, tmp_path: Path
) -> None:
    a = experiment(tmp_path / "a", cells={name: {"t": name} for name in ("ring", "lr=0.1")})
    b = experiment(tmp_path / "b", cells={name: {"t": name} for name in names})
    found, text = call(a, b, "--fail-on-regression")
    assert found == code
    assert (f"lr=0.1 has no counterpart in B; the nearest is digits · M · SGD · {nearest}" in text) == bool(code)
    assert call(a, b, "--fail-on-regression", "--allow-subset")[0] == code_as_subset


def test_rows_omit_shared_labels_and_mark_a_cut_round(pair: tuple[Path, Path]) -> None:
    assert "†" not in call(*pair)[1]
    for path in pair[1].glob("runs/*/M/*/ring/*/history.jsonl"):
        *records, last = map(json.loads, path.read_text().splitlines())
        fake_experiment.write_lines(path, [*records, last | {"within_round": True}])
    lines = call(*pair)[1].splitlines()
    assert [line for line in lines if "digits" in line] == ["all rows: digits · M · SGD"]
    assert [(line.split()[0], line.count("†")) for line in lines if "†" in line] == [("t=ring", 1), ("†:", 1)]
