"""The rule that an automatic radius suggests can be pasted where the user has written the constraint."""

import json

import pytest
from torch import nn

from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import KSparsePolytope
from gossipsim.utils.spelling import COMMAND, PYTHON, use_spelling


def read_remedy(spelling):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    with use_spelling(spelling), pytest.raises(ValueError, match="exempt such parameters") as caught:
        StochasticFrankWolfe.for_model(model, constraint=KSparsePolytope("auto*5", k=2))
    return str(caught.value).partition("exempt such parameters: ")[2]


def test_file_gets_json_with_its_own_set():
    default = {"class": "KSparsePolytope", "params": {"radius": "auto*5", "k": 2}}
    rule = {"class": "ByName", "params": {"sets": {"1.bias": {"class": "Unconstrained"}}, "default": default}}
    assert json.loads(f"{{{read_remedy(COMMAND)}}}") == {"constraint": rule}


def test_python_gets_code():
    assert read_remedy(PYTHON).startswith("constraint=ByName(dict.fromkeys(['1.bias'], Unconstrained()), default=KSp")
