"""gossipsim has the iterates of other projects' code, or differs from them as the manual says."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.answers.catalog import Answer, read_answers
from tests.answers.runs import measure_difference


def list_cases() -> Iterator[object]:
    """The first answer of each project is fast, and the others are slow."""
    repositories = set()
    for answer in read_answers():
        marks = [pytest.mark.slow] if answer.repository in repositories else []
        repositories.add(answer.repository)
        yield pytest.param(answer, id=answer.name, marks=marks)


@pytest.mark.parametrize("answer", list(list_cases()))
def test_answer_of_other_code_holds(answer: Answer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    difference = measure_difference(answer)
    if answer.differs:
        assert difference == pytest.approx(answer.difference, rel=1e-3), answer.differs  # stored with four digits
    else:
        assert difference <= answer.tolerance
