"""Every case runs either in each CI or before a release."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

MODULE = """
import pytest

@pytest.mark.slow(only={only})
@pytest.mark.parametrize("size", [1, 2, 3])
def test_it(size): pass
"""


def collect(folder, only, mark):
    (folder / "test_sizes.py").write_text(MODULE.format(only=only))
    command = [sys.executable, "-m", "pytest", "-p", "tests.marks", "-q", "--collect-only", "-m", mark]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False).stdout


@pytest.mark.slow
@pytest.mark.parametrize(("mark", "expected"), [("slow", ["2"]), ("release", ["1", "3"])])
def test_cases_that_are_not_named_run_before_a_release(mark, expected, tmp_path):
    assert re.findall(r"::test_it\[(\d)\]", collect(tmp_path, ["2"], mark)) == expected


@pytest.mark.slow
def test_unknown_case_is_an_error(tmp_path):
    assert "test_it has no cases ['4']" in collect(tmp_path, ["2", "4"], "slow")
