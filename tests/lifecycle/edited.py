"""Runs a script as if its user had edited the call: `python edited.py SCRIPT EDITS`.

EDITS is a JSON list of further arguments, one entry per call to make. "length" stands for the script's own unit, and
"faults" for GOSSIPSIM_FAULTS. The digests of the results go to digests.json.
"""

import json
import os
import runpy
import sys
from functools import partial
from pathlib import Path

import gossipsim as gs

STEPS_PER_LENGTH = 20


def call_edited(function, edits, *arguments, **options):
    digests = []
    for edit in edits:
        print("EDIT", flush=True)
        if "faults" in edit:
            os.environ["GOSSIPSIM_FAULTS"] = edit.pop("faults")
        length = edit.pop("length")
        edit.update({"epochs": length} if "epochs" in options else {"steps": STEPS_PER_LENGTH * length})
        results = function(*arguments, **options | edit, on_error="raise")
        digests.append([[run.seed, run.summary["params_sha256"], run.history] for run in results.runs])
        Path("digests.json").write_text(json.dumps(digests))
    return results


if __name__ == "__main__":
    gs.train = partial(call_edited, gs.train, json.loads(sys.argv[2]))
    gs.minimize = partial(call_edited, gs.minimize, json.loads(sys.argv[2]))
    sys.argv = sys.argv[1:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
