"""`rank_by` decides tuning, `best`, the bold entry and the headline. The expected winners come from the records."""

import re
from dataclasses import replace

import numpy as np
import pytest

import gossipsim as gs
from gossipsim.cli.commands.results import _choose_metric, _print_comparison
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import make_plan
from gossipsim.results.comparison import compare_experiments
from gossipsim.results.contest import Contest
from gossipsim.results.files import read_json, write_json
from gossipsim.results.lead import choose_lead
from gossipsim.results.races import infer_rank_by
from gossipsim.results.rank_by import RANKS_BY_TARGET, USES_FINEST_TARGET
from gossipsim.results.reading import _join_results
from gossipsim.results.report.tuning import sweep_candidates
from tests.helpers import DIGITS, config, spec
from tests.results.in_memory import make_candidate, make_results, make_run
from tests.results.rankings import BYTES, STEPS, make_decay, raise_optimum, rank, read_headline, tune


def list_rows(results):
    """The label of each row, with a star if its first number is bold."""
    rows = re.findall(r"^\| (\w+) \| (\*?)", results.to_markdown(), re.MULTILINE)[1:]
    return ["".join(row) for row in rows]


@pytest.mark.parametrize(("cost", "leaders"), [(STEPS, ["fast*", "cheap"]), (BYTES, ["cheap*", "fast"])])
def test_cost_ranks_first_and_cells_that_miss_it_follow_by_their_error(cost, leaders):
    far, near = make_decay("far", 0.5, floor=0.1), make_decay("near", 0.9, floor=0.01)
    results = rank(cost, far, make_decay("cheap", 0.9, price=1), near, make_decay("fast", 0.5, floor=1e-4))
    assert list_rows(results) == [*leaders, "near", "far"]
    assert f"{results.best().labels['cell']}*" == leaders[0]
    assert read_headline(results).finding.startswith(f"{leaders[0][:-1]} reaches 1e-6")
    assert results.overview()[0][1] == cost
    assert results.runs[1].value("steps_to_suboptimality_1e-6") == 70  # 0.81^66 is the first value below 1e-6


def test_equal_costs_go_to_fewer_steps_or_tie():
    slow = make_decay("a", 0.7, price=50)
    assert list_rows(rank(BYTES, slow, make_decay("b", 0.5))) == ["b*", "a"]
    assert list_rows(rank(BYTES, slow, make_decay("b", 0.7, price=50))) == ["a*", "b*"]


def test_further_marks_and_caveats_follow_the_cost():
    runs = make_decay("cheap", 0.9, price=1), make_decay("fast", 0.5)
    assert Contest(rank(STEPS, *runs).cells, "suboptimality").overall.best.labels["cell"] == "fast"
    assert "Traffic differs" in rank(STEPS, *runs).to_markdown()
    assert "Traffic differs" not in rank("bits_to_suboptimality_1e-06", *runs).to_markdown()


def test_error_leads_if_no_cell_reaches_the_target():
    results = rank(STEPS, make_decay("far", 0.5, floor=0.1), make_decay("near", 0.9, floor=0.01))
    assert list_rows(results) == ["near*", "far"]
    assert results.best().labels["cell"] == "near"


def test_figures_of_tuning_have_all_methods_although_one_misses_the_target():
    results = rank(STEPS, tune(1, 0.9), tune(2, 0.5), tune(1, 0.9, "b", floor=0.1), tune(2, 0.5, "b", floor=0.2))
    assert [selection.metric for selection in results.selections] == [STEPS, "suboptimality"]
    counts = [len(sweep_candidates(results, "lr", metric).runs) for metric in (STEPS, "suboptimality", "distance")]
    assert counts == [4, 4, 0]


