"""Leaves the values that cannot be saved out of a state, and fills these gaps from the state of a new run."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Mapping
from pathlib import Path

from gossipsim.spec.introspection.identity import identify_object
from gossipsim.spec.objects.handles import is_log
from gossipsim.utils.trees import Tree, is_tree

_GAP = "<omitted from the checkpoint>"
_PATH = "<path in the checkpoint>"
"""The start of a text that stands for a path."""


class Omissions:
    """The values that have been left out of some states, by their dotted names without indices. Logs do not count.

    >>> omissions = Omissions()
    >>> state = omissions.omit({"count": 3, "rule": max, "log": [min]}, "Own")
    >>> fill_gaps(state, {"count": 0, "rule": min})
    {'count': 3, 'rule': <built-in function min>}
    >>> omissions.list_changed({})
    ['Own.log', 'Own.rule']
    """

    def __init__(self) -> None:
        self._values: dict[str, list[object]] = defaultdict(list)

    def omit(self, state: object, name: str) -> Tree:
        """A tree with a gap for each value that is not one."""
        if is_tree(state):
            return state
        if isinstance(state, list | tuple) and type(state) in (list, tuple):
            return type(state)(self.omit(item, name) for item in state)
        if isinstance(state, dict) and type(state) in (dict, OrderedDict) and is_tree(dict.fromkeys(state)):
            entries = {}
            for key, value in state.items():
                entry_name = f"{name}.{key}".lstrip(".") if isinstance(key, str) else name
                entries[key] = self.omit(value, entry_name)
            return entries
        if isinstance(state, Path):
            return f"{_PATH}{state}"
        if not is_log(state):
            self._values[name].append(state)
        return _GAP

    def compute_digests(self) -> dict[str, str]:
        """The digests of the values by name, except those whose state is hidden, as that of a generator is."""
        identities = {name: identify_object(values) for name, values in self._values.items()}
        return {name: identity.digest for name, identity in identities.items() if not identity.unknown}

    def list_changed(self, initial: Mapping[str, str]) -> list[str]:
        """The names whose values a new run would lack, since they do not have their `initial` digests."""
        digests = self.compute_digests() if initial else {}
        return sorted(name for name in self._values if name not in digests or digests[name] != initial.get(name))


def is_stored_path(tree: Tree) -> bool:
    return isinstance(tree, str) and tree.startswith(_PATH)


def has_gaps(tree: Tree) -> bool:
    """Whether a tree needs :func:`fill_gaps`."""
    if isinstance(tree, dict):
        return any(map(has_gaps, tree.values()))
    if isinstance(tree, list | tuple):
        return any(map(has_gaps, tree))
    return is_stored_path(tree) or (isinstance(tree, str) and tree == _GAP)


def fill_gaps(tree: Tree, new: Tree) -> Tree:
    """The tree with the values of `new` in its gaps. If `new` has none, the nearest entry of a dict is dropped."""
    if not has_gaps(tree):
        return tree
    if is_stored_path(tree):
        return Path(tree.removeprefix(_PATH))
    if isinstance(tree, dict):
        new_entries = new if isinstance(new, dict) else {}
        entries = {key: fill_gaps(value, new_entries.get(key, _GAP)) for key, value in tree.items()}
        return {key: value for key, value in entries.items() if value is not _GAP}
    if not isinstance(tree, list | tuple):
        return new
    is_comparable = isinstance(new, list | tuple) and len(tree) == len(new)
    items = list(map(fill_gaps, tree, new if is_comparable else [_GAP] * len(tree)))
    return new if any(item is _GAP for item in items) else type(tree)(items)
