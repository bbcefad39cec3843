"""The law `resume`: an interrupted and resumed run writes the same files as an uninterrupted one.

The interruption simulates a kill: nothing is finished, and the last lines of files are incomplete.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from gossipsim.engines.selection import is_compiled_by_auto
from gossipsim.experiments.builder.parts import Parts
from gossipsim.results.files import read_json, write_json
from gossipsim.results.manifest import RECORD_FILES, RESULT_FILES
from gossipsim.spec.caller import preserve_process
from gossipsim.spec.config import RunSpec
from gossipsim.testing.first_run import Config, LawBroken, assert_law, plan_first_run
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.utils.named_warnings import read_summary_warnings, to_summary_fields
from gossipsim.world import Transport
from gossipsim.world.failure import Failure
from gossipsim.world.launcher import Emit, Ranks, wait_for_ranks
from gossipsim.world.processes import single_thread_mode
from gossipsim.world.transport import SingleProcessTransport

COMPARED_FILES = tuple(name for name in RESULT_FILES if name != "timing.jsonl")

Hosting = tuple[int, str]
"""Number of processes and engine of a run."""


@preserve_process()
def resume(config: Config, after: int | None = None, hosted: Sequence[Hosting] | None = None) -> int:
    """A run that is interrupted, and resumed by other processes or another engine, writes identical bytes.

    Args:
        config: The experiment, whose first run is tested.
        after: The local step after which the run is interrupted. Default: half of the steps.
        hosted: Processes and engine of the interrupted part, of the resumed part and of the uninterrupted run. Default:
            one process each, but two for the first part if the strategy is your own. The engine is "auto" for the first
            part and "loop" for the others, unless "auto" selects "closed" or "fast". An experiment that requests one
            of these keeps it throughout.

    Returns:
        The step from which the run resumed; 0 if no round had ended before the interruption.
    """
    run = plan_first_run(config)
    first, other = _choose_engines(Parts(run))
    # Attributes of the user's strategy that belong to the hosted nodes survive only within a single process.
    processes = 1 if is_built_in(Parts(run).strategy) else min(2, run.network["nodes"])
    until_cut, resumed, uninterrupted = hosted or ((processes, first), (1, other), (1, other))
    with tempfile.TemporaryDirectory(prefix="gossipsim-law-") as folder, single_thread_mode():
        whole_dir, cut_dir = Path(folder) / "whole", Path(folder) / "cut"
        total = max(message.get("step", 0) for message in _Attempt(run, whole_dir).train(*uninterrupted))
        middle = total // 2 if after is None else after
        _Attempt(run, cut_dir, saves=True, until=middle).train(*until_cut)
        assert_law(not (cut_dir / "summary.json").exists(), f"resume: a run of {total} steps ended after {middle}")
        _append_torn_lines(cut_dir)
        messages = _Attempt(run, cut_dir, saves=True).train(*resumed)
        if reasons := [message["cannot_resume"] for message in messages if "cannot_resume" in message]:
            # Training again gives the same bytes, too, so the files below would not show it.
            raise LawBroken(f"resume: the run starts again from step 0: {reasons[0]}")
        if warnings := [message["warning"] for message in messages if _is_about_checkpoint(message)]:
            # The run cannot know whether a callback needs its omitted state. The files below decide instead.
            summary = read_json(cut_dir / "summary.json")
            summary |= to_summary_fields([text for text in read_summary_warnings(summary) if text not in warnings])
            write_json(cut_dir / "summary.json", summary, durable=False)
        for name in COMPARED_FILES:
            expected, actual = (
                (directory / name).read_bytes() if (directory / name).exists() else b""
                for directory in (whole_dir, cut_dir)
            )
            assert_law(actual == expected, f"resume: {name} differs if the run is interrupted after step {middle}")
    return next((int(message["resumed_at"]) for message in messages if "resumed_at" in message), 0)


def _choose_engines(parts: Parts) -> tuple[str, str]:
    """Two engines that must give the same bits. "closed" and "fast" equal the loop only up to rounding."""
    config = parts.recipe()
    if config.engine in ("closed", "fast"):
        return config.engine, config.engine
    train, _ = parts.tensors(torch.device(parts.trainer.device), parts.dtype)
    compiled = parts.count > 1 and is_compiled_by_auto(config, parts.task, train, parts.count)
    return "auto", "auto" if compiled else "loop"


def _is_about_checkpoint(message: dict[str, Any]) -> bool:
    return message.get("warning_name") == "incomplete-checkpoint"


class _Interrupted(Exception):
    """Interrupts a run."""


@dataclass(frozen=True)
class _Attempt:
    """Trains in a directory, from the start or from the checkpoint of an interrupted attempt.

    Attributes:
        saves: Whether to write a checkpoint after every round.
        until: The step after which the run is interrupted, or None.
    """

    run: RunSpec
    directory: Path
    saves: bool = False
    until: int | None = None

    def train(self, processes: int, engine: str) -> list[dict[str, Any]]:
        """Runs the attempt, and returns its messages."""
        self.directory.mkdir(exist_ok=True)
        messages: list[dict[str, Any]] = []

        def fit(transport: Transport, emit: Emit, _: object = None) -> None:
            def forward(message: dict[str, Any]) -> None:
                emit(message)
                if self.until is not None and message.get("step", 0) > self.until:
                    raise _Interrupted

            parts = Parts(self.run)
            parts.trainer.checkpoint_every = 1 if self.saves else None
            components = parts.components
            components = replace(components, node_config=replace(components.node_config, engine=engine))
            parts.trainer.fit(components, transport, self.directory, forward)

        if processes == 1:
            with suppress(_Interrupted):
                fit(SingleProcessTransport(), messages.append)
            return messages
        messages, failure = run_ranks(Ranks(processes, fit))
        expected = failure is None or "_Interrupted" in failure.message
        assert_law(expected, f"resume: the run on {processes} processes failed: {failure}")
        return messages


def run_ranks(ranks: Ranks) -> tuple[list[dict[str, Any]], Failure | None]:
    """Runs one job, and returns the messages of the ranks and their failure."""
    messages: list[dict[str, Any]] = []
    try:
        ranks.begin(None)
        while ranks.busy:
            wait_for_ranks([ranks], timeout=0.1)
            messages += ranks.poll()
    finally:
        ranks.stop()
    return messages, ranks.failure


def _append_torn_lines(directory: Path) -> None:
    """Appends an incomplete line to every file of records."""
    for path in (directory / name for name in RECORD_FILES):
        if path.exists():
            path.write_bytes(path.read_bytes() + b'{"step": 1')
