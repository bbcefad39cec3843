"""A report opens with the question that its file states, and baselines take part in every view."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure as Canvas

from gossipsim.results.lead import choose_lead
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import list_settings
from gossipsim.results.report.figures.custom import build_custom_figure
from gossipsim.results.report.figures.final_values import draw_finals
from gossipsim.results.report.figures.opening import draw_opening
from gossipsim.results.report.opening import choose_opening
from gossipsim.results.report.page.headline import build_headline
from gossipsim.results.report.style import Styles
from gossipsim.spec.config import Figure
from tests.results.in_memory import make_results, make_run

METRIC = "test_accuracy"
RADIUS = "optimizer.params.radius"
GRAPH = "network.topology"


def make_seeds(swept, accuracies, seconds=1, optimizer="FW", **fields):
    """Three seeds around these accuracies, which are `seconds` apart."""
    runs = []
    for seed, scale in enumerate([0.99, 1, 1.01]):
        history = [{METRIC: scale * value, "sim_time": k * seconds} for k, value in enumerate([0.1, *accuracies])]
        runs.append(make_run(*history, seed=seed, optimizer=optimizer, cell=str(swept), swept=swept, **fields))
    return runs


def sweep_radius(**fields):
    runs = []
    for graph, bonus in ("ring", 0), ("star", 0.05):
        for radius, accuracy in (1, 0.5), (2, 0.8), (4, 0.7):
            runs += make_seeds({GRAPH: graph, RADIUS: radius}, [accuracy + bonus], **fields)
        runs += make_seeds({GRAPH: graph}, [0.9 + bonus], optimizer="SGD", **fields)
    return make_results(*runs, swept=[GRAPH, RADIUS])


def race(**fields):
    """The ring is faster, and the complete graph ends higher."""
    runs = make_seeds({GRAPH: "ring"}, [0.5, 0.7, 0.8]) + make_seeds({GRAPH: "complete"}, [0.6, 0.8, 0.9], seconds=3)
    return make_results(*runs, swept=[GRAPH], **fields)


def get_looks(results):
    return Styles.from_cells(results.cells), Composition.from_cells(results.cells)


def find_opening(results):
    return choose_opening(results.cells, choose_lead(results.cells), results.figures)


def read_headline(results):
    settings = list_settings(results.cells, *get_looks(results))
    return build_headline(results.cells, settings, choose_lead(results.cells), find_opening(results))


def read_levels(axes):
    return [line.get_ydata()[0] for line in axes.lines if list(line.get_xdata()) == [0, 1]]


@pytest.fixture
def saved(monkeypatch):
    figures = []
    for module in ("opening", "final_values"):
        monkeypatch.setattr(
            f"gossipsim.results.report.figures.{module}.save_plot", lambda figure, *_: figures.append(figure)
        )
    return figures


def test_opening_follows_its_order():
    budget = sweep_radius(spec={"trainer": {"params": {"budget": {"sim_time": 1}}}})
    target = replace(budget, targets={METRIC: [0.99, 0.6]})
    figure = replace(target, figures=[Figure(name="f", metric=METRIC, over="step")])
    kinds = [find_opening(each).kind for each in (figure, target, budget, sweep_radius())]
    assert kinds == ["figure", "target", "budget", "number"]
    assert find_opening(target).metric == "sim_seconds_to_test_accuracy_0.6"
    assert find_opening(race()).kind == "trade"


def test_own_parameter_named_budget_limits_no_cost():
    assert find_opening(sweep_radius(spec={"trainer": {"params": {"budget": 5}}})).kind == "number"


def test_number_that_follows_from_the_method_is_no_axis():
    runs = make_seeds({"strategy": "a", "lr": 1}, [0.5]) + make_seeds({"strategy": "b", "lr": 2}, [0.6])
    assert find_opening(make_results(*runs)).kind == "final"


def test_headline_states_the_best_number_beside_its_baseline():
    headline = read_headline(sweep_radius().where(topology="ring"))
    assert headline.finding == "SGD leads FW at its best (radius=2) by 10.0 points: 90.0% against 80.0%."
    assert dict(headline.effects)["optimizer"].startswith("SGD beats FW by 40.0 points (radius=1;")


def test_lead_over_a_number_states_unequal_costs():
    runs = make_seeds({"k": 1}, [0.9], seconds=2) + make_seeds({"k": 4}, [0.8])
    assert (
        read_headline(make_results(*runs)).finding == "k=1 leads k=4 by 10.0 points: 90.0% in 2 s against 80.0% in 1 s."
    )


def test_target_goes_to_the_first_to_reach_it(tmp_path, saved):
    results = race(targets={METRIC: [0.75]})
    assert read_headline(results).finding.startswith("ring reaches the target after 3 s, against 6 s with complete")
    assert "sim_seconds_to_test_accuracy_0.75" in repr(results)
    list(draw_opening(tmp_path, find_opening(results), *get_looks(results), None))
    assert [line.get_ydata()[0] for line in saved[0].axes[0].lines[1::2]] == [3, 6]


def test_cell_with_a_seed_that_misses_the_target_does_not_win():
    headline = read_headline(race(targets={METRIC: [0.805]}))
    assert headline.finding == "complete reaches the target after 8 s."  # 9, 9 and 6
    assert headline.details[-1] == "Not every seed reaches the target with ring."


def test_semicolons_separate_names_that_have_commas():
    accuracies = {"fast": 0.9, "gossip, 2 steps": 0.6, "gossip, 4 steps": 0.5}
    runs = [run for name, value in accuracies.items() for run in make_seeds({}, [value], optimizer=name)]
    headline = read_headline(make_results(*runs, targets={METRIC: [0.8]}))
    assert headline.details[-1].endswith("with gossip, 2 steps; gossip, 4 steps.")


def test_baseline_wins_if_only_it_reaches_the_target():
    results = replace(sweep_radius(), targets={METRIC: [0.93]})
    assert read_headline(results).finding == "SGD on star reaches the target after 1 s."


def test_curves_are_compared_at_equal_cost():
    headline = read_headline(race(figures=[Figure(name="f", metric=METRIC, over="sim_time")]))
    assert headline.finding == "ring leads complete by 20.0 points within 3 s: 80.0% against 60.0%."


def test_budget_has_a_panel_and_a_winner_per_network(tmp_path, saved):
    values = {("slow", "ring"): 0.8, ("slow", "star"): 0.5, ("fast", "ring"): 0.85, ("fast", "star"): 0.9}
    spec = {"trainer": {"params": {"budget": {"sim_time": 1.5}}}}
    runs = []
    for (links, graph), value in values.items():
        runs += make_seeds({"network.links": links, GRAPH: graph}, [value], spec=spec)
    results = make_results(*runs)
    headline = read_headline(results)
    assert (
        headline.finding == "The winner changes within 1.5 s: star leads under 1 of 2 conditions; ring leads under 1."
    )
    assert dict(headline.conditions)["slow"].startswith("ring leads star by 30.0 points within 1.5 s")
    assert dict(headline.conditions)["fast"].startswith("star leads ring by 5.0 points")
    list(draw_opening(tmp_path, find_opening(results), *get_looks(results), None))
    ends = [[line.get_ydata()[-1] for line in axes.lines] for axes in saved[0].axes]
    np.testing.assert_allclose(ends, [[0.8, 0.5], [0.85, 0.9]])


def test_one_node_is_a_line_beside_a_budget_of_bytes(tmp_path, saved):
    runs = []
    for graph, nodes, value in ("ring", 8, 0.7), ("star", 8, 0.8), ("ring", 1, 0.9):
        budget = {"bytes_sent": 700} if nodes > 1 else None
        spec = {"network": {"nodes": nodes}, "trainer": {"params": {"budget": budget}}}
        swept = {GRAPH: graph, "network.nodes": nodes}
        history = {METRIC: 0.1, "bytes_sent": 0}, {METRIC: value, "bytes_sent": 100 * (nodes - 1)}
        runs.append(make_run(*history, cell=str(swept), swept=swept, spec=spec))
    results = make_results(*runs)
    headline = read_headline(results)
    assert headline.finding.startswith("star leads ring by 10.0 points within 700 B")
    assert "For comparison: 90.0% with one node." in headline.details
    list(draw_opening(tmp_path, find_opening(results), *get_looks(results), None))
    assert read_levels(saved[0].axes[0]) == [0.9]


def test_baseline_is_a_line_in_the_color_of_its_rivals(tmp_path, saved):
    results = sweep_radius()
    list(draw_finals(tmp_path, results.cells, *get_looks(results), [RADIUS], None, METRIC))
    (axes,) = saved[0].axes
    assert read_levels(axes) == pytest.approx([0.9, 0.95])
    assert axes.get_ylim()[1] > 0.95
    series = [line for line in axes.lines if line.get_linestyle() != "None"]
    assert [line.get_color() for line in series[:2]] == [line.get_color() for line in series[2:]]


def test_baseline_is_a_line_in_requested_figures():
    results = sweep_radius()
    figure = Figure(name="f", metric=METRIC, over=RADIUS, panels=GRAPH)
    panels = build_custom_figure(results, figure, *get_looks(results)).axes
    np.testing.assert_allclose(list(map(read_levels, panels)), [[0.9], [0.95]])
    assert read_levels(results.plot(METRIC, x="radius", ax=Canvas().subplots())) == pytest.approx([0.9, 0.95])


def test_baseline_stands_in_each_column_and_test():
    results = sweep_radius()
    table = results.where(topology="ring").to_markdown(columns="radius")
    assert table.count("**0.9") == 3
    differences = results.compare(METRIC, baseline={"optimizer": "SGD"})["difference"]
    np.testing.assert_allclose(differences, [-0.4, -0.1, -0.2] * 2)


def test_graph_has_one_color_in_all_figures():
    results = make_results(*reversed(race().runs), swept=[GRAPH])  # not in the order of the palette

    def read_colors(**view):
        axes = results.plot(METRIC, ax=Canvas().subplots(), **view)
        return list(dict.fromkeys(line.get_color() for line in axes.lines))[:2]

    for view in ({"x": "sim_time", "final": True}, {"x": "topology"}, {"colors": "topology"}):
        assert read_colors(**view) == read_colors()
