"""Draws the figures of the gallery, the tutorials and the README again, and prints the seconds of each script.

    python docs/draw.py [NAME...]

A name is that of a script in examples/gallery, such as `privacy`, or `tutorials` or `readme`.
Without names, all are drawn.
"""

from __future__ import annotations

import argparse
import io
import runpy
import subprocess
import sys
import tempfile
import time
from contextlib import chdir, redirect_stdout
from pathlib import Path

import matplotlib.pyplot as plt
from PIL import Image

DOCS = Path(__file__).resolve().parent
SCRIPTS = {script.stem: script for script in sorted((DOCS.parent / "examples" / "gallery").glob("*.py"))}
ASSETS = DOCS / "assets" / "gallery"
NAMES = [*SCRIPTS, "tutorials", "readme"]


def store_figure(name: str) -> None:
    """Copies a figure from the working directory to the manual. A palette makes the file a third of the size."""
    with Image.open(f"{name}.png") as figure:
        small = figure.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE)
    small.save(ASSETS / f"{name}.png", optimize=True)


def draw_script(name: str) -> None:
    """Runs a script of the gallery in a temporary folder, which takes its results and figures."""
    with tempfile.TemporaryDirectory() as folder, chdir(folder), redirect_stdout(io.StringIO()):
        runpy.run_path(str(SCRIPTS[name]), run_name="__main__")
        store_figure(name)
    plt.close("all")


def draw_readme() -> None:
    """Runs the README's experiment with ten seeds, and takes the picture of its report."""
    photograph_report = runpy.run_path(str(DOCS / "screenshot.py"))["photograph_report"]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        subprocess.check_output([sys.executable, "-m", "gossipsim", "run", "pruning", "--seeds", "0:10"])
        photograph_report(Path("workflow/pruning/exp_0001/report.html"), DOCS / "assets" / "pruning.png")


def main() -> None:
    parser = argparse.ArgumentParser(description="Draws the figures of the manual and the README again.")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(NAMES)}; default: all")
    names = parser.parse_args().names or NAMES
    if unknown := [name for name in names if name not in NAMES]:
        parser.error(f"unknown: {', '.join(unknown)}; choose from {', '.join(NAMES)}")
    plt.switch_backend("agg")
    for name in names:
        start = time.perf_counter()
        start_cpu = time.process_time()
        if name == "tutorials":
            runpy.run_path(str(DOCS / "tutorials" / "draw.py"))["main"]()
        elif name == "readme":
            draw_readme()
        else:
            draw_script(name)
        print(f"{name}: {time.perf_counter() - start:.0f} s ({time.process_time() - start_cpu:.0f} s of CPU)")


if __name__ == "__main__":
    main()
