"""The frame shared by the figures of one task and model: panels, title, legend and notes.

The space for tick labels and the legend is computed here, since matplotlib's layout engine draws everything twice.
"""

from __future__ import annotations

import itertools
import re
import textwrap
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.text import Text

from gossipsim.config.names import distinct
from gossipsim.report.style import TOPOLOGY, Composition, Style, Styles
from gossipsim.results import Cell

# Inches. The default width is a column of a two-column paper.
WIDTH = 3.5
_PLOT, _WIDE_ROW, _ROW = 1.95, 1.45, 1.15  # heights of panels: the only one, one of a column, one of two columns
_LEFT, _RIGHT, _TOP, _UNTITLED, _BOTTOM = 0.6, 0.1, 0.24, 0.08, 0.4
_ABOVE, _BETWEEN = 0.23, 0.2  # the title of a panel; between two columns
HALF = (WIDTH - _LEFT - _RIGHT - _BETWEEN) / 2  # width of a panel of two columns, in a figure of the default width
_LETTERS = 76  # of a note, in a line of the default width
_ENTRY, _NOTE = 0.15, 0.1
_HANDLE, _DOT, _CHARACTER = 0.42, 0.2, 0.054  # a piece of line, a marker alone, a letter
_APART = 0.1  # between an entry and the next
_SIDE_BY_SIDE = 6  # curves in a panel of half the width, of two
NEUTRAL = "#444444"
MUTED = "#666666"
GUIDE = (0, (1, 1.5))


@dataclass(frozen=True)
class Frame:
    """A figure without its curves; ``panels`` maps titles to axes."""

    figure: Figure
    panels: dict[str, Axes]
    across: Text
    up: Text
    facets: Facets
    guided: bool = False

    def label(self) -> None:
        """One label for all panels, and tick labels at the outer ones only."""
        axes = list(self.panels.values())
        self.across.set_text(axes[0].get_xlabel())
        self.up.set_text(axes[0].get_ylabel())
        for one in axes:
            one.set_xlabel("")
            one.set_ylabel("")


