"""configs/README.md: the index of the built-in experiments."""

from __future__ import annotations

import re

from docs.docstrings import escape
from docs.pages.text import format_table


def builtin_experiments() -> str:
    """configs/README.md, with the `description` of each experiment file."""
    from gossipsim.spec.config.shipped import group_builtin_experiments, read_description

    sections = [
        "<!-- This page is written by docs/generate.py, from the `description` of each file. -->",
        "# Built-in experiments",
        "Run an experiment by its name, from any folder:",
        "```bash\ngossipsim run pruning\n```",
        "`gossipsim run` lists the names. `gossipsim plan NAME` estimates the time and memory of an experiment, and\n"
        "`gossipsim reproduce NAME` compares the results with [the paper's claims](../docs/papers.md).\n"
        "[Configuration](../docs/reference/configuration.md) explains the keys of the files.",
        "[`tasks/`](tasks) has the tasks, models and optimizers that experiments include with `task_dirs`.\n"
        "[`results/`](results) has the stored results of the studies: try `gossipsim table builtin:optimizers_mnist`.",
    ]
    for heading, files in group_builtin_experiments().items():
        rows = []
        for file in files:
            description = escape(read_description(file))
            description = re.sub(r"docs/\S+\.md", _link_to_manual, description)
            rows.append([f"[`{file.stem}`]({file.parent.name}/{file.name})", description])
        sections += [f"## {heading}", format_table(["name", "description"], rows)]
    return "\n\n".join(sections) + "\n"


def _link_to_manual(escaped_path: re.Match[str]) -> str:
    path = escaped_path[0].replace("\\", "")
    return f"[`{path}`](../{path})"
