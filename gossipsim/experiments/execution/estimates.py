"""Estimates the cost of a run: rounds and bytes from a rehearsal, memory and seconds from a few real rounds.

Runs that differ only in topology, partition, seed, length, or numbers of their optimizer are of the same kind and
share a measurement. Memory of a process that hosts n nodes of d parameters, in addition to Python and torch:

    n * (4 rows + state of the algorithm + state of an optimizer) + one row + data

The 4 rows are parameters, directions for the optimizers, gradients, and results of an exchange. One more row is the
model for evaluations. Measurements are made in one process that hosts all nodes. For more processes, the time is
divided accordingly; communication between processes and the report are not included. On CPUs, processor time is
measured, which equals the time on an otherwise idle machine.
"""

from __future__ import annotations

import io
import json
import math
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from dataclasses import dataclass, field, replace
from functools import partial

from gossipsim.data.columns import Pair
from gossipsim.experiments.builder.devices import choose_probe_device
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.node_config import build_node_config
from gossipsim.experiments.builder.optimum import find_optimum
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.rehearsal import RehearsalFailed
from gossipsim.experiments.builder.trial_rounds import build_nodes, start_trial_rounds
from gossipsim.experiments.execution.forecast import Forecast, find_steps, forecast_run
from gossipsim.nodes import Nodes
from gossipsim.optim.roles import record_assignments
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.runs import finalize_spec
from gossipsim.strategies.round_lengths import rounds_within
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.rounds import RoundRunner
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.evaluation_plan import EvaluationPlan, select_evaluated_nodes
from gossipsim.utils.limits import count_cores
from gossipsim.utils.trials import trial_mode
from gossipsim.world.gpus import read_synced_clock, select_gpu
from gossipsim.world.processes import single_thread_mode

Clock = Callable[[], float]

SECONDS_PER_KIND, TOTAL_SECONDS = 2.0, 20.0
"""Maximum time for measuring one kind of run, and all kinds. The current round is always finished."""

REHEARSAL_SECONDS = 0.5
"""Estimated time for the rehearsals of all cells. It suffices for about a thousand rounds of a small network."""

MAX_ROUNDS = 200
LOCAL_STEPS = 5
"""Maximum number of local steps in a measured round. With thousands of them, the exchange would hardly matter."""

MAX_ROW_BYTES = 2**30
"""Maximum size of the rows of all nodes. Above it, fewer nodes are measured."""

EVALUATED_SAMPLES = 2000
"""Maximum number of samples for measuring an evaluation. The time for the whole set is extrapolated."""


@dataclass(frozen=True)
class Measurement:
    """Cost of one kind of run, in one process that hosts all nodes. Times are in seconds.

    Attributes:
        state, optimizers, data: Bytes of the strategy's state, of all optimizers' states, and of the data sets.
        engine: The engine, and why it was selected.
        setup: Time to build a run. None: times were not measured.
        step, record, evaluation: Time for one step of all nodes, one record of steps.jsonl, and one evaluation.
        subset_share, last_share: The share of that evaluation's samples that remains with `eval_samples`, and with
            `last_eval_samples`.
        roles: The roles that Muon or Scion give the parameters; empty for other optimizers.
    """

    state: int
    optimizers: int
    data: int
    engine: str
    setup: float | None = None
    step: float = 0.0
    record: float = 0.0
    evaluation: float = 0.0
    subset_share: float = 1.0
    last_share: float = 1.0
    roles: list[str] = field(default_factory=list)

    def scale_nodes(self, factor: float) -> Measurement:
        """The cost for `factor` as many nodes."""
        state, optimizers = round(self.state * factor), round(self.optimizers * factor)
        return replace(self, state=state, optimizers=optimizers, step=self.step * factor, record=self.record * factor)


