"""Convex studies are ranked by speed. The costs and the winners are those of a loop in numpy."""

import re
from dataclasses import replace

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.results.lead import choose_lead
from gossipsim.results.report.curves import build_curve
from tests.helpers import config, spec
from tests.results.in_memory import make_results, make_run
from tests.results.rankings import FLOAT64, make_decay, read_headline


def test_arrival_needs_rounding_and_agreement():
    assert make_decay("exact", 0.8).arrival["step"] == 80  # 0.8^160 is the first value below 16 epsilons
    assert make_decay("slow", 0.99).arrival is None
    assert make_decay("biased", 0.8, floor=1e-3).arrival is None
    assert make_decay("apart", 0.8, spread=1e-3).arrival is None
    assert make_decay("diverged", 0.8, status="diverged").arrival is None
    run = make_decay("exact", 0.8)
    for last, arrives in ((1e-9, True), (5.0, False)):
        drift = {"suboptimality": last, "distance": last**0.5}
        assert bool(replace(run, history=[*run.history[:-1], run.history[-1] | drift]).arrival) == arrives


def test_distance_shows_a_bias_that_float32_hides():
    for bias, arrives in ((0.03, False), (1e-6, True)):
        run = make_decay("large loss", 0.8, floor=bias, spread=0.0, spec={})
        history = [record | {"train_loss": 1e4} for record in run.history]
        assert bool(replace(run, history=history).arrival) == arrives


@pytest.mark.parametrize(("until", "arrives"), [({"suboptimality": 1e-3}, True), ({"suboptimality": 1e-9}, False)])
def test_until_ends_a_run_as_arrived(until, arrives):
    settings = {"trainer": {"params": {"dtype": "float64", "until": until}}}
    assert bool(make_decay("short", 0.9, steps=40, spec=settings).arrival) == arrives


@pytest.mark.parametrize("seeds", [1, 3])
def test_headline_states_speeds_and_tables_agree(seeds):
    methods = {"tracking": {"rate": 0.9, "price": 200}, "DGD": {"rate": 0.7, "floor": 0.0265}, "EXTRA": {"rate": 0.8}}
    results = make_results(*(make_decay(name, seed=k, **own) for name, own in methods.items() for k in range(seeds)))
    headline = read_headline(results)
    assert (
        headline.finding == "EXTRA reaches 1e-11 with 6 kB in 60 steps; tracking needs 26 kB in 130. DGD stays at 7e-4."
    )
    assert " ".join([headline.finding, *headline.details]).count("one seed") == (seeds == 1)
    assert choose_lead(results.cells).metrics[1:] == ["bytes_to_suboptimality_1e-11", "steps_to_suboptimality_1e-11"]
    table = results.to_markdown()
    assert re.findall(r"^\| (EXTRA|tracking|DGD)", table, re.MULTILINE) == ["EXTRA", "tracking", "DGD"]
    assert results.best().labels["cell"] == "EXTRA"
    assert build_curve(results.cells[2], "step", "suboptimality").x[-1] == 80
    assert "sparse" not in table


def test_table_explains_a_marked_error_that_is_not_the_smallest():
    cheap = make_decay("cheap", 0.9, price=1)
    precise = make_decay("precise", 0.8, price=1000)
    table = make_results(cheap, precise).to_markdown(metrics=["distance"])
    assert precise.last["distance"] < cheap.last["distance"]
    assert re.findall(r"^\| (\w+) \| \*\*", table, re.MULTILINE) == ["cheap"]
    assert "the marked error is that of the cheapest" in table


def test_views_print_no_negative_error():
    results = make_results(make_decay("a", 0.8, steps=410), make_decay("b", 0.7, steps=410))
    assert results.runs[0].last["suboptimality"] < 0
    assert not re.search(r"[ *${]-\d", repr(results) + results.to_markdown() + results.to_latex())


def test_sparse_evaluations_get_a_caveat():
    for every, is_sparse in ((200, True), (1, False)):
        results = make_results(make_decay("a", 0.8, every=every), make_decay("b", 0.79, every=every))
        assert ("eval_every" in " ".join(read_headline(results).caveats)) == is_sparse


def test_target_of_the_user_comes_first():
    runs = make_decay("cheap", 0.9, price=10), make_decay("fast", 0.5)
    lead = choose_lead(make_results(*runs, targets={"suboptimality": [1e-4]}).cells)
    assert (lead.scores[0], lead.races) == ("bytes_to_suboptimality_0.0001", ())


