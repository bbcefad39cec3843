"""DP-SGD with its accountant, and the BatchNorm statistics of a merged model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim
from gossipsim import testing
from gossipsim.engines.privacy import import_accountant
from gossipsim.engines.private_loop import PrivateLoopEngine
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.spec.config import ConfigError, plan
from gossipsim.testing.first_run import parts_of
from gossipsim.utils.streams import generator
from tests.helpers import DIGITS, FULL_BATCHES, config, spec

PRIVACY = {"noise_multiplier": 1.5, "max_grad_norm": 2.0}
PRIVATE = FULL_BATCHES | {"batch_size": 2, "privacy": PRIVACY}
UNEQUAL = spec("gossipsim.data.Dirichlet", alpha=0.3, min_samples=4)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def normalized() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10))


@pytest.mark.parametrize("disabled", ["_has_matched", "_clip_sequentially"])
def test_dp_sgd_matches_numpy(disabled: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PrivateLoopEngine, disabled, lambda *_: [])
    parts = parts_of(config(nodes=3, trainer=PRIVATE))
    A, b, x = parts.task.A.numpy(), parts.task.b.numpy(), np.zeros(5)
    streams, sizes, norms = [generator(0, i, "privacy") for i in range(3)], set(), []
    for found in testing.rounds.trajectory(parts, 12):
        total = np.zeros(5)
        for i, stream in enumerate(streams):
            chosen = np.flatnonzero(torch.rand(5, generator=stream, dtype=torch.float64) < 2 / 5)
            total += 1.5 * 2.0 * torch.randn(5, generator=stream, dtype=torch.float64).numpy()
            sizes.add(len(chosen))
            for s in chosen:
                g = 5 * (A[i, s] @ x - b[i, s]) * A[i, s]
                norms.append(np.linalg.norm(g))
                total += g * min(1, 2.0 / norms[-1])
        x = x - 0.05 * total / 2 / 3
        np.testing.assert_allclose(found, [x] * 3, atol=1e-14)
    assert {0, 1, 2, 3} <= sizes
    assert min(norms) < 2.0 < max(norms)


@pytest.mark.slow
def test_epsilon_is_that_of_the_smallest_shard_on_any_layout() -> None:
    import_accountant()
    from opacus.accountants import RDPAccountant

    model = spec("gossipsim.models.CNN", channels=[2, 2], hidden=4, dropout=0.2)
    experiment = config(DIGITS, model, trainer=PRIVATE | {"eval_every": 3}, partition=UNEQUAL)
    run, theirs = gossipsim.run(experiment, processes=1, report=False).runs[0], RDPAccountant()
    theirs.history = [(1.5, 2 / min(run.summary["shard_sizes"]), 6)]
    assert run.history[0]["epsilon"] == 0
    assert 1 <= run.history[-1]["epsilon"] / theirs.get_epsilon(1e-5) < 1.02  # fewer orders
    testing.layout(experiment, (1, 3))
    assert testing.resume(experiment) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("experiment", "message"),
    [
        (config(DIGITS, normalized, trainer=PRIVATE), "statistics across samples"),
        (
            config(DIGITS, "gossipsim.models.MLP", trainer=PRIVATE | {"augment": ["gossipsim.data.Mixup"]}),
            "mixes samples",
        ),
        (config(optimizer="torch.optim.LBFGS", trainer=PRIVATE), "reads the loss"),
        (config(strategy="gossipsim.strategies.GTSARAH", trainer=PRIVATE), "whole shards"),
        (config(trainer=PRIVATE | {"engine": "closed"}), "gradient of each sample"),
        (config(trainer={"privacy": {"sigma": 1}}), "takes noise_multiplier"),
        (config(trainer={"privacy": {"noise_multiplier": 0}}), "a number > 0"),
        (config(trainer={"merge": True, "until": {"train_loss": 1}}), "remove until"),
    ],
)
def test_invalid_privacy_and_merge_settings_are_refused(experiment: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        preflight(plan(experiment))


@pytest.mark.slow
def test_a_merged_model_has_the_statistics_of_all_data() -> None:
    experiment = config(DIGITS, normalized, trainer={"steps": 4, "batch_size": 4, "merge": True}, partition=UNEQUAL)
    run, task = gossipsim.run(experiment, processes=1, report=False).runs[0], parts_of(experiment).task
    for model in (run.model(), run.model(node=2)):
        hidden = model[:2](task.train.tensors[0]).detach()
        torch.testing.assert_close((model[2].running_mean, model[2].running_var), (hidden.mean(0), hidden.var(0)))
        inputs, targets = task.test.tensors
        assert run.history[-1]["test_loss"] == pytest.approx(task.loss_fn(model(inputs), targets).item())
    testing.layout(experiment, (1, 3))
