"""When the ranks of a network compare the shapes of their batches, with a second rank whose batches never change."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from gossipsim.engines.base import UNFIT_BATCH
from gossipsim.engines.batch_shapes import BatchShapeCheck


@pytest.mark.parametrize(
    ("checksum", "is_foreseen", "may_switch", "expected"),
    [(8, True, True, [0, 33, 40]), (UNFIT_BATCH, False, True, [0, 33, 98]), (UNFIT_BATCH, False, False, [])],
)
def test_change_is_found_at_its_step_with_few_meetings(checksum, is_foreseen, may_switch, expected):
    def describe_batches(ahead):
        checksums = [checksum if step + later * is_foreseen == 40 else 7 for later in range(ahead + 1)]
        return torch.tensor([[4, *checksums]])

    def share_numbers(table):
        meetings.append(step)
        return np.array([table[0].tolist(), [4] + [7] * (table.shape[1] - 1)])

    meetings = []
    context = SimpleNamespace(ids=range(1), recipe=SimpleNamespace(has_loaders=False))
    world = SimpleNamespace(size=2, transport=SimpleNamespace(group=object()), share_numbers=share_numbers)
    engine = SimpleNamespace(describe_batches=describe_batches)
    check = BatchShapeCheck(context, world, may_switch=may_switch)
    for step in range(300):
        assert check.accepts_batches(engine if step <= 40 else None) == (step < 40)
    assert meetings == expected
