"""What a mean of all nodes is charged, and what a plan says about it before training."""

import pytest

import gossipsim as gs
from gossipsim.experiments.builder.notes import describe_monitoring
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.execution.forecast import forecast_run
from gossipsim.spec.config import plan
from tests.helpers import FULL_BATCHES, SGD, config, spec
from tests.trainers.runs import fit

ROW, RATE, LATENCY, COMPUTE = 40, 100, 0.5, 2
LINKS = {"network.links": spec("Links", uplink=RATE, latency=LATENCY, compute=COMPUTE)}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def simulate(strategy, **sections):
    """Six steps on four nodes, and the prediction of their seconds per round."""
    document = config(strategy=strategy, trainer=FULL_BATCHES | {"engine": "loop"}, **sections)
    (run,) = gs.run(document, overrides=LINKS, on_error="raise").runs
    objects, facts = probe(plan(document, overrides=LINKS).runs[0])
    return run, forecast_run(objects, facts, seconds=1).sim_seconds_per_round


METHODS = {
    "SCAFFOLD": {"local_steps": 2},
    "StreamingDiLoCo": {"local_steps": 2, "delay": 0},
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "collective"), [("SCAFFOLD", "direct"), ("StreamingDiLoCo", "ring")])
def test_collective_changes_the_cost_and_not_the_result(name, collective):
    run, predicted = simulate(spec(name, collective=collective, **METHODS[name]), optimizer=SGD)
    default, _ = simulate(spec(name, **METHODS[name]), optimizer=SGD)
    nbytes = 2 * ROW if name == "SCAFFOLD" else ROW
    rows, seconds = {
        "ring": (6, 6 * (LATENCY + nbytes / 4 / RATE)),
        "direct": (6, 2 * (LATENCY + 3 * nbytes / 4 / RATE)),
    }[collective]
    rounds = run.last["round"]
    assert run.summary["params_sha256"] == default.summary["params_sha256"]
    assert run.last["bytes_sent"] == rounds * rows * nbytes
    assert run.last["sim_time"] == pytest.approx(6 * COMPUTE + rounds * seconds)
    assert predicted == pytest.approx(run.last["sim_time"] / rounds)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "topology"),
    [(spec("LocalThenGossip", local_steps=3), "complete"), ("DSGD", "ring"), ("AllReduce", "ring"), ("FedAvg", "ring")],
)
def test_plan_predicts_the_simulated_time_and_names_what_is_charged(strategy, topology, capsys):
    run, predicted = simulate(strategy, topology=topology)
    assert predicted == pytest.approx(run.last["sim_time"] / run.last["round"])
    assert ('collective="direct"' in capsys.readouterr().out) == (strategy == "FedAvg")


@pytest.mark.parametrize(("name", "options"), [("DiLoCo", {"over": "graph"}), ("FedAvg", {"rule": "median"})])
def test_collective_needs_a_sum_of_all_rows(name, options):
    with pytest.raises(ValueError, match="collective"):
        getattr(gs.strategies, name)(collective="ring", **options)


@pytest.mark.parametrize(
    ("local_steps", "monitor", "is_named"), [(3, "full", True), (1, "full", False), (3, "light", True)]
)
def test_job_on_several_machines_names_expensive_monitoring(local_steps, monitor, is_named, monkeypatch):
    document = config(
        strategy=spec("LocalThenGossip", local_steps=local_steps), trainer=FULL_BATCHES | {"monitor": monitor}
    )
    objects, facts = probe(plan(document).runs[0])
    for name, value in {"TORCHELASTIC_RUN_ID": "job", "WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "1"}.items():
        monkeypatch.setenv(name, value)
    expected = "1.2 kB between ranks, and the algorithm 640 bytes"  # 5 means of 6 rows, 2 exchanges of 8
    note = describe_monitoring(objects, facts)
    assert (expected in note) if is_named else (note is None)


@pytest.mark.parametrize(("name", "options"), [("DiLoCo", {}), ("StreamingDiLoCo", {"fragments": 1, "delay": 0})])
def test_diloco_is_charged_for_its_collective(name, options, tmp_path):
    """A ring all-reduce of four nodes sends six rows, and a server eight."""
    run = fit(tmp_path, {"steps": 2}, strategy=spec(name, local_steps=2, collective="ring", **options))
    assert run.history[-1]["bytes_sent"] == 6 * ROW
