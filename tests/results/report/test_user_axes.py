"""`results.plot` keeps matplotlib's state, and what is already on the user's axes."""

import importlib
from dataclasses import replace

import matplotlib as mpl
import pytest
from matplotlib.axes import Axes
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

from gossipsim.results.report.figures import benchmarks
from tests.results.in_memory import make_results, make_run
from tests.results.report.final_values import METRIC, build_results, build_sweep, read_dots

FIRST = build_results({("SGD", "gossip"): [0.9, 0.92], ("Muon", "gossip"): [0.8, 0.82]})


def read_legend(axes: Axes) -> list[str]:
    return [text.get_text() for text in axes.get_legend().texts]


def read_colors(axes: Axes) -> list[str]:
    return [to_hex(line.get_color()) for line in axes.get_legend_handles_labels()[0]]


def test_plot_restores_only_its_own_settings() -> None:
    axes = Figure().subplots()
    axes.callbacks.connect("xlim_changed", lambda _: mpl.interactive(True))  # as a notebook does during a plot
    with mpl.rc_context({"interactive": False}):
        before = dict(mpl.rcParams.copy())
        FIRST.plot(METRIC, ax=axes)
        with pytest.raises(ValueError, match="stratgy"):
            FIRST.plot(METRIC, x="stratgy")
        assert dict(mpl.rcParams.copy()) == before | {"interactive": True}


def test_benchmarks_choose_no_backend(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mpl, "use", pytest.fail)
    importlib.reload(benchmarks)


def test_own_artists_stay_in_the_legend_and_in_view() -> None:
    axes = Figure().subplots()
    axes.axhline(1.5, label="renamed")
    axes.errorbar([20], [0.5], [0.1], label="measured")
    axes.legend(axes.get_legend_handles_labels()[0], ["published", "measured"])
    axes.axvspan(0, 1, label="warmup")
    FIRST.plot(METRIC, ax=axes)
    assert read_legend(axes) == ["published", "measured", "warmup", "SGD", "Muon"]
    assert axes.get_xlim()[1] > 20
    assert axes.get_ylim()[1] > 1.5


def test_further_experiments_get_other_colors_and_names() -> None:
    axes = FIRST.plot(METRIC, ax=Figure().subplots())
    for _ in range(2):
        replace(FIRST, name="wide").plot(METRIC, ax=axes)
    assert read_legend(axes) == ["SGD", "Muon", "SGD (wide)", "Muon (wide)", "SGD #3", "Muon #3"]
    assert axes.get_legend_handles_labels()[1] == read_legend(axes)
    assert len(set(read_colors(axes))) == 6


def test_free_and_requested_colors_are_kept() -> None:
    usual = read_colors(FIRST.plot(METRIC, ax=Figure().subplots()))
    axes = Figure().subplots()
    for optimizer in ("SGD", "Muon"):
        FIRST.where(optimizer=optimizer).plot(METRIC, ax=axes)
    FIRST.where(optimizer="Muon").plot(METRIC, ax=axes, colors={"Muon": usual[0]})
    assert read_colors(axes) == [*usual, usual[0]]


def test_an_earlier_sweep_stays_in_view() -> None:
    axes = build_sweep(SGD={0.01: [0.2], 0.1: [0.3], 1e3: [None]}).plot(METRIC, x="rate", ax=Figure().subplots())
    build_sweep(SGD={1: [0.8], 10: [0.9]}).plot(METRIC, x="rate", ax=axes)
    assert list(axes.get_xticks()) == pytest.approx([0.01, 0.1, 1, 10, 100, 1000])
    assert axes.get_ylim()[0] < 0.2
    assert axes.get_ylim()[1] > 0.9


def test_earlier_dots_keep_the_names_of_their_places() -> None:
    axes = FIRST.plot(METRIC, x="optimizer", ax=Figure().subplots())
    second = build_results({("Adam", "gossip"): [0.5, 0.6], ("SGD", "gossip"): [0.3, 0.4]})
    second.plot(METRIC, x="optimizer", ax=axes)
    assert read_dots(axes) == [("SGD", [0.9, 0.92]), ("Muon", [0.8, 0.82]), ("Adam", [0.5, 0.6]), ("SGD", [0.3, 0.4])]
    assert read_legend(axes) == ["Adam #2", "SGD #2"]


