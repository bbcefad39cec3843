"""Saves and resumes a run between two rounds, and stops it after the same round on all processes.

The saved state is stored by node, not by process, so any number of processes can resume it. All processes know from the
step whether a checkpoint is due by number of steps. Polls tell them whether one is due by time, or a stop was
requested.

A value that cannot be saved is left out with a warning. Unless it is a callback's, the run then starts again from
step 0 instead of resuming. That is decided before the checkpoint changes any state.

The state before the last round is kept after the run has ended, so that a longer run can continue from it.
"""

from __future__ import annotations

import time
from typing import Protocol

from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.results import CannotWrite
from gossipsim.spec.objects.gaps import Omissions
from gossipsim.trainers.checkpoints import (
    PAUSE_FACTOR,
    Checkpoint,
    CheckpointFolder,
    CheckpointFrequency,
    DamagedCheckpoint,
    NodeStates,
    broadcast_state,
    gather_state,
    scatter_state,
)
from gossipsim.trainers.metrics import all_gather_json
from gossipsim.trainers.part_states import STATE_DICT_REMEDY, Gaps, UserParts
from gossipsim.trainers.polls import Polls
from gossipsim.trainers.recorder import Recorder
from gossipsim.trainers.run_callbacks import RunCallbacks
from gossipsim.trainers.timing import RunTimer
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.utils.named_warnings import WarningText, to_run_message
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.trees import PackedTrees, Tree, Unsaveable
from gossipsim.world import PeerLost
from gossipsim.world.byte_transfer import exhausting
from gossipsim.world.launcher import Emit

SMALL_STATE_BYTES = 4 << 20
"""The state before the last round is always saved if it has at most this many bytes."""

DISK_BYTES_PER_SECOND = 100e6
"""Assumed speed of a disk. A larger last state is saved if that takes at most 1 / PAUSE_FACTOR of the run."""

_RESUMES = "resume_check"
"""The entry of a checkpoint with the warnings about earlier resumes."""


class Resumable(Protocol):
    """A run that can be saved between two rounds."""

    nodes: Nodes
    mix: Mix
    recorder: Recorder
    timer: RunTimer
    callbacks: RunCallbacks
    parts: UserParts

    def flush_records(self) -> None:
        """Writes the records that are still on their way. Collective."""

    def read_state(self) -> tuple[Tree, list[Tree]]:
        """The state that all processes share, with the recorder's files on rank 0, and each hosted node. Collective."""

    def load_state_dict(self, shared: Tree, nodes: list[Tree]) -> None:
        """Restores a result of :meth:`read_state`."""


