"""The names of cells in tables, legends and sentences. A name has only what differs from the other cells of a view."""

from collections import Counter
from collections.abc import Iterable
from functools import cached_property

from gossipsim.results.coordinates import COMPONENTS, UNSWEPT, VARIABLE, Coordinates, Grid, is_name
from gossipsim.results.files import LABELS
from gossipsim.spec.config.sweep import is_spec_path

SEPARATOR = " · "


class CellNames:
    """The names of some cells, or of their runs. A single one keeps all its labels.

    >>> pairs = [("DeFW", "FrankWolfe"), ("DGD", "FrankWolfe"), ("DGD", "SGD")]
    >>> names = CellNames(
    ...     Coordinates.of({"model": "MLP", "optimizer": rule, "cell": name}, {"strategy": name}, {})
    ...     for name, rule in pairs
    ... )
    >>> names.shared, list(names.columns), names.full[0]
    ('MLP', ['optimizer', 'strategy'], 'FrankWolfe · strategy=DeFW')
    >>> names.short
    ['DeFW', 'DGD, FrankWolfe', 'DGD, SGD']
    """

    def __init__(self, rows: Iterable[Coordinates]) -> None:
        self._grid = Grid(rows)
        self._rows = self._grid.cells
        self._labels = list(self._rows[0]) if self._rows else []
        if all(row.get("model") == VARIABLE for row in self._rows):
            self._labels = [name for name in self._labels if name != "model"]
        self._varying = [name for name in self._labels if self._grid.count([name]) > 1]
        self._shown = self._labels if len(self._rows) == 1 else self._varying

    @cached_property
    def shared(self) -> str:
        """What the names leave out."""
        texts = [self._rows[0][name] for name in self._labels if name not in self._shown]
        if "cell" in self._varying:
            texts.append(self._grid.format_shared())
        return _join(texts)

    @cached_property
    def columns(self) -> dict[str, list[str]]:
        """For tables: a column per setting, by its heading."""
        grid = self._grid
        columns: dict[str, list[str]] = {}
        for name in self._shown:
            if name == "cell" and grid.is_distinct:
                columns |= {grid.shorten(path): [grid.label(row, path) for row in self._rows] for path in grid.varying}
            else:
                columns[name] = [row[name] for row in self._rows]
        return columns

    @cached_property
    def full(self) -> list[str]:
        """For lists: these columns in one text."""
        return [_join(self._name(row, name) for name in self._shown) for row in self._rows]

    @cached_property
    def short(self) -> list[str]:
        """For legends and sentences. A named method comes first; any other optimizer appears only if it is needed."""
        if self.has_named_methods:
            return [
                ", ".join(filter(None, (row["optimizer"], text)))
                for row, text in zip(self._rows, self.settings, strict=True)
            ]
        names = list(map(self._name_without_optimizer, self._rows))
        counts = Counter(names)
        for index, (name, row) in enumerate(zip(names, self._rows, strict=True)):
            is_baseline = any(path.startswith("optimizer.") and path not in row.swept for path in self._grid.paths)
            if not name or counts[name] > 1 or is_baseline:
                names[index] = ", ".join(filter(None, (name, row["optimizer"])))
        return names

    @cached_property
    def has_named_methods(self) -> bool:
        return "optimizer" in self._varying and all("method" in row.axes for row in self._rows)

    @cached_property
    def settings(self) -> list[str]:
        """For named methods: the problem and the settings that the method does not determine, such as "wine, ring"."""
        grid = self._grid
        labels: list[str] = [name for name in ("task", "model") if name in self._varying]
        if "model" in labels and grid.count(["task", "optimizer", "model"]) == grid.count(["task", "optimizer"]):
            labels.remove("model")  # it belongs to the method
        if "cell" in self._varying and not grid.is_distinct and grid.count(COMPONENTS) < grid.count(LABELS):
            labels.append("cell")  # only this label tells cells with equal settings apart
        paths = [] if "cell" in labels else grid.independent
        names = []
        for row in self._rows:
            swept = grid.format_settings(row, paths, self._list_named_parts(row))
            names.append(", ".join(filter(None, [*(row[name] for name in labels), swept])))
        return names

    def _list_named_parts(self, row: Coordinates) -> list[str]:
        return [path for path in row.swept if is_spec_path(path) and is_name(self._grid.label(row, path))]

    def _name(self, row: Coordinates, label: str, bare: Iterable[str] = ()) -> str:
        return self._grid.format_varying(row, list(bare)) if label == "cell" else row[label]

    def _name_without_optimizer(self, row: Coordinates) -> str:
        grid = self._grid
        labels = [name for name in self._varying if name != "optimizer"]
        if "cell" in labels and grid.is_distinct and row.swept.keys().isdisjoint(grid.varying):
            labels.remove("cell")
        return ", ".join(filter(None, (self._name(row, label, self._list_named_parts(row)) for label in labels)))


def name_section(task: str, model: str) -> str:
    """The title of the cells of one task and model."""
    return task if model == VARIABLE else _join([task, model])


def _join(labels: Iterable[str]) -> str:
    return SEPARATOR.join(label for label in labels if label not in ("", UNSWEPT))
