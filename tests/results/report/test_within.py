"""`within` states the question of a sweep, and a baseline does not change its answer."""

import itertools
import json
import re
import warnings
from dataclasses import replace

import numpy as np
import pytest
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.results.contest import Contest
from gossipsim.results.lead import Lead, choose_lead
from gossipsim.results.report.page.headline import list_headlines
from gossipsim.results.report.page.render import _build_sections
from gossipsim.results.rivals import list_conditions
from gossipsim.spec.config import Figure
from tests.helpers import DIGITS, config, spec
from tests.results.in_memory import make_results, make_run

GRAPH = "network.topology"


def make_seeds(strategy, accuracy, spread=0.001, optimizer="SGD", **swept):
    swept = {path.replace("__", "."): value for path, value in swept.items()} | {"strategy": strategy}
    settings = {"strategy": spec(f"gossipsim.strategies.{strategy}")}
    runs = []
    for seed in range(3):
        last = {"test_accuracy": accuracy + spread * (seed - 1), "bytes_sent": 1000}
        run = make_run(last, seed=seed, optimizer=optimizer, cell=str(swept), swept=swept, spec=settings)
        runs.append(replace(run, directory=make_results().directory / "runs/T/M" / run.key))
    return runs


def make_graphs(accuracies, spread=0.0, **fields):
    """The accuracies of gossip and tracking by graph."""
    runs = []
    for graph, (gossip, tracking) in accuracies.items():
        runs += make_seeds("LocalThenGossip", gossip, 0.001, network__topology=graph)
        runs += make_seeds("GradientTracking", tracking, spread, network__topology=graph)
    return make_results(*runs, swept=[GRAPH, "strategy"], **fields)


def list_bold(table):
    return sorted(round(float(value), 2) for value in re.findall(r"\*\*(0\.\d+)", table))


def read_section(results):
    (section,) = _build_sections(results, [], {}, None)
    return section


def test_within_replaces_the_inferred_conditions():
    results = make_graphs({"ring": (0.6, 0.7), "star": (0.9, 0.8)})
    assert list_bold(results.to_markdown()) == list_bold(results.to_markdown(within=[])) == [0.9]
    assert list_bold(results.to_markdown(within="topology")) == [0.7, 0.9]
    assert list_bold(results.to_markdown(within=["strategy"], columns="topology", rows="strategy")) == [0.8, 0.9]
    assert list_bold(results.to_markdown(within="strategy.class")) == [0.8, 0.9]
    stored = replace(results, within=[GRAPH])
    assert list_bold(stored.to_markdown()) == [0.7, 0.9]
    assert list_bold(stored.to_markdown(within=[])) == [0.9]
    assert "topology held fixed" in read_section(stored).question
    assert "no swept setting" in read_section(results).question
    with pytest.raises(ValueError, match="did you mean 'topology'"):
        results.to_latex(within="topolgy")
    with pytest.raises(ValueError, match="not a setting of a cell"):
        results.to_latex(within="seed")


def test_baseline_without_a_graph_competes_on_each():
    graphs = make_graphs({"ring": (0.6, 0.7), "star": (0.9, 0.8)})
    runs = [*graphs.runs, *make_seeds("AllReduce", 0.75, network__topology="ring")]
    results = make_results(*runs, swept=graphs.swept, within=[GRAPH])
    table = results.to_markdown()
    assert list_bold(table) == [0.75, 0.9]
    assert table.count("| AllReduce") == 1
    (row,) = (
        line for line in results.to_markdown(columns="topology", rows="strategy").splitlines() if "| AllR" in line
    )
    assert ["**" in entry for entry in row.split("|")[2:-1]] == [True, False]
    finding = read_section(results).headline.finding
    assert finding == "The winner changes: AllReduce leads on 1 of 2 graphs; LocalThenGossip leads on 1."
    assert list_headlines(results)[1].startswith("  ring: AllReduce leads GradientTracking by 5.0 points")


@pytest.mark.parametrize(
    ("baseline", "graphs", "is_named"),
    [
        ("FedAvg", ["ring"], True),
        ("FedAvg", ["ring", "star"], True),
        ("AllReduce", ["ring", "star"], False),
        ("LocalOnly", ["ring"], False),
    ],
)
def test_caveat_names_a_network_that_the_sweep_hides(baseline, graphs, is_named):
    places = [{GRAPH: graph} for graph in graphs] if len(graphs) > 1 else [{}]
    runs = make_seeds(baseline, 0.7, **places[0])
    if baseline == "FedAvg":
        runs = [replace(run, summary={"over": "server"}) for run in runs]
    for place in places:
        runs += make_seeds("LocalThenGossip", 0.8, **place)
    assert (
        f"The network differs: {baseline} uses" in make_results(*runs, swept=["strategy", *places[0]]).to_markdown()
    ) == is_named