def test_tuning_takes_the_cost_or_else_the_error():
    def select(*runs, **fields):
        return replace(rank(STEPS, *runs), **fields).selections[0].chosen.params["lr"]

    precise, fast = tune(1, 0.9), tune(2, 0.5, floor=5e-4)
    assert select(precise, fast) == 2
    assert select(precise, fast, selection={"metric": "distance"}) == 1
    assert select(tune(1, 0.5, floor=0.1), tune(2, 0.9, floor=0.01)) == 2
    assert select(tune(1, 1e-4), tune(2, 1e-5)) == 2  # both within the first step
    assert select(precise, raise_optimum(tune(2, 0.5), 0.01)) == 2


@pytest.mark.parametrize("rank_by", ["test_loss", "steps_to_test_loss_1.5"])
def test_test_data_choose_nothing(rank_by):
    records = [
        {"val_accuracy": 0.9, "val_loss": 3, "test_loss": 3},
        {"val_accuracy": 0.1, "val_loss": 1, "test_loss": 2},
        {"val_accuracy": 0.1, "val_loss": 2, "test_loss": 1},
    ]
    assert rank(rank_by, *(make_candidate(*pair) for pair in enumerate(records))).selections[0].chosen.params["lr"] == 1
    swept = rank(rank_by, *(make_run(record, optimizer=f"m{k}") for k, record in enumerate(records)))
    assert swept.best().labels["optimizer"] == "m1"
    assert list_rows(swept)[0] == "m2*"
    for record in records:
        del record["val_loss"]
    assert rank(rank_by, *(make_candidate(*pair) for pair in enumerate(records))).selections[0].chosen.params["lr"] == 0


def test_averaged_model_and_consensus_rank_if_they_are_named():
    apart = make_run({"test_accuracy": 0.9, "local_test_accuracy_mean": 0.5, "consensus": 1}, optimizer="apart")
    close = make_run({"test_accuracy": 0.8, "local_test_accuracy_mean": 0.8, "consensus": 0.1}, optimizer="close")
    assert list_rows(make_results(apart, close)) == list_rows(rank("consensus", apart, close)) == ["close*", "apart"]
    results = rank("test_accuracy", apart, close)
    assert list_rows(results) == ["apart*", "close"]
    assert choose_lead(results.cells).metrics == ["test_accuracy", "local_test_accuracy_mean"]


def test_comparison_takes_it_if_both_experiments_agree():
    by_distance, by_steps = (rank(name, make_decay("a", 0.5)) for name in ("distance", STEPS))
    assert _choose_metric(by_steps, by_steps, None) == STEPS
    assert _choose_metric(by_distance, by_steps, None) == "suboptimality"
    missed = rank(STEPS, make_decay("a", 0.5, floor=0.1))
    assert _choose_metric(missed, missed, None) == "suboptimality"


def test_comparison_takes_the_error_of_a_cell_that_misses_the_target(capsys):
    a, b = (rank(BYTES, make_decay("exact", 0.5), make_decay("stalled", 0.5, floor=floor)) for floor in (0.1, 0.2))
    compared = compare_experiments(a, b, BYTES)
    assert [pair.change.difference for pair in compared.pairs] == pytest.approx([0, 0.2**2 - 0.1**2])
    assert "stalled has declined" in compared.failure
    assert not compare_experiments(b, a, BYTES).failure
    _print_comparison(compared, BYTES)
    assert "so its row compares suboptimality" in " ".join(capsys.readouterr().out.split())


