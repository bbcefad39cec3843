"""Colors, dashes and markers of cells, from their swept values; the same in all figures of an experiment.

Colors are those of Okabe and Ito, safe for color-blind readers, then the most distinct further ones. An optimizer has a
color, a topology a dash pattern, other swept values a marker, so figures also work in grayscale. With a single
optimizer, the method gets the colors too. Well-known optimizers and topologies look the same in all
experiments if possible, unless the user has a color cycle. A single topology is drawn solid. If each topology has its
own panel, dashes follow the colors, so that lines that coincide stay visible.

Each optimizer, strategy and topology has one slot in an experiment, which is its place in the colors and the markers.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from gossipsim.results.cells import Cell
from gossipsim.results.report.composition import Composition
from gossipsim.results.rivals import compares_topologies
from gossipsim.spec.topologies import TOPOLOGIES

PALETTE = (
    *("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#8C6D31", "#7F7F7F"),
    *("#961E69", "#5AE196", "#8778FF", "#A51E00", "#5A3CB4", "#96B487", "#B4C3E1", "#875A87"),
    *("#0096D2", "#B4D23C", "#4B694B", "#695AE1", "#FF694B", "#F096B4", "#B43C5A", "#1EC3B4"),
)  # 25 colors and 12 markers: coprime, so that a repeated color has a different marker
DASHES: tuple[Any, ...] = (
    "-",
    (0, (5, 1.5)),
    (0, (1, 1.2)),
    (0, (6, 1.5, 1, 1.5)),
    (0, (3, 1.2, 1, 1.2, 1, 1.2)),
    (0, (2.5, 2.5)),
    (0, (9, 2)),
    (0, (9, 1.5, 3, 1.5)),
)
MARKERS = ("o", "s", "^", "D", "v", "P", "X", "*", "<", ">", "p", "h")
_MAX_DASHED = 4  # the first patterns, which are easy to tell apart

# The places of well-known optimizers in PALETTE and topologies in DASHES.
OPTIMIZER_SLOTS = {
    "SGD": 0,
    "Adam": 1,
    "AdamW": 1,
    "FrankWolfe": 2,
    "StochasticFrankWolfe": 2,
    "Muon": 3,
    "Scion": 4,
    "ProjectedSGD": 5,
}
_TOPOLOGY_SLOTS = {topology.name: topology.dash for topology in TOPOLOGIES if topology.dash is not None}

_PLOTLY_SYMBOLS = {
    "o": "circle",
    "s": "square",
    "^": "triangle-up",
    "D": "diamond",
    "v": "triangle-down",
    "P": "cross",
    "X": "x",
    "*": "star",
    "<": "triangle-left",
    ">": "triangle-right",
    "p": "pentagon",
    "h": "hexagon",
}


@dataclass(frozen=True)
class Style:
    """The look of one curve, for matplotlib and for plotly."""

    color: str
    dash: Any
    marker: str

    @property
    def plotly_dash(self) -> str:
        return "solid" if self.dash == "-" else ",".join(f"{2 * length:g}px" for length in self.dash[1])

    @property
    def plotly_symbol(self) -> str:
        return _PLOTLY_SYMBOLS[self.marker]


@dataclass(frozen=True)
class Styles:
    """The styles of an experiment, the same in all its figures.

    ``topologies`` and ``rests`` describe each cell: its topology, and its other swept values as text. ``families`` maps
    optimizers and topologies to their well-known names, ``groups`` maps candidates to their tuned optimizer, whose
    color they share. ``paired`` has the optimizer of each cell, if its swept values determine it.
    ``titled`` are the dimensions that the titles of panels state. ``strategies`` has the label of each cell's swept
    strategy, and ``inherited`` the slots of the whole experiment. ``painted`` has the user's colors, by optimizer and
    cell. On the user's axes, ``peers`` are all cells of the experiment, which further calls may add, and
    ``metric_index`` counts the metrics that were drawn before this one. With ``is_panel``, peers only affect names.
    """

    optimizers: Sequence[str]
    cells: Sequence[str]
    topologies: Mapping[str, str] = field(default_factory=dict)
    rests: Mapping[str, str] = field(default_factory=dict)
    families: Mapping[str, str] = field(default_factory=dict)
    groups: Mapping[str, str] = field(default_factory=dict)
    paired: Mapping[str, str] = field(default_factory=dict)
    titled: frozenset[str] = frozenset()
    compares_topologies: bool = False
    strategies: Mapping[str, str] = field(default_factory=dict)
    inherited: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    palette: Sequence[str] = PALETTE
    painted: Mapping[tuple[str, str], str] = field(default_factory=dict)
    peers: Sequence[Cell] = ()
    is_panel: bool = False
    metric_index: int = 0

    @classmethod
    def from_cells(cls, cells: Sequence[Cell]) -> Styles:
        parts = Composition.from_cells(cells)
        return cls(
            optimizers=list(dict.fromkeys(cell.labels["optimizer"] for cell in cells)),
            cells=list(dict.fromkeys(cell.labels["cell"] for cell in cells)),
            topologies=parts.topologies,
            rests=parts.rest(()),
            families=parts.families,
            groups=parts.groups,
            paired=parts.optimizers,
            compares_topologies=compares_topologies(cells),
            strategies={cell.labels["cell"]: parts.grid.label(cell.coordinates, "strategy") for cell in cells},
        )

    def restrict(self, cells: Sequence[Cell]) -> Styles:
        """The styles of some of the cells. Their methods and topologies keep their slots."""
        styles = replace(Styles.from_cells(cells), inherited=self._slots, metric_index=self.metric_index)
        return replace(styles, palette=self.palette, painted=self.painted)

    def add_peers(self, cells: Sequence[Cell]) -> tuple[Sequence[Cell], list[int]]:
        """The cells from which these must be told apart, including themselves, and their indices among them."""
        indices = {tuple(cell.labels.values()): index for index, cell in enumerate(self.peers)}
        labels = [tuple(cell.labels.values()) for cell in cells]
        if indices.keys() > set(labels):
            return self.peers, [indices[label] for label in labels]
        return cells, list(range(len(cells)))

    def add_styled_peers(self, cells: Sequence[Cell]) -> tuple[Sequence[Cell], list[int]]:
        """:meth:`add_peers`, if these styles cover the peers."""
        styles = replace(self, peers=()) if self.is_panel else self
        return styles.add_peers(cells)

    def avoid_colors(self, taken: Collection[str]) -> Styles:
        """The styles for axes that already have some colors. A method keeps its color unless that is taken."""
        taken = {color.lower() for color in taken}
        own = [color.lower() for color in self.palette]
        if taken.isdisjoint(own):
            return self
        used = {slot for slots in self._slots.values() for slot in slots.values()}
        free_colors = {slot: color for slot, color in enumerate(own) if slot in used and color not in taken}
        spare = [
            color for color in dict.fromkeys([*own, *map(str.lower, PALETTE)]) if color not in free_colors.values()
        ]
        palette = sorted(spare, key=lambda color: color in taken)
        for slot, color in free_colors.items():
            palette.insert(slot, color)
        return replace(self, palette=palette, inherited=self._slots)

    def name_optimizer(self, owner: str) -> Styles:
        """The same styles, with the only optimizer named after the method that has it, in that method's color."""
        slot = self._slots["strategy"].get(owner, self._slots["optimizer"][self.group(self.optimizers[0])])
        return replace(self, groups={self.optimizers[0]: owner}, inherited={**self._slots, "optimizer": {owner: slot}})

    def __call__(self, optimizer: str, cell: str) -> Style:
        slots = self._slots
        keys = self.describe(optimizer, cell)
        color_slot, marker_slot = (
            slots[dimension][keys[dimension]] for dimension in (self.color_dimension, self.marker_dimension)
        )
        dash_slot = slots["topology"][keys["topology"]] if self._varies("topology") else 0
        if self.dashes_follow_colors:
            dash_slot = self.names(self.color_dimension).index(keys[self.color_dimension])
        dashes_per_metric = max(slots["topology"].values()) + 1 if self._varies("topology") else 1
        dash_slot += self.metric_index * min(dashes_per_metric, len(DASHES) - 1)
        color = self.painted.get((optimizer, cell), self._pick_color(color_slot))
        return Style(color, DASHES[dash_slot % len(DASHES)], MARKERS[marker_slot % len(MARKERS)])

    def _pick_color(self, slot: int) -> str:
        return self.palette[slot % len(self.palette)]

    def paint(self, cell: Cell, style: Style) -> Style:
        """A style in the color that the user has given a cell, if any."""
        return replace(style, color=self.painted.get((cell.labels["optimizer"], cell.labels["cell"]), style.color))

    def identify(self, cell: Cell, path: str) -> Style:
        """The look of a cell's optimizer, strategy or topology, in a figure whose colors show that setting."""
        label = cell.labels["cell"]
        names = {"optimizer": self.group(cell.labels["optimizer"]), "strategy": self.strategies.get(label, "")}
        slot = self._slots[path][names[path]] if path in names else self._slots["topology"][self.topology(label)]
        return self.paint(cell, Style(self._pick_color(slot), "-", MARKERS[slot % len(MARKERS)]))

    @property
    def has_several_methods(self) -> bool:
        return len(self._slots["optimizer"]) > 1 or len(self._slots["strategy"]) > 1

    def of(self, cell: Cell) -> Style:
        return self(cell.labels["optimizer"], cell.labels["cell"])

    def describe(self, optimizer: str, cell: str) -> dict[str, str]:
        """The name of a line in each dimension."""
        return {"optimizer": self.group(optimizer), "topology": self.topology(cell), "rest": self.rest(cell)}

    def names(self, dimension: str) -> list[str]:
        """All names of a kind (optimizer, topology or rest) in the experiment."""
        return list(self._slots[dimension])

    def group(self, optimizer: str) -> str:
        """The name an optimizer has in a legend."""
        return self.groups.get(optimizer, optimizer)

    def topology(self, cell: str) -> str:
        return self.topologies.get(cell, "")

    def color_topology(self, name: str) -> str:
        """The color of a topology, in figures whose colors show topologies."""
        return self._pick_color(self._slots["topology"][name])

    def mark_topology(self, name: str) -> str:
        """The marker of a topology, in figures whose markers show topologies."""
        return MARKERS[self._slots["topology"][name] % len(MARKERS)]

    def rest(self, cell: str) -> str:
        """The swept values of a cell other than its topology."""
        return self.rests.get(cell, cell)

    def sort_key(self, cell: Cell) -> tuple[int, int]:
        """The position of a line in the order of the configuration, whether or not its runs have results."""
        label = cell.labels["cell"]
        optimizer = self.group(cell.labels["optimizer"])
        return self._order[self.topology(label), self.rest(label)], self.names("optimizer").index(optimizer)

    @property
    def color_dimension(self) -> str:
        """The meaning of colors: topologies if they are the method, else optimizers, the rest, or topologies."""
        if self.compares_topologies and self._varies("topology"):
            return "topology"
        if self._rest_implies_optimizer:
            return "rest"
        unvaried = "rest" if "optimizer" in self.titled else "optimizer"
        return next(filter(self._varies, ("optimizer", "rest", "topology")), unvaried)

    @property
    def dashes_follow_colors(self) -> bool:
        """Whether lines are few, and dashes are not needed for topologies."""
        is_free = bool(self.titled) and not self._varies("topology")
        return is_free and len(self._slots[self.color_dimension]) <= _MAX_DASHED

    def _varies(self, dimension: str) -> bool:
        """Whether a dimension has several values within a panel."""
        return dimension not in self.titled and len(self._slots[dimension]) > 1

    @property
    def marker_dimension(self) -> str:
        """The meaning of markers: the rest if it varies, else the same as colors, for grayscale."""
        return "rest" if len(self._slots["rest"]) > 1 else self.color_dimension

    @cached_property
    def _rest_implies_optimizer(self) -> bool:
        """Whether the rest names the method, as with many strategies that each have one of a few optimizers."""
        pairs = {(self.rest(cell), optimizer) for cell, optimizer in self.paired.items()}
        is_numbered = any("#" in rest for rest, _ in pairs)
        return not is_numbered and len(pairs) == len(self._slots["rest"]) > len(self._slots["optimizer"])

    @cached_property
    def _order(self) -> dict[tuple[str, str], int]:
        """The first cell with each topology and rest."""
        keys = [(self.topology(cell), self.rest(cell)) for cell in self.cells]
        return {key: index for index, key in reversed(list(enumerate(keys)))}

    @cached_property
    def _slots(self) -> dict[str, dict[str, int]]:
        strategies = [self.strategies.get(cell, "") for cell in self.cells]
        slots = {
            "optimizer": self._assign("optimizer", map(self.group, self.optimizers), OPTIMIZER_SLOTS),
            "topology": self._assign("topology", map(self.topology, self.cells), _TOPOLOGY_SLOTS),
            "strategy": self._assign("strategy", strategies, {}),
        }
        # If the rest names the strategy, the first line of each strategy takes its slot.
        pairs = set(zip(map(self.rest, self.cells), strategies, strict=True))
        owners = dict(pairs) if len(dict(pairs)) == len(pairs) else {}
        return slots | {"rest": _assign_slots(map(self.rest, self.cells), slots["strategy"], owners)}

    def _assign(self, dimension: str, names: Iterable[str], well_known: Mapping[str, int]) -> dict[str, int]:
        if dimension in self.inherited:
            return _assign_slots(names, self.inherited[dimension], {})
        return _assign_slots(names, well_known if self.palette == PALETTE else {}, self.families)


def make_distinct(styles: Sequence[Style], palette: Sequence[str] = PALETTE) -> list[Style]:
    """Styles for lines that share their axes, and may differ in anything, such as the model or a tuned value.

    Styles that all differ are kept. Otherwise, each line gets its own color and marker.

    >>> [style.color for style in make_distinct([Style("red", "-", "o")] * 2)]
    ['#0072B2', '#D55E00']
    """
    if len(set(styles)) == len(styles):
        return list(styles)
    looks = zip(styles, itertools.cycle(palette), itertools.cycle(MARKERS))
    return [Style(color, style.dash, marker) for style, color, marker in looks]


def _assign_slots(names: Iterable[str], preferred: Mapping[str, int], families: Mapping[str, str]) -> dict[str, int]:
    """A number for each name: that of its family if free, else the lowest free one."""
    distinct = list(dict.fromkeys(names))
    slots: dict[str, int] = {}
    for name in distinct:
        slot = preferred.get(families.get(name, name))
        if slot is not None and slot not in slots.values():
            slots[name] = slot
    free = (slot for slot in itertools.count() if slot not in set(slots.values()))
    return {name: slots[name] if name in slots else next(free) for name in distinct}
