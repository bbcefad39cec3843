"""The theoretical decay of the consensus error under mixing alone, drawn over the recorded one.

Without gradients, sqrt(consensus error) shrinks by at most slem = max(|lambda_2|, |lambda_n|) per round (for random
rounds by ``expected_slem`` in the mean square), so after round k0

    consensus(k) = consensus(k0) slem^(2 (k - k0)).

Pure gossip follows this line once the slowest mode dominates. With gradients, which drive the nodes apart, a curve
leaves it when the two effects balance. If the nodes start equal, gradients cause all of the error, and the line says
nothing about it.

Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", Systems & Control Letters 53, 2004.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossipsim.results.cells import Cell, Run
from gossipsim.results.metrics import is_finite
from gossipsim.results.report.curves import Curve

GUIDE_LABEL = "rate of mixing alone"
MAX_GUIDES = 4  # in one panel
_POINTS = 60
_START_FRACTION = 0.5  # of the largest value: a guide begins where a curve first gets there
_MIN_SLEM = 1e-6  # a slem below is that of a network that reaches the mean at once


@dataclass(frozen=True)
class Guide:
    """``x`` and ``y`` as in a curve; ``slem`` is that of one round."""

    topology: str
    slem: float
    x: NDArray[np.float64]
    y: NDArray[np.float64]


def read_slem(run: Run) -> float | None:
    """Factor by which one round shrinks sqrt(consensus); None if unknown, or if nothing decays."""
    properties = run.graph_properties
    if "phases" in properties:  # no single rate
        return None
    rate = properties.get("expected_slem", properties.get("slem"))
    return float(rate) if is_finite(rate) and _MIN_SLEM < rate < 1 - 1e-12 else None


def has_guide(cell: Cell, line: Curve) -> bool:
    """Whether the nodes start apart, on a network with a known rate."""
    return bool(line.mean[0] >= _START_FRACTION * line.mean.max() > 0) and read_slem(cell.plotted[0]) is not None


def build_guides(
    cell_curves: Sequence[tuple[Cell, Curve]], x: str, topology_of: Callable[[str], str], *, lowest: float
) -> list[Guide]:
    """One line per topology and slem, from near the peak of its highest curve down to `lowest`; [] if there are too
    many.

    ``topology_of``: cell label -> topology.
    """
    highest: dict[tuple[str, float], tuple[float, Cell, Curve]] = {}
    for cell, line in cell_curves:
        rate = read_slem(cell.plotted[0])
        peak = float(line.mean.max())
        if rate is None or peak <= 0:
            continue
        key = topology_of(cell.labels["cell"]), round(rate, 9)
        if key not in highest or peak > highest[key][0]:
            highest[key] = peak, cell, line
    if len(highest) > MAX_GUIDES:
        return []
    candidates = [_build_guide(name, rate, cell, line, x, lowest) for (name, rate), (_, cell, line) in highest.items()]
    return [guide for guide in candidates if guide is not None]


def _build_guide(topology: str, rate: float, cell: Cell, line: Curve, x: str, lowest: float) -> Guide | None:
    start = int(np.argmax(line.mean >= _START_FRACTION * line.mean.max()))
    rounds = _interpolate_rounds(cell.plotted[0], x, line.x)
    level, rounds_left = float(line.mean[start]), float(rounds[-1] - rounds[start])
    if rounds_left <= 0 or level <= lowest:
        return None
    needed = math.log(lowest / level) / (2 * math.log(rate))
    elapsed = np.linspace(0, min(rounds_left, needed), _POINTS)
    positions = np.interp(rounds[start] + elapsed, rounds[start:], line.x[start:])
    return Guide(topology, rate, positions, level * rate ** (2 * elapsed))


def _interpolate_rounds(run: Run, x: str, positions: NDArray[np.float64]) -> NDArray[np.float64]:
    """The rounds at places of the horizontal axis, between evaluations by proportion."""
    points = [(record[x], record["round"]) for record in run.history if {x, "round"} <= record.keys()]
    recorded_x, rounds = np.array(points, dtype=float).reshape(-1, 2).T
    return np.interp(positions, recorded_x, rounds) if len(recorded_x) else np.zeros_like(positions)
