"""What comparisons say about budgets, simulated time and short last rounds."""

import pytest

import gossipsim as gs
from gossipsim.results.differences import describe_differences
from gossipsim.results.short_rounds import explain_short_rounds
from tests.helpers import config, spec


def sweep_local_steps(folder, strategy="LocalThenGossip", **length):
    """One and three local steps, whose rounds take 3 and 5 seconds and send 320 bytes on a ring."""
    trainer = {"batch_size": None, "dtype": "float64", "engine": "loop", "eval_every": None} | length
    document = config(trainer=trainer, strategy=strategy, grid={"strategy.params.local_steps": [1, 3]})
    document["network"]["links"] = spec("Links", compute=1, latency=2)
    return gs.run(document, workflow=folder)


def test_steps_that_follow_from_a_budget_are_no_difference_but_time_is(tmp_path):
    cells = sweep_local_steps(tmp_path, budget={"bytes_sent": 640}).cells
    assert describe_differences(*cells) == "sim_time: 6 s vs 10 s"
    assert explain_short_rounds(cells) == ""


@pytest.mark.slow
def test_short_last_round_is_named_in_a_comparison(tmp_path):
    results = sweep_local_steps(tmp_path, epochs=7)
    note = "A short last round (1 of 3 steps) acts as an extra exchange in 1 of 2 cells; steps=6 or steps=9 avoids it."
    assert note in results.to_markdown("train_loss")
    assert "last round: whole vs 1 of 3 steps" in describe_differences(*results.cells)
    assert explain_short_rounds(results.cells[1:]) == ""


@pytest.mark.slow
def test_short_last_round_before_a_mean_of_all_nodes_is_not_named(tmp_path):
    assert explain_short_rounds(sweep_local_steps(tmp_path, "LocalSGD", epochs=7).cells) == ""
