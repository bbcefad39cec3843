"""All views of a comparison: their values against scipy and statsmodels, and their rates of claims in simulations."""

import io
import math
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from typer.testing import CliRunner

from gossipsim.cli import app
from gossipsim.results import Results, Run, compare, load
from gossipsim.results.baselines import compare_with_baseline
from gossipsim.results.comparison import compare_experiments
from gossipsim.results.contest import Ranking
from gossipsim.results.report.effects import measure_effects
from gossipsim.results.report.tables import build_cell_table
from gossipsim.results.statistics import adjust_holm
from gossipsim.spec.caller import ExperimentWarning
from tests.results import fake_experiment

METRIC = "test_accuracy"
FOLDER = Path("unwritten")
RAISED = {"status": "failed", "error": {"message": "AssertionError", "traceback": "Traceback ..."}}
KILLED = {"status": "failed", "error": {"message": "rank 0 was killed", "traceback": None}}
GRID = {
    ("a", 4): [0.70, 0.72, 0.71],
    ("a", 8): [0.50, 0.55, 0.51],
    ("b", 4): [0.80, 0.83, 0.84],
    ("b", 8): [0.52, 0.51, 0.56],
}


def build(grid):
    """Results with the values of each (strategy, nodes) by seed. NaN is a seed that has diverged."""
    runs = []
    for (strategy, nodes), values in grid.items():
        labels = {"task": "T", "model": "M", "optimizer": "SGD", "cell": f"strategy={strategy}, nodes={nodes}"}
        swept = {"strategy": strategy, "network.nodes": nodes}
        for seed, value in enumerate(values):
            status = "diverged" if math.isnan(value) else "complete"
            runs.append(Run(FOLDER, "", seed, labels, swept, status, history=[{"step": 1, METRIC: value}]))
    return Results(FOLDER, runs, swept=["strategy", "network.nodes"])


def build_methods(values, **ending):
    """`ending` has the status and the error of the seeds that are NaN."""
    results = build({(f"m{k}", 4): row for k, row in enumerate(values)})
    return replace(results, runs=[replace(run, **ending) if run.status == "diverged" else run for run in results.runs])


def test_a_method_without_a_graph_does_not_compete_with_its_copies():
    runs = []
    for strategy, values in {"AllReduce": GRID["b", 4], "LocalThenGossip": GRID["a", 4]}.items():
        spec = {"strategy": {"class": f"gossipsim.strategies.{strategy}"}}
        for graph in ("ring", "star"):
            labels = {"task": "T", "model": "M", "optimizer": "SGD", "cell": f"strategy={strategy}, topology={graph}"}
            swept = {"strategy": strategy, "network.topology": graph}
            for seed, value in enumerate(values):
                history = [{"step": 1, METRIC: value}]
                runs.append(Run(FOLDER, "", seed, labels, swept, "complete", spec=spec, history=history))
    results = Results(FOLDER, runs, swept=["strategy", "network.topology"])
    assert Ranking(results.cells, METRIC).is_clear
    assert not Ranking(results.cells[:2], METRIC).is_clear
    rows = [line.split("|")[1:3] for line in results.to_markdown(METRIC).splitlines() if line.startswith("| AllReduce")]
    assert [graph.strip() for _, graph in rows] == ["ring", "star"]


def test_each_method_meets_the_baseline_with_its_settings():
    frame = build(GRID).compare(METRIC, baseline={"strategy": "a"})
    assert list(frame) == [
        "strategy",
        "nodes",
        "difference",
        "low",
        "high",
        "p",
        "p_holm",
        "n",
        "lost_seeds",
        "differs",
    ]
    assert list(frame.nodes) == [4, 8]
    for row, factor in zip(frame.itertuples(), (2, 1), strict=True):
        test = stats.ttest_rel(GRID["b", row.nodes], GRID["a", row.nodes])
        expected = (*test.confidence_interval(), test.pvalue, factor * test.pvalue)
        assert (row.low, row.high, row.p, row.p_holm) == pytest.approx(expected)


def test_setting_with_one_value_gets_no_column():
    frame = build(GRID).where(nodes=4).compare(METRIC, baseline={"strategy": "a"})
    assert list(frame)[:2] == ["strategy", "difference"]


def test_cells_with_equal_settings_keep_their_numbers():
    results = build(GRID).where(nodes=4)
    again = [replace(run, labels=run.labels | {"cell": f"{run.labels['cell']} #2"}) for run in results.runs[3:]]
    results = replace(results, runs=results.runs + again, sources=[])
    assert list(results.compare(METRIC, {"strategy": "a"}).cell) == ["strategy=b, nodes=4", "strategy=b, nodes=4 #2"]
    assert "#2" in results.to_markdown(baseline={"strategy": "a"})
    assert "#2" in results.to_markdown()


