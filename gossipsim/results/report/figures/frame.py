"""The frame shared by the figures of one task and model: panels and legend. Title and note are optional.

The space for tick labels and the legend is computed here, since matplotlib's layout engine draws everything twice.
"""

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.text import Text
from matplotlib.textpath import text_to_path

from gossipsim.results.cells import Cell
from gossipsim.results.report.facets import Facets
from gossipsim.results.report.figures.names import MAX_NAME_LENGTH, fit_names, shorten_name
from gossipsim.results.report.figures.settings import scale_line
from gossipsim.results.report.style import Style, Styles

# Inches. The default width is a column of a two-column paper; three or four panels in a row take both.
WIDTH = 3.5
_MIN_PANEL_WIDTH = 1.0
# heights of panels: the only one, one of a column, one of two columns
_PLOT_HEIGHT, _WIDE_ROW_HEIGHT, _ROW_HEIGHT = 1.95, 1.45, 1.15
_LEFT, _RIGHT, _TOP, _UNTITLED, _BOTTOM = 0.6, 0.1, 0.24, 0.08, 0.4
_PANEL_TITLE, _COLUMN_GAP = 0.22, 0.2  # the title of a panel; between two columns
_NOTE_LETTERS = 76  # of a note, in a line of the default width
_ENTRY, _NOTE = 0.15, 0.1
_LINE = 0.125  # a further line of a name
_HANDLE, _DOT, _CHARACTER = 0.42, 0.2, 0.054  # a piece of line, a marker alone, a letter
_ENTRY_GAP = 0.1  # between an entry and the next
_MAX_HALF_PANEL_CURVES = 6  # curves in a panel of half the width, of two
NEUTRAL = "#444444"
MUTED = "#666666"
GUIDE_DASH = (0, (1, 1.5))


@dataclass(frozen=True)
class Frame:
    """A figure without its curves; ``panels`` maps titles to axes."""

    figure: Figure
    panels: dict[str, Axes]
    x_label: Text
    y_label: Text

    def label(self) -> None:
        """One label for all panels, and tick labels at the outer ones only."""
        axes = list(self.panels.values())
        self.x_label.set_text(axes[0].get_xlabel())
        text, room = axes[0].get_ylabel(), 2 * (1 - self.y_label.get_position()[1]) * self.figure.get_figheight()
        lines = text.replace(", ", ",\n", 1) if _fit_font_size(text, 8, room) < 8 else text
        size = min(_fit_font_size(line, 7 if "\n" in lines else 8, room) for line in lines.split("\n"))
        self.y_label.set(text=lines, fontsize=size, linespacing=1.0)
        for panel in axes:
            panel.set_xlabel("")
            panel.set_ylabel("")
            panel.tick_params(axis="y", pad=0.5 if "\n" in lines else 3.5)  # a second line needs the room