def compute_cost_key(run: RunSpec) -> str:
    """A text that is equal for runs with the same cost per step."""
    optimizer = run.optimizer | {"params": _mask_numbers(run.optimizer["params"])}
    params = {k: v for k, v in run.trainer["params"].items() if k not in _LENGTH_PARAMS}
    subject = [run.task, run.model, optimizer, run.strategy, run.network["nodes"], run.trainer["class"], params]
    extras = [run.network.get(name) for name in ("links", "compression", "byzantine")]
    return json.dumps([subject, extras], sort_keys=True)


_LENGTH_PARAMS = ("epochs", "steps", "budget", "log_every", "log", "eval_every")


def _mask_numbers(value: object) -> object:
    if isinstance(value, dict):
        return {key: _mask_numbers(item) for key, item in value.items()}
    return 0 if isinstance(value, int | float) and not isinstance(value, bool) else value


def measure_run(run: RunSpec, seconds: float | None) -> Measurement | None:
    """Runs rounds for `seconds`, or a single one if None, which gives everything except times.

    Returns None if the trainer is not a SupervisedTrainer.
    """
    objects, facts = probe(run)
    trainer = objects.trainer
    algorithm = objects.algorithm
    if not isinstance(trainer, SupervisedTrainer):
        return None
    max_nodes = max(2, MAX_ROW_BYTES // (facts.optimizer.parameters * facts.optimizer.itemsize))
    if max_nodes < algorithm.nodes:
        measurement = measure_run(_shrink_network(run, trainer, max_nodes), seconds)
        return None if measurement is None else measurement.scale_nodes(algorithm.nodes / max_nodes)
    _shorten_rounds(algorithm, run.seed)
    if trainer.device != "cpu" and (gpu := choose_probe_device(run, select_gpu(trainer.device))) is not None:
        objects, facts = probe(run, gpu)
    with single_thread_mode():
        return _measure_trial_rounds(
            replace(objects, algorithm=algorithm), facts, seconds, _choose_clock(trainer.device)
        )


@trial_mode()
def _measure_with_roles(run: RunSpec, seconds: float | None) -> Measurement | None:
    """The measurement of a run. What the user's code prints would break up the table or the JSON of the command."""
    with record_assignments() as assignments, redirect_stdout(io.StringIO()):
        measurement = measure_run(run, seconds)
    roles = list(dict.fromkeys(assignments))
    return None if measurement is None else replace(measurement, roles=roles)


def _shrink_network(run: RunSpec, trainer: SupervisedTrainer, nodes: int) -> RunSpec:
    """The run on a path of fewer nodes. A path works with most strategies."""
    parts = {"topology": "gossipsim.network.path", "weights": "gossipsim.network.MetropolisHastings"}
    network = {"nodes": nodes, **{name: finalize_spec(spec) for name, spec in parts.items()}}
    if trainer.budget_option is None:
        return replace(run, network=network)
    params = run.trainer["params"] | {"budget": None, "steps": trainer.steps}  # a budget needs the run's own network
    return replace(run, network=network, trainer=run.trainer | {"params": params})


def _shorten_rounds(algorithm: Algorithm, seed: int) -> None:
    """Limits the strategy to `LOCAL_STEPS` per round."""
    if rounds_within(algorithm.strategy, LOCAL_STEPS, seed) == 0 and hasattr(algorithm.strategy, "local_steps"):
        algorithm.strategy.local_steps = LOCAL_STEPS


def _choose_clock(device: str) -> Clock:
    if device == "cpu":
        return time.process_time
    return partial(read_synced_clock, select_gpu(device))


def _measure_trial_rounds(objects: RunObjects, facts: Facts, seconds: float | None, clock: Clock) -> Measurement:
    """Builds all nodes in this process, and measures their memory. With `seconds`, it also measures their times."""
    started = clock()
    config = build_node_config(objects, facts)
    nodes, (train, held_out) = build_nodes(objects, config, range(objects.algorithm.nodes), facts.config.device)
    runner = start_trial_rounds(objects, facts, nodes)
    setup = clock() - started
    runner.run_round()  # the first round is slower and not timed
    data_sets = [train, *held_out.values()]
    if seconds is None:
        return _measure_memory(runner, data_sets)
    step = _time_step(runner, objects.algorithm, seconds / 2, clock)
    record, evaluation, subset_share, last_share = _time_evaluations(objects, nodes, train, held_out, clock)
    return replace(
        _measure_memory(runner, data_sets),
        setup=setup,
        step=step,
        record=record,
        evaluation=evaluation,
        subset_share=subset_share,
        last_share=last_share,
    )


def _measure_memory(runner: RoundRunner, data_sets: list[Pair]) -> Measurement:
    """A measurement without times."""
    state, optimizers = runner.nodes.state_bytes()
    data = sum(tensor.nbytes for pair in data_sets for tensor in pair)
    return Measurement(state, optimizers, data, runner.nodes.engine_choice)


def _time_step(runner: RoundRunner, algorithm: Algorithm, seconds: float, clock: Clock) -> float:
    """The mean time for one step of all nodes, in the rounds that start within `seconds`."""
    max_rounds = MAX_ROUNDS
    if algorithm.is_scheduled:  # a schedule is only defined for the rounds of the run, and the first has passed
        max_rounds = min(MAX_ROUNDS, (algorithm.rounds or 1) - 1)
    first_step = runner.nodes.step
    started = clock()
    deadline = time.perf_counter() + seconds
    for _ in range(max_rounds):
        runner.run_round()
        if time.perf_counter() > deadline:
            break
    return (clock() - started) / max(runner.nodes.step - first_step, 1)


def _time_evaluations(
    objects: RunObjects, nodes: Nodes, train: Pair, held_out: dict[str, Pair], clock: Clock
) -> tuple[float, float, float, float]:
    """`record`, `evaluation` and the two shares of a :class:`Measurement`, from a part of large data sets."""
    per_shard = math.ceil(EVALUATED_SAMPLES / nodes.world.nodes)
    shards = [shard[:per_shard].to(nodes.world.device) for shard in objects.data.shards]
    subsets = {name: (x[:EVALUATED_SAMPLES], y[:EVALUATED_SAMPLES]) for name, (x, y) in held_out.items()}
    plan = EvaluationPlan(shards, train, subsets, optimum=find_optimum(objects), local_eval=objects.trainer.local_eval)
    evaluator = Evaluator(nodes, plan)
    models = 1 + len(select_evaluated_nodes(nodes.world.nodes, objects.trainer.local_eval))
    timed_samples, samples = sum(map(len, shards)), sum(map(len, objects.data.shards))
    record = _measure_seconds(lambda: ConsensusState(evaluator.reported).distances, clock)
    timed_samples += models * sum(len(x) for x, _ in subsets.values())

    def count_evaluated(limit: int | None) -> float:
        bound = limit or math.inf
        trained = samples if plan.optimum is not None else min(samples, bound)
        return trained + models * sum(min(len(x), bound) for x, _ in held_out.values())

    def evaluate() -> None:
        evaluator.all_metrics(ConsensusState(evaluator.reported), evaluator.held_out.local_metrics())

    total = count_evaluated(None)
    subset_share = count_evaluated(objects.trainer.eval_samples) / total
    last_share = count_evaluated(objects.trainer.last_eval_samples) / total
    return record, _measure_seconds(evaluate, clock) * total / timed_samples, subset_share, last_share


def _measure_seconds(observe: Callable[[], object], clock: Clock) -> float:
    """Seconds of the second call, as the first includes one-time work."""
    observe()
    started = clock()
    observe()
    return clock() - started


@dataclass(frozen=True)
class Cost:
    """Cost of one run. Unknown values are None. Rounds include only those that end with an exchange."""

    steps: int | None
    rounds: int | None
    bytes_sent: int | None
    memory: int | None
    seconds: float | None


class Estimator:
    """Estimates costs of runs, measuring each kind of run once.

    Args:
        kinds: Number of kinds of runs.
        timed: Whether to measure times.
        jobs: Concurrent runs, or "auto".
        rehearsals: Number of different rehearsals.
    """

    def __init__(self, kinds: int, *, timed: bool, jobs: int | str, rehearsals: int = 1) -> None:
        self._rehearsal_seconds = REHEARSAL_SECONDS / rehearsals
        self._seconds = min(SECONDS_PER_KIND, TOTAL_SECONDS / max(kinds, 1)) if timed else None
        self._jobs = jobs
        self._measured: dict[str, Measurement | None] = {}
        self._seconds_spent = 0.0
        self.failures: list[str] = []

    def cost(self, objects: RunObjects, facts: Facts, processes: int) -> Cost:
        """The cost of a probed run on a number of processes."""
        run, trainer, algorithm = objects.stored_run, objects.trainer, objects.algorithm
        measurement = self.measure(run)
        steps = find_steps(objects)
        length = facts.epoch_length
        forecast = self.forecast(objects, facts)
        if measurement is None:
            return Cost(steps, forecast.rounds, forecast.bytes_sent, None, None)
        assert steps is not None
        assert length is not None
        hosted = math.ceil(algorithm.nodes / processes)
        row = facts.optimizer.parameters * facts.optimizer.itemsize
        node_bytes = 4 * row + (measurement.state + measurement.optimizers) / algorithm.nodes
        memory = round(hosted * node_bytes + row + measurement.data)
        seconds = None
        if measurement.setup is not None:
            work = self._estimate_seconds(trainer, measurement, steps, length) * hosted / algorithm.nodes
            processes_per_core = count_concurrent_runs(self._jobs, processes * run.threads) * processes / count_cores()
            seconds = measurement.setup + work * max(1.0, processes_per_core)
        return Cost(steps, forecast.rounds, forecast.bytes_sent, memory, seconds)

    def forecast(self, objects: RunObjects, facts: Facts) -> Forecast:
        """The rounds, bytes and simulated seconds of a probed run.

        Without a rehearsal, only the bytes per round are known, from the strategy's claims.
        """
        measurement = self.measure(objects.stored_run)
        if isinstance(objects.trainer, SupervisedTrainer):
            try:
                return forecast_run(objects, facts, self._rehearsal_seconds)
            except RehearsalFailed as failure:
                is_reported = measurement is None or str(failure) in self.failures
                if not is_reported:
                    self.failures.append(str(failure))
        claimed = objects.algorithm.compute_costs(facts.optimizer)["bytes_per_round"]
        return Forecast(bytes_per_round=claimed, extrapolated=["bytes_per_round"])

    def _estimate_seconds(self, trainer: SupervisedTrainer, measurement: Measurement, steps: int, length: int) -> float:
        unit = 1 if trainer.steps is not None else length
        before_last = 1 if trainer.eval_every is None else math.ceil(steps / (trainer.eval_every * unit))
        evaluations = measurement.last_share + before_last * measurement.subset_share
        records = 1 + math.ceil(steps / min(trainer.frequencies.values()))
        return steps * measurement.step + records * measurement.record + evaluations * measurement.evaluation

    def measure(self, run: RunSpec) -> Measurement | None:
        """The measurement for this kind of run; None if it cannot be measured."""
        key = compute_cost_key(run)
        if key not in self._measured:
            seconds = self._seconds if self._seconds_spent < TOTAL_SECONDS else None
            started = time.perf_counter()
            try:
                self._measured[key] = _measure_with_roles(run, seconds)
            except Exception as error:  # user code can raise anything; the run itself will report it
                self._measured[key] = None
                reason = f"{type(error).__name__}: {' '.join(str(error).split())}"
                labels = [run.labels[name] for name in ("optimizer", "cell") if run.labels[name] != "default"]
                self.failures.append(f"{' / '.join(labels)}: {reason}")
            self._seconds_spent += time.perf_counter() - started
        return self._measured[key]


def count_concurrent_runs(jobs: int | str, cores_per_run: int) -> int:
    """Number of concurrent runs. "auto": as many as there are cores for their threads."""
    return int(jobs) if jobs != "auto" else max(1, count_cores() // cores_per_run)
