"""The training and held-out data of a :class:`~gossipsim.tasks.DatasetTask`, from the forms in which users pass it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from os import PathLike, fspath
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from gossipsim.data.forms import PerNode, is_frame, select_held_out_shares, split_held_out, to_datasets
from gossipsim.data.sources import Collate, LoaderOrder, Source
from gossipsim.tasks.batches import Key, is_nested
from gossipsim.tasks.table import read_pairs
from gossipsim.utils.streams import seeded

ROLES = ("train", "val", "test")


class Sets:
    """The sources of each role: one, or one per node.

    Args:
        data: The data by role, without None.
        nodes: Number of nodes, if known.

    Attributes:
        per_node: The roles with data for each node.
        target: The key of the target in samples; None if it was a column of tables.

    Raises:
        ValueError: Names the data at fault.
    """

    def __init__(self, data: Mapping[str, Any], target: Key, collate: Collate | None, nodes: int | None) -> None:
        shares = select_held_out_shares({role: data.get(role) for role in ("test", "val")})
        self.per_node = {role for role in data if isinstance(data["train" if role in shares else role], PerNode)}
        entries = {role: _name_entries(role, data[role], nodes) for role in data if role not in shares}
        named = {name: entry for by_name in entries.values() for name, entry in by_name.items()}
        has_columns = any(is_frame(entry) or isinstance(entry, str | PathLike) for entry in named.values())
        self.target = None if has_columns else target
        datasets = to_datasets(_read_files(named, target), target)
        by_role = {role: [datasets[name] for name in names] for role, names in entries.items()}
        if shares:
            parts = [split_held_out(dataset, shares) for dataset in by_role["train"]]
            by_role |= {role: [part[role] for part in parts] for role in parts[0]}
        self.sources = {
            role: [Source(dataset, collate, shared=role not in self.per_node) for dataset in by_role[role]]
            for role in ROLES
            if role in by_role
        }

    @property
    def all(self) -> list[Source]:
        """The sources of all roles, those for training first."""
        return [source for sources in self.sources.values() for source in sources]

    def can_be_stacked(self) -> bool:
        """Whether batches are (inputs, targets) or flat dicts of stacked samples, judging by the first samples."""
        if not all(source.is_plain for source in self.all):
            return False
        readable = [s for s in self.all if hasattr(s.dataset, "__getitem__") and not isinstance(s.dataset, Mapping)]
        with seeded(0, None, "data set"):
            return not any(len(source) and is_nested(_read_first_sample(source)) for source in readable)

    def dataset(self, role: str) -> Any:
        """The samples of a role as one data set. Held-out sets have those that their loaders yield."""
        datasets = [
            source.dataset
            if role == "train" or source.loader is None
            else _take_subset(source.dataset, source.evaluated)
            for source in self.sources[role]
        ]
        return datasets[0] if len(datasets) == 1 else ConcatDataset(datasets)

    def shards(self, role: str) -> list[Tensor] | None:
        """The samples of each node in :meth:`dataset`; None if the role has no data per node."""
        if role not in self.per_node or role not in self.sources:
            return None
        shards, start = [], 0
        for source in self.sources[role]:
            shards.append(start + (source.selected if role == "train" else torch.arange(len(source.evaluated))))
            start += len(source) if role == "train" else len(source.evaluated)
        return shards

    def order(self) -> LoaderOrder | None:
        """The data order that the loaders of the training data define; None without any."""
        sources = self.sources["train"]
        has_loader = any(source.loader is not None for source in sources)
        return LoaderOrder(sources, shared="train" not in self.per_node) if has_loader else None


def _name_entries(role: str, data: Any, nodes: int | None) -> dict[str, Any]:
    """The data of a role by its names in messages. A task stands for its set of that role."""
    if not isinstance(data, PerNode):
        if isinstance(data, list) and len(data) == nodes != 1 and all(map(_is_pair_of_arrays, data)):
            raise ValueError(
                f"{role} is a list with one (inputs, targets) per node; use gossipsim.per_node({role}) to give each "
                "node its pair, or a Dataset if they are single samples"
            )
        return {role: data}
    try:
        entries = data.entries(nodes)
    except ValueError as error:
        raise ValueError(f"{role} {error}") from error
    sets = [getattr(entry, role) if hasattr(entry, "loss_fn") else entry for entry in entries]
    return {f"{role} of node {node}": entry for node, entry in enumerate(sets)}


def _is_pair_of_arrays(sample: object) -> bool:
    if not isinstance(sample, tuple | list) or len(sample) != 2:
        return False
    inputs, targets = (list(getattr(part, "shape", ())) for part in sample)
    return len(inputs) > 1 and inputs[:1] == targets[:1] and inputs[0] > 1


def _read_files(named: dict[str, Any], target: Key) -> dict[str, Any]:
    """Replaces paths of tables by (inputs, targets)."""
    files = {name: fspath(entry) for name, entry in named.items() if isinstance(entry, str | PathLike)}
    if files and len(files) < len(named):
        raise ValueError(f"{next(iter(files))} is a path, but other data is not; use files for all sets, or for none")
    return read_pairs(files, target) if files else named


def _read_first_sample(source: Source) -> object:
    try:
        return source.dataset[0]
    except (NotImplementedError, TypeError):  # it is read in batches only
        return None


def _take_subset(dataset: Sequence[Any], indices: Tensor) -> Any:
    return dataset if torch.equal(indices, torch.arange(len(dataset))) else Subset(dataset, indices.tolist())  # type: ignore[arg-type]
