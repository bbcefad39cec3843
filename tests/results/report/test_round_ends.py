"""Curves and targets use the ends of rounds, also in runs that were stored without marks, and advise on eval_every."""

import inspect
import json
import re
import warnings
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

import gossipsim as gs
from gossipsim.results import Cell, Results, Run, report
from gossipsim.results.files import read_jsonl
from gossipsim.results.report.curves import build_curve
from gossipsim.results.report.figures.animation import AnimationOptions, animate, build_film
from gossipsim.results.targets import get_target_costs
from gossipsim.results.within_round import DEFAULT_LOCAL_STEPS, advise_on_axis, advise_on_targets
from gossipsim.utils.streams import draws
from tests import helpers
from tests.results.fake_experiment import write_lines

pytestmark = pytest.mark.usefixtures("blank_plots", "cut_off_rounds")

TARGETS = {"relative_distance": [0.999]}  # one step is enough


@pytest.fixture
def cut_off_rounds(monkeypatch):
    """Runs end within their last round, like the stored runs of 0.7.0 and earlier."""
    monkeypatch.setattr("gossipsim.nodes.step_clock.StepClock.limit_steps", lambda clock, count: count)


def strategy(name: str, **params: object) -> helpers.Config:
    return helpers.spec(f"gossipsim.strategies.{name}", **params)


def train(folder, method, changes=None, *, resume=False, **trainer) -> Results:
    params = {"batch_size": None, "dtype": "float64", "engine": "loop", **trainer}
    config = helpers.config(trainer=params, strategy=method, **(changes or {}))
    return gs.run(config, workflow=folder, processes=1, resume=resume)


def load_as_released(results: Results) -> Results:
    """Without the marks and the revision, which no released version has written."""
    for run in results.runs:
        write_lines(run.directory / "history.jsonl", [without(record, "within_round") for record in run.history])
        path = run.directory / "run.json"
        path.write_text(json.dumps(without(json.loads(path.read_text()), "revision")))
        (run.directory / "manifest.json").unlink()
    return gs.load(results.directory)


def without(record: dict, name: str) -> dict:
    return {key: value for key, value in record.items() if key != name}


def list_marked_steps(run: Run) -> list[int]:
    return [record["step"] for record in run.history if record.get("within_round")]


def make_cell(*histories: list[dict], spec: dict | None = None, name: str = "a") -> Cell:
    labels = {"task": "t", "model": "m", "optimizer": "SGD", "cell": name}
    runs = [
        Run(Path(), "", seed, labels, {}, "complete", spec=spec or {}, history=history)
        for seed, history in enumerate(histories)
    ]
    return Cell(labels, {}, runs)


