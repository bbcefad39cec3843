"""Runs the tutorials and the first pages of the manual, and renews their figures and their printed output.

    python docs/tutorials/draw.py [PAGE...]

A page saves its figures in the working directory, under the names by which it shows them. A block titled "Output" gets
what the block before it has printed.
"""

from __future__ import annotations

import io
import os
import re
import runpy
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Sequence
from contextlib import chdir, redirect_stdout
from pathlib import Path

import matplotlib.pyplot as plt
import networkx as nx
import numpy as np
from PIL import Image

import gossipsim as gs

DOCS = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(DOCS.parent))
from tests.docs.blocks import blocks  # noqa: E402

ASSETS = DOCS / "assets" / "tutorials"
FIRST_PAGES = [DOCS / "index.md", DOCS / "quickstart.md", DOCS / "concepts.md"]
STUDY = [DOCS / "experiments.md", DOCS / "results.md"]
SERIES = [STUDY, *([page] for page in [*FIRST_PAGES, *sorted((DOCS / "tutorials").glob("*.md"))])]
"""The pages that share a working directory, in their order."""
SHELL_PAGES = ("ddp_to_gossip.md", "frank_wolfe.md", "paper.md", "experiments.md", "results.md")
"""The pages whose shell blocks are run. Those of other pages install gossipsim, or repeat Python."""
PROGRESS = re.compile(
    r"\w+: \d+ runs?(, \d+ already finished)? -> |\d+ nodes? on \d+ process|(same for all runs|run|stage|layout): "
    r"| *\d+/\d+ complete |running .*step \d+/\d+|training uses \d+ of \d+ cores"
)
"""The lines on the progress of a call, which the pages leave out."""

GRAPH = nx.Graph([(0, 1), (1, 2), (2, 3), (1, 3)])
"""The graph of concepts.md."""
COLORS = ["#0072b2", "#d55e00", "#009e73", "#aa4499"]


def draw_graph(W: np.ndarray) -> None:
    """The graph with the weights of its edges, next to its mixing matrix."""
    figure, (left, right) = plt.subplots(1, 2, figsize=(6.4, 2.8), layout="constrained")
    places = {0: (0, 0), 1: (1, 0), 2: (1.9, 0.6), 3: (1.9, -0.6)}
    nx.draw(GRAPH, places, left, with_labels=True, node_color=COLORS, node_size=900, font_color="white", width=2)
    weights = {edge: f"{W[edge]:.2f}" for edge in GRAPH.edges}
    nx.draw_networkx_edge_labels(GRAPH, places, weights, ax=left, font_size=12, rotate=False)
    left.set(title="graph", xlim=(-0.3, 2.2), ylim=(-0.85, 0.85))
    right.imshow(W, cmap="Blues", vmin=0, vmax=1.5)
    for (i, j), weight in np.ndenumerate(W):
        right.text(j, i, f"{weight:.2f}" if weight else "0", ha="center", va="center", fontsize=12)
    right.set(title="mixing matrix W", xlabel="from node j", ylabel="to node i", xticks=range(4), yticks=range(4))
    figure.savefig("concepts_graph.png")


def draw_round(W: np.ndarray) -> None:
    """One parameter of each node: at the start, after a local step, and after mixing."""
    start = np.array([6.0, 5.0, 3.0, 4.0])
    stepped = np.array([8.0, 6.0, 0.0, 4.5])
    mixed = W @ stepped
    figure, ax = plt.subplots(figsize=(6.4, 3.6), layout="constrained")
    for node, color in enumerate(COLORS):
        ax.plot([0, 1], [start[node], stepped[node]], color=color, linewidth=2)
        ax.text(-0.1, start[node], f"node {node}", color=color, ha="right", va="center", fontsize=12)
        for column, values in enumerate([start, stepped, mixed]):
            ax.scatter(column, values[node], s=70, color=color, zorder=3)
        for sender in np.flatnonzero(W[node]):
            ax.plot([1, 2], [stepped[sender], mixed[node]], color=COLORS[sender], linewidth=6 * W[node, sender])
    ax.text(2.08, mixed[0], "0.75 × 8\n+ 0.25 × 6\n= 7.5", color=COLORS[0], va="center", fontsize=12)
    ax.set(xlim=(-0.5, 2.6), ylabel="value of one parameter")
    ax.set_xticks([0.5, 1.5], ["local step", "mix"], fontsize=12)
    ax.tick_params(axis="x", length=0)
    ax.spines[["top", "right", "bottom"]].set_visible(False)
    figure.savefig("concepts_round.png")


def run_blocks(page: Path) -> None:
    """Runs the blocks of a page in the working directory, and writes their output into the page."""
    names = {"__name__": page.stem}
    outputs = []
    printed = io.StringIO()
    for block in blocks(page):
        if block.title == "Output":
            lines = [line.rstrip() for line in printed.getvalue().splitlines() if not PROGRESS.match(line)]
            outputs.append("".join(f"{line}\n" for line in lines))
        elif block.title:
            Path(block.title).write_text(block.text)
        elif block.language == "python":
            with redirect_stdout(io.StringIO()) as printed:
                exec(compile("\n" * block.line + block.text, str(page), "exec"), names)
        elif block.language == "bash" and page.name in SHELL_PAGES:
            path = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
            text = subprocess.check_output(["bash", "-ec", block.text], text=True, env=os.environ | path)
            printed = io.StringIO(text)
    if outputs:
        pattern = re.compile(r'(```text title="Output"\n).*?^```$', re.DOTALL | re.MULTILINE)
        page.write_text(pattern.sub(lambda match: f"{match[1]}{outputs.pop(0)}```", page.read_text()))


def draw_page(page: Path) -> None:
    with warnings.catch_warnings():
        run_blocks(page)
        if page.name == "concepts.md":
            W = gs.network.MetropolisHastings()(GRAPH).toarray()
            draw_graph(W)
            draw_round(W)
        if page.name == "frank_wolfe.md":
            photograph_report = runpy.run_path(str(DOCS / "screenshot.py"))["photograph_report"]
            photograph_report(Path("workflow/graphs/exp_0001/report.html"), DOCS / "assets" / "tutorial_report.png")
        if page.name == "paper.md":
            subprocess.run(
                ["pdftoppm", "-png", "-singlefile", "-r", "110", "-y", "100", "-H", "780", "paper.pdf", "paper"],
                check=True,
            )
        for name in re.findall(r"assets/tutorials/(\w+\.png)", page.read_text()):
            # A palette makes the file a third of the size, and plots have few colors.
            Image.open(name).convert("RGB").quantize(256, dither=Image.Dither.NONE).save(ASSETS / name, optimize=True)
    plt.close("all")


def main(names: Sequence[str] = ()) -> None:
    """Draws the pages with these file names, or all of them."""
    plt.switch_backend("agg")
    for pages in SERIES:
        if names and not any(page.name in names for page in pages):
            continue
        with tempfile.TemporaryDirectory() as folder, chdir(folder), plt.rc_context({"savefig.dpi": 130}):
            for page in pages:
                draw_page(page)


if __name__ == "__main__":
    main(sys.argv[1:])
