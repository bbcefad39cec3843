"""Animation of a run: its graph, with each node colored by its distance to the mean, next to its curves.

Reads nodes.jsonl (nodes), history.jsonl (curve) and summary.json (graph). The static parts are drawn once, and only the
moving ones for each frame, so a hundred frames take about a second.
"""

from __future__ import annotations

import io
import shutil
import subprocess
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
from matplotlib.colors import LogNorm, Normalize
from matplotlib.figure import Figure
from numpy.typing import NDArray
from PIL import Image

from gossipsim.report import metrics as names
from gossipsim.report.curves import Curve
from gossipsim.report.figures.axes import scale_horizontally, scale_vertically
from gossipsim.report.figures.settings import set_up
from gossipsim.report.figures.topology import SHADES, GraphArtists
from gossipsim.report.graphs import Drawing, graph_of
from gossipsim.report.scales import distance_limits
from gossipsim.report.style import Styles
from gossipsim.results import Mode, Results, Run, is_finite, safe_name
from gossipsim.results.files import write_bytes

FORMATS = (".gif", ".mp4")
DISTANCE = "distance"
_HOLD = 1.5  # seconds of the last frame
_SIZE, _DPI = (8.8, 4.5), 100
_GRAPH = (0.02, 0.155, 0.45, 0.665)
_BAR = (0.12, 0.105, 0.25, 0.022)
_UPPER, _LOWER = (0.585, 0.53, 0.385, 0.32), (0.585, 0.125, 0.385, 0.32)
_LABELLED = 40
_UNKNOWN = (0.85, 0.85, 0.85, 1.0)
_INK, _MUTED, _FAINT = "#1d2430", "#5b6472", "#d5d9e0"
_RIM = "#3a4250"

Numbers = NDArray[np.float64]


@dataclass(frozen=True)
class Look:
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


def animate(results: Results, run: Run, path: Path | None = None, look: Look | None = None) -> Path:
    """Writes the animation of a run and returns its path, by default `animations/*.gif` in the experiment.

    Raises:
        ValueError: for an unknown format, a run without snapshots, a metric that was not recorded, or an .mp4 without
            ffmpeg.
    """
    look = look or Look()
    path = path or default_path(results, run)
    _check_format(path)
    shown = film(results, run, look.metric, look.value, look.most)
    with mpl.rc_context():
        set_up([shown.title, shown.subtitle])
        pictures = _pictures(shown)
    gif = path.suffix.lower() == ".gif"
    content = _gif(pictures, shown, look.fps) if gif else _mp4(pictures, look.fps)
    write_bytes(path, content)
    return path


def default_path(results: Results, run: Run) -> Path:
    """`animations/<task>_<model>_<optimizer>_<cell>_seed_<s>.gif`."""
    parts = [*(run.labels[label] for label in ("task", "model", "optimizer", "cell")), f"seed_{run.seed}"]
    return results.directory / "animations" / f"{safe_name('_'.join(filter(None, parts)))}.gif"


def _check_format(path: Path) -> None:
    if path.suffix.lower() not in FORMATS:
        raise ValueError(f"-o: the file must end in {' or '.join(FORMATS)}, got {path.name!r}")
    if path.suffix.lower() == ".mp4" and shutil.which("ffmpeg") is None:
        raise ValueError("-o: an .mp4 needs ffmpeg, which is not installed here; install it, or write a .gif")


def _pictures(shown: Film) -> list[Image.Image]:
    """One picture per frame."""
    figure, panels = stage(shown)
    canvas: Any = FigureCanvasAgg(figure)
    moving = [artist for panel in panels for artist in panel.moving]
    for artist in moving:
        artist.set_animated(True)
    canvas.draw()
    still = canvas.copy_from_bbox(figure.bbox)
    return [_picture(figure, canvas, still, panels, number) for number in range(len(shown.rounds))]


def _picture(figure: Figure, canvas: Any, still: Any, panels: Sequence[Panel], number: int) -> Image.Image:
    canvas.restore_region(still)
    for panel in panels:
        panel.show(number)
        for artist in panel.moving:
            figure.draw_artist(artist)
    return Image.fromarray(np.asarray(canvas.buffer_rgba())[..., :3].copy())


def _gif(pictures: Sequence[Image.Image], shown: Film, fps: float) -> bytes:
    """Uses one palette for all frames, so that static parts are stored once."""
    colours = Image.new("P", (1, 1))
    colours.putpalette([level for colour in palette(shown.colour) for level in colour])
    frames = [picture.quantize(palette=colours, dither=Image.Dither.NONE) for picture in pictures]
    delays = [round(1000 / fps)] * (len(frames) - 1) + [round(1000 * _HOLD)]
    content = io.BytesIO()
    frames[0].save(content, "GIF", save_all=True, append_images=frames[1:], duration=delays, loop=0, disposal=1)
    return content.getvalue()


