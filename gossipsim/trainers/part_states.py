"""The user's strategy and callbacks in a checkpoint, and the rule for whether a run can continue from one.

A checkpoint is written only if it has every attribute that training has changed. Attributes that belong to the hosted
nodes are stored per process, and only the same number of processes can continue from them.
"""

from __future__ import annotations

from collections.abc import Sequence

from gossipsim.algorithm.attributes import PartState
from gossipsim.objects.state import digest_tree
from gossipsim.utils.trees import Tree, Unsaveable, flatten_tree
from gossipsim.world import World


def save_parts(world: World, parts: Sequence[PartState], nodes: Sequence[Tree]) -> Tree:
    """The "parts" of a checkpoint's shared state. States that differ from rank 0's are added to a node. Collective.

    Args:
        parts: The strategy, then the callbacks.
        nodes: The states of the hosted nodes.

    Raises:
        Unsaveable: on every rank, if an attribute of a part or of a node's optimizer would be lost.
    """
    states = [part.state_dict() for part in parts]
    lost = {name for node in nodes for name in node.get("lost", ())}
    bound = set[str]()
    digests = []
    for part, state in zip(parts, states, strict=True):
        attributes = {}
        if part.follows_attributes:
            attributes = {f"{part.name}.{name}": tree for name, tree in state["states"].items()}
            lost.update(f"{part.name}.{name}" for name in state["lost"])
        bound.update(name for name, tree in attributes.items() if _has_rows(tree, len(nodes)))
        digests.append({name: digest_tree(tree) for name, tree in attributes.items()})

    answers = world.all_gather_json([sorted(lost), digests])
    first_digests = answers[0][1]
    for lost_of_rank, digests_of_rank in answers:
        lost.update(lost_of_rank)
        # Only for the strategy: callbacks often differ by a log or a timer, for which rank 0's values will do.
        bound.update(name for name, _ in digests_of_rank[0].items() ^ first_digests[0].items())
    if lost:
        remedy = "give the class state_dict() and load_state_dict()"
        raise Unsaveable(f"training changes {', '.join(sorted(lost))}, which cannot be saved; {remedy}")
    if nodes and digests != first_digests:
        nodes[0]["parts"] = states
    return {"states": states, "processes": world.size, "bound": sorted(bound)}


def _has_rows(tree: Tree, hosted: int) -> bool:
    """Whether a tensor looks like a row or a number per hosted node. A single process has no other evidence."""
    _, numbers = flatten_tree(tree)
    return any(values.shape[:1] == (hosted,) for values in numbers)


def load_parts(world: World, parts: Sequence[PartState], shared: Tree, nodes: Sequence[Tree]) -> None:
    """Restores the results of :func:`save_parts` from a checkpoint."""
    if "parts" not in shared:
        states = _read_earlier_format(parts, shared)
    elif nodes and "parts" in nodes[0] and shared["parts"]["processes"] == world.size:
        states = nodes[0]["parts"]
    else:
        states = shared["parts"]["states"]
    for part, state in zip(parts, states, strict=False):  # a replay has no callbacks
        part.load_state_dict(state)


def _read_earlier_format(parts: Sequence[PartState], shared: Tree) -> list[Tree]:
    states = [shared.get("strategy", {})]
    for callback, state in zip(parts[1:], shared.get("callbacks", {}).get("states", ()), strict=False):
        if callback.follows_attributes:
            states.append({"states": {name: ["value", value, False] for name, value in state.items()}, "lost": []})
        else:
            states.append(state)
    return states


def explain_missing_state(shared: Tree, processes: int) -> str | None:
    """Why this number of processes cannot resume, extend or replay a checkpoint; None if it can."""
    parts = shared.get("parts")
    if parts is not None and parts["bound"] and parts["processes"] != processes:
        names = ", ".join(parts["bound"])
        return f"{names} can only be restored with processes={parts['processes']}; use nodes.rows(name) instead"
    strategy = shared.get("strategy")  # of earlier releases
    if isinstance(strategy, dict) and strategy.keys() == {"attributes", "lost"} and strategy["lost"]:
        return f"it lacks the attributes {', '.join(strategy['lost'])} of the strategy"
    return None
