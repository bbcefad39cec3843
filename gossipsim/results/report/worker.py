"""The program of a process that helps to draw a report; see :mod:`gossipsim.results.report.figures.workers`."""

import json
import sys
from dataclasses import replace

from gossipsim.results.reading import load
from gossipsim.results.report import Provenance, hide_paths_in_labels
from gossipsim.results.report.figures.draw import digest_contents, open_drawings
from gossipsim.results.report.figures.workers import serve
from gossipsim.utils.freed_memory import reduce_garbage_collection


@reduce_garbage_collection()
def main(directory: str, metric: str, within: str, digest: str) -> None:
    results = hide_paths_in_labels(replace(load(directory), within=json.loads(within)))
    provenance = Provenance.of(results)
    if digest_contents(results, provenance) == digest:
        with open_drawings(results, provenance, metric or None) as drawings:
            serve(drawings)


if __name__ == "__main__":
    main(*sys.argv[1:])
