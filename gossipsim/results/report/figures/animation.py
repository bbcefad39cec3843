"""Animation of a run: its graph, with each node colored by its distance to the mean, next to its curves.

Reads nodes.jsonl (nodes), history.jsonl (curve) and summary.json (graph). The static parts are drawn once, and only the
moving ones for each frame, so a hundred frames take about a second.
"""

from __future__ import annotations

import io
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.collections import LineCollection
from matplotlib.colors import Colormap, LogNorm, Normalize
from matplotlib.figure import Figure
from numpy.typing import NDArray
from PIL import Image

from gossipsim.results.cells import Cell, Run
from gossipsim.results.files import safe_name, write_bytes
from gossipsim.results.metrics import Mode, format_label, is_finite, select_primary_metric
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.figures.axes import scale_horizontally, scale_vertically
from gossipsim.results.report.figures.settings import configure_matplotlib
from gossipsim.results.report.figures.topology import SHADES, GraphArtists
from gossipsim.results.report.graphs import Drawing, summary_to_graph
from gossipsim.results.report.labels import join_labels
from gossipsim.results.report.scales import compute_distance_limits
from gossipsim.results.report.style import Styles
from gossipsim.results.short_labels import shorten_labels
from gossipsim.results.study import Study
from gossipsim.results.within_round import select_for_axis
from gossipsim.utils.waiting import explain_wait

FORMATS = (".gif", ".mp4")
DISTANCE = "distance"
_HOLD_SECONDS = 1.5  # seconds of the last frame
_SIZE, _DPI = (8.8, 4.5), 100
_GRAPH_RECT = (0.02, 0.155, 0.45, 0.665)
_BAR_RECT = (0.12, 0.105, 0.25, 0.022)
_UPPER_RECT, _LOWER_RECT = (0.585, 0.53, 0.385, 0.32), (0.585, 0.125, 0.385, 0.32)
_MAX_LABELED_NODES = 40
_UNKNOWN_COLOR = (0.85, 0.85, 0.85, 1.0)
_INK, _MUTED, _FAINT = "#1d2430", "#5b6472", "#d5d9e0"
_RIM = "#3a4250"

Numbers = NDArray[np.float64]


@dataclass(frozen=True)
class AnimationOptions:
    """Options of an animation.

    Attributes:
        metric: the upper curve; default: the metric that ranks the report's table.
        value: color of the nodes: "distance" (to the mean) or a metric of their own, such as "local_test_accuracy".
        most: maximum number of frames.
        fps: frames per second.
    """

    metric: str | None = None
    value: str = DISTANCE
    most: int = 100
    fps: float = 12.0


@explain_wait("drawing the animation")
def animate(results: Study, run: Run, path: Path | None = None, options: AnimationOptions | None = None) -> Path:
    """Writes the animation of a run and returns its path, by default `animations/*.gif` in the experiment.

    Raises:
        ValueError: for an unknown format, a run without snapshots, a metric that was not recorded, or an .mp4 without
            ffmpeg.
    """
    options = options or AnimationOptions()
    path = path or build_default_path(results, run)
    _check_format(path)
    results = shorten_labels(results)
    run = next((short for short in results.runs if short.full_labels and short.directory == run.directory), run)
    film = build_film(results, run, options.metric, options.value, options.most)
    with mpl.rc_context():
        configure_matplotlib([film.title, film.subtitle])
        pictures = _render_frames(film)
    gif = path.suffix.lower() == ".gif"
    content = _encode_gif(pictures, film, options.fps) if gif else _encode_mp4(pictures, options.fps)
    write_bytes(path, content)
    return path


def build_default_path(results: Study, run: Run) -> Path:
    """`animations/<task>_<model>_<optimizer>_<cell>_seed_<s>.gif`."""
    parts = [*(run.labels[label] for label in ("task", "model", "optimizer", "cell")), f"seed_{run.seed}"]
    return results.directory / "animations" / f"{safe_name('_'.join(filter(None, parts)))}.gif"


def _check_format(path: Path) -> None:
    if path.suffix.lower() not in FORMATS:
        raise ValueError(f"-o: the file must end in {' or '.join(FORMATS)}, got {path.name!r}")
    if path.suffix.lower() == ".mp4" and shutil.which("ffmpeg") is None:
        raise ValueError("-o: an .mp4 needs ffmpeg, which is not installed here; install it, or write a .gif")


