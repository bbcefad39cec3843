"""`gossipsim reproduce`: what ships, an experiment of one's own, and an algorithm that is broken."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from gossipsim.config import plan
from gossipsim.spec import escape_markdown
from gossipsim.verification.papers import list_papers
from tests.cli.conftest import Workplace

ROOT = Path(__file__).parents[2]

BROKEN = """
from gossipsim.strategies import EXTRA

class Forgetful(EXTRA):
    '''EXTRA without its memory: plain gradient descent with gossip.'''

    def round(self, nodes, mix):
        super().round(nodes, mix)
        nodes.rows("half_disagreement").zero_()
"""


def _processor_seconds() -> float:
    """Of this process and of its children that have ended."""
    return sum(os.times()[:4])


def extra(strategy: str) -> dict[str, Any]:
    """The shipped experiment about EXTRA with another strategy in its place."""
    experiment = json.loads(list_papers()["extra"].read_text())
    experiment["grid"] = {"strategy": [{"class": strategy, "name": "EXTRA"}]}
    claim = experiment["claims"][0]
    del experiment["figures"]
    return experiment | {"workflow": "wf", "claims": [claim | {"where": {"strategy": "EXTRA"}}]}


@pytest.mark.parametrize(
    ("strategy", "verdict"), [("gossipsim.strategies.EXTRA", "PASS"), ("broken.Forgetful", "FAIL")]
)
def test_claim_fails_for_a_broken_algorithm(place: Workplace, strategy: str, verdict: str) -> None:
    place.write("broken.py", BROKEN)
    place.write("paper.json", extra(strategy))
    outcome = place.call("reproduce", "paper.json", "--json")
    (row,) = json.loads(outcome.out)
    assert row["verdict"] == verdict, row
    assert outcome.code == (verdict == "FAIL")
    assert {"paper", "claim", "published", "measured", "verdict"} <= row.keys()


def test_a_known_failure_is_shown_without_an_error_exit(place: Workplace) -> None:
    paper = extra("gossipsim.strategies.LocalThenGossip")
    paper["claims"][0]["known_failure"] = True
    place.write("paper.json", paper)
    outcome = place.call("reproduce", "paper.json", "--json")
    assert (outcome.code, json.loads(outcome.out)[0]["verdict"]) == (0, "FAIL")


def test_graph_claims_need_no_run(place: Workplace) -> None:
    outcome = place.call("reproduce", "exponential", "--output", "papers.md")
    assert outcome.code == 0, outcome.out + outcome.err
    assert "Exponential Graph" in outcome.out
    assert not list(place.folder.rglob("exp_*"))
    page = place.folder / "papers.md"
    page.write_text("# Mine\n\n" + page.read_text())
    place.call("reproduce", "exponential", "--output", "papers.md")
    assert page.read_text().startswith("# Mine\n\n")
    assert page.read_text().count("| PASS |") == 3
    assert "](papers/exponential.svg)" in page.read_text()
    assert "<svg" in (place.folder / "papers" / "exponential.svg").read_text()


def test_a_paper_that_cannot_run_here_does_not_stop_the_others(
    place: Workplace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    outcome = place.call("reproduce", "fdla", "exponential", "--json")
    assert outcome.code == 1
    verdicts = {row["experiment"]: row for row in json.loads(outcome.out)}
    assert verdicts["fdla"]["measured"].startswith("cannot run here: ")
    assert "cvxpy" in verdicts["fdla"]["measured"]
    assert verdicts["exponential"]["verdict"] == "PASS"


def test_reproduce_lists_all_papers(place: Workplace) -> None:
    assert len(place.call("reproduce", "--list").out.splitlines()) == len(list_papers())
    listed = json.loads(place.call("reproduce", "--list", "--json").out)
    assert {each["name"] for each in listed} == set(list_papers())


def test_reproduce_refuses_unknown_papers_and_configs_without_claims(place: Workplace) -> None:
    outcome = place.call("reproduce", "exponentail")
    assert (outcome.code, outcome.out) == (2, "")
    assert "exponential" in outcome.err
    outcome = place.call("reproduce", "quickstart")
    assert outcome.code == 2
    assert "'claims'" in outcome.err


@pytest.mark.parametrize("name", list_papers())
def test_every_claim_names_its_source_and_is_on_the_page(name: str) -> None:
    claims = plan(list_papers()[name]).claims
    assert claims
    assert all(claim.source for claim in claims)
    page = (ROOT / "docs" / "papers.md").read_text()
    assert [claim.statement for claim in claims if f"| {escape_markdown(claim.statement)} |" not in page] == []


@pytest.mark.slow
def test_papers_reproduce_within_three_minutes(place: Workplace) -> None:
    """With the verdicts that the documentation has.

    Three minutes on two cores are 360 s of processor time, the command's and that of the processes it starts. This is
    what counts here, since other tests share the cores; that the command keeps both of them busy is not tested.
    """
    started = _processor_seconds()
    rows = json.loads(place.call("reproduce", "--quick", "--json").out)
    assert _processor_seconds() - started < 2 * 180
    page = (ROOT / "docs" / "papers.md").read_text()
    assert len({row["paper"] for row in rows}) >= 15
    for row in rows:
        (line,) = [line for line in page.splitlines() if f"| {escape_markdown(row['claim'])} |" in line]
        assert line.endswith(f"| {row['verdict']} |"), row
