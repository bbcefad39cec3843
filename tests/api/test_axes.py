"""Problems and methods as the axes of one call."""

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.optim.constraints import L1
from tests import warm
from tests.helpers import config

pytestmark = pytest.mark.usefixtures("in_tmp_path")


def squares(x, A, b):
    return (A @ x - b).square().mean() / 2


def make_problem(width, nodes):
    A = torch.randn(nodes, 12, width, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    data = list(zip(A, width * A.sum(2).sin(), strict=True))
    return {"functions": squares, "x0": torch.zeros(width).double(), "data": data, "constraint": L1(width)}


PROBLEMS = {"narrow": make_problem(3, 4), "wide": make_problem(20, 3)}
METHODS = {"exact": {"strategy": "DeFW"}, "sampled": {"strategy": "DstoFW", "batch_size": 2, "steps": 4}}
TUNED = METHODS | {"tuned": {"strategy": "DeFW", "batch_size": gs.tune(1, 6)}}


def study(methods=METHODS, **options):
    return gs.minimize(problem=gs.sweep(**PROBLEMS), method=gs.sweep(**methods), steps=8, **options)


def assert_same_bits(first, second):
    assert [(run.history, run.parameters().tobytes()) for run in first.runs] == [
        (run.history, run.parameters().tobytes()) for run in second.runs
    ]


def test_an_entry_overrides_the_call():
    results = gs.minimize(**PROBLEMS["narrow"], method=gs.sweep(**METHODS), steps=8)
    assert results.to_pandas().groupby("method").step.max().to_dict() == {"exact": 8, "sampled": 4}


@pytest.mark.slow
def test_each_cell_of_train_equals_its_own_call():
    inputs = torch.randn(40, 6, generator=torch.Generator().manual_seed(0))
    problems = {
        "classes": {"train": (inputs, (inputs[:, 0] > 0).long()), "nodes": 4},
        "numbers": {"train": (inputs[:, :3], inputs[:, 3:4]), "nodes": 2, "loss": torch.nn.functional.l1_loss},
    }
    methods = {
        "adam": {"optimizer": "Adam", "lr": 0.01, "batch_size": 4},
        "clipped": {"strategy": "GradientTracking", "batch_size": 2, "overrides": {"optimizer.clip_grad_norm": 0.1}},
    }
    results = gs.train(gs.models.MLP, problem=gs.sweep(**problems), method=gs.sweep(**methods), steps=5)
    for problem, arguments in problems.items():
        for method, settings in methods.items():
            alone = gs.train(gs.models.MLP, **arguments, **settings, steps=5)
            assert_same_bits(results.where(problem=problem, method=method), alone)


@pytest.mark.slow
def test_a_method_is_tuned_on_each_problem_and_competes_within_it():
    results = study(TUNED, seeds=[0, 1])
    for name, problem in PROBLEMS.items():
        losses = {}
        for size in (1, 6):
            alone = gs.minimize(**problem, strategy="DeFW", batch_size=size, steps=8, seeds=[0, 1])
            losses[size] = np.mean([run.last["train_loss"] for run in alone.runs])
        winners = results.winners.where(problem=name, method="tuned").to_pandas()
        assert set(winners.batch_size) == {min(losses, key=losses.get)}
    table = results.to_markdown("train_loss", rows="method", columns="problem")
    assert "| method | narrow" in table
    assert table.partition("\n\nTuning")[0].count("**") == 2 * len(PROBLEMS)
    assert "best of 2" in str(results)
    narrow, wide = results.plot().figure.axes
    assert (narrow.get_title(), wide.get_title()) == ("narrow", "wide")
    assert narrow.get_ylim()[1] < wide.get_ylim()[0]


@pytest.mark.slow
def test_a_resumed_study_trains_only_a_new_method():
    options = {"name": "study", "resume": True, "selection": {"seeds": [100], "widen": 1}}
    first = study({"tuned": TUNED["tuned"]}, **options)
    second = study(TUNED, **options)
    times = [{(run.directory / "timing.jsonl").read_text() for run in each.runs} for each in (first, second)]
    assert times[0] < times[1]
    assert_same_bits(second.where(method="tuned"), first)


@pytest.mark.release
def test_torchrun_gives_the_same_bits():
    Path("study.py").write_text("from tests.api.test_axes import *\nstudy(TUNED, name='ranks')\n")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2", "study.py"]
    with warm.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        output, _ = process.communicate(timeout=120)
    assert process.returncode == 0, output
    assert_same_bits(gs.load("workflow/ranks"), study(TUNED))


@pytest.mark.slow
def test_a_file_names_the_positions_of_its_zip():
    document = config(trainer={"steps": 3})
    document["zip"] = {"method": ["gossip", "tracking"], "strategy": ["LocalThenGossip", "GradientTracking"]}
    Path("study.json").write_text(json.dumps(document))
    results = gs.run("study.json", processes=1)
    (run,) = results.where(method="tracking").runs
    assert run.spec["strategy"]["class"].endswith("GradientTracking")
    assert "GradientTracking" not in results.to_markdown()


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ({"constraint": L1(2.0)}, "constraint is in problem 'narrow' and in method 'mine'"),
        ({"seeds": [1]}, "seeds belongs to the whole experiment"),
        ({"stratgy": "DeFW"}, "strategy"),
        ({"lr": gs.sweep(0.1, 0.2)}, "lr has a sweep"),
        ({"batch_size": -1}, "method 'mine'"),
    ],
)
def test_a_wrong_entry_is_refused_by_its_name(method, text):
    with pytest.raises(gs.ConfigError, match=text):
        study({"mine": method})