def test_an_earlier_log_axis_stays_and_has_no_factor() -> None:
    axes = Figure().subplots()
    axes.semilogy([1, 2], [1e-8, 1])
    build_sweep(SGD={1: [2e-5], 2: [3e-5]}).plot(METRIC, x="rate", ax=axes)
    assert (axes.get_yscale(), axes.get_ylabel()) == ("log", "test accuracy")


def test_unlabeled_reference_line_takes_no_color() -> None:
    usual = read_colors(FIRST.plot(METRIC, ax=Figure().subplots()))
    axes = Figure().subplots()
    axes.axhline(0.85, color=usual[0])
    assert read_colors(FIRST.plot(METRIC, ax=axes)) == usual


def test_second_experiment_is_named_if_only_the_first_has_an_averaged_model() -> None:
    axes = FIRST.plot(METRIC, ax=Figure().subplots())
    axes.set_ylabel(f"{axes.get_ylabel()}, averaged model")
    replace(FIRST, name="wide").plot(METRIC, ax=axes)
    assert read_legend(axes) == ["SGD", "Muon", "SGD (wide)", "Muon (wide)"]


def test_remaining_ticks_keep_their_names() -> None:
    axes = FIRST.plot(METRIC, x="optimizer", ax=Figure().subplots())
    axes.set_xticks([0.5, 1])
    assert [label.get_text() for label in axes.get_xticklabels()] == ["", "Muon"]


def test_theoretical_rate_does_not_squeeze_the_measurements() -> None:
    axes = Figure().subplots()
    axes.semilogy([1, 2], [1, 1e-45])
    build_sweep(SGD={1: [2e-5], 2: [3e-5]}).plot(METRIC, x="rate", ax=axes)
    assert 1e-7 < axes.get_ylim()[0] < 2e-5


def test_zero_stays_at_the_labeled_edge() -> None:
    axes = Figure().subplots()
    axes.semilogy([1, 2], [100, 1e-30])
    axes.set_ylim(1e-30, 100)
    errors = [1, 1e-2, 1e-4, 0, 1e-4, 1e-5]
    run = make_run(*({"step": step, "suboptimality": error} for step, error in enumerate(errors)))
    make_results(run).plot("suboptimality", x="step", ax=axes)
    assert axes.get_yticklabels()[0].get_text() == "≈ 0"
    assert axes.get_ylim()[1] >= 100


def build_study():
    runs = []
    for strategy in ("DGD", "EXTRA", "D2"):
        for nodes in (4, 8):
            records = [{METRIC: step / nodes, "val_accuracy": step / 9, "bytes_sent": step * nodes} for step in (1, 2)]
            swept = {"strategy": {"class": "a.B", "name": strategy}, "network.nodes": nodes}
            cell = f"strategy={strategy},nodes={nodes}"
            runs += [make_run(*records, cell=cell, swept=swept, seed=seed) for seed in (0, 1)]
    return make_results(*runs, swept=["strategy", "network.nodes"], name="study")


def read_entries(axes: Axes) -> dict[str, str]:
    colors = [to_hex(handle.get_color()) for handle in axes.get_legend().legend_handles]
    return dict(zip(read_legend(axes), colors, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "options"),
    [
        ("strategy", {}),
        ("strategy", {"colors": "nodes"}),
        ("strategy", {"x": "nodes"}),
        ("strategy", {"x": "bytes_sent", "final": True}),
        ("nodes", {}),
        ("nodes", {"x": "strategy"}),
        ("cell", {}),
    ],
)
def test_selections_in_a_loop_have_the_names_and_colors_of_the_whole(setting, options) -> None:
    study = build_study()
    cells = [cell.labels["cell"] for cell in reversed(study.cells)]
    axes = Figure().subplots()
    for value in {"strategy": ["D2", "DGD", "EXTRA"], "nodes": [4, 8], "cell": cells}[setting]:
        study.where(**{setting: value}).plot(METRIC, ax=axes, **options)
    assert read_entries(axes) == read_entries(study.plot(METRIC, ax=Figure().subplots(), **options))


