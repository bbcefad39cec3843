"""A chart is a figure before it has axes. The report and `Results.plot` draw the same charts on their own axes."""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from gossipsim.results.cells import Cell
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import Facets
from gossipsim.results.report.figures.frame import Frame, build_frame
from gossipsim.results.report.style import Styles


@dataclass(frozen=True)
class Chart:
    """Some cells in the panels of their `facets`.

    Attributes:
        draw: Draws on the axes of each panel, which it gets by their titles.
        handles: The entries of the legend.
        baselines: Further entries, for horizontal lines.
        notes: The sentences of the caption.
        has_curves: Whether its lines are curves, which leave room for a legend among them.
        explains_styles: Whether a legend with little room may explain colors, dashes and markers instead of each line.
        guide: The entry of the dotted line of theory, if it has one.
        needs_x_label: False if the names along the horizontal axis can do without its label.
        panel_width, width: The inches that a panel needs, and those that the user has chosen for the figure.
        title, note: Texts above and below the figure.
        place_handles: An entry for each name on the horizontal axis, for axes that have other dots, too.
        has_own_scales: Whether each panel has its own axes, as it shows another task.
    """

    cells: Sequence[Cell]
    facets: Facets
    draw: Callable[[Mapping[str, Axes]], None]
    handles: list[Line2D]
    baselines: Sequence[Line2D] = ()
    notes: Sequence[str] = ()
    has_curves: bool = False
    explains_styles: bool = False
    guide: str = ""
    needs_x_label: bool = True
    panel_width: float | None = None
    width: float | None = None
    title: str = ""
    note: str = ""
    place_handles: Sequence[Line2D] = ()
    has_own_scales: bool = False

    @property
    def caption(self) -> str:
        return " ".join(self.notes)


class ChoosePanels(Protocol):
    """Divides cells into panels. The figure shows the paths in `without` otherwise."""

    def __call__(
        self, cells: Sequence[Cell], styles: Styles, parts: Composition, *, without: Collection[str] = ()
    ) -> Facets: ...


def frame_chart(chart: Chart) -> Frame:
    """The empty figure of a chart in the report."""
    return build_frame(
        chart.cells,
        chart.facets,
        title=chart.title,
        note=chart.note,
        guide=chart.guide,
        panel_width=chart.panel_width,
        handles=None if chart.explains_styles else chart.handles,
        width=chart.width,
        baselines=chart.baselines,
    )


def render_chart(chart: Chart, frame: Frame | None = None) -> Figure:
    """The figure of a chart in the report. It may replace the curves in the `frame` of a chart of the same cells."""
    frame = frame or frame_chart(chart)
    for axes in frame.panels.values():
        for artist in [*axes.lines, *axes.collections, *axes.texts]:
            artist.remove()
    chart.draw(frame.panels)
    if not chart.needs_x_label and any(map(_has_wrapped_names, frame.panels.values())):
        for axes in frame.panels.values():
            axes.set_xlabel("")  # a frame has fixed margins, so further lines of names need this room
    frame.label()
    return frame.figure


def _has_wrapped_names(axes: Axes) -> bool:
    return any("\n" in label.get_text() for label in axes.get_xticklabels())


def format_call(*arguments: object, **options: object) -> str:
    """The call of `Results.plot` that draws a chart. Empty options are left out.

    >>> format_call("test_loss", x="step", panels=True, final=False)
    'plot("test_loss", x="step", panels=True)'
    """
    texts = [*map(_format_value, arguments)]
    texts += [f"{name}={_format_value(value)}" for name, value in options.items() if value]
    return f"plot({', '.join(texts)})"


def _format_value(value: object) -> str:
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{_format_value(key)}: {_format_value(item)}' for key, item in value.items())}}}"
    return repr(value) if isinstance(value, bool) else json.dumps(value, ensure_ascii=False)
