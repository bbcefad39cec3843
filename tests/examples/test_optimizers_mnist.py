"""The study of optimizers: its stored results, its page, a short form of it, and the script that adds a method."""

import json
import re
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy import stats

import gossipsim as gs
from docs import study as page
from gossipsim.spec.config import plan
from gossipsim.spec.config.shipped import find_builtin_results
from tests.docs.blocks import blocks

ROOT = Path(__file__).parents[2]
STUDY = ROOT / "configs/experiments/optimizers_mnist.json"
NAMES = ("optimizers_mnist", "optimizers_mnist_networks")


@pytest.fixture(scope="module")
def stored():
    return {name: gs.load(f"builtin:{name}") for name in NAMES}


def read_accuracies(results, **labels):
    (cell,) = results.where(**labels).selected_cells
    return np.array([run.last["test_accuracy"] for run in sorted(cell.runs, key=lambda run: run.seed)])


def test_archives_are_found_by_name_and_are_small():
    archives = [find_builtin_results(f"builtin:{name}") for name in NAMES]
    assert [archive.stem for archive in archives] == list(NAMES)
    assert sum(archive.stat().st_size for archive in archives) < 2_000_000
    assert sum(archive.stat().st_size for archive in archives[0].parent.iterdir()) < 6_000_000
    with pytest.raises(FileNotFoundError, match=r"no such results; there are .*builtin:optimizers_mnist,"):
        gs.load("builtin:quickstart")


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_archive_is_the_whole_experiment_of_its_file(name, stored):
    results = stored[name]
    neutral = {"ignore_warnings": []}  # it changes no run
    assert results.config() | neutral == plan(name).document | neutral
    assert all([run.seed for run in cell.complete] == list(range(10)) for cell in results.selected_cells)


@pytest.mark.slow
def test_page_has_the_tables_of_the_archives(stored):
    text = page.PAGE.read_text()
    assert page.fill_page(*stored.values()) == text
    assert len(page.TABLE.findall(text)) == 4


@pytest.mark.slow
def test_lead_on_the_page_equals_scipy(stored):
    results = stored["optimizers_mnist"].where(strategy="all-reduce")
    muon, sgd = (100 * read_accuracies(results, optimizer=name) for name in ("Muon", "SGD"))

    low, high = stats.ttest_rel(muon, sgd).confidence_interval()
    assert f"| Muon | **+{(low + high) / 2:.2f} ± {(high - low) / 2:.2f}** |" in page.PAGE.read_text()


@pytest.mark.release
@pytest.mark.usefixtures("data_root")
def test_stored_run_is_reproduced_within_the_spread_of_the_seeds(stored, tmp_path):
    results = stored["optimizers_mnist"].where(optimizer="Muon", strategy="K-GT")
    first = results.winners.runs[0]
    study = json.loads(STUDY.read_text())
    study["tasks"][0]["optimizers"] = [{"class": "Muon", "params": first.tuned_values}]
    study["zip"] = {name: values[3:4] for name, values in study["zip"].items()}
    del study["selection"], study["figures"]

    (run,) = gs.run(study | {"seeds": [first.seed]}, workflow=tmp_path).runs

    assert run.key == first.key
    assert run.summary["class_histogram"] == first.summary["class_histogram"]
    assert run.last["bytes_sent"] == first.last["bytes_sent"]
    # Another processor rounds differently, which can act like another seed.
    assert abs(run.last["test_accuracy"] - first.last["test_accuracy"]) <= np.ptp(read_accuracies(results))


