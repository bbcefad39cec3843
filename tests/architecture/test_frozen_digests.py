"""The keys of stored runs contain digests of the user's objects and code, so these never change.

The expected values are those that commit b88d5de computes.
"""

import math
import sys
import weakref
from collections import OrderedDict
from functools import partial
from types import MethodType, SimpleNamespace

import numpy as np
import pytest
import torch

from gossipsim.introspection.identity import identify_object
from gossipsim.introspection.own_code import OwnCode

SCRIPT = '''
OFFSET = 2

def build_loss(scale, *, power=2):
    """The docstring does not count."""
    return lambda x, shift=1: sum(scale * (entry + shift + OFFSET) ** power for entry in x)

class Model:
    width = property(lambda self: 3)

    @staticmethod
    def create():
        return Model()
'''

REFERRED = frozenset({1, 2})


@pytest.mark.parametrize(
    ("value", "digest"),
    [
        pytest.param({"b": [1, 2.0, None], "a": ("x", b"y", {True})}, "4fc979be006f", id="containers"),
        pytest.param(OrderedDict(b=1, a=SimpleNamespace(c=2)), "5e806cc883af", id="instance"),
        pytest.param([np.arange(3, dtype="<i8"), torch.ones(2, 2)], "979bfddcc701", id="arrays"),
        pytest.param(
            [partial(math.isclose, 1, rel_tol=0.5), MethodType(math.pow, 2)], "0fb14a426f53", id="partial and method"
        ),
        pytest.param(
            [staticmethod(abs), property(abs, pow), weakref.ref(REFERRED)], "5ef40fce04c8", id="other wrappers"
        ),
    ],
)
def test_digest_of_an_object_is_frozen(value, digest):
    assert identify_object(value).digest[:12] == digest


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="bytecode depends on the version of Python")
def test_digest_of_a_script_is_frozen():
    names = {"__name__": "__main__"}
    exec(compile(SCRIPT, "script.py", "exec", dont_inherit=True), names)
    assert identify_object([names["build_loss"](0.5), names["Model"]]).digest[:12] == "b7cfcd1e71d7"


def test_digest_of_an_own_module_is_frozen(tmp_path, monkeypatch):
    (tmp_path / "frozen_script.py").write_text(SCRIPT)
    monkeypatch.syspath_prepend(tmp_path)
    assert OwnCode(["frozen_script.build_loss"], [str(tmp_path)]).digests["frozen_script"][:12] == "59da94aaf2f3"