def make_candidates(stage=None):
    rates = {0.1: 0.9, 0.2: 0.7, 0.4: 0.8}
    runs = []
    for lr, rate in rates.items():
        tuned = {"optimizer": "SGD", "params": {"lr": lr}}
        runs.append(make_decay("EXTRA", rate, optimizer=f"SGD(lr={lr})", tuned=tuned, stage=stage))
    return runs


def test_tuning_selects_the_fastest_but_a_stored_winner_stays():
    results = make_results(*make_candidates())
    assert results.selections[0].chosen.params == {"lr": 0.2}
    assert "the lowest bytes to suboptimality 1e-11" in results.protocol()
    tuning = make_candidates("tuning")
    final = replace(tuning[0], seed=1, stage="final", directory=tuning[0].directory / "final")
    assert make_results(*tuning, final).selections[0].chosen.params == {"lr": 0.1}


def test_within_ranks_each_feasible_set_by_its_error():
    runs = []
    for radius in (1, 2):
        for name, rate in (("a", 0.8), ("b", 0.9)):
            swept = {"optimizer.params.radius": radius, "strategy": name}
            run = make_decay(
                str(swept), rate, swept=swept, spec=FLOAT64 | {"optimizer": {"params": {"radius": radius}}}
            )
            runs.append(replace(run, history=[r | {"train_loss": r["train_loss"] + radius} for r in run.history]))
    assert choose_lead(make_results(*runs).cells).metric == "train_loss"
    results = make_results(*runs, within=["optimizer.params.radius"])
    assert choose_lead(results.cells).metric == "suboptimality"
    assert read_headline(results).finding.startswith("a reaches 1e-11 first under both conditions, by a factor of 2.17")


NODES = 4
RATES = (0.1, 0.2, 0.4)
W = (np.eye(NODES) + np.roll(np.eye(NODES), 1, 0) + np.roll(np.eye(NODES), -1, 0)) / 3
METHODS = {"DGD": 1, "GradientTracking": 2, "EXTRA": 1}
"""The vectors that each sends per step."""


def simulate(method, curvatures, centers, lr, steps):
    """The mean of the nodes after each step, for f_i(x) = sum(curvatures_i (x - centers_i)^2) / 2."""

    def grad(X):
        return curvatures * (X - centers)

    X = earlier = np.zeros_like(centers)
    Y = grad(X)
    means = [X.mean(0)]
    for step in range(steps):
        if method == "GradientTracking":
            following = W @ X - lr * Y
            Y = W @ Y + grad(following) - grad(X)
        elif method == "EXTRA" and step:
            following = X + W @ X - (earlier + W @ earlier) / 2 - lr * (grad(X) - grad(earlier))
        else:
            following = W @ X - lr * grad(X)
        earlier, X = X, following
        means.append(X.mean(0))
    return np.array(means)


def solve(curvatures, centers, dtype, scale, offset, **options):
    optimum = (curvatures * centers).sum(0) / curvatures.sum(0)
    pairs = torch.tensor(np.stack([scale * curvatures, centers], 1), dtype=dtype)
    functions = [lambda x, pair=pair: (pair[0] * (x - pair[1]) ** 2).sum() / 2 + offset for pair in pairs]
    tracking = gs.strategies.GradientTracking(variant="diging")
    options.setdefault("strategy", gs.sweep(DGD="DGD", GradientTracking=tracking, EXTRA="EXTRA"))
    options.setdefault("lr", gs.tune(*(lr / scale for lr in RATES)))
    x0 = torch.zeros(3, dtype=dtype)
    return gs.minimize(functions, x0, optimum=torch.tensor(optimum, dtype=dtype), eval_every=2, **options), optimum


