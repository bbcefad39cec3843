"""Reads the files of :class:`~gossipsim.data.FromFile`, which say which node owns each training sample."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Collection
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossipsim.data.partition import Ints
from gossipsim.data.samples import TARGET_NAMES
from gossipsim.utils.files.cells import parse_number, split_numbers
from gossipsim.utils.files.columns import Column, Columns, find_count_start, is_text
from gossipsim.utils.files.numbers import TEXT_SUFFIXES, load_numpy, read_numbers
from gossipsim.utils.files.paths import FileError, read_input_file, require_file
from gossipsim.utils.files.text_table import read_text_table

READ_ERRORS = (ValueError, OSError, EOFError, TypeError, AttributeError)

PAIRS_REMEDY = 'save a column "sample" that lists each training sample once, from 0, and a column "client"'

_CLIENT_HEADING = re.compile(r"(client|node|owner|site|user|worker)s?[ _.]?(id|name)?", re.IGNORECASE)
_SAMPLE_HEADING = re.compile(r"samples?[ _.]?(id|idx|index)?|idx", re.IGNORECASE)
_INDEX_HEADINGS = ("", "index", "unnamed: 0")


class SavedPartition(NamedTuple):
    """Each sample's node, or each node's samples; and the names of the clients, if the file has any."""

    assignment: Ints | list[Ints]
    names: tuple[str, ...] = ()

    @property
    def nodes(self) -> int:
        if isinstance(self.assignment, list):
            return len(self.assignment)
        return len(np.unique(self.assignment))


def peek_partition(path: str) -> SavedPartition:
    """The partition in a file, before the data are known. It is empty after an error, which the run reports."""
    try:
        file = require_file(path)
        return _peek_once(file, hashlib.sha256(file.read_bytes()).digest())
    except (KeyError, *READ_ERRORS):
        return SavedPartition([])


@lru_cache(maxsize=4)
def _peek_once(file: Path, digest: bytes) -> SavedPartition:
    """Each run asks for the clients' names, and parsing a large table takes far longer than hashing it."""
    return READERS[file.suffix.lower()](file, None)


def order_clients(clients: Collection[Any]) -> list[Any]:
    """The keys of {client: indices} in the order of the nodes: by their numbers, or else as they are."""
    are_numbers = all(str(client).isdecimal() for client in clients)
    return sorted(clients, key=int) if are_numbers else list(clients)


def _read_text(file: Path, samples: int | None) -> SavedPartition:
    if re.match(rb"\s*(\{[^:\n]*\n?[^:\n]*:|\[\s*\[)", read_input_file(str(file))):
        raise ValueError("it has a dict or a list, not a table; save that with json.dump, in a file that ends in .json")
    if pairs := read_pairs(str(file)):
        return SavedPartition(*pairs)
    table, _ = read_numbers(str(file))
    if table.shape[1] == 2 and len({*(table[:, 0] - np.arange(len(table))), 0, 1}) == 2:
        table = table[:, 1:]  # beside a column that counts the samples, from 0 or 1
    if 1 not in table.shape:
        raise ValueError(f"it has {table.shape[1]} columns; {PAIRS_REMEDY}")
    owner = table.ravel()
    invalid = np.flatnonzero((owner != np.floor(owner)) | (owner < 0))
    if len(invalid):
        location = read_text_table(str(file), read_input_file(str(file)), matrix=True).locate_row(int(invalid[0]))
        raise FileError(f"{location}: expected the number of a node, got {owner[invalid[0]]:g}")
    if len(owner) - 1 == samples and owner[0] == 0:
        remedy = "if its first line is a heading, as pandas writes 0 for a column without a name, remove it"
        raise ValueError(f"{len(owner)} owners for {samples} training samples; {remedy}")
    return SavedPartition(owner.astype(np.int64))


def _read_npy(file: Path, samples: int | None) -> SavedPartition:
    return SavedPartition(_to_integers(load_numpy(file), "the array"))


def _read_json(file: Path, samples: int | None) -> SavedPartition:
    lists = json.loads(file.read_bytes())
    names = []
    if isinstance(lists, dict):
        names = order_clients(lists)
        lists = [lists[name] for name in names]
    if not isinstance(lists, list) or not all(isinstance(indices, list) for indices in lists):
        raise ValueError("expected a list of lists, or {client: list}: the samples of each node")
    clients = zip(names or range(len(lists)), lists, strict=True)
    shards = [read_indices(indices, samples, f"list {client}") for client, indices in clients]
    return SavedPartition(shards, tuple(names))


def _read_npz(file: Path, samples: int | None) -> SavedPartition:
    with load_numpy(file) as arrays:
        by_node = {int(match[0]): name for name in arrays.files if (match := re.search(r"\d+$", name))}
        if sorted(by_node) != list(range(len(arrays.files))):
            raise ValueError(f"expected arrays whose names end in 0, 1, 2, ..., one per node, got {arrays.files}")
        return SavedPartition([read_indices(arrays[name], samples, name) for _, name in sorted(by_node.items())])


READERS: dict[str, Callable[[Path, int | None], SavedPartition]] = {
    **dict.fromkeys(TEXT_SUFFIXES, _read_text),
    ".npy": _read_npy,
    ".json": _read_json,
    ".npz": _read_npz,
}
"""Suffix -> the reader of (file, number of samples if it is known)."""


