"""Every kind of metric has the same values in every view, and every kind of selection in every entrance."""

import csv
import io
import pickle
from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure

import gossipsim as gs
from gossipsim.results.cells import get_metric_value
from gossipsim.results.comparison import compare_experiments
from gossipsim.results.differences import describe_differences
from gossipsim.results.matching import run_matches
from gossipsim.results.networks import name_graph_replacement
from gossipsim.results.report.requested import filter_results, format_table
from gossipsim.results.report.style import Styles
from gossipsim.spec.build import build, normalize_spec
from gossipsim.strategies.strategy import claims_of
from gossipsim.testing.verification.theory import list_builtin_strategies
from tests.helpers import spec
from tests.results.in_memory import make_cell, make_results, make_run

SEEDS = (0, 1, 2)
METHODS = {"a": 1, "b": 5}


def make_measured_run(method, seed):
    """Every number is a multiple of one factor per run."""
    k = METHODS[method] + seed
    history = [
        {"round": step * k, "bytes_sent": 100 * step * k, "val_loss": val * k, "test_loss": test * k}
        | {"val_accuracy": step / 2, "distance": (k / 10) ** (step // 2) * 4, "best_guess_error": 11 * k}
        for step, (val, test) in enumerate([(9, 9), (2, 5), (3, 4)])
    ]
    timing = [{"step": step, "train_seconds": 3.5 * step * k} for step in range(3)]
    fields = {"timing": timing, "summary": {"network": {"spectral_gap": k / 100}}, "spec": {"strategy": spec("m.S")}}
    return make_run(*history, seed=seed, optimizer=method, **fields)


RESULTS = make_results(
    *(make_measured_run(method, seed) for method in METHODS for seed in SEEDS), targets={"val_accuracy": [0.5]}
)
FACTORS = {
    "test_loss": 4,
    "last_test_loss": 4,
    "best_val_loss": 2,
    "test_loss_at_best_val": 5,
    "best_guess_error": 11,  # recorded under this name
    "relative_distance": 0.1,
    "rounds_to_val_accuracy_0.5": 1,
    "bytes_sent": 200,
    "bits_sent": 1600,
    "train_seconds": 7,
    "seconds": 7,
    "spectral_gap": 0.01,
    "network.spectral_gap": 0.01,
}


def read_plot(metric, **options):
    axes = RESULTS.plot(metric, ax=Figure().add_subplot(), **options)
    return np.concatenate([np.asarray(line.get_ydata(), dtype=float) for line in axes.lines])


@pytest.mark.slow
@pytest.mark.parametrize("metric", FACTORS)
def test_every_view_has_the_same_values(metric):
    factor = FACTORS[metric]
    means = [2 * factor, 6 * factor]
    assert [cell.summary(metric).mean for cell in RESULTS.cells] == pytest.approx(means)
    assert get_metric_value(RESULTS.runs[0], metric, RESULTS.targets) == pytest.approx(factor)

    _, *rows = csv.reader(io.StringIO(format_table(RESULTS, "csv", metric)))
    assert [float(row[2]) for row in rows] == pytest.approx(means)
    assert "n = 3 seeds" in RESULTS.to_markdown(metric)

    row = RESULTS.compare(metric, {"optimizer": "a"}).iloc[0]
    assert (row["difference"], row["n"], row["lost_seeds"]) == pytest.approx((4 * factor, 3, 0))
    assert [pair.b.mean for pair in compare_experiments(RESULTS, RESULTS, metric).pairs] == pytest.approx(means)

    for options in ({"x": "optimizer"}, {"x": "step"}, {"x": "bytes_sent", "final": True}):
        drawn = read_plot(metric, **options)
        assert all(np.isclose(drawn, mean).any() for mean in means), options
    if "spectral_gap" not in metric:  # it has no direction
        assert RESULTS.best(metric) is RESULTS.runs[0]


def test_views_count_the_seeds_that_have_a_value():
    results = make_results(
        *(make_run({"test_accuracy": 0.1 * seed if seed > 2 else None}, seed=seed) for seed in range(5))
    )
    assert "n = 2 seeds" in results.to_markdown("test_accuracy")
    assert "(2 of 5)" in repr(results)


@pytest.mark.parametrize(("radius", "is_ranked"), [(1, True), (2, False)])
def test_frank_wolfe_gaps_are_ranked_only_over_one_set(radius, is_ranked):
    runs = [
        make_run(
            {"fw_gap": gap}, optimizer=name, spec={"optimizer": spec("m.FW", constraint=spec("m.L1", radius=size))}
        )
        for name, gap, size in (("a", 0.5, 1), ("b", 0.25, radius))
    ]
    assert ("**" in make_results(*runs).to_markdown("fw_gap")) == is_ranked


def make_swept_run(optimizer, lr, strategy, topology="ring", **params):
    strategy = spec(f"gossipsim.strategies.{strategy}")
    topology = spec(f"gossipsim.network.{topology}")
    swept = {"optimizer.params.lr": lr, "strategy": strategy, "network.topology": topology}
    configured = {
        "optimizer": spec(f"torch.optim.{optimizer.partition('(')[0]}", lr=lr, **params),
        "strategy": strategy,
        "network": {"topology": topology},
    }
    summary = {"network": {"spectral_gap": 0.25}}
    return make_run(
        {"test_loss": lr}, optimizer=optimizer, cell=str(swept), swept=swept, spec=configured, summary=summary
    )


SWEPT = make_results(
    make_swept_run("SGD(momentum=0.9)", 0.001, "FedAvg"),
    make_swept_run("Adam", 0.5, "KGT", "torus"),
    swept=["optimizer.params.lr", "strategy", "network.topology"],
)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("lr", value) for value in (0.001, "0.001", "1e-3", ".001")),
        ("optimizer.params.lr", 0.001),
        *(("optimizer", value) for value in ("SGD(momentum=0.9)", "SGD", "torch.optim.SGD")),
        *(("strategy", value) for value in ("FedAvg", "gossipsim.strategies.FedAvg")),
        ("strategy.class", "FedAvg"),
        *(("topology", value) for value in ("ring", "server")),
    ],
)
def test_every_entrance_selects_the_same_runs(name, value):
    first, second = SWEPT.runs
    assert SWEPT.where(**{name: value}).runs == [first]
    assert filter_results(SWEPT, [f"{name}={value}"]).runs == [first]
    assert filter_results(SWEPT, [f"{name}!={value}"]).runs == [second]
    assert [run_matches(run, name, value) for run in SWEPT.runs] == [True, False]
    assert list(SWEPT.compare("test_loss", {name: value})["difference"]) == [0.499]


