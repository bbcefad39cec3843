"""Tables, figures and the report are never older than their runs."""

import pytest

import gossipsim as gs
from gossipsim.experiments.execution.experiment import Experiment, create_experiment
from gossipsim.experiments.execution.jobs import Job
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import launch
from gossipsim.spec.config import plan
from tests.helpers import SGD, config

TUNED = {
    "optimizer": {"class": "torch.optim.SGD", "tune": {"lr": [0.01, 0.1]}},
    "selection": {"metric": "train_loss", "seeds": [9]},
}


def add_report(directory):
    task = next((directory / "runs").iterdir()).name
    names = ["report.html", f"tables/{task}/a.tex", f"plots/{task}/a/b.pdf", "plots/topology_ring.png"]
    paths = [directory / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return paths


def test_renaming_removes_only_generated_files(tmp_path):
    directory = gs.run(config(optimizer=SGD | {"name": "old"}), workflow=tmp_path).directory
    paths = add_report(directory)
    (directory / "tables/mine.tex").touch()
    with pytest.warns(UserWarning, match="gossipsim report"):
        gs.run(config(optimizer=SGD | {"name": "renamed"}), workflow=tmp_path, resume=True)
    assert not any(path.exists() for path in paths)
    assert (directory / "tables/mine.tex").exists()
    assert "renamed" in (directory / "results.csv").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, TUNED])
def test_resumed_call_keeps_the_report(changes, tmp_path):
    document = config(workflow=str(tmp_path), **changes)
    paths = add_report(gs.run(document).directory)
    assert gs.run(document, resume=True).directory == paths[0].parent
    launch(Options(document, 1, exp_id=1, report=False))
    assert all(path.exists() for path in paths)


def test_end_of_a_run_removes_a_report_made_meanwhile(tmp_path):
    document = config(workflow=str(tmp_path))
    with Experiment.open(plan(document), create_experiment(tmp_path, None, new=False), Job()) as experiment:
        experiment.write_description()
    experiment.entries[0].begin()
    paths = add_report(experiment.directory)
    experiment.entries[0].mark("complete")
    assert not any(path.exists() for path in paths)


@pytest.mark.slow
def test_tuned_study_has_winners_without_a_report(tmp_path):
    for _ in ("trained", "reused"):
        directory = gs.run(config(**TUNED), workflow=tmp_path, resume=True).directory
        for name in ("winners.md", "winners.tex"):
            assert "0.1" in (directory / "tables" / name).read_text()
            (directory / "tables" / name).unlink()
