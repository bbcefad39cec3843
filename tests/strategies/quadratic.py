"""The parts of a quadratic problem in a given precision."""

from functools import cache

import numpy as np

from gossipsim.testing.first_run import parts_of
from tests.helpers import FULL_BATCHES, config, spec

CENTERS = 100 + 3 * np.random.default_rng(0).normal(size=(5, 8))


@cache
def build_parts(dtype, topology, lr):
    task = spec("gossipsim.tasks.QuadraticTask", centers=CENTERS.tolist())
    trainer = FULL_BATCHES | {"dtype": dtype}
    return parts_of(config(task, optimizer=spec("torch.optim.SGD", lr=lr), nodes=5, topology=topology, trainer=trainer))
