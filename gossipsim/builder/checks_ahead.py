"""Answers the checks of the user's functions for many runs in one fork, before this process checks those runs.

Each check could start a fork of its own. But a fork costs more than a check, and repeats what the user's code does
only once, such as compiling. So this only saves time: a check that is left out here still gets its answer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gossipsim.algorithm.requirements import PRIVACY
from gossipsim.builder.cache import BUDGET
from gossipsim.builder.check_keys import describe_task_checks, has_user_functions, make_oracle_key
from gossipsim.builder.facts import Facts
from gossipsim.builder.inspection import has_user_code
from gossipsim.builder.node_config import build_node_config
from gossipsim.builder.privacy import warn_batch_loss
from gossipsim.builder.probe import probe_draft
from gossipsim.builder.run_objects import RunObjects, read_samples
from gossipsim.builder.tasks import estimate_task_bytes, load_task, task_key
from gossipsim.builder.trial_rounds import build_nodes
from gossipsim.builder.trials import run_seed_trials, run_trials
from gossipsim.config import ConfigError, RunSpec
from gossipsim.config.build_errors import BuildErrors
from gossipsim.engines.selection import is_compiled_by_auto
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.components import cast_samples
from gossipsim.world.forked_checks import merge_checks

MAX_LOADED_BYTES = BUDGET // 4
"""Size of the tasks that are loaded ahead of their turn. With more, they would push each other out of the cache."""


class ChecksAhead:
    """Answers the checks of a plan, with as few forks as memory allows.

    Args:
        complete: Adds the settings that the objects of a run imply.
        earlier: Runs whose checks have been answered in this call.
    """

    def __init__(
        self, runs: Sequence[RunSpec], complete: Callable[[RunSpec], RunSpec], earlier: Sequence[RunSpec] = ()
    ) -> None:
        self._runs = runs
        self._complete = complete
        self._answered = set(map(_name_checks, earlier))

    def answer(self, position: int, loaded: RunSpec) -> None:
        """Answers the checks of a run, unless that has been done, and those of later runs.

        Args:
            loaded: The run at that position, with the hosting of its task.
        """
        if not self._take_turn(loaded):
            return
        chosen = [self._complete(loaded)]
        sizes = {task_key(loaded): estimate_task_bytes(load_task(loaded))}
        for run in self._runs[position + 1 :]:
            key = task_key(run)
            # The ranks of a torchrun job load each task together, in its turn.
            if key not in sizes and (loaded.hosting is not None or sum(sizes.values()) > MAX_LOADED_BYTES):
                continue
            hosted = replace(run, hosting=loaded.hosting)
            if self._take_turn(hosted):
                chosen.append(self._complete(hosted))  # not in the fork, since it may download a model
                sizes.setdefault(key, estimate_task_bytes(load_task(hosted)))
        merge_checks(partial(_check_runs, chosen))

    def _take_turn(self, run: RunSpec) -> bool:
        """Whether a run has checks that no earlier run shares."""
        if not has_user_code([run.task, run.optimizer["params"]]):
            return False
        name = _name_checks(run)
        if name in self._answered:
            return False
        self._answered.add(name)
        try:
            return has_user_functions(load_task(run)) or has_user_code(run.optimizer["params"])
        except ConfigError:  # the checks report it
            return False


def _name_checks(run: RunSpec) -> tuple[str, str | None]:
    may_have_oracle = has_user_code(run.optimizer["params"])
    return describe_task_checks(run), make_oracle_key(run) if may_have_oracle else None


def _check_runs(runs: Sequence[RunSpec]) -> None:
    errors = BuildErrors()
    for run in runs:
        errors.attempt(_check_run, run)
    errors.raise_if_any()


def _check_run(run: RunSpec) -> None:
    objects, facts = probe_draft(run)
    run_trials(objects, facts)
    run_seed_trials(objects, facts)
    if PRIVACY in facts.settings:
        list(warn_batch_loss(objects))
    if isinstance(objects.trainer, SupervisedTrainer):
        with suppress(Exception):  # the run reports it
            _check_start(objects, facts)


def _check_start(objects: RunObjects, facts: Facts) -> None:
    """The checks that a run makes when it builds its nodes."""
    config = build_node_config(objects, facts)
    if facts.model.has_buffers:
        nodes, _ = build_nodes(objects, replace(config, engine="loop"), [0], "cpu")
        _ = nodes.shared_buffers
    may_compile = config.engine == "auto" and objects.algorithm.nodes > 1 and facts.config.device == "cpu"
    if may_compile and config.plain_loop is None and config.check_key is not None:
        train = cast_samples(read_samples(objects).train, objects.models.device, config.dtype)
        is_compiled_by_auto(config, objects.data.task, train)