def test_label_comes_before_class():
    results = make_results(*(make_swept_run(name, 0.1, "KGT") for name in ("SGD", "SGD(momentum=0.9)")))
    assert results.where(optimizer="SGD").runs == results.runs[:1]
    assert all(run_matches(run, "optimizer", "SGD") for run in results.runs), "a gate covers the whole class"


def test_server_is_not_listed_under_the_configured_graph():
    for text in (SWEPT.to_markdown(), SWEPT.to_markdown(columns="topology"), repr(SWEPT)):
        assert "server" in text
        assert "ring" not in text
    assert [cell.statistics("spectral_gap")[0] for cell in SWEPT.cells] == [None, 0.25]
    assert "network: torus vs server" in SWEPT.compare("test_loss", {"strategy": "FedAvg"})["differs"][0]


def test_server_in_a_grid_stays_the_baseline_on_every_graph():
    runs = [make_swept_run("SGD", 0.1, name, graph) for name in ("FedAvg", "KGT") for graph in ("ring", "torus")]
    results = make_results(*runs, swept=SWEPT.swept)
    assert list(results.compare("test_loss", {"strategy": "FedAvg"})["differs"]) == [
        "network: ring vs server",
        "network: torus vs server",
    ]
    assert "server" in results.to_markdown(rows="strategy", columns="topology")


@pytest.mark.parametrize(
    "strategy", [*list_builtin_strategies(), spec("gossipsim.strategies.Scaffnew", over="server")], ids=str
)
def test_network_of_a_builtin_strategy_is_the_one_that_it_claims(strategy):
    strategy = normalize_spec(strategy)
    claims = claims_of(build(strategy))
    expected = {"graph": None, "server": "server", "complete": "all nodes", "none": "no links"}[claims.over]
    assert name_graph_replacement(strategy) == expected


class OwnServer(gs.strategies.FedAvg):
    pass


@pytest.mark.slow
def test_strategy_of_the_user_records_its_network(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (run,) = gs.train("Vector", "QuadraticTask", strategy=OwnServer, nodes=2, steps=1, engine="loop").runs
    assert run.graph_replacement == "server"


def test_settings_under_one_name_differ_unless_they_are_tuned():
    plain = make_swept_run("SGD", 0.1, "KGT")
    other = replace(make_swept_run("SGD", 0.3, "KGT", momentum=0.9), tuned={"optimizer": "SGD", "params": {"lr": 0.3}})
    assert describe_differences(make_cell(other), make_cell(plain)) == "optimizer.momentum: 0.9 vs not set"


def test_graph_is_named_by_the_parameter_that_varies():
    path = "network.topology.params.p"
    runs = [
        make_run(
            cell=str(p),
            swept={path: p},
            spec={"network": {"topology": spec("networkx.watts_strogatz_graph", k=4, p=p)}},
        )
        for p in (0.03, 0.1)
    ]
    assert Styles.from_cells(make_results(*runs, swept=[path]).cells).names("topology") == ["p=0.03", "p=0.1"]


def test_colors_follow_the_chosen_setting():
    runs = [
        make_run({"loss": 2}, {"loss": 1}, optimizer=name, cell=str(nodes), swept={"network.nodes": nodes})
        for name in "ab"
        for nodes in (4, 8)
    ]
    lines = (
        make_results(*runs, swept=["network.nodes"]).plot("loss", "step", Figure().add_subplot(), colors="nodes").lines
    )
    assert lines[0].get_color() == lines[2].get_color() != lines[1].get_color() == lines[3].get_color()
    assert lines[0].get_marker() != lines[2].get_marker()


@pytest.mark.slow
def test_gap_of_random_matchings_is_their_expected_contraction(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (run,) = gs.train("Vector", "QuadraticTask", topology="RandomMatching", nodes=4, steps=1, engine="loop").runs
    assert run.value("spectral_gap") == pytest.approx(1 - 3**-0.5)  # E[W] = I/3 + 2J/3, and W is a projection


def test_runs_that_were_pickled_without_later_fields_print():
    results = make_results(make_run({"train_loss": 1.0}), make_run({"train_loss": 2.0}, optimizer="Adam"))
    expected = repr(results)
    for run in results.runs:
        del vars(run)["edges"], vars(run)["within"]
    assert repr(pickle.loads(pickle.dumps(results))) == expected
