"""Saves a figure as PNG, PDF and SVG, with the key and the version in its metadata."""

import base64
import io
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure
from PIL import Image

from gossipsim.results.report.provenance import Provenance
from gossipsim.utils.progress import note_progress

_DPI = 144


@dataclass(frozen=True)
class Plot:
    """One figure. Fields that do not apply are "".

    ``section`` is ``curves`` (per evaluation), ``steps``, ``final`` (against a swept value, ``x``), ``tuning``,
    ``data`` (for all models), ``network`` (for all tasks) or ``asked`` (defined in the configuration).
    """

    task: str
    model: str
    section: str
    title: str
    x: str
    png: Path
    note: str = ""
    """The caption: the meaning of points and bands, and what is left out."""
    subject: tuple[str, str] | None = None
    """Its metric and the path or counter on its horizontal axis, if a report can open with it."""
    call: str = ""
    """The method of the results that draws it again, with its arguments."""
    preview: str = ""
    """The result of :func:`encode_preview`, if the process that drew the figure has already computed it."""


def is_wide(png: Path) -> bool:
    """Whether a saved figure is wider than 5 inches. Bytes 16 to 20 of a PNG file are its width."""
    with png.open("rb") as file:
        return int.from_bytes(file.read(20)[16:], "big") > 5 * _DPI


def encode_preview(png: Path) -> str:
    """A figure for the page, in base64. It has few colors, so with a palette its PNG file is a third of the size."""
    content = io.BytesIO()
    with Image.open(png) as image:
        image.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(content, "png")
    return base64.b64encode(content.getvalue()).decode()


def save_plot(figure: Figure, plot: Plot, provenance: Provenance) -> None:
    """Writes the three files; the same results give the same bytes."""
    title = ": ".join(filter(None, (", ".join(filter(None, (plot.task, plot.model))), plot.title)))
    software = f"gossipsim {provenance.version}"
    origin = f"key {provenance.key}; {software}"
    png: dict[str, Any] = {"Title": title, "Description": origin, "Key": provenance.key, "Software": software}
    png |= {"Comment": plot.note} if plot.note else {}
    pdf = {"Title": title, "Subject": origin, "Creator": software}
    pdf |= {"Keywords": f"key={provenance.key} version={provenance.version}"}
    plot.png.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(plot.png, dpi=_DPI, metadata=png, pil_kwargs={"compress_level": 4})
    figure.savefig(plot.png.with_suffix(".pdf"), dpi=2 * _DPI, metadata={**pdf, "CreationDate": None})
    with mpl.rc_context({"svg.hashsalt": "gossipsim"}):  # or its ids are random
        svg = {"Title": title, "Description": origin, "Creator": software, "Date": None}
        figure.savefig(plot.png.with_suffix(".svg"), dpi=2 * _DPI, metadata=svg)
    note_progress()  # other ranks wait for the report
