"""The origin of an experiment: its command, key, version and environment."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from gossipsim.results.cells import Run
from gossipsim.results.files import read_json
from gossipsim.results.private_arguments import hide_arguments
from gossipsim.results.study import Study
from gossipsim.utils.containers import get_nested

_NO_COMMAND = "come from a notebook or other interactive code, which is not stored. Repeat the call there."

_SEEDED = "trainer.params.privacy.seeded"


@dataclass(frozen=True)
class Provenance:
    """The origin as shown in figures and on the page; ``date`` is "" if unknown. It lacks a script's arguments."""

    command: str
    key: str
    version: str
    date: str
    environment: dict[str, Any]
    has_secret_noise: bool = False

    @classmethod
    def of(cls, results: Study) -> Provenance:
        """Reads env.json; an experiment without one is reproduced from its configuration."""
        environment = hide_arguments(read_environment(results))
        versions = (run.version for run in results.runs if run.version)
        return cls(
            command=format_command(environment),
            key=results.key,
            version=next(versions, str(environment.get("version", "unknown"))),
            date=str(environment.get("date", "")),
            environment={name: value for name, value in environment.items() if name != "import_path"},
            has_secret_noise=any(get_nested(run.spec, _SEEDED) is False for run in results.runs),
        )


def read_environment(results: Study) -> dict[str, Any]:
    path = results.directory / "env.json"
    return read_json(path) if path.is_file() else {}


def format_command(environment: dict[str, Any]) -> str:
    command = environment.get("command") or ""
    if not isinstance(command, str):
        command = shlex.join(map(str, command))
    if environment.get("interactive"):
        return f"{command}  # Other runs {_NO_COMMAND}" if command else f"# The runs {_NO_COMMAND}"
    return command or "gossipsim run config.json"


def count_states(results: Study) -> dict[str, int]:
    """How many runs are in each state, most frequent first."""
    return dict(Counter(run.status for run in results.runs).most_common())


def list_engines(runs: Iterable[Run]) -> list[str]:
    """The names of the engines that have computed the steps of these runs. A run can change its engine."""
    descriptions = [str(record["engine"]) for run in runs for record in run.timing if "engine" in record]
    # timing.jsonl has the format "name: reason".
    return list(dict.fromkeys(description.partition(":")[0] for description in descriptions))


def format_count(count: int, noun: str) -> str:
    """
    >>> format_count(1, "run"), format_count(2, "run")
    ('1 run', '2 runs')
    """
    return f"{count} {noun}{'' if count == 1 else 's'}"
