"""The benchmarks of strategies: their stored results, their page, and the scripts that enter a method."""

import runpy
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import gossipsim as gs
from docs import study as page
from gossipsim.spec.config import plan
from gossipsim.utils.containers import group_by
from tests.docs.blocks import blocks

ROOT = Path(__file__).parents[2]
ACCURACY = "local_test_accuracy_mean"
ROW_BYTES = 4 * (785 * 64 + 65 * 10)


@pytest.fixture(scope="module")
def stored():
    return gs.load("builtin:strategies_mnist")


@pytest.fixture(scope="module")
def stored_text():
    return gs.load("builtin:strategies_shakespeare")


def read_runs(results, strategy, optimizer="SGD"):
    return sorted(results.winners.where(strategy=strategy, optimizer=optimizer).runs, key=lambda run: run.seed)


@pytest.mark.slow(only=["strategies_shakespeare-14-3-5"])
@pytest.mark.parametrize(
    ("name", "methods", "starts", "seeds"), [("strategies_mnist", 32, 12 * 4, 10), ("strategies_shakespeare", 14, 3, 5)]
)
def test_archive_is_the_whole_experiment_with_equal_starts(name, methods, starts, seeds, stored, stored_text):
    planned, results = plan(name), stored if name == "strategies_mnist" else stored_text
    neutral = {"ignore_warnings": []}  # it changes no run
    assert results.config() | neutral == planned.document | neutral
    assert [len(runs) for runs in group_by(planned.runs, lambda run: run.method).values()] == [starts] * methods
    assert [[run.seed for run in cell.complete] for cell in results.selected_cells] == [list(range(seeds))] * methods
    assert not any(selection.at_edge for selection in results.selections)


@pytest.mark.slow
def test_page_has_the_leaderboards_of_the_archives(stored, stored_text):
    text = page.BENCHMARK_PAGE.read_text()
    assert page.fill_benchmark_page(stored, stored_text) == text

    runs = read_runs(stored, "DiLoCo, 108 steps")
    accuracies = [100 * run.last[ACCURACY] for run in runs]
    assert {run.last["bytes_sent"] for run in runs} == {3 * 8 * 2 * ROW_BYTES}  # three rounds, up and down
    row = next(line for line in text.splitlines() if line.startswith("| DiLoCo, 108 steps"))
    assert row.endswith(f"| {1 / 108:.2g} | {np.mean(accuracies):.2f} ± {np.std(accuracies, ddof=1):.2f} |")

    losses = [run.last["test_loss"] for run in read_runs(stored_text, "DiLoCo, 30 steps", "Muon")]
    assert f"| {1 / 30:.2g} | {np.mean(losses):.3f} ± {np.std(losses, ddof=1):.3f} |" in text


@pytest.mark.slow
def test_findings_on_images_follow_from_the_runs(stored):
    assert {selection.metric for selection in stored.selections} == {"local_val_accuracy_mean"}
    for method, baseline, points in [
        (["PowerSGD, rank 4"], ["all-reduce"], -0.4),
        (["PowerSGD, rank 7, 12 steps"], ["local SGD, 12 steps"], -0.6),
        (["8-bit gossip"], ["gossip"], -0.1),
        (["CHOCO, top 5%"], ["gossip"], -0.9),
        (["gossip, 12 steps"], ["local SGD, 12 steps"], -2.3),
        (["gossip, 108 steps"], ["local SGD, 108 steps"], -16.9),
        (["gossip, 12 steps", "Frank-Wolfe"], ["gossip, 12 steps"], 0.6),
        (["local SGD, 108 steps", "Frank-Wolfe"], ["local SGD, 108 steps"], -0.9),
        (["all-reduce", "Frank-Wolfe"], ["all-reduce"], 0.7),
    ]:
        ours = [100 * run.last[ACCURACY] for run in read_runs(stored, *method)]
        theirs = [100 * run.last[ACCURACY] for run in read_runs(stored, *baseline)]
        assert round(np.mean(ours) - np.mean(theirs), 1) == points
        assert stats.ttest_rel(ours, theirs).pvalue < 0.03


@pytest.mark.release
@pytest.mark.usefixtures("data_root")
@pytest.mark.filterwarnings("ignore:.*(different versions|select)")
@pytest.mark.parametrize("kind", ["strategy", "optimizer"])
def test_script_compares_an_entry_with_its_rival(kind, stored, tmp_path, monkeypatch, capsys):
    """With one candidate on one seed, and two final seeds."""
    rival = "PowerSGD, rank 4"
    monkeypatch.chdir(tmp_path)
    shortcut = """
for spec in (*study["zip"]["strategy"], *study["zip"]["optimizer"]):
    if "tune" in spec:
        spec["tune"] = {name: values[1:2] for name, values in spec["tune"].items()}
study["seeds"] = [0, 1]
study["selection"]["seeds"] = [100]
mine = gs.run("""
    Path("short.py").write_text((ROOT / f"examples/enter_{kind}.py").read_text().replace("\nmine = gs.run(", shortcut))
    mine = runpy.run_path("short.py", run_name="__main__")["mine"]

    assert [run.seed for run in mine.runs] == [100, 0, 1]
    pairs = list(zip(mine.winners.runs, read_runs(stored, rival)[:2], strict=True))
    assert all(ours.summary["class_histogram"] == theirs.summary["class_histogram"] for ours, theirs in pairs)
    difference = 100 * np.mean([ours.last[ACCURACY] - theirs.last[ACCURACY] for ours, theirs in pairs])
    _, _, baseline, entry = [line for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    assert rival in baseline
    assert f"| {difference:+.3g} (" in entry
    assert Path(f"my_{kind}.png").exists()


@pytest.mark.release
@pytest.mark.usefixtures("data_root")
@pytest.mark.filterwarnings("ignore:.*different versions")
def test_strategy_enters_the_benchmark_on_text(stored_text, tmp_path, monkeypatch, capsys):
    """The script with the page's changes, for one candidate, one final seed and four rounds."""
    monkeypatch.chdir(tmp_path)
    (changes,) = [
        block.text
        for block in blocks(page.BENCHMARK_PAGE)
        if "strategies_shakespeare" in block.text and block.language == "py"
    ]
    shortcut = """
study["tasks"][0]["optimizers"][0]["tune"] = {"lr": [0.014]}
study["trainer"]["params"] |= {"steps": 48, "eval_every": None, "eval_samples": 64, "last_eval_samples": 64}
study["seeds"] = [0]
mine = gs.run("""
    script = (ROOT / "examples/enter_strategy.py").read_text().partition("benchmark = ")[0]
    Path("short.py").write_text(script + changes.replace("\nmine = gs.run(", shortcut))
    mine = runpy.run_path("short.py", run_name="__main__")["mine"]

    assert [run.seed for run in mine.runs] == [100, 0]
    (run,) = mine.winners.runs
    assert run.last["bytes_sent"] == 4 * 16 * 4 * 63_072  # four rounds on 16 directed edges
    assert run.last["test_loss"] < np.log(65)
    _, _, baseline, entry = [line for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    rival = np.mean([run.last["test_loss"] for run in read_runs(stored_text, "streaming DiLoCo", "AdamW")])
    assert "streaming DiLoCo" in baseline
    assert f"{rival:.3f}" in baseline
    assert "mine" in entry
    assert Path("my_strategy.png").exists()
