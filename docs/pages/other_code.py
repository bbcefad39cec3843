"""The comparisons with other code, in other_code.md and in the README."""

from __future__ import annotations

import inspect

from docs.docstrings import escape
from docs.pages.text import ROOT, replace_generated_part
from tests.answers.catalog import Answer, read_answers


def find_checked_parts(answers: list[Answer], kind: str) -> dict[str, set[str]]:
    """Name of a part of this kind -> the repositories with an equal answer."""
    from gossipsim import strategies

    repositories: dict[str, set[str]] = {}
    for answer in answers:
        subject_kind, name = answer.subject
        if answer.differs or subject_kind != kind:
            continue
        if kind == "strategy" and inspect.isfunction(getattr(strategies, name)):  # a name from papers, such as DGD
            name = type(getattr(strategies, name)()).__name__
        repositories.setdefault(name, set()).add(answer.repository)
    return repositories


def find_checked_modules(answers: list[Answer]) -> dict[str, set[str]]:
    """Module of optimizers or graphs -> the repositories with an equal answer."""
    from gossipsim import network, optim

    modules: dict[str, set[str]] = {}
    for kind, package in (("optimizer", optim), ("topology", network)):
        for name, repositories in find_checked_parts(answers, kind).items():
            modules.setdefault(getattr(package, name).__module__, set()).update(repositories)
    return modules


def name_projects(repositories: set[str]) -> str:
    return f"**Checked against** {escape(', '.join(sorted(repositories, key=str.lower)))}."


def count_answers(answers: list[Answer]) -> str:
    """A sentence with the counts of the equal answers."""
    equal = [answer for answer in answers if not answer.differs]
    projects = {answer.repository for answer in equal}
    counts = {kind: len(find_checked_parts(answers, kind)) for kind in ("strategy", "optimizer", "topology")}
    return (
        f"{counts['strategy']} algorithms, {counts['optimizer']} optimizers and {counts['topology']} graphs "
        f"match the code of {len(projects)} other projects in {len(equal)} comparisons"
    )


def other_code() -> str:
    """docs/other_code.md, with the counts."""
    return replace_generated_part("other_code.md", f"Up to rounding, {count_answers(read_answers())}.")


def readme() -> str:
    """README.md, with the number of algorithms that match other code."""
    label = "- **The baselines agree with other implementations.** "
    above, rest = (ROOT / "README.md").read_text().split(label)
    _, below = rest.split("\n", 1)
    algorithms = len(find_checked_parts(read_answers(), "strategy"))
    return f"{above}{label}We checked {algorithms} of these algorithms against the code of other projects.\n{below}"
