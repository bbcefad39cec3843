"""The report and the terminal open with the models that exist, and with their cost if it differs widely."""

import io

import pytest
from rich.console import Console

import gossipsim as gs
from gossipsim.experiments.execution.progress import format_main_metric
from gossipsim.results.lead import Lead, choose_lead
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import build_curve
from gossipsim.results.report.figures.frontier import draw_trade_off
from gossipsim.results.report.style import Styles
from tests.experiments.execution.summary import print_summary
from tests.helpers import spec
from tests.results import fake_experiment
from tests.results.in_memory import make_results, make_run
from tests.results.report.headlines import read_headline

LOCAL = "local_test_accuracy_mean"


def make_graph_run(graph, averaged, nodes, sent=1000, strategy="KGT", links="fast", **record):
    record = {"test_accuracy": averaged, LOCAL: nodes, "consensus": 1.0, "bytes_sent": sent} | record
    swept = {"network.topology": graph, "network.links": links}
    return make_run(record, cell=str(swept), swept=swept, spec={"strategy": spec(f"gossipsim.strategies.{strategy}")})


def test_nodes_that_end_apart_come_first_in_every_view():
    results = make_results(make_graph_run("ring", 0.78, 0.32), make_graph_run("complete", 0.77, 0.77))
    screen = io.StringIO()
    print_summary(Console(file=screen, width=200), results)
    for text in (repr(results), results.to_markdown(), screen.getvalue()):
        assert text.index("nodes' models") < text.index("averaged model")
        assert text.index("0.32") < text.index("0.78")
    assert read_headline(*results.runs).finding.startswith("complete leads ring by 45.0 points: 77.0% against 32.0%")


@pytest.mark.parametrize(
    "run",
    [
        make_graph_run("complete", 0.77, 0.77),
        make_graph_run("complete", 0.77, None, consensus=1e-13),
        make_graph_run("ring", 0.77, 0.32, strategy="FedAvg"),
    ],
    ids=["equal", "agreed", "server"],
)
def test_one_model_has_one_number(run):
    assert choose_lead(make_results(run).cells) == Lead("test_accuracy")


def test_pivot_table_and_progress_line_have_the_nodes_value():
    results = make_results(make_graph_run("ring", 0.78, 0.32), make_graph_run("complete", 0.77, 0.77))
    assert "0.32" in results.to_markdown(columns="topology")
    assert results.to_markdown("test_accuracy", columns="topology").startswith("test accuracy, averaged model")
    assert format_main_metric(results.runs[0].last) == "test_accuracy 0.32 (nodes)"


def test_model_of_one_node_counts_as_the_nodes_model():
    run = make_run({"test_accuracy": 0.1}, {"test_accuracy": 0.9}, spec={"network": {"nodes": 1}})
    (cell,) = make_results(run, targets={LOCAL: [0.8]}).cells
    assert cell.values(LOCAL) == {0: 0.9}
    assert cell.values(f"steps_to_{LOCAL}_0.8") == {0: 1}
    assert build_curve(cell, "step", LOCAL).mean.tolist() == [0.1, 0.9]


def test_nodes_with_another_metric_are_not_called_unevaluated():
    run = make_run({"suboptimality": 1.0, "test_loss": 2.0, "local_test_loss_mean": 3.0, "consensus": 1.0})
    assert choose_lead(make_results(run).cells).note == "The suboptimality belongs to the averaged model."


def test_tables_have_the_simulated_time():
    results = make_results(make_graph_run("ring", 0.9, 0.9, sim_time=12.34))
    assert "12.34" in repr(results)
    assert "12.34" in results.to_markdown()


def test_server_is_not_scored_by_its_stale_clients():
    cells = make_results(make_graph_run("ring", 0.8, 0.6), make_graph_run("star", 0.7, 0.3, strategy="FedAvg")).cells
    assert [cell.statistics(choose_lead(cells).metric)[0] for cell in cells] == [0.6, 0.7]


def test_nodes_that_were_not_evaluated_get_one_line():
    results = make_results(make_graph_run("ring", 0.78, None))
    assert repr(results).count("not evaluated") == results.to_markdown().count("not evaluated") == 1