@pytest.mark.parametrize(
    ("path", "method"),
    [
        ("trainer.params.batch_size", lambda size: {"batch_size": size}),
        ("optimizer.params.lr", lambda rate: {"optimizer": partial(torch.optim.SGD, lr=rate)}),
    ],
)
def test_an_override_of_the_call_cannot_erase_a_difference(path, method):
    problem = PROBLEMS["narrow"] | {"constraint": None}
    with pytest.raises(gs.ConfigError, match=f"{path}: the entries differ in it"):
        gs.minimize(**problem, method=gs.sweep(one=method(1), two=method(2)), overrides={path: 3})


@pytest.mark.parametrize(("axis", "other"), [("problem", "method"), ("method", "problem")])
def test_an_override_of_an_entry_cannot_erase_a_difference(axis, other):
    lengths = gs.sweep(short={"steps": 2}, long={"steps": 4})
    fixed = gs.sweep(plain={}, fixed={"overrides": {"trainer.params.steps": 3}})
    with pytest.raises(gs.ConfigError, match=f"steps: the {axis}s differ in it; .* from {other} 'fixed'"):
        gs.minimize(**PROBLEMS["narrow"], **{axis: lengths, other: fixed})


def test_a_method_may_override_a_default_that_depends_on_the_problem():
    problems = gs.sweep(**{name: problem | {"constraint": None} for name, problem in PROBLEMS.items()})
    method = gs.sweep(fixed={"overrides": {"optimizer.params.lr": 0.01}})
    results = gs.minimize(problem=problems, method=method, steps=2)
    assert [run.spec["optimizer"]["params"]["lr"] for run in results.runs] == [0.01, 0.01]


def test_an_override_passes_if_one_method_replaces_a_sweep_of_the_call():
    methods = gs.sweep(swept={}, fixed={"strategy": "DeFW"})
    options = {"strategy": gs.sweep("DeFW", "DstoFW"), "overrides": {"trainer.params.batch_size": 3}}
    results = gs.minimize(**PROBLEMS["narrow"], method=methods, steps=2, **options)
    assert [run.spec["trainer"]["params"]["batch_size"] for run in results.runs] == [3, 3, 3]


def test_an_override_may_set_another_parameter_of_the_same_name():
    strategy = {"class": "DiLoCo", "params": {"local_steps": 1, "outer_optimizer": {"class": "torch.optim.SGD"}}}
    methods = gs.sweep(slow={"lr": 0.01}, fast={"lr": 0.1})
    overrides = {"strategy.params.outer_optimizer.params.lr": 0.5}
    problem = PROBLEMS["narrow"] | {"constraint": None}
    runs = gs.minimize(**problem, strategy=strategy, method=methods, overrides=overrides, steps=2).runs
    assert [run.spec["optimizer"]["params"]["lr"] for run in runs] == [0.01, 0.1]
    assert {run.spec["strategy"]["params"]["outer_optimizer"]["params"]["lr"] for run in runs} == {0.5}


def test_a_single_method_may_sweep_in_its_overrides():
    method = {"overrides": {"trainer.params.batch_size": gs.sweep(1, 6)}}
    results = gs.minimize(problem=gs.sweep(**PROBLEMS), method=method, strategy="DeFW", steps=2)
    assert sorted(run.spec["trainer"]["params"]["batch_size"] for run in results.runs) == [1, 1, 6, 6]


def test_a_single_method_may_sweep_while_it_tunes_batches():
    method = {"strategy": gs.sweep("DeFW", "DstoFW"), "batch_size": gs.tune(1, 6)}
    results = gs.minimize(**PROBLEMS["narrow"], method=method, steps=2)
    assert len(results.runs) == 4
    assert sorted(run.spec["strategy"]["class"].rpartition(".")[2] for run in results.winners.runs) == [
        "DeFW",
        "DstoFW",
    ]


