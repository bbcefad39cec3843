"""The laws for the strategies whose sums differ between float32 and float64."""

import pytest

from gossipsim.testing import laws
from tests.helpers import FULL_BATCHES, config
from tests.subjects import STRATEGIES


@pytest.mark.slow
def test_layout_resume_and_traffic():
    experiment = config(strategy=STRATEGIES["MoTEF"], nodes=5, trainer=FULL_BATCHES | {"dtype": "float32"})
    laws.layout(experiment, processes=(1, 2))
    laws.resume(experiment)
    laws.traffic(experiment, processes=(1,))  # layouts have the same history