def test_winner_keeps_its_name_among_other_rivals():
    methods = {8: (["a", "b"], ["SGD", "FW", "Adam"]), 16: (["a", "b", "c"], ["SGD", "FW"])}
    runs = []
    for nodes, choices in methods.items():
        for place, (strategy, optimizer) in enumerate(itertools.product(*choices)):
            runs += make_seeds(strategy, 0.9 - place / 10, optimizer=optimizer, network__nodes=nodes)
    finding = read_section(make_results(*runs, swept=["strategy", "network.nodes"])).headline.finding
    assert re.match("(a, SGD|SGD, a) leads .*under both conditions", finding)


def test_tie_is_no_change_of_the_winner():
    results = make_graphs({"ring": (0.6, 0.7), "star": (0.5, 0.7), "wheel": (0.8, 0.8)}, 0.001, within=[GRAPH])
    assert read_section(results).headline.finding == (
        "GradientTracking leads LocalThenGossip on ring and star, by 10.0 to 20.0 points; GradientTracking is level "
        "with LocalThenGossip on wheel. Each lead is significant."
    )


def test_ties_under_all_conditions_have_no_leader():
    accuracies = {("SGD", "ring"): 0.8, ("SGD", "star"): 0.8, ("FW", "ring"): 0.6, ("FW", "star"): 0.7}
    runs = []
    for nodes, ((optimizer, graph), accuracy) in itertools.product([8, 16], accuracies.items()):
        runs += make_seeds("LocalThenGossip", accuracy, 0.001, optimizer, network__topology=graph, network__nodes=nodes)
    results = make_results(*runs, swept=[GRAPH, "network.nodes"])
    assert read_section(results).headline.finding == "SGD on ring is level with SGD on star under both conditions."


def test_averaged_model_yields_only_to_another_metric_of_the_figure():
    lead = Lead("local_test_accuracy_mean", averaged="test_accuracy")
    assert lead.essential == replace(lead, figure=lead.metric).essential == [lead.metric, "test_accuracy"]
    assert set(replace(lead, figure="consensus").essential) == {lead.metric, "consensus"}


@pytest.mark.parametrize(
    ("spread", "ending"),
    [
        (0.0, "Each lead is significant."),
        (0.02, "significant only on star."),
        (0.2, ", but no difference is significant."),
    ],
)
def test_headline_covers_all_conditions(spread, ending):
    accuracies = {"path": (0.5, 0.52), "ring": (0.6, 0.63), "star": (0.6, 0.74)}
    figure = Figure(name="f", metric="test_accuracy", over=GRAPH, panels="strategy")
    headline = read_section(make_graphs(accuracies, spread, within=[GRAPH], figures=[figure])).headline
    assert headline.finding.startswith(
        "GradientTracking leads LocalThenGossip on all three graphs, by 2.0 to 14.0 points"
    )
    assert headline.finding.endswith(ending)
    assert sorted(dict(headline.conditions)) == list(accuracies)


@pytest.mark.parametrize(
    ("path", "is_condition"),
    [("network.byzantine.nodes", True), ("network.links.params.drop", True), ("trainer.params.steps", False)],
)
@pytest.mark.parametrize("is_in_spec", [False, True])
def test_only_a_length_follows_from_a_parameter_of_the_strategy(path, is_condition, is_in_spec):
    runs = []
    for graph in ("ring", "star"):
        for size in (1, 2):
            scaled = {"strategy": spec("mine.Robust", size=size)} if is_in_spec else {"strategy.params.size": size}
            swept = {GRAPH: graph, path: size} | scaled
            runs.append(make_run({"test_accuracy": 0.5}, cell=str(swept), swept=swept))
    assert (path in list_conditions(make_results(*runs).cells)) == is_condition


@pytest.mark.slow
def test_within_is_stored_trains_nothing_and_is_checked_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"topology": gs.sweep("ring", "complete"), "nodes": 4, "steps": 2, "engine": "loop", "name": "study"}
    arguments = gs.models.Vector, gs.tasks.QuadraticTask(dim=2)
    with pytest.raises(gs.ConfigError, match=r"within.*did you mean 'topology'"):
        gs.train(*arguments, within=["topolgy"], **options)
    assert not list(tmp_path.iterdir())
    first = gs.train(*arguments, **options)
    second = gs.train(*arguments, within="topology", resume=True, **options)
    assert (first.within, gs.load(second.directory).within) == (None, [GRAPH])
    assert [run.timing for run in second.runs] == [run.timing for run in first.runs]
    table = CliRunner().invoke(app, ["table", str(second.directory), "--within", ""]).output
    assert "**" in table
    assert "**" not in second.to_markdown()


