"""One run in progress: builds the objects that the training loop needs, and collects their state for checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple
from functools import partial

from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.nodes import Nodes
from gossipsim.nodes.personal import select_personal
from gossipsim.spec.objects.gaps import fill_gaps, has_gaps
from gossipsim.spec.objects.state import find_held_objects
from gossipsim.spec.signature import Default
from gossipsim.strategies import SCAFFOLD, DiLoCo, FedAvg, FedBuff, FedProx
from gossipsim.strategies.round_lengths import steps_per_round, takes_local_steps
from gossipsim.tasks.functions import FunctionTask
from gossipsim.trainers.algorithm.attributes import PartState
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.trainers.background_records import BackgroundRecords
from gossipsim.trainers.budget import Budget
from gossipsim.trainers.checkpointing import Checkpointing
from gossipsim.trainers.components import Components
from gossipsim.trainers.divergence import Diverged, DivergenceCheck
from gossipsim.trainers.early_stopping import MetricScheduler
from gossipsim.trainers.epochs import EpochCounter
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.evaluation_plan import EvaluationPlan
from gossipsim.trainers.loop import TrainingLoop
from gossipsim.trainers.monitoring_plan import MonitoringPlan, plan_evaluation_fields, plan_snapshots
from gossipsim.trainers.options import CheckedOptions
from gossipsim.trainers.outside_state import StateWatch
from gossipsim.trainers.part_states import UserParts
from gossipsim.trainers.presence import Presence
from gossipsim.trainers.real_traffic import RealTraffic
from gossipsim.trainers.record_schedule import EvaluationCost, RecordSchedule, Snapshots
from gossipsim.trainers.record_writer import RecordWriter
from gossipsim.trainers.recorder import Recorder
from gossipsim.trainers.round_ends import RoundEnds
from gossipsim.trainers.run_callbacks import RunCallbacks
from gossipsim.trainers.timing import RunTimer
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.utils.named_warnings import WarningText, to_run_message
from gossipsim.utils.spelling import spell_entry, spell_option, spell_setting
from gossipsim.utils.trees import Tree
from gossipsim.world import World
from gossipsim.world.launcher import Emit

MANY_RANKS = 32
"""With at least this many ranks, each returns the memory freed after start-up: 1 to 3 MB in 1 ms."""


class ActiveRun:
    """This process's share of a run. Its methods are collective."""

    loop: TrainingLoop  # `train` starts the strategy, because that may read batches
    parts: UserParts

    def __init__(
        self, trainer: CheckedOptions, components: Components, world: World, recorder: Recorder, emit: Emit
    ) -> None:
        self.trainer = trainer
        self.components = components
        self.recorder = recorder
        traffic = RealTraffic(world)  # first, so that it counts the start-up
        if trainer.budget_option is not None:
            _require_rehearsed_steps(trainer.budget_option, self._count_steps(), world)

        algorithm = components.algorithm
        train, held_out = components.samples.to(world.device, trainer.dtype)
        shards = [components.shards[i].to(world.device) for i in world.hosted]
        self.nodes = Nodes(world, components.task, components.node_config, shards, train)
        if world.rank == 0 and self.nodes.config.threads > 1 and not self.nodes.uses_threads:
            emit(to_run_message(_describe_unused_threads(self.nodes)))
        self.nodes.guard.enable(list_trainable_parameters(self.nodes.template), self.nodes.X.dtype)
        self.nodes.finiteness.origins.enable(self.nodes.X)
        self.nodes.step_clock.closing_steps = steps_per_round(algorithm.strategy)  # until a round is observed
        if world.nodes > 1:
            self.nodes.step_clock.last_exchange = self._count_steps()
        if trainer.budget_option is not None and trainer.budget_option.rehearsed is not None:
            self.nodes.step_clock.last_round = trainer.budget_option.rehearsed.rounds - 1
        self.mix = algorithm.connect(self.nodes)
        # Mixed state, drift and injected faults use the rows without a call to `catch_up`.
        reads_rows = trainer.mixes_state or "drift" in trainer.frequencies or components.run.faults
        self.mix.defers = trainer.is_light and not reads_rows
        self.mix.allows_lag = algorithm.byzantine is None and not (trainer.personal or reads_rows)
        # So may a subclass or a wrapper.
        is_plain = type(algorithm.strategy) in (FedAvg, FedProx, SCAFFOLD, DiLoCo, FedBuff)
        self.mix.idle_rows_lag = self.mix.allows_lag and is_plain

        self._personal = select_personal(self.nodes.template, trainer.personal)
        presence = Presence(self.mix, self.nodes.step_clock, has_server=algorithm.claims.over == "server")
        plan = EvaluationPlan(
            shards,
            train,
            held_out,
            test_shards=components.test_shards or (),
            shifted_test_inputs=components.shifted_test_inputs,
            samples=trainer.eval_samples,
            last_samples=trainer.last_eval_samples,
            batch_size=trainer.eval_batch_size,
            metrics=components.run.metrics or {},
            logged=trainer.requested,
            optimum=components.optimum,
            measures_optimality=isinstance(components.task, FunctionTask) or trainer.tol is not None,
            defers_violations=components.stays_feasible and self.nodes.oracles.has_large_matrix,
            local_eval=trainer.local_eval,
            honest=None if algorithm.byzantine is None else algorithm.byzantine.honest,
            presence=presence if presence.applies else None,
            personal=self._personal,
            is_isolated=algorithm.is_isolated and not trainer.merge,
            server_model=algorithm.claims.server_model,
        )
        self.evaluator = Evaluator(self.nodes, plan)
        self.callbacks = RunCallbacks(trainer, components, self.evaluator, self.mix)
        self.state_watch = StateWatch(self.nodes, components.run, emit)
        self.evaluator.reported.model.observe_pass = self.state_watch.observe_evaluation
        self.evaluator.reported.model.agree_on_state = self.state_watch.agree_on_state
        self.evaluator.watch_drift(self.mix, trainer.frequencies.get("drift"), int(self.nodes.step_clock.total))
        self.divergence = DivergenceCheck(self.nodes, emit, stops_run=trainer.on_divergence == "stop")
        if min(world.size, world.nodes) > 1:
            traffic.plan = self._plan_monitoring()
        self.timer = RunTimer(self.nodes, self.mix, traffic, EvaluationCost(trainer.evaluation_rule), emit)
        self._writer = self._build_writer(emit)

    def _count_steps(self) -> int:
        assert self.components.epoch_length is not None
        return self.trainer.total(self.components.epoch_length)

    def _plan_monitoring(self) -> MonitoringPlan:
        nodes = self.nodes
        ranks = min(nodes.world.size, nodes.world.nodes)
        assert self.components.epoch_length is not None
        return MonitoringPlan(
            self.trainer,
            nodes=nodes.world.nodes,
            epoch_length=self.components.epoch_length,
            parameters=nodes.layout.d,
            round_steps=steps_per_round(self.components.algorithm.strategy),
            mean_bytes=2 * (ranks - 1) * nodes.layout.d * nodes.X.element_size(),
            has_idle_clients=self.components.algorithm.has_idle_clients,
        )

    def _build_writer(self, emit: Emit) -> RecordWriter:
        trainer = self.trainer
        epoch_length = self.components.epoch_length
        assert epoch_length is not None
        has_idle_clients = self.components.algorithm.has_idle_clients
        schedule = RecordSchedule(
            trainer.frequencies,
            trainer.evaluation_length(epoch_length),
            plan_snapshots(
                trainer, self.nodes.world.nodes, epoch_length, self.nodes.layout.d, has_idle_clients=has_idle_clients
            ),
            plan_evaluation_fields(trainer, self.components.run.plotted, has_idle_clients=has_idle_clients),
        )
        return RecordWriter(
            nodes=self.nodes,
            mix=self.mix,
            evaluator=self.evaluator,
            callbacks=self.callbacks,
            schedule=schedule,
            divergence=self.divergence,
            timer=self.timer,
            recorder=self.recorder,
            round_ends=self._build_round_ends(),
            emit=emit,
            epochs=EpochCounter.of(self.components),
            background=self._build_background_records(),
        )

    def _build_background_records(self) -> BackgroundRecords | None:
        """The background writer, if ranks use a network. With shared memory, waiting is cheaper than copying."""
        world = self.nodes.world
        if world.transport.group is None or world.nodes == 1:
            return None
        return BackgroundRecords(self.evaluator.reported, self.mix, world.transport.group.open_channel("records"))

    def flush_records(self) -> None:
        """Writes the pending records."""
        self._writer.flush()

    def _build_round_ends(self) -> RoundEnds:
        trainer = self.trainer
        algorithm = self.components.algorithm
        # These options ignore an evaluation that the user has placed within a round, so it is repeated at its end.
        has_targets = self.components.run.has_targets or self.callbacks.targets.has_targets
        repeats = has_targets or self.callbacks.watcher is not None
        waits = trainer.waits_for_rounds(algorithm.nodes) or self._evaluates_for_scheduler()
        has_local_steps = waits and takes_local_steps(algorithm.strategy, self._count_steps(), algorithm.seed)
        return RoundEnds(self.nodes, self.recorder, waits=waits, repeats=repeats, has_local_steps=has_local_steps)

    def _evaluates_for_scheduler(self) -> bool:
        """Whether `eval_every` has the default 1 for ReduceLROnPlateau, which needs only the ends of rounds."""
        trainer = self.trainer
        if self.callbacks.watcher is None or trainer.callbacks or not isinstance(trainer.eval_every, Default):
            return False
        has_scheduler = any(isinstance(scheduler, MetricScheduler) for scheduler in self.nodes.engine.schedulers)
        return self.components.algorithm.nodes > 1 and self.nodes.holds_anywhere(has_scheduler)

    def train(self, checkpoints: Checkpointing) -> str:
        """Trains from the start, or from the newest checkpoint, to the end. Returns the run's status."""
        world = self.nodes.world
        self._start_strategy()
        with self._note_step_of_errors(), suppress(Diverged):
            if not checkpoints.resume(self):
                self.loop.start()
            if world.size >= MANY_RANKS:
                release_freed_memory()
            if not self.loop.train(partial(checkpoints.after_round, self)):
                self.flush_records()
                return "interrupted"
            if not self.divergence.is_diverged:
                return "complete"
        self.divergence.report_error()
        return "diverged"

    @contextmanager
    def _note_step_of_errors(self) -> Iterator[None]:
        """Adds the number of completed steps to an exception, for run.json."""
        try:
            yield
        except Exception as error:
            vars(error)["completed_steps"] = self.nodes.step
            raise

    def _start_strategy(self) -> None:
        with self.nodes.world.transport.meter.charge("algorithm"):
            runner = self.components.algorithm.start(
                self.nodes, self._personal, mixes_state=self.trainer.mixes_state, mix=self.mix
            )
        self.loop = TrainingLoop(runner, self.callbacks, self._writer.schedule, self._writer, self.state_watch)
        holders = [*self.nodes.oracles.list_parts(), self.components.algorithm.compressor]
        if is_built_in(runner.strategy):
            holders.append(runner.strategy)
        held = list(map(PartState, find_held_objects(holders)))
        self.parts = UserParts(self.nodes, runner.state, self.callbacks.user_states, held)

    def read_state(self) -> tuple[Tree, list[Tree]]:
        """The state between two rounds: the state shared by all processes, and the state of each hosted node."""
        shared = self._read_shared()
        nodes = self.nodes.node_states()
        if self.callbacks.watcher is not None:
            self.callbacks.watcher.add_node_models(nodes)
        return shared | self.parts.save(shared, nodes), nodes

    def _read_shared(self) -> Tree:
        self.mix.catch_up()
        runner = self.loop.runner
        clock = self.nodes.step_clock
        used = runner.list_used_operations()
        return {
            "real_traffic": self.timer.traffic.sum_over_ranks(),
            "nodes": self.nodes.state_dict(),
            "mix": self.mix.state_dict(),
            "recorder": self.recorder.state_dict(),
            "used": None if used is None else sorted(used),
            "observer": clock.read_stepping(),
            "closing_steps": clock.closing_steps,
            "frames": astuple(self._writer.schedule.snapshots),
            "recorded": self.loop.finished_step,
            "diverged": self.divergence.origin,
            "divergence_cause": self.divergence.cause,
            "start_loss": self.divergence.start_loss,
            "outside_state": self.state_watch.state_dict(),
            **self.callbacks.state_dict(),
            **self.timer.state_dict(),
        }

    def load_state_dict(self, shared: Tree, nodes: list[Tree]) -> None:
        """Restores a result of :meth:`read_state`."""
        runner = self.loop.runner
        clock = self.nodes.step_clock
        filled = fill_gaps(nodes, self.nodes.node_states()) if has_gaps(nodes) else nodes
        self.nodes.load_state_dict(fill_gaps(shared["nodes"], self.nodes.algorithm_state_dict()), filled)
        self.mix.load_state_dict(shared["mix"])
        self.parts.load(shared, nodes)
        runner.used_earlier = shared["used"]
        clock.load_stepping(shared["observer"])
        clock.closing_steps = shared["closing_steps"]
        self._writer.schedule.snapshots = Snapshots(*shared["frames"])
        self.loop.finished_step = shared["recorded"]
        self.divergence.origin = shared["diverged"]
        self.divergence.cause = shared.get("divergence_cause")
        self.divergence.set_start_loss(shared["start_loss"])
        self.state_watch.load_state_dict(shared.get("outside_state", {}))
        self.callbacks.load_state_dict(shared)
        if self.callbacks.watcher is not None:
            self.callbacks.watcher.load_node_models(nodes)
        self.timer.traffic.resume(shared["real_traffic"])
        self.timer.load_state_dict(shared)


def _describe_unused_threads(nodes: Nodes) -> str:
    engine = nodes.engine_choice.partition(":")[0]
    remedy = "remove it" if nodes.world.nodes == 1 else f"use {spell_option('processes')} instead"
    return WarningText(
        "unused-parallelism",
        f'{spell_setting("trainer.params.threads")} has no effect on the compiled code of the engine "{engine}"; '
        f"{remedy}, or set {spell_entry('trainer.params.engine', 'loop')}",
    )


def _require_rehearsed_steps(budget: Budget, steps: int, world: World) -> None:
    """Checks that the budget gives all ranks the same number of steps; otherwise they would deadlock. Collective."""
    if budget.rehearsed is None:
        raise ValueError("budget: only the trainer of the configuration can have one; set steps instead")
    with world.transport.meter.charge("monitoring"):
        by_rank = world.all_gather_text(str(steps))
    if len(set(by_rank)) > 1:
        raise ValueError(f"budget: the ranks' rehearsals end after {', '.join(by_rank)} steps; set steps instead")
