"""Shows the outcome of the claims of papers: the cells of a row, a table for the terminal, and JSON."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from rich.markup import escape
from rich.table import Table

from gossipsim.spec.config import Claim
from gossipsim.testing.verification.claims import FAIL, MAX_GROWTH, PASS, Estimate, Finding
from gossipsim.testing.verification.papers import Reproduction

_STYLES = {PASS: "green", FAIL: "red"}


def build_comparison_table(reproductions: Sequence[Reproduction]) -> Table:
    """A table for the terminal, with a row per claim and the paths of the figures below."""
    figures = "\n".join(escape(f"figure: {file}") for reproduction in reproductions for file in reproduction.figures)
    columns = ("paper", "claim", "category", "published", "measured", "verdict")
    table = Table(*columns, caption=figures or None, caption_justify="left")
    for reproduction in reproductions:
        previous = ""
        for finding in reproduction.findings:
            claim, paper, style = finding.claim, format_paper(finding.claim), _STYLES.get(finding.verdict, "yellow")
            cells = ("" if paper == previous else paper, claim.statement, claim.category, format_published(claim))
            passes = f" ({format_passes(finding)} pass)" if len(finding.verdicts) > 1 else ""
            verdict = f"[{style}]{finding.verdict}[/{style}]{passes}"
            table.add_row(*map(escape, (*cells, format_measured(finding))), verdict)
            previous = paper
        table.add_section()
    return table


def reproductions_to_json(reproductions: Sequence[Reproduction]) -> list[dict[str, Any]]:
    """One JSON object per claim. `interval` is the 95% confidence interval of `measured`."""
    return [_finding_to_json(paper.name, finding) for paper in reproductions for finding in paper.findings]


def _finding_to_json(name: str, finding: Finding) -> dict[str, Any]:
    claim, estimate = finding.claim, finding.measured[0] if len(finding.measured) == 1 else None
    is_plain_number = claim.published is not None and claim.comparison == "=" and claim.kind != "bound"
    return {
        "paper": format_paper(claim),
        "claim": claim.statement,
        "category": claim.category,
        "published": claim.published if is_plain_number else format_published(claim),
        "measured": estimate.value if estimate and math.isfinite(estimate.value) else format_measured(finding),
        "verdict": finding.verdict,
        "verdicts": list(finding.verdicts),
        "interval": None if estimate is None or estimate.low == estimate.high else [estimate.low, estimate.high],
        "experiment": name,
        "note": claim.note,
    }


def format_paper(claim: Claim) -> str:
    assert claim.source is not None
    return f"{claim.source.title} ({claim.source.year})"


def format_published(claim: Claim) -> str:
    if claim.published is None:
        return " < ".join("/".join(str(value).rpartition(".")[2] for value in cell.values()) for cell in claim.cells)
    if claim.kind == "bound":
        return f"O({str(claim.over).rpartition('.')[2]}^{claim.published:g}): growth ≤ {MAX_GROWTH:g}"
    sign = {"=": "", "<=": "≤ ", ">=": "≥ "}[claim.comparison]
    tolerance = f" to within {claim.tolerance:.2g}" if claim.tolerance else ""
    return f"{sign}{claim.published:.{max(6, _count_digits(claim))}g}{tolerance}"


def format_measured(finding: Finding) -> str:
    digits = max(4, _count_digits(finding.claim))
    return finding.reason or " < ".join(_format_estimate(estimate, digits) for estimate in finding.measured)


def format_passes(finding: Finding) -> str:
    """The number of sets of seeds with which the claim passes: "3 of 4"."""
    return f"{finding.verdicts.count(PASS)} of {len(finding.verdicts)}" if finding.verdicts else ""


def _count_digits(claim: Claim) -> int:
    """The significant digits of the published number that its tolerance resolves."""
    if not claim.published or not claim.tolerance:
        return 0
    return min(17, math.ceil(math.log10(abs(claim.published)) - math.log10(claim.tolerance)))


def _format_estimate(estimate: Estimate, digits: int) -> str:
    """A number, with its 95% confidence interval if there is one."""
    is_count = all(float(number).is_integer() and abs(number) < 1e6 for number in estimate)
    value, low, high = (f"{number:.{max(digits, 6) if is_count else digits}g}" for number in estimate)
    return value if estimate.high - estimate.low <= 2e-9 * abs(estimate.value) else f"{value} [{low}, {high}]"
