"""Deprecated paths resolve to the current objects, with a warning, and do not change the keys of stored runs."""

import copy
import dataclasses
import importlib
import pkgutil
import sys
from pathlib import Path

import pytest

from gossipsim.builder import Parts
from gossipsim.config import ConfigError, plan
from gossipsim.introspection.identity import identify_object
from gossipsim.strategies import Claims, claims_of, rounds_within, stability_limit
from gossipsim.utils import aliases, streams
from gossipsim.utils.aliases import ALIASES, find_current_module, find_stored_path
from tests.helpers import config

ROOT = Path(__file__).parents[2]
MODULES = [path for path in ALIASES if ":" not in path]
NAMES = [path for path in ALIASES if ":" in path and "." not in path.partition(":")[2]]


@pytest.mark.sampled(15)
@pytest.mark.parametrize("path", MODULES)
def test_deprecated_module_forwards_its_names(path):
    sys.modules.pop(f"gossipsim.{path}", None)
    with pytest.deprecated_call() as caught:  # its package warns too, unless another test has imported it
        deprecated = importlib.import_module(f"gossipsim.{path}")
    assert f"gossipsim.{path} is deprecated; use gossipsim.{ALIASES[path]}" in {str(w.message) for w in caught}
    current = importlib.import_module(f"gossipsim.{ALIASES[path]}")
    for name in deprecated.__all__:
        assert f"{path}:{name}" in ALIASES or getattr(deprecated, name) is vars(current)[name]


@pytest.mark.sampled(31)
@pytest.mark.parametrize("path", NAMES)
def test_deprecated_name_is_the_current_object(path):
    with pytest.deprecated_call() as caught:  # its module warns too, unless another test has imported it
        assert pkgutil.resolve_name(f"gossipsim.{path}") is pkgutil.resolve_name(f"gossipsim.{ALIASES[path]}")
    assert f"gossipsim.{path} is deprecated; use gossipsim.{ALIASES[path]}".replace(":", ".") in {
        str(warning.message) for warning in caught
    }


def test_star_import_has_the_deprecated_names():
    namespace = {}
    with pytest.deprecated_call():
        exec("from gossipsim.results import *\nfrom gossipsim.gates import *", namespace)
    assert {"state_of", "get_run_state", "judge", "evaluate_gates"} <= namespace.keys()


def test_warning_points_at_the_import():
    sys.modules.pop("gossipsim.options", None)
    with pytest.deprecated_call() as caught:
        from gossipsim.options import Options  # noqa: F401
    assert caught[0].filename == __file__


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("path", ["gossipsim.missing", "gossipsim.gates.missing", "gossipsim.launch.run"])
def test_unknown_module_is_not_found(path):
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(path)


def test_claims_accept_deprecated_fields():
    class Strategy:
        claims = {"everyone": False}  # noqa: RUF012

    with pytest.deprecated_call(match="use (.*\\.)?(incompressible|full_participation)"):
        claims, of_dict = Claims(whole=True), claims_of(Strategy())
        assert (claims.whole, dataclasses.replace(claims, whole=False)) == (True, Claims())
    assert (claims, of_dict) == (Claims(incompressible=True), Claims(full_participation=False))
    assert copy.deepcopy(claims) == claims


def test_method_that_became_a_function_forwards():
    parts = Parts(plan(config()).runs[0])
    with pytest.deprecated_call(), pytest.raises(ConfigError, match=r"model.*: wrong"), parts.blame("model"):
        raise ValueError("wrong")


@pytest.mark.parametrize(
    ("value", "digest"),
    [
        (Claims(sends=2, incompressible=True), "d35361454b15"),
        (streams.generator, "6b7bdd590181"),
        (streams, "db575a9516e8"),
    ],
    ids=["renamed field", "moved function", "moved module"],
)
def test_digest_is_that_of_the_release(value, digest):
    """The digests are those that commit 212389e computes."""
    assert identify_object(value).digest[:12] == digest


@pytest.mark.parametrize(
    ("module", "in_release"),
    [
        ("builder.build", "planning.build"),
        ("execution.local", "execution.local"),
        ("own_loop.member", "own_loop.member"),
        ("world.failure", "world.failure"),
        ("world.gpus", "world.gpus"),
    ],
)
def test_module_that_takes_in_another_keeps_its_path_in_keys(module, in_release):
    assert find_stored_path(f"gossipsim.{module}", "name") == f"gossipsim.{in_release}.name"


def test_no_two_rows_compete_for_a_stored_path():
    """If two old paths lead to one current path, the one that keys do not have belongs in `_MERGED`."""
    targets = [current for deprecated, current in ALIASES.items() if deprecated not in aliases._MERGED]
    assert [current for current in targets if targets.count(current) > 1] == []


@pytest.mark.parametrize("order", [list, reversed])
def test_every_module_keeps_its_stored_path(monkeypatch, order):
    """A line of stored_paths.txt goes if its module is deleted or merged. A module that moves needs an alias."""
    monkeypatch.setattr(aliases, "ALIASES", dict(order(ALIASES.items())))
    for stored in Path(__file__).with_name("stored_paths.txt").read_text().split():
        module = find_current_module(stored)
        path = ROOT.joinpath(*module.split("."))
        assert path.with_suffix(".py").exists() or (path / "__init__.py").exists(), f"{module} is gone"
        assert find_stored_path(module) == stored


@pytest.mark.parametrize("function", [rounds_within, stability_limit])
def test_function_of_a_split_module_keeps_its_path_in_keys(function):
    name = function.__name__
    assert find_stored_path(function.__module__, name) == f"gossipsim.strategies.strategy.{name}"
