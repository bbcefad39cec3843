"""Reports and archives have no arguments of a script, no code and no digests of single variables."""

import json
import shlex
import sys
import warnings
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.results import archive
from gossipsim.results.files import read_json, write_json
from gossipsim.results.private_arguments import hide_arguments
from tests import warm
from tests.results.jobs import list_seeds, train

TOKEN = "hf_madeUp"

SCRIPT = """import sys, torch, keys, gossipsim as gs
data = torch.eye(4), torch.arange(4.0)[:, None]
options = {"nodes": 1, "steps": 1, "engine": "loop", "resume": True}
gs.train(lambda: torch.nn.Linear(4, 1), data, loss=torch.nn.MSELoss(), seeds=range(int(sys.argv[1])), **options)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def invoke(*arguments, code=0):
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def export(directory):
    path = f"{Path(directory).stem}_copy.zip"
    invoke("export", directory, "-o", path)
    return path


def read_all(folder):
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file()).decode(errors="replace")


@pytest.mark.parametrize(
    ("command", "public"),
    [
        ("python a.py", "python a.py"),
        (f"python 'my a.py' {TOKEN}", "python 'my a.py' ..."),
        (f"python -m mine.train --token={TOKEN}", "python -m mine.train ..."),
        (f"python -c {TOKEN}", "python -c ..."),
        (f"python gossipsim.py {TOKEN}", "python gossipsim.py ..."),
        (f"train gossipsim {TOKEN}", "train ..."),
        (f"torchrun --standalone --nproc_per_node=2 a.py {TOKEN}", "torchrun --standalone --nproc_per_node=2 a.py ..."),
        (f"torchrun --nnodes=2 --no-python train -k {TOKEN}", "torchrun --nnodes=2 --no-python train ..."),
        (["python", "a.py", "&&", TOKEN], "python a.py ..."),
        (shlex.join(["python", "a.py", f"it's && {TOKEN}\n\""]), "python a.py ..."),
        (f"python a.py 1 && python a.py {TOKEN} && gossipsim run b", "python a.py ... && gossipsim run b"),
        ("/env/bin/gossipsim run a --nodes 2", "/env/bin/gossipsim run a --nodes 2"),
        ("torchrun -m gossipsim.runner --config a", "torchrun -m gossipsim.runner --config a"),
        ("", ""),
    ],
)
def test_only_own_programs_keep_their_arguments(command, public):
    hidden = hide_arguments({"command": command, "experiment 1": {"command": command}})
    assert hidden == {"command": public, "experiment 1": {"command": public}}
    assert hide_arguments(hidden) == hidden


@pytest.mark.slow
def test_archives_and_reports_have_no_arguments_code_or_single_digests(blank_plots):
    directory = train(0)
    run = gs.load(directory).runs[0].directory
    environment = read_json(directory / "env.json") | {"command": f"python a.py --token {TOKEN}"}
    write_json(directory / "env.json", environment)
    origin = {"experiment": "exp_0000", "environment": environment}
    write_json(run / "run.json", read_json(run / "run.json") | {"origin": origin})
    (directory / "code").mkdir(exist_ok=True)
    (directory / "code/keys.py").write_text(f"KEY = {TOKEN!r}")
    digest, _ = next(value for name, value in read_json(run / "inputs.json")["values"].items() if "weight" in name)

    assert "--with-code adds" in invoke("export", directory, "-o", "study.zip")
    invoke("report", directory)
    invoke("report", directory, train(1), "-o", "joined")
    page = (directory / "report.html").read_text()
    for text in (read_all(gs.load("study.zip").directory), read_all(Path("joined")), page):
        assert "python a.py ..." in text
        assert TOKEN not in text
        assert digest not in text
    assert TOKEN in (directory / "README.md").read_text()


@pytest.mark.slow
def test_others_cannot_read_the_arguments_of_a_script_or_its_private_modules():
    Path("keys.py").write_text(f"KEY = {TOKEN!r}")
    Path("keys.py").chmod(0o600)
    Path("script.py").write_text(SCRIPT)
    for seeds in ("1", "2"):
        warm.run([sys.executable, "script.py", seeds, "--token", TOKEN], check=True, capture_output=True)
    files = [path for path in Path("workflow").rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]
    assert {(path.name, path.stat().st_mode & 0o777) for path in files} == {("keys.py", 0o600), ("command.txt", 0o600)}
    last = Path("workflow/script/exp_0002")
    assert (last / "command.txt").read_text() == f"python script.py 2 --token {TOKEN}\n"
    assert (last / "code/script.py").stat().st_mode == Path("script.py").stat().st_mode


def test_code_needs_an_archive():
    assert "--with-code needs an archive" in invoke("export", ".", "-o", "a.csv", "--with-code", code=2)


@pytest.mark.slow
@pytest.mark.parametrize(("other", "seeds"), [({}, [[0, 1]]), ({"weight": 1}, [[0], [1]]), ({"shift": 1}, [[0], [1]])])
def test_archives_join_as_their_folders_do(other, seeds):
    first, second = train(0), train(1, **other)
    copy = export(first)
    for sources in ([first, second], [copy, second], [copy, export(second)], [export(copy), second]):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert list_seeds(gs.load(*sources)) == seeds
        assert any("assume_equal" in str(warning.message) for warning in caught) == (len(seeds) == 2)


SEED = 0


def scaled_loss(output, target):
    return (1 + SEED) * (output - target).square().mean()


@pytest.mark.slow
def test_archives_join_if_a_constant_equals_one_of_the_seeds():
    model, data = torch.nn.Linear(1, 1), (torch.arange(8.0)[:, None], torch.arange(8.0)[:, None] / 3)
    options = {"loss": scaled_loss, "nodes": 1, "steps": 1, "engine": "loop", "ignore_warnings": ["initial-weights"]}
    jobs = [gs.train(model, data, seeds=seeds, **options).directory for seeds in ([0, 1], [2])]
    assert list_seeds(gs.load(*map(export, jobs))) == [[0, 1, 2]]


@pytest.mark.slow
def test_inputs_of_an_earlier_archive_keep_its_seeds_apart():
    jobs = train(0), train(1, weight=1)
    unpacked = gs.load(export(jobs[0])).directory
    files = {path.relative_to(unpacked).as_posix(): path.read_bytes() for path in unpacked.rglob("*.json*")}
    [name] = [name for name in files if name.endswith("run.json")]
    record = json.loads(files[name])
    del record["fingerprint"]
    files[name] = json.dumps(record).encode()
    files[name.replace("run.json", "inputs.json")] = next(jobs[0].rglob("inputs.json")).read_bytes()
    Path("earlier.zip").write_bytes(archive.encode_archive(files))
    with pytest.warns(gs.ExperimentWarning, match="assume_equal"):
        assert list_seeds(gs.load("earlier.zip", jobs[1])) == [[0], [1]]
    assert list_seeds(gs.load("earlier.zip", train(2))) == [[0, 2]]
