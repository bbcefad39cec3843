"""reference/commands.md: the commands with their options."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

from docs.docstrings import escape
from docs.pages.parts import omit_shared_options

USUAL_HELP = (
    "Print JSON.",
    "Experiment directory (exp_0001), or a workflow directory for its last used experiment.",
)
"""Help texts that the introduction of the page replaces."""


def commands() -> str:
    """The commands and their options, from the typer application."""
    import typer

    from gossipsim.cli import app

    group = typer.main.get_command(app)
    lines = [
        "# Commands",
        "",
        "`gossipsim COMMAND --help` also explains its output. `python -m gossipsim` is `gossipsim`, and",
        "`python -m gossipsim.runner --config CONFIG` is `gossipsim run CONFIG`, under torchrun too.",
        "",
        "The exit code is 0 for success, 1 if a run or a gate failed, 2 for bad usage or a bad configuration, and",
        "130 after an interrupt.",
        "",
        "`--json` prints JSON. `DIRECTORY` is an experiment directory (exp\\_0001), or a workflow directory",
        "for its last used experiment.",
        "",
    ]
    sections = {name: list(_command(name, command)) for name, command in group.commands.items()}  # type: ignore[attr-defined]
    for name in sections:
        lines += [f"## {name}", "", *omit_shared_options(name, sections), ""]
    return "\n".join(lines)


def _command(name: str, command: Any) -> Iterator[str]:
    first = inspect.cleandoc(command.help or "").partition("\n")[0]
    what, _, example = first.rpartition(": ")
    if not what:
        what, example = example, f"gossipsim {name}"
    yield f"{escape(what)}."
    yield ""
    yield f"```bash\n{example}\n```"
    yield ""
    for param in command.params:
        if getattr(param, "hidden", False):
            continue
        if param.name == "help":
            continue
        names = [param.name.upper()] if param.param_type_name == "argument" else param.opts
        entry = f"- {', '.join(f'`{name}`' for name in names)}"
        if param.help not in USUAL_HELP:
            entry += f": {escape(param.help or '')}"
        if param.default and not callable(param.default) and str(param.default) != ".":
            entry += f" Default: `{param.default}`."
        yield entry
