"""What a stored experiment says about its origin: its command, its code, and files that were deleted."""

import json
import sys

import pytest

from gossipsim.experiments.execution.environment import describe_environment
from gossipsim.results import load
from gossipsim.results.differences import describe_differences
from gossipsim.results.files import read_json
from gossipsim.results.manifest import write_manifest
from gossipsim.results.sharing import write_archive
from tests.results import fake_experiment


def store(folder):
    return fake_experiment.experiment(folder, models=["M"], optimizers=["SGD"], cells={"default": {}}, seeds=[0])


@pytest.mark.parametrize(
    ("program", "size", "start"),
    [
        ("/lib/gossipsim/runner.py", 4, "--standalone --local-addr=127.0.0.1 --nproc_per_node=4 -m gossipsim.runner"),
        ("/bin/train", 4, "--standalone --local-addr=127.0.0.1 --nproc_per_node=4 --no-python train"),
        ("my.py", 8, "--nnodes=2 --rdzv_backend=c10d --rdzv_endpoint=HOST:29500 --nproc_per_node=4 my.py"),
    ],
)
def test_command_keeps_torchrun(monkeypatch, program, size, start):
    monkeypatch.setattr(sys, "argv", [program, "--config", "a b.json"])
    variables = {"TORCHELASTIC_RUN_ID": 1, "WORLD_SIZE": size, "LOCAL_WORLD_SIZE": 4, "GROUP_WORLD_SIZE": size // 4}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    assert describe_environment()["command"] == f"torchrun {start} --config 'a b.json'"


@pytest.mark.filterwarnings("ignore:.*is missing")
def test_archive_needs_records_but_no_weights(tmp_path):
    folder = store(tmp_path / "exp_0001")
    (run,) = load(folder).runs
    write_manifest(run.directory, run.key, run.status, durable=False)
    (run.directory / "parameters.npz").unlink()
    write_archive(load(folder), tmp_path / "study.zip")
    assert load(tmp_path / "study.zip").runs[0].history == run.history
    (run.directory / "steps.jsonl").unlink()
    with pytest.raises(ValueError, match=r"steps\.jsonl is missing;"):
        write_archive(load(folder), tmp_path / "study.zip")


@pytest.mark.parametrize(
    ("optimizer", "text", "differs"),
    [("mine.Sign", "x = 1", False), ("mine.Sign", "x = 2", True), ("torch.optim.Adam", None, True)],
)
def test_code_differs_only_after_an_edit(tmp_path, optimizer, text, differs):
    cells = []
    for digest, class_path, source in (("aaaaaa", "torch.optim.SGD", "x = 1"), ("bbbbbb", optimizer, text)):
        folder = store(tmp_path / digest)
        (record,) = folder.rglob("run.json")
        spec = {"model": {"class": "mine.Net", "params": {}}, "optimizer": {"class": class_path, "params": {}}}
        record.write_text(json.dumps(read_json(record) | {"spec": spec, "code": {"mine": digest}}))
        if source:
            (folder / "code").mkdir()
            (folder / "code/mine.py").write_text(source)
        cells += load(folder).cells
    assert ("code of mine: aaaaaa vs bbbbbb" in describe_differences(*cells)) == differs
