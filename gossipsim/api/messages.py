"""Renders errors and warnings for Python callers, who know arguments and `None`, but neither flags nor JSON."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from gossipsim.config.origins import DICT_SOURCE, Issue, Origin, parse_path
from gossipsim.execution.python_calls import Phrases, render_in_python, replace_phrases
from gossipsim.spec import Path, format_dotted_path

Arguments = Mapping[str, str]
"""Dotted path in a run -> the argument that sets it. "" stands for the argument that has the name of the next key."""

ARGUMENTS: Arguments = {
    "task": "train",
    "task.params": "",
    "optimizer.schedule": "schedule",
    "optimizer.schedule.every": "schedule_every",
    "network": "",
    "network.weights": "mixing",
    "trainer": "",
    "trainer.params": "",
}
"""The arguments of :func:`gossipsim.train`. Paths that are not listed, such as "strategy", have their own name."""

_KEY_PHRASES: Phrases = {
    r"gossipsim\.(tasks\.DatasetTask|tasks\.FunctionTask|trainers\.SupervisedTrainer): ": "",
    r"gossipsim\.config\.graphs\.convert_weights\S*": "the matrix",
    r'list them in "grid"': "pass gs.sweep(a, b, ...) instead of a list",
    r'"every": ': "schedule_every=",
    r'\b(add|set|write|or) "(\w+)": ': r"\1 \2=",
    r"(?<![\w.])network\.weights\b": "mixing",
    r"(?<![\w.])network\.(?=nodes|topology|links|compression|byzantine)": "",
    r"(?<![\w.])trainer\.params\.(?=engine|device|batch_size|steps|epochs|eval_|tol)": "",
}
"""Classes and keys of the configuration that messages mention, but that the caller has not written."""


def render_for_python(issue: Issue, arguments: Arguments = ARGUMENTS) -> Issue:
    """An issue in the terms of a Python call that has made the configuration from its `arguments`.

    >>> print(render_for_python(Issue.at("trainer.params.batch_size", "expected an integer >= 1 or null, got 0")))
    batch_size: expected an integer >= 1 or None, got 0
    """
    issue = render_in_python(issue)
    message = replace_phrases(issue.message, _KEY_PHRASES)
    if issue.origin is not None and issue.origin.source != DICT_SOURCE:  # an override, or a file that one names
        return replace(issue, message=message)
    path = _name_argument(_to_run_path(issue.path), arguments)
    starts_with_name = path == (message.partition(" ")[0].removesuffix(":"),)
    return replace(issue, path=path, message=message, origin=Origin("") if starts_with_name else None)


def _to_run_path(path: Path) -> Path:
    """The path in a run for a path in the configuration, which lists and sweeps the parts of runs."""
    match path:
        case ("grid" | "zip", str(dotted), *rest):
            return (*parse_path(dotted), *rest[1:])
        case ("grid" | "zip",):
            return ()
        case ("tasks", _, "models" | "optimizers" as kinds, *rest):
            return (str(kinds).removesuffix("s"), *rest[1:])
        case ("tasks", _, *rest):
            return tuple(rest)
    return path


def _name_argument(path: Path, arguments: Arguments) -> Path:
    """The argument that sets a path of a run, followed by the place inside it."""
    for length in range(len(path), 0, -1):
        argument = arguments.get(format_dotted_path(path[:length]))
        if argument is not None:
            path = (*parse_path(argument), *path[length:])
            break
    return tuple(part for part in path if part not in ("params", "class"))
