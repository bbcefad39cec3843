"""Data sets, DataLoaders, batches of any structure and data per node."""

from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils import data
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs
from tests.api.noisy_data import NOISE, Noisy
from tests.api.small import X, Y, assert_equals_loop, cross_entropy, net, train, warnings_of

DATA = TensorDataset(X, Y)
TABLE = pd.DataFrame(X.numpy(), columns=list("abcde")).assign(label=np.array(["ant", "bee", "cow"])[Y])


def training_inputs(dataset, **arguments):
    """A run, and the inputs of all its steps."""
    seen = []

    class Recording(nn.Linear):
        def forward(self, x):
            output = super().forward(x)
            if output.requires_grad:
                output.register_hook(lambda _: seen.append(x))
            return output

    return train(Recording(5, 3), dataset, overrides={"trainer.params.engine": "loop"}, **arguments), seen


@pytest.mark.slow
@pytest.mark.parametrize("source", ["numpy", "own"])
def test_random_transforms_are_drawn_on_every_access(source):
    run, seen = training_inputs(Noisy(NOISE.get(source, np.random.default_rng(0).random)), nodes=2, batch_size=None)
    assert len(torch.cat(seen).unique(dim=0)) == 3 * len(X)
    assert ("random generator of its own" in warnings_of(run)) == (source == "own")


@pytest.mark.slow
@pytest.mark.parametrize("step", [None, cross_entropy])
def test_samplers_select_the_samples(step):
    first, rest = (DataLoader(DATA, 3, sampler=data.SubsetRandomSampler(rows)) for rows in (range(16), range(16, 24)))
    run, seen = training_inputs(first, val=rest, nodes=2, epochs=1, training_step=step)
    assert [len(batch) for batch in seen] == [3, 3, 3, 3, 2, 2]
    assert torch.equal(torch.cat(seen).unique(dim=0), X[:16].unique(dim=0))
    assert run.last["val_loss"] == pytest.approx(cross_entropy(run.model(), DATA[16:]).item())


def test_distributed_sampler_is_replaced_by_the_partition():
    loader = DataLoader(DATA, 4, sampler=data.DistributedSampler(DATA, num_replicas=2, rank=1))
    assert train(data=loader, nodes=2, epochs=1).summary["shard_sizes"] == [12, 12]


@pytest.mark.slow
def test_samples_are_not_stored():
    train(data=[([123.25] * 5, k % 3) for k in range(24)], epochs=1)
    assert not any("123.25" in file.read_text() for file in Path("workflow").rglob("*.json"))


@pytest.mark.slow
def test_own_loaders_keep_their_order_and_batch_size():
    loaders = [DataLoader(TensorDataset(*DATA[:10]), 4), DataLoader(TensorDataset(*DATA[10:]), 7)]
    _, seen = training_inputs(gs.per_node(loaders), nodes=None, steps=4)
    torch.testing.assert_close(seen, [X[:4], X[10:17], X[4:8], X[17:], X[8:10], X[10:17], X[:4], X[17:]])


class TwoInputs(nn.Linear):
    def forward(self, x, scale):
        return super().forward(x * scale)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("samples", "arguments"),
    [
        ([((x, x.abs()), y) for x, y in DATA], {}),
        ([({"scale": x.abs(), "x": x}, y) for x, y in DATA], {}),
        ((Y, X, X.abs()), {"target": 0}),
        (DataLoader(TensorDataset(X, X.abs(), Y), 24), {}),
        (DataLoader([(X, X.abs(), Y)], batch_size=None), {}),
        ({"x": X, "scale": X.abs(), "y": Y}, {}),
        (list(range(24)), {"collate": lambda rows: {"x": X[rows], "scale": X[rows].abs(), "label": Y[rows]}}),
    ],
)
def test_batches_with_several_inputs(samples, arguments):
    run = train(model := TwoInputs(5, 3), samples, test=samples, **arguments)
    assert_equals_loop(run, model, step=lambda own, _: functional.cross_entropy(own(X, X.abs()), Y))
    assert run.last["test_accuracy"] == (model(X, X.abs()).argmax(1) == Y).double().mean()


@pytest.mark.slow
@pytest.mark.parametrize("step", [None, cross_entropy])
def test_metrics_see_the_whole_set_in_small_evaluation_batches(step):
    metrics = {"median": lambda output, _: output.median()}
    run = train(test=DATA, metrics=metrics, training_step=step, eval_batch_size=5, eval_every=2)
    assert run.last["test_median"] == pytest.approx(run.model()(X).median().item(), abs=1e-6)
    assert [record["epoch"] for record in run.history] == [0, 2, 3]


