"""Test data decide nothing."""

import pytest

from gossipsim.caller import ExperimentWarning
from tests.results.in_memory import make_results, make_run


def make_history(*pairs):
    return [{"val_accuracy": val, "test_accuracy": test} for val, test in pairs]


def test_test_value_is_taken_at_the_first_best_validation_of_a_trained_model():
    history = make_history((0.9, 0.1), (0.6, 0.99), (0.8, 0.7), (0.8, 0.75), (0.95, 0.2), (0.7, 0.9))
    history[4]["within_round"] = True
    text = make_results(make_run(*history)).to_markdown("test_accuracy_at_best_val")
    assert "test accuracy, at the best validation ↑" in text
    assert "| 0.7000 |" in text


def test_value_at_the_best_validation_needs_a_validation_set():
    with pytest.raises(ValueError, match="give the task a validation set"):
        make_results(make_run({"test_accuracy": 0.5}, {"test_accuracy": 0.6})).to_markdown("test_accuracy_at_best_val")


def test_choosing_a_run_by_its_test_accuracy_warns(recwarn):
    runs = [make_run({"test_accuracy": value}, seed=seed) for seed, value in enumerate((0.5, 0.8))]
    make_results(runs[0]).best()
    make_results(*runs).best("test_accuracy")
    assert not recwarn
    with pytest.warns(ExperimentWarning, match="chosen by test_accuracy"):
        assert make_results(*runs).best().seed == 1
