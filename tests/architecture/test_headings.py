"""No file is divided by heading comments. Such a heading is a sign of a second job, which needs its own module.

What a heading would explain belongs in the docstring of the module, the class or the function that it describes.
"""

import io
import re
import tokenize
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

HEADING = re.compile(r"\n\n(?: *#(?! ruff:).*\n)+(?=\n)|\n *# ?[-=*#]{3}")
"""Comment lines between two blank lines, which belong to no statement, or a comment that draws a rule."""


def find_headings(source: str) -> list[int]:
    """The line numbers at which headings begin. Lines within strings do not count."""
    lines = [source.count("\n", 0, source.index("#", match.start())) + 1 for match in HEADING.finditer(source)]
    if not lines:  # most files need no tokens, which would take seconds for all of them
        return []
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    comment_lines = {token.start[0] for token in tokens if token.type == tokenize.COMMENT}
    return [line for line in lines if line in comment_lines]


@pytest.mark.parametrize("folder", ["gossipsim", "tests", "docs", "benchmarks", "scripts"])
def test_files_have_no_heading_comments(folder: str) -> None:
    files = sorted((ROOT / folder).rglob("*.py"))
    assert files
    assert [f"{file.relative_to(ROOT)}:{line}" for file in files for line in find_headings(file.read_text())] == []


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("a = 1\n\n\n# Reading\n#\n# Details.\n\n\nb = 2\n", [4]),
        ("class A:\n    a = 1\n\n    # Steps\n\n    b = 2\n\n    # Rounds\n\n    c = 3\n", [4, 8]),
        ("a = 1\n# --- Reading ---\nb = 2\n", [2]),
        ("a = 1\n\n# Why b is 2.\nb = 2\n", []),
        ("a = 1\n\n# ruff: noqa: N802\n\nb = 2\n", []),
        ('a = """\n\n# A title in Markdown\n\n"""\n', []),
    ],
    ids=["module", "class", "rule", "comment", "directive", "string"],
)
def test_headings_are_told_from_comments_and_strings(source: str, lines: list[int]) -> None:
    assert find_headings(source) == lines
