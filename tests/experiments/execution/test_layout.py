"""Without --processes and --jobs, a command uses all cores, even between the stages of a study."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim
from gossipsim.experiments.execution import layout
from gossipsim.experiments.execution.display import Display
from gossipsim.experiments.execution.options import Options, parse_layout
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.spec.config import plan
from gossipsim.strategies import LocalThenGossip
from tests.cli.conftest import Workplace
from tests.experiments.execution.machines import LOOP, use_machine
from tests.helpers import config


def choose(content: Any, processes: str | None = None, jobs: str | None = None) -> layout.Layout:
    return layout.choose_layout(plan(content).runs, Options(content, **parse_layout(processes, jobs)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sections", "jobs", "text"),
    [
        ({"seeds": list(range(9))}, 4, "4 runs at a time, on one process each;"),
        ({"seeds": [0, 1]}, 2, "2 runs at a time, on up to 2 processes each;"),
        ({"seeds": [0, 1, 2], "nodes": 1}, 3, "3 runs at a time, on one process each;"),
        ({"grid": {"trainer.params.steps": [1, 2, 3, 1000]}}, 1, "one run at a time, on up to 4 processes each;"),
        ({"seeds": [0, 1], "trainer": LOOP | {"engine": "stacked"}}, 1, "can depend on the number of processes"),
    ],
)
def test_layout_follows_the_runs(sections: Any, jobs: int, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    use_machine(monkeypatch, cores=4)
    chosen = choose(config(**{"trainer": LOOP} | sections))
    assert chosen.jobs == jobs
    assert text in str(chosen.description)


@pytest.mark.slow
def test_single_run_and_flags_keep_their_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    use_machine(monkeypatch, cores=4)
    many = config(seeds=list(range(9)))
    assert choose(config()) == choose(many, processes="auto") == choose(many, jobs="1") == (1, None, None)
    assert choose(many, jobs="auto") == ("auto", None, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seeds", "flags", "jobs"), [(9, {}, 2), (1, {}, 1), (9, {"jobs": "1"}, 1), (9, {"jobs": "auto"}, "auto")]
)
def test_memory_limits_the_total_number_of_processes(seeds, flags, jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    use_machine(monkeypatch, cores=4, memory=3 * layout.PROCESS_BYTES)
    monkeypatch.setattr(layout, "_measure_step_bytes", lambda objects, facts: 0)
    chosen = choose(config(seeds=list(range(seeds))), **flags)
    assert (chosen.jobs, chosen.cores) == (jobs, 2)
    assert "more may not fit into memory" in str(chosen.description)


class Wide(torch.nn.Linear):
    """Few parameters, and 100 MB of activations for a batch of 50."""

    def __init__(self) -> None:
        super().__init__(64, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        scores = super().forward(x.flatten(1))
        return scores.repeat(1, 50_000).relu_()[:, :10] if self.training else scores


@pytest.mark.slow
def test_memory_of_a_step_is_measured() -> None:
    tasks = [{"task": "DigitsSupervisedTask", "models": [f"{__name__}.Wide"], "optimizers": ["SGD"]}]
    demand = layout._measure_demand(plan(config(trainer={"steps": 1, "batch_size": 50}) | {"tasks": tasks}).runs)
    assert 100e6 < demand.rank_bytes - layout.PROCESS_BYTES < 600e6


def list_results(directory: str) -> list[tuple[Any, ...]]:
    return [(run.labels, run.seed, run.stage, run.history) for run in gossipsim.load(directory).runs]


@pytest.mark.slow
def test_default_layout_has_the_bits_of_one_process(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    use_machine(monkeypatch, cores=2)
    assert "layout:" not in place.run(config(trainer=LOOP, seeds=[0, 1, 2])).out
    assert "layout: 2 runs at a time" in place.call("plan", "c.json", "--no-time").out
    assert place.call("run", "c.json", "--new").out.count("layout: 2 runs at a time") == 1
    assert list_results("wf/exp_0002") == list_results("wf/exp_0001")


class Waits(LocalThenGossip):
    """With the learning rate 0.003, it waits while the file `waiting` exists."""

    def init(self, nodes: Any, mix: Any) -> None:
        deadline = time.monotonic() + 60
        while nodes.template_optimizer.defaults["lr"] == 0.003 and Path("waiting").exists():
            assert time.monotonic() < deadline
            time.sleep(0.02)


@pytest.mark.slow
def test_other_methods_go_on_while_a_candidate_is_running(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    use_machine(monkeypatch, cores=2)
    study = config(trainer=LOOP, strategy=f"{__name__}.Waits", selection={"seeds": [100], "widen": 1})
    study["tasks"][0]["optimizers"] = [
        {"class": "Adam", "tune": {"lr": [0.001, 0.003]}},
        {"class": "SGD", "tune": {"lr": [0.001, 0.01]}},
    ]
    assert place.run(study).code == 0
    started = Display.started

    def hold_until_a_final_run(display: Display, entry: RunEntry) -> None:
        started(display, entry)
        if entry.run.seed == 0:
            Path("waiting").unlink(missing_ok=True)
        elif entry.run.optimizer["params"]["lr"] == 0.003:
            Path("waiting").touch()

    monkeypatch.setattr(Display, "started", hold_until_a_final_run)
    outcome = place.call("run", "c.json", "--new")
    assert outcome.code == 0, outcome.out
    assert "8/8 complete" in outcome.out
    assert list_results("wf/exp_0002") == list_results("wf/exp_0001")
    assert not (place.folder / "wf/exp_0002/.unfinished").exists()


@pytest.mark.slow
def test_winner_does_not_wait_for_the_added_values_of_others(place: Workplace) -> None:
    study = config(trainer=LOOP | {"steps": 2}, selection={"seeds": [100], "widen": 1})
    study["tasks"][0]["optimizers"] = [
        {"class": "Adam", "tune": {"lr": [0.0003, 0.001, 0.003]}},
        {"class": "SGD", "tune": {"lr": [0.001, 0.01, 100.0]}},
    ]
    outcome = place.run(study)
    assert outcome.code == 0, outcome.err
    lines = outcome.out.splitlines()
    stages = [index for index, line in enumerate(lines) if line.startswith("stage:")]
    second = " ".join(lines[stages[1] : stages[2]])
    assert "Adam(lr=0.009)" in second
    assert "SGD(lr=0.01)" in second
