"""The version is the same everywhere, and only those of Python and libraries matter for stored runs."""

import json
import sys
import tomllib
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.results.manifest import write_manifest
from gossipsim.results.versions import describe_version_differences

ROOT = Path(__file__).parents[2]


def test_citation_has_the_version_of_the_package():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert f"\nversion: {version}\n" in (ROOT / "CITATION.cff").read_text()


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

    def loss(output, target):
        return (output - target).square().mean()

    def train():
        model = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        data = torch.eye(2), torch.ones(2, 1)
        return gs.train(model, data, loss=loss, nodes=1, steps=1, engine="loop", name="study", resume=True)

    (stored,) = train().runs
    file = stored.directory / "inputs.json"
    record = json.loads(file.read_text())
    record["values"]["Python"] = ["3.10", "3.10"]
    file.unlink()
    file.write_text(json.dumps(record))
    write_manifest(stored.directory, stored.key, stored.status)
    assert train().runs[0].directory != stored.directory
    assert f"Python has changed from 3.10 to 3.{sys.version_info.minor}" in " ".join(
        "".join(capsys.readouterr()).split()
    )
