"""`gossipsim reproduce`: what ships, an experiment of one's own, and an algorithm that is broken."""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from gossipsim.spec.config import plan
from gossipsim.testing.verification.paper_page import HEADINGS, Page
from gossipsim.testing.verification.papers import list_default_papers, list_papers
from tests.cli.conftest import Workplace

ROOT = Path(__file__).parents[2]
PAGE = Page(ROOT / "docs" / "papers.md")

BROKEN = """
from gossipsim.strategies import EXTRA

class Forgetful(EXTRA):
    '''EXTRA without its memory: plain gradient descent with gossip.'''

    def round(self, nodes, mix):
        super().round(nodes, mix)
        nodes.rows("exact_correction").zero_()
"""


def _processor_seconds() -> float:
    """Of this process and of its children that have ended."""
    return sum(os.times()[:4])


def extra(strategy: str) -> dict[str, Any]:
    """The shipped experiment about EXTRA with another strategy in its place."""
    experiment = json.loads(list_papers()["extra"].read_text())
    experiment["grid"] = {"strategy": [{"class": strategy, "name": "EXTRA"}]}
    claim = experiment["claims"][0] | {"seed_dependent": False}
    del experiment["figures"]
    return experiment | {"workflow": "wf", "claims": [claim | {"where": {"strategy": "EXTRA"}}]}


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_known_failure_is_shown_without_an_error_exit(place: Workplace) -> None:
    paper = extra("gossipsim.strategies.LocalThenGossip")
    paper["claims"][0]["known_failure"] = True
    place.write("paper.json", paper)
    outcome = place.call("reproduce", "paper.json", "--json")
    assert (outcome.code, json.loads(outcome.out)[0]["verdict"]) == (0, "FAIL")


@pytest.mark.slow
def test_graph_claims_need_no_run(place: Workplace) -> None:
    outcome = place.call("reproduce", "exponential", "--output", "papers.md")
    assert outcome.code == 0, outcome.out + outcome.err
    assert "Exponential Graph" in outcome.out
    assert not list(place.folder.rglob("exp_*"))
    page = place.folder / "papers.md"
    page.write_text("# Mine\n\n" + page.read_text() + "\nBelow.\n")
    place.call("reproduce", "exponential", "--output", "papers.md")
    assert page.read_text().startswith("# Mine\n\n")
    assert page.read_text().endswith("-->\n\nBelow.\n")
    assert page.read_text().count("| PASS |\n") == 3
    assert "](papers/exponential.svg)" in page.read_text()
    assert "<svg" in (place.folder / "papers" / "exponential.svg").read_text()


@pytest.mark.slow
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


@pytest.mark.slow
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