def read_indices(values: Any, samples: int | None, name: str) -> Ints:
    """The samples of one client, from their indices or from a Boolean mask over all `samples`, if that is known.

    Raises:
        ValueError: The indices are not integers, or the mask has another length.

    >>> read_indices([True, False, True], 3, "north").tolist(), read_indices([2.0, 0.0], 3, "north").tolist()
    ([0, 2], [2, 0])
    """
    array = np.asarray(values.detach().cpu() if hasattr(values, "detach") else values)
    if array.dtype == object:  # as from a column of pandas that could have gaps
        array = np.array(array.tolist())
    if array.dtype != bool:
        return _to_integers(array, name)
    if array.size != len(array) or samples not in (None, len(array)):
        raise ValueError(f"{name} is a mask of shape {array.shape}, but there are {samples} training samples")
    return np.flatnonzero(array)


def _to_integers(values: NDArray[Any], name: str) -> Ints:
    """Converts to a vector of integers; MATLAB and pandas save them as a column, or as floats."""
    if values.ndim == 2 and values.shape[1] == 1:
        values = values[:, 0]
    is_integral = values.dtype.kind in "iu" or (values.dtype.kind == "f" and bool((values % 1 == 0).all()))
    if values.ndim != 1 or not is_integral:
        raise ValueError(f"{name} must be a vector of integers, got {values.dtype} of shape {values.shape}")
    return values.astype(np.int64)


def read_pairs(path: str) -> tuple[Ints, tuple[str, ...]] | None:
    """The node of each sample, and the clients' names unless they count from 0. None for another layout.

    The table has a column of samples and a column of clients, in any order of rows and columns.

    Raises:
        FileError: If a sample has no valid client, or several.
    """
    content = read_input_file(path)
    # A first row "0,1" may be headings or values. Only the right reading lists each sample once.
    for header in (None, False, True):
        try:
            table = read_text_table(path, content, header=header, matrix=True)
        except FileError:
            continue
        if columns := _find_columns(table):
            samples, clients = columns
            owner, names = _number_clients(table, table.read_names(clients))
            return owner[np.argsort(table.values[samples])], names
        # Beside the clients' names, the samples would otherwise be taken for a column of owners.
        ends_in_samples = len(table.names) == 2 and _SAMPLE_HEADING.fullmatch(table.names[1])
        if ends_in_samples and _CLIENT_HEADING.fullmatch(table.names[0]) and not _lists_each_sample(table.values[1]):
            raise FileError(f"{path}: samples are missing or repeated; {PAIRS_REMEDY}")
        if header is None:
            break
    return None


def _find_columns(table: Columns) -> tuple[int, int] | None:
    """The positions of the samples and of the clients, if they are certain."""
    columns = list(range(len(table.values)))
    if len(columns) < 2 or len(table.values[0]) < 2:
        return None
    if _ends_in_owners(table):
        return None
    # Beside two other columns, an index only counts the rows, which may have been sorted before.
    if len(columns) > 2 and table.has_header and table.names[0].lower() in _INDEX_HEADINGS:
        del columns[0]
    samples = [i for i in columns if _lists_each_sample(table.values[i])]
    clients = [i for i in columns if i not in samples]
    first = table.values[columns[0]]
    is_distinct = len(set(first.tolist())) == len(first)
    if len(columns) == 2 and columns[1] in samples and is_distinct and (is_text(first) or (np.diff(first) > 0).all()):
        return None  # labels of the rows, beside owners that have one sample each
    if len(samples) != 1 or len(clients) != 1:
        samples = [i for i in samples if _SAMPLE_HEADING.fullmatch(table.names[i])]
        clients = [i for i in columns if _CLIENT_HEADING.fullmatch(table.names[i])]
    if len(samples) != 1 or len(clients) != 1:
        return None
    return samples[0], clients[0]


def _ends_in_owners(table: Columns) -> bool:
    """Whether names and a count of the rows precede the numbers of nodes, as in site, sample, partition."""
    if len(table.values) != 3 or table.names[2].lower() in TARGET_NAMES:
        return False
    if _CLIENT_HEADING.fullmatch(table.names[2]):  # clients may also count from 1
        return False
    names, samples, owners = table.values
    counts_rows = _lists_each_sample(samples) and bool((np.diff(samples) > 0).all())
    if not counts_rows or not is_text(names) or is_text(owners):
        return False
    return bool((owners[np.isfinite(owners)] % 1 == 0).all())  # a missing owner is reported later


def _lists_each_sample(column: Column) -> bool:
    """Whether a column has consecutive numbers from 0 or 1, in any order."""
    if is_text(column):
        return False
    return any(np.array_equal(np.sort(column), np.arange(len(column)) + start) for start in (0, 1))


def _number_clients(table: Columns, cells: list[str]) -> tuple[Ints, tuple[str, ...]]:
    """The node of each row, and the clients' names. They are sorted, so the order of the rows does not matter."""
    names = sorted(set(cells), key=lambda name: (split_numbers(name), name))
    if any(parse_number(name) is not None for name in names):  # a word among numbers is a mistake
        for row, cell in enumerate(cells):
            if not cell.isdecimal():
                raise FileError(f"{table.locate_row(row)}: expected the number of a node, got {cell or 'nothing'}")
    table.check_names(cells, "client")
    nodes = {name: node for node, name in enumerate(names)}
    owner = np.array([nodes[cell] for cell in cells], dtype=np.int64)
    return owner, () if find_count_start(names) == 0 else tuple(names)
