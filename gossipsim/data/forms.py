"""The forms in which users have their data, and their conversion to data sets.

    arrays       (inputs, targets, ...) as tensors, numpy or sparse arrays, DataFrames or Series; or a dict of columns
    table        a DataFrame with a target column
    fraction     a held-out share of the training set, such as 0.2
    per node     :func:`per_node`, with any of these for each node

Data sets and DataLoaders stay as they are. All sets are converted together: they must agree on the order of columns and
on the numbers of classes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from os import PathLike
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, StackDataset, Subset, TensorDataset

from gossipsim.data.ratings import reads_ratings
from gossipsim.data.sparse import SparseRows, build_dataset
from gossipsim.spec.build import is_spec
from gossipsim.spec.built import is_built_by_user
from gossipsim.spec.caller import warn_caller
from gossipsim.utils.files.columns import counts_rows, is_index, to_column
from gossipsim.utils.streams import generator
from gossipsim.utils.text import did_you_mean
from gossipsim.world.hosting import Hosting, get_hosting


@dataclass(frozen=True)
class PerNode:
    """The data of each node, created by :func:`per_node`, and the names of the clients if they have any.

    Attributes:
        given_positions: The position of each client in the user's dict, if sorting has moved them.
    """

    data: tuple[Any, ...] | Callable[[int], Any]
    names: tuple[str, ...] = ()
    given_positions: tuple[int, ...] = ()

    def entries(self, nodes: int | None) -> Sequence[Any]:
        """The data of the nodes 0, 1, ... Raises ValueError if it is for another number of nodes."""
        if not isinstance(self.data, tuple):
            return [self.data(node) for node in range(nodes or 1)]
        if nodes not in (None, 1, len(self.data)):  # one node pools the data
            raise ValueError(f"has data for {len(self.data)} nodes, but the run has {nodes}")
        return self.data

    def sort_alike(self, other: Any) -> Any:
        """Moves the entries of a list, or of `per_node` of a list, as the clients have moved. Other values stay."""
        if isinstance(other, PerNode):
            return other if other.names else PerNode(self.sort_alike(other.data))
        if self.given_positions and isinstance(other, list | tuple) and len(other) == len(self.given_positions):
            return tuple(other[position] for position in self.given_positions)
        return other


def per_node(data: Iterable[Any] | Callable[[int], Any]) -> PerNode:
    """Gives each node its own data, instead of a share of one data set.

    Args:
        data: The data of the nodes 0, 1, ..., a dict {name: data} of the clients, or a function of the node's ID.
            Entries are anything that :func:`gossipsim.train` accepts. Dicts are matched by name, and the names are
            stored with the results. Clients that are numbered 0 to n - 1 are sorted, and others keep their order.
            A node's own DataLoader keeps its order and its batch size. Under torchrun, a rank
            calls the function of the training data only for the nodes that it hosts.

    Returns:
        A value for `train`, `test`, `val` or `initial` of :func:`gossipsim.train`, or for `data` or `x0` of
        :func:`gossipsim.minimize`.

    Example:

    >>> per_node(lambda node: f"clinic_{node}.csv").entries(2)
    ['clinic_0.csv', 'clinic_1.csv']
    """
    if callable(data):
        return PerNode(data)
    if isinstance(data, Mapping) and data and (is_dict_of_sets(data) or not _is_dict_of_arrays(data)):
        entries, names = tuple(data.values()), tuple(map(str, data))
        numbers = tuple(map(str, range(len(data))))
        if names == numbers or {*names} != {*numbers}:
            return PerNode(entries, names)
        positions = tuple(sorted(range(len(names)), key=lambda position: int(names[position])))
        return PerNode(tuple(entries[position] for position in positions), numbers, positions)
    if isinstance(data, str | Mapping | Dataset | DataLoader) or not (entries := tuple(data)):
        raise ValueError("per_node takes a list or a dict with the data of each node, or a function of the node's ID")
    return PerNode(entries)


def is_frame(data: object) -> bool:
    """Whether a value is a pandas DataFrame."""
    return hasattr(data, "columns") and hasattr(data, "dtypes") and hasattr(data, "iloc")


def is_arrays(data: Any) -> bool:
    """Whether a value is (inputs, targets, ...), as opposed to a list of samples."""
    if isinstance(data, tuple) and len(data) == 2 and isinstance(data[0], list) and len(data[0]) > 2:
        return True
    is_sequence = isinstance(data, tuple) or (isinstance(data, list) and len(data) == 2)
    return is_sequence and len(data) > 0 and hasattr(data[0], "shape") and not hasattr(data[0], "column_names")


def is_dict_of_sets(data: Any) -> bool:
    """Whether a value maps names to whole data sets."""
    if not isinstance(data, Mapping) or not data or is_spec(data):
        return False
    types = Dataset, DataLoader, PerNode, str, PathLike
    return all(isinstance(v, types) or is_frame(v) or is_arrays(v) or hasattr(v, "column_names") for v in data.values())


def _is_dict_of_arrays(data: Any) -> bool:
    """Whether a value maps names to arrays or lists, as opposed to indices to samples."""
    if not (isinstance(data, Mapping) and data):
        return False
    has_lists = all(isinstance(name, str) and isinstance(values, list) for name, values in data.items())
    return has_lists or all(hasattr(values, "__array__") for values in data.values())


def to_datasets(sets: Mapping[str, Any], target: str | int | None, hosting: Hosting | None = None) -> dict[str, Any]:
    """Converts arrays and tables to data sets.

    Args:
        sets: The data by its name in messages, the training data first.
        target: The target column of tables.
        hosting: If other ranks have further sets. The call is then collective.

    Raises:
        ValueError: Names the set, and the column at fault.
    """
    sets = {name: _split_table(name, data, target) if is_frame(data) else data for name, data in sets.items()}
    hosting, arrays = hosting or Hosting(1), {name: list(data) for name, data in sets.items() if is_arrays(data)}
    arrays = _align_columns(arrays, hosting)
    if not reads_ratings():
        arrays = _number_classes(arrays, hosting)
        if is_frame(inputs := next(iter(arrays.values()), [None])[0]):
            _refuse_indices(next(iter(arrays)), inputs)
    datasets: dict[str, Any] = {name: _arrays_to_dataset(name, columns) for name, columns in arrays.items()}
    for name, data in sets.items():
        if _is_dict_of_arrays(data):
            entries: dict[str, Any] = {key: _to_tensor(name, values) for key, values in data.items()}
            datasets[name] = StackDataset(**entries)
        elif name not in datasets:
            _check_dataset(name, data)
    return {name: datasets.get(name, data) for name, data in sets.items()}


def warn_about_data(*messages: str) -> None:
    """Warns with the warnings of the run if its task is being built, and otherwise at once."""
    if is_built_by_user():
        warn_caller(messages)
    else:
        get_hosting(None).notes.update(dict.fromkeys(messages))


def _refuse_indices(name: str, frame: Any) -> None:
    """Raises ValueError for a column of a DataFrame that only numbers the rows, unless it is the only feature."""
    if frame.shape[1] < 2:
        return
    for column, values in frame.items():
        in_file = re.sub(r"^Unnamed: [\d.]+$", "", str(column))  # pandas names the columns that have no name
        is_count = values.dtype.kind in "iuf" and counts_rows(to_column(values))
        if is_count or is_index(in_file, partial(to_column, values)):
            raise ValueError(
                f"{name}: column {column} seems to only number the rows, and may reveal the target; remove it with "
                "drop(columns=...) or set_index(...); to use it as a feature, pass arrays, as in "
                "(features.to_numpy(), targets)"
            )


def split_rows(samples: int, shares: Mapping[str, float]) -> dict[str, Any]:
    """Rows of the training set, ascending, and of held-out shares: the same ones for every seed."""
    order, sets = torch.randperm(samples, generator=generator(0, None, "table split")).numpy(), {}
    for role, share in shares.items():
        count = max(1, round(share * samples)) if share else 0
        sets[role], order = order[:count], order[count:]
    if not len(order):
        raise ValueError(f"test and val leave none of {samples} samples for training: hold out fewer")
    return {"train": np.sort(order)} | sets


def select_held_out_shares(held_out: Mapping[str, Any]) -> dict[str, float]:
    """The held-out sets that are fractions of the training data."""
    shares = {role: share for role, share in held_out.items() if isinstance(share, int | float)}
    for role, share in shares.items():
        if not 0 <= share < 1:
            raise ValueError(
                f"{role} must be a fraction of the samples, not their number; got {share}. Pass a value from 0 to 1, "
                "such as 0.2, or the held-out data themselves"
            )
    if sum(shares.values()) >= 1:
        raise ValueError(f"test and val are {' and '.join(map(str, shares.values()))} of the samples: nothing is left")
    return shares


def split_held_out(data: Any, shares: Mapping[str, float]) -> dict[str, Any]:
    """Splits a data set into "train" and the held-out shares."""
    if isinstance(data, DataLoader):
        raise ValueError(
            f"{next(iter(shares))} cannot be a share of a DataLoader; split its data set with random_split"
        )
    return {role: Subset(data, rows.tolist()) for role, rows in split_rows(len(data), shares).items() if len(rows)}


def _check_dataset(name: str, data: Any) -> None:
    inner = data.dataset if isinstance(data, DataLoader) else data
    if isinstance(inner, IterableDataset) or not (hasattr(inner, "__len__") or hasattr(inner, "tensors")):
        raise ValueError(
            f"{name} is a {type(inner).__name__}, but must be a data set that supports len() and indexing; "
            "use a list of the samples, a TensorDataset or a tuple (inputs, targets)"
        )
    first = data[0] if isinstance(data, list | tuple) and data else None
    if isinstance(first, Dataset | DataLoader) or is_frame(first) or hasattr(first, "column_names"):
        raise ValueError(f"{name} is a list of data sets; to give each node its own, use gossipsim.per_node([...])")


def _split_table(name: str, table: Any, target: str | int | None) -> tuple[Any, Any]:
    columns = list(table.columns)
    if target not in columns:
        suggestion = did_you_mean(str(target), list(map(str, columns)))
        table_name = "the table" if name == "train" else name
        raise ValueError(
            f"target={target!r}: not a column of {table_name}{suggestion}: {', '.join(map(str, columns[:10]))}"
        )
    features = table.drop(columns=[target])
    _check_complete(name, features)
    if reads_ratings():  # floats would round long IDs
        return features, table[target]
    numeric = {column: float for column, dtype in features.dtypes.items() if dtype.kind in "biuf"}
    return features.astype(numeric), table[target]


def _align_columns(sets: dict[str, list[Any]], hosting: Hosting) -> dict[str, list[Any]]:
    """Gives all DataFrames the columns of the first one, in its order."""
    expected: dict[int, Any] = {}
    if hosting.size > 1:
        frames = {k: frame for k, frame in enumerate(next(iter(sets.values()), [])) if is_frame(frame)}
        labels = [[k, [c if isinstance(c, int) else str(c) for c in frame.columns]] for k, frame in frames.items()]
        for k, names in hosting.gather_ranks("columns", labels)[0]:
            expected |= {k: frames[k].iloc[:0].reindex(columns=names).columns} if k in frames else {}
    for name, arrays in sets.items():
        for position, frame in enumerate(arrays):
            if is_frame(frame) and not (columns := expected.setdefault(position, frame.columns)).equals(frame.columns):
                if missing := [str(column) for column in columns if column not in frame.columns]:
                    raise ValueError(f"{name} lacks the columns {', '.join(missing)} of the training data")
                arrays[position] = frame[list(columns)]
    return sets


def _number_classes(sets: dict[str, list[Any]], hosting: Hosting) -> dict[str, list[Any]]:
    """Replaces targets that are strings by their position in alphabetical order over all sets."""
    texts = {}
    for name, arrays in sets.items():
        if len(arrays) > 1 and not isinstance(arrays[-1], Tensor):
            _check_complete(name, arrays[-1])
            labels = np.asarray(arrays[-1])
            if labels.size and isinstance(labels.flat[0], str):
                texts[name] = labels.astype(str)
    if texts and (numeric := [name for name in sets if name not in texts]):
        raise ValueError(f"the targets of {next(iter(texts))} are strings, but those of {numeric[0]} are numbers")
    classes = sorted({label for labels in texts.values() for label in np.unique(labels).tolist()})
    classes = sorted(set().union(*hosting.gather_ranks("labels of arrays", classes)))
    for name, labels in texts.items():
        sets[name][-1] = np.searchsorted(classes, labels)
    return sets


def _check_complete(name: str, values: Any) -> None:
    """Rejects missing cells of a DataFrame or a Series."""
    if hasattr(values, "isna") and hasattr(values, "iloc"):
        counts = (values if is_frame(values) else values.to_frame()).isna().sum()
        if missing := [f"{column} ({count})" for column, count in counts.items() if count]:
            raise ValueError(f"{name} has missing cells in the columns {', '.join(missing)}; use dropna() or fillna()")


def _arrays_to_dataset(name: str, arrays: Sequence[Any]) -> TensorDataset:
    tensors = [_to_tensor(name, values) for values in arrays]
    if len({tensor.shape[:1] for tensor in tensors}) > 1 or not tensors[0].dim():
        shapes = " and ".join(str(tuple(tensor.shape)) for tensor in tensors)
        raise ValueError(
            f"{name} has arrays of the shapes {shapes}; their first dimensions must be equal, with one row per sample"
        )
    return build_dataset(*tensors) if len(tensors) == 2 else TensorDataset(*tensors)


def _to_tensor(name: str, values: Any) -> Tensor:
    if isinstance(values, Tensor):
        return values.detach() if values.requires_grad else values
    if hasattr(values, "tocsr"):
        return SparseRows(values.tocsr())
    _check_complete(name, values)
    if is_frame(values) and (texts := [str(key) for key, dtype in values.dtypes.items() if dtype.kind not in "biuf"]):
        raise ValueError(f"{name}: the columns {', '.join(texts)} are not numeric; remove or encode them")
    try:
        array = np.asarray(values)
        array = np.array(array.tolist()) if array.dtype == object else array  # columns of several types
        return torch.from_numpy(np.array(array, array.dtype.newbyteorder("="), order="C"))
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"{name} has a {type(values).__name__} that is not an array of numbers; encode it, or pass a list of "
            "samples with collate="
        ) from error
