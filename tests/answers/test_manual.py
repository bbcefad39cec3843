"""The manual claims only what the answers show."""

from __future__ import annotations

import re
from dataclasses import replace

from docs.pages.other_code import count_answers, find_checked_parts
from docs.pages.text import ROOT
from tests.answers.catalog import read_answers

ANSWERS = {answer.name: answer for answer in read_answers()}


def test_table_of_settings_cites_answers_of_its_projects_and_every_known_difference() -> None:
    page = (ROOT / "docs" / "other_code.md").read_text()
    _header, *rows = re.findall(r"^\| (\S*) ?\|.*\| (\S+) \|$", page, re.MULTILINE)
    assert len(rows) == page.count("\n| ") - 1
    repository = ""
    cited = set()
    for project, test in rows:
        repository = project or repository
        if test != "reading":
            answer = ANSWERS[test.strip("`")]
            assert answer.repository == repository, test
            cited.add(answer.name)
    assert {name for name, answer in ANSWERS.items() if answer.differs} <= cited


def test_only_equal_answers_count_and_short_names_count_for_their_strategy() -> None:
    answers = [ANSWERS[name] for name in ("disropt_tracking", "tvopt_aug_dgm", "copt_open_loop", "bluefog_ring")]
    answers.append(replace(ANSWERS["flower_fedavg"], differs="Another mean."))
    assert find_checked_parts(answers, "strategy") == {
        "GradientTracking": {"OPT4SMART/disropt", "nicola-bastianello/tvopt"}
    }
    assert re.findall(r"\d+", count_answers(answers)) == ["1", "1", "1", "4", "4"]
