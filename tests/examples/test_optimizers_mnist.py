"""The study of optimizers in a short form: fewer images, steps, candidates and seeds."""

import json
from pathlib import Path

import pytest

import gossipsim as gs

STUDY = Path(__file__).parents[2] / "configs/experiments/optimizers_mnist.json"


def keep_few_values(spec):
    """Leaves each optimizer two candidates: both ends of its rates, and the middle of its other values."""
    for name, values in spec.get("tune", {}).items():
        spec["tune"][name] = [values[0], values[-1]] if name == "lr" else [values[len(values) // 2]]
    if "constraint" in spec.get("params", {}):
        keep_few_values(spec["params"]["constraint"])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(wrong point|edge|smallest|largest)")
@pytest.mark.usefixtures("data_root")
def test_short_form_selects_on_validation_images_and_reports_fresh_seeds(tmp_path):
    study = json.loads(STUDY.read_text())
    task = study["tasks"][0]
    task["task"]["params"] |= {"train_size": 2000, "val_size": 500, "test_size": 500}
    task["models"][0]["params"]["hidden"] = [16]
    for optimizer in task["optimizers"]:
        keep_few_values(optimizer)
    study["trainer"]["params"] |= {"steps": 20, "eval_every": 10, "log_every": 10}
    study["zip"] = {name: values[1:3] for name, values in study["zip"].items()}
    study["selection"]["widen"] = 1

    results = gs.run(study | {"seeds": [0], "workflow": str(tmp_path)}, processes=1)

    assert len(results.selections) == 14
    for selection in results.selections:
        accuracies = [candidate.validation.mean for candidate in selection.candidates]
        assert len(accuracies) == 3  # the better of two values is always at an edge
        assert selection.chosen.validation.mean == max(accuracies)
    assert [run.seed for run in results.winners.runs] == [0] * 14
    assert min(run.last["test_accuracy"] for run in results.winners.runs) > 0.2  # twice that of guessing
    sent = {name: results.winners.where(strategy=name).runs[0].last["bytes_sent"] for name in ("gossip", "tracking")}
    exchange = 16 * 4 * (785 * 16 + 17 * 10)  # a ring of 8 has 16 directed edges
    assert sent == {"gossip": 20 * exchange, "tracking": 39 * exchange}  # the first gradient is not mixed

    protocol = results.protocol()
    assert "for SGD;" in protocol
    assert protocol.count(" tried)") == sum(bool(selection.at_edge) for selection in results.selections)
    rates = [c.params["lr"] for each in results.selections if each.optimizer == "SGD" for c in each.candidates]
    assert f"lr = {min(rates):g} to {max(rates):g} for SGD" in protocol
    assert (gs.report.build(results).parent / "plots/optimizers.pdf").exists()
