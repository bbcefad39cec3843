"""What all generated pages need: docstrings as Markdown, tables, and the marks around a generated part."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from docs.docstrings import escape

ROOT = Path(__file__).parents[2]

Schema = dict[str, Any]


def markdown(text: str) -> str:
    """A docstring as Markdown: indented formulas are code already, roles become code, "Source:" stands out."""
    from gossipsim.spec.config.params_schema import strip_markup

    text = re.sub(r":\w+:`~?(?:[\w.]+\.)?(\w+)`", r"`\1`", text)
    text = re.split(
        r"^(?:Args|Raises|Returns|Attributes|Notes|Example|Examples):$", strip_markup(text), flags=re.MULTILINE
    )[0]
    text = re.sub(r"\n>>> .*", "", text, flags=re.DOTALL)
    text = re.sub(r"^(Sources?): ", r"**\1.** ", text, flags=re.MULTILINE)
    lines = []
    for line in text.strip().splitlines():
        formula = line.startswith("    ") or line.lstrip().startswith("|")
        lines.append(line if formula else escape(line))
    return "\n".join(lines)


PART_BEGINS = "<!-- This part is written by docs/generate.py. -->"
PART_ENDS = "<!-- End of the generated part. -->"


def replace_generated_part(page: str, text: str) -> str:
    """A page that is written by hand, with this text between its two marks."""
    above, rest = (ROOT / "docs" / page).read_text().split(PART_BEGINS)
    _, below = rest.split(PART_ENDS)
    return f"{above}{PART_BEGINS}\n\n{text}\n\n{PART_ENDS}{below}"


def format_table(header: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))
