"""The user's objects of which each process has one, in a checkpoint, and what a checkpoint lacks.

A state that differs between the processes is stored for each. Such a state is bound to their number, and so is one with
an entry for each hosted node. For any other state, another number of processes gets that of rank 0.

A checkpoint cannot be continued if it lacks state on which training depends. State of a callback only gets a warning.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch

from gossipsim.engines.optimizer_state import has_own_state_dict
from gossipsim.nodes import Nodes
from gossipsim.spec.objects.gaps import Omissions, fill_gaps, has_gaps, is_stored_path
from gossipsim.spec.objects.generators import ignore_draws
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.spec.objects.state import MIN_DATA_ITEMS, digest_tree
from gossipsim.trainers.algorithm.attributes import PartState
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.trees import Tree
from gossipsim.utils.user_code import is_user_object
from gossipsim.world.collectives import blocks

PARTS = "parts"
HELD_PARTS = "held parts"
"""Entries of a checkpoint: the strategy with the callbacks, and the user's objects within built-in parts."""

STATE_DICT_REMEDY = "keep such state in numbers and tensors, or define state_dict() and load_state_dict()"

MAX_DEPTH = 4
"""Levels of containers and objects within an attribute that are searched for entries of the hosted nodes."""


@dataclass(frozen=True)
class Gaps:
    """The state that a run would lack after loading a checkpoint, by dotted names.

    Attributes:
        omitted: State of training that could not be saved.
        bound: State that only `processes` processes can restore.
        of_callbacks: State of callbacks that could not be saved, or may be bound.
        processes: The number of processes that have written the checkpoint.
    """

    omitted: list[str]
    bound: list[str]
    of_callbacks: list[str]
    processes: int

    def explain_refusal(self) -> str | None:
        """Why the checkpoint cannot be continued, with the remedy; None if it can."""
        if self.omitted:
            return f"its checkpoint omits {', '.join(self.omitted)}; {STATE_DICT_REMEDY}"
        if self.bound:
            names = ", ".join(self.bound)
            return f"{names} can only be restored with processes={self.processes}; use nodes.rows(name) instead"
        return None


