"""Tuning to the end: candidates, widening and final seeds, compared with single calls and plain Python."""

import multiprocessing
import os
import signal
import warnings
from functools import partial
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.optim.constraints import L1, L2
from tests.api.small import net

X = torch.randn(120, 5, generator=torch.Generator().manual_seed(0))
train = partial(gs.train, net, (X, X[:, :3].argmax(1)), val=0.2, test=0.2, nodes=4, epochs=3, engine="loop", name="t")

METHODS = {"SGD": (partial(torch.optim.SGD, momentum=0.9), [0.01, 0.1]), "Muon": (gs.optim.Muon, [0.03, 0.3])}
ONLY_LAST = {"eval_every": None, "overrides": {"trainer.params.local_eval": False}}
STRATEGIES = {"gossip": "LocalThenGossip", "tracking": "GradientTracking"}


def run_study(name):
    return train(
        optimizer=gs.sweep(**{label: partial(cls, lr=gs.tune(*rates)) for label, (cls, rates) in METHODS.items()}),
        strategy=gs.sweep(**STRATEGIES),
        selection={"metric": "val_loss", "seeds": [100], "widen": 3},
        seeds=range(2),
        name=name,
        resume=True,
        **ONLY_LAST,
    )


def follow_protocol(optimizer, rates, strategy):
    """The rates tried, the best one, and the hashes of its final runs, from one call per run."""

    def run(lr, seed):
        return train(
            optimizer=partial(optimizer, lr=lr),
            strategy=strategy,
            seeds=[seed],
            name="single",
            resume=True,
            **ONLY_LAST,
        ).runs[0]

    def score(lr):
        result = run(lr, 100)
        return result.last["val_loss"] if result.status == "complete" else float("inf")

    losses = {lr: score(lr) for lr in rates}
    for _ in range(3):
        best = min(losses, key=losses.get)
        if min(losses) < best < max(losses):
            break
        lr = round(best * 10 if best == max(losses) else best / 10, 9)
        losses[lr] = score(lr)
    best = min(losses, key=losses.get)
    return list(losses), best, [run(best, seed).summary["params_sha256"] for seed in range(2)]


def summarize(results):
    return {
        (selection.optimizer, selection.cell): (
            [candidate.params["lr"] for candidate in selection.candidates],
            selection.chosen.params["lr"],
            [run.summary["params_sha256"] for run in cell.runs],
        )
        for selection, cell in zip(results.selections, results.selected_cells, strict=True)
    }


def kill_study(name, stage, survivors):
    """Runs the study in a process that gets SIGKILL at the end of a run of a stage, after `survivors` others."""
    mark = RunEntry.mark
    ended = []

    def mark_or_die(entry, status, *args, **kwargs):
        if status == "complete" and entry.run.stage == stage:
            ended.append(entry)
            if len(ended) > survivors:
                os.kill(os.getpid(), signal.SIGKILL)
        mark(entry, status, *args, **kwargs)

    def work():
        RunEntry.mark = mark_or_die
        run_study(name)

    process = multiprocessing.get_context("fork").Process(target=work)
    process.start()
    process.join(120)
    assert process.exitcode == -signal.SIGKILL


def stamp_results(name):
    return {path: path.stat().st_mtime_ns for path in Path("workflow", name).rglob("parameters.npz")}


@pytest.mark.release
def test_study_equals_single_calls_even_if_it_is_killed_twice():
    expected = {
        (label, f"strategy={name}"): follow_protocol(*METHODS[label], strategy)
        for name, strategy in STRATEGIES.items()
        for label in METHODS
    }
    results = run_study("whole")
    assert summarize(results) == expected
    assert len(results.runs) == sum(len(tried) + 2 for tried, _, _ in expected.values())
    assert sum(row["selected"] for row in results.table()) == 8

    kill_study("killed", "tuning", 9)  # while it is widening
    assert gs.load("workflow/killed").selected_cells == []
    kill_study("killed", "final", 3)
    before = stamp_results("killed")
    resumed = run_study("killed")
    assert summarize(resumed) == expected
    assert resumed.directory.name == "exp_0001"
    assert (resumed.directory / "results.csv").read_bytes() == (results.directory / "results.csv").read_bytes()
    after = stamp_results("killed")
    assert sum(after[path] != stamp for path, stamp in before.items()) == 1  # the run that was killed
    assert summarize(run_study("killed")) == expected
    assert stamp_results("killed") == after