def test_a_call_tunes_batches_as_a_method_does():
    tuned = {"strategy": "DeFW", "batch_size": gs.tune(1, 6)}
    of_call = gs.minimize(**PROBLEMS["narrow"], **tuned, steps=2)
    assert [run.tuned_values["batch_size"] for run in of_call.runs] == [1, 6]
    assert_same_bits(of_call.winners, gs.minimize(**PROBLEMS["narrow"], method=gs.sweep(one=tuned), steps=2).winners)


def test_problems_may_have_different_numbers_of_candidates(capsys):
    few, many = (
        PROBLEMS["narrow"] | {"constraint": None, "lr": gs.tune(*rates)} for rates in ([1e-2, 0.1], [1e-3, 1e-2, 0.1])
    )
    gs.minimize(problem=gs.sweep(few=few, many=many), steps=2)
    assert "unfair-comparison" not in "".join(capsys.readouterr())


def test_unequal_numbers_of_candidates_on_one_problem_get_a_warning(capsys):
    strategies = gs.sweep(partial(gs.strategies.LocalThenGossip, local_steps=gs.tune(1, 2)), "AllReduce")
    gs.minimize(**PROBLEMS["narrow"] | {"constraint": None}, strategy=strategies, lr=gs.tune(0.01, 0.1), steps=2)
    assert "methods have 2 to 4 candidates" in "".join(capsys.readouterr())


class OwnStep:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.X[:] = nodes.prox(mix(nodes.X) - 0.02 * nodes.grad(), 0.02)


@pytest.mark.slow
def test_a_label_has_no_rate_that_the_strategy_ignores():
    strategy = OwnStep()
    strategy.claims = {"oracle": "prox"}
    (run,) = gs.minimize(**PROBLEMS["narrow"], strategy=strategy, steps=2).runs
    assert run.labels["optimizer"] == "ProjectedSGD with own steps"


@pytest.mark.slow
def test_a_join_names_data_by_their_experiments():
    parts = [gs.minimize(**problem, steps=2, name=name) for name, problem in PROBLEMS.items()]
    table = gs.load(*(part.directory for part in parts)).to_markdown()
    assert "narrow" in table
    assert "wide" in table


@pytest.mark.slow
def test_a_stop_at_a_counter_is_no_convergence():
    stop = {"until": {"sample_gradients": 200}, "overrides": {"metrics.sample_gradients": "max"}, "eval_every": 1}
    results = gs.minimize(**PROBLEMS["narrow"], strategy="DeFW", batch_size=gs.sweep(1, 12), **stop)
    losses = [run.last["train_loss"] for run in results.runs]
    assert results.best().last["train_loss"] == min(losses)


@pytest.mark.slow
def test_a_method_is_a_baseline_within_each_problem():
    results = study(seeds=[0, 1])
    losses = np.reshape([run.last["train_loss"] for run in results.runs], (2, 2, 2)).mean(2)
    frame = results.compare("train_loss", baseline={"method": "exact"})
    np.testing.assert_allclose(frame.difference, losses[:, 1] - losses[:, 0])


DIGITS = gs.models.LogisticRegression, gs.tasks.DigitsSupervisedTask


@pytest.mark.release
def test_a_sweep_inside_a_part_is_crossed_with_the_problems():
    strategy = partial(gs.strategies.LocalThenGossip, local_steps=gs.sweep(1, 2))
    compression = partial(gs.compression.TopK, fraction=gs.sweep(0.1, 0.5))
    options = {"strategy": strategy, "compression": compression, "steps": 2}
    results = gs.train(*DIGITS, problem=gs.sweep(few={"nodes": 3}, many={"nodes": 5}), **options)
    assert_same_bits(results.where(problem="many"), gs.train(*DIGITS, nodes=5, **options))


def test_problems_of_a_task_cannot_have_different_functions_for_one_metric():
    first, second = ({"metrics": {"score": lambda output, target, k=k: output.mean() + k}} for k in (0, 1))
    with pytest.raises(gs.ConfigError, match="metrics"):
        gs.train(*DIGITS, problem=gs.sweep(first=first, second=second), steps=1)


@pytest.mark.slow
def test_a_file_tunes_the_batch_size_of_one_method_within_the_common_length():
    document = config(trainer={"steps": 3})
    document["zip"] = {"method": ["plain", "tuned"], "trainer.tune": [None, {"batch_size": [2, 4]}]}
    runs = gs.run(document, processes=1).runs
    assert [(run.last["step"], run.tuned_values.get("batch_size")) for run in runs] == [(3, None), (3, 2), (3, 4)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["=1+1", "=seed"])
def test_a_name_is_never_a_formula(name):
    problem = gs.sweep(**{name: PROBLEMS["narrow"]})
    topology = gs.sweep(**{name: "ring", "other": "complete"})
    results = gs.minimize(problem=problem, topology=topology, steps=1, engine="loop")
    assert [(run.labels["task"], run.labels["cell"]) for run in results.runs] == [
        (name, f"topology={name}"),
        (name, "topology=other"),
    ]
