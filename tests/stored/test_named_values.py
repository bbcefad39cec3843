"""What the record of a run sees of values in memory."""

import sys
import types

import pytest

from gossipsim.spec.introspection.values import UNKNOWN, NamedValues

IMPORTS = "import abc, dataclasses, enum, functools, logging, math, os, random, re, sys, types, typing, numpy, torch\n"


@pytest.fixture
def define(tmp_path, monkeypatch):
    """Executes statements in the user's module `own`, and returns what its `f` names."""
    monkeypatch.chdir(tmp_path)
    module = types.ModuleType("own")
    module.__file__ = str(tmp_path / "own.py")
    monkeypatch.setitem(sys.modules, "own", module)
    monkeypatch.setattr("math.erfc", __import__("math").erfc)

    def execute(source):
        exec(compile(IMPORTS + source, module.__file__, "exec"), vars(module))
        return NamedValues([module.f]).values

    return execute


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "edit"),
    [
        ("A = 1\ndef f(): return [A for _ in 'ab']", "A = 2"),
        ("A = 1\ndef f(): return globals()['A']", "A = 2"),
        ("A = 1\ndef f():\n from own import A\n return A", "A = 2"),
        ("A = 1\ndef f():\n import own\n return own.A", "A = 2"),
        ("A = 1\ndef f(): return sys.modules[__name__].A", "A = 2"),
        ("A = 1\n@torch.no_grad()\ndef f(): return A", "A = 2"),
        ("A = 1\nf = functools.partial(lambda x: A, 3)", "A = 2"),
        ("A = 1\nclass f:\n @functools.cached_property\n def a(self): return A", "A = 2"),
        ("A = 1\nclass f(torch.autograd.Function):\n @staticmethod\n def backward(c, g): return A", "A = 2"),
        ("A = 1\nclass L(torch.nn.Module):\n def forward(self): return A\nf = torch.nn.Sequential(L())", "A = 2"),
        ("A = 1\n@functools.singledispatch\ndef f(x): pass\nf.register(int, lambda x: A)", "A = 2"),
        ("A = 1\nclass D(dict):\n def g(self): return A\nf = D()", "A = 2"),
        ("A = 1\n@functools.lru_cache\ndef f(): return A\nf()", "A = 2; f.cache_clear(); f(); A = 1"),
        ("A = 1\ndef f():\n global A\n A = A + 1", "A = 2"),
        ("A = torch.ones(3)\ndef f(): return A.sum()", "A[1] = 0"),
        ("A = [0] * 1000\ndef f(): return A", "A[500] = 1"),
        ("A = {'a': 1, 'b': 2}\ndef f(): return list(A)", "A = {'b': 2, 'a': 1}"),
        ("A = numpy.random.default_rng(0)\ndef f(): return A.random()", "A = numpy.random.default_rng(1)"),
        ("A = {'a': 1}\nget = A.get\ndef f(): return get('a')", "A['a'] = 2"),
        ("class B: a = 1\nclass f(B): pass", "B.a = 2"),
        ("class B(abc.ABC):\n __slots__ = 'a'\nA = B(); A.a = 1\ndef f(): return A.a", "A.a = 2"),
        ("class B(typing.NamedTuple):\n a: int\nA = B(1)\ndef f(): return A.a", "A = B(2)"),
        ("class B(enum.Enum):\n a = 1\n b = 2\nA = B.a\ndef f(): return A", "A = B.b"),
        ("T = typing.TypeVar('T')\nclass f(typing.Protocol[T]): a = re.compile('a')", "f.a = re.compile('b')"),
        ("import pydantic\nclass B(pydantic.BaseModel):\n a: int = 1\nA = B()\ndef f(): return A", "A.a = 2"),
        ("@dataclasses.dataclass\nclass B:\n a: list = dataclasses.field(default_factory=list)\nf = B", "B.c = 2"),
        ("def make(a): return lambda: a\ng = make(1)\ndef f(): return g()", "g = make(2)"),
        ("def f(): return f.a\nf.a = 1", "f.a = 2"),
        ("def f(): return math.erfc(1)", "math.erfc = lambda x: 0"),
        ("def f(): return math.erfc(1)", "math.erfc = math.erf"),
        ("def f(): return getattr(f, 'a', 1)", "f.a = 2"),
        ("def f(): return dict(a=1)", "def f(): return dict(b=1)"),
        ("g = numpy.sin\ndef f(): return g", "g = numpy.tanh"),
        ("g = torch.relu\ndef f(): return g", "g = torch.tanh"),
    ],
)
def test_edit_changes_the_values(define, source, edit):
    before = define(source)
    assert not [name for name, value in before.items() if value.digest == UNKNOWN]
    assert define(source) == before != define(edit)


@pytest.mark.parametrize(
    ("source", "edit"),
    [
        ("def f(): return 1", "\n\ndef f():\n 'A docstring.'\n return (\n1)"),
        ("A = types.SimpleNamespace(a=1, b=1)\ndef f(): return A.a", "A.b = 2"),
        ("A = 0\nB = {'n': 0}\nC = []\ndef f():\n global A\n A += 1\n B['n'] += 1\n C.append(1)", "f()"),
        ("A = logging.getLogger('own')\ndef f(): A.debug('a')", "f()"),
        ("from random import uniform, gauss\ndef f(): return uniform(0, 1) + random.random()", "uniform(0, 1)"),
        ("from scipy.stats import norm\ndef f(): return norm.rvs()", "f()"),
        ("from numpy.random import rand\ndef f(): return rand() + numpy.random.randn()", "f()"),
        ("class f(torch.optim.SGD): pass", "f([torch.ones(1)])"),
        ("class f(torch.optim.SGD):\n def step(self): pass", "f([torch.ones(1)])"),
        ("def f(): return torch.nn.Linear, torch.optim.SGD.step", "torch.optim.SGD([torch.ones(1)])"),
    ],
)
def test_other_changes_keep_the_values(define, source, edit):
    assert define(source) == define(edit)