def _render_frames(film: Film) -> list[Image.Image]:
    """One picture per frame."""
    figure, panels = build_stage(film)
    canvas: Any = FigureCanvasAgg(figure)
    moving = [artist for panel in panels for artist in panel.moving]
    for artist in moving:
        artist.set_animated(True)
    canvas.draw()
    background = canvas.copy_from_bbox(figure.bbox)
    pictures = []
    for index in range(len(film.rounds)):
        canvas.restore_region(background)
        for panel in panels:
            panel.show(index)
            for artist in panel.moving:
                figure.draw_artist(artist)
        pictures.append(Image.fromarray(np.asarray(canvas.buffer_rgba())[..., :3].copy()))
    return pictures


def _encode_gif(pictures: Sequence[Image.Image], film: Film, fps: float) -> bytes:
    """Uses one palette for all frames, so that static parts are stored once."""
    palette_image = Image.new("P", (1, 1))
    palette_image.putpalette([level for color in build_palette(film.color) for level in color])
    frames = [picture.quantize(palette=palette_image, dither=Image.Dither.NONE) for picture in pictures]
    delays = [round(1000 / fps)] * (len(frames) - 1) + [round(1000 * _HOLD_SECONDS)]
    content = io.BytesIO()
    frames[0].save(content, "GIF", save_all=True, append_images=frames[1:], duration=delays, loop=0, disposal=1)
    return content.getvalue()


def _encode_mp4(pictures: Sequence[Image.Image], fps: float) -> bytes:
    """H.264 in a widely supported pixel format. ffmpeg has to write to a file, not a pipe."""
    width, height = pictures[0].size
    input_options = f"-f rawvideo -pix_fmt rgb24 -s {width}x{height} -r {fps:g} -i -"
    output_options = f"-vf scale={width - width % 2}:{height - height % 2} -pix_fmt yuv420p -movflags +faststart"
    with tempfile.TemporaryDirectory(prefix="gossipsim-") as folder:
        file = Path(folder) / "out.mp4"
        command = ["ffmpeg", "-loglevel", "error", *input_options.split(), *output_options.split(), str(file)]
        held_frames = [pictures[-1]] * round(fps * _HOLD_SECONDS)
        raw = b"".join(picture.tobytes() for picture in (*pictures, *held_frames))
        process = subprocess.run(command, input=raw, capture_output=True, check=False)
        if process.returncode:
            reason = process.stderr.decode(errors="replace").strip().splitlines()[-1:]
            raise ValueError(f"-o: ffmpeg could not write the .mp4: {' '.join(reason)}; write a .gif")
        return file.read_bytes()


@dataclass(frozen=True)
class Film:
    """The data of an animation: the round of each frame, and the `value` and `distances` of each node.

    Attributes:
        curve: (x, y): the metric at each evaluation, against rounds.
    """

    title: str
    subtitle: str
    graph: Any
    rounds: Numbers
    value: str
    mode: Mode | None
    values: Numbers  # (frames, nodes), NaN where unknown
    distances: Numbers  # (frames, nodes)
    metric: str
    cell: Cell
    curve: tuple[Numbers, Numbers]
    color: str


@dataclass(frozen=True)
class Panel:
    """`show(k)` updates the artists to frame k."""

    moving: list[Artist]
    show: Callable[[int], None]


def build_film(results: Study, run: Run, metric: str | None, value: str, max_frames: int) -> Film:
    """
    Raises:
        ValueError: for a run without frames, or a metric or value that it does not have.
    """
    frames = run.frames()
    if len(frames) < 2:
        raise ValueError(
            f"{run.directory}: no frames in nodes.jsonl (status {run.status}); runs of 2 to 256 nodes leave them, "
            'others with `trainer.params.log: {"nodes": 10}`'
        )
    metric = metric or select_primary_metric(run.last, run.modes) or "train_loss"
    curve = [(r["round"], r[metric]) for r in select_for_axis(run.history, "round") if is_finite(r.get(metric))]
    if not curve:
        recorded = [name for name in run.last if name not in ("epoch", "step", "round")]
        raise ValueError(f"--metric {metric}: not recorded; known here are {', '.join(recorded)}")
    available = list(dict.fromkeys(name for frame in frames for name in frame if name not in ("step", "round")))
    if value not in available:
        raise ValueError(f"--value {value}: not recorded; known here are {', '.join(available)}")
    indices = sorted({round(k) for k in np.linspace(0, len(frames) - 1, min(max_frames, len(frames)))})
    labels = run.labels
    cell = Cell(labels, run.swept, [run])
    return Film(
        title=join_labels([labels["task"], labels["model"], labels["optimizer"]]),
        subtitle=join_labels([labels["cell"], f"seed {run.seed}"]),
        graph=summary_to_graph(len(frames[0][DISTANCE]), run.summary["graph"]),
        rounds=np.array([float(frames[k]["round"]) for k in indices]),
        value=value,
        mode=run.mode(value),
        values=_fill_forward(frames, value)[indices],
        distances=_fill_forward(frames, DISTANCE)[indices],
        metric=metric,
        cell=cell,
        curve=(np.array([x for x, _ in curve], dtype=float), np.array([y for _, y in curve], dtype=float)),
        color=Styles.from_cells(results.cells).of(cell).color,
    )


