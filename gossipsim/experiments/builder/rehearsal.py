"""Rehearsals: the rounds of a strategy with the run's own network, links and seed, but without training.

Traffic and simulated time are counted by the code that counts them in a run, so no claim of the strategy is needed.
A rehearsal has all nodes in one process, with the least detail that works:

    shapes       rows without values, which take no memory. A strategy that reads a value fails.
    values       rows that follow a dummy objective, for small runs; see :mod:`gossipsim.engines.rehearsal_engines`.
    optimizers   the same with each node's optimizer, and so with the real learning rates.

A rehearsal depends only on the run, so all ranks get the same result without communicating.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, Literal, NamedTuple

from gossipsim.engines.rehearsal_engines import OptimizersRehearsal
from gossipsim.experiments.builder.cache import FACT_BYTES, cache_key, cached, select_specs
from gossipsim.experiments.builder.facts import Facts, RunObjects, get_budget, read_samples
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.meta_tensors import QuickShapes
from gossipsim.experiments.builder.node_config import build_node_config
from gossipsim.experiments.builder.trial_rounds import MAX_TRIAL_ENTRIES, build_nodes
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import read_persistent_buffers
from gossipsim.nodes.rehearsal_nodes import NodesWithoutRates, RehearsalNodes
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.runs import strip_names
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.buffer_averaging import CannotAverageBuffers
from gossipsim.trainers.algorithm.building import build_strategy
from gossipsim.trainers.algorithm.rounds import RoundRunner
from gossipsim.trainers.budget import Costs, read_costs
from gossipsim.trainers.components import get_schedule_unit
from gossipsim.trainers.merging import COLLECTIVE
from gossipsim.utils.streams import seeded
from gossipsim.utils.text import format_error_line
from gossipsim.utils.trials import trial_mode
from gossipsim.world import World
from gossipsim.world.isolation import ForkFailed, call_in_fork
from gossipsim.world.processes import single_thread_mode
from gossipsim.world.transport import SingleProcessTransport

Detail = Literal["shapes", "values", "optimizers"]

Director = Callable[["Rehearsal"], Sequence[Any]]
"""Runs the rounds of a rehearsal, and returns its findings: a named tuple of JSON values."""

FEW_ENTRIES = 1 << 17
"""Up to this number of parameters on all nodes, torch computes values faster than it infers their shapes."""

_BUILT_IN = ("gossipsim.optim.", "torch.optim.")

_LINKS_WITHOUT_DRAWS = frozenset({"Links", "Constant", "PerNode", "PerEdge", "Trace"})


class RehearsalFailed(Exception):
    """A strategy cannot run without training."""


class RunRefused(Exception):
    """The rehearsal has shown that a run is invalid. A higher level of detail would not change that."""


class Rehearsal:
    """A started strategy whose schedulers step every `period` steps, as in the training loop."""

    def __init__(self, runner: RoundRunner, period: int) -> None:
        self.runner = runner
        self._period = period
        self._scheduler_steps = 0
        runner.nodes.step_clock.between_steps = self._step_schedulers

    def run_round(self) -> None:
        self.runner.run_round()
        self._step_schedulers()

    def _step_schedulers(self) -> None:
        nodes = self.runner.nodes
        if self._scheduler_steps < nodes.step // self._period:
            self._scheduler_steps += 1
            nodes.step_schedulers()


class _Outcome(NamedTuple):
    """The result of one attempt. Exactly one field is set. A forked process returns it as JSON."""

    findings: Sequence[Any] = ()
    refusal: str | None = None
    error: str | None = None


def rehearse(objects: RunObjects, facts: Facts, purpose: object, direct: Director) -> Sequence[Any]:
    """Returns the findings of `direct`. They are cached, and shared by runs that are equivalent for this `purpose`.

    Raises:
        RehearsalFailed, RunRefused: with the reason.
    """
    run = objects.run
    entries = objects.algorithm.nodes * facts.optimizer.parameters
    problem = "its costs depend on the optimizers"
    for detail in _list_details(objects, facts, entries):
        optimizer = run.optimizer if detail == "optimizers" else None
        seed = run.seed if detail == "optimizers" or _may_depend_on_seed(objects.algorithm) else None
        key = [compute_rehearsal_key(run), objects.algorithm.steps, purpose, detail, optimizer, seed]
        attempt = partial(_try_rehearsal, objects, facts, detail, direct)
        # The user's code may print, or change its global variables.
        if has_user_code([run.strategy, run.network, optimizer]) and run.fork_problem is None:
            attempt = partial(_try_in_fork, attempt)
        outcome = cached("rehearsal", key, attempt, lambda _: FACT_BYTES // 16)  # there can be one for every seed
        if outcome.refusal is not None:
            raise RunRefused(outcome.refusal)
        if outcome.error is None:
            return outcome.findings
        problem = outcome.error
    name = type(objects.algorithm.strategy).__name__
    if entries > MAX_TRIAL_ENTRIES:
        raise RehearsalFailed(
            f"{name} cannot be rehearsed without the models of all nodes, whose {entries:,} parameters are too many "
            f"for that ({problem})"
        )
    raise RehearsalFailed(f"{name} fails in a rehearsal without data ({problem})")


def compute_rehearsal_key(run: RunSpec) -> str:
    """A cache key shared by runs that differ only in their seed and step size."""
    params = {name: value for name, value in run.optimizer["params"].items() if name not in ("lr", "step_size")}
    specs = select_specs(run, "model", "trainer", "network", "strategy", "partition")
    return cache_key(strip_names([specs, run.optimizer["class"], params]))


def read_final_costs(runner: RoundRunner, *, merges: bool) -> Costs:
    """The costs of a run that ends now. Further rounds may follow."""
    mix = runner.mix
    if not merges:
        return read_costs(mix)
    before = deepcopy(mix.state_dict())
    mix.merge(runner.nodes.X, COLLECTIVE)
    costs = read_costs(mix)
    mix.load_state_dict(before)
    return costs


def _may_depend_on_seed(algorithm: Algorithm) -> bool:
    """False only for built-in parts whose costs involve neither random numbers nor the sizes of the shards.

    With a small model, the simulated clock takes a third of the run time, so a rehearsal for every seed would not be
    cheap.
    """
    if has_user_code([algorithm.strategy_spec, algorithm.network_spec]):
        return True
    if algorithm.links is not None:
        classes = {path.rpartition(".")[2] for path in iter_class_paths(algorithm.network_spec["links"])}
        if algorithm.links.loses or not classes <= _LINKS_WITHOUT_DRAWS:
            return True
    claims = algorithm.claims
    has_random_rounds = claims.random_traffic or hasattr(algorithm.strategy, "rounds_within")
    reads_shards = claims.sarah or getattr(algorithm.strategy, "local_epochs", None)
    return bool(has_random_rounds or reads_shards or not claims.full_participation)


def _list_details(objects: RunObjects, facts: Facts, entries: int) -> list[Detail]:
    """The levels of detail to try, in order."""
    pays_for_closures = facts.optimizer.needs_closure and objects.algorithm.links is not None
    needs_optimizers = pays_for_closures or facts.config.mixes_state
    if (budget := get_budget(objects.trainer)) is not None and budget.limits_work:
        # Only the steps of these optimizers show their gradients and their oracle calls.
        counts_own_calls = "lmo_calls" in budget.limits and not objects.run.optimizer["class"].startswith(_BUILT_IN)
        if facts.optimizer.needs_closure or facts.optimizer.may_hide_closure or counts_own_calls:
            return ["optimizers"] if entries <= MAX_TRIAL_ENTRIES else ["shapes"]
    if entries > MAX_TRIAL_ENTRIES:
        return [] if needs_optimizers else ["shapes"]
    if needs_optimizers:
        return ["optimizers"]
    if facts.optimizer.may_hide_closure and objects.algorithm.links is not None:  # only its steps show their time
        return ["optimizers", "values"]
    if entries > FEW_ENTRIES:
        return ["shapes", "values", "optimizers"]
    return ["values", "optimizers"]


def _try_in_fork(attempt: Callable[[], _Outcome]) -> _Outcome:
    try:
        return _Outcome(*call_in_fork(attempt))
    except ForkFailed:
        return _Outcome(error="it crashed or did not end")


@trial_mode()
def _try_rehearsal(objects: RunObjects, facts: Facts, detail: Detail, direct: Director) -> _Outcome:
    run = objects.run
    try:
        # The run itself gives the warnings.
        with single_thread_mode(), seeded(run.seed, None, "rehearsal"), warnings.catch_warnings(action="ignore"):
            strategy, _ = build_strategy(run.strategy, run.seed)  # a new one, since rounds change its attributes
            algorithm = replace(objects.algorithm, strategy=strategy)
            nodes = _build_rehearsal_nodes(objects, facts, detail)
            mix = algorithm.connect(nodes)
            mix.conservation.is_enabled = False
            with QuickShapes() if detail == "shapes" else nullcontext():
                personal = facts.optimizer.personal
                runner = algorithm.start(nodes, personal, mixes_state=facts.config.mixes_state, mix=mix)
                period = facts.epoch_length if get_schedule_unit(run) == "epoch" else 1
                assert period is not None
                try:
                    return _Outcome(direct(Rehearsal(runner, period)))
                finally:
                    nodes.step_clock.detach()
    except (RunRefused, CannotAverageBuffers) as refusal:
        return _Outcome(refusal=str(refusal))
    except Exception as error:  # user code can raise anything
        return _Outcome(error=f"{type(error).__name__}: {format_error_line(error)}")


def _build_rehearsal_nodes(objects: RunObjects, facts: Facts, detail: Detail) -> Nodes:
    world = World(objects.algorithm.nodes, SingleProcessTransport("meta" if detail == "shapes" else "cpu"))
    config = replace(build_node_config(objects, facts), engine="loop")
    data = objects.data
    train = read_samples(objects).train  # only the sizes of the shards are read, which every rank knows
    if detail == "optimizers":
        nodes = Nodes(world, data.task, config, data.shards, train, engine=OptimizersRehearsal)
    elif has_user_code(objects.run.strategy) and world.nodes * facts.optimizer.parameters <= MAX_TRIAL_ENTRIES:
        nodes = NodesWithoutRates(world, data.task, config, data.shards, train)
    else:  # no built-in strategy has costs that depend on its rates, and a large run has no memory for optimizers
        nodes = RehearsalNodes(world, data.task, config, data.shards, train)

    def find_shared_buffers() -> list[str]:
        """Finds the buffers that are sent with a model, which requires a real pass through the model."""
        real_nodes, _ = build_nodes(objects, config, [0], objects.models.device)
        return real_nodes.shared_buffers

    if read_persistent_buffers(nodes.template):
        key = select_specs(objects.run, "model", "trainer")
        nodes.shared_buffers = cached("shared buffers", key, find_shared_buffers)
    return nodes
