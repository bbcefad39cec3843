"""Jobs on hosts without a shared file system: results on every rank, restarts, and errors that name the right rank."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim
import gossipsim.results.report
from tests.helpers import FULL_BATCHES, config
from tests.hosts.hosts import RUNNER, Hosts, obstacle

pytestmark = pytest.mark.skipif(obstacle() is not None, reason=str(obstacle()))

HOSTS = 4
QUIET = FULL_BATCHES | {"steps": 30, "log_every": 30, "eval_every": None, "checkpoint_every": 10}

SCRIPT = """
import json, os
from pathlib import Path
import torch
import gossipsim as gs

settings = json.loads(Path("settings.json").read_text())
torch.manual_seed(0)
x = torch.randn(64, 4) + settings.get("shift", 0)
model = torch.nn.Linear(4, settings.get("width", 2))
answers = []
for _ in range(2):
    results = gs.train(model, (x, (x[:, 0] > 0).long()), nodes=4, steps=settings.get("steps", 12), name="job",
                       overrides={"trainer.params.engine": "loop"}, resume=True)
    answers.append([results.directory.name, results.runs[0].history, results.model().weight.tolist()])
Path("answers.json").write_text(json.dumps(answers))
"""


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with Hosts(HOSTS) as connected:
        yield connected


def write_on_disks(folder: Path, name: str, contents: Sequence[Any]) -> None:
    for host, content in enumerate(contents):
        (folder / f"disk{host}").mkdir(exist_ok=True)
        (folder / f"disk{host}" / name).write_text(content if isinstance(content, str) else json.dumps(content))


def run_job(
    hosts: Hosts, folder: Path, program: Sequence[str] = RUNNER, restarts: int = 0
) -> tuple[list[int], list[str]]:
    """The exit code and the output of each host."""
    with hosts.running(folder, 60, restarts, program=program, ranks=1, own_disks=True) as jobs:
        outputs = [job.communicate(timeout=180)[0] for job in jobs]
    return [job.returncode for job in jobs], outputs


@pytest.mark.slow
def test_every_rank_gets_the_results_and_a_finished_call_is_not_repeated(
    hosts: Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # forked ranks do not remove their copies
    write_on_disks(tmp_path, "job.py", [SCRIPT] * HOSTS)
    write_on_disks(tmp_path, "settings.json", [{}] * HOSTS)
    codes, outputs = run_job(hosts, tmp_path, ["job.py"])
    assert codes == [0] * HOSTS, outputs
    (stored,) = (tmp_path / "disk0").glob("workflow/**/exp_*")
    (run,) = gossipsim.load(stored).runs
    for host in range(HOSTS):
        first, second = json.loads((tmp_path / f"disk{host}" / "answers.json").read_text())
        assert first == second
        assert first[:2] == ["exp_0001", run.history]
        assert [*first[2][0], *first[2][1]] == pytest.approx(run.parameters().mean(0)[:8], abs=1e-6)
        assert (tmp_path / f"disk{host}" / "workflow").exists() == (host == 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"steps": 13}, "rank 2 differs from rank 0 in steps: 13 instead of 12"),
        ({"shift": 1}, "the ranks differ in their training data"),
        ({"width": 3}, "rank 2 differs from rank 0 in model"),
    ],
)
def test_rank_0_names_the_rank_and_the_part_that_differs(
    change: dict[str, int], named: str, hosts: Hosts, tmp_path: Path
) -> None:
    write_on_disks(tmp_path, "job.py", [SCRIPT] * HOSTS)
    write_on_disks(tmp_path, "settings.json", [{}, {}, change, {}])
    codes, outputs = run_job(hosts, tmp_path, ["job.py"])
    assert codes == [1] * HOSTS
    assert named in outputs[0]
    assert not (tmp_path / "disk0" / "workflow").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "message"), [("kill", "rank 2 is gone"), ("raise", "RuntimeError: injected fault")])
def test_rank_0_names_a_failed_rank_that_is_not_its_neighbor(
    fault: str, message: str, hosts: Hosts, tmp_path: Path
) -> None:
    trainer = QUIET | {"checkpoint_every": None, "log": {"nodes": 1000}}
    content = config(trainer=trainer, faults=[{"fault": fault, "rank": 2, "step": 13}])
    write_on_disks(tmp_path, "c.json", [content] * HOSTS)
    codes, outputs = run_job(hosts, tmp_path)
    assert codes == [1] * HOSTS
    assert "failed at node 2, rank 2" in outputs[0]
    error = gossipsim.load(tmp_path / "disk0" / "wf").runs[0].error
    assert error is not None
    assert error["rank"] == 2
    assert message in error["message"]
    for output in outputs:
        assert not any(f"rank {rank} is gone" in output for rank in (0, 1, 3)), output


@pytest.mark.slow
def test_restarted_job_resumes_from_the_disk_of_rank_0(hosts: Hosts, tmp_path: Path) -> None:
    faults = [{"fault": "kill", "rank": 2, "step": 17}]
    write_on_disks(tmp_path, "c.json", [config(trainer=QUIET, faults=faults)] * HOSTS)
    codes, outputs = run_job(hosts, tmp_path, restarts=1)
    assert codes == [0] * HOSTS, outputs
    assert "resuming from step 10" in outputs[0]
    assert "did not happen" not in outputs[0]
    (alone,) = gossipsim.run(config(trainer=QUIET), workflow=tmp_path / "alone").runs
    (resumed,) = gossipsim.load(tmp_path / "disk0" / "wf").runs
    assert resumed.summary["params_sha256"] == alone.summary["params_sha256"]


QUARTER_SCRIPT = """
import torch
import gossipsim as gs

def load_quarter(node):
    return torch.load(f"quarter_{node}.pt")

gs.train(gs.models.LogisticRegression, gs.per_node(load_quarter), test=torch.load("test.pt"), nodes=4, steps=150,
         eval_every=None, name="mnist", overrides={"trainer.params.monitor": "light"})
"""


@pytest.mark.release
def test_hosts_train_on_their_own_quarters_of_mnist(hosts: Hosts, data_root: Path, tmp_path: Path) -> None:
    task = gossipsim.tasks.MNISTSupervisedTask(root=str(data_root), val_size=0, test_size=1000)
    write_on_disks(tmp_path, "job.py", [QUARTER_SCRIPT] * HOSTS)
    for host in range(HOSTS):
        quarter = tuple(values.chunk(HOSTS)[host].clone() for values in task.train.tensors)
        torch.save(quarter, tmp_path / f"disk{host}" / f"quarter_{host}.pt")
        torch.save(tuple(values.clone() for values in task.test.tensors), tmp_path / f"disk{host}" / "test.pt")
    codes, outputs = run_job(hosts, tmp_path, ["job.py"])
    assert codes == [0] * HOSTS, outputs
    assert [path.parent.name for path in tmp_path.glob("disk*/workflow")] == ["disk0"]
    results = gossipsim.load(tmp_path / "disk0/workflow/mnist")
    assert results.runs[0].summary["shard_sizes"] == [15_000] * HOSTS
    assert results.runs[0].last["test_accuracy"] > 0.85
    assert "Real traffic and time" in gossipsim.results.report.build(results, figures=False).read_text()
