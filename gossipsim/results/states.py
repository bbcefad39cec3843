"""The states of a run, and the transitions between them. run.json holds the state; only the lock holder changes it.

    missing       no run.json, or the run.json of another run
    running       in progress; run.json names the launcher
    complete      a result; manifest.json has the digests of its files
    diverged      also a result
    failed        run.json has the error
    interrupted   stopped; resumes from its checkpoint

A launcher that is killed leaves "running" behind. If it is known to be dead, that counts as interrupted.
"""

from collections.abc import Mapping
from typing import Any

from gossipsim.utils.processes import Process

RESULT_STATES = ("complete", "diverged")
"""States that are results: skipped when the experiment is started again."""

FINAL_STATES = (*RESULT_STATES, "failed")
"""Final states, unless the run is repeated."""

NEXT_STATES = {"running": ("running", *FINAL_STATES, "interrupted")} | dict.fromkeys(
    ("missing", *FINAL_STATES, "interrupted"), ("running",)
)
"""State -> the states that may follow."""


def get_run_state(record: Mapping[str, Any]) -> str:
    """The state of a run, from the contents of its run.json."""
    state = str(record.get("status"))
    launcher = Process.of(record.get("launcher")) if state == "running" else None
    return "interrupted" if launcher is not None and launcher.lives() is False else state
