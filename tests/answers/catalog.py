"""Answers: numbers that other projects' code computed on our inputs. The manual's counts come from here.

Each file in `projects/` has the repository, version and license of one project, and its answers by name:

    source       their class, its arguments, and any changes to their code
    input        a name in `inputs.json`
    gossipsim    our settings; the graph is `topology`, `edges`, `directed_edges` or `edges_by_round`
    theirs       their final iterates: one row per node, or a single row for the server or all nodes
    tolerance    the largest difference that counts as equal
    differs      the cause of a known difference; `difference` is then its size

Node i has the samples A[i] and the targets b[i], and takes all of them unless our settings have a `batch_size`. Their
code was then given the batches and the clients that gossipsim draws with the seed 0. There are three kinds of input:

    linear       the predictions are A[i] @ x, with x flattened
    layers       the predictions come from nn.Sequential(*layers), and x is the vector of its parameters;
                 in `theirs`, the statistics of BatchNorm follow it
    matrices     no training: `theirs` has the mixing matrices of the first rounds

An input with `like` lists only how it differs from that input. Never compute `theirs` with gossipsim.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parent


@dataclass(frozen=True)
class Answer:
    name: str
    repository: str
    version: str
    license: str
    source: dict[str, Any]
    input: dict[str, Any]
    gossipsim: dict[str, Any]
    theirs: list[Any]
    tolerance: float
    differs: str = ""
    difference: float = 0.0

    @property
    def subject(self) -> tuple[str, str]:
        """The kind and the name of the part that this answer checks."""
        if self.input["kind"] == "matrices":
            kind = "topology"
        elif len(self.input["A"]) == 1:  # one node exchanges nothing, so it checks no strategy
            kind = "optimizer"
        else:
            kind = "strategy"
        return kind, self.gossipsim[kind]["class"]


def read_answers() -> list[Answer]:
    """All answers, by project and then in the order of its file."""
    inputs = json.loads((FOLDER / "inputs.json").read_text())
    answers = []
    for path in sorted(FOLDER.glob("projects/*.json")):
        project = json.loads(path.read_text())
        for name, fields in project.pop("answers").items():
            given = inputs[fields.pop("input")]
            if "like" in given:
                given = inputs[given["like"]] | given
            answers.append(Answer(name, input=given, **project, **fields))
    return answers