@pytest.mark.release
@pytest.mark.usefixtures("data_root")
def test_script_trains_only_the_new_method_and_compares_it(stored, tmp_path, monkeypatch, capsys):
    """With one optimizer, one candidate and two seeds. That is another protocol, so it gets a remark."""
    monkeypatch.chdir(tmp_path)
    shortcut = """
task["optimizers"][0]["tune"] = {"lr": [0.1], "weight_decay": [0.0002]}
study["seeds"] = [0, 1]
study["selection"]["seeds"] = [100]
mine = gs.run("""
    script = (ROOT / "examples/add_your_method.py").read_text()
    Path("short.py").write_text(script.replace('["SGD", "Muon"]', '["SGD"]').replace("\nmine = gs.run(", shortcut))
    names = runpy.run_path("short.py", run_name="__main__")

    assert [run.seed for run in names["mine"].runs] == [100, 0, 1]
    printed = capsys.readouterr().out
    assert re.search(r"candidates: 1 vs \d+; tuning seeds: 100 vs 100 to 103; seeds: 0, 1 vs 0 to 9", printed)
    gossip = stored["optimizers_mnist"].where(optimizer="SGD", strategy="gossip", partition="skewed")
    for ours, theirs in zip(names["mine"].winners.runs, gossip.winners.runs[:2], strict=True):
        assert ours.summary["class_histogram"] == theirs.summary["class_histogram"]
        assert ours.last["bytes_sent"] == theirs.last["bytes_sent"]
    difference = 100 * (read_accuracies(names["mine"]) - read_accuracies(gossip)[:2]).mean()
    row = next(line for line in printed.splitlines() if line.startswith("| mine"))
    assert f"| {difference:+.3g} (" in row
    assert Path("my_method.png").exists()


class Heavy(torch.optim.SGD):
    def __init__(self, params, lr, beta):
        super().__init__(params, lr=lr, momentum=beta)


@pytest.mark.release
@pytest.mark.usefixtures("data_root")
@pytest.mark.filterwarnings("ignore:.*(may not be comparable|select)")
def test_optimizer_is_added_as_on_the_page(stored, tmp_path, monkeypatch):
    """The newcomer is the winner of SGD under another name, in one column and with two seeds."""
    monkeypatch.chdir(tmp_path)
    study = stored["optimizers_mnist"].config() | {"name": "my_method", "seeds": [0, 1]}
    study["selection"]["seeds"] = [100]
    names = {"gs": gs, "baselines": "builtin:optimizers_mnist", "study": study, "task": study["tasks"][0]}
    names |= {"MyOptimizer": Heavy, "rates": [0.1], "betas": [0.9]}
    (block,) = [block.text for block in blocks(page.PAGE) if block.language == "py"]
    exec(block.replace("[:4]", "[:1]"), names)

    frame = names["results"].where(strategy="all-reduce").compare("test_accuracy", {"optimizer": "mine"})
    differences = dict(zip(frame.optimizer, frame.difference, strict=True))
    assert abs(differences["SGD"]) < 0.005 < differences["Muon"]


def keep_few_values(spec):
    """Leaves each optimizer two candidates: both ends of its rates, and the middle of its other values."""
    for name, values in spec.get("tune", {}).items():
        spec["tune"][name] = [values[0], values[-1]] if name == "lr" else [values[len(values) // 2]]
    if "constraint" in spec.get("params", {}):
        keep_few_values(spec["params"]["constraint"])


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*(wrong point|edge|smallest|largest)")
@pytest.mark.usefixtures("data_root", "blank_plots")
def test_short_form_selects_on_validation_images_and_reports_fresh_seeds(tmp_path):
    study = json.loads(STUDY.read_text())
    task = study["tasks"][0]
    task["task"]["params"] |= {"train_size": 2000, "val_size": 500, "test_size": 500}
    task["models"][0]["params"]["hidden"] = [16]
    for optimizer in task["optimizers"]:
        keep_few_values(optimizer)
    study["trainer"]["params"] |= {"steps": 20, "eval_every": 10, "log_every": 10}
    study["zip"] = {name: values[1:3] for name, values in study["zip"].items()}
    study["selection"] |= {"seeds": [100], "widen": 1}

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
    assert f"lr = {min(rates):g} to {max(rates):g} and weight_decay = 0.0002 for SGD" in protocol
    assert (gs.results.report.build(results).parent / "plots/optimizers.pdf").exists()