def test_zipped_settings_belong_to_the_method_and_others_must_match():
    zipped = {key: GRID[key] for key in [("a", 4), ("b", 8)]}
    assert build(zipped).compare(METRIC, {"strategy": "a"}).difference[0] == pytest.approx(-0.18)
    with pytest.warns(ExperimentWarning, match="no baseline"):
        frame = build(zipped | {("b", 4): GRID["b", 4]}).compare(METRIC, {"strategy": "a"})
    assert list(frame.n) == [0, 3]
    text = build(zipped | {("b", 4): GRID["b", 4]}).to_markdown(baseline={"strategy": "a"})
    assert (text.count("\n| b |"), text.count("Left out: 1 cell without a baseline")) == (1, 1)


@pytest.mark.parametrize("baseline", ["a", {}, {"strategi": "a"}, {"strategy": "c"}, {"optimizer": "SGD"}])
def test_unusable_baseline_is_refused(baseline):
    with pytest.raises(ValueError, match="baseline"):
        build(GRID).compare(METRIC, baseline)


def test_every_view_carries_a_diverged_seed():
    results = build_methods([[0.9, 0.91, 0.93, 0.9], [0.5, 0.52, 0.51, math.nan], [0.6, 0.62, 0.61, 0.6]])
    row = results.compare(METRIC, {"strategy": "m0"}).iloc[0]
    assert (math.isnan(row.p), row.n, row.lost_seeds) == (True, 3, 1)
    assert "3 of 4 (1 diverged)" in repr(results)
    assert "3 (1 lost)" in results.to_markdown(baseline={"strategy": "m0"})
    assert "rlap" not in results.to_latex()
    (effect,) = list_effects(results)
    assert (effect.tests.pairs, effect.largest.better, effect.largest.worse) == (1, "m0", "m2")


@pytest.mark.parametrize(
    ("ending", "is_lost"),
    [
        ({}, True),
        (RAISED, True),
        ({"status": "complete", "history": [{"step": 1, METRIC: None}]}, True),
        (KILLED, False),
        ({"status": "interrupted"}, False),
    ],
)
def test_all_views_agree_on_which_seeds_are_lost(ending, is_lost):
    values = [[0.9, 0.91, 0.93, math.nan], [0.5, 0.52, 0.51, 0.5], [0.6, 0.62, 0.61, 0.6]]
    results = build_methods(values, **ending)
    p = results.compare(METRIC, {"strategy": "m0"}).p[0]
    assert p == pytest.approx(
        math.nan if is_lost else stats.ttest_rel(values[0][:3], values[1][:3]).pvalue, nan_ok=True
    )
    best = results.cells[2 if is_lost else 0]
    first = build_cell_table(results.cells, [METRIC]).rows[0]
    assert (first.cell, first.numbers[0].mark, first.numbers[0].significant) == (best, "best", not is_lost)
    assert Ranking(results.cells, METRIC).best is best
    assert list_effects(results)[0].largest.better == best.swept["strategy"]
    assert compare_experiments(build_methods([[0.9, 0.91, 0.93, 0.9]]), results, METRIC).pairs[0].incomplete == [3]


@pytest.mark.slow
def test_command_prints_the_same_comparison(tmp_path):
    results = load(fake_experiment.experiment(tmp_path, models=("M",)))
    command = ["table", str(tmp_path), "--baseline", "nodes=4", "--metrics", METRIC, "--format"]
    assert CliRunner().invoke(app, [*command, "latex"]).stdout == results.to_latex(METRIC, baseline={"nodes": 4})
    printed = pd.read_csv(io.StringIO(CliRunner().invoke(app, [*command, "csv"]).stdout))
    pd.testing.assert_frame_equal(
        printed.astype({"differs": object}).fillna({"differs": ""}),
        results.compare(METRIC, {"nodes": 4}),
        check_dtype=False,
    )


def test_first_of_two_settings_groups_the_columns():
    text = build(GRID).to_latex(columns=["nodes", "strategy"], percent=True)
    assert r" & \multicolumn{2}{c}{4} & \multicolumn{2}{c}{8} \\" in text
    assert r"optimizer & a & b & a & b \\" in text
    assert r"SGD & $71.0 \pm 1.0$ & $\mathbf{82.3 \pm 2.1}$\rlap{$^*$} & $52.0 \pm 2.6$" in text