@pytest.mark.slow
def test_eval_batch_size_limits_the_forward_passes():
    class Small(nn.Linear):
        def forward(self, x):
            if len(x) > 8:
                raise ValueError("too many samples")
            return super().forward(x)

    assert "test_loss" in train(Small(5, 3), test=DATA, batch_size=4, eval_batch_size=8, nodes=2, epochs=1).last


@pytest.mark.slow
def test_partitions_use_the_labels_of_collated_samples():
    runs = [train(nodes=3, partition=gs.data.Sorted, training_step=step) for step in (None, cross_entropy)]
    assert runs[0].summary["class_histogram"] == runs[1].summary["class_histogram"]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["frames", "files"])
def test_classes_have_the_same_numbers_on_all_nodes(form):
    tables = [table for _, table in TABLE.groupby("label")]
    for node, table in enumerate(tables):
        table.to_csv(f"{node}.csv", index=False)
    run = train(data=gs.per_node(tables if form == "frames" else "{}.csv".format), target="label", nodes=3)
    assert run.summary["class_histogram"] == torch.diag(Y.bincount()).tolist()


@pytest.mark.slow
def test_nodes_have_their_own_test_sets():
    pairs = gs.per_node([DATA[:9], DATA[9:]])
    run = train(data=pairs, test=pairs, nodes=None)
    losses = [cross_entropy(run.model(node), pair).item() for node, pair in enumerate(pairs.data)]
    assert run.last["own_test_loss_worst"] == pytest.approx(max(losses))


@pytest.mark.slow
def test_frames_are_matched_by_column_name():
    run = train(data=(TABLE[list("abcde")], TABLE.label), test=(TABLE[list("edcba")], TABLE.label))
    assert run.last["test_loss"] == pytest.approx(cross_entropy(run.model(), (X, Y)).item())
    assert train(data=TABLE, test=0.25, target="label").summary["split"] == {"train": 18, "val": 0, "test": 6}


@pytest.mark.slow
def test_table_file_trains_with_the_given_loss():
    TABLE.to_csv("table.csv", index=False)
    run = train(model := net(), "table.csv", loss=functional.multi_margin_loss)
    assert_equals_loop(run, model, step=lambda own, _: functional.multi_margin_loss(own(X), Y))


@pytest.mark.slow
def test_bytes_are_scaled_only_for_models_that_reject_them(capsys):
    class OfBytes(nn.Linear):
        def forward(self, x):
            return super().forward(x / 64)

    pixels = (30 * X + 128).byte()
    images = pixels.view(-1, 1, 5)
    of_floats = nn.Sequential(nn.Flatten(), nn.Linear(5, 3))
    for model, given, inputs in ((OfBytes(5, 3), pixels, pixels), (of_floats, images, images / 255)):
        run = train(model, list(zip(given, Y, strict=True)), test=(given, Y))
        assert run.last["test_loss"] == pytest.approx(run.last["train_loss"])
        assert_equals_loop(run, model, batches=[(inputs, Y)])
        assert ("the images are divided by 255" in "".join(capsys.readouterr())) == (given is images)


def test_vectors_of_bytes_need_a_conversion():
    flags = (X > 0).byte()
    model = nn.Linear(5, 3)
    with pytest.raises(gs.ConfigError, match=r"x / 255 for pixels, x\.float\(\) for flags"):
        train(model, (flags, Y))
    assert_equals_loop(train(model, (flags.float(), Y), engine="loop"), model, batches=[(flags.float(), Y)])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"data": [DATA, DATA]}, r"use gossipsim\.per_node"),
        ({"data": [DATA[:9], DATA[9:]], "nodes": 2}, r"use gossipsim\.per_node"),
        ({"data": gs.per_node([DATA] * 2), "nodes": 3}, "train has data for 2 nodes, but the run has 3"),
        ({"data": (X, Y[1:])}, r"shapes \(24, 5\) and \(23,\)"),
        ({"data": TABLE, "test": TABLE.assign(b=np.nan), "target": "label"}, "test has missing cells in the columns b"),
        ({"data": TABLE, "test": TABLE.drop(columns="c"), "target": "label"}, "test lacks the columns c"),
        ({"target": "label"}, "target='label' has no effect"),
        ({"data": gs.tasks.DigitsSupervisedTask, "test": DATA}, "^test has no effect"),
        ({"data": DataLoader(DATA, collate_fn=list), "collate": tuple}, "collate has no effect"),
        ({"data": [(x[: 2 + y], y) for x, y in DATA]}, "or pass collate"),
        ({"data": DataLoader(DATA, 23), "model": net(nn.BatchNorm1d(4))}, "set drop_last=True"),
    ],
)
def test_unusable_data_is_refused(arguments, message):
    with pytest.raises(gs.ConfigError, match=message):
        train(**arguments)