def test_minimize_takes_the_options_of_views(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    figures = [{"name": "rate", "metric": "distance", "over": "step"}]
    views = {"rank_by": "steps_to_distance_1e-2", "targets": {"distance": 0.3}, "figures": figures}
    results = gs.minimize(lambda x: x @ x / 2, np.ones(1), optimum=np.zeros(1), lr=0.5, steps=9, eval_every=1, **views)
    assert (results.targets, results.figures[0].name) == ({"distance": [0.3, 0.01]}, "rate")
    assert results.best().value(results.rank_by) == 7  # 2^-7 is the first power below 0.01


def test_automatic_accuracy_is_below_the_error_of_a_stalled_method():
    results = make_results(make_decay("exact", 0.8, spec={}), make_decay("biased", 0.7, floor=1.6e-3, spec={}))
    assert re.fullmatch(r"exact reaches 1e-6 .* biased stays at 2.6e-6\.", read_headline(results).finding)


@pytest.mark.parametrize(("every", "is_clear"), [(400, False), (1, True)])
def test_sparse_evaluations_give_no_asterisk(every, is_clear):
    runs = [make_decay(f"m{price}", 0.8, price=price, every=every, seed=k) for price in (1, 2) for k in (0, 1)]
    assert Contest(make_results(*runs).cells, "suboptimality").overall.is_clear == is_clear
    assert Contest(rank(BYTES, *runs).cells, BYTES).overall.is_clear == is_clear


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("suboptimalty", "no run records 'suboptimalty'.*suboptimality"),
        ("steps_to_distance", "must end with the value"),
        ("iterations_to_distance_0.1", "a cost begins with one of"),
        ("test_loss", "needs a test set"),
        ("bytes_sent", "no direction.*bytes_to_"),
        ("radius_share", "unknown whether higher or lower"),
    ],
)
def test_mistakes_are_refused_before_training(name, message):
    with pytest.raises(gs.ConfigError, match=f"rank_by: .*{message}"):
        make_plan(Options(config(rank_by=name)))


@pytest.mark.slow
def test_name_that_only_the_records_refute_loses_no_run(tmp_path, capsys):
    study = config(DIGITS, "gossipsim.models.LogisticRegression", workflow=str(tmp_path))
    with pytest.raises(gs.ConfigError, match="no run has recorded 'test_f1'"):
        gs.run(study | {"rank_by": "test_f1"})
    stored = gs.load(tmp_path)
    assert "test_accuracy" in repr(stored)
    assert gs.run(study | {"rank_by": "test_loss"}, resume=True).runs[0].timing == stored.runs[0].timing


@pytest.mark.slow
@pytest.mark.parametrize("selection", [{}, {"seeds": [7]}], ids=["one stage", "two stages"])
def test_stored_study_keeps_its_winner_until_it_runs_again(selection, tmp_path):
    optimizer = spec("torch.optim.SGD") | {"tune": {"lr": [0.05, 0.5]}}
    task = spec("gossipsim.tasks.QuadraticTask", centers=[[5.0, 5.0]] * 4, noise=0.5)
    trainer = {"steps": 200, "batch_size": 1, "eval_every": 5}
    study = config(task, optimizer=optimizer, trainer=trainer, targets={"suboptimality": 1.0}, selection=selection)
    first = gs.run(study | {"rank_by": "suboptimality"}, workflow=tmp_path)
    listing = read_json(first.directory / "resolved.json")
    del listing["rank_by"]
    write_json(first.directory / "resolved.json", listing)
    stored = gs.load(tmp_path)
    assert stored.selections[0].chosen.params == {"lr": 0.05}

    with pytest.warns(gs.ExperimentWarning, match="selected again, by the cost of the target"):
        again = gs.run(study, workflow=tmp_path, resume=True)
    assert read_json(first.directory / "resolved.json")[RANKS_BY_TARGET]
    assert again.selections[0].chosen.params == gs.load(tmp_path).selections[0].chosen.params == {"lr": 0.5}
    assert again.runs[0].timing == first.runs[0].timing
    assert _join_results([stored, again], assume_equal=False).selections[0].chosen.params == {"lr": 0.05}


@pytest.mark.parametrize("error", ["suboptimality", "distance"])
def test_target_keeps_the_note_that_no_node_has_the_averaged_model(error, tmp_path, capsys):
    document = config(strategy="gossipsim.strategies.LocalOnly", targets={error: [100]})
    results = gs.run(document, workflow=tmp_path)
    assert "belong to the averaged model" in str(results)
    assert re.search(rf"{error} \S+ \(averaged model\)", "".join(capsys.readouterr()))


