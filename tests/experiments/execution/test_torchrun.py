"""The same command under torchrun: the same bytes, on one machine or two, and failures that are told and recorded."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim.results.run_record import REVISION
from tests.cli.conftest import Workplace
from tests.cli.jobs import TIMEOUT, finish, start
from tests.helpers import DIGITS, config, spec
from tests.stored.records import edit_record
from tests.world.ranks import free_port

LEARNER: dict[str, Any] = {
    "task": DIGITS,
    "model": {"class": "gossipsim.models.CNN", "params": {"channels": [2, 4], "hidden": 8, "dropout": 0.2}},
    "optimizer": {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9}},
    "trainer": {"steps": 4, "batch_size": 4, "log_every": 2, "eval_every": 2},
}


def same_bytes(one: Path, other: Path) -> None:
    """history.jsonl, steps.jsonl and the final parameters of all runs."""
    found = sorted(path.relative_to(one) for path in one.rglob("*.jsonl") if path.name != "timing.jsonl")
    assert found
    for path in found:
        assert (one / path).read_bytes() == (other / path).read_bytes(), path
    sums = [[run.summary["params_sha256"] for run in gossipsim.load(root).runs] for root in (one, other)]
    assert sums[0] == sums[1]


@pytest.mark.slow
def test_eight_ranks_give_the_bytes_of_one_process_and_surplus_ranks_wait(place: Workplace) -> None:
    content = config(**LEARNER, nodes=8, grid={"network.nodes": [1, 4, 8]})
    assert place.run(content | {"workflow": "alone"}).code == 0
    place.write("c.json", content)
    job = start("--nproc_per_node=8")
    output = finish(job)
    assert job.returncode == 0, output
    assert output.count("small: 3 runs -> ") == 1
    assert output.count(" complete ") == 3
    same_bytes(Path("alone/exp_0001"), Path("wf/exp_0001"))


WAITING = """
from gossipsim.tasks import DigitsSupervisedTask
from torchmetrics.classification import MulticlassF1Score


class Waiting(DigitsSupervisedTask):
    def metrics_fn(self, output, target):
        f1 = MulticlassF1Score(num_classes=10)
        f1.update(output, target)
        return {"f1": f1.compute()}
