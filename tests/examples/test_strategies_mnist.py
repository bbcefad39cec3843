"""The benchmark of strategies: its stored results, its page, and the scripts that enter a method."""

import runpy
from pathlib import Path

import numpy as np
import pytest

import gossipsim as gs
from docs import study as page
from gossipsim.config import plan
from gossipsim.utils.containers import group_by

ROOT = Path(__file__).parents[2]
ROW_BYTES = 4 * (785 * 64 + 65 * 10)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def stored():
    return gs.load("builtin:strategies_mnist")


def read_runs(results, strategy):
    return sorted(results.winners.where(strategy=strategy, optimizer="SGD").runs, key=lambda run: run.seed)


def test_archive_is_the_whole_experiment_with_equal_starts(stored):
    planned = plan("strategies_mnist")
    assert stored.config() == planned.document
    assert [len(runs) for runs in group_by(planned.runs, lambda run: run.method).values()] == [12 * 4] * 23
    assert all([run.seed for run in cell.complete] == list(range(10)) for cell in stored.selected_cells)
    assert not any(selection.at_edge for selection in stored.selections)


def test_page_has_the_leaderboard_of_the_archive(stored):
    text = page.BENCHMARK_PAGE.read_text()
    assert page.fill_benchmark_page(stored) == text

    runs = read_runs(stored, "DiLoCo, 108 steps")
    accuracies = [100 * run.last["test_accuracy"] for run in runs]
    assert {run.last["bytes_sent"] for run in runs} == {3 * 8 * 2 * ROW_BYTES}  # three rounds, up and down
    row = next(line for line in text.splitlines() if line.startswith("| **DiLoCo, 108 steps**"))
    assert row.endswith(f"| {1 / 108:.2g} | {np.mean(accuracies):.2f} ± {np.std(accuracies, ddof=1):.2f} |")


@pytest.mark.usefixtures("data_root")
@pytest.mark.filterwarnings("ignore:.*different versions")
@pytest.mark.parametrize(("kind", "rival"), [("strategy", "DiLoCo, 12 steps"), ("optimizer", "CHOCO, top 5%")])
def test_script_compares_an_entry_with_its_rival(kind, rival, stored, tmp_path, monkeypatch, capsys):
    """With one candidate and two seeds."""
    monkeypatch.chdir(tmp_path)
    shortcut = """
for spec in (*study["zip"]["strategy"], *study["zip"]["optimizer"]):
    if "tune" in spec:
        spec["tune"] = {name: values[1:2] for name, values in spec["tune"].items()}
study["seeds"] = [0, 1]
mine = gs.run("""
    Path("short.py").write_text((ROOT / f"examples/enter_{kind}.py").read_text().replace("\nmine = gs.run(", shortcut))
    mine = runpy.run_path("short.py", run_name="__main__")["mine"]

    assert [run.seed for run in mine.runs] == [100, 101, 102, 103, 0, 1]
    pairs = list(zip(mine.winners.runs, read_runs(stored, rival)[:2], strict=True))
    assert all(ours.summary["class_histogram"] == theirs.summary["class_histogram"] for ours, theirs in pairs)
    difference = 100 * np.mean([ours.last["test_accuracy"] - theirs.last["test_accuracy"] for ours, theirs in pairs])
    _, _, baseline, entry = [line for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    assert rival in baseline
    assert f"| {difference:+.3g} (" in entry
    assert Path(f"my_{kind}.png").exists()
