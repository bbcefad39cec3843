"""The suites divide the cases of a sampled test without losing one."""

import sys
from pathlib import Path

import pytest

from tests import warm

SWEEP = """
import pytest

@pytest.mark.sampled(2, slow=4)
@pytest.mark.parametrize("letter", ["a", "b", pytest.param("c", marks=pytest.mark.slow)])
@pytest.mark.parametrize("digit", range(6))
def test_sweep(digit, letter):
    pass
"""


@pytest.mark.slow
def test_suites_have_every_value_and_all_cases_has_every_combination(tmp_path: Path) -> None:
    (tmp_path / "test_sweep.py").write_text(SWEEP)

    def collect(*options: str) -> set[str]:
        command = [sys.executable, "-m", "pytest", "-p", "tests.sampling", "--collect-only", "-q", *options]
        environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        output = warm.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True).stdout
        return {line.partition("[")[2].rstrip("]") for line in output.splitlines() if "::" in line}

    fast = collect("-m", "not slow")
    slow = collect("-m", "slow")
    assert (len(fast), len(slow)) == (2, 4)
    assert {case[-1] for case in fast} == {"a", "b"}
    assert set("".join(fast | slow)) == set("012345-abc")
    assert (
        collect("-m", "slow", "--all-cases") == {f"{digit}-{letter}" for digit in range(6) for letter in "abc"} - fast
    )