def make_fedavg_cell(length: int, epoch: int, **trainer: int) -> Cell:
    """The records of rounds with `length` steps, and epochs with `epoch` steps."""
    total = trainer.get("steps") or trainer["epochs"] * epoch
    interval = trainer["eval_every"] * (1 if "steps" in trainer else epoch)
    history = [
        {"step": step, "epoch": step / epoch, "round": step // length}
        | ({"within_round": True} if step % length else {})
        for step in sorted({*range(0, total, interval), total})
    ]
    spec = {"strategy": strategy("FedAvg", local_steps=length), "trainer": {"params": trainer}}
    return make_cell(history, spec=spec, name=f"H={length}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "settings", "marked"),
    [
        (strategy("FedAvg", local_steps=4), {"eval_every": 3}, [3, 6, 9, 14]),
        (strategy("FedAvg", local_steps=4), {"eval_every": 3, "merge": True}, [3, 6, 9]),
        (strategy("FedAvg", local_steps=20), {"eval_every": 7}, [7, 14]),
        (strategy("KGT"), {"eval_every": 11}, [11, 14]),
        (strategy("LocalThenGossip", local_steps="=round+2"), {"eval_every": 1}, [1, 3, 4, 6, 7, 8, 10, 11, 12, 13]),
        (strategy("SCAFFOLD", local_epochs=2), {"eval_every": 3}, []),
        (strategy("GradientTracking"), {"eval_every": 3}, []),
    ],
)
def test_marks_of_released_runs_are_inferred(tmp_path, method, settings, marked):
    results = train(tmp_path, method, steps=14, **settings)
    written = read_jsonl(results.runs[0].directory / "history.jsonl")
    (run,) = load_as_released(results).runs
    assert run.history == written
    assert list_marked_steps(run) == marked
    assert "within_round" not in (run.directory / "history.jsonl").read_text()


@pytest.mark.slow
def test_one_node_has_no_marks(tmp_path):
    results = train(tmp_path, strategy("FedAvg", local_steps=4), {"nodes": 1}, steps=6, eval_every=1)
    assert list_marked_steps(load_as_released(results).runs[0]) == []


@pytest.mark.slow
def test_records_give_the_length_of_the_rounds_of_an_object(tmp_path):
    results = load_as_released(train(tmp_path, strategy("FedAvg", local_steps=4), steps=14, eval_every=3))
    path = results.runs[0].directory / "run.json"
    record = json.loads(path.read_text())
    record["spec"]["strategy"] = helpers.spec("gossipsim.given.Mine_0123456789ab")
    path.write_text(json.dumps(record))
    assert list_marked_steps(gs.load(results.directory).runs[0]) == [3, 6, 9, 14]


@pytest.mark.slow
def test_a_released_run_that_was_resumed_gets_the_marks_of_its_first_part(tmp_path):
    results = load_as_released(train(tmp_path, strategy("FedAvg", local_steps=4), steps=14, eval_every=3))
    path = results.runs[0].directory / "run.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"revision": 2}))
    assert list_marked_steps(gs.load(results.directory).runs[0]) == [3, 6, 9, 14]


def test_default_local_steps_are_those_of_the_strategies():
    defaults = {}
    for name in gs.strategies.__all__:
        value = getattr(gs.strategies, name)
        if name[0].isupper() and (inspect.isclass(value) or inspect.isfunction(value)):
            parameter = inspect.signature(value).parameters.get("local_steps")
            if parameter is not None and isinstance(parameter.default, int) and parameter.default > 1:
                defaults[name] = parameter.default
    assert defaults == DEFAULT_LOCAL_STEPS


@pytest.mark.slow
def test_targets_and_curves_use_the_ends_of_rounds(tmp_path):
    links = {"network": {"nodes": 4, "links": helpers.spec("gossipsim.network.Links", compute=0, latency=0.5)}}
    results = load_as_released(train(tmp_path, strategy("FedAvg", local_steps=4), links, steps=10, eval_every=1))
    (run,) = results.runs
    assert run.history[1]["distance"] < 0.999 * run.history[0]["distance"]
    costs = get_target_costs(run, TARGETS)
    one_round = 2 * 4 * 5 * 8  # up and down, nodes, parameters, bytes
    expected = {"steps": 4, "rounds": 1, "bytes": one_round}
    assert {cost: costs[f"{cost}_to_relative_distance_0.999"] for cost in expected} == expected

    distances = [record["distance"] for record in run.history]
    with warnings.catch_warnings(action="error"):
        for x in ("round", "bytes_sent", "bits", "messages", "sim_time", "seconds"):
            assert list(results.plot("distance", x=x, ax=Figure().subplots()).lines[0].get_ydata()) == distances[::4]
        for x in ("step", "epoch", "gradient_evals"):
            assert list(results.plot("distance", x=x, ax=Figure().subplots()).lines[0].get_ydata()) == distances
    assert list(build_film(results, run, "distance", "distance", 10).curve[1]) == distances[::4]
    assert advise_on_targets(results.cells, TARGETS) == []

    page = report.build(results, figures=False).read_text()
    numbers = json.loads(re.search(r'class="numbers">(.*?)</script>', page)[1])
    for axis, positions in {"round": [0, 1, 2], "step": list(range(11))}.items():
        x, mean, *_ = numbers["metrics"][0]["lines"][axis]["0"]
        assert numbers["arrays"][x] == positions
        assert len(numbers["arrays"][mean]) == len(positions)
    assert "fits the rounds" not in page


@pytest.mark.slow
def test_seeds_of_scaffnew_are_averaged_round_by_round(tmp_path):
    method = strategy("Scaffnew", probability=0.3, over="server")
    results = load_as_released(train(tmp_path, method, {"seeds": [0, 1]}, steps=30, eval_every=1))
    seeds = []
    for run in results.runs:
        ends = [step for step in range(1, 31) if draws(run.seed, "scaffnew", step).random() < 0.3]
        seeds.append([run.history[step]["distance"] for step in (0, *ends)])
    expected = [(a + b) / 2 for a, b in zip(*seeds, strict=False)]
    curve = build_curve(results.cells[0], "round", "distance")
    assert list(curve.x) == list(range(len(expected)))
    assert len(expected) > 4
    np.testing.assert_allclose(curve.mean, expected, rtol=1e-14)


def test_a_seed_with_further_evaluations_is_averaged_at_the_common_ones():
    def records(steps, factor):
        return [{"step": step, "round": step // 2, "loss": factor / (1 + step)} for step in steps]

    cell = make_cell(records([0, 2, 4, 6, 8], 1), records([0, 4, 8], 3))
    for x, positions in {"round": [0, 2, 4], "step": [0, 4, 8]}.items():
        curve = build_curve(cell, x, "loss")
        assert list(curve.x) == positions
        np.testing.assert_allclose(curve.mean, [2, 2 / 5, 2 / 9], rtol=1e-15)


@pytest.mark.parametrize(
    ("lengths", "epoch", "trainer", "advice"),
    [
        ([25], 7, {"steps": 200, "eval_every": 7}, "eval_every=25"),
        ([4], 7, {"steps": 190, "eval_every": 19}, "eval_every=16"),
        ([1, 4, 6, 1000], 7, {"steps": 240, "eval_every": 23}, "eval_every=12"),
        ([20, 30], 7, {"steps": 100, "eval_every": 7}, "eval_every=10"),
    ],
)
def test_the_advised_interval_removes_the_advice(lengths, epoch, trainer, advice):
    cells = [make_fedavg_cell(length, epoch, **trainer) for length in lengths]
    for (message,) in (advise_on_axis(cells, "bytes_sent"), advise_on_targets(cells, TARGETS)):
        assert message.endswith(f"; {advice} fits the rounds")
    assert advise_on_axis(cells, "step") == advise_on_targets(cells, {}) == []

    advised = trainer | {name: int(value) for name, value in re.findall(r"(\w+)=(\d+)", advice)}
    cells = [make_fedavg_cell(length, epoch, **advised) for length in lengths]
    assert advise_on_axis(cells, "round") == advise_on_targets(cells, TARGETS) == []


@pytest.mark.parametrize(("length", "steps", "eval_every"), [(25, 50, 1), (4, 60, 6), (7, 700, 10), (100, 50, 5)])
def test_curves_with_all_rounds_or_enough_evaluations_get_no_advice(length, steps, eval_every):
    assert advise_on_axis([make_fedavg_cell(length, 1, steps=steps, eval_every=eval_every)], "round") == []


@pytest.mark.slow
@pytest.mark.parametrize("method", [strategy("FedAvg", local_steps=5), strategy("Scaffnew", probability=0.3)])
def test_runs_that_were_started_with_targets_get_no_advice(tmp_path, method):
    results = train(tmp_path, method, {"targets": TARGETS, "seeds": [0, 1]}, steps=23, eval_every=7)
    assert all(list_marked_steps(run) for run in results.runs)
    assert advise_on_targets(results.cells, TARGETS) == advise_on_axis(results.cells, "round") == []


@pytest.mark.slow
def test_plot_advises_if_few_or_no_evaluations_remain(tmp_path):
    results = train(tmp_path, strategy("FedAvg", local_steps=5), steps=20, eval_every=3)
    with pytest.warns(gs.ExperimentWarning, match=r"too few .* \(2 of 7\); eval_every=5 fits the rounds"):
        results.plot("distance", x="round", ax=Figure().subplots())
    results = train(tmp_path, strategy("FedAvg", local_steps=5), steps=12, eval_every=3)
    with pytest.raises(ValueError, match=r"no evaluation at the end of a round.*eval_every=5 fits"):
        results.plot("distance", x="round", ax=Figure().subplots())


@pytest.mark.slow
def test_a_target_that_is_added_to_stored_runs_gets_advice(tmp_path):
    method = strategy("FedAvg", local_steps=5)
    stored = train(tmp_path, method, steps=20, eval_every=3)
    changes = {"targets": TARGETS, "figures": [{"name": "bytes", "metric": "distance", "over": "bytes_sent"}]}
    with pytest.warns(gs.ExperimentWarning, match=r"targets: costs may be too high.*eval_every=5 fits the rounds"):
        results = train(tmp_path, method, changes, resume=True, steps=20, eval_every=3)
    assert (results.runs[0].history, results.runs[0].timing) == (stored.runs[0].history, stored.runs[0].timing)
    assert results.table()[0]["rounds_to_relative_distance_0.999"] == 3

    page = report.build(results).read_text()
    assert "<b>Note:</b> targets: costs may be too high" in page
    assert "<b>Note:</b> too few evaluations" in page
    captions = re.findall(r"<figcaption>(.*?)</figcaption>", page, re.DOTALL)
    for caption in captions:
        assert ("eval_every=5 fits" in caption) == ("bytes" in caption or "against round" in caption)
    assert sum("eval_every=5 fits" in caption for caption in captions) > 2


@pytest.mark.slow
def test_a_run_without_a_complete_round_can_be_animated(tmp_path):
    results = train(tmp_path, strategy("FedAvg", local_steps=20), steps=3, eval_every=1)
    assert list(build_film(results, results.runs[0], None, "distance", 3).curve[0]) == [0]
    animate(results, results.runs[0], tmp_path / "film.gif", AnimationOptions())
    assert (tmp_path / "film.gif").read_bytes().startswith(b"GIF")
