"""The user's objects of which each process has one, in a checkpoint, and what a checkpoint may lack.

Attributes that differ between the processes are stored for each. Another number of processes gets those of rank 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from gossipsim.algorithm.attributes import PartState
from gossipsim.objects.generators import ignore_draws
from gossipsim.objects.state import digest_tree
from gossipsim.utils.omissions import fill_gaps, has_gaps, omit_unsaveable
from gossipsim.utils.trees import Tree
from gossipsim.world import World, blocks
from gossipsim.world.failure import ResumeRefuted

Shapes = dict[str, tuple[int, ...]]

PARTS = "parts"
HELD_PARTS = "held parts"
"""Entries of a checkpoint: the strategy with the callbacks, and the user's objects within built-in parts."""


def save_parts(world: World, parts: Sequence[PartState], nodes: Sequence[Tree], entry: str = PARTS) -> Tree:
    """An `entry` of a checkpoint's shared state. States that differ from rank 0's are added to a node. Collective.

    Args:
        nodes: The states of the hosted nodes.
    """
    states = []
    omitted = {name for node in nodes for name in node.get("lost", ())}
    digests = []
    for part in parts:
        state = omit_unsaveable(part.state_dict(), part.name, omitted)
        trees = {}
        if part.follows_attributes:
            trees = {f"{part.name}.{name}": tree for name, tree in state["states"].items()}
            omitted.update(f"{part.name}.{name}" for name in state["lost"])
            state["lost"] = []  # the check of the resume reports them
        states.append(state)
        digests.append({name: digest_tree(tree) for name, tree in trees.items()})

    answers = world.all_gather_json([sorted(omitted), digests])
    first_digests = answers[0][1]
    saved = set[str]()
    bound = set[str]()
    for omitted_on_rank, digests_of_rank in answers:
        omitted.update(omitted_on_rank)
        saved.update(*digests_of_rank)
        # Only for the strategy: callbacks often differ by a log or a timer, for which rank 0's values will do.
        if entry == PARTS:
            bound.update(name for name, _ in digests_of_rank[0].items() ^ first_digests[0].items())
    if nodes and digests != first_digests:
        nodes[0][entry] = states
    names = {"saved": sorted(saved), "bound": sorted(bound), "omitted": sorted(omitted)}
    return {"states": states, "processes": world.size, **names}


def load_parts(
    world: World, parts: Sequence[PartState], shared: Tree, nodes: Sequence[Tree], entry: str = PARTS
) -> None:
    """Restores the results of :func:`save_parts` from a checkpoint."""
    if entry not in shared:
        states = _read_earlier_format(parts, shared) if entry == PARTS else []
    elif nodes and entry in nodes[0] and shared[entry]["processes"] == world.size:
        states = nodes[0][entry]
    else:
        states = shared[entry]["states"]
    for part, state in zip(parts, states, strict=False):  # a replay has no callbacks
        new_shapes = part.list_shapes()
        with ignore_draws():
            part.load_state_dict(fill_gaps(state, part.state_dict()) if has_gaps(state) else state)
        if entry in shared and shared[entry]["processes"] != world.size:
            _require_hosted_rows(world, shared[entry]["processes"], new_shapes, part.list_shapes())


def _require_hosted_rows(world: World, processes: int, new: Shapes, loaded: Shapes) -> None:
    """Raises ResumeRefuted if the length of a tensor has followed the hosted nodes from one layout to the other."""
    hosted_now = (len(world.hosted),)
    hosted_then = (len(blocks(world.nodes, processes)[0]),)
    for name in sorted(new.keys() & loaded.keys()):
        if hosted_now != hosted_then and new[name][:1] == hosted_now and loaded[name][:1] == hosted_then:
            raise ResumeRefuted(f"{name} can only be restored with processes={processes}; use nodes.rows(name) instead")


def _read_earlier_format(parts: Sequence[PartState], shared: Tree) -> list[Tree]:
    states = [shared.get("strategy", {})]
    if parts[0].follows_attributes:
        states[0] = states[0] | {"lost": []}  # see `find_doubts`
    for callback, state in zip(parts[1:], shared.get("callbacks", {}).get("states", ()), strict=False):
        if callback.follows_attributes:
            states.append({"states": {name: ["value", value, False] for name, value in state.items()}, "lost": []})
        else:
            states.append(state)
    return states


@dataclass
class Doubts:
    """The attributes that a resumed run may not get back, by their dotted names.

    Attributes:
        omitted: Those that could not be saved.
        moved: Those that another number of processes has saved. They may belong to the nodes that a process hosted.
        bound: Those of `moved` that differed between these processes.
    """

    omitted: list[str] = field(default_factory=list)
    moved: list[str] = field(default_factory=list)
    bound: list[str] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        return self.omitted + self.moved

    @property
    def missing(self) -> list[str]:
        """Those that are known to be incomplete."""
        return self.omitted + self.bound

    def describe(self) -> str:
        clauses = []
        if self.omitted:
            clauses.append(f"its checkpoint omits {', '.join(self.omitted)}")
        if self.moved:
            clauses.append(f"another number of processes has saved {', '.join(self.bound or self.moved)}")
        return " and ".join(clauses)

    def advise(self) -> str:
        if self.omitted:
            return "keep such state in numbers and tensors, or define state_dict() and load_state_dict()"
        return "keep the state of nodes in nodes.rows(name)"


def find_doubts(shared: Tree, processes: int) -> Doubts:
    """What this number of processes may lack after loading a checkpoint. Those of earlier releases list less."""
    omitted = set(shared.get("omitted", ()))
    doubts = Doubts()
    for parts in filter(None, (shared.get(PARTS), shared.get(HELD_PARTS))):
        omitted.update(parts.get("omitted", ()))
        if parts["processes"] != processes:
            doubts.moved += parts.get("saved", parts["bound"])
            doubts.bound += parts["bound"]
    strategy = shared.get("strategy")
    if isinstance(strategy, dict) and strategy.keys() == {"attributes", "lost"}:
        omitted.update(f"strategy.{name}" for name in strategy["lost"])
    doubts.omitted = sorted(omitted)
    return doubts