def _mp4(pictures: Sequence[Image.Image], fps: float) -> bytes:
    """H.264 in a widely supported pixel format. ffmpeg has to write to a file, not a pipe."""
    import tempfile

    width, height = pictures[0].size
    even = f"scale={width - width % 2}:{height - height % 2}"
    with tempfile.TemporaryDirectory(prefix="gossipsim-") as folder:
        file = Path(folder) / "out.mp4"
        command = ["ffmpeg", "-loglevel", "error", "-f", "rawvideo", "-pix_fmt", "rgb24", "-s", f"{width}x{height}"]
        command += [
            "-r",
            f"{fps:g}",
            "-i",
            "-",
            "-vf",
            even,
            "-pix_fmt",
            "yuv420p",
            "-movflags",
            "+faststart",
            str(file),
        ]
        held = [pictures[-1]] * round(fps * _HOLD)
        raw = b"".join(picture.tobytes() for picture in (*pictures, *held))
        done = subprocess.run(command, input=raw, capture_output=True, check=False)
        if done.returncode:
            reason = done.stderr.decode(errors="replace").strip().splitlines()[-1:]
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
    curve: tuple[Numbers, Numbers]
    colour: str


@dataclass(frozen=True)
class Panel:
    """`show(k)` updates the artists to frame k."""

    moving: list[Artist]
    show: Callable[[int], None]


def film(results: Results, run: Run, metric: str | None, value: str, most: int) -> Film:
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
    metric = metric or names.primary(run.last, run.modes) or "train_loss"
    curve = [(r["round"], r[metric]) for r in run.history if is_finite(r.get(metric))]
    if not curve:
        raise ValueError(f"--metric {metric}: not recorded; known here are {', '.join(_recorded(run))}")
    known = list(dict.fromkeys(name for frame in frames for name in frame if name not in ("step", "round")))
    if value not in known:
        raise ValueError(f"--value {value}: not recorded; known here are {', '.join(known)}")
    shown = sorted({round(k) for k in np.linspace(0, len(frames) - 1, min(most, len(frames)))})
    labels = run.labels
    styles = Styles.of(results)
    return Film(
        title=" · ".join(filter(None, (labels["task"], labels["model"], labels["optimizer"]))),
        subtitle=" · ".join(filter(None, (labels["cell"], f"seed {run.seed}"))),
        graph=graph_of(len(frames[0][DISTANCE]), run.summary["graph"]),
        rounds=np.array([float(frames[k]["round"]) for k in shown]),
        value=value,
        mode=run.mode(value),
        values=_carried(frames, value)[shown],
        distances=_carried(frames, DISTANCE)[shown],
        metric=metric,
        curve=(np.array([x for x, _ in curve], dtype=float), np.array([y for _, y in curve], dtype=float)),
        colour=styles(labels["optimizer"], labels["cell"]).colour,
    )


def _recorded(run: Run) -> list[str]:
    return [name for name in run.last if name not in ("epoch", "step", "round")]


def _carried(frames: Sequence[Mapping[str, Any]], name: str) -> Numbers:
    """(frames, nodes); a frame without the value repeats the last one."""
    rows: list[Numbers] = []
    for frame in frames:
        if name in frame or not rows:
            nodes = len(frame[DISTANCE])
            found = frame.get(name, [None] * nodes)
            rows.append(np.array([np.nan if v is None else float(v) for v in found]))
        else:
            rows.append(rows[-1])
    return np.array(rows)


def stage(shown: Film) -> tuple[Figure, list[Panel]]:
    """The figure with all static parts, and the panels that move."""
    figure = Figure(figsize=_SIZE, dpi=_DPI, facecolor="white")
    figure.text(0.03, 0.945, shown.title, size=12, color=_INK, va="center")
    figure.text(0.03, 0.895, shown.subtitle, size=9, color=_MUTED, va="center")
    colours = _Colours.of(shown)
    return figure, [_graph(figure, shown, colours), _curve(figure, shown), _nodes(figure, shown, colours)]


def palette(colour: str) -> list[tuple[int, int, int]]:
    """At most 256 colors for all frames: shades of the nodes, and fades from white to the text and curve colors."""
    shades = SHADES(np.linspace(0, 1, 128))[:, :3]
    fades = [np.linspace(1, 0, steps)[:, None] for steps in (32, 24)]
    inks = [np.array(mpl.colors.to_rgb(name)) for name in (_INK, colour)]
    mixed = [fade + (1 - fade) * ink for fade, ink in zip(fades, inks, strict=True)]
    return [(int(r), int(g), int(b)) for r, g, b in np.round(255 * np.concatenate([shades, *mixed]))]


@dataclass(frozen=True)
class _Colours:
    """The color scale of the nodes; light means close to the mean, or good."""

    scale: Normalize
    map: Any
    label: str

    @classmethod
    def of(cls, shown: Film) -> _Colours:
        values = shown.values
        if shown.value == DISTANCE:
            low, high = distance_limits(values)
            return cls(LogNorm(low, high, clip=True), SHADES, "distance to the mean")
        known = values[np.isfinite(values)]
        low, high = (float(known.min()), float(known.max())) if known.size else (0.0, 1.0)
        label = names.label(shown.value.removeprefix("local_")) + " of the node's own model"
        scale = Normalize(low, high if high > low else low + (abs(low) or 1.0), clip=True)
        return cls(scale, SHADES.reversed() if shown.mode == "max" else SHADES, label)

    def __call__(self, values: Numbers) -> NDArray[Any]:
        """(n,) -> (n, 4)."""
        positive = np.where(values <= 0, self.scale.vmin or 0.0, values) if isinstance(self.scale, LogNorm) else values
        shades = np.array(self.map(self.scale(np.nan_to_num(positive, nan=0.0, posinf=np.inf))))
        shades[np.isnan(values)] = _UNKNOWN
        return shades


