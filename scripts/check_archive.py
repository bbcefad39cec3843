"""Repeats a run of a shipped archive. If it has its stored numbers, records in the archive that it is still valid.

    python scripts/check_archive.py configs/results/sparse_mnist.zip

First train those runs again that a correction in CHANGELOG.md affects. Views then show no caveat about its revision.
"""

import argparse
import json
import math
import tempfile
from pathlib import Path
from typing import Any

import gossipsim as gs
from gossipsim.results import Run
from gossipsim.results.archive import RUN_FILES, encode_archive
from gossipsim.results.metrics import RECORDED_COUNTERS
from gossipsim.results.run_record import REVISION
from gossipsim.spec.given import GIVEN

TOLERANCE = 1e-3
"""For losses. Another processor rounds differently, and hundreds of steps in float32 amplify that."""


def repeat_run(run: Run) -> Run:
    spec = run.spec
    document = {name: spec[name] for name in ("trainer", "network", "strategy", "partition")}
    document["tasks"] = [{"task": spec["task"], "models": [spec["model"]], "optimizers": [spec["optimizer"]]}]
    with tempfile.TemporaryDirectory() as folder:
        return gs.run(document | {"name": "check", "seeds": [run.seed]}, processes=1, workflow=folder).runs[0]


def compare_records(stored: Run, repeated: Run) -> float:
    """The largest relative difference of the final losses; infinite if a counter differs."""
    ours, theirs = repeated.last, stored.last
    if any(not math.isclose(ours[name], theirs[name]) for name in RECORDED_COUNTERS if name in ours and name in theirs):
        return math.inf
    return max(abs(ours[name] / theirs[name] - 1) for name in ("train_loss", "val_loss", "test_loss") if name in theirs)


def record_check(archive: Path, results: gs.Results, check: dict[str, Any]) -> None:
    directory = results.directory
    of_runs = [run.directory / name for run in results.runs for name in RUN_FILES]  # this order compresses best
    paths = [*sorted(set(directory.rglob("*")).difference(of_runs)), *of_runs]
    files = {path.relative_to(directory).as_posix(): path.read_bytes() for path in paths if path.is_file()}
    for name, content in files.items():
        if name.endswith("/run.json"):
            files[name] = json.dumps(json.loads(content) | {"valid_in_revision": REVISION}).encode() + b"\n"
    files["env.json"] = json.dumps(json.loads(files["env.json"]) | {"check": check}, indent=2).encode() + b"\n"
    archive.write_bytes(encode_archive(files))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("archive", type=Path)
    archive = parser.parse_args().archive
    results = gs.load(archive)
    unchecked = (run for run in results.winners.runs if run.status == "complete" and run.revision < REVISION)
    stored = next(run for run in unchecked if GIVEN not in str(run.spec))  # only their script can build such objects
    difference = compare_records(stored, repeat_run(stored))
    if not difference <= TOLERANCE:
        raise SystemExit(f"{archive}: the run differs by {difference:.2g}; train the study again")
    name = stored.directory.relative_to(results.directory).as_posix()
    check = {"revision": REVISION, "run": name, "relative_difference": float(f"{difference:.2g}")}
    record_check(archive, results, check)
    print(f"{archive}: {check}")


if __name__ == "__main__":
    main()