@pytest.mark.parametrize("colors", [None, "optimizer"])
def test_further_metric_keeps_the_color_and_changes_the_pattern(colors) -> None:
    records = [{"val_loss": 2, "test_loss": 3}, {"val_loss": 1, "test_loss": 2}]
    results = make_results(*(make_run(*records, optimizer=name) for name in ("SGD", "Muon")), name="study")
    axes = Figure().subplots()
    for metric in ("val_loss", "test_loss"):
        for name in ("SGD", "Muon"):
            results.where(optimizer=name).plot(metric, ax=axes, colors=colors)
    assert read_legend(axes) == ["SGD", "Muon", "SGD (test loss)", "Muon (test loss)"]
    assert read_colors(axes)[:2] == read_colors(axes)[2:]
    assert [line.is_dashed() for line in axes.get_legend_handles_labels()[0]] == [False, False, True, True]


@pytest.mark.parametrize("selections", [[{"nodes": 8}, {"nodes": 4}], [{"nodes": 4, "seed": k} for k in (0, 1)]])
def test_lines_beside_a_panel_or_another_seed_stay_distinct(selections) -> None:
    axes = Figure().subplots()
    for labels in selections:
        build_study().where(**labels).plot(METRIC, ax=axes)
    assert len(set(read_entries(axes).values())) == 6


def test_further_metric_has_its_own_entries_beside_dashes_and_dots() -> None:
    study = build_study()
    for options, entries in (({"colors": "strategy"}, 12), ({"x": "strategy"}, 4)):
        axes = Figure().subplots()
        for metric in (METRIC, "val_accuracy"):
            study.plot(metric, ax=axes, **options)
        assert len(read_entries(axes)) == entries


def test_seeds_with_two_metrics_keep_a_color_per_seed() -> None:
    cell = build_study().where(strategy="DGD", nodes=4)
    axes = Figure().subplots()
    for seed in (0, 1):
        for metric in (METRIC, "val_accuracy"):
            cell.where(seed=seed).plot(metric, ax=axes)
    first, first_again, second, second_again = read_entries(axes).values()
    assert first == first_again != second == second_again


def test_further_metric_gets_other_colors_if_graphs_use_up_the_patterns() -> None:
    runs = []
    for optimizer in ("SGD", "Muon"):
        for graph in ("ring", "torus", "exponential", "complete", "star"):
            swept = {"network.topology": {"class": "a.B", "name": graph}}
            records = [{"val_loss": 2, "test_loss": 3}, {"val_loss": 1, "test_loss": 2}]
            runs.append(make_run(*records, optimizer=optimizer, cell=f"topology={graph}", swept=swept))
    study = make_results(*runs, swept=["network.topology"])
    axes = Figure().subplots()
    for metric in ("val_loss", "test_loss"):
        study.plot(metric, ax=axes)
    lines = axes.get_legend_handles_labels()[0]
    assert len({(line.get_color(), str(line._unscaled_dash_pattern)) for line in lines}) == 20


def test_selections_over_a_graph_property_name_their_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    runs = []
    for optimizer in ("SGD", "Muon"):
        for graph in ("ring", "complete"):
            swept = {"network.topology": {"class": "a.B", "name": graph}}
            runs.append(make_run({METRIC: 0.5}, optimizer=optimizer, cell=f"topology={graph}", swept=swept))
    gaps = property(lambda run: {"spectral_gap": 0.3 if "ring" in run.key else 1.0})
    monkeypatch.setattr("gossipsim.results.Run.graph_properties", gaps)
    study = make_results(*runs, swept=["network.topology"])
    axes = Figure().subplots()
    for optimizer in ("SGD", "Muon"):
        study.where(optimizer=optimizer).plot(METRIC, x="spectral_gap", ax=axes)
    assert read_entries(axes) == read_entries(study.plot(METRIC, x="spectral_gap", ax=Figure().subplots()))