def _fill_forward(frames: Sequence[Mapping[str, Any]], name: str) -> Numbers:
    """(frames, nodes); a frame without the value repeats the last one."""
    values = [None] * len(frames[0][DISTANCE])
    rows = []
    for frame in frames:
        values = frame.get(name, values)
        rows.append(values)
    return np.array(rows, dtype=float)  # None becomes NaN


def build_stage(film: Film) -> tuple[Figure, list[Panel]]:
    """The figure with all static parts, and the panels that move."""
    figure = Figure(figsize=_SIZE, dpi=_DPI, facecolor="white")
    figure.text(0.03, 0.945, film.title, size=12, color=_INK, va="center")
    figure.text(0.03, 0.895, film.subtitle, size=9, color=_MUTED, va="center")
    colors = _ColorScale.from_film(film)
    return figure, [
        _add_graph_panel(figure, film, colors),
        _add_curve_panel(figure, film),
        _add_distance_panel(figure, film, colors),
    ]


def build_palette(color: str) -> list[tuple[int, int, int]]:
    """At most 256 colors for all frames: shades of the nodes, and fades from white to the text and curve colors."""
    shades = SHADES(np.linspace(0, 1, 128))[:, :3]
    fades = [np.linspace(1, 0, steps)[:, None] for steps in (32, 24)]
    inks = [np.array(mpl.colors.to_rgb(name)) for name in (_INK, color)]
    mixed = [fade + (1 - fade) * ink for fade, ink in zip(fades, inks, strict=True)]
    return [(int(r), int(g), int(b)) for r, g, b in np.round(255 * np.concatenate([shades, *mixed]))]


@dataclass(frozen=True)
class _ColorScale:
    """The color scale of the nodes; light means close to the mean, or good."""

    scale: Normalize
    map: Colormap
    label: str

    @classmethod
    def from_film(cls, film: Film) -> _ColorScale:
        values = film.values
        if film.value == DISTANCE:
            low, high = compute_distance_limits(values, film.cell.runs[0])
            return cls(LogNorm(low, high, clip=True), SHADES, "distance to the mean")
        finite = values[np.isfinite(values)]
        low, high = (float(finite.min()), float(finite.max())) if finite.size else (0.0, 1.0)
        label = format_label(film.value.removeprefix("local_")) + " of the node's own model"
        scale = Normalize(low, high if high > low else low + (abs(low) or 1.0), clip=True)
        return cls(scale, SHADES.reversed() if film.mode == "max" else SHADES, label)

    def __call__(self, values: Numbers) -> NDArray[np.float64]:
        """(n,) -> (n, 4)."""
        positive = np.where(values <= 0, self.scale.vmin or 0.0, values) if isinstance(self.scale, LogNorm) else values
        shades = np.array(self.map(self.scale(np.nan_to_num(positive, nan=0.0, posinf=np.inf))))
        shades[np.isnan(values)] = _UNKNOWN_COLOR
        return shades


def _add_graph_panel(figure: Figure, film: Film, colors: _ColorScale) -> Panel:
    graph = GraphArtists(figure.add_axes(_GRAPH_RECT), Drawing.from_graph(film.graph))
    round_label = figure.text(0.245, 0.835, "", size=11, color=_INK, ha="center", va="center")
    _add_color_bar(figure, colors)

    def show(frame: int) -> None:
        graph.paint(colors(film.values[frame]))
        round_label.set_text(f"round {film.rounds[frame]:g}")

    return Panel([graph.dots, *graph.labels, round_label], show)


