"""Numbers that follow from what is swept."""

from __future__ import annotations

from typing import Any

import pytest

from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import make_plan
from gossipsim.spec.config import ConfigError, plan
from gossipsim.spec.formulas import eval_formula
from tests.helpers import DIGITS, SGD, config, spec, with_params
from tests.spec.config.conftest import errors_of

CONDITIONS = [10.0, 100.0]
MODEL = "gossipsim.models.LogisticRegression"


def steps(**sweeps: Any) -> list[Any]:
    return [run.trainer["params"]["steps"] for run in plan(config(**sweeps)).runs]


def test_formula_is_evaluated_in_every_cell() -> None:
    formula = {"trainer.params.steps": "=20*sqrt(condition)"}
    assert steps(grid={"task.params.condition": CONDITIONS} | formula) == [63, 200], "steps are counted"
    assert steps(zip={"task.params.condition": CONDITIONS} | formula) == [63, 200]
    assert steps(grid={"task.params.condition": CONDITIONS}, zip={"trainer.params.steps": ["=condition", 5]}) == [
        *(10, 5),
        *(100, 5),
    ]


def test_formulas_work_in_nested_specs_and_optimizers() -> None:
    scaffnew = {"class": "gossipsim.strategies.Scaffnew", "params": {"probability": "=1/sqrt(condition)"}}
    runs = plan(
        config(
            grid={
                "task.params.condition": CONDITIONS,
                "strategy": [scaffnew, "gossipsim.strategies.AllReduce"],
                "optimizer.params.lr": "=2/(1+condition)",
            }
        )
    ).runs
    assert [run.strategy["params"].get("probability") for run in runs] == [10**-0.5, None, 0.1, None]
    assert [run.optimizer["params"]["lr"] for run in runs] == [2 / 11, 2 / 11, 2 / 101, 2 / 101]


@pytest.mark.parametrize(
    ("formula", "value"),
    [("=2**-1", 0.5), ("=-n // 4", -3.0), ("=max(network.nodes, 20) % 7", 6.0), ("=ceil(log2(n))", 4), ("=1e3", 1000)],
)
def test_eval_formula_computes_arithmetic(formula: str, value: float) -> None:
    assert eval_formula(formula, {"network.nodes": 10, "task.params.n": 10}) == value


@pytest.mark.parametrize(
    ("formula", "message"),
    [
        ("=kappa", "'kappa' is not known here; available: network.nodes, task.params.dim, model.params.dim"),
        ("=dim", "'dim' can be task.params.dim or model.params.dim: write more of the path"),
        ("=nodes.real()", "'nodes.real()' cannot stand in a formula"),
        ("=__import__('os')", "cannot stand in a formula"),
        ("=(lambda: 1)()", "cannot stand in a formula"),
        ("=nodes if nodes else 1", "cannot stand in a formula"),
        ("=nodes +", "is no formula; write e.g. =20*sqrt(condition)"),
        ("=1/(nodes-8)", "cannot be worked out here: "),
        ("=9**9**9**9", "cannot be worked out here: "),
        ("=(-1)**0.5", "a finite number is needed"),
        ("=" + "(" * 300, "a formula has at most 200 characters"),
    ],
)
def test_eval_formula_rejects_invalid_formulas(formula: str, message: str) -> None:
    with pytest.raises(ValueError) as caught:
        eval_formula(formula, {"network.nodes": 8, "task.params.dim": 2, "model.params.dim": 2})
    assert message in str(caught.value)


def test_formula_error_names_its_location() -> None:
    (line,) = errors_of(config(grid={"trainer.params.steps": "=20*kappa"}))
    assert line.startswith("<config>: grid[\"trainer.params.steps\"][0]: 'kappa' is not known here"), line


COSINE = spec("torch.optim.lr_scheduler.CosineAnnealingLR", T_max="=steps")
WARMUP = spec("torch.optim.lr_scheduler.LinearLR", total_iters="=steps/10")


