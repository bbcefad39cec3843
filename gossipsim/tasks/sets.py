"""The training and held-out data of a :class:`~gossipsim.tasks.DatasetTask`, from the forms in which users pass it."""

from __future__ import annotations

import copy
import itertools
import random
from collections.abc import Callable, Iterable, Mapping
from os import PathLike, fspath
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from gossipsim.data.forms import PerNode, is_frame, select_held_out_shares, split_held_out, to_datasets, warn_about_data
from gossipsim.data.problem import ROLES, Problem
from gossipsim.data.ratings import check_ratings
from gossipsim.data.sources import Collate, LoaderOrder, RemoteSource, Source
from gossipsim.data.untouched import reading
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.tasks.batches import Key, is_nested
from gossipsim.tasks.node_files import is_per_node_path, list_node_paths
from gossipsim.tasks.set_checks import check_class_numbers
from gossipsim.tasks.table import TableTask, read_pairs
from gossipsim.tasks.text_samples import read_text_sets
from gossipsim.utils.files.column_roles import NeedsTableOption
from gossipsim.utils.files.paths import FileError
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded
from gossipsim.world.hosting import PLACEHOLDER, Hosting, get_hosting

_TASK_PARTS = {
    "regularizer": "penalty (regularizer or l2)",
    "constraint": "constraint",
    "proximal": "nonsmooth regularizer",
    "gradient_noise": "gradient noise",
    "metrics": "metrics",
}
"""Members of a task that decide its results besides the samples and the loss, and their names in messages."""

_ONE_TABLE_TASK = 'pass one task for all files, such as gossipsim.tasks.TableTask("site_{node}.csv", missing="mean")'


