"""Client formats of federated learning: partitions by client, LEAF's files, and initial weights per client.

Source: Caldas et al., LEAF: A Benchmark for Federated Settings, arXiv 1812.01097. Its JSON files have the entries
"users" and "user_data", which maps each user to {"x": [...], "y": [...]}.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence, Set
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn

from gossipsim.data.assigned import FromFile
from gossipsim.data.forms import PerNode
from gossipsim.data.owner_files import SavedPartition, order_clients, peek_partition
from gossipsim.experiments.builder.initial_weights import read_weights
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.graphs import convert_partition_file
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.tasks.node_files import count_consecutive, is_per_node_path
from gossipsim.utils.streams import get_seeded_node
from gossipsim.world.hosting import Hosting

Clients = dict[str, tuple[Any, Any]]
"""The inputs and the targets of each client."""

_LEAF_KEYS = (b'"users"', b'"num_samples"', b'"user_data"')
_HEAD_BYTES = 256  # the first key of a file shows whether it is worth parsing


def list_clients(partition: Any) -> list[Any]:
    """The clients of {client: indices} by their numbers, or in the order of the dict; none for other partitions."""
    if not isinstance(partition, Mapping) or partition.keys() & {"class", "params"}:
        return []
    return order_clients(partition)


def read_saved_partition(partition: Any) -> SavedPartition:
    """The contents of a path or a `FromFile`; empty for other partitions."""
    match convert_partition_file(partition):
        case FromFile(path=path) | {"class": "gossipsim.data.FromFile", "params": {"path": path}}:
            return peek_partition(path)
    return SavedPartition([])


def list_shards(partition: Any) -> Any:
    """The indices of each node, from {client: indices}; any other partition as it is.

    >>> list_shards({"10": {5, 4}, "2": [1, 0]})
    [[1, 0], [4, 5]]
    """
    shards = [partition[client] for client in list_clients(partition)]
    return [sorted(shard) if isinstance(shard, Set) else shard for shard in shards] or partition


def order_by_clients(arguments: Mapping[str, Any]) -> dict[str, PerNode]:
    """The arguments with an entry per named client, in the order of the nodes. A task matches its own sets.

    Raises:
        ConfigError: An argument names different clients than the training data or the partition.
    """
    train = arguments["train"]
    if isinstance(train, PerNode):
        names, roles = train.names, ["initial"]
    else:
        partition = arguments["partition"]
        names = tuple(map(str, list_clients(partition))) or read_saved_partition(partition).names
        roles = ["initial", "test", "val"]
    ordered = {}
    if isinstance(train, PerNode) and train.given_positions:
        listed = [role for role in ("initial", "test", "val") if isinstance(arguments[role], PerNode)]
        ordered = {role: train.sort_alike(arguments[role]) for role in listed}
    for role in roles:
        if names and isinstance(given := arguments[role], PerNode) and given.names:
            if differing := sorted({*names} ^ {*given.names}):
                raise ConfigError([f"{role}: its clients differ from the nodes in {abbreviate_names(differing)}"])
            by_name = dict(zip(given.names, given.entries(None), strict=True))
            ordered[role] = PerNode(tuple(by_name[name] for name in names), names)
    return ordered


def count_file_nodes(params: Mapping[str, Any]) -> int | None:
    """Node count of a task with `{node}` in its path: its `nodes`, or else the number of files. Collective."""
    pattern = params.get("path", params.get("train"))
    if not isinstance(pattern, str | PathLike) or not is_per_node_path(fspath(pattern)):
        return None
    if isinstance(nodes := params.get("nodes"), int):
        return nodes
    return count_consecutive(Hosting.of_torchrun(1).find_file_numbers(fspath(pattern))) or None


def convert_leaf_sets(sets: Mapping[str, Any]) -> dict[str, Any]:
    """The sets by role, with one node per client if "train" is in LEAF's format.

    Held-out samples stay with their clients. A set that has none of the training clients is pooled.

    Raises:
        ConfigError: A set is damaged, or its inputs are not numbers.
    """
    by_role = {role: clients for role, data in sets.items() if (clients := _read_leaf(role, data)) is not None}
    # Some generators write classes as 3.0.
    targets = [y for clients in by_role.values() for _, y in clients.values()]
    are_classes = all(y.dtype.kind == "f" and (y == y.round()).all() and (y >= 0).all() for y in targets)
    converted = dict(sets)
    for role, clients in by_role.items():
        pairs = {name: (x, y.astype(np.int64) if are_classes else y) for name, (x, y) in clients.items()}
        if known := [name for name in by_role.get("train", {}) if name in pairs]:
            names = dict.fromkeys([*known, *pairs])
            converted[role] = PerNode(tuple(pairs[name] for name in names), tuple(map(str, names)))
        else:
            converted[role] = tuple(map(np.concatenate, zip(*pairs.values(), strict=True)))
    return converted


def _read_leaf(role: str, data: Any) -> Clients | None:
    """The clients with samples in a file, a folder of files, or a loaded file; None for other data."""
    if isinstance(data, Mapping) and "user_data" in data:
        files = []
    elif not isinstance(data, str | PathLike) or not (files := _list_leaf_files(Path(data))):
        return None
    clients: Clients = {}
    try:
        for content in [json.loads(file.read_bytes()) for file in files] or [data]:
            for name in content.get("users", content["user_data"]):
                by_user = content["user_data"]
                samples = by_user[name] if name in by_user else by_user[str(name)]  # JSON's keys are strings
                if len(samples["y"]):
                    clients[name] = np.asarray(samples["x"]), np.asarray(samples["y"])
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ConfigError([f"{role}: not in LEAF's format ({type(error).__name__}: {error})"]) from None
    if not clients or any(x.dtype.kind not in "biuf" for x, _ in clients.values()):
        raise ConfigError([f"{role}: expected clients whose x are numbers; encode them, and pass gossipsim.per_node"])
    return clients


def _list_leaf_files(path: Path) -> list[Path]:
    files = sorted(path.glob("*.json")) if path.is_dir() else [path]
    return files if all(map(_is_leaf_file, files)) else []


def _is_leaf_file(path: Path) -> bool:
    if path.suffix.lower() != ".json" or not path.is_file():
        return False
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES).removeprefix(b"\xef\xbb\xbf").lstrip()
    return head.startswith(b"{") and head[1:].lstrip().startswith(_LEAF_KEYS)


class NodeWeights(nn.Module):
    """A value for `trainer.params.initial` with a state dict per node. It needs `init` to be "independent".

    The tensors are buffers, so all ranks get those of rank 0, as for any other module.
    """

    def __init__(self, state_dicts: Sequence[Mapping[str, Any]]) -> None:
        super().__init__()
        self.names = [[name for name in weights if isinstance(weights[name], Tensor)] for weights in state_dicts]
        for node, names in enumerate(self.names):
            for position, name in enumerate(names):
                self.register_buffer(f"{node}/{position}", state_dicts[node][name].detach().clone())

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """The weights of the node whose model is being built."""
        node = get_seeded_node() or 0
        return {name: self.get_buffer(f"{node}/{position}") for position, name in enumerate(self.names[node])}


def collect_node_weights(initial: PerNode, nodes: Any) -> NodeWeights:
    """The initial weights of each node, from modules, state dicts or files.

    Raises:
        ConfigError: The weights do not match the number of nodes, or cannot be read.
    """
    if not isinstance(nodes, int):
        raise ConfigError(["initial: weights per node need a fixed number of nodes"])
    if isinstance(initial.data, tuple) and len(initial.data) != nodes:
        raise ConfigError([f"initial: expected one entry for each of the {nodes} nodes, got {len(initial.data)}"])
    try:
        return NodeWeights([_read_state_dict(weights) for weights in initial.entries(nodes)])
    except ValueError as error:
        raise ConfigError([f"initial: {error}"]) from None


def _read_state_dict(weights: Any) -> Mapping[str, Any]:
    if isinstance(weights, nn.Module):
        return weights.state_dict()
    if isinstance(weights, str | PathLike):
        return read_weights(fspath(weights))
    if isinstance(weights, Mapping) and any(isinstance(value, Tensor) for value in weights.values()):
        return weights
    raise ValueError(f"expected a module, a state dict or a file for each node, got a {type(weights).__name__}")