class Langevin(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        super().step()
        for p in self.param_groups[0]["params"]:
            p.add_(torch.randn_like(p), alpha=0.01)


class WarmingUp(nn.Sequential):
    def __init__(self):
        super().__init__(*net(nn.Dropout(0.2), nn.BatchNorm1d(4)))
        self.steps = 0

    def forward(self, x):
        self.steps += self.training
        if self.steps == 2:
            self[1].p = 0.4
        return super().forward(x) * (1 + self.steps / 10)


@pytest.mark.slow
def test_late_draws_from_numpy_use_the_stream_of_the_node():
    class Late(WarmingUp):
        def forward(self, x):
            return super().forward(x + (np.random.rand() if self.training and self.steps > 3 else 0))

    runs = [train(Late, nodes=2, epochs=6, processes=processes, new=True) for processes in (1, 2)]
    assert runs[0].history == runs[1].history


def noisy_step(model, batch):
    return {"loss": cross_entropy(model, batch) * (1 + np.random.rand()), "noise": torch.rand(())}


def shuffled(node):
    return DataLoader(Noisy(), 5 + node, shuffle=True, generator=torch.Generator().manual_seed(node))


@pytest.mark.slow(only=["params1-laws1", "params3-laws3"])
@pytest.mark.parametrize(
    ("params", "laws"),
    [
        ({"train": f"{__name__}.Noisy"}, ["layout", "degenerate"]),
        ({"train": f"{__name__}.Noisy", "training_step": f"{__name__}.noisy_step"}, ["resume"]),
        ({"train": DataLoader(Noisy(), 3, shuffle=True), "collate": "torch.utils.data.default_collate"}, ["resume"]),
        ({"train": DataLoader(Noisy(), 3, shuffle=True, num_workers=2)}, ["degenerate"]),
        ({"train": DataLoader(Noisy(), 3, shuffle=True, num_workers=2), "training_step": noisy_step}, ["resume"]),
        ({"train": gs.per_node(shuffled), "training_step": noisy_step}, ["layout", "degenerate"]),
    ],
)
def test_laws_hold_for_random_data_steps_and_optimizers(params, laws):
    task = {"class": "gossipsim.tasks.DatasetTask", "params": params | {"val": Noisy()}}
    config = {
        "name": "laws",
        "tasks": [{"task": task, "models": [WarmingUp], "optimizers": [partial(Langevin, lr=0.1)]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": {"steps": 8, "batch_size": 3}},
        "network": {"nodes": 3},
    }
    for law in laws:
        strategy = gs.strategies.LocalThenGossip if law == "degenerate" else gs.strategies.GradientTracking
        getattr(gs.testing, law)(config | {"strategy": strategy}, **{"processes": (1, 2)} if law == "layout" else {})


def test_probabilities_need_their_own_loss():
    def of_probabilities(output, target):
        return nn.functional.nll_loss(output.log(), target)

    model = nn.Sequential(nn.Linear(5, 3), nn.Softmax(1))
    with pytest.raises(gs.ConfigError, match="leave out the softmax, or pass loss="):
        train(model)
    run = train(model, loss=of_probabilities, engine="loop")
    assert_equals_loop(run, model, step=lambda model, batch: of_probabilities(model(batch[0]), batch[1]))


@pytest.mark.slow
def test_built_in_task_refuses_probabilities():
    with pytest.raises(gs.ConfigError, match="leave out the softmax"):
        train(nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.Softmax(1)), gs.tasks.DigitsSupervisedTask)


@pytest.mark.parametrize("setting", [{"keep_best": True}, {"patience": 2}])
def test_best_model_cannot_follow_the_moving_average(setting):
    options = {"val": (X, Y), "ema": 0.5, "watch": "ema_val_loss", "engine": "loop"}
    with pytest.raises(gs.ConfigError, match="watch val_loss, or set keep_best to False"):
        train(**options, **setting)
    run = train(**options, patience=2, keep_best=False)
    assert run.summary["watch"]["value"] == min(record["ema_val_loss"] for record in run.history)
