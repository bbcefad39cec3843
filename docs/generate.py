"""Writes the reference pages, from the pydantic models, the commands and the docstrings: ``python docs/generate.py``.

They are committed, so that they can be read where the repository is browsed; a test says when they are out of date.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from docs.pages.algorithms import algorithms
from docs.pages.commands import commands
from docs.pages.compatibility import compatibility
from docs.pages.configuration import configuration
from docs.pages.experiments import builtin_experiments
from docs.pages.methods import methods
from docs.pages.other_code import other_code, readme
from docs.pages.parts import parts
from docs.pages.text import ROOT
from docs.pages.warnings import warning_names


def pages() -> dict[str, str]:
    """Path relative to docs/ -> Markdown of every generated page."""
    return {
        "methods.md": methods(),
        "algorithms.md": algorithms(),
        "other_code.md": other_code(),
        "reference/configuration.md": configuration(),
        "reference/commands.md": commands(),
        "reference/parts.md": parts(),
        "reference/warnings.md": warning_names(),
        "reference/compatibility.md": compatibility(),
        "security.md": (ROOT / "SECURITY.md").read_text(),
        "../configs/README.md": builtin_experiments(),
        "../README.md": readme(),
    }


if __name__ == "__main__":
    for name, page in pages().items():
        (ROOT / "docs" / name).write_text(page)
