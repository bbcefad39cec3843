"""The manual's recipe from nanoGPT, and the messages for the conventions that differ."""

import copy
import subprocess
import sys
import warnings
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import BatchSampler, DataLoader, TensorDataset

import gossipsim as gs
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.results import Results, Run
from gossipsim.spec.config import plan
from tests import warm
from tests.docs.blocks import blocks
from tests.docs.conftest import ROOT
from tests.helpers import config, spec

SMALL_GPT = partial(gs.models.GPT, width=16, layers=1, heads=2)


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_tokens(name="train.bin", count=801):
    (np.arange(count) ** 2 % 13).astype(np.uint16).tofile(name)


@pytest.mark.release
def test_recipe_learns_and_has_the_same_bits_under_torchrun():
    page = list(blocks(ROOT / "docs/data.md"))
    position = [block.title for block in page].index("recipe.py")
    exec(page[position - 1].text, {})
    Path("recipe.py").write_text(page[position].text)
    names = {}
    with warnings.catch_warnings(action="error", category=gs.ExperimentWarning):
        exec(page[position].text, names)
    results = names["results"]
    assert all(run.last["val_loss"] < run.history[0]["val_loss"] - 0.5 for run in results.runs)
    assert {max(line.get_xdata()) for line in results.plot().lines} == {2 * 30 * 16 * 32}

    Path("workflow").rename("alone")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "recipe.py"]
    warm.run(command, check=True, timeout=600, stdout=subprocess.DEVNULL)
    (folder,) = Path("workflow").glob("*/exp_*")
    for ours, theirs in zip(results.runs, gs.load(folder).runs, strict=True):
        assert (ours.summary["params_sha256"], ours.history) == (theirs.summary["params_sha256"], theirs.history)


@pytest.mark.slow
def test_accumulated_steps_on_mapped_shards_equal_a_plain_loop(monkeypatch):
    monkeypatch.setattr("gossipsim.tasks.text.MAX_HELD_TOKENS", 10)
    for name in ("train_0.bin", "train_1.bin"):
        write_tokens(name, 33)
    model = SMALL_GPT((8,), 13).double()
    options = {"nodes": 1, "steps": 3, "batch_size": 8, "eval_every": None, "optimizer": gs.optim.Muon}
    overrides = {"trainer.params.accumulate": 2, "trainer.params.dtype": "float64"}
    results = gs.train(model, gs.tasks.TextTask("train_*.bin", context=8, test=0), overrides=overrides, **options)

    plain = copy.deepcopy(model)
    optimizer = gs.optim.Muon.for_model(plain)
    tokens = torch.arange(33) ** 2 % 13
    for _ in range(3):  # both shards have the same four sequences
        optimizer.zero_grad()
        nn.functional.cross_entropy(plain(tokens[:-1].view(4, 8)).flatten(0, 1), tokens[1:]).backward()
        optimizer.step()
    torch.testing.assert_close(list(results.model().parameters()), list(plain.parameters()), rtol=0, atol=1e-7)
    assert results.runs[0].value("tokens_seen") == 3 * 64


@pytest.mark.slow(only=["Muon"])
@pytest.mark.parametrize(
    "optimizer",
    [
        spec("Muon", orthogonalization="gram"),
        spec("Scion", lr=2**-12, method="gram"),
    ],
    ids=["Muon", "Scion"],
)
def test_gram_and_decaying_errors_keep_layout_and_resume(optimizer):
    write_tokens("train_0.bin")
    write_tokens("train_1.bin", 401)
    experiment = config(
        spec("TextTask", path=str(Path("train_*.bin").absolute()), context=8),
        spec("GPT", width=16, layers=1, heads=2),
        optimizer,
        nodes=3,
        trainer={"steps": 8, "batch_size": 4, "eval_samples": 8, "last_eval_samples": 16},
        strategy=spec("DiLoCo", local_steps=2, error_feedback=True, error_decay=0.5),
    )
    experiment["network"]["compression"] = spec("TopK", fraction=0.3)
    gs.testing.layout(experiment, processes=(1, 2))
    assert gs.testing.resume(experiment) >= 2


def test_tokens_are_a_cost_of_texts_only():
    def build_results(task):
        history = [{"step": k, "sample_gradients": 10 * k, "val_loss": 3 - k} for k in range(3)]
        labels = {"task": "T", "model": "M", "optimizer": "SGD", "cell": "default"}
        run = Run(Path(), "", 0, labels, {}, "complete", spec={"task": spec(task, context=8)}, history=history)
        return Results(Path(), [run], targets={"val_loss": [2]})

    text, other = build_results("gossipsim.tasks.TextTask"), build_results("gossipsim.tasks.MarkovTextTask")
    assert [record["tokens_seen"] for record in text.runs[0].history_with_costs] == [0, 80, 160]
    assert text.table()[0]["tokens_to_val_loss_2"] == 80
    assert "160" in text.to_markdown(metrics=["tokens_seen"])
    assert not [column for column in other.columns if "tokens" in column]
    with pytest.raises(ValueError, match="no run has recorded 'tokens_seen'"):
        other.to_markdown(metrics=["tokens_seen"])