def minimize(**arguments):
    """Gradient descent on (x - 3)^2 from 0. The best rate is 0.5, and rates above 1 diverge."""
    defaults = {"steps": 3, "engine": "loop", "name": "m", "nodes": 2, "strategy": "LocalThenGossip"}
    return gs.minimize(lambda x: (x - 3).square().sum(), torch.zeros(1).double(), **defaults | arguments)


def list_tried(results, name):
    (selection,) = results.selections
    return list(dict.fromkeys(candidate.params[name] for candidate in selection.candidates))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rates", "widen", "tried", "best"),
    [
        ((0.125, 0.25), 5, [0.125, 0.25, 0.5, 1.0], 0.5),
        ((1e200, 1e100), 2, [1e200, 1e100], None),
        ((4, 2), 5, [4, 2, 1, 0.5, 0.25], 0.5),
    ],
)
def test_widening_continues_the_series_until_the_winner_is_inside(rates, widen, tried, best):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results = minimize(lr=gs.tune(*rates), selection={"widen": widen, "seeds": [7]})
    messages = " ".join(str(warning.message) for warning in caught)
    assert list_tried(results, "lr") == tried
    finals = [run for run in results.runs if run.seed == 0]
    assert [run.spec["optimizer"]["params"]["lr"] for run in finals] == ([] if best is None else [best])
    assert ("the largest value tried" in messages) == (best == max(tried))
    assert ("SGD has no winner" in messages) == (best is None)


@pytest.mark.slow
def test_added_value_is_tried_with_all_others_up_to_the_limit_of_its_parameter():
    choco = partial(gs.strategies.CHOCO, compressor=gs.compression.TopK(1.0), gamma=gs.tune(0.25, 0.5))
    apart = [lambda x: (x - 3).square().sum(), lambda x: (x + 3).square().sum()]
    selection = {"metric": "consensus", "widen": 2}
    with pytest.warns(gs.ExperimentWarning, match="strategy.gamma of SGD is 1, the largest"):
        results = gs.minimize(
            apart, torch.zeros(1), strategy=choco, lr=gs.tune(0.1, 0.2), steps=4, engine="loop", selection=selection
        )
    pairs = [(run.spec["optimizer"]["params"]["lr"], run.spec["strategy"]["params"]["gamma"]) for run in results.runs]
    assert sorted(pairs) == [(lr, gamma) for lr in (0.025, 0.05, 0.1, 0.2) for gamma in (0.25, 0.5, 1.0)]


@pytest.mark.slow
def test_added_candidates_have_short_and_distinct_labels():
    rules = gs.tune(lambda t: 0.1, lambda t: 0.2)
    optimizer = partial(gs.optim.FrankWolfe, lr=gs.tune(0.03, 0.1), step_size=rules)
    results = minimize(optimizer=optimizer, constraint=L1(1.0), selection={"widen": 1})
    added = "FrankWolfe(lr=0.333333, step_size=function)"
    assert [run.labels["optimizer"] for run in results.runs[4:]] == [added, f"{added} #2"]
    assert [run.spec["optimizer"]["params"]["lr"] for run in results.runs[4:]] == [0.333333333333] * 2


