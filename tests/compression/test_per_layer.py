"""`PerLayer` around built-in compressors and the user's own, and in runs. `subjects.py` has it under the laws."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import gossipsim as gs
from gossipsim import testing
from gossipsim.compression import QSGD, LowRank, PerLayer, RandK, Sign, TopK, compress
from gossipsim.compression.wire_format import WireFormat
from gossipsim.mixing.messages import Encoder
from tests.compression.subjects import SUBJECTS
from tests.helpers import spec
from tests.subjects import experiment

SHAPES = [torch.Size(shape) for shape in [(9, 7), (1,), (0, 3), (), (4, 3, 3), (5,)]]
SIZES = [shape.numel() for shape in SHAPES]
ROW = torch.randn(sum(SIZES), generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def make_stream() -> torch.Generator:
    return torch.Generator().manual_seed(1)


@pytest.mark.parametrize("name", SUBJECTS)
def test_every_compressor_is_wrapped_and_its_bytes_are_those_on_the_wire(name):
    compressor = PerLayer(SUBJECTS[name][0])
    wire = WireFormat(compressor, ROW, SHAPES)
    data = wire.pack(compressor.encode(ROW, SHAPES, make_stream()))
    assert len(data) == compressor.nbytes(len(ROW), 4, SHAPES)
    assert torch.equal(wire.decode(data), compress(ROW, compressor, SHAPES, make_stream()))


def test_tensors_smaller_than_k_are_sent_without_indices():
    compressor = PerLayer(TopK(k=6))
    assert compressor.nbytes(len(ROW), 4, SHAPES) == 2 * 6 * (4 + 4) + (1 + 1 + 5) * 4
    assert compressor.contraction(len(ROW), SHAPES) == 6 / 63
    assert torch.equal(compress(ROW, compressor, SHAPES, make_stream())[-5:], ROW[-5:])


def test_low_rank_keeps_its_bits_and_bytes():
    plain = LowRank(2, iterations=2)
    wrapped = PerLayer(plain)
    assert torch.equal(compress(ROW, wrapped, SHAPES, make_stream()), compress(ROW, plain, SHAPES, make_stream()))
    assert wrapped.nbytes(len(ROW), 4, SHAPES) == plain.nbytes(len(ROW), 4, SHAPES)
    assert wrapped.contraction(len(ROW), SHAPES) == plain.contraction(len(ROW), SHAPES)


class Threshold(TopK):
    """The size of its payload depends on the row."""

    def encode(self, row, shapes, stream):
        indices = (row.abs() >= 1).nonzero().squeeze(1)
        return row[indices], indices.int()


@pytest.mark.parametrize(
    ("compressor", "expected"),
    [
        (QSGD(3), (True, False, True)),
        (RandK(0.5, common=True), (False, True, True)),
        (Threshold(k=1), (False, False, False)),
    ],
)
def test_properties_are_those_of_the_wrapped_compressor(compressor, expected):
    wrapped = PerLayer(compressor)
    assert (wrapped.unbiased, wrapped.common, wrapped.fixed_payload) == expected


def test_payloads_of_varying_size_are_wrapped_and_the_warning_names_their_compressor():
    encoder = Encoder(SimpleNamespace(rank=0, transport=SimpleNamespace(uses_network=True)))
    with pytest.warns(gs.ExperimentWarning, match="Threshold does not declare fixed_payload"):
        message = encoder.encode(ROW[None], PerLayer(Threshold(1.0)), SHAPES, [make_stream()])
    assert torch.equal(message.rows[0], ROW * (ROW.abs() >= 1))


class KeepsScale(Sign):
    def encode(self, row, shapes, stream):
        self.scale, signs = super().encode(row, shapes, stream)
        return (signs,)

    def decode(self, payload, like, shapes):
        return super().decode((self.scale, *payload), like, shapes)


class NeedsFourEntries(Sign):
    def encode(self, row, shapes, stream):
        return super().encode(row * (row.abs() >= row.abs().topk(4).values[-1]), shapes, stream)


class SkipsZeros(Sign):
    def encode(self, row, shapes, stream):
        return super().encode(row, shapes, stream) if row.any() else ()


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (KeepsScale, "its decode depends on the last call of encode"),
        (NeedsFourEntries, r"it fails on a tensor of the shape \(1,\) with RuntimeError"),
        (SkipsZeros, r"its payload for the shape \(9, 7\) has 0 tensors for some values and 2 for others"),
    ],
)
def test_compressor_that_cannot_be_wrapped_is_refused(kind, reason):
    with pytest.raises(ValueError, match=f"PerLayer cannot wrap {kind.__name__}: {reason}"):
        compress(torch.zeros_like(ROW), PerLayer(kind()), SHAPES, make_stream())


@pytest.mark.parametrize("value", [Sign, torch.sign, None])
def test_argument_that_is_not_a_compressor_is_refused(value):
    with pytest.raises(ValueError, match="compressor must be an object with encode, decode"):
        PerLayer(value)


def make_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1)).double()


@pytest.mark.slow
@pytest.mark.parametrize("personal", [None, ["2.weight"]])
def test_choco_follows_a_plain_loop(personal):
    """On a ring of four nodes. The last bias has fewer than k entries."""
    data = torch.randn(4, 5, 4, dtype=torch.float64, generator=make_stream())
    shards = [TensorDataset(block[:, :3], block[:, 3:]) for block in data]
    models = [make_model() for _ in shards]
    shared = [name for name, _ in models[0].named_parameters() if name not in (personal or [])]
    known = dict.fromkeys(shared, 0.0)
    for _ in range(6):
        for model, shard in zip(models, shards, strict=True):
            model.zero_grad()
            nn.functional.mse_loss(model(shard.tensors[0]), shard.tensors[1]).backward()
            torch.optim.SGD(model.parameters(), lr=0.1).step()
        for name in shared:
            weights = [model.get_parameter(name).data.view(-1) for model in models]
            change = torch.stack(weights) - known[name]
            indices = change.abs().topk(min(3, change.shape[1])).indices
            known[name] += torch.zeros_like(change).scatter(1, indices, change.gather(1, indices))
            pull = (known[name].roll(1, 0) + known[name].roll(-1, 0) - 2 * known[name]) / 3
            for weight, step in zip(weights, pull, strict=True):
                weight.add_(0.3 * step)
    expected = [nn.utils.parameters_to_vector(model.parameters()).detach().numpy() for model in models]

    (run,) = gs.train(
        make_model(),
        gs.per_node(shards),
        loss=nn.functional.mse_loss,
        optimizer="SGD",
        lr=0.1,
        strategy=gs.strategies.CHOCO(PerLayer(TopK(k=3)), gamma=0.3),
        topology="ring",
        personal=personal,
        steps=6,
        batch_size=None,
        overrides={"trainer.params.dtype": "float64"},
    ).runs
    assert np.abs(run.parameters() - expected).max() <= 1e-14
    assert run.last["bytes_sent"] == 6 * 8 * ((len(shared) - 1) * 3 * (8 + 4) + 8)


PER_LAYER = spec("gossipsim.compression.PerLayer", compressor=spec("gossipsim.compression.RandK", k=12))


def make_config(strategy: str, **params):
    config = experiment(nodes=4) | {"strategy": spec(f"gossipsim.strategies.{strategy}", **params)}
    model = spec("gossipsim.models.MLP", hidden=[8])
    config["tasks"] = [
        {
            "task": "gossipsim.tasks.DigitsSupervisedTask",
            "models": [model],
            "optimizers": [spec("torch.optim.SGD", lr=0.05)],
        }
    ]
    if "compressor" not in params:
        config["network"]["compression"] = PER_LAYER
    return config


@pytest.mark.slow
@pytest.mark.parametrize(
    ("law", "strategy", "params"),
    [(law, "MoTEF", {"compressor": PER_LAYER, "gamma": 0.2}) for law in (testing.resume, testing.traffic)],
)
def test_runs_satisfy_the_laws(law, strategy, params):
    law(make_config(strategy, **params))


@pytest.mark.slow
def test_file_sweeps_the_wrapped_compressor():
    config = make_config("LocalThenGossip")
    config["network"]["compression"] = spec("PerLayer", compressor=spec("TopK", fraction=0.5))
    config["grid"] = {"network.compression.params.compressor.params.fraction": [0.1, 0.2]}
    Path("sweep.json").write_text(json.dumps(config))
    first, second = gs.run("sweep.json").runs
    assert first.last["bytes_sent"] < second.last["bytes_sent"]
