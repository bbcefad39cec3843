"""The page of `gossipsim reproduce --output`: one table per category of claims, then a section per experiment.

The findings are stored in a folder with the page's name, along with the figures. A call replaces those that it has
measured and keeps the others, so long experiments need not run again.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from pydantic import TypeAdapter

from gossipsim.experiments.execution.environment import describe_machine
from gossipsim.results.files import write_bytes
from gossipsim.spec.config import Claim, ConfigError
from gossipsim.testing.verification.claims import (
    FAIL,
    INCONCLUSIVE,
    PASS,
    UNCERTAIN,
    Estimate,
    Finding,
    Verdict,
    combine_findings,
)
from gossipsim.testing.verification.findings import format_measured, format_paper, format_passes, format_published
from gossipsim.testing.verification.papers import Reproduction, draw_figures
from gossipsim.utils.text import escape_markdown

START_MARKER = "<!-- What follows is written by `gossipsim reproduce --output`. -->"
END_MARKER = "<!-- End of what `gossipsim reproduce --output` writes. -->"
"""The text above the first marker and below the second is kept."""

HEADINGS = {"number": "Published numbers", "theory": "Theoretical results", "qualitative": "Qualitative checks"}

NOT_RUN = "not run"


@dataclass(frozen=True)
class Row:
    """A claim, the fields of its :class:`Finding` and the machine that measured it. No `verdicts`: not run."""

    claim: Claim
    verdicts: tuple[Verdict, ...] = ()
    measured: tuple[Estimate, ...] = ()
    reason: str = ""
    machine: str = ""

    @property
    def finding(self) -> Finding | None:
        findings = [Finding(self.claim, verdict, self.measured, self.reason) for verdict in self.verdicts]
        return combine_findings(findings) if findings else None


@dataclass(frozen=True)
class Entry:
    """The rows of an experiment, and the names of its figures."""

    rows: list[Row]
    figures: list[str] = field(default_factory=list)

    @property
    def notes(self) -> list[str]:
        return list(dict.fromkeys(row.claim.note for row in self.rows if row.claim.note))


_STORE = TypeAdapter(dict[str, Entry])


class Page:
    """A Markdown page with its stored findings.

    Raises:
        ConfigError: The file of stored findings is damaged.
    """

    def __init__(self, file: Path) -> None:
        self.file, self._store = file, file.parent / file.stem / "findings.json"
        self.entries: dict[str, Entry] = {}
        if self._store.is_file():
            try:
                self.entries = _STORE.validate_python(json.loads(self._store.read_bytes()))
            except ValueError:
                raise ConfigError([f"{self._store}: cannot read the stored findings; restore or remove it"]) from None

    def update(self, reproduction: Reproduction) -> None:
        """Stores the findings of an experiment and writes the page."""
        machine = describe_machine()
        hardware = f"{machine['processor']}, torch {machine['packages']['torch']}"
        stored = self.entries.get(reproduction.name, Entry([]))
        measured = [
            Row(finding.claim, finding.verdicts or (finding.verdict,), finding.measured, finding.reason, hardware)
            for finding in reproduction.findings
        ]
        is_complete = len(reproduction.findings) == len(reproduction.claims)
        self.entries[reproduction.name] = Entry(
            [_find_row(claim, [*measured, *stored.rows]) for claim in reproduction.claims],
            draw_figures(reproduction, self._store.parent) if is_complete else stored.figures,
        )
        self.entries = dict(sorted(self.entries.items()))
        document = _STORE.dump_python(self.entries, exclude_defaults=True)
        write_bytes(self._store, (json.dumps(document, indent=1, ensure_ascii=False) + "\n").encode())
        text = self.file.read_text("utf-8") if self.file.is_file() else ""
        above, below = text.partition(START_MARKER)[0], text.partition(END_MARKER)[2] or "\n"
        write_bytes(self.file, f"{above}{START_MARKER}\n\n{self.render()}\n{END_MARKER}{below}".encode())

    def render(self) -> str:
        """The text between the markers."""
        rows = [row for entry in self.entries.values() for row in entry.rows]
        by_category = {key: [row for row in rows if row.claim.category == key] for key in HEADINGS}
        by_category = {key: members for key, members in by_category.items() if members}
        lines = _format_header("claims", "measured", "sources", PASS, UNCERTAIN, INCONCLUSIVE, FAIL, NOT_RUN)
        lines += [_format_counts(HEADINGS[key], members) for key, members in by_category.items()]
        for key in by_category:
            lines += ["", f"## {HEADINGS[key]}", "", *self._iter_table_lines(key)]
        machines = "; ".join(sorted({row.machine for row in rows} - {""}))
        lines += ["", "## Sources and notes", "", f"Measured on {machines}.", ""]
        for name, entry in self.entries.items():
            lines += [f"{paragraph}\n" for paragraph in self._iter_section(name, entry)]
        return "\n".join(lines)

    def _iter_table_lines(self, category: str) -> Iterator[str]:
        yield from _format_header("experiment", "claim", "published", "measured", "verdict")
        for name, entry in self.entries.items():
            link = f"[`{name}`](#{name})"
            for row in (row for row in entry.rows if row.claim.category == category):
                claim = row.claim
                statement = escape_markdown(claim.statement)
                if claim.note:
                    statement += f"<sup>[{entry.notes.index(claim.note) + 1}](#{name})</sup>"
                cells = map(escape_markdown, (format_published(claim), *_format_outcome(row.finding)))
                yield f"| {link} | {statement} | {' | '.join(cells)} |"
                link = ""

    def _iter_section(self, name: str, entry: Entry) -> Iterator[str]:
        """The paragraphs on one experiment: its sources, notes and figures."""
        yield f"### `{name}`"
        yield from dict.fromkeys(_describe_source(row.claim) for row in entry.rows)
        if repetitions := sorted({len(row.verdicts) for row in entry.rows} - {0}):
            yield f"Repetitions: {' or '.join(map(str, repetitions))}"
        if entry.notes:
            yield "\n".join(f"{number}. {note}" for number, note in enumerate(entry.notes, start=1))
        yield from (f"![{name}: measured and published]({self.file.stem}/{file})" for file in entry.figures)


def _find_row(claim: Claim, candidates: Sequence[Row]) -> Row:
    """The claim with the first finding that has measured it. A finding is dropped if its claim was changed."""
    remarks = {"source", "category", "note", "known_failure", "seed_dependent", "slow", "long"}
    for row in candidates:
        if row.claim.model_dump(exclude=remarks) == claim.model_dump(exclude=remarks):
            return replace(row, claim=claim)
    return Row(claim)


def _format_header(*columns: str) -> list[str]:
    return [f"| {' | '.join(columns)} |", f"|{' --- |' * len(columns)}"]


def _format_counts(heading: str, rows: Sequence[Row]) -> str:
    findings = [row.finding for row in rows if row.finding is not None]
    verdicts = Counter(finding.verdict for finding in findings)
    counts = [len(findings), len({format_paper(finding.claim) for finding in findings})]
    counts += [*(verdicts[verdict] for verdict in (PASS, UNCERTAIN, INCONCLUSIVE, FAIL)), len(rows) - len(findings)]
    return f"| [{heading}](#{heading.lower().replace(' ', '-')}) | {' | '.join(map(str, counts))} |"


def _format_outcome(finding: Finding | None) -> tuple[str, str]:
    """The measured value and the verdict, with the passes if the repetitions disagree."""
    if finding is None:
        return "", NOT_RUN
    passes = f" ({format_passes(finding)} pass)" if len(set(finding.verdicts)) > 1 else ""
    return format_measured(finding), finding.verdict + passes


def _describe_source(claim: Claim) -> str:
    assert claim.source is not None
    paper = escape_markdown(format_paper(claim))
    if claim.source.arxiv:
        paper = f"[{paper}](https://arxiv.org/abs/{claim.source.arxiv})"
    return f"{paper}: {claim.source.read_in}"