class Sets:
    """The sources of each role: one, or one per node.

    Args:
        data: The data by role, without None.
        nodes: Number of nodes, if known.
        of_texts: Whether the samples are for a tokenizer. A batch of a source is then the list of its samples.

    Attributes:
        per_node: The roles with data for each node.
        fractions: The roles that are cut from the training data.
        names: The names of the clients, for the roles that have them.
        target: The key of the target in samples; None if it was a column of tables.
        hosting: The nodes whose training data is loaded. The sources of the others are remote.

    Raises:
        ValueError: Names the data at fault.
    """

    def __init__(
        self,
        data: Mapping[str, Any],
        target: Key,
        collate: Collate | None,
        nodes: int | None,
        *,
        of_texts: bool = False,
    ) -> None:
        if of_texts:
            data = {role: _expand_node_path(value, nodes) for role, value in data.items()}
            collate = list
        shares = select_held_out_shares({role: data.get(role) for role in ("test", "val")})
        self.fractions = frozenset(shares)
        # A share, such as test=0.2, is cut from the training data, so it is per node if that data is.
        self.per_node = {role for role in data if isinstance(data["train" if role in shares else role], PerNode)}
        self.hosting = _choose_hosting(data, shares, nodes)

        given = {role: value for role, value in data.items() if role not in shares}
        self.names = {role: value.names for role, value in given.items() if isinstance(value, PerNode) and value.names}
        for role, names in self.names.items():
            if others := sorted({*names} - {*self.names.get("train", names)}):
                warn_about_data(
                    WarningText(
                        "unused-data",
                        f"no node has the {role} samples of {abbreviate_names(others)}, which train lacks",
                    )
                )
        datasets, has_columns = _load_datasets(given, target, nodes, self.hosting, of_texts=of_texts)
        self.target = None if has_columns else target
        if shares:
            splits = [split_held_out(dataset, shares) for dataset in datasets["train"]]
            for role in splits[0]:
                datasets[role] = [split[role] for split in splits]
        self.sources = {
            role: [Source(dataset, collate, shared=role not in self.per_node) for dataset in datasets[role]]
            for role in ROLES
            if role in datasets
        }
        if self.hosting.size > 1:
            self._add_remote_sources()
        warn_about_data(*check_class_numbers(self.sources, self.names, self.hosting))

    def _add_remote_sources(self) -> None:
        hosting, local = self.hosting, self.sources["train"]
        if not all(map(len, local)):
            raise ValueError("train has a data set without samples")
        summaries = hosting.gather_nodes("sources", list(map(RemoteSource.summarize, local)))
        sources: list[Source] = list(map(RemoteSource, summaries))
        sources[hosting.hosted.start : hosting.hosted.stop] = local
        start = sum(map(len, sources[: hosting.hosted.start]))
        self.sources["train"], hosting.rows = sources, slice(start, start + sum(map(len, local)))

    def with_conversion(self, convert: Callable[[Any], Any]) -> Sets:
        """The same sets, whose sources pass each sample through a function."""
        sets = copy.copy(self)
        sets.sources = {role: list(map(copy.copy, sources)) for role, sources in self.sources.items()}
        for source in sets.all:
            source.convert = convert
        return sets

    @property
    def local(self) -> list[Source]:
        """The sources of all roles that this rank can read."""
        return [source for source in self.all if not source.is_remote]

    def locate_hosted(self) -> tuple[list[Tensor], list[int], Hosting]:
        """The arguments of :func:`~gossipsim.data.stand_ins.pad_targets` for the training set."""
        shards, rows = self.shards("train"), self.hosting.rows
        assert shards is not None
        assert rows is not None
        hosted = [shards[node] - rows.start for node in self.hosting.hosted]
        return hosted, list(map(len, self.sources["train"])), self.hosting

    @property
    def all(self) -> list[Source]:
        """The sources of all roles, those for training first."""
        return [source for sources in self.sources.values() for source in sources]

    def check_not_empty(self) -> None:
        """Raises ValueError if a data set has no samples."""
        if empty := [role for role, sources in self.sources.items() if not all(map(len, sources))]:
            raise ValueError(f"{empty[0]} has a data set without samples")

    def can_be_stacked(self) -> bool:
        """Whether batches are (inputs, targets) or flat dicts of stacked samples, judging by the first samples."""
        if not all(source.is_plain for source in self.all):
            return False
        readable = [s for s in self.local if hasattr(s.dataset, "__getitem__") and not isinstance(s.dataset, Mapping)]
        with seeded(0, None, "data set"):
            return not any(len(source) and is_nested(_read_first_sample(source)) for source in readable)

    def dataset(self, role: str) -> Any:
        """The local samples of a role as one data set. Held-out sets have those that their loaders yield."""
        datasets = []
        for source in (source for source in self.sources[role] if not source.is_remote):
            data = source.dataset
            is_sampled = role != "train" and source.loader is not None
            if is_sampled and not torch.equal(source.evaluated, torch.arange(len(data))):
                data = Subset(data, source.evaluated.tolist())
            datasets.append(data)
        return datasets[0] if len(datasets) == 1 else ConcatDataset(datasets)

    def shards(self, role: str) -> list[Tensor] | None:
        """The samples of each node in :meth:`dataset`; None if the role has no data per node."""
        if role not in self.per_node or role not in self.sources:
            return None
        shards, start = [], 0
        for source in self.sources[role]:
            shards.append(start + (source.selected if role == "train" else torch.arange(len(source.evaluated))))
            start += len(source) if role == "train" else len(source.evaluated)
        if role == "train" or not {role, "train"} <= self.names.keys():
            return shards
        by_name = dict(zip(self.names[role], shards, strict=True))
        return [by_name.get(name, torch.arange(0)) for name in self.names["train"]]

    def order(self) -> LoaderOrder | None:
        """The data order that the loaders of the training data define; None without any."""
        sources = self.sources["train"]
        has_loader = any(source.loader is not None for source in sources)
        return LoaderOrder(sources, shared="train" not in self.per_node) if has_loader else None


def _expand_node_path(data: Any, nodes: int | None) -> Any:
    """A path with `{node}` as data per node. Records the digests of the files. Collective."""
    if not is_per_node_path(data):
        return data
    hosting = get_hosting(nodes)
    paths = list_node_paths(data, hosting)
    return PerNode(tuple(paths) if hosting.nodes == 1 else lambda node: data.replace(PLACEHOLDER, str(node)))