@pytest.mark.parametrize(
    ("accuracy", "finding"),
    [
        (0.895, "complete leads ring by 0.5 points: 90.0% for 9 kB against 89.5% for 1 kB, but with one seed"),
        (0.5, "complete leads ring by 40.0 points: 90.0% for 9 kB against 50.0% for 1 kB, but with one seed"),
        (0.95, "ring leads complete by 5.0 points: 95.0% for 1 kB against 90.0% for 9 kB, but with one seed"),
    ],
)
def test_headline_states_the_trade(accuracy, finding):
    headline = read_headline(make_graph_run("ring", 0.99, accuracy), make_graph_run("complete", 0.9, 0.9, 9000))
    assert headline.finding.startswith(finding)


def test_time_is_traded_only_on_the_same_links():
    seconds = {("ring", "fast"): 1, ("complete", "fast"): 2, ("ring", "slow"): 10, ("complete", "slow"): 80}
    runs = [make_graph_run(graph, 0.9, 0.9, links=links, sim_time=time) for (graph, links), time in seconds.items()]
    expected = "ring is level with complete: 90.0% in 10 s against 90.0% in 80 s."
    assert dict(read_headline(*runs).conditions)["slow"] == expected
    assert choose_lead(make_results(*runs[:3]).cells).cost is None


def test_figure_over_cost_has_the_nodes_values_and_room_for_a_free_control(tmp_path, monkeypatch):
    points = [("none", 0.2, 0), ("ring", 0.5, 10), ("complete", 0.9, 9000)]
    results = make_results(*(make_graph_run(graph, 0.9, nodes, sent) for graph, nodes, sent in points))
    saved = []
    monkeypatch.setattr("gossipsim.results.report.figures.frontier.save_plot", lambda figure, *_: saved.append(figure))
    looks = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
    (plot,) = draw_trade_off(tmp_path, results.cells, *looks, None, choose_lead(results.cells))
    assert plot.png.name == f"final_{LOCAL}_vs_bytes_sent.png"
    assert [line.get_xydata().tolist() for line in saved[0].axes[0].lines[:3]] == [
        [[0, 0.2]],
        [[10, 0.5]],
        [[9000, 0.9]],
    ]


def test_setting_that_follows_from_the_panel_is_not_in_the_legend(tmp_path, monkeypatch):
    runs = []
    for nodes in (8, 32):
        for graph, sent in (("ring", 10), ("complete", 9000)):
            swept = {"network.nodes": nodes, "trainer.params.batch_size": 512 // nodes, "network.topology": graph}
            runs.append(make_run({"test_accuracy": 0.9, "bytes_sent": sent}, cell=str(swept), swept=swept))
    results = make_results(*runs)
    saved = []
    monkeypatch.setattr("gossipsim.results.report.figures.frontier.save_plot", lambda figure, *_: saved.append(figure))
    looks = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
    list(draw_trade_off(tmp_path, results.cells, *looks, None, choose_lead(results.cells)))
    texts = {text.get_text() for text in saved[0].texts}
    assert {"ring", "complete", "nodes=8, batch_size=64", "nodes=32, batch_size=16"} <= texts


@pytest.mark.slow
def test_report_takes_a_metric(tmp_path):
    directory = fake_experiment.experiment(tmp_path / "exp_0001", models=("M",))
    page = gs.results.report.build(directory, figures=False, metric="best_test_loss").read_text()
    assert "best test loss" in page.partition('class="finding"')[2].partition("</article>")[0]
    with pytest.raises(ValueError, match="did you mean 'test_loss'"):
        gs.results.report.build(directory, metric="test_los")


def test_progress_names_the_nodes_although_their_average_has_the_same_value():
    assert format_main_metric({"test_accuracy": 0.9, LOCAL: 0.9}) == "test_accuracy 0.9 (nodes)"
    assert format_main_metric({"test_accuracy": 0.9}, {"network": {"nodes": 1}}) == "test_accuracy 0.9"
