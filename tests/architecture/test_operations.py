"""Built-in strategies and the examples use only what the reference documents."""

from __future__ import annotations

import ast
from pathlib import Path

from gossipsim.mixing import Inbox, Mix
from gossipsim.nodes import Nodes
from tests.architecture.public_names import list_documented_members

ROOT = Path(__file__).parents[2]
OBJECTS = {"Nodes": "nodes", "Mix": "mix", "Inbox": "inbox"}


def list_used_members(file):
    tree = ast.parse(file.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in OBJECTS.values():
            yield f"{node.value.id}.{node.attr}"
        if isinstance(node, ast.arg) and (name := OBJECTS.get(getattr(node.annotation, "id", None))):
            assert node.arg in (name, "_"), f"{file.name}: call it {name}, so that its members are checked"


def test_strategies_use_only_documented_members():
    documented = {
        f"{OBJECTS[cls.__name__]}.{name}" for cls in (Nodes, Mix, Inbox) for name in list_documented_members(cls)
    }
    files = [*ROOT.glob("gossipsim/strategies/*.py"), *ROOT.glob("examples/papers/*.py")]
    used = {(member, file.name) for file in files for member in list_used_members(file)}
    assert ("mix.by_each", "relay_sgd.py") in used
    assert sorted(use for use in used if use[0] not in documented) == []
