"""The fenced blocks of a Markdown page."""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]

_FENCE = re.compile(
    r'^(?P<indent> *)```(?P<language>\w+)(?: title="(?P<title>[^"]+)")?(?: \w+="[^"]*")*\n'
    r"(?P<text>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)
_SNIPPET = "--8<--"
MODULES = {"torchrun": "torch.distributed.run", "gossipsim": "gossipsim"}


@dataclass(frozen=True)
class Block:
    """A block of `language` at a line of a page; a title is the name of the file that it shows."""

    page: Path
    line: int
    language: str
    title: str | None
    text: str

    def __str__(self) -> str:
        return f"{name_page(self.page)}:{self.line}"


def name_page(page: Path) -> str:
    """The path of a page below docs/, such as "gallery/index.md"."""
    return page.relative_to(ROOT).as_posix().removeprefix("docs/")


def blocks(page: Path, text: str | None = None) -> list[Block]:
    """In order, including those in tabs; `text` replaces that of the file.

    Blocks that include a file of the repository are left out, because that file has its own test.
    """
    content = page.read_text() if text is None else text
    return [
        Block(
            page,
            content.count("\n", 0, match.start()) + 1,
            match["language"],
            match["title"],
            textwrap.dedent(match["text"]),
        )
        for match in _FENCE.finditer(content)
        if _SNIPPET not in match["text"]
    ]
