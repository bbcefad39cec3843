"""Errors of the user's code show the user's lines once, and pdb behaves as in a plain script."""

from __future__ import annotations

import bdb
import importlib
import io
import multiprocessing
import pdb
import sys
import traceback
from contextlib import suppress
from typing import Any

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.utils.debugger import support_debugger
from tests import warm
from tests.cli.conftest import Workplace

NET = """import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(64, 10)
    def forward(self, x):
        {}
        return self.layer(x.flatten(1))
"""


def write_job(place: Workplace, line: str) -> dict[str, Any]:
    """An experiment whose model has a further line, which is line 8 of own_net.py."""
    (place.folder / "own_net.py").write_text(NET.format(line))
    optimizer = {"class": "SGD", "params": {"lr": 0.1}}
    return {
        "name": "job",
        "workflow": "wf",
        "tasks": [{"task": "DigitsSupervisedTask", "models": ["own_net.Net"], "optimizers": [optimizer]}],
        "trainer": {"class": "SupervisedTrainer", "params": {"steps": 3, "batch_size": 4, "engine": "loop"}},
        "network": {"nodes": 2},
        "seeds": [0, 1],
    }


@pytest.mark.parametrize("line", ["self.layer(x)", "x = ("])
def test_checks_show_only_the_users_line(line: str, place: Workplace) -> None:
    message, location, source, *_ = lines = place.refused(write_job(place, line))
    assert message.startswith("c.json:")
    assert 'own_net.py", line 8' in location
    assert source.strip() == line
    assert sum("File" in text for text in lines) == 1


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_error_of_several_seeds_is_shown_once(processes: int, place: Workplace) -> None:
    line = "assert not torch.is_grad_enabled()"
    outcome = place.run(write_job(place, line), "--no-plots", processes=processes)
    assert outcome.out.count(line) == outcome.out.count('  File "') == outcome.out.count("AssertionError") == 1
    assert outcome.out.count("the same error as above") == 1
    assert ["torch/nn/modules" in record["error"]["traceback"] for record in place.records()] == [True, True]


def test_refusal_in_python_has_only_the_users_frames(place: Workplace) -> None:
    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return nn.functional.nll_loss(output, target[1:])

    with pytest.raises(gs.ConfigError) as caught:
        gs.train(nn.Linear(2, 2), (torch.eye(2).repeat(4, 1), torch.arange(8) % 2), loss=loss, nodes=2)
    text = "".join(traceback.format_exception(caught.value))
    assert text.count('  File "') == text.count(f'  File "{__file__}"') == 2


def test_quitting_the_debugger_is_not_an_error_to_recover_from() -> None:
    def stop_in_a_trial() -> None:
        with suppress(Exception):
            pdb.Pdb(stdin=io.StringIO("q\n"), stdout=io.StringIO(), nosigint=True, readrc=False).set_trace()
            pass  # noqa: PIE790  the line at which it stops

    before, tracer = dict(vars(bdb.Bdb)), sys.gettrace()
    with pytest.raises(KeyboardInterrupt), support_debugger():
        stop_in_a_trial()
    sys.settrace(tracer)
    assert dict(vars(bdb.Bdb)) == before


def test_quitting_at_a_breakpoint_is_an_interrupt() -> None:
    def check() -> None:
        sys.stdin = io.StringIO("q\ny\n")  # pdb asks for a confirmation
        set_trace = importlib.reload(pdb).set_trace  # pytest has replaced it
        with pytest.raises(KeyboardInterrupt), support_debugger(), suppress(Exception, SystemExit):  # noqa: PT012
            set_trace()
            print("the debugger stops before this line")

    warm.elsewhere(check)


def test_debugger_in_a_worker_names_the_option() -> None:
    def start_debugger() -> None:
        with pytest.raises(RuntimeError, match="--processes 1"):
            pdb.Pdb()

    with support_debugger():
        worker = multiprocessing.get_context("fork").Process(target=start_debugger)
        worker.start()
        worker.join()
    assert worker.exitcode == 0


@pytest.mark.slow
def test_script_can_be_inspected_post_mortem(place: Workplace) -> None:
    job = write_job(place, "assert not torch.is_grad_enabled()")
    (place.folder / "train.py").write_text(f"import gossipsim as gs\ngs.run({job}, on_error='raise')")
    command = [sys.executable, "-m", "pdb", "-c", "continue", "train.py"]
    session = warm.run(
        command, cwd=place.folder, input="p x.shape\nq\nq\n", text=True, capture_output=True, check=False
    )
    assert "(Pdb) torch.Size([4, 1, 8, 8])" in session.stdout, session.stderr
