"""Leaves the values that cannot be saved out of a state, and fills these gaps from the state of a new run."""

from __future__ import annotations

from collections import OrderedDict

from gossipsim.utils.trees import Tree, is_tree

_GAP = "<omitted from the checkpoint>"


def omit_unsaveable(state: object, name: str, omitted: set[str]) -> Tree:
    """A tree with a gap for each value that is not one. Adds their dotted names to `omitted`, without indices.

    >>> omitted = set()
    >>> fill_gaps(omit_unsaveable({"count": 3, "rule": max, "log": [min]}, "Own", omitted), {"count": 0, "rule": min})
    {'count': 3, 'rule': <built-in function min>}
    >>> sorted(omitted)
    ['Own.log', 'Own.rule']
    """
    if is_tree(state):
        return state
    if isinstance(state, list | tuple) and type(state) in (list, tuple):
        return type(state)(omit_unsaveable(item, name, omitted) for item in state)
    if isinstance(state, dict) and type(state) in (dict, OrderedDict) and is_tree(dict.fromkeys(state)):
        entries = {}
        for key, value in state.items():
            entry_name = f"{name}.{key}".lstrip(".") if isinstance(key, str) else name
            entries[key] = omit_unsaveable(value, entry_name, omitted)
        return entries
    omitted.add(name)
    return _GAP


def has_gaps(tree: Tree) -> bool:
    if isinstance(tree, dict):
        return any(map(has_gaps, tree.values()))
    if isinstance(tree, list | tuple):
        return any(map(has_gaps, tree))
    return isinstance(tree, str) and tree == _GAP


def fill_gaps(tree: Tree, new: Tree) -> Tree:
    """The tree with the values of `new` in its gaps. If `new` has none, the nearest entry of a dict is dropped."""
    if not has_gaps(tree):
        return tree
    if isinstance(tree, dict):
        new_entries = new if isinstance(new, dict) else {}
        entries = {key: fill_gaps(value, new_entries.get(key, _GAP)) for key, value in tree.items()}
        return {key: value for key, value in entries.items() if value is not _GAP}
    if isinstance(tree, list | tuple) and isinstance(new, list | tuple) and len(tree) == len(new):
        return type(tree)(map(fill_gaps, tree, new))
    return new
