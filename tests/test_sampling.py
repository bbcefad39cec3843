"""The suites divide the cases of a sampled test without losing one, and CI notices a test that did not run."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sampling import MAIN_JOB

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]

SWEEP = """
import pytest

@pytest.mark.sampled(2, slow=6)
@pytest.mark.parametrize("letter", ["a", "b", pytest.param("c", marks=pytest.mark.slow)])
@pytest.mark.parametrize("digit", range(6))
def test_sweep(digit, letter):
    pass
"""
ALL_CASES = {f"{digit}-{letter}" for digit in range(6) for letter in "abc"}


def run_pytest(folder: Path, *options: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-p", "tests.sampling", "-p", "tests.skips", "-q", *options]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT), **variables}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def collect(folder: Path, *options: str, **variables: str) -> frozenset[str]:
    output = run_pytest(folder, "--collect-only", *options, **variables).stdout
    return frozenset(re.findall(r"::test_sweep\[(.*)\]", output))


def test_rotation_keeps_the_fast_cases_and_gives_all_others_a_turn(tmp_path: Path) -> None:
    (tmp_path / "test_sweep.py").write_text(SWEEP)
    (fast,) = {collect(tmp_path, "-m", "not slow", TEST_ROTATION=rotation) for rotation in "01"}
    parts = {collect(tmp_path, "-m", "slow", TEST_ROTATION=str(rotation)) for rotation in range(4)}
    assert sorted(case[-1] for case in fast) == ["a", "b"]
    assert sorted(map(len, parts)) == [4, 6, 6]
    assert frozenset().union(*parts) == ALL_CASES - fast
    assert collect(tmp_path, "-m", "slow", "--all-cases") == ALL_CASES - fast


def test_cover_has_every_value_and_does_not_rotate(tmp_path: Path) -> None:
    path = tmp_path / "test_sweep.py"
    path.write_text(SWEEP.replace("slow=6", "cover=['digit', 'letter']"))
    (cases,) = {collect(tmp_path, TEST_ROTATION=rotation) for rotation in "01"}
    assert sorted(case[0] for case in cases) == list("012345")
    assert {case[-1] for case in cases} == set("abc")
    assert collect(tmp_path, "--all-cases") == ALL_CASES
    path.write_text(SWEEP.replace("slow=6", "cover=['digit,letter']"))
    assert collect(tmp_path) == ALL_CASES


def test_expensive_cases_take_turns_and_cheap_ones_all_run(tmp_path: Path) -> None:
    (tmp_path / "test_sweep.py").write_text(SWEEP.replace("slow=6", "expensive=['1-c', '2*c']"))
    choices = {collect(tmp_path, TEST_ROTATION=rotation) for rotation in "0123"}
    assert choices == {frozenset(ALL_CASES - {"1-c"}), frozenset(ALL_CASES - {"2-c"})}
    assert collect(tmp_path, "--all-cases") == ALL_CASES


def test_exhaustive_case_runs_only_with_all_cases(tmp_path: Path) -> None:
    (tmp_path / "test_sweep.py").write_text(SWEEP.replace(", slow=6", "").replace("mark.slow", "mark.exhaustive"))
    assert collect(tmp_path) == {case for case in ALL_CASES if not case.endswith("c")}
    assert collect(tmp_path, "--all-cases") == ALL_CASES


def test_function_without_a_case_fails_the_collection(tmp_path: Path) -> None:
    (tmp_path / "test_sweep.py").write_text(SWEEP.replace("2, slow=6", "0, slow=0"))
    outcome = run_pytest(tmp_path)
    assert outcome.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_sweep.py::test_sweep runs no case" in outcome.stderr


def test_cases_of_the_main_job_cannot_take_turns(tmp_path: Path) -> None:
    path = tmp_path / MAIN_JOB[0]
    path.parent.mkdir(parents=True)
    path.write_text(SWEEP)
    assert "belongs to the main job, so all its cases must run" in run_pytest(tmp_path).stderr
    assert all((ROOT / name).is_file() for name in MAIN_JOB)


def test_parts_have_each_case_once(tmp_path: Path) -> None:
    (tmp_path / "test_sweep.py").write_text(SWEEP)
    parts = [collect(tmp_path, "--all-cases", f"--part={part}/3") for part in (1, 2, 3)]
    assert sorted(case for part in parts for case in part) == sorted(ALL_CASES)


def test_run_without_git_prints_how_to_repeat_its_choice(tmp_path: Path) -> None:
    (tmp_path / "test_sweep.py").write_text(SWEEP)
    assert "set TEST_ROTATION=0\n" in run_pytest(tmp_path, "-m", "slow", PATH=str(tmp_path)).stdout


@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize(
    ("text", "is_allowed"),
    [
        ("def test_it(): pytest.skip('needs pdflatex')", False),
        ("@pytest.mark.skipif(True, reason='needs ffmpeg')\ndef test_it(): pass", False),
        ("pytest.importorskip('missing_package')", False),
        ("def test_it(): pytest.skip('unreachable model gpt2: offline')", True),
    ],
    ids=["call", "mark", "module", "model"],
)
def test_forbidden_skip_fails(tmp_path: Path, text: str, is_allowed: bool) -> None:
    (tmp_path / "test_skips.py").write_text(f"import pytest\n{text}\n")
    strict = run_pytest(tmp_path, TEST_FORBID_SKIPS="1")
    assert (strict.returncode == 0) == is_allowed
    assert ("forbids this skip" not in strict.stdout) == is_allowed