@pytest.mark.parametrize(
    ("model", "options", "is_lowered"),
    [
        (partial(SMALL_GPT, (8,), 13), {}, True),
        (partial(SMALL_GPT, (8,), 13), {"lr": 2**-8}, False),
        (partial(SMALL_GPT, (8,), 13), {"radius": 2.0}, False),
        (partial(SMALL_GPT, (8,), 13), {"recipe": "mlp"}, False),
        (lambda: nn.TransformerEncoderLayer(8, 2, 8), {}, True),
        (lambda: nn.Sequential(nn.Embedding(13, 4), nn.Flatten(), nn.Linear(32, 13)), {}, False),
    ],
    ids=["GPT", "rate", "radius", "recipe", "torch's layer", "one embedding"],
)
def test_scion_takes_the_rate_of_a_transformer(model, options, is_lowered):
    optimizer = gs.optim.Scion.for_model(model(), **options)
    assert optimizer.param_groups[0]["lr"] == (2**-12 if is_lowered else 2**-8)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "params"),
    [
        (partial(lr_scheduler.OneCycleLR, max_lr=2**-12, total_steps=4, cycle_momentum=False), {}),
        (partial(lr_scheduler.LinearLR, start_factor=0.01), {"lr": 2**-12}),
    ],
    ids=["own rates", "warmup to the default"],
)
def test_rate_of_scion_is_stored_unless_a_schedule_replaces_it(schedule, params):
    write_tokens()
    task = gs.tasks.TextTask("train.bin", context=8)
    options = {"schedule": schedule, "schedule_every": "step", "nodes": 1, "steps": 1, "eval_every": None}
    results = gs.train(SMALL_GPT, task, optimizer="Scion", seeds=[0, 1], **options)
    assert [run.spec["optimizer"]["params"] for run in results.runs] == [params, params]


@pytest.mark.slow(only=["Muon", "Scion"])
@pytest.mark.parametrize("name", ["Muon", "Scion", "UnconstrainedScion", "SGD", "AdamW"])
def test_defaults_lower_the_loss(name):
    """The other built-in optimizers need a set or a regularizer, so they have no defaults."""
    write_tokens()
    text = gs.tasks.TextTask("train.bin", context=8)
    digits = gs.tasks.DigitsSupervisedTask
    for model, task in [(gs.models.MLP, digits), (gs.models.CNN, digits), (SMALL_GPT, text)]:
        (run,) = gs.train(model, task, optimizer=name, nodes=1, steps=30, eval_every=None).runs
        assert run.last["train_loss"] < run.history[0]["train_loss"]


@pytest.mark.parametrize(
    ("trainer", "message"),
    [
        ({"batch_size": 2, "accumulate": 4}, "accumulate divides a batch"),
        ({"batch_size": 1, "accumulate": 1}, None),
    ],
    ids=["accumulate", "whole batches"],
)
def test_conventions_get_a_warning_before_training(trainer, message):
    write_tokens()
    task = spec("gossipsim.tasks.TextTask", path="train.bin", context=8, val=0.1)
    model = spec("gossipsim.models.GPT", width=16, layers=1, heads=2)
    planned = plan(config(task, model, nodes=1, trainer={"steps": 1} | trainer))
    texts = [issue.message for issue in preflight(planned).warnings]
    assert sum(message in text for text in texts) == 1 if message else not texts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "trainer", "remedy"),
    [
        ("shared", {"accumulate": 8}, "batch_size"),
        ("shared", {"accumulate": 4}, None),
        ("shared", {"accumulate": 8, "batch_size": 32}, None),
        ("per node", {"accumulate": 8, "batch_size": 32}, "each DataLoader"),
        ("per node", {"accumulate": 4, "batch_size": 2}, None),
        ("batch sampler", {"accumulate": 8}, "32"),
    ],
    ids=str,
)
def test_accumulate_is_compared_with_the_batches_of_loaders(form, trainer, remedy):
    data = TensorDataset(torch.eye(64), torch.arange(64) % 2)
    loaders = {
        "shared": DataLoader(data, batch_size=4),
        "per node": gs.per_node([DataLoader(data, batch_size=size) for size in (2, 4)]),
        "batch sampler": DataLoader(data, batch_sampler=BatchSampler(range(64), 4, drop_last=False)),
    }
    overrides = {f"trainer.params.{name}": value for name, value in trainer.items()}
    with warnings.catch_warnings(record=True, action="always") as caught:
        gs.train(gs.models.LogisticRegression, loaders[form], nodes=2, steps=1, engine="loop", overrides=overrides)
    texts = [str(warning.message) for warning in caught if "accumulate" in str(warning.message)]
    assert len(texts) == (remedy is not None)
    for text in texts:
        assert "only 4 samples" in text
        assert remedy in text
        assert "32" in text
