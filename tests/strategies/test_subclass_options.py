"""An attribute of a user's subclass does not switch on a later option of the same name."""

import numpy as np
import pytest

from gossipsim.builder import Parts
from gossipsim.config import plan
from gossipsim.strategies import CHOCO, QGDSGDm
from gossipsim.testing.rounds import trajectory
from tests.helpers import config, spec


class OwnNesterov(QGDSGDm):
    nesterov = True


class OwnOrder(CHOCO):
    mix_first = True


@pytest.mark.parametrize(
    ("subclass", "params"),
    [(OwnNesterov, {}), (OwnOrder, {"compressor": spec("gossipsim.compression.TopK", fraction=0.5)})],
)
def test_subclass_keeps_the_iterates_of_its_base(subclass, params):
    def iterate(cls):
        document = config() | {"strategy": spec(f"{cls.__module__}.{cls.__name__}", **params)}
        return np.stack(trajectory(Parts(plan(document).runs[0]), 3))

    assert np.array_equal(iterate(subclass), iterate(subclass.__base__))
