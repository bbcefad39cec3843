"""An experiment has the script that has made it, and the commit of its repository."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import gossipsim as gs
from tests.stored.studies import study


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path))
    Path("project").mkdir()


def git(*arguments):
    command = ["git", "-C", "project", "-c", "user.name=A", "-c", "user.email=a@example.org", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def commit_all():
    git("init")
    git("add", ".")
    git("commit", "--no-gpg-sign", "--message", "Add the study")
    return git("rev-parse", "HEAD")


def read_environment(results):
    return json.loads((results.directory / "env.json").read_text())


def test_script_is_stored_as_it_runs_with_its_commit(monkeypatch):
    script = Path("project/paper.py").absolute()
    script.write_text("first = 1\n")
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(script), raising=False)
    assert "commit" not in read_environment(gs.run(study([0])))
    expected = {"script": "paper.py", "commit": commit_all(), "uncommitted_changes": False}
    assert read_environment(gs.run(study([1]))).items() >= expected.items()
    script.write_text("edited = 2\n")
    monkeypatch.setenv("API_TOKEN", "not-to-be-stored")
    results = gs.run(study([2]))
    assert read_environment(results).items() >= (expected | {"uncommitted_changes": True}).items()
    assert (results.directory / "code/paper.py").read_text() == "first = 1\n"
    assert not any(b"not-to-be-stored" in path.read_bytes() for path in Path("wf").rglob("*") if path.is_file())


@pytest.mark.slow
def test_file_gives_the_commit_unless_it_is_restricted(monkeypatch):
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    Path("project/study.json").write_text(json.dumps(study()))
    commit = commit_all()
    results = gs.run("project/study.json")
    assert read_environment(results)["commit"] == commit
    assert not (results.directory / "code").exists()
    assert "commit" not in read_environment(gs.run("project/study.json", allow=["torch.optim"], new=True))
    monkeypatch.setenv("PATH", "")
    assert "commit" not in read_environment(gs.run("project/study.json", new=True))