@pytest.mark.slow
def test_report_takes_within_and_says_what_it_has_held_fixed(tmp_path, monkeypatch, blank_plots):
    monkeypatch.chdir(tmp_path)
    grid = {GRAPH: ["ring", "complete"], "strategy": ["DGD", "EXTRA"]}
    (tmp_path / "study.json").write_text(json.dumps(config(grid=grid, within=["strategy"])))
    results = gs.run("study.json", processes=1)
    for options, name in (([], "strategy"), (["--within", "topology"], "topology")):
        assert CliRunner().invoke(app, ["report", str(results.directory), *options]).exit_code == 0
        page = (results.directory / "report.html").read_text()
        assert f"{name} held fixed. Set <code>rank_by</code> to choose the metric" in page


def make_scored(strategy, whole, own, **fields):
    last = {"test_accuracy": 0.9, "local_test_accuracy_mean": whole, "own_test_accuracy_mean": own, "consensus": 1.0}
    last |= {"personal_spread": 1.0} if strategy == "LocalOnly" or fields else {}
    return make_run(last, cell=strategy, swept={"strategy": strategy}, **fields)


def test_own_test_data_leads_only_if_it_is_asked_for():
    gossip, alone = make_scored("gossip", 0.8, 0.85), make_scored("LocalOnly", 0.3, 0.97)
    personal = make_scored("heads", 0.5, 0.9, spec={"trainer": {"params": {"personal": ["head.*"]}}})
    figure = Figure(name="f", metric="own_test_accuracy_mean", over="strategy")
    results = make_results(alone, gossip)
    assert choose_lead(results.cells).metrics == ["local_test_accuracy_mean", "test_accuracy", figure.metric]
    assert choose_lead(results.cells, figures=[figure]).metric == figure.metric
    assert choose_lead(make_results(alone).cells).metric == figure.metric
    assert choose_lead(make_results(gossip, personal).cells).metric == figure.metric


NO_EDGES = {"nodes": 4, "topology": "ring", "weights": f"{__name__}.keep_own_model"}
BASELINES = {
    "other optimizer": {"strategy": "FedFW", "optimizer": spec("FrankWolfe", constraint=spec("L2", radius=5))},
    "no edges": {"network": NO_EDGES},
}


@pytest.fixture(scope="module")
def skewed(tmp_path_factory):
    """Trains one cell with skewed shards."""
    folder = tmp_path_factory.mktemp("baselines")

    def train(name, **changes):
        trainer = {"steps": 12, "batch_size": 16, "eval_every": 12, "engine": "loop"}
        whole = config(DIGITS, "LogisticRegression", trainer=trainer, **{"optimizer": spec("SGD", lr=0.5)} | changes)
        return gs.run(whole | {"partition": spec("Dirichlet", alpha=0.1), "workflow": str(folder / name)}, processes=1)

    return train, [train(name, strategy=name).directory for name in ("LocalThenGossip", "GradientTracking", "DGD")]


def keep_own_model(graph):
    return np.eye(len(graph))


def rank_first_cells(directories):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        results = gs.load(*directories)
    cells = results.cells
    contest = Contest(cells, choose_lead(cells).scores[0])
    ranked = [cell for cell in contest.get_ranking(cells[0]).ranked if cell in cells[:3]]
    return [cells.index(cell) for cell in ranked], results


@pytest.fixture(scope="module")
def without_baseline(skewed):
    """The order of the three cells, and the key of the best run."""
    _, directories = skewed
    order, results = rank_first_cells(directories)
    return order, results.best().key


@pytest.mark.slow
@pytest.mark.parametrize("baseline", BASELINES)
def test_adding_a_baseline_never_reorders_the_other_cells(skewed, without_baseline, baseline):
    train, directories = skewed
    added = train(f"added {baseline}", **BASELINES[baseline])
    assert added.runs[0].status in ("complete", "diverged")
    before, best_key = without_baseline
    after, joined = rank_first_cells([*directories, added.directory])
    assert len(before) == 3
    assert after == before
    assert joined.best().key in (best_key, added.runs[0].key)


def test_headline_lists_the_only_condition_with_another_winner():
    accuracies = dict.fromkeys(["path", "ring", "star", "torus"], (0.5, 0.7)) | {"complete": (0.82, 0.8)}
    headline = read_section(make_graphs(accuracies, within=[GRAPH])).headline
    assert len(headline.conditions) == 4
    assert dict(headline.conditions)["complete"].startswith("LocalThenGossip leads")
