"""When the ranks of a network compare the shapes of their batches, with a second rank whose batches never change."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from gossipsim.engines.base import UNFIT_BATCH
from gossipsim.engines.batch_shapes import MIN_PREVIEW, BatchShapeCheck

# A meeting covers its own step and a preview of the next steps. Each preview is twice as long as the one before.
SECOND_MEETING = 1 + MIN_PREVIEW
THIRD_MEETING = SECOND_MEETING + 1 + 2 * MIN_PREVIEW
CHANGE = SECOND_MEETING + 7  # the step whose batch differs, within the second preview

BATCH_SIZE = 4
USUAL_SHAPE, OTHER_SHAPE = 7, 8  # any two checksums


@pytest.mark.parametrize(
    ("checksum", "is_foreseen", "may_switch", "expected"),
    [
        (OTHER_SHAPE, True, True, [0, SECOND_MEETING, CHANGE]),  # the preview shows the change, so the ranks meet there
        (UNFIT_BATCH, False, True, [0, SECOND_MEETING, THIRD_MEETING]),  # the other rank follows at the next meeting
        (UNFIT_BATCH, False, False, []),  # a requested engine cannot switch, so the ranks need not agree
    ],
)
def test_change_is_found_at_its_step_with_few_meetings(checksum, is_foreseen, may_switch, expected):
    def describe_batches(ahead):
        checksums = [checksum if step + later * is_foreseen == CHANGE else USUAL_SHAPE for later in range(ahead + 1)]
        return torch.tensor([[BATCH_SIZE, *checksums]])

    def share_numbers(table):
        meetings.append(step)
        return np.array([table[0].tolist(), [BATCH_SIZE] + [USUAL_SHAPE] * (table.shape[1] - 1)])

    meetings = []
    context = SimpleNamespace(ids=range(1), config=SimpleNamespace(has_loaders=False))
    world = SimpleNamespace(size=2, transport=SimpleNamespace(group=object()), share_numbers=share_numbers)
    engine = SimpleNamespace(describe_batches=describe_batches)
    check = BatchShapeCheck(context, world, may_switch=may_switch)
    for step in range(3 * THIRD_MEETING):
        assert check.accepts_batches(engine if step <= CHANGE else None) == (step < CHANGE)
    assert meetings == expected