def _add_color_bar(figure: Figure, colors: _ColorScale) -> None:
    axes = figure.add_axes(_BAR_RECT)
    mappable = mpl.cm.ScalarMappable(norm=colors.scale, cmap=colors.map)
    bar = figure.colorbar(mappable, cax=axes, orientation="horizontal")
    bar.outline.set_visible(False)
    bar.minorticks_off()
    ends = (colors.scale.vmin or 0.0, colors.scale.vmax or 1.0)
    prefix = "≤ " if isinstance(colors.scale, LogNorm) else ""
    bar.set_ticks(list(ends), labels=[f"{prefix}{ends[0]:.2g}", f"{ends[1]:.2g}"])
    axes.tick_params(length=2, labelsize=7, colors=_MUTED)
    axes.set_xlabel(colors.label, size=8, color=_MUTED, labelpad=2)


def _add_curve_panel(figure: Figure, film: Film) -> Panel:
    """The metric of the averaged model."""
    x, y = film.curve
    axes = figure.add_axes(_UPPER_RECT)
    line = Curve("", "", x, y, None)
    scale_vertically(axes, [line], film.metric, [film.cell], bands=False)
    _set_round_axis(axes, film)
    axes.tick_params(labelbottom=False)
    axes.set_xlabel("")
    axes.plot(x, y, color=_FAINT, linewidth=1.6)
    (past,) = axes.plot([], [], color=film.color, linewidth=1.8)
    (dot,) = axes.plot([], [], "o", color=film.color, markersize=7, markeredgecolor="white", markeredgewidth=1.2)
    log = axes.get_yscale() == "log"

    def interpolate(position: float) -> float:
        """On the line that is drawn, between two evaluations."""
        if log and (y > 0).all():
            return float(np.exp(np.interp(position, x, np.log(y))))
        return float(np.interp(position, x, y))

    def show(frame: int) -> None:
        now = film.rounds[frame]
        before = x <= now
        past.set_data([*x[before], now], [*y[before], interpolate(now)])
        dot.set_data([now], [interpolate(now)])

    return Panel([past, dot], show)


def _add_distance_panel(figure: Figure, film: Film, colors: _ColorScale) -> Panel:
    """The distance of each node to the mean."""
    axes = figure.add_axes(_LOWER_RECT)
    low, high = compute_distance_limits(film.distances, film.cell.runs[0])
    heights = np.clip(np.nan_to_num(film.distances, nan=high), low, high)
    scale_vertically(axes, [Curve("", "", film.rounds, column, None) for column in heights.T], "consensus", bands=False)
    _set_round_axis(axes, film)
    axes.set_ylabel("distance to the mean")
    axes.set_xlabel("round")
    thin = {"linewidths": 0.7 if heights.shape[1] <= _MAX_LABELED_NODES else 0.4}
    lines = [np.column_stack([film.rounds, column]) for column in heights.T]
    axes.add_collection(LineCollection(lines, colors=_FAINT, **thin), autolim=False)
    past = LineCollection([], colors="#8a93a3", alpha=0.8, **thin)
    axes.add_collection(past, autolim=False)
    area = 42.0 if heights.shape[1] <= _MAX_LABELED_NODES else 14.0
    dots = axes.scatter([film.rounds[0]] * heights.shape[1], heights[0], s=area, zorder=3)
    dots.set(linewidths=0.7, edgecolors=_RIM, clip_on=False)

    def show(frame: int) -> None:
        past.set_segments([line[: frame + 1] for line in lines])
        dots.set_offsets(np.column_stack([np.full(heights.shape[1], film.rounds[frame]), heights[frame]]))
        dots.set_facecolor(list(map(tuple, colors(film.values[frame]))))

    return Panel([past, dots], show)


def _set_round_axis(axes: Axes, film: Film) -> None:
    """The same horizontal axis for both curves."""
    ends = np.array([0.0, max(film.rounds[-1], film.curve[0][-1])])
    scale_horizontally(axes, [Curve("", "", ends, ends, None)], "round")
    axes.grid(visible=True)
    axes.tick_params(colors=_MUTED)
    axes.spines[["left", "bottom"]].set_color("#aab1bd")
    axes.yaxis.label.set_color(_INK)
