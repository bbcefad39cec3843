"""The player of report.html: the distance of each node to the mean during training, from ``nodes.jsonl``.

Distances are stored as 16-bit levels of a logarithmic scale, finer than colors can show. Each cell is represented by
one run. Runs that do not fit are left out and counted.
"""

import base64
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from markupsafe import Markup
from matplotlib.colors import to_hex
from numpy.typing import NDArray

from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import Run
from gossipsim.results.metrics import PRIMARY_METRICS, format_label
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.figures.topology import SHADES
from gossipsim.results.report.labels import join_labels
from gossipsim.results.report.page import svg
from gossipsim.results.report.page.explorer import format_script_json, round_values
from gossipsim.results.report.scales import compute_distance_limits, compute_limits
from gossipsim.results.states import RESULT_STATES
from gossipsim.results.study import Study
from gossipsim.utils.containers import group_by

MAX_BYTES = 900_000
MAX_FRAMES = 120  # of a run
MAX_METRICS = 2  # of the nodes' own, beside their distance
_LEVELS = 65_535  # this level: the node is at the mean

_LOCAL_PREFIX = "local_"


@dataclass(frozen=True)
class PlayableRun:
    """A run that can be played; ``number`` is its position in the data."""

    number: int
    group: str
    title: str


@dataclass(frozen=True)
class Player:
    """``metrics`` are what nodes can be colored by; ``recorded`` counts the cells that have frames."""

    films: list[PlayableRun]
    metrics: list[str]
    recorded: int
    data: Markup

    @property
    def groups(self) -> dict[str, list[PlayableRun]]:
        return group_by(self.films, lambda film: film.group)


def build_player(results: Study) -> Player | None:
    """For each cell the first seed with snapshots, as far as space allows; None if there are none."""
    films: list[PlayableRun] = []
    data: list[dict[str, Any]] = []
    graphs: dict[str, int] = {}
    drawings: list[str] = []
    metrics: list[str] = []
    bytes_left, runs = MAX_BYTES, _find_playable_runs(results)
    names = CellNames(run.coordinates.keep_labels(("optimizer", "cell")) for run in runs)
    for run, name in zip(runs, names.full, strict=True):
        frames = run.frames()
        encoded = _encode_run(run, _thin_frames(frames), metrics)
        bytes_left -= len(format_script_json(film=encoded))
        if bytes_left < 0:
            break
        nodes = len(frames[0]["distance"])
        graph = run.summary.get("graph")
        if not graph or run.graph_replacement:
            graph = {"edges": [], "directed": False}
        graph_key = f"{nodes} {graph}"
        if graph_key not in graphs:
            graphs[graph_key] = len(drawings)
            drawings.append(svg.draw_graph(nodes, graph["edges"], directed=graph["directed"]))
        data.append({"graph": graphs[graph_key], **encoded})
        group = join_labels([run.labels["task"], run.labels["model"]])
        title = join_labels([name, f"seed {run.seed}"])
        films.append(PlayableRun(len(films), group, title))
    if not films:
        return None
    shades = [to_hex(shade) for shade in SHADES(np.linspace(0, 1, 10))]
    script_json = format_script_json(graphs=drawings, films=data, shades=shades)
    metric_labels = [format_label(name.removeprefix(_LOCAL_PREFIX)) for name in metrics]
    return Player(films, metric_labels, len(runs), script_json)


def _find_playable_runs(results: Study) -> list[Run]:
    """The first run of each cell that has a result and frames."""
    playable = []
    for cell in results.selected_cells:
        runs = (run for run in cell.runs if run.status in RESULT_STATES)
        if run := next((run for run in runs if (run.directory / "nodes.jsonl").is_file()), None):
            playable.append(run)
    return playable


def _thin_frames(frames: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Evenly spaced frames, including the first and last; evaluations move to the next frame that is kept."""
    stride = max(1, -(-(len(frames) - 1) // (MAX_FRAMES - 1)))
    thinned, pending = [], dict[str, Any]()
    for index, frame in enumerate(frames):
        pending |= {name: value for name, value in frame.items() if name.startswith(_LOCAL_PREFIX)}
        if index % stride == 0 or index == len(frames) - 1:
            thinned.append({**frame, **pending})
            pending = {}
    return thinned


def _encode_run(run: Run, frames: Sequence[Mapping[str, Any]], metrics: list[str]) -> dict[str, Any]:
    """The data of a run; appends new metrics to `metrics`."""
    distances = np.array([frame["distance"] for frame in frames], dtype=float)  # None becomes NaN
    low, high, levels = quantize_distances(distances, run)
    consensus = np.square(distances).mean(axis=1)
    local_metrics = sorted(
        {name for frame in frames for name in frame if name.startswith(_LOCAL_PREFIX)}, key=_rank_metric
    )
    metrics += [name for name in local_metrics[:MAX_METRICS] if name not in metrics]
    local = {
        metrics.index(name): {
            index: round_values(np.array(frame[name], dtype=float), digits=4)
            for index, frame in enumerate(frames)
            if name in frame
        }
        for name in local_metrics[:MAX_METRICS]
    }
    return {
        "steps": [frame["step"] for frame in frames],
        "rounds": [frame["round"] for frame in frames],
        "low": low,
        "high": high,
        "levels": base64.b64encode(levels.astype("<u2").tobytes()).decode(),
        "consensus": round_values(consensus),
        "limits": compute_limits(
            Curve("", "", np.arange(float(len(frames))), np.nan_to_num(consensus), None), start=True
        )[4:6],
        "local": local,
        "sizes": run.summary.get("shard_sizes") or [],
    }


def quantize_distances(distances: NDArray[np.float64], run: Run) -> tuple[float, float, NDArray[np.int64]]:
    """The smallest and largest distance of the scale, and the level of each distance between them.

    A node at the mean, or with non-finite parameters, has level 65,535.
    """
    positive = np.where(np.isfinite(distances) & (distances > 0), distances, np.nan)
    low, high = compute_distance_limits(distances, run)
    levels = np.clip(np.log(positive / low) / math.log(high / low), 0, 1) * (_LEVELS - 1)
    return low, high, np.where(np.isnan(levels), _LEVELS, np.round(levels)).astype(np.int64)


def _rank_metric(name: str) -> tuple[int, str]:
    metric = name.removeprefix(_LOCAL_PREFIX)
    return PRIMARY_METRICS.index(metric) if metric in PRIMARY_METRICS else len(PRIMARY_METRICS), name