def _graph(figure: Figure, shown: Film, colours: _Colours) -> Panel:
    graph = GraphArtists(figure.add_axes(_GRAPH), Drawing.of(shown.graph))
    number = figure.text(0.245, 0.835, "", size=11, color=_INK, ha="center", va="center")
    _bar(figure, colours)

    def show(frame: int) -> None:
        graph.paint(colours(shown.values[frame]))
        number.set_text(f"round {shown.rounds[frame]:g}")

    return Panel([graph.dots, *graph.labels, number], show)


def _bar(figure: Figure, colours: _Colours) -> None:
    axes = figure.add_axes(_BAR)
    mappable = mpl.cm.ScalarMappable(norm=colours.scale, cmap=colours.map)
    bar = figure.colorbar(mappable, cax=axes, orientation="horizontal")
    bar.outline.set_visible(False)
    bar.minorticks_off()
    ends = (colours.scale.vmin or 0.0, colours.scale.vmax or 1.0)
    below = "≤ " if isinstance(colours.scale, LogNorm) else ""
    bar.set_ticks(list(ends), labels=[f"{below}{ends[0]:.2g}", f"{ends[1]:.2g}"])
    axes.tick_params(length=2, labelsize=7, colors=_MUTED)
    axes.set_xlabel(colours.label, size=8, color=_MUTED, labelpad=2)


def _curve(figure: Figure, shown: Film) -> Panel:
    """The metric of the mean model."""
    x, y = shown.curve
    axes = figure.add_axes(_UPPER)
    line = Curve("", "", x, y, None)
    scale_vertically(axes, [line], shown.metric, bands=False)
    _across(axes, shown)
    axes.tick_params(labelbottom=False)
    axes.set_xlabel("")
    axes.plot(x, y, color=_FAINT, linewidth=1.6)
    (past,) = axes.plot([], [], color=shown.colour, linewidth=1.8)
    (dot,) = axes.plot([], [], "o", color=shown.colour, markersize=7, markeredgecolor="white", markeredgewidth=1.2)
    log = axes.get_yscale() == "log"

    def at(place: float) -> float:
        """On the line that is drawn, between two evaluations."""
        if log and (y > 0).all():
            return float(np.exp(np.interp(place, x, np.log(y))))
        return float(np.interp(place, x, y))

    def show(frame: int) -> None:
        now = shown.rounds[frame]
        before = x <= now
        past.set_data([*x[before], now], [*y[before], at(now)])
        dot.set_data([now], [at(now)])

    return Panel([past, dot], show)


def _nodes(figure: Figure, shown: Film, colours: _Colours) -> Panel:
    """The distance of each node to the mean."""
    axes = figure.add_axes(_LOWER)
    low, high = distance_limits(shown.distances)
    heights = np.clip(np.nan_to_num(shown.distances, nan=high), low, high)
    scale_vertically(
        axes, [Curve("", "", shown.rounds, column, None) for column in heights.T], "consensus", bands=False
    )
    _across(axes, shown)
    axes.set_ylabel("distance to the mean")
    axes.set_xlabel("round")
    thin = {"linewidths": 0.7 if heights.shape[1] <= _LABELLED else 0.4}
    lines = [np.column_stack([shown.rounds, column]) for column in heights.T]
    axes.add_collection(LineCollection(lines, colors=_FAINT, **thin), autolim=False)
    past = LineCollection([], colors="#8a93a3", alpha=0.8, **thin)
    axes.add_collection(past, autolim=False)
    area = 42.0 if heights.shape[1] <= _LABELLED else 14.0
    dots = axes.scatter([shown.rounds[0]] * heights.shape[1], heights[0], s=area, zorder=3)
    dots.set(linewidths=0.7, edgecolors=_RIM, clip_on=False)

    def show(frame: int) -> None:
        past.set_segments([line[: frame + 1] for line in lines])
        dots.set_offsets(np.column_stack([np.full(heights.shape[1], shown.rounds[frame]), heights[frame]]))
        dots.set_facecolor(list(map(tuple, colours(shown.values[frame]))))

    return Panel([past, dots], show)


def _across(axes: Axes, shown: Film) -> None:
    """The same horizontal axis for both curves."""
    ends = np.array([0.0, max(shown.rounds[-1], shown.curve[0][-1])])
    scale_horizontally(axes, [Curve("", "", ends, ends, None)], "round")
    axes.grid(visible=True)
    axes.tick_params(colors=_MUTED)
    axes.spines[["left", "bottom"]].set_color("#aab1bd")
    axes.yaxis.label.set_color(_INK)
