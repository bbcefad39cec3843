"""The law `own_loop`: a script with `Decentralized` has the bits of the simulator."""

from __future__ import annotations

import tempfile
import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from gossipsim.data.problem import Problem
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.nodes.step_clock import MAX_IDLE_ROUNDS
from gossipsim.spec.caller import ExperimentWarning, preserve_process
from gossipsim.testing.first_run import Config, LawBroken, assert_law, execute_first_run, parts_of
from gossipsim.testing.operations import find_operations
from gossipsim.testing.reference_loop import decentralized_loop
from gossipsim.testing.resume_law import run_ranks
from gossipsim.testing.rounds import states
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.trainers.algorithm.rules import CLOSURE, PRIVACY, UNTIL
from gossipsim.trainers.options import get_threads
from gossipsim.world import Transport
from gossipsim.world.launcher import Emit, Ranks
from gossipsim.world.processes import single_thread_mode

MAX_LOOP_NODES = 16
"""The law needs one process per node."""


@preserve_process()
def own_loop(config: Config, steps: int = 12) -> None:
    """A script with :class:`~gossipsim.Decentralized`, on one gloo process per node, matches the simulator bitwise.

    A script does not shorten its last round, so `steps` is rounded up to the end of a round. Buffers stay local.
    If all nodes take every step, the test also saves and resumes the script in the middle of the run.

    Raises:
        ValueError: The experiment has a setting that only the simulator has.
    """
    overrides: dict[str, Any] = {
        "trainer.params.engine": "loop",
        "trainer.params.eval_every": None,
        "network.average_buffers": False,
    }
    if (obstacle := find_loop_obstacle(parts_of(config))) is not None:
        raise ValueError(f"own loop: the law does not apply to {obstacle}")
    overrides["trainer.params.steps"] = _find_whole_rounds(config, overrides, steps)
    parts = parts_of(config, overrides)
    with tempfile.TemporaryDirectory(prefix="gossipsim-law-") as folder:
        expected = execute_first_run(config, 1, Path(folder), overrides)
        rows, last = expected.parameters(), expected.history[-1]
    uses_closure = CLOSURE in parts.facts.settings or last["gradient_evals"] > last["step"] * parts.count
    uses_closure = uses_closure or "function_evals" in last

    def train(transport: Transport, emit: Emit, _: object) -> None:
        with warnings.catch_warnings(action="ignore", category=ExperimentWarning):
            row = decentralized_loop(parts, transport.rank, last["step"], uses_closure=bool(uses_closure)).numpy()
        if not np.array_equal(row, rows[transport.rank], equal_nan=True):
            emit({"node": transport.rank, "difference": repr(float(np.abs(row - rows[transport.rank]).max()))})

    with single_thread_mode():
        differences, failure = run_ranks(Ranks(parts.count, train, shares_memory=False))
    assert_law(failure is None, f"own loop: the script failed: {failure and failure.traceback}")
    for entry in differences:
        raise LawBroken(f"own loop: node {entry['node']} differs from the simulator by {entry['difference']}")


def _find_whole_rounds(config: Config, overrides: Mapping[str, Any], steps: int) -> int:
    """A length of at least `steps` at which a round ends. A formula of `rounds` can move that end with the length."""
    while True:
        parts = parts_of(config, {**overrides, "trainer.params.steps": steps})
        ends = (nodes.step for nodes, _ in states(parts, steps * MAX_IDLE_ROUNDS))
        end = next(step for step in ends if step >= steps)
        if end == steps:
            return steps
        steps = end


def find_loop_obstacle(parts: Parts) -> str | None:
    """A setting of the run that a script does not have, or computes differently; None without one."""
    config, trainer = parts.config, parts.trainer
    obstacles = {
        "another trainer": not isinstance(trainer, SupervisedTrainer) or config.device != "cpu",
        f"more than {MAX_LOOP_NODES} nodes": parts.count > MAX_LOOP_NODES,
        "several threads": (get_threads(trainer) or 1) > 1,
        "simulated links or attacks": parts.links is not None or parts.byzantine is not None,
        "a task with a set or a regularizer": parts.oracles.belong_to_task,
        "local epochs": has_local_epochs(parts),
        "steps that count the updates of a server": parts.claims.counts_updates,
        "gradients on whole shards": parts.claims.sarah is not None,
        "a strategy whose rule depends on the batch size": getattr(parts.strategy, "stochastic", False) is None,
        "clip_grad_norm, which a loop applies to the node's own gradient": "clip_grad_norm" in parts.run.optimizer,
        "independent initial weights": config.init != "same",
        "mixed optimizer state or a final merge": config.mixes_state or config.merge,
        "privacy or a task's gradient noise": PRIVACY in parts.facts.settings or Problem(parts.task).gradient_noise,
        "settings that depend on evaluations": parts.watched
        or UNTIL in parts.facts.settings
        or getattr(trainer, "callbacks", ()),
    }
    if obstacle := next((name for name, applies in obstacles.items() if applies), None):
        return obstacle
    operations = find_operations(parts)
    if operations.takes_epochs:
        return "local epochs"
    if operations.needs_more_than_batches:
        return "oracles on shards or validation data, or Hessians"
    if not is_built_in(parts.strategy) and _changes_rows_after_closing_gradient(parts):
        return "rounds that change the rows after a gradient of the next batch, which a script's last round lacks"
    return None


def _changes_rows_after_closing_gradient(parts: Parts) -> bool:
    """Whether a round takes a gradient after its last step, and then changes the rows."""
    rows_by_step: dict[int, torch.Tensor] = {}
    last_step = 0
    for nodes, _ in states(parts, 3):
        rows = rows_by_step.get(nodes.step)
        if nodes.step > last_step and rows is not None and not rows.equal(nodes.X.nan_to_num()):
            return True
        last_step = nodes.step
        nodes.between_steps = partial(_save_rows, nodes, rows_by_step)
    return False


def _save_rows(nodes: Nodes, rows_by_step: dict[int, torch.Tensor]) -> None:
    rows_by_step[nodes.step] = nodes.X.nan_to_num()


def has_local_epochs(parts: Parts) -> bool:
    """Whether a step of the run is a whole round of optimizer steps."""
    return getattr(parts.strategy, "local_epochs", None) is not None
