"""The conditions that the other tests rely on."""

import os
import socket
import sys

import pytest

from tests import warm


def test_fast_tests_have_neither_data_sets_nor_the_internet():
    assert "GOSSIPSIM_DATA" not in os.environ
    with pytest.raises(pytest.fail.Exception, match="must work offline"):
        socket.getaddrinfo("data.invalid", 443)


def test_forked_command_does_not_reuse_an_inherited_descriptor():
    with open(__file__) as file:
        code = f"import os; assert {file.fileno()} not in [os.dup(1) for _ in range({file.fileno()})]"
        assert warm.run([sys.executable, "-c", code]).returncode == 0
