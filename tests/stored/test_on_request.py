"""A call trains, and continues stored work only with `resume`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.builder import start_digests
from tests import warm
from tests.helpers import FULL_BATCHES, config
from tests.stored.own_study import X, Y, interrupt, read_records, steps_from, train
from tests.stored.records import read_files


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_repeated_call_trains_unless_it_resumes(capsys):
    first, _ = train()
    second, steps = train()
    assert steps == steps_from(0)
    assert second.directory != first.directory
    capsys.readouterr()
    third, steps = train(resume=True)
    assert (steps, third.directory) == ([], second.directory)
    assert "results of workflow/study/exp_0002; their callbacks were not called; other files" in capsys.readouterr().out


def test_resume_without_stored_work_trains():
    assert train(resume=True)[1] == steps_from(0)


def test_resume_and_new_are_refused_together():
    with pytest.raises(gs.ConfigError, match="pass only one"):
        train(resume=True, new=True)


def test_a_start_names_the_unfinished_work_that_it_leaves_and_deletes_nothing(capsys):
    assert "add resume=True" in interrupt(after=7)
    before = read_files(Path("workflow/study/exp_0001"))
    capsys.readouterr()
    assert train()[1] == steps_from(0)
    lines = [line for line in capsys.readouterr().out.splitlines() if "exp_0001" in line]
    assert lines == ["workflow/study/exp_0001 is unfinished, and stays unused; to continue it, add resume=True"]
    assert read_files(Path("workflow/study/exp_0001")) == before
    train()  # a finished run has superseded it
    assert "exp_0001" not in capsys.readouterr().out


@pytest.mark.parametrize("resume", [False, True])
def test_unfinished_work_with_other_settings_is_named_once(resume, capsys):
    interrupt(after=3)
    train(lr=0.2, resume=resume)
    assert "exp_0001 is unfinished, but has other settings, code or data" in capsys.readouterr().out
    train(lr=0.3, resume=resume)
    assert "exp_0001" not in capsys.readouterr().out


def test_resume_takes_the_furthest_checkpoint_and_names_its_experiment(capsys):
    interrupt(after=7)
    interrupt(after=3)
    capsys.readouterr()
    resumed, steps = train(resume=True)
    assert steps == steps_from(6)
    assert "resuming 1 of 1 runs: checkpoints of workflow/study/exp_0001" in capsys.readouterr().out
    assert read_records(resumed) == read_records(train(name="undisturbed")[0])


def test_resume_takes_nothing_from_before_the_last_new():
    train()
    interrupt(after=7)
    assert "replace new=True by resume=True" in interrupt(after=3, new=True)
    assert train(resume=True)[1] == steps_from(2)


def test_new_replaces_only_the_work_of_its_own_runs():
    train()
    train(lr=0.2, new=True)
    assert train(resume=True)[1] == []


def test_more_seeds_take_results_and_checkpoints_of_another_experiment():
    interrupt(after=8 + 5, seeds=range(2))
    before = read_files(Path("workflow/study/exp_0001"))
    resumed, steps = train(seeds=range(3), resume=True)
    assert steps == steps_from(4) + steps_from(0)
    assert read_files(Path("workflow/study/exp_0001")) == before
    assert read_records(resumed) == read_records(train(seeds=range(3), name="undisturbed")[0])


def test_a_script_with_overlapping_calls_adds_no_folder_when_it_is_repeated():
    def run_script():
        return [train(seeds=range(count), resume=True)[0].directory for count in (1, 2)]

    assert run_script() == run_script()


class FromFile(torch.utils.data.Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], Path("labels.bin").read_bytes()[index]


def test_a_changed_file_of_a_data_set_is_not_resumed(capsys):
    Path("labels.bin").write_bytes(bytes(Y.tolist()))
    interrupt(after=5, data=FromFile())
    Path("labels.bin").write_bytes(bytes([1 - Y[0], *Y[1:].tolist()]))
    assert train(data=FromFile(), resume=True)[1] == steps_from(0)
    assert "exp_0001: it differs in the samples" in capsys.readouterr().out


class Scaled(nn.Linear):
    """The environment stands in for a processor that rounds otherwise."""

    def __init__(self):
        super().__init__(4, 2)
        self.weight.data *= 1 + float(os.environ["ERROR"])


@pytest.mark.parametrize(
    ("platform", "error", "checkpoint"), [("other", 2e-7, 4), ("other", 1e-2, 0), ("first", 2e-7, 0)]
)
def test_only_on_another_processor_may_initial_weights_differ_by_rounding(platform, error, checkpoint, monkeypatch):
    monkeypatch.setattr(start_digests, "digest_platform", lambda: "first")
    monkeypatch.setenv("ERROR", "0")
    interrupt(after=5, model=Scaled)
    monkeypatch.setattr(start_digests, "digest_platform", lambda: platform)
    monkeypatch.setenv("ERROR", str(error))
    assert train(model=Scaled, resume=True)[1] == steps_from(checkpoint)


DRAWN = """
import torch, gossipsim as gs

class Drawn(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.randn(64, generator=torch.Generator().manual_seed(index)), index % 2

def build():
    model = torch.nn.Linear(64, 2)
    torch.nn.init.normal_(model.weight)
    return model

gs.train(build, Drawn(), nodes=2, steps=4, resume=True)
print(torch.backends.cpu.get_cpu_capability())
"""


@pytest.mark.slow
def test_samples_and_weights_that_other_instructions_have_drawn_are_resumed():
    Path("drawn.py").write_text(DRAWN)
    command = [sys.executable, "drawn.py"]
    warm.run(command, check=True)
    second = subprocess.check_output(command, env=os.environ | {"ATEN_CPU_CAPABILITY": "default"}, text=True)
    assert "reusing 1 of 1 runs" in second
    assert "DEFAULT" in second


@pytest.mark.parametrize(("source", "folder"), [(None, "exp_0001"), ("edited", "exp_0002")])
def test_built_in_parts_continue_unasked_unless_gossipsim_has_changed(source, folder, monkeypatch):
    content = config(trainer=FULL_BATCHES | {"checkpoint_every": 2, "engine": "loop"})
    with monkeypatch.context() as patch:
        patch.setenv("GOSSIPSIM_FAULTS", "raise:node=0,step=3")
        assert gs.run(content).failed
    if source is not None:
        monkeypatch.setattr("gossipsim.experiments.execution.choice.digest_source", lambda: source)
    assert gs.run(content).directory.name == folder
    assert gs.run(content).directory.name != folder