@dataclass(frozen=True)
class _Block:
    """Entries of one kind (colors, dashes or markers), in as many columns as fit."""

    handles: list[Line2D]
    width: float

    @property
    def handle(self) -> float:
        return _HANDLE if any(handle.get_linestyle() != "None" for handle in self.handles) else _DOT

    @property
    def columns(self) -> list[float]:
        """Widths of the columns, entries running along the rows."""
        letters = (len(str(handle.get_label())) for handle in self.handles)
        widths = [self.handle + _CHARACTER * (count + 1) + _APART for count in letters]
        for count in range(len(widths), 1, -1):
            columns = [max(widths[number::count]) for number in range(count)]
            if sum(columns) <= self.width - 0.1:
                return columns
        return [max(widths)]

    @property
    def height(self) -> float:
        return _ENTRY * -(-len(self.handles) // len(self.columns))

    def draw(self, figure: Figure, top: float) -> None:
        """Rows from `top` (inches) down. A Legend would take a third of the time of the whole figure."""
        across, up = 1 / self.width, 1 / figure.get_figheight()
        columns = self.columns
        left = max(0.0, (self.width - sum(columns)) / 2)
        for number, handle in enumerate(self.handles):
            row, column = divmod(number, len(columns))
            x, y = left + sum(columns[:column]), (top - (row + 0.5) * _ENTRY) * up
            begin, middle, end = (x + offset * self.handle for offset in (0.1, 0.45, 0.8))
            handle.set_data([begin * across, middle * across, end * across], [y, y, y])
            handle.set(transform=figure.transFigure, markevery=[1])
            figure.add_artist(handle)
            figure.text((x + self.handle) * across, y, str(handle.get_label()), fontsize=7, va="center_baseline")


def frame(
    cells: Sequence[Cell],
    facets: Facets,
    title: str,
    notes: Sequence[str],
    *,
    dashes: bool = True,
    guide: str = "",
    most_columns: int = 2,
    handles: list[Line2D] | None = None,
    width: float = WIDTH,
) -> Frame:
    """An empty figure, tall enough for its legend.

    Args:
        title: above the panels; "" leaves no space for one.
        dashes: whether lines are drawn, so that dashes have a meaning.
        guide: legend entry of the thin dotted line of theory, if there is one.
        most_columns: maximum columns of panels; 1 if tick labels need the full width.
        handles: legend entries; default: the meaning of colors, dashes and markers.
        width: width of the figure in inches.
    """
    kinds = handles_of(cells, facets, dashes=dashes) if handles is None else [handles]
    blocks = [_Block(entries, width) for entries in kinds if entries]
    if guide:
        blocks.append(_Block([Line2D([], [], color=MUTED, linestyle=GUIDE, linewidth=0.9, label=guide)], width))
    lines = textwrap.wrap(" ".join(notes), int(_LETTERS * width / WIDTH))
    legend = sum(block.height + 0.04 for block in blocks)
    below = _BOTTOM + legend + _NOTE * len(lines) + 0.08
    names = list(dict.fromkeys(facets.of(cell) for cell in cells))
    most = max(sum(facets.of(cell) == name for cell in cells) for name in names)
    columns = 1 if most_columns == 1 or len(names) == 1 or (len(names) == 2 and most > _SIDE_BY_SIDE) else 2
    rows = -(-len(names) // columns)
    plot = _PLOT if len(names) == 1 else (_WIDE_ROW if columns == 1 else _ROW if rows > 1 else _WIDE_ROW)
    above = _ABOVE if len(names) > 1 else 0.0
    tall = rows * (plot + above)
    height = (_TOP if title else _UNTITLED) + tall + below
    figure = Figure(figsize=(width, height))
    wide = (width - _LEFT - _RIGHT - (columns - 1) * _BETWEEN) / columns
    panels = {}
    titles = shortened(names, int(wide / _CHARACTER))
    for number, name in enumerate(names):
        row, column = divmod(number, columns)
        left, bottom = _LEFT + column * (wide + _BETWEEN), below + tall - (row + 1) * (plot + above)
        axes = figure.add_axes((left / width, bottom / height, wide / width, plot / height))
        axes.grid(visible=True, which="major")
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_label_coords(0, 0)  # empty labels, whose position need not be computed
        axes.tick_params(labelleft=column == 0, labelbottom=number + columns >= len(names))
        if above:
            up = (bottom + plot + 0.05) / height
            figure.text(left / width, up, titles[name], fontsize=7, color=NEUTRAL, va="baseline")
        panels[name] = axes
    # Labels at fixed places: to find places, matplotlib measures every tick label again.
    middle = (_LEFT + width - _RIGHT) / 2 / width
    across = figure.text(middle, (below - 0.29) / height, "", fontsize=8, ha="center", va="center_baseline")
    beside = figure.text(0.09 / width, (below + (tall - above) / 2) / height, "", fontsize=8, rotation=90, ha="center")
    beside.set_verticalalignment("center")
    heading = shorten(title, int(LONGEST * width / WIDTH))
    figure.text(_LEFT / width, 1 - 0.14 / height, heading, color=NEUTRAL, va="center_baseline")
    top = below - _BOTTOM
    for block in blocks:
        block.draw(figure, top)
        top -= block.height + 0.04
    figure.text(0.07 / width, 0.05 / height, "\n".join(lines), fontsize=6, color=MUTED, va="bottom")
    return Frame(figure, panels, across, beside, facets, bool(guide))


def handles_of(cells: Sequence[Cell], facets: Facets, *, dashes: bool = True) -> list[list[Line2D]]:
    """The meaning of colors, dashes and markers, in the order of the configuration.

    Leaves out kinds with a single value, and those in the titles of the panels.
    """
    styles = facets.styles
    names = {"optimizer": styles.group, "topology": styles.topology, "rest": styles.rest}
    shown: dict[str, dict[str, Style]] = {kind: {} for kind in names}
    for cell in cells:
        style = styles(cell.labels["optimizer"], cell.labels["cell"])
        for kind, name in names.items():
            shown[kind].setdefault(name(cell.labels["optimizer" if kind == "optimizer" else "cell"]), style)
    blocks = []
    for kind in dict.fromkeys((styles.coloured, *(["topology"] if dashes else []), styles.marked)):
        told = kind == "topology" and facets.tells_topology
        if not told and (len(shown[kind]) > 1 or kind == "optimizer"):
            short = shortened(styles.names(kind))  # the same in all figures, whichever names are in them
            there = [name for name in short if name in shown[kind]]
            blocks.append([_handle(kind, short[name], shown[kind][name], styles, dashes) for name in there])
    return blocks


def _handle(kind: str, name: str, style: Style, styles: Styles, dashes: bool) -> Line2D:
    """A sample of what this kind determines: color, dash or marker."""
    coloured, marked = kind == styles.coloured, kind == styles.marked
    dashed = kind == "topology" and dashes
    return Line2D(
        [],
        [],
        color=style.colour if coloured else NEUTRAL,
        linestyle=style.dash if dashed else "-" if coloured else "",
        linewidth=1.3 if dashed or marked else 2.4,
        marker=style.marker if marked else "",
        label=name or "—",
    )


# Small multiples: splits the curves of a crowded figure into panels by swept values.
#
# Panels are made for one or two of the swept paths, first of those that have neither a color nor a dash pattern.

CROWDED = 8  # curves in one panel
FULL = 12  # curves that a panel of several may hold
MOST_LINES = 48  # in any panel; more cannot be told apart
MOST_PANELS = 6

_Key = Callable[[Cell], str]


@dataclass(frozen=True)
class Facets:
    """The panels of a figure; ``of`` gives the title of a cell's panel, ``paths`` the swept paths in it."""

    styles: Styles
    paths: tuple[str, ...] = ()
    keys: tuple[_Key, ...] = field(default=(), repr=False)

    def of(self, cell: Cell) -> str:
        return ", ".join(key(cell) for key in self.keys)

    @property
    def tells_topology(self) -> bool:
        return TOPOLOGY in self.paths


def facets(
    cells: Sequence[Cell], styles: Styles, parts: Composition, *, without: Collection[str] = (), share: int = 1
) -> Facets:
    """A single panel if there are few curves, else the smallest number of panels that separates them.

    Args:
        without: swept paths that the figure shows otherwise.
        share: number of cells per curve.
    """
    plain = Facets(styles.within(parts.rest(without)) if without else styles)
    if len(cells) <= CROWDED * share:
        return plain
    choices = _dimensions(cells, plain.styles, parts, without)
    for most in (CROWDED, FULL, 2 * FULL, MOST_LINES):
        for count in (1, 2):
            for chosen in itertools.combinations(choices, count):
                keys = tuple(choices[path] for path in chosen)
                sizes = Counter(tuple(key(cell) for key in keys) for cell in cells)
                if 2 <= len(sizes) <= MOST_PANELS and max(sizes.values()) <= most * share:
                    return Facets(_left(styles, parts, (*without, *chosen)), chosen, keys)
    return plain


def _left(styles: Styles, parts: Composition, told: tuple[str, ...]) -> Styles:
    return styles.within(parts.rest([path for path in told if path != TOPOLOGY]))


def _dimensions(cells: Sequence[Cell], styles: Styles, parts: Composition, without: Collection[str]) -> dict[str, _Key]:
    """The swept paths that can form panels, best candidates first."""

    def value(path: str) -> _Key:
        return lambda cell: parts.value(cell.labels["cell"], path)

    found: dict[str, _Key] = {path: value(path) for path in parts.paths() if path not in without}
    topology: dict[str, _Key] = {} if TOPOLOGY in without else {TOPOLOGY: lambda c: styles.topology(c.labels["cell"])}
    found = topology | found if styles.coloured == "rest" else found | topology
    return {path: key for path, key in found.items() if len({key(cell) for cell in cells}) > 1}


# Shortens names to the available space, keeping them distinct.

LONGEST = 48  # characters in the width of a figure
_NUMBERED = 5  # characters of " #12"
_WORD = re.compile(r"[^\s,;:=(/_-]*[\s,;:=(/_-]+|[^\s,;:=(/_-]+")
_LOOSE = " ,;"  # what may go beside an ellipsis


def shorten(text: str, longest: int = LONGEST) -> str:
    """One line of at most `longest` characters, with the middle left out.

    >>> shorten("a name that is long", 12)
    'a name…long'
    """
    text = " ".join(text.split())
    half = longest // 2
    return text if len(text) <= longest else f"{text[:half].rstrip()}…{text[1 - half :].lstrip()}"


def shortened(names: Iterable[str], longest: int = LONGEST) -> dict[str, str]:
    """Each name in at most `longest` characters; names that would become equal keep the parts in which they differ.

    >>> names = ["momentum SGD, lr=0.1, no weight decay", "momentum SGD, lr=0.2, no weight decay"]
    >>> list(shortened(names, 24).values())
    ['momentum SGD, lr=0.1…', 'momentum SGD, lr=0.2…']
    """
    found = {name: shorten(name, longest) for name in names}
    for group in _alike(found):
        found |= dict(zip(group, _differing(group, longest), strict=True))
    for group in _alike(found):  # they differ in more than there is room for
        found |= {name: shorten(name, longest - _NUMBERED) for name in group}
    return dict(zip(found, distinct(list(found.values())), strict=True))


def compounds(rows: Sequence[Sequence[str]], longest: int = LONGEST) -> list[str]:
    """Names of several parts, such as an optimizer and a topology; long parts use the space that short ones leave.

    >>> compounds([["momentum SGD, lr=0.1, no weight decay", "ring"], ["Adam", "ring"]], 30)
    ['momentum SGD…eight decay, ring', 'Adam, ring']
    """
    columns = [list(dict.fromkeys(column)) for column in zip(*rows, strict=True)]
    room, short = longest - 2 * (len(columns) - 1), dict[int, dict[str, str]]()
    widest = {number: max(map(len, column)) for number, column in enumerate(columns)}
    for done, number in enumerate(sorted(widest, key=widest.__getitem__)):
        share = min(widest[number], room // (len(columns) - done))
        short[number] = shortened(columns[number], share)
        room -= share
    return [", ".join(filter(None, (short[number][part] for number, part in enumerate(row)))) for row in rows]


def _alike(found: dict[str, str]) -> list[list[str]]:
    groups: dict[str, list[str]] = {}
    for name, text in found.items():
        groups.setdefault(text, []).append(name)
    return [group for group in groups.values() if len(group) > 1]


def _differing(names: Sequence[str], longest: int) -> list[str]:
    """The words in which names differ, the word before each, and as much of the beginning as fits."""
    rows = _aligned([_WORD.findall(" ".join(name.split())) for name in names])
    columns = range(len(rows[0]))
    kept = {column for column in columns if len({row[column] for row in rows}) > 1}

    def fits(column: int) -> bool:
        return all(len(_joined(row, kept | {column})) <= longest for row in rows)

    kept |= {column - 1 for column in sorted(kept) if column and fits(column - 1)}
    for column in itertools.takewhile(fits, columns):
        kept.add(column)
    return [shorten(_joined(row, kept), longest) for row in rows]


def _aligned(rows: list[list[str]]) -> list[list[str]]:
    """Rows with equal numbers of words: if they differ, everything between the common ends counts as one word."""
    if len(set(map(len, rows))) == 1:
        return rows
    start = _shared(rows)
    end = _shared([row[start:][::-1] for row in rows])
    return [[*row[:start], "".join(row[start : len(row) - end]), *row[len(row) - end :]] for row in rows]


def _shared(rows: list[list[str]]) -> int:
    """How many words rows have in common at their beginning."""
    return sum(1 for _ in itertools.takewhile(lambda words: len(set(words)) == 1, zip(*rows, strict=False)))


def _joined(words: Sequence[str], kept: set[int]) -> str:
    """The kept words, an ellipsis for each stretch of others."""
    text = ""
    for number, word in enumerate(words):
        if number in kept:
            text += word.lstrip(_LOOSE) if text.endswith("…") else word
        elif not text.endswith("…"):
            text = f"{text.rstrip(_LOOSE)}…"
    return text.strip()
