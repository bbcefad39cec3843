"""A schedule of the user may draw from the global generators."""

import random

import numpy as np
from torch.optim.lr_scheduler import LRScheduler

from tests.helpers import SGD, spec
from tests.trainers.runs import fit

RATES = []


class RandomRate(LRScheduler):
    def get_lr(self):
        RATES.append(0.1 * random.random())
        return RATES[-1:]


def test_all_nodes_draw_the_same_rate_and_each_step_another(tmp_path):
    schedule = spec(f"{__name__}.RandomRate") | {"every": "step"}
    fit(tmp_path, {"steps": 4}, optimizer=SGD | {"schedule": schedule})
    by_step = np.reshape(RATES[-12:], (3, 4))
    assert (by_step == by_step[:, :1]).all()
    assert len(set(by_step[:, 0])) == 3