class Checkpointing:
    """The checkpoints of one run. Every process has one of these; its public methods are collective.

    Args:
        folder: The folder of the checkpoints, which only rank 0 accesses.
        every: The trainer's `checkpoint_every`; None disables checkpoints.
        emit: Receives messages for the process that started the run.
        light: Send as little as possible: poll rarely, and do not save the state before the last round.
        keeps_last: False does not save that state either.

    Attributes:
        warnings: Those about resumes without some state of a callback. They stay with the result.
        has_resumed: Whether the run has continued from a checkpoint.
    """

    def __init__(
        self,
        folder: CheckpointFolder,
        every: int | str | None,
        emit: Emit,
        *,
        light: bool = False,
        keeps_last: bool = True,
    ) -> None:
        self._folder = folder
        self._emit = emit
        self._light = light
        self._frequency = None if every is None else CheckpointFrequency.of(every)
        self._polls: Polls
        self._named_omissions: set[str] = set()
        self.warnings: list[str] = []
        self.has_resumed = False

        # For the state before the last round
        self._awaits_last_round = keeps_last and not light
        self._started_at = time.monotonic()
        self._step = 0
        self._longest_round = 0

    def resume(self, run: Resumable) -> bool:
        """Restores the newest checkpoint. Returns False if the run must start at step 0. Call it before any round."""
        if self._frequency is not None:
            run.parts.note_start()
        self.has_resumed = self._restore(run)
        if self.has_resumed:
            release_freed_memory()
        self._polls = Polls(run.nodes.world.transport, run.mix.round, light=self._light)
        return self.has_resumed

    def _restore(self, run: Resumable) -> bool:
        world = run.nodes.world
        checkpoint = None
        if world.rank == 0:
            checkpoint = self._load_newest(run.recorder)
        if not world.agree(checkpoint is not None)[0]:
            return False
        shared = broadcast_state(world, None if checkpoint is None else checkpoint.shared)
        stored_nodes = None if checkpoint is None else checkpoint.nodes
        del checkpoint  # frees the bytes of the shared state, which can hold several models of a server

        gaps = run.parts.find_gaps(shared)
        if refusal := gaps.explain_refusal():
            self._discard(run, refusal)
            return False
        run.callbacks.restart(shared)
        run.load_state_dict(shared, scatter_state(world, stored_nodes, run.nodes.list_state_targets()))
        self._step = run.nodes.step
        if self._frequency is not None:
            self._frequency.record_save(run.nodes.step, 0.0)
        self._notify(run, note=f"resuming from step {run.nodes.step}", resumed_at=run.nodes.step)
        self._warn_about_resume(run, shared, gaps)
        return True

    def _load_newest(self, recorder: Recorder) -> Checkpoint | None:
        """The newest undamaged checkpoint. Truncates the recorder's files to it."""
        for name in self._folder.names():
            try:
                checkpoint = self._folder.read(name)
                (shared,) = checkpoint.shared.trees()
                recorder.load_state_dict(shared["recorder"])
            except (DamagedCheckpoint, OSError, ValueError) as error:
                self._folder.remove(name)
                self._emit({"note": f"checkpoint {name} is unusable: {error}", "cannot_resume": str(error)})
            else:
                return checkpoint
        recorder.clear()
        return None

    def _discard(self, run: Resumable, refusal: str) -> None:
        """Removes the checkpoints and the records of a run that must start again."""
        if run.nodes.world.rank == 0:
            self._folder.clear()
            run.recorder.clear()
        warning = WarningText("repeated-run", f"a run starts again from step 0: {refusal}")
        self._notify(run, **to_run_message(warning), cannot_resume=refusal)

    def _warn_about_resume(self, run: Resumable, shared: Tree, gaps: Gaps) -> None:
        earlier = shared.get(_RESUMES, {}).get("warnings", ())
        self.warnings = [WarningText("incomplete-checkpoint", text) for text in earlier]
        if not gaps.of_callbacks:
            return
        warning = WarningText(
            "incomplete-checkpoint",
            f"a run has resumed, although its checkpoint may lack {', '.join(gaps.of_callbacks)}; its result may "
            f"differ from an undisturbed run's; {spell_option('new', True)} trains it again",
        )
        if warning not in self.warnings:
            self.warnings.append(warning)
        self._notify(run, **to_run_message(warning))

    def after_round(self, run: Resumable) -> bool:
        """Saves the run if a checkpoint is due. Returns whether the run stops here, the same on every rank."""
        step = run.nodes.step_clock.step
        stops = due_by_clock = 0
        if run.mix.round >= self._polls.next_round:
            is_due = self._frequency is not None and self._frequency.is_due_by_clock()
            stops, due_by_clock, *_ = self._polls.ask(run.mix.round, is_due=is_due)
            self._notify(run, polled_at=step, total_steps=run.nodes.step_clock.total)
        if stops:
            self._emit({"stopping": True})
        frequency = self._frequency
        if frequency is not None:
            due = frequency.is_due_by_step(step) or bool(due_by_clock or stops)
            keeps_last = self._awaits_last_round and self._should_keep_last_state(run.nodes)
            if (due or keeps_last) and step > frequency.saved:
                run.flush_records()
                with run.timer.pause():
                    self._save(run, frequency, due=due)
        return bool(stops)

    def finish(self) -> None:
        """Ends the last poll."""
        self._polls.finish()

    def _should_keep_last_state(self, nodes: Nodes) -> bool:
        """Whether to save this state for longer runs, because the next round is probably the last one.

        True at most once: when a round as long as the longest one so far would end the run.
        """
        clock = nodes.step_clock
        self._longest_round = max(self._longest_round, clock.step - self._step)
        self._step = clock.step
        if clock.step + self._longest_round < clock.total:
            return False
        self._awaits_last_round = False
        if nodes.world.transport.uses_network and nodes.X.is_cpu:
            # A longer run can continue from the last regular checkpoint instead, at no cost for this one.
            return False
        size = 3 * nodes.world.nodes * nodes.layout.d * nodes.X.element_size()  # rows, momentum, a row of the strategy
        if size <= SMALL_STATE_BYTES:
            return True
        worthwhile = time.monotonic() - self._started_at >= PAUSE_FACTOR * size / DISK_BYTES_PER_SECOND
        return bool(nodes.world.agree(int(worthwhile))[0])

    def _save(self, run: Resumable, frequency: CheckpointFrequency, *, due: bool) -> None:
        """Writes a checkpoint.

        Args:
            due: False if only a longer run would use it. Errors of the user's code are then ignored.
        """
        started, nodes = time.monotonic(), run.nodes
        try:
            shared, states = self._collect_state(run)
        except PeerLost, CannotWrite:
            raise
        except Exception:  # from the state_dict of a custom strategy or optimizer
            if due:
                raise
            return
        if due:
            self._warn_about_omissions(run, shared)
        packed = PackedTrees.of([shared])
        try:
            with exhausting(states.pieces):
                self._emit({"saving": True, "durable": due})
                if nodes.world.rank == 0:
                    self._folder.write(Checkpoint(nodes.step, run.mix.round, packed, states), durable=due)
        except OSError as error:
            self._notify(run, note=f"no checkpoint at step {nodes.step}: {error}")
        frequency.record_save(nodes.step, time.monotonic() - started)

    def _collect_state(self, run: Resumable) -> tuple[Tree, NodeStates]:
        """The state of a run, with the names of the values that are "omitted" from it."""
        world = run.nodes.world
        shared, nodes = run.read_state()
        omissions = Omissions()
        shared = omissions.omit(shared, "")
        omitted = omissions.list_changed({})
        try:
            states = gather_state(world, nodes)
        except Unsaveable:  # on all ranks
            states = gather_state(world, omissions.omit(nodes, ""))
            omitted = sorted(set(all_gather_json(world, omissions.list_changed(run.parts.initial_digests))))
        return shared | {"omitted": omitted, _RESUMES: {"warnings": list(map(str, self.warnings))}}, states

    def _warn_about_omissions(self, run: Resumable, shared: Tree) -> None:
        """Names each omitted attribute once, while the user can still save it. The result does not store this."""
        gaps = run.parts.find_gaps(shared)
        consequences = [
            (gaps.omitted, "they cannot be continued, and an interrupted run starts again from step 0"),
            (gaps.of_callbacks, "an interruption may change the result"),
        ]
        for names, consequence in consequences:
            if unnamed := [name for name in names if name not in self._named_omissions]:
                self._named_omissions.update(unnamed)
                text = f"checkpoints omit {', '.join(unnamed)}, so {consequence}; {STATE_DICT_REMEDY}"
                self._notify(run, **to_run_message(WarningText("incomplete-checkpoint", text)))

    def _notify(self, run: Resumable, **message: object) -> None:
        """Sends a message from rank 0 only."""
        if run.nodes.world.rank == 0:
            self._emit(message)
