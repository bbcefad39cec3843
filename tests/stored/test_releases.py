"""What each release has stored still opens, and its commands still work.

`releases/<commit>.tar.xz` was written by that commit. Never regenerate one. It has:

    finished.json, unhappy.json   experiments with complete and with diverged runs
    cut_off.json                  a run that was killed; `undisturbed/` has its records without the kill
    workflow/                     their output, without figures and older checkpoints
    program.py                    a script with assertions, beside the files that it has written
    commands.json                 the options and keys of the release
"""

import json
import sys
import tarfile
from pathlib import Path

import pytest
import typer.main
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.results.files import read_json, read_jsonl
from tests import warm
from tests.stored.records import read_files

ARCHIVES = Path(__file__).with_name("releases")
COMMITS = sorted(path.name.partition(".")[0] for path in ARCHIVES.iterdir())
WITH_PROGRAM = sorted({*COMMITS} - {"1e5a321", "1359bf9"})


@pytest.fixture
def release(request, tmp_path, monkeypatch):
    with tarfile.open(ARCHIVES / f"{request.param}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


def run_python(*arguments):
    outcome = warm.run([sys.executable, *arguments], capture_output=True, text=True, timeout=600)
    assert outcome.returncode == 0, outcome.stdout + outcome.stderr
    return outcome.stdout


def run_command(*arguments):
    outcome = CliRunner().invoke(app, list(map(str, arguments)))
    assert outcome.exit_code == 0, outcome.output
    return outcome.output


@pytest.mark.slow
@pytest.mark.parametrize("release", COMMITS, indirect=True)
@pytest.mark.parametrize("name", ["finished", "unhappy"])
def test_results_open(name, release, blank_plots):
    folder = Path("workflow", name, "exp_0001")
    stored = read_files(folder / "runs")
    runs = gs.load(folder).runs
    assert len(runs) == sum(path.name == "summary.json" for path in stored)
    for run in runs:
        assert (run.status, run.doubts) == (run.summary["status"], [])
        for record, written in zip(run.history, read_jsonl(run.directory / "history.jsonl"), strict=True):
            assert written.items() <= record.items()  # loading marks old evaluations within a round
        assert run.parameters().shape[1] == run.summary["parameters"]
    run_command("report", folder)
    run_command("table", folder)
    run_command("export", folder, "-o", "all.csv")
    run_command("compare", folder, folder)
    assert read_files(folder / "runs") == stored


@pytest.mark.slow
@pytest.mark.parametrize("release", COMMITS, indirect=True)
def test_killed_run_opens(release):
    killed = gs.load("workflow/cut_off").runs[0]
    undisturbed = read_jsonl(Path("undisturbed/history.jsonl"))
    assert 0 < len(killed.history) < len(undisturbed)
    for record, expected in zip(killed.history, undisturbed, strict=False):
        assert expected.items() <= record.items()


@pytest.mark.slow(only=["395d064", "40f022a"])
@pytest.mark.parametrize("release", WITH_PROGRAM, indirect=True)
def test_program_runs_and_leaves_its_results_unchanged(release):
    folder = Path("workflow/program/exp_0001/runs")
    stored = read_files(folder)
    lines = Path("program.py").read_text().splitlines(keepends=True)
    # A call without `resume` trains, and the default rate of SGD needs no warning.
    outdated = ("it was not reused", '("default-step-size" in names)')
    Path("program.py").write_text("".join(line for line in lines if not any(text in line for text in outdated)))
    run_python("program.py")
    assert read_files(folder) == stored


@pytest.fixture(scope="module")
def keys():
    return json.loads(run_command("schema"))["properties"].keys()


@pytest.fixture(scope="module")
def legacy_help():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COLUMNS", "200")
        return run_python("-m", "gossipsim.legacy_runner", "--help")


@pytest.mark.slow
@pytest.mark.parametrize("release", COMMITS, indirect=True)
def test_options_and_keys_remain(release, keys, legacy_help):
    released = read_json(Path("commands.json"))
    commands = typer.main.get_command(app).commands
    for name, options in released["commands"].items():
        params = commands[name].params
        assert options.keys() <= {option for param in params for option in (*param.opts, *param.secondary_opts)}
        assert all(options.get(param.opts[0]) for param in params if param.required)
    assert {*released["keys"]} <= keys
    assert [option for option in released["legacy"] if option not in legacy_help] == []