def _choose_hosting(data: Mapping[str, Any], shares: Mapping[str, float], nodes: int | None) -> Hosting:
    """That of this rank if it can load the training data of its nodes alone, otherwise that of a single process."""
    hosting, train = get_hosting(nodes), data["train"]
    if not (isinstance(train, PerNode) and callable(train.data)) or hosting.size == 1:
        if hosting.rows is not None and any(shares.values()):
            raise ValueError("a held-out share needs the samples of all nodes; pass a set that all ranks have")
        return Hosting(nodes or 1)
    if any(shares.values()):
        reason = "a held-out set is a share of it, and every rank evaluates on all of that; pass a separate set"
    elif hosting.size > hosting.nodes:
        reason = "some ranks host no node"
    else:
        return hosting
    hosting.notes[WarningText("memory-use", f"every rank loads the data of all nodes, because {reason}")] = None
    return Hosting(hosting.nodes)


def _call_for_hosted_nodes(data: PerNode, hosting: Hosting) -> list[Any]:
    """The data of the hosted nodes. Collective.

    One process calls the function for one node after the other, with the same global generators. If the function draws
    from them, a rank repeats its calls from the state in which the rank before it has ended.
    """
    assert callable(data.data)
    start, entries = _read_random_state(), [data.data(node) for node in hosting.hosted]
    for attempt in itertools.count():
        states = hosting.gather_ranks(f"generators {attempt}", [start, _read_random_state()])
        if all(before[1] == after[0] for before, after in itertools.pairwise(states)):
            break
        if hosting.rank and start != states[hosting.rank - 1][1]:
            _restore_random_state(start := states[hosting.rank - 1][1])
            entries = [data.data(node) for node in hosting.hosted]
    _restore_random_state(states[-1][1])
    return entries


def _read_random_state() -> list[Any]:
    """The states of the global generators of torch, numpy and Python, as JSON."""
    of_numpy: Any = np.random.get_state()
    version, words, gauss = random.getstate()
    of_torch = torch.get_rng_state().numpy().tobytes().hex()
    return [of_torch, [of_numpy[0], of_numpy[1].tolist(), *of_numpy[2:]], [version, list(words), gauss]]


def _restore_random_state(state: list[Any]) -> None:
    of_torch, of_numpy, (version, words, gauss) = state
    torch.set_rng_state(torch.frombuffer(bytearray.fromhex(of_torch), dtype=torch.uint8))
    np.random.set_state(tuple(of_numpy))
    random.setstate((version, tuple(words), gauss))


def _load_datasets(
    data: Mapping[str, Any], target: Key, nodes: int | None, hosting: Hosting, *, of_texts: bool
) -> tuple[dict[str, list[Any]], bool]:
    """The data sets of each role, and whether any of them was a table."""
    entries: dict[str, Any] = {}
    names_by_role = {}
    for role, value in data.items():
        # Named clients are matched by name, so a held-out set may have fewer or more of them.
        is_matched = role != "train" and all(
            isinstance(part, PerNode) and part.names for part in (value, data["train"])
        )
        ranks = hosting if role == "train" else Hosting(1)  # only the training data is divided among the ranks
        named = _name_entries(role, value, None if is_matched else nodes, ranks)
        if isinstance(value, PerNode):
            named = _take_sets_of_tasks(role, named, ranks, unused_roles=[r for r in ROLES if r not in data])
        entries.update(named)
        names_by_role[role] = list(named)
    # All roles are read together, so they agree on columns and classes.
    if of_texts:
        entries = read_text_sets(entries, target)
    has_columns = any(is_frame(entry) or isinstance(entry, str | PathLike) for entry in entries.values())
    datasets = to_datasets(_read_files(entries, len(names_by_role["train"]), target, hosting), target, hosting)
    by_role = {role: [datasets[name] for name in names] for role, names in names_by_role.items()}
    return by_role, has_columns


