"""The first figure follows `rank_by`, in the report and in `Results.plot`."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib import pyplot

from gossipsim.results.lead import choose_lead
from gossipsim.results.metrics import format_label
from gossipsim.results.report.curves import choose_x_axis
from gossipsim.results.report.figures import draw, final_values, opening
from gossipsim.results.report.opening import choose_opening
from gossipsim.results.report.page.render import _find_plot
from tests.helpers import spec
from tests.results.in_memory import make_results, make_run
from tests.results.rankings import BYTES, STEPS, make_decay, rank


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


def read_lines(axes):
    return {line.get_label(): line.get_xydata() for line in axes.lines}


def get_opening(results):
    return choose_opening(results.cells, choose_lead(results.cells), ())


@pytest.mark.parametrize(("cost", "price"), [(STEPS, 1), (BYTES, 100)])
@pytest.mark.parametrize("floors", [[0.0], [0.0, 0.1], [0.2, 0.1]], ids=["one cell", "one misses", "all miss"])
def test_cost_of_an_error_opens_with_curves_and_the_target(cost, price, floors):
    results = rank(cost, *(make_decay(f"m{k}", 0.9, floor=floor, steps=100) for k, floor in enumerate(floors)))
    axes = results.plot()
    lines = read_lines(axes)
    assert list(lines.pop("target")[:, 1]) == [1e-6, 1e-6]
    assert axes.get_yscale() == "log"
    assert axes.get_ylim()[0] < 1e-6
    steps = np.arange(0, 101, 10)
    for line, floor in zip(lines.values(), floors, strict=True):
        np.testing.assert_allclose(line.T, [price * steps, (0.9**steps + floor) ** 2], atol=1e-15)
    assert get_opening(results).metric == ("suboptimality" if all(floors) else cost)


@pytest.mark.parametrize("within", [None, [], ["strategy"], ["network.nodes"]])
def test_cost_is_drawn_over_a_number_outside_of_within(within):
    runs = [
        make_decay(f"{name}, {n}", rate**n, every=1, steps=40, swept={"strategy": name, "network.nodes": n})
        for name, rate in {"a": 0.9, "b": 0.8}.items()
        for n in (2, 4)
    ]
    axes = replace(rank(STEPS, *runs), within=within, swept=["strategy", "network.nodes"]).plot()
    if within == ["network.nodes"]:
        assert [set(read_lines(panel)) for panel in axes.figure.axes] == [{"a", "b", "target"}] * 2
        return
    for name, rate in {"a": 0.9, "b": 0.8}.items():
        expected = [[n, np.ceil(np.log(1e-3) / np.log(rate**n))] for n in (2, 4)]
        assert read_lines(axes)[name].tolist() == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rank_by", "count", "shown"),
    [
        ("consensus", 2, "consensus"),
        ("val_f1", 2, "val_f1"),
        ("best_val_f1", 2, "best_val_f1"),
        ("best_val_f1", 1, "val_f1"),
        ("last_distance", 2, "distance"),
        ("steps_to_val_f1_0.2", 2, "steps_to_val_f1_0.2"),
        ("steps_to_val_f1_0.9", 2, "val_f1"),
        ("steps_to_relative_distance_0.5", 2, "relative_distance"),
    ],
)
def test_report_and_plot_open_with_any_kind_of_name(rank_by, count, shown, monkeypatch):
    def record(value):
        return {"val_accuracy": 0.5, "val_f1": value / 10, "consensus": value, "distance": 1 / value}

    runs = [make_run(*map(record, [1, 4 + k, 3 - k]), optimizer=f"m{k}") for k in range(count)]
    results = rank(rank_by, *(replace(run, directory=make_results().directory / "runs/T/M" / run.key) for run in runs))
    assert results.plot().get_ylabel() == format_label(shown)
    for module in (draw, final_values, opening):
        monkeypatch.setattr(module, "save_plot", lambda *_: None)
    with draw.open_drawings(results, None, None) as drawings:
        plots = [plot for drawing in drawings for plot in drawing()]
    assert _find_plot(get_opening(results), plots).subject[0] == shown


@pytest.mark.parametrize(
    ("given", "batches", "axis"), [("steps", 1, "step"), ("steps", 2, "epoch"), ("epochs", 1, "epoch")]
)
def test_curves_count_the_steps_that_the_user_gave(given, batches, axis):
    run = make_run(*({"epoch": step / batches} for step in range(3)), spec={"trainer": {"params": {given: 2}}})
    assert choose_x_axis([run]) == axis


@pytest.mark.parametrize("path", ["strategy", "strategy.params.compressor", "network.compression"])
def test_each_compressor_has_a_line_through_its_budgets(path):
    runs = []
    for name, k in [("TopK", 1), ("RandK", 2), ("TopK", 30)]:
        compressor = spec(f"gossipsim.compression.{name}", k=k)
        settings = {"strategy": spec("CHOCO", compressor=compressor)}
        if path == "network.compression":
            settings = {"strategy": spec("CHOCO"), "network": {"compression": compressor}}
        swept = {path: settings.get(path, compressor)}
        runs.append(make_run({"bytes_sent": k, "val_accuracy": 0.5}, cell=f"{name} {k}", swept=swept, spec=settings))
    axes = make_results(*runs, swept=[path]).plot("val_accuracy", x="bytes_sent", final=True)
    assert [text.get_text() for text in axes.figure.legends[0].get_texts()][:-1] == ["CHOCO, TopK", "CHOCO, RandK"]
    assert [list(bars.lines[0].get_xdata()) for bars in axes.containers] == [[1, 30], [2]]


def test_trade_off_names_a_method_without_a_result():
    runs = [
        make_run({"bytes_sent": sent, "val_accuracy": 0.5}, cell=name, swept={"strategy": name}, status=status)
        for name, sent, status in [("a", 1, "complete"), ("b", 10, "complete"), ("c", 5, "failed")]
    ]
    (legend,) = make_results(*runs, swept=["strategy"]).plot().figure.legends
    assert [text.get_text() for text in legend.get_texts()] == ["a", "b", "best for its cost", "c (failed)"]
