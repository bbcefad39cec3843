"""Pace and time left, bars that fit a terminal and leave it to a prompt, and lines where there is none."""

from __future__ import annotations

import io
import os
import pdb
import re
import sys
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.experiments.execution.display import HEARTBEAT, Display
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.header import Header
from gossipsim.experiments.execution.local import LocalExecutor
from gossipsim.experiments.execution.progress import Estimate, Line, Overall, Pace, ProgressView, UnderWay, Work
from gossipsim.experiments.execution.progress.bars import TerminalBars
from gossipsim.experiments.execution.progress.snapshot import RunState
from gossipsim.experiments.execution.progress.table import choose_metric_scopes, format_main_metric
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.results import load
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.files import LABELS
from gossipsim.results.tables import mean_table
from gossipsim.spec.config import plan
from tests.experiments.execution.summary import print_summary
from tests.helpers import config
from tests.results import fake_experiment
from tests.results.in_memory import make_run


@pytest.fixture
def entries() -> list[RunEntry]:
    return Experiment(plan(config(seeds=[0, 1, 2])), Path("exp_0001")).entries


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time, to be set: [seconds]."""
    clock = [1000.0]
    monkeypatch.setattr("gossipsim.experiments.execution.display.time.monotonic", lambda: clock[0])
    return clock


def console(width: int, *, terminal: bool) -> tuple[Console, io.StringIO]:
    file = io.StringIO()
    return Console(file=file, width=width, height=24, force_terminal=terminal, color_system=None), file


def test_pace_forgets_old_steps() -> None:
    pace = Pace()
    assert pace.speed is None
    for second in range(100):
        pace.reached(second if second < 50 else 49 + (second - 49) * 10, float(second))
    assert pace.speed == pytest.approx(10)
    assert pace.remaining(pace.step + 50, 99.0) == pytest.approx(5)
    assert pace.remaining(pace.step + 50, 101.0) == pytest.approx(3)


def test_pace_stores_few_of_many_messages() -> None:
    pace = Pace()
    for step in range(10_000):
        pace.reached(step, step * 1e-3)
    assert pace.speed == pytest.approx(1000)
    assert len(pace._seen) < 50


def test_estimate_prefers_the_most_similar_runs() -> None:
    ring, complete = Work(("t", "m", "SGD", "ring"), 10), Work(("t", "m", "SGD", "complete"), 20)
    adam = Work(("t", "m", "Adam", "ring"), 10)
    estimate = Estimate()
    assert estimate.expect(ring) is None
    estimate.learn(ring, 5)
    assert (estimate.expect(ring), estimate.expect(complete), estimate.expect(adam)) == (5, 10, 5)
    estimate.learn(complete, 30)
    assert (estimate.expect(ring), estimate.expect(complete)) == (5, 30)
    assert estimate.remaining([ring, ring], [UnderWay(complete, 10, 4.0)], jobs=2) == pytest.approx((5 + 5 + 4) / 2)
    assert estimate.remaining([ring], [UnderWay(complete, 10, 12.0)], jobs=2) == pytest.approx(12)
    assert estimate.remaining([], [UnderWay(complete, 10, None)], jobs=2) == pytest.approx(20)


def test_estimate_uses_pace_before_any_run_ends() -> None:
    work = Work(("t", "m", "o", "c"), 1)
    assert Estimate().remaining([work, work], [UnderWay(work, 4, 6.0)], jobs=1) == pytest.approx(26)
    assert Estimate().remaining([work], [UnderWay(work, 4, None)], jobs=1) is None


@pytest.mark.parametrize("width", [70, 80, 110, 140])
def test_bars_fit_the_terminal(width: int) -> None:
    labels = {"task": "digits", "model": "MLP" * 9, "optimizer": "SGD(lr=0.1, momentum=0.9)", "cell": "topology=ring"}
    screen, file = console(width, terminal=True)
    line = Line(labels, 3, step=12345, total=100000, loss=0.1234567, metric="test_accuracy 0.9123", speed=1e5)
    screen.print(
        ProgressView([line, Line(labels, 4)], Overall(72, 11, {"complete": 11}, 2, 5.0, 500.0), {"model", "seed"})
    )
    text = file.getvalue().splitlines()
    assert max(map(len, text)) <= width
    assert [words in file.getvalue() for words in ("12345/100000", "0.1235", "starting", "8:20")] == [True] * 4
    assert "test_accuracy 0.9123" in file.getvalue()
    assert ("100k" in file.getvalue()) == (width >= 110)
    assert "".join(line.partition(" ")[0] for line in text[1:-1]).count("MLP" * 9) == 2


def message(step: int, **more: Any) -> dict[str, Any]:
    return {"step": step, "total": 100, "loss": 0.5, **more}


def test_display_prints_lines_without_a_terminal(entries: list[RunEntry], now: list[float]) -> None:
    screen, file = console(200, terminal=False)
    with Display(screen, entries, entries[1:]) as display:
        display.started(entries[1])
        for step in range(0, 100, 10):
            display.progressed(entries[1], message(step))
            now[0] += HEARTBEAT / 2.5
        display.ended(entries[1], "complete", None)
    lines = file.getvalue().splitlines()
    assert [line.split(": ")[0].split(" ")[0] for line in lines] == ["running"] * 3 + ["2/3"]
    assert lines[0].endswith("step 30/100 (30%), loss 0.5, 3.33 node-steps/s, ETA 1:24")
    assert "complete" in lines[-1]
    assert lines[-1].endswith("seed 1 120.0 s")


@pytest.mark.parametrize("evaluated", [0, 10])
def test_a_running_line_omits_the_untrained_model(entries: list[RunEntry], now: list[float], evaluated: int) -> None:
    screen, file = console(200, terminal=False)
    with Display(screen, entries, entries[1:]) as display:
        display.started(entries[1])
        display.progressed(entries[1], message(evaluated, metrics={"step": evaluated, "train_loss": 0.25}))
        now[0] += 2 * HEARTBEAT
        display.progressed(entries[1], message(50))
    assert "step 50/100" in file.getvalue()
    assert ("train_loss 0.25" in file.getvalue()) == (evaluated > 0)


@pytest.mark.parametrize("evaluated", [0, 10])
def test_the_bar_of_a_stored_run_omits_the_untrained_model(evaluated: int) -> None:
    metrics = {"step": evaluated, "train_loss": 0.25}
    state = RunState("run", dict.fromkeys(LABELS, "any"), 0, step=50, total_steps=100, metrics=metrics)
    screen, file = console(200, terminal=False)
    screen.print(ProgressView([state.line()], Overall(total=1, ended=0), varying=()))
    assert "50/100" in file.getvalue()
    assert ("train_loss 0.25" in file.getvalue()) == (evaluated > 0)


@pytest.mark.parametrize("prompt", ["debugger", "input"])
def test_bars_on_a_terminal_go_away_before_a_prompt(
    entries: list[RunEntry], prompt: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("yes\n"))
    screen, file = console(80, terminal=True)
    before = sys.stdout
    monkeypatch.setattr(before, "isatty", lambda: True)
    with Display(screen, entries, entries) as display:
        display.started(entries[0])
        display.progressed(entries[0], message(40))
        assert sys.stdout is not before
        assert pdb.Pdb().stdout is before if prompt == "debugger" else input() == "yes"
        assert sys.stdout is before
        drawn = len(file.getvalue())
        display.progressed(entries[0], message(50))
        assert len(file.getvalue()) == drawn
        display.ended(entries[0], "complete", None)
    assert "0/3 runs" in file.getvalue()
    assert file.getvalue().splitlines()[-1].split("\x1b[2K")[-1].startswith("1/3 complete")


def read_screen(output: str) -> list[str]:
    """The lines that a terminal has after this output."""
    lines, row, column = [""], 0, 0
    for count, code, text in re.findall(r"\x1b\[([\d;?]*)(\w)|([\r\n]|[^\x1b\r\n]+)", output):
        if code == "A":
            row -= int(count)
        elif code == "J":
            lines[row:] = [lines[row][:column]]
        elif code == "K":
            lines[row] = ""
        elif text in ("\r", "\n"):
            row, column = row + text.count("\n"), 0
            lines.append("")
        else:
            lines[row] = lines[row][:column] + text + lines[row][column + len(text) :]
            column += len(text)
    return list(filter(None, lines))


def test_bars_erase_no_printed_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "terminal"
    with path.open("a") as file, monkeypatch.context() as patch:
        patch.setattr(file, "isatty", lambda: True)
        patch.setattr(sys, "stdout", file)
        patch.setattr(sys, "stderr", SimpleNamespace(write=file.write, flush=file.flush))
        screen = Console(file=file, width=80, height=24, force_terminal=True)
        rows = ["a long bar of a run"] * 3
        bars = TerminalBars(screen, lambda: "\n".join(rows))
        bars.start()
        with screen:  # the bars shrink between the rendering of a line and its output
            screen.print("result")
            rows.pop()
            bars.refresh()
        if (child := os.fork()) == 0:
            print("fork\nagain")
            for percent in (0, 50, 100):
                print(f"\r{percent}%", end="", flush=True)
            print()
            os._exit(0)
        os.waitpid(child, 0)
        print("two", end=" ")
        bars.refresh()
        print("parts")
        os.write(file.fileno(), b"from C\n")
        bars.refresh()
        during = read_screen(path.read_bytes().decode())
        bars.stop()
    printed = ["result", "fork", "again", "100%", "two parts", "from C"]
    assert during == printed + rows
    assert read_screen(path.read_bytes().decode()) == printed


@pytest.mark.parametrize("form", ["\r{}%", "{}%\r"])
@pytest.mark.parametrize("end", ["", "\n"])
def test_updates_stay_on_one_line(form: str, end: str) -> None:
    screen, file = console(80, terminal=True)
    bars = TerminalBars(screen, lambda: "bar")
    bars.start()
    for percent in (0, 50, 100):
        print(form.format(percent), end="", flush=True, file=screen.file)
    bars.refresh()
    during = read_screen(file.getvalue())
    screen.file.write(end)
    bars.stop()
    assert during == ["100%", "bar"]
    assert read_screen(file.getvalue()) == ["100%"]


def test_streams_need_only_write_and_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    texts: list[str] = []
    with monkeypatch.context() as patch:
        for name in ("stdout", "stderr"):
            patch.setattr(sys, name, SimpleNamespace(write=texts.append, flush=lambda: None))
        print(gs.run(config(), workflow=tmp_path))
    assert "1 complete" in texts[-2]


@pytest.mark.parametrize(("rivals", "shown"), [(["LocalThenGossip"], "0.29"), ([], "0.97")])
def test_the_lines_of_a_task_share_their_metric(rivals: list[str], shown: str) -> None:
    grid = {"strategy": ["LocalOnly", *rivals]}
    entries = Experiment(plan(config(grid=grid, network={"nodes": 4})), Path("exp_0001")).entries
    scores = {"test_accuracy": 0.5, "local_test_accuracy_mean": 0.29, "own_test_accuracy_mean": 0.97}
    screen, file = console(160, terminal=False)
    with Display(screen, entries, entries) as display:
        display.started(entries[0])
        display.progressed(entries[0], message(40) | {"metrics": scores | {"personal_spread": 1.0}})
        display.ended(entries[0], "complete", None)
    assert f" {shown} " in file.getvalue()


def test_a_baseline_beside_tuning_runs_shows_their_metric() -> None:
    scope = choose_metric_scopes([make_run(stage="tuning"), make_run()])["T"]
    record = {"test_loss": 1.0, "val_loss": 2.0}
    names = [format_main_metric(record, stage=stage, scope=scope).split()[0] for stage in ("tuning", None, "final")]
    assert names == ["val_loss", "val_loss", "test_loss"]


def test_the_best_value_of_each_metric_is_bold(tmp_path: Path) -> None:
    results = load(fake_experiment.experiment(tmp_path / "exp_0001", models=("M",), cells={"": {}}))
    file = io.StringIO()
    print_summary(Console(file=file, width=200, force_terminal=True, color_system="standard"), results)
    (accuracies,) = [[row["test_accuracy_mean"] for row in mean_table(results)]]
    marked = re.findall(r"\x1b\[1;32m *([\d.]+) ±", file.getvalue())
    assert f"{max(accuracies):.4f}" == marked[1]
    assert f"{min(accuracies):.4f}" not in marked


SWEEP = {"network.nodes": [4], "network.topology": ["gossipsim.network.ring", "gossipsim.network.complete"]}


def run_lines(experiment: Experiment, *, terminal: bool = False) -> list[str]:
    """The output of an experiment up to its table."""
    screen, file = console(200, terminal=terminal)
    Header().print(screen, experiment, experiment.entries, LocalExecutor(1))
    display = Display(screen, experiment.entries, experiment.entries)
    for entry in experiment.entries:
        display.started(entry)
        display.ended(entry, "complete", None)
    return file.getvalue().splitlines()


def table_lines(directory: Path, width: int = 200, **options: Any) -> list[str]:
    screen, file = console(width, terminal=False)
    print_summary(screen, load(fake_experiment.experiment(directory / "exp_0001", **options)))
    return list(takewhile(lambda line: not line.startswith(("all rows", "mean ±")), file.getvalue().splitlines()))


@pytest.mark.slow
@pytest.mark.usefixtures("now")
@pytest.mark.parametrize("terminal", [False, True])
@pytest.mark.parametrize(
    ("seeds", "sweep", "label", "shared", "titles"),
    [
        ([0], {}, "run", "", ["seed 0"]),
        ([0, 1], {}, "same for all runs", "", ["seed 0", "seed 1"]),
        ([3], SWEEP, "same for all runs", ", nodes=4, seed=3", ["topology=ring", "topology=complete"]),
    ],
)
def test_shared_labels_are_printed_once(
    seeds: list[int], sweep: dict[str, Any], label: str, shared: str, titles: list[str], terminal: bool
) -> None:
    experiment = Experiment(plan(config(seeds=seeds) | ({"grid": sweep} if sweep else {})), Path("exp_0001"))
    labels = experiment.entries[0].run.labels
    _, _, heading, *lines = run_lines(experiment, terminal=terminal)
    parts = f"task={labels['task']}, model={labels['model']}, optimizer={labels['optimizer']}"
    assert heading == f"{label}: {parts}{shared}"
    width = max(map(len, titles))
    assert lines == [f"{k}/{len(titles)} complete {title:{width}} 0.0 s" for k, title in enumerate(titles, 1)]


def test_bars_omit_shared_labels() -> None:
    labels = {"task": "digits", "model": "MLP", "optimizer": "SGD", "cell": "nodes=4, topology=ring"}
    screen, file = console(200, terminal=True)
    place = Coordinates.of(labels, {"network.nodes": 4, "network.topology": "ring"}, {})
    screen.print(ProgressView([Line(place, 0)], Overall(4, 0), {"cell", "network.topology", "seed"}))
    assert file.getvalue().splitlines()[1].startswith("topology=ring / seed 0 ")


def test_table_omits_shared_labels(tmp_path: Path) -> None:
    cells = {f"nodes=4, lr={lr}": {"network.nodes": 4, "optimizer.params.lr": lr} for lr in (1, 2)}
    lines = table_lines(tmp_path, models=("M", "N"), optimizers=("SGD",), cells=cells)
    _, heading, *rows = [[text.strip() for text in re.split("  +", line)[:3]] for line in lines]
    assert heading == ["model", "lr", "(nodes' models)"]
    assert sorted(row[:2] for row in rows) == [["M", "1"], ["M", "2"], ["N", "1"], ["N", "2"]]


def test_table_of_one_cell_has_only_metrics(tmp_path: Path) -> None:
    *heading, row = table_lines(tmp_path, models=("M",), optimizers=("SGD",), cells={"default": {}})
    assert [line.split("  ")[0] for line in heading] == ["test accuracy", "(nodes' models)"]
    assert row.count("±") == 4


@pytest.mark.parametrize("width", [70, 80, 100])
def test_table_drops_metrics_instead_of_wrapping(width: int, tmp_path: Path) -> None:
    lines = table_lines(tmp_path, width, models=("M",), optimizers=("SGD",))
    rows = [line for line in lines if "±" in line]
    assert len(rows) == len(fake_experiment.CELLS)
    assert max(map(len, lines)) <= width
    assert "…" not in "".join(rows)
    assert len({tuple(match.start() for match in re.finditer(r"\.\d+ ±|±", row)) for row in rows}) == 1


def test_table_aligns_a_cell_with_one_seed(tmp_path: Path) -> None:
    statuses = {("M", "SGD", "default", 1): "diverged"}
    *_, single, both = table_lines(
        tmp_path, models=("M", "N"), optimizers=("SGD",), cells={"default": {}}, statuses=statuses
    )
    assert "1 of 2 (1 diverged)" in single
    assert "±" not in single
    assert single.index(".") == both.index(".")


@pytest.mark.slow
def test_quickstart_output_fits_100_columns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    short = ["--set", "trainer.params.epochs=1", "--seeds", "0:2"]
    outcome = CliRunner().invoke(app, ["run", "quickstart", "--processes", "1", "--no-plots", *short])
    lines = outcome.stdout.splitlines()
    assert outcome.exit_code == 0
    headline = lines.pop(-2)  # a pipe gets its sentences whole
    assert " leads " in headline
    assert [line for line in lines if len(line) > 100] == []
    assert outcome.stdout.count("CNN") == 1
    assert [line.count("±") for line in lines if re.search(r"\d ± \d", line)] == [4] * 6


@pytest.mark.parametrize(("stage", "shown"), [("tuning", "val_accuracy 0.8"), ("final", "test_accuracy 0.9")])
def test_candidates_do_not_show_their_test_metrics(stage: Any, shown: str) -> None:
    planned = plan(config())
    entries = Experiment(replace(planned, runs=[replace(planned.runs[0], stage=stage)]), Path("exp_0001")).entries
    output, file = console(100, terminal=False)
    with Display(output, entries, entries) as display:
        display.started(entries[0])
        display.progressed(entries[0], {"step": 6, "total": 6, "metrics": {"val_accuracy": 0.8, "test_accuracy": 0.9}})
        display.ended(entries[0], "complete", None)
    assert re.findall(r"\w+_accuracy \S+", file.getvalue()) == [shown]


@pytest.mark.parametrize(
    ("stage", "selection", "shown"),
    [
        ("tuning", None, "val accuracy 0.6 (nodes)"),
        (None, "val_loss", "val loss 2 "),
        ("both", "best_val_loss", "best val loss 1 "),
        ("tuning", "steps_to_val_loss_1.5", "steps to val loss 1.5 3 "),
        ("tuning", "steps_to_val_loss_0.1", " val loss 2 "),
        ("final", "val_loss", "val accuracy 0.6 (nodes)"),
    ],
)
def test_candidates_show_the_score_that_selects(stage: Any, selection: Any, shown: str, tmp_path: Path) -> None:
    planned = plan(config())
    candidate = replace(planned.runs[0], stage=stage, tuned={"optimizer": "SGD", "params": {"lr": 1}})
    (entry,) = Experiment(replace(planned, runs=[candidate]), tmp_path).entries
    last = {"step": 6, "val_loss": 2, "val_accuracy": 0.7, "local_val_accuracy_mean": 0.6}
    entry.directory.mkdir(parents=True)
    (entry.directory / "summary.json").write_text("{}")
    fake_experiment.write_lines(entry.directory / "history.jsonl", [last | {"step": 3, "val_loss": 1}, last])
    screen, file = console(100, terminal=True)
    display = Display(screen, [entry], [entry], selection=selection)
    display.started(entry)
    display.progressed(entry, message(6) | {"metrics": last})
    display.ended(entry, "complete", None)
    assert shown in re.sub(r"\x1b\[\d+m", "", file.getvalue())


def test_a_duration_gets_no_line_of_its_own(entries: list[RunEntry]) -> None:
    for width in range(40, 56):
        screen, file = console(width, terminal=True)
        display = Display(screen, entries, entries)
        display.started(entries[0])
        display.progressed(entries[0], message(40) | {"metrics": {"test_accuracy": 0.9512}})
        display.ended(entries[0], "complete", None)
        (line,) = file.getvalue().splitlines()
        assert "0.9512" in line
    assert line.endswith(" s")