@pytest.mark.slow
def test_automatic_radius_is_widened():
    constraint = partial(L2, radius=gs.tune("auto*0.01", "auto*0.1"))
    optimizer = partial(gs.optim.StochasticFrankWolfe, lr=0.3, constraint=constraint)
    with pytest.warns(gs.ExperimentWarning, match=r"is auto\*1, the largest value tried"):
        results = train(optimizer=optimizer, selection={"metric": "val_loss", "widen": 1})
    assert list_tried(results, "constraint.params.radius") == ["auto*0.01", "auto*0.1", "auto*1"]
    (single,) = train(optimizer=partial(optimizer, constraint=L2("auto*1")), name="single").runs
    assert results.selected_cells[0].runs[0].key == single.key


@pytest.mark.slow
def test_optimizer_with_a_schedule_is_widened():
    optimizer = {"class": "SGD", "tune": {"lr": [0.001, 0.01]}, "schedule": {"class": "WarmupCosine", "every": "step"}}
    with pytest.warns(gs.ExperimentWarning, match="is 0.1, the largest value tried"):
        results = train(optimizer=optimizer, selection={"metric": "val_loss", "widen": 1})
    assert list_tried(results, "lr") == [0.001, 0.01, 0.1]


@pytest.mark.slow
def test_best_run_is_a_final_run_of_a_winner():
    results = minimize(lr=gs.tune(0.1, 0.5, 0.9), selection={"seeds": [7]}, seeds=[0])
    assert (results.best().seed, results.best().tuned_values) == (0, {"lr": 0.5})


@pytest.mark.slow
def test_seed_in_both_lists_is_trained_once_with_a_warning():
    with pytest.warns(gs.ExperimentWarning, match=r"selection.seeds: they overlap .* in \[1\]"):
        results = minimize(lr=gs.tune(0.1, 0.4), selection={"seeds": [1, 5]}, seeds=[0, 1])
    assert [(run.seed, run.stage) for run in results.runs[2:]] == [(1, "both"), (5, "tuning"), (0, "final")]
    assert [candidate.seeds for candidate in results.selections[0].candidates] == [2, 2]
    assert sorted(run.seed for run in results.selected_cells[0].runs) == [0, 1]


@pytest.mark.slow
def test_further_seed_trains_only_the_winner(capsys):
    study = partial(minimize, lr=gs.tune(0.125, 0.25), selection={"seeds": [7], "widen": 1})
    study(seeds=[0])
    capsys.readouterr()
    results = study(seeds=[0, 1], resume=True)
    (trained,) = [line for line in capsys.readouterr().out.splitlines() if " complete " in line]
    assert "SGD(lr=0.5) / seed 1" in trained
    assert [run.seed for run in results.selected_cells[0].runs] == [0, 1]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            {"epochs": gs.tune(1, 2)},
            "^epochs: only batch_size and the params of optimizers and strategies can be tuned",
        ),
        ({"schedule": partial(torch.optim.lr_scheduler.StepLR, step_size=gs.tune(1, 2))}, "schedule.tune: only batch"),
        ({"overrides": {"optimizer.clip_grad_norm": gs.tune(1, 2)}}, "^optimizer.clip_grad_norm: only batch"),
        ({"lr": gs.tune(1, 2), "val": None, "selection": {"metric": "val_loss", "widen": 1}}, "there is no val set"),
        ({"lr": gs.tune(1, 2), "selection": {"metric": "own_test_accuracy_mean"}}, "cannot select on a test metric"),
        ({"lr": gs.tune(1, 2), "selection": {"seeds": [3, 3]}}, "^selection.seeds: duplicate value 3"),
    ],
)
def test_invalid_tuning_is_refused_before_anything_is_written(arguments, message):
    with pytest.raises(gs.ConfigError, match=message):
        train(**arguments)
    assert not Path("workflow").exists()


def test_set_of_a_problem_is_not_tuned():
    with pytest.raises(gs.ConfigError, match="constraint cannot be tuned, as it defines the problem"):
        minimize(constraint=partial(L1, radius=gs.tune(1, 2)))
