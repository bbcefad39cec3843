"""The coordinates of a cell: each setting with its value and its label. A :class:`Grid` relates many cells.

The texts that name cells in tables, legends and the terminal are made from coordinates. The stored label of a cell,
such as "nodes=8, topology=ring", only identifies it, and stands in if another cell has the same settings.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from gossipsim.results.files import LABELS
from gossipsim.results.labels import Label
from gossipsim.results.numbers import format_budget
from gossipsim.spec.config.names import format_cell_label, format_swept_value, shorten_paths
from gossipsim.spec.config.sweep import NAMED_AXES, is_spec_path
from gossipsim.utils.containers import group_by

TOPOLOGY = "network.topology"

COMPONENTS = LABELS[:3]
"""Task, model and optimizer. Every cell has them, whether or not they are swept."""

VARIABLE = "x"
"""The label of the model in `gs.minimize`. The user has no such model, so names leave it out."""

UNSWEPT = "default"
"""The stored label of a cell if nothing is swept."""


def format_setting(value: Any) -> str:
    """A swept value as it is typed on the command line."""
    return str(value) if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def is_name(label: str) -> bool:
    """Whether a swept value can be understood without its path.

    >>> [is_name(label) for label in ("ring", "8-bit gossip", "0.1", "1e-05", "10 ms", "null", "none")]
    [True, True, False, False, False, False, False]
    """
    begins_with_word = re.sub(r"^\d+-", "", label)[:1].isalpha()
    return begins_with_word and label.lower() not in ("null", "none", "true", "false")


@dataclass(frozen=True)
class Coordinate:
    """A cell's value in one setting.

    Attributes:
        label: The value as text, or the name that the user has given it.
        short_label: The label for legends and titles, with long lists and texts cut off.
        has_unit: Whether the labels show a budget with its unit, such as "3 MB".
    """

    value: Any
    label: str
    short_label: str
    has_unit: bool = False

    @classmethod
    def of(cls, path: str, value: Any, name: str | None = None) -> Coordinate:
        if name is None and (amount := format_budget(path, value)):
            return cls(value, amount, amount, has_unit=True)
        label = format_setting(Label.of(path, value, name))
        return cls(value, label, name or format_swept_value(value, is_spec_path(path)))


@dataclass(frozen=True, eq=False)
class Coordinates(Mapping[str, str]):
    """The place of a cell in its experiment. As a mapping, it has the stored `labels`.

    Attributes:
        labels: Some or all of task, model, optimizer and cell.
        swept: The swept settings by path, other than whole tasks, models and optimizers.
        graph_replacement: What the strategy uses instead of the configured graph, such as "server"; or None.
        axes: "problem" and "method", if the user has named the task and the optimizer through these.
    """

    labels: Mapping[str, str]
    swept: Mapping[str, Coordinate] = field(default_factory=dict)
    graph_replacement: str | None = None
    axes: Collection[str] = ()

    @classmethod
    def of(cls, labels: Mapping[str, str], values: Mapping[str, Any], names: Mapping[str, str]) -> Coordinates:
        """From the swept values of a run, and the names that the user has given them."""
        paths = [path for path in values if path not in COMPONENTS]
        swept = {path: Coordinate.of(path, values[path], names.get(path)) for path in paths}
        if "strategy" in swept and labels.get("cell") == "default":  # a default chose it after the labels were made
            labels = {**labels, "cell": format_cell_label(["strategy"], [swept["strategy"].label])}
        return cls(labels, swept, axes=tuple(axis for axis in NAMED_AXES if axis in names))

    def __getitem__(self, name: str) -> str:
        return self.labels[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.labels)

    def __len__(self) -> int:
        return len(self.labels)

    def name_label(self, label: str) -> str:
        """The heading of a label: "problem" and "method" for the task and the optimizer, if these axes name them."""
        return next((axis for axis in self.axes if NAMED_AXES[axis] == label), label)

    def keep_labels(self, names: Collection[str]) -> Coordinates:
        return replace(self, labels={name: label for name, label in self.items() if name in names})

    def drop_units(self) -> Coordinates:
        """A copy with budgets labeled as the configuration has them."""
        swept = dict(self.swept)
        for path, coordinate in swept.items():
            if coordinate.has_unit:
                swept[path] = replace(coordinate, label=format_setting(coordinate.value))
        return replace(self, swept=swept)

    def replace_labels(self, **labels: str) -> Coordinates:
        return replace(self, labels={**self.labels, **labels})


class Grid:
    """The coordinates of the cells that one view shows.

    >>> cells = [Coordinates.of({"cell": str(p)}, {"nodes": 8, "graph.p": p}, {}) for p in (0.03, 0.1)]
    >>> grid = Grid(cells)
    >>> grid.varying, grid.format_varying(cells[0]), grid.format_shared()
    (['graph.p'], 'p=0.03', 'nodes=8')
    """

    def __init__(self, cells: Iterable[Coordinates]) -> None:
        self.cells = list(cells)
        self.paths = list(dict.fromkeys(path for cell in self.cells for path in cell.swept))
        self._short_names = dict(zip(self.paths, shorten_paths(self.paths), strict=True))

    def shorten(self, path: str) -> str:
        """The name of a setting in headings."""
        short = self._short_names.get(path, path)
        return path if short in LABELS else short

    def resolve(self, name: str) -> str:
        """The path for a full or a short name. Raises ValueError with the valid names."""
        paths = {self.shorten(path): path for path in (*LABELS, *self.paths)} | {path: path for path in self.paths}
        name = name if name in paths else NAMED_AXES.get(name, name)
        if name not in paths:
            raise ValueError(f"{name!r} is not an axis of this experiment; there are {', '.join(paths)}")
        return paths[name]

    def locate(self, cell: Coordinates, path: str) -> Coordinate | None:
        """The place of a cell on an axis; None if it does not have that setting.

        A cell without a graph is listed under the network that it used, such as "server". Only if a sweep repeats it
        for every graph does each copy stay beside the cells on that graph, as their baseline.
        """
        if path in cell.labels:
            return Coordinate(cell[path], cell[path], cell[path])
        coordinate = cell.swept.get(path)
        if coordinate is None or path != TOPOLOGY or cell.graph_replacement is None or self.is_repeated(cell):
            return coordinate
        return Coordinate(coordinate.value, cell.graph_replacement, cell.graph_replacement)

    def label(self, cell: Coordinates, path: str) -> str:
        """The label of :meth:`locate`, or ""."""
        if path in cell.labels:
            return cell.labels[path]
        coordinate = self.locate(cell, path)
        return "" if coordinate is None else coordinate.label

    def list_labels(self, cell: Coordinates, paths: Iterable[str]) -> tuple[str, ...]:
        return tuple([self.label(cell, path) for path in paths])

    def is_repeated(self, cell: Coordinates) -> bool:
        """Whether a cell uses no graph, but occurs with several."""
        return cell.graph_replacement is not None and identify_without_graph(cell) in self._repeated

    @cached_property
    def _repeated(self) -> set[tuple[str, ...]]:
        ignoring = [cell for cell in self.cells if cell.graph_replacement and TOPOLOGY in cell.swept]
        groups = group_by(ignoring, identify_without_graph)
        return {key for key, cells in groups.items() if len({cell.swept[TOPOLOGY].label for cell in cells}) > 1}

    def count(self, paths: Collection[str]) -> int:
        """The number of combinations of these settings."""
        return len({self.list_labels(cell, paths) for cell in self.cells})

    @cached_property
    def varying(self) -> list[str]:
        """The swept paths in which the cells differ."""
        return [path for path in self.paths if self.count([path]) > 1]

    @cached_property
    def independent(self) -> list[str]:
        """The varying paths whose values do not follow from the task, the model and the optimizer."""
        return [path for path in self.varying if self.count([*COMPONENTS, path]) > self.count(COMPONENTS)]

    @cached_property
    def is_distinct(self) -> bool:
        """Whether the swept settings tell all cells apart. Two cells may differ only in the contents of a file."""
        names = {
            (*map(cell.get, COMPONENTS), *self._list_short_labels(cell, self.varying).items()) for cell in self.cells
        }
        return bool(self.varying) and len(names) >= self.count(LABELS)

    def format_varying(self, cell: Coordinates, bare: Collection[str] = ()) -> str:
        """Such as "topology=ring, lr=0.1". The paths in `bare` show only their label."""
        if not self.is_distinct:
            return cell["cell"]
        return self.format_settings(cell, self.varying, bare) or "–"  # a baseline has none of them

    def format_settings(self, cell: Coordinates, paths: Sequence[str], bare: Collection[str] = ()) -> str:
        """:meth:`format_varying` for some paths; "" if the cell has none of them."""
        texts = []
        for path, label in self._list_short_labels(cell, paths).items():
            texts.append(label if path in bare else f"{self.shorten(path)}={label}")
        return ", ".join(texts)

    def format_shared(self) -> str:
        """The swept settings that :meth:`format_varying` leaves out."""
        paths = [path for path in self.paths if path not in self.varying]
        if not paths or not self.is_distinct:
            return ""
        labels = self._list_short_labels(self.cells[0], paths)
        return format_cell_label(list(map(self.shorten, labels)), list(labels.values()))

    def _list_short_labels(self, cell: Coordinates, paths: Sequence[str]) -> dict[str, str]:
        return {path: coordinate.short_label for path in paths if (coordinate := self.locate(cell, path))}


def identify_without_graph(cell: Coordinates) -> tuple[str, ...]:
    swept = [coordinate.label for path, coordinate in cell.swept.items() if path != TOPOLOGY]
    return (*(cell.get(name, "") for name in COMPONENTS), *swept)
