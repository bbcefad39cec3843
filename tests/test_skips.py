"""CI notices a test that did not run."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def run_pytest(folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-p", "tests.skips", "-q"]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT), **variables}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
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