def test_gate_matches_winners_by_method_without_their_tuning_seeds():
    def tune(lr, values):
        results = build_methods([values])
        labels = results.runs[0].labels | {"optimizer": f"SGD(lr={lr})"}
        tuned = {"optimizer": "SGD", "params": {"lr": lr}}
        runs = [
            replace(run, labels=labels, tuned=tuned, stage="final" if run.seed else "tuning") for run in results.runs
        ]
        return replace(results, runs=runs)

    before = tune(0.1, [0.0, 0.96, 0.97, 0.98])
    after = tune(3.0, [1.0, 0.39, 0.37, 0.38])
    (pair,) = compare_experiments(before, after, METRIC).pairs
    assert (pair.worse, pair.change.difference) == (True, pytest.approx(-0.59))
    assert compare(after.cells[0], before.cells[0], METRIC) == pair.change


@pytest.mark.parametrize(
    ("before", "after", "passes"),
    [
        ([0.9], [0.9], True),
        ([0.9], [0.95], False),
        ([0.9, 0.9], [0.5, 0.5], False),
        ([0.9, 0.9], [0.95, 0.95], True),
        ([math.nan], [math.nan], False),
        ([0.9, 0.92, math.nan], [0.5, 0.51, math.nan], False),
        ([0.9, 0.92, math.nan], [0.91, 0.9, math.nan], True),
    ],
)
def test_gate_passes_only_on_evidence(before, after, passes):
    assert (not compare_experiments(build_methods([before]), build_methods([after]), METRIC).failure) == passes


@pytest.mark.slow
def test_holm_equals_statsmodels():
    from statsmodels.stats.multitest import multipletests

    for size in (1, 7, 28):
        p = np.random.default_rng(size).uniform(size=size).round(1) ** 4  # with ties
        assert adjust_holm(list(p)) == pytest.approx(multipletests(p, method="holm")[1], rel=1e-14)


def list_effects(results):
    return measure_effects(results.cells, {"strategy": lambda cell: cell.swept["strategy"]}, METRIC)


def draw_experiments(methods, seeds, noise, trials, lead=0.0):
    """Two experiments per trial. The first method has a `lead`, which the second experiment lacks."""
    rng = np.random.default_rng([methods, seeds])
    for _ in range(trials):
        means = np.full((2, methods, seeds), 0.8) + rng.normal(0, 0.01, seeds)
        means[0, 0] += lead
        values = rng.normal(means, 0.03) if noise == "normal" else rng.binomial(200, means) / 200
        if noise in ("diverged", "raised"):
            # The first method loses the seeds that are worst in both experiments, which flatters its mean.
            values[:, 0, values[:, 0].mean(axis=0) < 0.78] = math.nan
        yield [build_methods(each, **RAISED if noise == "raised" else {}) for each in values.tolist()]


def fails_gate(a, b):
    return any(pair.worse for pair in compare_experiments(a, b, METRIC).pairs)


def count_claims(methods, seeds, noise, trials, lead=0.0):
    """The trials in which each view claims a difference."""
    counts = Counter()
    for a, b in draw_experiments(methods, seeds, noise, trials, lead):
        pair = compare(*a.cells[:2], METRIC)
        differences = compare_with_baseline(a.cells, METRIC, {"strategy": "m0"})
        entries = [row.numbers[0] for row in build_cell_table(a.cells, [METRIC]).rows]
        claims = {
            "pair": pair is not None and pair.significant,
            "baseline": any(each.p_holm is not None and each.p_holm < 0.05 for each in differences),
            "asterisk": any(entry and entry.significant for entry in entries),
            "headline": any(effect.significant for effect in list_effects(a)),
            "gate": fails_gate(a, b),
        }
        assert claims["headline"] or not claims["asterisk"]
        counts.update({view: int(claim) for view, claim in claims.items()})
    return counts


def check_false_claims(methods, seeds, noise):
    counts = count_claims(methods, seeds, noise, trials=300)
    assert max(counts.values()) <= stats.binom.ppf(0.999, 300, 0.05), counts  # 0.1% for each of 120 counts


@pytest.mark.slow
def test_equal_methods_get_at_most_five_percent_false_claims():
    check_false_claims(3, 3, "diverged")


@pytest.mark.release
@pytest.mark.parametrize("noise", ["normal", "counts", "diverged", "raised"])
@pytest.mark.parametrize(("methods", "seeds"), [(2, 2), (2, 10), (3, 3), (4, 5), (7, 2), (7, 10)])
def test_false_claims_stay_rare_for_all_sizes_and_kinds_of_noise(methods, seeds, noise):
    check_false_claims(methods, seeds, noise)


@pytest.mark.slow
def test_many_equal_cells_do_not_fail_the_gate():
    failures = sum(fails_gate(a, b) for a, b in draw_experiments(28, 3, "counts", trials=100))
    assert failures <= stats.binom.ppf(0.99, 100, 0.05)


@pytest.mark.slow
def test_every_view_finds_a_real_difference():
    assert min(count_claims(4, 10, "counts", trials=30, lead=0.08).values()) >= 27
