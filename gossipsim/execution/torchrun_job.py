"""Under torchrun, rank 0 decides and writes the experiment's files. The other ranks execute what it names."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rich.console import Console

from gossipsim.builder.inputs import check_other_ranks
from gossipsim.compat.keys import list_digest_forms
from gossipsim.config import ConfigError, Plan, RunSpec
from gossipsim.execution.decisions import Decision, list_pending
from gossipsim.execution.display import FailurePrinter
from gossipsim.execution.run_entry import RunEntry
from gossipsim.execution.torchrun import TorchrunExecutor, require_same_runs
from gossipsim.world import join_torchrun


@contextmanager
def join_ranks(plan: Plan) -> Iterator[tuple[TorchrunExecutor, bool]]:
    """Joins the other ranks, which must have the same plan. Also yields whether torchrun has restarted the job."""
    devices = dict.fromkeys(run.trainer["params"].get("device", "cpu") for run in plan.runs)
    with ExitStack() as stack:
        try:
            job = stack.enter_context(join_torchrun(*devices))
        except ValueError as error:
            raise ConfigError([str(error)]) from error
        executor = TorchrunExecutor(job)
        require_same_runs(executor.world, plan.runs)
        check_other_ranks(executor.world, lambda: Path(plan.workflow).glob("exp_*/runs/*/*/*/*/seed_*"))
        yield executor, job.attempt != 1


@contextmanager
def announce_runs(executor: TorchrunExecutor | None) -> Iterator[list[Decision]]:
    """Yields a list for the decisions. The other ranks, if any, then get its pending runs, or learn of an error."""
    decisions: list[Decision] = []
    answer = None
    try:
        yield decisions
        if executor is not None:
            indices = {decision.entry: index for index, decision in enumerate(decisions)}
            answer = [
                [indices[entry], entry.run.key, str(entry.directory.resolve())] for entry in list_pending(decisions)
            ]
    finally:
        if executor is not None:
            executor.agree(answer)


def follow_rank_0(plan: Plan, executor: TorchrunExecutor) -> None:
    """Executes the runs that rank 0 names."""
    answer = executor.agree(None)
    if answer is None:
        raise ConfigError([])
    pending = [RunEntry(_select_by_key(plan.runs[i], key), Path(directory)) for i, key, directory in answer]
    executor.execute(pending, FailurePrinter(Console(stderr=True)))


def _select_by_key(run: RunSpec, key: str) -> RunSpec:
    """The form of a run with the key that rank 0 has sent, which may be that of a stored experiment.

    Raises:
        ConfigError: if this rank has no such form.
    """
    for candidate in (run, *run.earlier, *list_digest_forms(run)):
        if candidate.key == key:
            return candidate
    raise ConfigError(["the ranks do not agree on what to run: their configurations, files, code or objects differ"])
