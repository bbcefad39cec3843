"""A run that ends clearly worse than it began gets a warning and a caveat. Correct programs get neither."""

import math
from pathlib import Path

import pytest

from gossipsim.experiments.execution.convergence_warnings import warn_about_setbacks
from gossipsim.results import Results, Run


def build_run(first, last, name="SGD", task=None, trainer=None, network=None, optimizer=None, start=None, **fields):
    labels = {"task": "T", "model": "M", "optimizer": name, "cell": "default"}
    history = [{"step": 0, "train_loss": first} | (start or {}), {"step": 9, "train_loss": last}]
    spec = {
        "task": {"class": "gossipsim.tasks.DatasetTask"} | (task or {}),
        "trainer": {"params": trainer or {}},
        "network": network or {},
    }
    spec["optimizer"] = {"params": optimizer or {}}
    return Run(Path(name), name, 0, labels, {}, spec=spec, history=history, **{"status": "complete"} | fields)


def test_one_warning_and_a_caveat_for_the_cells_of_a_view():
    results = Results(Path(), [build_run(4.1, 8.3, "Scion"), build_run(4.1, 2.0, "Muon")])
    (warning,) = warn_about_setbacks(results)
    assert warning.startswith("1 of 2 runs ended worse than their start (Scion")
    assert "Worse than the start: Scion, with a train loss from 4.1 to 8.3." in results.to_markdown()
    assert "Worse" not in results.where(optimizer="Muon").to_markdown()


@pytest.mark.parametrize(
    ("first", "last", "is_worse"),
    [(2.3, 2.5, False), (0.02, 0.1, False), (1e-9, 1e-3, False), (-10, -9, False), (-10, -2, True), (0.02, 2.3, True)],
)
def test_noise_near_a_good_start_is_no_setback(first, last, is_worse):
    assert bool(warn_about_setbacks(Results(Path(), [build_run(first, last)]))) == is_worse


@pytest.mark.parametrize(
    "reason",
    [
        {"status": "diverged"},
        {"network": {"byzantine": {"count": 1}}},
        {"trainer": {"personal": ["head.*"]}},
        {"optimizer": {"maximize": True}},
        {"start": {"personal_spread": 0.0}},
        {"start": {"feasibility": 3.0}},
        {"summary": {"verdict": "worse than its start"}},
    ],
    ids=str,
)
def test_expected_rises_get_no_warning(reason):
    assert not warn_about_setbacks(Results(Path(), [build_run(1, 9, **reason)]))


@pytest.mark.parametrize(
    "task",
    [{"params": {"loss": "penalized"}}, {"params": {"training_step": "penalized"}}, {"class": "my_parts.Penalized"}],
    ids=str,
)
def test_callback_may_anneal_a_penalty_in_the_loss_of_the_user(task):
    trainer = {"callbacks": [{"class": "Annealing"}]}
    assert not warn_about_setbacks(Results(Path(), [build_run(1, 9, task=task, trainer=trainer)]))
    assert warn_about_setbacks(Results(Path(), [build_run(1, 9, task=task)]))
    assert warn_about_setbacks(Results(Path(), [build_run(1, 9, trainer=trainer)]))


@pytest.mark.parametrize("smoothing", [0.1, 0.5, 0.9])
def test_label_smoothing_explains_its_own_optimum_but_no_blow_up(smoothing):
    at_optimum = -math.log(1 - smoothing + smoothing / 1000)  # of a model that knows all of 1,000 classes
    trainer = {"label_smoothing": smoothing}
    assert not warn_about_setbacks(Results(Path(), [build_run(0.0, at_optimum, trainer=trainer)]))
    assert warn_about_setbacks(Results(Path(), [build_run(2.4, 43, trainer=trainer)]))


def test_only_winners_of_tuning_count():
    def tune(*losses):
        tuned = [{"optimizer": "SGD", "params": {"lr": loss}} for loss in losses]
        runs = [build_run(1, loss, f"SGD(lr={loss})", tuned=each) for loss, each in zip(losses, tuned, strict=True)]
        return warn_about_setbacks(Results(Path(), runs))

    assert not tune(0.5, 9)
    assert tune(5, 9)
