"""Panels: which swept settings get a panel per value, and which are compared within a panel.

Methods are compared under equal conditions, so graphs and other conditions form the panels, and strategies and
optimizers the lines. If no method is swept, the graphs are the lines. Tables use the same order for their
columns and rows.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from gossipsim.results.cells import Cell, build_grid
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.report.composition import ONE_NODE, Composition
from gossipsim.results.report.style import Styles
from gossipsim.results.rivals import METHODS, get_within, list_conditions
from gossipsim.utils.containers import group_by

MAX_UNSPLIT_CURVES = 8  # curves in one panel
MAX_PANEL_CURVES = 12  # curves that a panel of several may hold
MAX_LINES = 48  # in any panel; more cannot be told apart
MAX_PANELS = 9
MAX_COLUMNS = 4
_MIN_REPEATS = 1.5  # panels per line, and lines per panel, on average; settings that are zipped have 1

Setting = Callable[[Cell], str]
"""The value of a cell in one setting, as text."""

Place = tuple[str, ...]
"""The values of a cell in several settings."""

_ABSENT = frozenset({"", ONE_NODE})  # the values of a baseline in a setting that it does not have


@dataclass(frozen=True)
class Facets:
    """The panels of a figure; ``get_title`` gives the title of a cell's panel, ``paths`` the settings in it."""

    styles: Styles
    paths: tuple[str, ...] = ()
    keys: tuple[Setting, ...] = field(default=(), repr=False)
    shared: Mapping[Place, list[Place]] = field(default_factory=dict, repr=False)

    @classmethod
    def split(
        cls, styles: Styles, parts: Composition, titled: Mapping[str, Setting], without: Collection[str] = ()
    ) -> Facets:
        """A panel per combination of the `titled` settings. Styles show the others, except the paths in `without`."""
        rests = parts.rest([*without, *titled]) if without or titled else styles.rests
        in_titles = {"topology" if path == TOPOLOGY else path for path in titled}
        if "optimizer" in without:
            in_titles.add("optimizer")
        styles = replace(styles, rests=rests, topologies=parts.name_topologies(without), titled=frozenset(in_titles))
        return cls(styles, tuple(titled), tuple(titled.values()))

    def share_baselines(self, cells: Sequence[Cell]) -> Facets:
        """The same panels, but a cell without their settings is in all that it fits, instead of one of its own."""
        return replace(self, shared=match_baselines(locate_cell(cell, self.keys) for cell in cells))

    def get_title(self, cell: Cell) -> str:
        return self.list_titles(cell)[0]

    def list_titles(self, cell: Cell) -> list[str]:
        return list(map(_format_title, self._list_places(cell)))

    def _list_places(self, cell: Cell) -> list[Place]:
        place = locate_cell(cell, self.keys)
        return self.shared.get(place, [place])

    @property
    def splits_by_topology(self) -> bool:
        return TOPOLOGY in self.paths

    def name_line(self, cell: Cell) -> str:
        """The swept values of a cell that the title of its panel does not state."""
        label = cell.labels["cell"]
        names = [self.styles.rest(label)]
        if not self.splits_by_topology and len(self.styles.names("topology")) > 1:
            names.insert(0, self.styles.topology(label))
        return ", ".join(filter(None, names))

    def arrange(self, cells: Sequence[Cell]) -> tuple[list[str], int]:
        """The titles row by row, and the number of columns. Of two settings, the first has a column per value."""
        panels = {_format_title(place): place for cell in cells for place in self._list_places(cell)}
        columns = list(dict.fromkeys(values[:1] for values in panels.values()))
        rows = list(dict.fromkeys(values[1:] for values in panels.values()))
        if len(rows) * len(columns) == len(panels) and 1 < len(columns) <= MAX_COLUMNS:
            return [_format_title(column + row) for row in rows for column in columns], len(columns)
        row_count = -(-len(panels) // MAX_COLUMNS)
        return list(panels), -(-len(panels) // max(row_count, 1))


def _format_title(place: Place) -> str:
    if place and not any(place):
        return "baseline"
    return ", ".join(filter(None, place))


def locate_cell(cell: Cell, settings: Iterable[Setting]) -> Place:
    return tuple(setting(cell) for setting in settings)


def match_baselines(places: Iterable[Place]) -> dict[Place, list[Place]]:
    """For each place, the complete ones that agree with the values that it has; itself if there is none.

    >>> match_baselines([("ring", "r=1"), ("ring", "r=2"), ("star", "r=1"), ("ring", "")])["ring", ""]
    [('ring', 'r=1'), ('ring', 'r=2')]
    """
    matches = {place: [place] for place in places}
    complete = [place for place in matches if _ABSENT.isdisjoint(place)]
    for place in matches.keys() - complete:
        known = [index for index, value in enumerate(place) if value not in _ABSENT]
        fitting = [other for other in complete if all(other[index] == place[index] for index in known)]
        matches[place] = fitting or [place]
    return matches


def group_with_baselines(cells: Sequence[Cell], settings: Collection[Setting]) -> dict[str, list[Cell]]:
    """The cells that agree in these settings. A baseline that lacks one of them joins each group that it fits."""
    groups = group_by(cells, lambda cell: locate_cell(cell, settings))
    contexts: dict[str, list[Cell]] = {}
    for place, matches in match_baselines(groups).items():
        for match in matches:
            contexts.setdefault(", ".join(filter(None, match)), []).extend(groups[place])
    return contexts


def drop_baselines(cells: Sequence[Cell], settings: Collection[Setting]) -> Sequence[Cell]:
    """The cells that have all these settings; all cells if fewer than two do."""
    complete = [cell for cell in cells if _ABSENT.isdisjoint(locate_cell(cell, settings))]
    return complete if len(complete) > 1 else cells


def select_varying(cells: Sequence[Cell], settings: Mapping[str, Setting]) -> dict[str, Setting]:
    return {path: key for path, key in settings.items() if count_values(cells, [key]) > 1}


def select_conditions(cells: Sequence[Cell], settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """The settings that a user cannot choose, such as the links. A baseline's own value does not make one."""
    varying = select_varying(drop_baselines(cells, settings.values()), settings)
    return add_dependent(cells, varying, [path for path in varying if path in list_conditions(cells)])


def read_setting(path: str, styles: Styles, parts: Composition, cell: Cell) -> str:
    """A cell's value in a setting: a swept path, or task, model or optimizer."""
    if path == "optimizer":
        return styles.group(cell.labels[path])
    if path in cell.labels:
        return cell.labels[path]
    return styles.topology(cell.labels["cell"]) if path == TOPOLOGY else parts.value(cell.labels["cell"], path)


def list_settings(
    cells: Sequence[Cell], styles: Styles, parts: Composition, without: Collection[str] = ()
) -> dict[str, Setting]:
    """The settings in which cells differ: conditions, the topology first, then methods; those with few values first."""
    styles = replace(styles, topologies=parts.name_topologies(without))
    paths = [path for path in (TOPOLOGY, "task", "model", "optimizer", *parts.paths()) if path not in without]
    if all("method" in cell.coordinates.axes for cell in cells) and "strategy" not in build_grid(cells).independent:
        paths = [path for path in paths if path != "strategy"]  # the user's name for the method covers it
    settings: dict[str, Setting] = {path: partial(read_setting, path, styles, parts) for path in paths}
    counts = {path: count_values(cells, [setting]) for path, setting in settings.items()}
    methods = (TOPOLOGY,) if styles.compares_topologies else METHODS
    order = sorted(paths, key=lambda path: (path in methods, path != TOPOLOGY, counts[path]))
    return {path: settings[path] for path in order if counts[path] > 1}


def count_values(cells: Sequence[Cell], settings: Collection[Setting]) -> int:
    """The number of combinations of these settings among the cells."""
    return len({locate_cell(cell, settings) for cell in cells})


def add_dependent(cells: Sequence[Cell], settings: Mapping[str, Setting], paths: Sequence[str]) -> dict[str, Setting]:
    """The settings at `paths`, and those whose values they determine, as with zip."""
    chosen = {path: settings[path] for path in paths}
    complete = drop_baselines(cells, chosen.values())
    if len(complete) < len(cells):  # that a baseline lacks a setting does not tie its method to that setting
        settings = select_varying(complete, settings)
    count = count_values(cells, chosen.values())
    return chosen | {
        path: key for path, key in settings.items() if count_values(cells, [*chosen.values(), key]) == count
    }


def is_crossed(cells: Sequence[Cell], settings: Mapping[str, Setting], paths: Collection[str]) -> bool:
    """Whether the values at `paths` and those of the other settings recur in several combinations, as in a grid."""
    own = count_values(cells, [settings[path] for path in paths])
    others = count_values(cells, [setting for path, setting in settings.items() if path not in paths])
    return others > 1 and count_values(cells, settings.values()) >= _MIN_REPEATS * max(own, others)


def _is_within(path: str, within: Collection[str]) -> bool:
    if path == TOPOLOGY:  # a graph's title includes its parameters
        return any(name.startswith(TOPOLOGY) for name in within)
    return path in within


def choose_facets(
    cells: Sequence[Cell],
    styles: Styles,
    parts: Composition,
    *,
    without: Collection[str] = (),
    only_if_crowded: bool = False,
    follows_within: bool = True,
) -> Facets:
    """With two settings, a panel per value of one; with more, per pair of values if there is room.

    The settings in `within` come first, so that a panel has the cells that the headline compares.

    Args:
        without: swept paths that the figure shows otherwise.
        only_if_crowded: use as few panels as the curves need.
        follows_within: False if further panels would rename lines to which a figure refers.
    """
    settings = list_settings(cells, styles, parts, without)
    curves = list({tuple(key(cell) for key in settings.values()): cell for cell in cells}.values())
    has_within = follows_within and get_within(cells) is not None
    titled: dict[str, Setting] = {}
    if has_within:
        titled = _choose_by_within(curves, settings, list_conditions(cells))
    prefers_one_panel = only_if_crowded or has_within
    if not titled and (len(curves) > MAX_UNSPLIT_CURVES or not prefers_one_panel):
        counts = (1, 2) if only_if_crowded else (2, 1)
        titled = _find_first_fit(curves, _list_candidates(curves, settings, styles, counts))
    return Facets.split(styles, parts, titled, without)


def _choose_by_within(
    curves: Sequence[Cell], settings: Mapping[str, Setting], conditions: Collection[str]
) -> dict[str, Setting]:
    """The settings that give a panel per condition; none if these panels would be hard to read."""
    titled = add_dependent(curves, settings, [path for path in settings if _is_within(path, conditions)])
    panels = count_values(drop_baselines(curves, titled.values()), titled.values())
    is_comparison = panels < len(curves)  # single lines are easier to read in one panel
    if is_comparison and panels <= MAX_PANELS and len(curves) <= panels * MAX_LINES:
        return titled
    return {}


def _list_candidates(
    curves: Sequence[Cell], settings: Mapping[str, Setting], styles: Styles, counts: Sequence[int]
) -> list[dict[str, Setting]]:
    """The combinations of settings that could define the panels. `counts` has their sizes, in order of preference."""
    swept = select_varying(drop_baselines(curves, settings.values()), settings)
    choices = [
        add_dependent(curves, settings, paths) for count in counts for paths in itertools.combinations(swept, count)
    ]
    if styles.compares_topologies:
        choices = [titled for titled in choices if TOPOLOGY not in titled]
    candidates = [titled for titled in choices if is_crossed(curves, settings, titled)]
    if len(curves) > MAX_UNSPLIT_CURVES and not candidates:  # panels then only separate the curves
        return choices
    return candidates


def _find_first_fit(curves: Sequence[Cell], candidates: Sequence[dict[str, Setting]]) -> dict[str, Setting]:
    """The first candidate that meets the lowest possible limit of curves per panel; no settings if none fits."""
    for max_curves in (MAX_UNSPLIT_CURVES, MAX_PANEL_CURVES, 2 * MAX_PANEL_CURVES, MAX_LINES):
        for titled in candidates:
            sizes = Counter(tuple(key(cell) for key in titled.values()) for cell in curves)
            if len(sizes) <= MAX_PANELS and 1 < max(sizes.values()) <= max_curves:
                return titled
    return {}