class UserParts:
    """The strategy, the callbacks and the `held` objects of this process. Its methods are collective.

    Attributes:
        initial_digests: See :meth:`note_start`.
    """

    def __init__(
        self, nodes: Nodes, strategy: PartState, callbacks: Sequence[PartState], held: Sequence[PartState]
    ) -> None:
        self._nodes = nodes
        self._world = nodes.world
        self._trained = [strategy, *held]
        self._callbacks = callbacks
        self._entries = {PARTS: [strategy, *callbacks]}
        if held:
            self._entries[HELD_PARTS] = list(held)
        self.initial_digests: dict[str, str] = {}

    def note_start(self) -> None:
        """Notes the objects that the user's `state_dict` methods return at the start, such as a feasible set.

        Checkpoints omit them, but a resumed run lacks nothing while they are unchanged.
        """
        omissions = Omissions()
        with suppress(Exception):  # a method may need an attribute that the first step creates
            for optimizer in filter(has_own_state_dict, self._nodes.engine.optimizers):
                omissions.omit(optimizer.state_dict(), "optimizer")
        for part in self._trained:
            if part.has_own_methods:
                omissions.omit(_read_initial_values(part), part.name)
        self.initial_digests = omissions.compute_digests()

    def save(self, shared: Tree, nodes: Sequence[Tree]) -> dict[str, Tree]:
        """Further entries of a checkpoint's `shared` state. States that differ from rank 0's are added to a node.

        Args:
            nodes: The states of the hosted nodes.
        """
        outer = [*(node["outer"] for node in nodes if "outer" in node), *shared["nodes"]["server_outer"]]
        lost = {name for state in (*nodes, *outer) if isinstance(state, dict) for name in state.get("lost", ())}
        return {entry: self._save_entry(entry, nodes, lost) for entry in self._entries}

    def _save_entry(self, entry: str, nodes: Sequence[Tree], lost: set[str]) -> Tree:
        omissions = Omissions()
        omitted = set(lost)  # by the optimizers and the schedulers
        states = []
        digests: dict[str, str] = {}
        paths = set[str]()  # they may name their rank, but bind nothing
        rows = []
        for index, part in enumerate(self._entries[entry]):
            state = omissions.omit(part.state_dict(), part.name)
            if part.follows_attributes:
                omitted.update(f"{part.name}.{name}" for name in state["lost"])
                state["lost"] = []  # `find_gaps` reports them
            states.append(state)
            trees = _name_values(part.name, state["states"] if part.follows_attributes else state)
            digests |= {f"{index} {name}": digest_tree(tree) for name, tree in trees.items()}
            values = part.read_attributes(state["states"]) if part.follows_attributes else state
            for name, value in _name_values(part.name, values).items():
                if isinstance(value, Path) or is_stored_path(value):
                    paths.add(name)
            rows += [name for name, found in _find_lengths(part.name, values).items() if len(nodes) in found]
        omitted.update(omissions.list_changed(self.initial_digests))

        answers = self._world.all_gather_json([sorted(omitted), sorted(paths), digests])
        first_digests = answers[0][2]
        differing = set[str]()
        for omitted_on_rank, paths_on_rank, digests_on_rank in answers:
            omitted.update(omitted_on_rank)
            paths.update(paths_on_rank)
            differing.update(key.partition(" ")[2] for key, _ in digests_on_rank.items() ^ first_digests.items())
        if nodes and digests != first_digests:
            nodes[0][entry] = states
        names = {"omitted": sorted(omitted), "bound": sorted(differing - paths), "rows": sorted(rows)}
        return {"states": states, "processes": self._world.size, **names}

    def find_gaps(self, shared: Tree) -> Gaps:
        """What these processes would lack after loading the shared state of a checkpoint."""
        processes = shared[PARTS]["processes"]
        omitted = list_omitted(shared)
        bound: set[str] = set()
        hosted_rows: set[str] = set()
        if processes != self._world.size:
            bound, hosted_rows = self._find_bound(shared, processes)
        of_callbacks = {name for name in (*omitted, *bound) if self._belongs_to_callback(name)}
        # Callbacks often differ by a timer, for which rank 0's values will do. Rows of other nodes would not.
        needed = (bound - of_callbacks) | hosted_rows
        return Gaps(sorted(omitted - of_callbacks), sorted(needed), sorted(of_callbacks), processes)

    def _find_bound(self, shared: Tree, processes: int) -> tuple[set[str], set[str]]:
        """The names that may be bound to another number of processes, and those that surely have the hosted rows.

        A length that equals the number of hosted nodes is a coincidence only if the new object has that length, too.
        """
        hosted_then = len(blocks(self._world.nodes, processes)[0])
        bound = []
        hosted_rows = []
        for entry, parts in self._entries.items():
            lengths: dict[str, set[int]] = {}
            for part in parts:
                lengths |= _find_lengths(part.name, _read_initial_values(part))
            saved = shared.get(entry, {})
            bound += saved.get("bound", ())
            for name in saved.get("rows", ()):
                if hosted_then not in lengths.get(name, ()):
                    bound.append(name)
                    if len(self._nodes) in lengths.get(name, ()):
                        hosted_rows.append(name)
        by_rank = self._world.all_gather_json([bound, hosted_rows])
        return {name for names, _ in by_rank for name in names}, {name for _, names in by_rank for name in names}

    def _belongs_to_callback(self, name: str) -> bool:
        engine = self._nodes.engine
        owner = name.partition(".")[0]
        others = [part.name for part in self._trained]
        others += [type(part).__name__ for part in (*engine.optimizers[:1], *engine.schedulers[:1])]
        return owner not in others and any(owner == part.name for part in self._callbacks)

    def load(self, shared: Tree, nodes: Sequence[Tree]) -> None:
        """Restores a result of :meth:`save`."""
        for entry, parts in self._entries.items():
            if entry not in shared:
                continue
            states = shared[entry]["states"]
            if nodes and entry in nodes[0] and shared[entry]["processes"] == self._world.size:
                states = nodes[0][entry]
            for part, state in zip(parts, states, strict=True):
                with ignore_draws():
                    part.load_state_dict(fill_gaps(state, part.state_dict()) if has_gaps(state) else state)


def list_omitted(shared: Tree) -> set[str]:
    """The changed state that a checkpoint has left out, also that of callbacks."""
    omitted = set(shared.get("omitted", ()))
    for entry in (PARTS, HELD_PARTS):
        omitted.update(shared.get(entry, {}).get("omitted", ()))
    return omitted


def _read_initial_values(part: PartState) -> object:
    """The attributes of a part that has not trained yet, or the result of its `state_dict` if that works already."""
    if part.follows_attributes:
        return part.read_attributes()
    with suppress(Exception):
        return part.state_dict()
    return {}


def _name_values(owner: str, state: Tree) -> dict[str, Tree]:
    if isinstance(state, dict):
        return {f"{owner}.{key}": value for key, value in state.items()}
    return {owner: state}


def _find_lengths(owner: str, values: object) -> dict[str, set[int]]:
    """The lengths of the tensors, arrays, lists and dicts in the values of a part, by dotted names without indices."""
    lengths: dict[str, set[int]] = defaultdict(set)
    waiting = [(name, value, 0) for name, value in _name_values(owner, values).items()]
    while waiting:
        name, value, depth = waiting.pop()
        if isinstance(value, torch.optim.Optimizer):
            value = tuple(list_parameters(value))
        elif isinstance(value, SimpleNamespace) or is_user_object(type(value)):
            value = get_attributes(value)

        members: list[tuple[str, object]] = []
        if isinstance(value, torch.Tensor | np.ndarray) and value.ndim > 0:
            lengths[name].add(len(value))
        elif isinstance(value, dict) and all(isinstance(key, str) for key in value):
            members = list(_name_values(name, value).items())
        elif isinstance(value, dict | list | deque | tuple):
            if not isinstance(value, tuple):  # a tuple is mostly a record, such as (step, loss)
                lengths[name].add(len(value))
            members = [(name, item) for item in (value.values() if isinstance(value, dict) else value)]
        if depth < MAX_DEPTH:
            waiting += [(*member, depth + 1) for member in members[:MIN_DATA_ITEMS]]
    return lengths
