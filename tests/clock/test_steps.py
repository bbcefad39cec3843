"""The (round, step, batch) of every pass through a model. Stored runs resume only as long as these stay the same.

steps.json has the digests. Up to the shortened last round, they are those of commit 663b52b, or of a strategy's first
version.
"""

import hashlib
import json
from pathlib import Path

import pytest

import gossipsim as gs
from tests.clock.methods import METHODS, PAPERS_FOLDER, build_experiment, watch_passes

DIGESTS = json.loads(Path(__file__).with_name("steps.json").read_text())
ONE_STEP_PER_ROUND = ["LocalThenGossip", "LocalAndGossip", "GT-diging", "GT-atc", "EXTRA", "WritesRows"]
"""They stand for all methods with their digest."""

CASES = [*ONE_STEP_PER_ROUND, *(method for method in DIGESTS if DIGESTS[method] != DIGESTS["LocalThenGossip"])]
TRACE = []


class Tracer:
    """Notes the passes through the nodes' models, and the moments at which the trainer sees a step."""

    def on_start(self, run):
        nodes = run.nodes
        TRACE.clear()
        watch_passes(nodes, lambda node, batch: TRACE.append([nodes.round, nodes.step, node, batch]))

    def on_step(self, run):
        TRACE.append([run.nodes.round, run.step])


def trace_run(method, workflow, **settings):
    experiment = build_experiment(method, callbacks=[{"class": f"{__name__}.Tracer"}], **settings)
    (run,) = gs.run(experiment, processes=1, workflow=workflow, new=True).runs
    assert run.status == "complete", run.error
    trace = [*TRACE, [[record["step"], record["round"]] for record in run.history]]
    return run, hashlib.sha256(json.dumps(trace).encode()).hexdigest()[:12]


@pytest.mark.slow
@pytest.mark.parametrize("method", CASES)
def test_rounds_steps_and_batches_stay(method, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(PAPERS_FOLDER)
    assert trace_run(method, tmp_path)[1] == DIGESTS[method]


def test_every_method_has_a_digest():
    assert set(DIGESTS) == set(METHODS)