def _name_entries(role: str, data: Any, nodes: int | None, hosting: Hosting) -> dict[str, Any]:
    """The data of a role by its names in messages."""
    if not isinstance(data, PerNode):
        if isinstance(data, list) and len(data) == nodes != 1 and all(map(_is_pair_of_arrays, data)):
            raise ValueError(
                f"{role} is a list with one (inputs, targets) per node; use gossipsim.per_node({role}) to give each "
                "node its pair, or a Dataset if they are single samples"
            )
        return {role: data}
    if nodes == 1 and callable(data.data):
        raise ValueError(
            f"{role} is a function of the node, so one node cannot pool the data of all clients; pass per_node a list, "
            "as in per_node([load(k) for k in range(8)]), or pass load(0) for the first client alone"
        )
    try:
        entries = data.entries(nodes) if hosting.size == 1 else _call_for_hosted_nodes(data, hosting)
    except ValueError as error:
        raise ValueError(f"{role} {error}") from error
    except OSError as error:
        if get_hosting(nodes).size == hosting.size:
            raise
        raise ValueError(
            f"{role} is loaded for all nodes on every rank, and that failed ({error}); each rank needs a node and the "
            "whole held-out sets, so pass test and val as data that all ranks have, not per node or as a share"
        ) from error
    return {f"{role} of node {node}": entry for node, entry in enumerate(entries, hosting.hosted.start)}


def _take_sets_of_tasks(role: str, named: dict[str, Any], hosting: Hosting, unused_roles: list[str]) -> dict[str, Any]:
    """The entries of the nodes, in which a task stands for its set of that role. Collective."""
    tasks = {name: entry for name, entry in named.items() if hasattr(entry, "loss_fn")}
    encodings = [[task.classes, task.columns] for task in tasks.values() if isinstance(task, TableTask)]
    if len(set(map(str, hosting.gather_nodes("classes and columns", encodings)))) > 1:
        raise ValueError(
            f"{role} has tables whose classes or categories differ, and each task numbers its own; {_ONE_TABLE_TASK}"
        )
    for task in tasks.values():
        check_ratings(task)
        warn_about_dropped_parts(task, unused_roles)
    return named | {name: getattr(task, role) for name, task in tasks.items()}


def warn_about_dropped_parts(task: Any, unused_roles: Iterable[str]) -> None:
    """Warns about the parts of a task that have no effect if it provides only its samples."""
    problem = Problem(task)
    parts = [label for name, label in _TASK_PARTS.items() if getattr(problem, name) not in (None, {})]
    parts += [f"{role} set" for role in unused_roles if role in problem.datasets]
    if parts:
        warn_about_data(
            WarningText(
                "unused-data", f"{type(task).__name__} provides only samples here, without its {', '.join(parts)}"
            )
        )
    warn_about_data(*problem.assumptions)


def _is_pair_of_arrays(sample: object) -> bool:
    if not isinstance(sample, tuple | list) or len(sample) != 2:
        return False
    inputs, targets = (list(getattr(part, "shape", ())) for part in sample)
    return len(inputs) > 1 and inputs[:1] == targets[:1] and inputs[0] > 1


def _read_files(named: dict[str, Any], count: int, target: Key, hosting: Hosting) -> dict[str, Any]:
    """Replaces paths of tables by (inputs, targets). The first `count` entries are the training data."""
    files = {name: fspath(entry) for name, entry in named.items() if isinstance(entry, str | PathLike)}
    if files and len(files) < len(named):
        raise ValueError(f"{next(iter(files))} is a path, but other data is not; use files for all sets, or for none")
    try:
        return read_pairs(files, count, target, hosting) if files else named
    except NeedsTableOption as error:
        raise FileError(f"{error}; for that option, {_ONE_TABLE_TASK}") from error


def _read_first_sample(source: Source) -> object:
    try:
        with reading(source.dataset):
            return source.dataset[0]
    except NotImplementedError, TypeError:  # it is read in batches only
        return None
