"""The laws take at most one process per node."""

import pytest

from gossipsim import testing
from tests.helpers import config


@pytest.mark.release
def test_check_takes_three_nodes():
    testing.check(config(nodes=3))
