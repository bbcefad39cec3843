"""Curves that reach zero, or what rounding leaves of it, are drawn and ranked as such."""

import json
import math
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
import pytest

from gossipsim.results import load, report
from gossipsim.results.report.curves import Curve
from gossipsim.results.report.figures.axes import scale_vertically
from gossipsim.results.report.tables import build_report_table
from tests.results import fake_experiment

ENDS = {"SGD": [1e-9, 0.0, -4e-16], "Adam": [1e-12, 2e-16, 0.0]}


@pytest.mark.slow
@pytest.mark.parametrize("start", [1.0, 0.0])
def test_an_experiment_that_ends_at_zero_has_its_report(start: float, tmp_path: Path) -> None:
    path = fake_experiment.experiment(
        tmp_path / "exp_0001", models=("MLP",), optimizers=tuple(ENDS), cells={"ring": {"network.topology": "ring"}}
    )
    for file in path.glob("runs/**/*s*.jsonl"):
        values = [start, *next(values for name, values in ENDS.items() if name in str(file))]
        records = [json.loads(line) for line in file.read_text().splitlines()][: len(values)]
        kept = [{k: r[k] for k in ("epoch", "step", "round") if k in r} for r in records]
        fake_experiment.write_lines(
            file, [r | {"suboptimality": v, "consensus": max(v, 0.0)} for r, v in zip(kept, values, strict=True)]
        )
    page = report.build(path)
    assert page.stat().st_size > 100_000
    assert (path / "plots" / "digits" / "MLP" / "steps" / "suboptimality.png").exists()
    made = build_report_table(load(path).cells)
    column = made.metrics.index("suboptimality")
    assert [entry.mark for row in made.rows if (entry := row.numbers[column])] == [
        "best",
        "best",
    ]  # -4e-16 is no better than 0


def test_rounding_errors_fall_below_the_log_axis_limit() -> None:
    means = np.array([*np.logspace(0, -14, 8), 0.0, 3e-16, -1e-16, 2e-16])
    axes = plt.figure().add_subplot()
    lowest = scale_vertically(axes, [Curve("o", "c", np.arange(12.0), means, None)], "suboptimality", bands=False)
    assert axes.get_yscale() == "log"
    assert 3e-16 < lowest <= 1e-14
    assert (
        scale_vertically(axes, [Curve("o", "c", np.arange(2.0), np.zeros(2), None)], "distance", bands=False)
        == -math.inf
    )
