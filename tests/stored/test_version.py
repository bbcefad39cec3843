"""The version is the same everywhere, and a new one trains nothing again."""

import io
import json
import os
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.results.versions import describe_version_differences

ROOT = Path(__file__).parents[2]
LAST_OF_0_1_0 = "8085bab"

SCRIPT = """
import torch
import gossipsim as gs
from gossipsim.builder.fingerprints import digest_platform

class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x.tanh())

torch.manual_seed(0)
results = gs.train(Net(4, 2), (torch.eye(4), torch.arange(4) % 2), nodes=2, steps=3, engine="loop", on_error="raise")
print(results.directory, results.runs[0].version, digest_platform())
"""


def test_citation_has_the_version_of_the_package():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert f"\nversion: {version}\n" in (ROOT / "CITATION.cff").read_text()


@pytest.mark.slow
def test_script_with_its_own_model_reuses_the_run_of_0_1_0(tmp_path):
    command = ["git", "archive", "--format=zip", LAST_OF_0_1_0, "gossipsim"]
    try:
        archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"needs a clone that has the commit {LAST_OF_0_1_0}")
    earlier = tmp_path / "site-packages"
    zipfile.ZipFile(io.BytesIO(archive)).extractall(earlier)
    (earlier / "gossipsim-0.1.0.dist-info").mkdir()
    (earlier / "gossipsim-0.1.0.dist-info" / "METADATA").write_text("Name: gossipsim\nVersion: 0.1.0\n")
    (tmp_path / "study.py").write_text(SCRIPT)

    def run_script(**variables):
        script = [sys.executable, "study.py"]
        return subprocess.check_output(script, cwd=tmp_path, env=os.environ | variables, text=True).splitlines()

    *_, stored = run_script(PYTHONPATH=str(earlier))
    message, reused = run_script()
    assert " 0.1.0 " in stored
    assert (message.partition(":")[0], reused) == ("reusing 1 of 1 runs", stored)


@pytest.mark.parametrize(("package", "is_warned"), [("gossipsim", False), ("torch", True), ("numpy", True)])
def test_only_versions_of_libraries_make_studies_incomparable(tmp_path, package, is_warned):
    for name in "ab":
        (tmp_path / name).mkdir()
        packages = {"gossipsim": "1", "torch": "1", "numpy": "1", package: name}
        (tmp_path / name / "env.json").write_text(json.dumps({"packages": packages}))
    assert any(describe_version_differences([(name, tmp_path / name) for name in "ab"])) == is_warned


@pytest.mark.slow
def test_run_of_another_python_is_trained_again_for_that_reason(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def train(loss):
        model = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        data = torch.eye(2), torch.ones(2, 1)
        return gs.train(model, data, loss=loss, nodes=1, steps=1, engine="loop", name="study")

    # Another Python compiles the same source to other bytecode.
    file = train(lambda output, target: (output - target).square().mean()).runs[0].directory / "inputs.json"
    record = json.loads(file.read_text())
    record["ranks"][0]["values"]["Python"] = ["3.10", "3.10"]
    file.unlink()
    file.write_text(json.dumps(record))
    train(lambda output, target: (output - target).pow(2).mean())
    assert f"Python has changed from 3.10 to 3.{sys.version_info.minor}" in " ".join(
        "".join(capsys.readouterr()).split()
    )
