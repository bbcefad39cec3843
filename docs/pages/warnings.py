"""reference/warnings.md: the names of all warnings."""

from __future__ import annotations

import re

SEE_MESSAGE = re.compile(
    r"Follow its text\.|(Start them|Change the order of calls) as the message says\."
    r"|(Remove the cause|Check the function) that the message names\."
)
"""Remedies that only refer to the message."""


def warning_names() -> str:
    """A section per warning."""
    from gossipsim.utils.warning_names import WARNINGS

    sections = [
        "# Warnings",
        "A warning's message gives the details, and ends with its name in brackets. "
        "[`ignore_warnings`](../debugging.md#silence-a-known-warning) takes these names.",
    ]
    for name, (meaning, remedy) in sorted(WARNINGS.items()):
        sections += [f"## {name}", meaning if SEE_MESSAGE.fullmatch(remedy) else f"{meaning} {remedy}"]
    return "\n\n".join(sections) + "\n"
