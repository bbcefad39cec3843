"""The gallery: each script is short, has its page and its figure, and runs in a short form."""

from __future__ import annotations

import math
import runpy
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import numpy as np
import pytest
from matplotlib.container import ErrorbarContainer
from PIL import Image

import gossipsim as gs
from gossipsim.results import Results
from tests.docs.conftest import ROOT

SCRIPTS = sorted((ROOT / "examples" / "gallery").glob("*.py"))
PAGES = ROOT / "docs" / "gallery"
FIGURES = ROOT / "docs" / "assets" / "gallery"
STEPS = 3

each_script = pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)


@pytest.fixture
def short_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Results]]:
    """The results of all calls of `gs.train` and `gs.minimize`, which run one seed for a few steps."""
    calls: list[Results] = []

    def shorten(function: Callable[..., Results]) -> Callable[..., Results]:
        def call(*arguments: Any, **options: Any) -> Results:
            assert options["steps"] > STEPS
            if "until" in options:  # a few steps reach no target, so they have no cost to draw or to tune for
                options |= {"rank_by": next(iter(options["until"])), "lr": 0.1}
            else:
                assert options["eval_every"] == "auto"
            calls.append(function(*arguments, **options | {"steps": STEPS, "seeds": [0], "on_error": "raise"}))
            return calls[-1]

        return call

    monkeypatch.setattr(gs, "train", shorten(gs.train))
    monkeypatch.setattr(gs, "minimize", shorten(gs.minimize))
    monkeypatch.chdir(tmp_path)
    plt.switch_backend("agg")
    yield calls
    plt.close("all")


def test_scripts_pages_and_figures_correspond() -> None:
    names = {script.stem for script in SCRIPTS}
    assert len(names) >= 10
    assert {page.stem for page in PAGES.glob("*.md")} == {"index", *names}
    assert {figure.stem for figure in FIGURES.iterdir()} == names


@each_script
def test_script_has_its_page(script: Path) -> None:
    lines = script.read_text().splitlines()
    assert (FIGURES / f"{script.stem}.png").stat().st_size < 80_000
    page = (PAGES / f"{script.stem}.md").read_text()
    question = page.splitlines()[0].removeprefix("# ")
    assert lines[0].startswith(f'"""{question}')
    assert f"(../assets/gallery/{script.stem}.png)" in page
    assert f'--8<-- "examples/gallery/{script.name}"' in page
    assert f"/{script.stem}.png){question}]({script.stem}.md)" in (PAGES / "index.md").read_text()


@pytest.mark.slow(only=["frank_wolfe", "topologies"])
@pytest.mark.filterwarnings("error:.*no effect")
@pytest.mark.filterwarnings("ignore:.*did not converge")
@each_script
def test_script_draws_a_curve_or_a_point_for_each_cell(script: Path, short_calls: list[Results]) -> None:
    runpy.run_path(str(script), run_name="__main__")
    for run in (run for results in short_calls for run in results.runs):
        assert run.status == "complete"
        assert math.isfinite(run.last["train_loss"])
    curves = [line.get_xydata() for axes in plt.gcf().axes for line in axes.lines]
    bars = [bars for axes in plt.gcf().axes for bars in axes.containers if isinstance(bars, ErrorbarContainer)]
    points = [point for line in bars for point in line.lines[0].get_xydata()]
    assert len(points or curves) >= len(short_calls[-1].cells) > 1
    assert all(len(curve) > 1 and np.isfinite(curve[1:]).all() for curve in curves)
    with Image.open(f"{script.stem}.png") as drawn, Image.open(FIGURES / f"{script.stem}.png") as stored:
        assert drawn.size == stored.size, f"run `python docs/draw.py {script.stem}`"


def test_draw_stores_the_figure_of_a_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    draw_script = runpy.run_path(str(ROOT / "docs" / "draw.py"))["draw_script"]
    script = tmp_path / "red.py"
    script.write_text("from PIL import Image\nImage.new('RGB', (3, 2), 'red').save('red.png')")
    (tmp_path / "assets").mkdir()
    monkeypatch.setitem(draw_script.__globals__, "SCRIPTS", {"red": script})
    monkeypatch.setitem(draw_script.__globals__, "ASSETS", tmp_path / "assets")
    monkeypatch.chdir(tmp_path)
    draw_script("red")
    with Image.open(tmp_path / "assets" / "red.png") as stored:
        assert stored.convert("RGB").getcolors() == [(6, (255, 0, 0))]
    assert {path.name for path in tmp_path.iterdir()} == {"assets", "red.py"}