def sweep(*claims: dict[str, Any]) -> dict[str, Any]:
    """Two cells of one step on a drawn quadratic, with claims about their loss."""
    task = {"task": "gossipsim.tasks.QuadraticTask", "models": ["gossipsim.models.Vector"]}
    source = {"title": "A paper", "year": 2020, "read_in": "table 1"}
    return {
        "name": "sweep",
        "workflow": "wf",
        "tasks": [task | {"optimizers": [{"class": "torch.optim.SGD", "params": {"lr": 0.1}}]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": {"steps": 1, "batch_size": None}},
        "network": {"nodes": 2, "topology": "gossipsim.network.RandomMatching"},
        "grid": {"optimizer.params.lr": [0.1, 0.2]},
        "claims": [{"source": source, "metric": "train_loss", "published": 0} | claim for claim in claims],
    }


SMALL = {"statement": "small steps", "where": {"optimizer.params.lr": 0.1}, "comparison": ">="}
LARGE = {"statement": "large steps", "where": {"optimizer.params.lr": 0.2}, "comparison": ">=", "category": "number"}


@pytest.mark.slow
def test_repeats_change_all_seeds_and_expose_a_lucky_claim(place: Workplace) -> None:
    place.write("paper.json", sweep(SMALL, LARGE))
    (row,) = json.loads(place.call("reproduce", "paper.json", "--select", "small", "--json").out)
    place.write("paper.json", sweep(SMALL | {"published": row["measured"], "comparison": "="}, LARGE))
    outcome = place.call("reproduce", "paper.json", "--select", "small", "--repeats", "1", "--json")
    (row,) = json.loads(outcome.out)
    assert (outcome.code, row["verdict"], row["verdicts"]) == (0, "inconclusive", ["PASS", "FAIL"])
    (spec,) = [json.loads(file.read_text())["spec"] for file in place.folder.glob("wf/exp_0003/**/run.json")]
    seeds = spec["seed"], spec["task"]["params"]["seed"], spec["network"]["topology"]["params"]["seed"]
    assert seeds == (1000, 1000, 1000)


@pytest.mark.slow
def test_page_keeps_earlier_findings_until_their_claim_changes(place: Workplace) -> None:
    def write_page(select: str, *claims: dict[str, Any]) -> list[str]:
        place.write("paper.json", sweep(*claims))
        assert place.call("reproduce", "paper.json", "--select", select, "-o", "page.md").code == 0
        lines = re.sub("<sup>.*</sup>", "", (place.folder / "page.md").read_text()).splitlines()
        rows = [line.split(" | ") for line in lines if " steps |" in line]
        return [f"{row[1]}: {row[-1].removesuffix(' |')}" for row in rows]

    assert write_page("small", SMALL, LARGE) == ["large steps: not run", "small steps: PASS"]
    assert write_page("large", SMALL | {"note": "New."}, LARGE) == ["large steps: PASS", "small steps: PASS"]
    assert write_page("large", SMALL | {"published": -1}, LARGE) == ["large steps: PASS", "small steps: not run"]


@pytest.mark.slow
def test_reproduce_refuses_an_empty_selection_and_damaged_findings(place: Workplace) -> None:
    outcome = place.call("reproduce", "exponential", "--select", "nothing")
    assert (outcome.code, "no claim contains 'nothing'" in outcome.err) == (2, True)
    (place.folder / "page").mkdir()
    (place.folder / "page" / "findings.json").write_text("{")
    outcome = place.call("reproduce", "exponential", "-o", "page.md")
    assert (outcome.code, "findings.json" in outcome.err) == (2, True)


@pytest.mark.slow
def test_long_papers_run_only_by_name() -> None:
    long_papers = {"clipped_gossip_dumbbell", "clipped_gossip_mnist", "opacus_mnist"}
    assert set(list_papers()) - set(list_default_papers(quick=False)) == long_papers


@pytest.mark.slow
@pytest.mark.parametrize("name", list_papers())
def test_every_claim_is_classified_and_on_the_page(name: str) -> None:
    claims, rows = plan(list_papers()[name]).claims, PAGE.entries[name].rows
    assert claims
    assert all(claim.source and "category" in claim.model_fields_set for claim in claims)
    assert [row.claim for row in rows] == claims
    assert [claim.seed_dependent for claim in claims] == [len(set(row.verdicts)) > 1 for row in rows]
    assert all(len(row.verdicts) >= 4 for row in rows if not (row.claim.slow or row.claim.long))


def test_page_and_readme_agree_with_the_stored_findings() -> None:
    assert set(PAGE.entries) == set(list_papers())
    assert PAGE.render() in PAGE.file.read_text("utf-8")
    counts = Counter(row.claim.category for entry in PAGE.entries.values() for row in entry.rows if row.verdicts)
    readme = " ".join((ROOT / "README.md").read_text("utf-8").split())
    assert [key for key, name in HEADINGS.items() if f"{counts[key]} {name.lower()}" not in readme] == []


def check_verdicts(rows: list[dict[str, Any]]) -> None:
    """They are those that the documentation has."""
    for row in rows:
        (stored,) = [each for each in PAGE.entries[row["experiment"]].rows if each.claim.statement == row["claim"]]
        assert stored.finding is not None
        assert (row["verdict"], row["verdicts"][0]) == (stored.finding.verdict, stored.verdicts[0]), row


@pytest.mark.release
def test_three_papers_have_their_documented_verdicts(place: Workplace) -> None:
    names = {"ceca", "dpsgd", "matcha"}
    assert names < set(list_default_papers(quick=True))
    rows = json.loads(place.call("reproduce", *sorted(names), "--quick", "--json").out)
    assert {row["experiment"] for row in rows} == names
    check_verdicts(rows)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:variant=.away. does not converge linearly")  # a setting of FrankWolfe.jl
def test_papers_reproduce_within_three_minutes(place: Workplace) -> None:
    """Three minutes on two cores are 360 s of processor time, the command's and that of the processes it starts.

    This is what counts here, since other tests share the cores; that the command keeps both of them busy is not tested.
    """
    started = _processor_seconds()
    rows = json.loads(place.call("reproduce", "--quick", "--json").out)
    assert _processor_seconds() - started < 2 * 180
    assert len({row["paper"] for row in rows}) >= 15
    check_verdicts(rows)