"""


@pytest.mark.slow
def test_metrics_of_torchmetrics_do_not_wait_for_other_ranks(place: Workplace) -> None:
    """Neither those in wrappers and collections, nor one that a task computes itself."""
    place.write("waiting.py", WAITING)
    recall, f1 = (spec(f"torchmetrics.classification.Multiclass{name}") for name in ("Recall", "F1Score"))
    metrics = {
        "auroc": "torchmetrics.classification.MulticlassAUROC",
        "resampled": spec("torchmetrics.wrappers.BootStrapper", base_metric=f1, num_bootstraps=3),
        "both": spec("torchmetrics.MetricCollection", metrics=[recall, f1]),
    }
    task = spec("waiting.Waiting", train_size=100, val_size=50, test_size=50)
    trainer = {"steps": 2, "batch_size": 4}
    content = config(task, "gossipsim.models.LogisticRegression", trainer=trainer, nodes=3, metrics=metrics)
    assert place.run(content | {"workflow": "alone"}).code == 0
    place.write("c.json", content)
    job = start("--nproc_per_node=2")
    output = finish(job)
    assert job.returncode == 0, output
    same_bytes(Path("alone/exp_0001"), Path("wf/exp_0001"))


@pytest.mark.slow
def test_two_machines_give_the_bytes_of_one_process(place: Workplace) -> None:
    content = config(**LEARNER, strategy="gossipsim.strategies.GradientTracking")
    assert place.run(content | {"workflow": "alone"}).code == 0
    place.write("c.json", content)
    meeting = ["--nnodes=2", "--nproc_per_node=2", "--master_addr=127.0.0.1", f"--master_port={free_port()}"]
    jobs = [start(*meeting, f"--node_rank={rank}") for rank in (0, 1)]
    outputs = [finish(job) for job in jobs]
    assert [job.returncode for job in jobs] == [0, 0], outputs
    same_bytes(Path("alone/exp_0001"), Path("wf/exp_0001"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "told", "recorded"),
    [
        ("raise", "failed at node 2, rank 2: RuntimeError: strategy gave up", "RuntimeError: strategy gave up"),
        ("sys.exit", "failed at node 2, rank 2: SystemExit: 0", "SystemExit: 0"),
        ("exit 0", "failed at node 2, rank 2: PeerLost: rank 2 is gone", "PeerLost: rank 2 is gone or stuck ("),
        ("kill", "(local_rank: 2)", ""),
    ],
)
def test_a_failure_ends_the_job_names_the_culprit_and_is_recorded(
    how: str, told: str, recorded: str, place: Workplace
) -> None:
    place.write("c.json", config(nodes=3, strategy=spec("mine.Breaks", how=how, node=2)))
    job = start("--nproc_per_node=3")
    output = finish(job)
    assert job.returncode == 1
    assert told in output
    assert output.count("to report them, run: gossipsim report wf/exp_0001\nto continue, ") == 1
    (record,) = place.records()
    assert record["status"] == "failed", output
    message = record["error"]["message"]
    assert message.startswith(recorded)
    if how == "kill":
        assert "rank 2 is gone" in message
    else:
        assert (record["error"]["node"], record["error"]["rank"]) == (2, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("culprit", "options", "told"),
    [
        ("networkx.empty_graph", (), "network.topology: networkx.empty_graph with 4 nodes is not"),
        (
            "torch.optim.SGD",
            ("--allow", "networkx"),
            "tasks[0].optimizers[0].class: 'torch.optim.SGD' is outside of what --allow names: networkx",
        ),
    ],
)
def test_bad_config_is_reported_once_and_writes_nothing(
    culprit: str, options: Sequence[str], told: str, place: Workplace
) -> None:
    topology = culprit if culprit.startswith("networkx") else "gossipsim.network.ring"
    place.write("c.json", config(network={"nodes": 4, "topology": topology}))
    before = sorted(place.folder.rglob("*"))
    job = start("--nproc_per_node=2", after=options)
    output = finish(job)
    assert job.returncode == 1, "torchrun's own exit code"
    assert output.count(f"c.json:{place.line(culprit)}: {told}") == 1, output
    assert not [path for path in sorted(place.folder.rglob("*")) if path not in before and "pycache" not in str(path)]


@pytest.mark.slow
def test_torchrun_resumes_a_local_experiment(place: Workplace) -> None:
    """Begun in one process, completed under torchrun: what exists is skipped."""
    content = config(seeds=[0, 1])
    assert place.run(content).code == 0
    (lost,) = place.folder.glob("wf/exp_0001/runs/**/seed_1/run.json")
    lost.write_text(json.dumps(json.loads(lost.read_text()) | {"status": "running"}))
    job = start("--nproc_per_node=2")
    output = finish(job)
    assert job.returncode == 0, output
    assert "2 runs, 1 already finished" in output
    assert [record["status"] for record in place.records()] == ["complete", "complete"]


@pytest.mark.slow
def test_torchrun_trains_again_only_the_runs_of_an_earlier_revision(place: Workplace) -> None:
    assert place.run(config(grid={"network.nodes": [3, 4]})).code == 0
    edit_record(gossipsim.load("wf").where(nodes=3), revision=11)
    job = start("--nproc_per_node=2", after=("--exp-id", "1"))
    output = finish(job)
    assert job.returncode == 0, output
    assert "2 runs, 1 already finished" in output
    assert [run.revision for run in gossipsim.load("wf").runs] == [REVISION] * 2


@pytest.mark.slow(only=["shared-2-new1"])
@pytest.mark.parametrize(("transport", "ranks", "new"), [("gloo", 3, ()), ("shared", 2, ("--new",))])
def test_dead_ranks_are_restarted_and_resume(
    transport: str, ranks: int, new: tuple[str, ...], place: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twice in one run: the job succeeds, with the bytes of a run to which nothing happened."""
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", transport)
    content = config(**LEARNER | {"strategy": "mine.Falls"})
    content["trainer"]["params"] |= {"steps": 22, "checkpoint_every": 4, "eval_every": 6}
    assert place.run(content | {"workflow": "alone"}).code == 0
    place.write("c.json", content)
    job = start(f"--nproc_per_node={ranks}", "--max-restarts=2", after=new)
    output = finish(job)
    assert job.returncode == 0, output
    assert "resuming from step 8" in output
    assert "resuming from step 20" in output
    assert place.experiments() == ["exp_0001"]
    same_bytes(Path("alone/exp_0001"), Path("wf/exp_0001"))


@pytest.mark.slow(only=["15-2"])
@pytest.mark.parametrize(("number", "ranks"), [(signal.SIGINT, 3), (signal.SIGTERM, 2)])
def test_signal_stops_the_job_at_a_resumable_round(
    number: signal.Signals, ranks: int, place: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = config(**LEARNER | {"strategy": "mine.Slow"})
    content["trainer"]["params"] |= {"steps": 60, "checkpoint_every": "1h", "eval_every": 30}
    assert place.run(content | {"workflow": "alone"}).code == 0
    place.write("c.json", content)
    monkeypatch.setenv("PAUSE", "0.1")
    job = start(f"--nproc_per_node={ranks}")
    deadline = time.monotonic() + TIMEOUT
    while not list(place.folder.glob("wf/**/steps.jsonl")) and time.monotonic() < deadline:
        time.sleep(0.1)
    job.send_signal(number)
    output = finish(job)
    assert job.returncode != 0
    assert [record["status"] for record in place.records()] == ["interrupted"], output
    assert len(list(place.folder.glob("wf/**/checkpoint/step_*.pt"))) == 1
    monkeypatch.delenv("PAUSE")
    assert "resuming from step" in place.run(content, "--resume", processes=4 - ranks).out
    same_bytes(Path("alone/exp_0001"), Path("wf/exp_0001"))