@pytest.mark.slow
def test_costs_and_winners_equal_those_of_numpy(tmp_path, monkeypatch):
    dtype, scale, offset, steps, tol = torch.float32, 1, 1e4, 200, None
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    curvatures, centers = rng.uniform(0.5, 1.5, (NODES, 3)), 1 + rng.normal(size=(NODES, 3))
    results, optimum = solve(curvatures, centers, dtype, scale, offset, steps=steps, tol=tol)

    def count_steps(method, lr, error, value):
        deviations = simulate(method, curvatures, centers, lr, steps)[::2] - optimum
        errors = scale * (curvatures.mean(0) * deviations**2).sum(1) / 2
        if error == "distance":
            errors = np.linalg.norm(deviations, axis=1)
        return 2 * int(np.argmax(errors <= value)) if errors[-1] <= value else np.inf

    biased, *exact = results.selections
    assert biased.race is None
    (race,) = choose_lead(results.winners.cells).races
    for method, selection in zip(list(METHODS)[1:], exact, strict=True):
        counts = {lr: count_steps(method, lr, *selection.race.accuracy) for lr in RATES}
        lr = round(selection.chosen.params["lr"] * scale, 6)
        assert counts[lr] == min(counts.values())
        (run,) = selection.final_runs
        expected = count_steps(method, lr, *race.accuracy)
        assert run.value(race.steps) == expected
        assert run.value(race.cost) == pytest.approx(
            expected * METHODS[method] * 2 * NODES * 3 * dtype.itemsize, rel=0.05
        )
    assert results.best().labels["cell"] == "strategy=EXTRA"


@pytest.mark.slow
def test_local_training_never_arrives_although_its_average_is_optimal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    centers = np.random.default_rng(0).normal(size=(NODES, 3))
    strategies = gs.sweep("LocalOnly", "EXTRA")
    results, _ = solve(np.ones_like(centers), centers, torch.float64, 1, 0, strategy=strategies, lr=0.5, steps=100)
    alone, exact = results.runs
    assert abs(alone.last["suboptimality"]) < 1e-15
    assert alone.arrival is None
    assert results.best() is exact


@pytest.mark.slow
def test_study_that_an_earlier_rule_has_decided_selects_again_and_says_why(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    optimizer = spec("torch.optim.SGD") | {"tune": {"lr": [0.1, 0.3]}}
    trainer = {"steps": 900, "batch_size": None, "dtype": "float64", "eval_every": 20}
    task = spec("QuadraticTask", dim=2, condition=2)
    study = config(task, optimizer=optimizer, trainer=trainer, strategy="EXTRA", selection={"seeds": [9]})
    with monkeypatch.context() as earlier:
        earlier.setattr("gossipsim.results.selection._run_race", lambda cells, metric: (None, []))
        earlier.setattr("gossipsim.results.selection._rank", lambda candidate, *_: (0, candidate.params["lr"], 0))
        directory = gs.run(study, processes=1).directory
    assert gs.load(directory).selections[0].chosen.params == {"lr": 0.1}
    with pytest.warns(gs.ExperimentWarning, match=r"lr=0.3\) replaces the stored winner .* level of rounding"):
        again = gs.run(study, processes=1, resume=True)
    assert again.selections[0].chosen.params == gs.load(again.directory).selections[0].chosen.params == {"lr": 0.3}


@pytest.mark.slow
def test_local_minimum_is_no_arrival(tmp_path, monkeypatch):
    def double_well(x):
        return ((x * x - 1) ** 2 + 0.3 * x).sum()

    monkeypatch.chdir(tmp_path)
    x0, optimum = torch.tensor([[1.8], [-1.0355787140888542]], dtype=torch.float64)
    results = gs.minimize([double_well] * 2, x0, optimum=optimum, steps=120, lr=gs.sweep(0.08, 0.16))
    local, best = results.runs
    assert local.last["suboptimality"] == pytest.approx(0.6, abs=0.01)
    assert local.arrival is None
    assert results.best("suboptimality") is best


@pytest.mark.slow
def test_loose_tolerance_does_not_win_by_stopping_early(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x0 = torch.ones(2, dtype=torch.float64)
    results = gs.minimize([lambda x: x @ x / 2] * 2, x0, optimum=0 * x0, steps=99, lr=0.5, tol=gs.sweep(0.1, 1e-9))
    assert results.best("suboptimality") is results.runs[1]


def test_cost_does_not_order_cells_whose_ranking_error_differs():
    """Both reach a minimizer. The faster one ends far from the solution that `distance` refers to."""
    runs = []
    for name, rate, distance in (("fast", 1e-8, 0.05), ("near", 1e-4, 1e-3)):
        records = [
            {"step": k, "bytes_sent": 8 * k, "suboptimality": rate**k, "distance": max(rate**k, distance)}
            for k in range(8)
        ]
        runs.append(
            replace(make_run({}, optimizer=name), history=records, spec={"trainer": {"params": {"dtype": "float64"}}})
        )
    assert all(run.arrival for run in runs)
    assert make_results(*runs, rank_by="suboptimality").best().labels["optimizer"] == "fast"
    assert make_results(*runs, rank_by="distance").best().labels["optimizer"] == "near"