def runs_of(schedule: Any, trainer: dict[str, Any], **changes: Any) -> list[Any]:
    """Runs on 200 samples with batches of 10 on 4 nodes: an epoch has 5 steps."""
    optimizer = SGD | {"schedule": schedule}
    experiment = config(DIGITS, MODEL, optimizer, trainer={"batch_size": 10} | trainer, **changes)
    return make_plan(Options(experiment, 1, {}))[0].runs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trainer", "formula", "every", "number"),
    [
        ({"steps": 37}, "=steps", "step", 37),
        ({"epochs": 6}, "=steps", "step", 30),
        ({"epochs": 6}, "=epochs", "epoch", 6),
        ({"steps": 37}, "=epochs", "epoch", 7),
        ({"epochs": 6, "batch_size": None}, "=steps - 1", "epoch", 5),
    ],
)
def test_schedule_formulas_use_the_run_length(trainer: Any, formula: str, every: str, number: int) -> None:
    """And the run is the one in which the number is written."""
    (found,), (written,) = (
        runs_of(with_params(COSINE, T_max=each) | {"every": every}, trainer) for each in (formula, number)
    )
    assert found.optimizer["schedule"]["params"] == {"T_max": number}
    assert found.key == written.key


def test_run_length_works_in_nested_schedules() -> None:
    parts = {"schedulers": [WARMUP, with_params(COSINE, T_max="=0.9*steps")], "milestones": ["=steps/10"]}
    (run,) = runs_of(spec("torch.optim.lr_scheduler.SequentialLR", **parts) | {"every": "step"}, {"steps": 42})
    params = run.optimizer["schedule"]["params"]
    assert [inner["params"] for inner in params["schedulers"]] == [{"total_iters": 4}, {"T_max": 38}]
    assert params["milestones"] == [4], "steps are counted"
    (run,) = runs_of(
        spec("torch.optim.lr_scheduler.MultiStepLR", milestones=["=steps/3", 20]) | {"every": "epoch"}, {"steps": 40}
    )
    assert run.optimizer["schedule"]["params"]["milestones"] == [13, 20]


def test_formulas_follow_a_swept_run_length() -> None:
    sweep = {"trainer.params.steps": [20, 30], "optimizer.schedule.params.T_max": ["=steps", 15]}
    runs = runs_of(COSINE | {"every": "step"}, {}, grid=sweep)
    assert [run.optimizer["schedule"]["params"]["T_max"] for run in runs] == [20, 15, 30, 15]


def test_formulas_follow_the_epochs_where_swept_steps_are_null() -> None:
    lengths = {"trainer.params.steps": [20, None], "trainer.params.epochs": [None, 6]}
    runs = runs_of(COSINE | {"every": "step"}, {}, zip=lengths, grid={"optimizer.params.lr": "=3/steps"})
    assert [run.optimizer["schedule"]["params"]["T_max"] for run in runs] == [20, 30]
    assert [run.optimizer["params"]["lr"] for run in runs] == [0.15, 0.1]


def test_unknown_name_in_a_schedule_is_reported_with_its_location() -> None:
    with pytest.raises(ConfigError, match=r"schedule\.params\.T_max: 'kappa' is not known here; .* steps, epochs"):
        runs_of(with_params(COSINE, T_max="=kappa"), {"steps": 40})


@pytest.mark.parametrize(
    "optimizer",
    [
        spec("Muon", momentum="=1-2/steps"),
        spec("Scion", momentum="=1-2/steps"),
        spec("StochasticFrankWolfe", momentum="=1-2/steps", constraint=spec("L2", radius=1)),
    ],
    ids=lambda optimizer: optimizer["class"],
)
def test_formula_is_checked_by_its_real_value(optimizer: dict[str, Any]) -> None:
    assert plan(config(DIGITS, "MLP", optimizer)).runs[0].optimizer["params"]["momentum"] == "=1-2/steps"
    with pytest.raises(ConfigError, match=r"momentum: expected a number in .*, got 1\.5"):
        make_plan(Options(config(DIGITS, "MLP", with_params(optimizer, momentum="=steps/4")), 1, {}))
    with pytest.raises(ConfigError, match="takes no 'momentun'"):
        plan(config(DIGITS, "MLP", with_params(optimizer, momentun="=1-2/steps")))


def test_unknown_schedule_lists_only_schedules() -> None:
    with pytest.raises(ConfigError, match=r"built in: .*WarmupCosine") as caught:
        plan(config(optimizer=SGD | {"schedule": {"class": "Zigzag"}}))
    assert not {"Adam", "Muon", "Scion", "FrankWolfe"} & set(str(caught.value).replace(",", " ").split())