@dataclass(frozen=True)
class _LegendBlock:
    """Entries of one kind (colors, dashes or markers), in as many columns as fit."""

    handles: list[Line2D]
    width: float

    @property
    def handle(self) -> float:
        return _HANDLE if any(handle.get_linestyle() != "None" for handle in self.handles) else _DOT

    @property
    def columns(self) -> list[float]:
        """Widths of the columns, entries running along the rows."""
        letters = (max(map(len, str(handle.get_label()).split("\n"))) for handle in self.handles)
        widths = [self.handle + _CHARACTER * (count + 1) + _ENTRY_GAP for count in letters]
        for count in dict.fromkeys(-(-len(widths) // rows) for rows in range(1, len(widths))):  # rows of equal length
            columns = [max(widths[index::count]) for index in range(count)]
            if sum(columns) <= self.width - 0.1:
                return columns
        return [max(widths)]

    @property
    def row_heights(self) -> list[float]:
        breaks = [str(handle.get_label()).count("\n") for handle in self.handles]
        count = len(self.columns)
        return [_ENTRY + _LINE * max(breaks[first : first + count]) for first in range(0, len(breaks), count)]

    @property
    def height(self) -> float:
        return sum(self.row_heights)

    def draw(self, figure: Figure, top: float) -> None:
        """Rows from `top` (inches) down. A Legend would take a third of the time of the whole figure."""
        x_scale, y_scale = 1 / self.width, 1 / figure.get_figheight()
        columns = self.columns
        heights = self.row_heights
        left = max(0.0, (self.width - sum(columns)) / 2)
        for index, handle in enumerate(self.handles):
            row, column = divmod(index, len(columns))
            x = left + sum(columns[:column])
            y = (top - sum(heights[:row]) - heights[row] / 2) * y_scale
            begin, middle, end = (x + offset * self.handle for offset in (0.1, 0.45, 0.8))
            handle.set_data([begin * x_scale, middle * x_scale, end * x_scale], [y, y, y])
            handle.set(transform=figure.transFigure, markevery=[1])
            figure.add_artist(handle)
            label = str(handle.get_label())
            alignment = "center" if "\n" in label else "center_baseline"
            figure.text((x + self.handle) * x_scale, y, label, fontsize=7, va=alignment)


def build_frame(
    cells: Sequence[Cell],
    facets: Facets,
    *,
    title: str = "",
    note: str = "",
    guide: str = "",
    panel_width: float | None = None,
    handles: list[Line2D] | None = None,
    width: float | None = None,
    baselines: Sequence[Line2D] = (),
) -> Frame:
    """An empty figure, tall enough for its legend.

    Args:
        title, note: texts above the panels and below the legend.
        guide: legend entry of the thin dotted line of theory, if there is one.
        panel_width: inches that each panel needs; default: as for curves.
        handles: legend entries; default: the meaning of colors, dashes and markers.
        width: width of the figure in inches; default: one or two columns of a paper, as the panels need.
        baselines: further legend entries, in rows of their own.
    """
    names, columns, width = _choose_layout(cells, facets, width, panel_width)
    blocks = _build_legend_blocks(cells, facets, handles, guide, width)
    if baselines:
        blocks.append(_LegendBlock(list(baselines), width))
    lines = textwrap.wrap(note, int(_NOTE_LETTERS * width / WIDTH))

    # Heights in inches, from the bottom: note, legend and axis, then the panels, then the title.
    below = _BOTTOM + sum(block.height + 0.04 for block in blocks) + _NOTE * len(lines) + (0.08 if lines else 0.02)
    rows = -(-len(names) // columns)
    plot_height = _choose_plot_height(len(names), rows, columns)
    titles = fit_names(names, int(_measure_panel_width(width, columns) / _CHARACTER))
    above = _PANEL_TITLE + _LINE * max(text.count("\n") for text in titles.values()) if any(names) else 0.0
    panels_height = rows * (plot_height + above)
    margin = 0.0 if above else _UNTITLED
    if title:
        margin = _TOP
    height = margin + panels_height + below

    figure = Figure(figsize=(width, height))
    FigureCanvasAgg(figure)
    panels = _add_panels(figure, titles, columns, top=below + panels_height, plot_height=plot_height, above=above)
    # Labels at fixed places: to find places, matplotlib measures every tick label again.
    middle = (_LEFT + width - _RIGHT) / 2 / width
    x_label = figure.text(middle, (below - 0.29) / height, "", fontsize=8, ha="center", va="center_baseline")
    center = (below + (panels_height - above) / 2) / height
    y_label = figure.text(0.03 / width, center, "", fontsize=8, rotation=90, ha="left", va="center", ma="center")
    if title:
        _draw_title(figure, title)
    top = below - _BOTTOM
    for block in blocks:
        block.draw(figure, top)
        top -= block.height + 0.04
    if lines:
        figure.text(0.07 / width, 0.05 / height, "\n".join(lines), fontsize=6, color=MUTED, va="bottom")
    return Frame(figure, panels, x_label, y_label)


def _choose_layout(
    cells: Sequence[Cell], facets: Facets, width: float | None, panel_width: float | None
) -> tuple[list[str], int, float]:
    """The titles of the panels, their number per row, and the width of the figure."""
    if panel_width and not width:
        _, columns = facets.arrange(cells)
        needed = _LEFT + columns * (panel_width + _COLUMN_GAP) - _COLUMN_GAP + _RIGHT
        width = WIDTH if needed <= WIDTH else 2 * WIDTH
    names, columns = _arrange_panels(cells, facets, width, panel_width or _MIN_PANEL_WIDTH)
    width = width or (WIDTH if columns <= 2 else 2 * WIDTH)
    return names, columns, width


def _build_legend_blocks(
    cells: Sequence[Cell], facets: Facets, handles: list[Line2D] | None, guide: str, width: float
) -> list[_LegendBlock]:
    handle_groups = build_legend_handles(cells, facets) if handles is None else [handles]
    blocks = [_LegendBlock(entries, width) for entries in handle_groups if entries]
    if guide:
        blocks.append(_LegendBlock([build_guide_handle(guide)], width))
    return blocks


def build_guide_handle(label: str) -> Line2D:
    return Line2D([], [], color=MUTED, linestyle=GUIDE_DASH, linewidth=scale_line(0.9), label=label)


def build_line_handle(label: str, style: Style) -> Line2D:
    return Line2D([], [], color=style.color, linestyle=style.dash, marker=style.marker, label=label)


def _choose_plot_height(panels: int, rows: int, columns: int) -> float:
    """The height of a panel. Panels in a grid are the lowest, so that the figure fits on a page."""
    if panels == 1:
        return _PLOT_HEIGHT
    if columns > 1 and rows > 1:
        return _ROW_HEIGHT
    return _WIDE_ROW_HEIGHT


def _arrange_panels(
    cells: Sequence[Cell], facets: Facets, width: float | None, panel_width: float
) -> tuple[list[str], int]:
    """The titles of the panels, and the number of columns that fit the width."""
    names, columns = facets.arrange(cells)
    lines = {(facets.get_title(cell), facets.styles.of(cell)) for cell in cells}
    if len(names) == 2 and len(lines) > 2 * _MAX_HALF_PANEL_CURVES and width is None:
        return names, 1
    room = (width or 2 * WIDTH) - _LEFT - _RIGHT + _COLUMN_GAP
    return names, max(1, min(columns, int(room / (panel_width + _COLUMN_GAP))))


def _measure_panel_width(width: float, columns: int) -> float:
    return (width - _LEFT - _RIGHT - (columns - 1) * _COLUMN_GAP) / columns


def _add_panels(
    figure: Figure, titles: Mapping[str, str], columns: int, *, top: float, plot_height: float, above: float
) -> dict[str, Axes]:
    """Adds rows of axes from `top` down, with `above` for each title. All lengths are inches."""
    width, height = figure.get_figwidth(), figure.get_figheight()
    panel_width = _measure_panel_width(width, columns)
    panels = {}
    for index, name in enumerate(titles):
        row, column = divmod(index, columns)
        left = _LEFT + column * (panel_width + _COLUMN_GAP)
        bottom = top - (row + 1) * (plot_height + above)
        axes = figure.add_axes((left / width, bottom / height, panel_width / width, plot_height / height))
        axes.grid(visible=True, which="major")
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_label_coords(0, 0)  # empty labels, whose position need not be computed
        axes.tick_params(labelleft=column == 0, labelbottom=index + columns >= len(titles))
        if above:
            position = (left + panel_width / 2) / width, (bottom + plot_height + 0.05) / height
            size = min(_fit_font_size(line, 8, panel_width + _RIGHT) for line in titles[name].split("\n"))
            figure.text(*position, titles[name], fontsize=size, ha="center", va="baseline")
        panels[name] = axes
    return panels


def _draw_title(figure: Figure, title: str) -> None:
    width, height = figure.get_figwidth(), figure.get_figheight()
    heading = shorten_name(title, int(MAX_NAME_LENGTH * width / WIDTH))
    size = _fit_font_size(heading, 8, width - _LEFT - _RIGHT)
    figure.text(_LEFT / width, 1 - 0.14 / height, heading, fontsize=size, color=NEUTRAL, va="center_baseline")


def _fit_font_size(text: str, size: float, inches: float) -> float:
    """The font size, reduced if the text would be wider than `inches`."""
    points, _, _ = text_to_path.get_text_width_height_descent(text, FontProperties(size=size), ismath=False)
    return size * min(1.0, 72 * inches / max(1.07 * points, 1.0))  # hinting widens text in a PNG


def build_legend_handles(cells: Sequence[Cell], facets: Facets) -> list[list[Line2D]]:
    """The meaning of colors, dashes and markers, in the order of the configuration.

    Leaves out kinds with a single value, and those in the titles of the panels.
    """
    styles = facets.styles
    blocks = []
    dimensions = (styles.color_dimension, "topology", styles.marker_dimension)
    for dimension in dict.fromkeys(dimensions):
        used: dict[str, Style] = {}
        for cell in cells:
            used.setdefault(styles.describe(cell.labels["optimizer"], cell.labels["cell"])[dimension], styles.of(cell))
        names_method = dimension == "optimizer" or (bool(styles.paired) and dimension == styles.color_dimension)
        names_graph = dimension == styles.color_dimension == "topology"  # the other graphs may be baselines
        if dimension not in styles.titled and (len(used) > 1 or names_method or names_graph):
            short = fit_names(styles.names(dimension))  # the same in all figures, whichever names are in them
            present = [name for name in short if name in used]
            blocks.append([_build_handle(dimension, short[name], used[name], styles) for name in present])
    return blocks


def _build_handle(dimension: str, name: str, style: Style, styles: Styles) -> Line2D:
    """A sample of what this kind determines: color, dash or marker."""
    colored, marked = dimension == styles.color_dimension, dimension == styles.marker_dimension
    dashed = colored if styles.dashes_follow_colors else dimension == "topology"
    linestyle: Any = "-" if colored else ""
    if dashed:
        linestyle = style.dash
    return Line2D(
        [],
        [],
        color=style.color if colored else NEUTRAL,
        linestyle=linestyle,
        linewidth=1.3 if dashed or marked else 2.4,
        marker=style.marker if marked else "",
        label=name or "—",
    )
