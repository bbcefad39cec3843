"""Supervised training of a model on every node. One node is ordinary training.

Every process runs this loop on the nodes that it hosts, here with the default strategy:

    until the last step:
        take `local_steps` optimizer steps on each node's own batches
        average the parameters with the neighbors, X <- W X
        evaluate, record and save a checkpoint, if these are due

Where to read:

    the options    `TrainerOptions` in spec/config/trainer_options.py: epochs, steps, batch_size, eval_every and all
    others,
                   with their defaults. They are the arguments of `SupervisedTrainer`, and `trainer.params` of a file.
    the loop       `TrainingLoop.train` in trainers/loop.py
    one round      `LocalThenGossip.round` in strategies/local_then_gossip.py
    one step       engines/loop.py, in plain PyTorch

`fit` builds this process's share of a run (active_run.py), runs the loop, and stores the result (result_writer.py).
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossipsim.spec.config.trainer_options import TrainerOptions
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.trainers.active_run import ActiveRun
from gossipsim.trainers.checkpointing import Checkpointing
from gossipsim.trainers.checkpoints import CheckpointFolder
from gossipsim.trainers.components import Components
from gossipsim.trainers.options import CheckedOptions
from gossipsim.trainers.recorder import FLUSH_SECONDS, Recorder
from gossipsim.trainers.result_writer import ResultWriter
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.world import Transport, World
from gossipsim.world.launcher import Emit
from gossipsim.world.processes import use_threads

LARGE_ROWS_BYTES = 64 << 20
"""Rows of at least this many bytes fragment the heap, so the memory is returned when the run ends."""


@checked
@keeps_arguments
class SupervisedTrainer(CheckedOptions):
    # The constructor takes the fields of `TrainerOptions`, which `CheckedOptions` validates.
    __doc__ = TrainerOptions.__doc__

    def fit(self, parts: Components | Any, transport: Transport, directory: Path, emit: Emit) -> str:
        """Trains this process's share of the nodes to the end; rank 0 writes the run's files.

        Resumes from the newest checkpoint of the run, if there is one.

        Args:
            parts: The components of the run, or the :class:`gossipsim.experiments.builder.parts.Parts` passed to a
                custom trainer.

        Returns:
            "complete", "diverged", or "interrupted" if a stop was requested.
        """
        components = parts
        if not isinstance(parts, Components):  # the calling trainer may have a different batch size
            components = replace(parts.components, epoch_length=parts.count_epoch_steps(self))
        world = World(components.algorithm.nodes, transport)
        patience = 0.0 if components.run.faults else FLUSH_SECONDS  # injected faults expect earlier records on disk
        recorder = Recorder(directory if world.rank == 0 else None, patience)
        folder = CheckpointFolder(directory, components.run.key)
        light = self.is_light and world.size > 1
        checkpoints = Checkpointing(folder, self.checkpoint_every, emit, light=light, keeps_last=self.keep_nodes)
        with use_threads(self.threads_option), closing(recorder), world.receive_ahead():
            run = ActiveRun(self, components, world, recorder, emit)
            try:
                with run.nodes.reader.use_workers():
                    status = run.train(checkpoints)  # starts or resumes, then runs `TrainingLoop.train`
            finally:
                run.nodes.engine.close()
            checkpoints.finish()
            if status != "interrupted":
                ResultWriter(run, status, checkpoints.warnings, has_resumed=checkpoints.has_resumed).write(directory)
            is_large = run.nodes.X.nbytes >= LARGE_ROWS_BYTES
            del run
            if is_large:
                release_freed_memory()
        return status
