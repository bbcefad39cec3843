"""The program of a process that helps to draw a report; see :mod:`gossipsim.results.report.figures.workers`."""

import json
import sys
from dataclasses import replace
from functools import partial

from gossipsim.results.reading import load
from gossipsim.results.report import Provenance, hide_paths_in_labels
from gossipsim.results.report.figures.draw import digest_contents, open_drawings
from gossipsim.results.report.figures.saving import Plot, encode_preview
from gossipsim.results.report.figures.workers import Drawing, serve
from gossipsim.utils.freed_memory import reduce_garbage_collection


@reduce_garbage_collection()
def main(directory: str, metric: str, within: str, digest: str) -> None:
    results = hide_paths_in_labels(replace(load(directory), within=json.loads(within)))
    provenance = Provenance.of(results)
    if digest_contents(results, provenance) == digest:
        with open_drawings(results, provenance, metric or None) as drawings:
            serve([partial(_draw_with_previews, drawing) for drawing in drawings])


def _draw_with_previews(drawing: Drawing) -> list[Plot]:
    """The page is written by one process, which would otherwise make all previews while the other cores are idle."""
    return [replace(plot, preview=encode_preview(plot.png)) for plot in drawing()]


if __name__ == "__main__":
    main(*sys.argv[1:])