def imply(targets, *runs, **fields):
    results = make_results(*runs, targets=targets, **fields)
    return replace(results, rank_by=infer_rank_by(results.cells, targets), _is_rank_by_implied=True)


@pytest.mark.parametrize("values", [[0.1, 1e-6], [1e-6, 0.1]])
def test_finest_target_selects(values):
    results = imply({"suboptimality": values}, tune(1, 0.9), tune(2, 0.5, floor=0.1))
    assert (results.rank_by, results.selections[0].chosen.params) == (BYTES, {"lr": 1})


@pytest.mark.parametrize("error", ["suboptimality", "relative_suboptimality", "distance"])
def test_the_error_ranks_if_no_cell_reaches_its_target(error):
    runs = make_decay("far", 0.5, floor=0.02), make_decay("near", 0.9, floor=0.01)
    results = imply({error: [0.5, 0.1, 1e-9]}, *runs)
    assert results.overview()[0][1] == error
    assert list_rows(results) == ["near*", "far"]
    assert results.best().labels["cell"] == "near"
    assert choose_lead(results.cells).note == choose_lead(make_results(*runs).cells).note != ""


def test_gaps_of_different_sets_imply_nothing():
    targets = {"fw_gap": [0.5]}
    runs = []
    for radius in (0.1, 0.9):
        optimizer = spec("a.FrankWolfe", radius=radius)
        runs.append(make_candidate(radius, {"fw_gap": radius, "val_accuracy": radius}, spec={"optimizer": optimizer}))
    for within in (None, ["optimizer"]):
        assert imply(targets, *runs, within=within).selections[0].chosen.params == {"lr": 0.9}
    swept = [replace(run, tuned=None) for run in runs]
    assert imply(targets, *swept).rank_by is None
    parts = [imply(targets, run) for run in swept]
    assert parts[0].rank_by == "steps_to_fw_gap_0.5"
    assert _join_results(parts, assume_equal=False).rank_by is None


@pytest.mark.slow
def test_study_stored_with_its_first_value_keeps_its_winner_until_it_runs_again(tmp_path):
    optimizer = spec("torch.optim.SGD") | {"tune": {"lr": [0.05, 0.9]}}
    task = spec("gossipsim.tasks.QuadraticTask", centers=[[5.0, 5.0]] * 4, noise=0.5)
    trainer = {"steps": 200, "batch_size": 1, "eval_every": 20}
    study = config(task, optimizer=optimizer, trainer=trainer, targets={"suboptimality": [1.0, 1e-9]})
    path = gs.run(study, workflow=tmp_path).directory / "resolved.json"
    listing = read_json(path)
    del listing[USES_FINEST_TARGET]
    write_json(path, listing)
    assert gs.load(tmp_path).selections[0].chosen.params == {"lr": 0.9}
    with pytest.warns(gs.ExperimentWarning, match=r"selected again.*lr=0.05\) replaces .*lr=0.9"):
        assert gs.run(study, workflow=tmp_path).selections[0].chosen.params == {"lr": 0.05}


@pytest.mark.slow
@pytest.mark.filterwarnings("error:.*selected again")
def test_new_target_announces_no_winner_if_the_selection_has_a_metric(tmp_path):
    optimizer = spec("torch.optim.SGD") | {"tune": {"lr": [0.05, 0.5]}}
    task = spec("gossipsim.tasks.QuadraticTask", centers=[[5.0, 5.0]] * 4, noise=0.5)
    study = config(task, optimizer=optimizer, trainer={"steps": 200, "batch_size": 1, "eval_every": 5})
    assert gs.run(study, workflow=tmp_path).selections[0].chosen.params == {"lr": 0.05}
    study |= {"targets": {"suboptimality": 1.0}, "selection": {"metric": "suboptimality"}}
    assert gs.run(study, workflow=tmp_path).selections[0].chosen.params == {"lr": 0.05}
