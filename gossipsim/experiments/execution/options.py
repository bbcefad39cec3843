"""The options of a run, and their parsers for the command line."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossipsim.utils.text import format_dotted_path

if TYPE_CHECKING:
    from gossipsim.spec.config import Issue


@dataclass(frozen=True)
class Options:
    """Options for running a configuration; see `gossipsim run --help`.

    Attributes:
        resume: Whether runs take the stored work that any experiment of the workflow has, instead of training again.
        owns_process: Whether the process runs only this command, so that its warnings are only printed.
        prints_table: Whether the table of results is printed, before the report is drawn.
        plots: Whether the report comes with PNG and PDF files.
        raises: Whether the first failed run ends the experiment with its exception.
        chooses_layout: Whether the pending runs decide on `jobs`; see :mod:`~gossipsim.experiments.execution.layout`.
        may_add_processes: Whether a call from Python may use several cores for a long sweep or a long run.
        submits_jobs: Whether a cluster executes the runs, so the GPUs and forks of this machine are not checked.
        render: Puts warnings into the caller's terms.
        debug: Whether failed runs go first, and a failure opens pdb. Finished and locked experiments are skipped.
        default_steps: The number of steps in the configuration, if it is a default and not the user's choice.
    """

    config: str | Path | Mapping[str, Any]
    processes: int | str = "auto"
    overrides: Mapping[str, Any] = field(default_factory=dict)
    seeds: Sequence[int] | None = None
    exp_id: int | None = None
    new: bool = False
    resume: bool = False
    skip_existing: bool = True
    jobs: int | str = 1
    report: bool = True
    track: Sequence[str] = ()
    allow: Sequence[str] = ()
    owns_process: bool = False
    plots: bool = True
    raises: bool = False
    render: Callable[[Issue], Issue] = lambda issue: issue
    chooses_layout: bool = False
    may_add_processes: bool = False
    submits_jobs: bool = False
    prints_table: bool = False
    debug: bool = False
    default_steps: int | None = None


_DIGIT_LIMIT = 20
"""Numbers with this many digits are rejected."""


def parse_processes(value: str) -> int | str:
    if value in ("auto", "nodes"):
        return value
    if value.isdecimal() and len(value) < _DIGIT_LIMIT and int(value) > 0:
        return int(value)
    raise ValueError(f"--processes {value}: expected auto, nodes or a positive number")


def parse_jobs(value: str) -> int | str:
    if value == "auto":
        return value
    if value.isdecimal() and len(value) < _DIGIT_LIMIT and int(value) > 0:
        return int(value)
    raise ValueError(f"--jobs {value}: expected auto or a positive number")


def parse_experiment(
    exp_id: int | None, *, resume: bool, new: bool = False, skip_existing: bool = True
) -> dict[str, Any]:
    """The fields of :class:`Options` for --exp-id, --resume, --new and --no-skip-existing."""
    if exp_id is not None and new:
        raise ValueError("--exp-id and --new are mutually exclusive")
    if resume and (new or not skip_existing):
        raise ValueError(f"--resume and {'--new' if new else '--no-skip-existing'} are mutually exclusive")
    return {"exp_id": exp_id, "resume": resume, "new": new, "skip_existing": skip_existing}


def parse_layout(processes: str | None, jobs: str | None) -> dict[str, Any]:
    """The fields of :class:`Options` for --processes and --jobs, which are None if they are not given."""
    return {
        "processes": "auto" if processes is None else parse_processes(processes),
        "jobs": 1 if jobs is None else parse_jobs(jobs),
        "chooses_layout": processes is None and jobs is None,
    }


def parse_overrides(values: list[str]) -> dict[str, Any]:
    """Parses `a.b=v`, with v in JSON or, if it is not JSON, a string."""
    overrides: dict[str, Any] = {}
    for text in values:
        path, equals, value = text.partition("=")
        if not equals or not path:
            raise ValueError(f"--set {text}: expected path=value, e.g. trainer.params.epochs=3")
        overrides[path] = _parse_value(path, value)
    return overrides


_PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
_PYTHON_WORDS |= dict.fromkeys(("nan", "inf", "-inf"), "a finite number")


def _parse_value(path: str, text: str) -> Any:
    """Parses JSON as strictly as in a file. Text that does not start like JSON is a string."""
    from gossipsim.spec.config.json_source import parse_json

    if text in _PYTHON_WORDS:  # as a string, "False" would be true
        raise ValueError(f"--set {path}: {text} is not JSON; write {_PYTHON_WORDS[text]}")
    source = parse_json(text, "--set")
    if not source.problems:
        return source.value
    if source.readable or text.lstrip()[:1] in ("{", "[", '"'):
        _, location, message = source.problems[0]
        raise ValueError(": ".join(filter(None, (f"--set {path}", format_dotted_path(location), message))))
    return text


def collect_overrides(set_: list[str] | None, workflow: Path | None, device: str | None) -> dict[str, Any]:
    """Overrides from --set, --workflow and --device."""
    overrides = parse_overrides(set_ or [])
    if workflow is not None:
        overrides["workflow"] = str(workflow)
    if device is not None:
        overrides["trainer.params.device"] = device
    return overrides


def parse_seeds(text: str) -> list[int]:
    """Parses seeds: `0:5` is [0, 1, 2, 3, 4], `1,7` is [1, 7], and `3` is [3]."""
    from gossipsim.spec.config.plan import MAX_RUNS

    first, colon, last = text.partition(":")
    parts = [first, last] if colon else text.split(",")
    if not all(part.strip().isdecimal() and len(part) < _DIGIT_LIMIT for part in parts):
        raise ValueError(f"--seeds {text}: expected 0:5 (0 to 4), 1,7 or 3")
    seeds = range(int(first), int(last)) if colon else [int(part) for part in parts]
    if len(seeds) > MAX_RUNS:
        raise ValueError(f"--seeds {text}: more than {MAX_RUNS} runs")
    if not seeds:
        raise ValueError(f"--seeds {text}: contains no seed; 0:5 is 0 to 4")
    return list(seeds)


def parse_allow(prefixes: Sequence[str], label: str = "--allow ") -> tuple[str, ...]:
    """Checks prefixes of class paths, such as torch.optim. An error begins with `label`."""
    for prefix in prefixes:
        if not all(part.isidentifier() for part in prefix.split(".")):
            raise ValueError(f"{label}{prefix}: expected the beginning of a class path, e.g. torch.optim")
    return tuple(prefixes)


def parse_track(names: Sequence[str], *, is_main: bool) -> tuple[str, ...]:
    """Checks that trackers are installed.

    Args:
        is_main: Whether this rank prints and tracks. Others return no trackers.
    """
    from gossipsim.experiments.execution.trackers import check_trackers

    return check_trackers(names) if names and is_main else ()
