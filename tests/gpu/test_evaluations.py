"""Evaluations on a pretended GPU: their results, and how often the host waits."""

import math

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.engines.outside_row import find_unequal
from gossipsim.trainers.record_writer import RecordWriter


def test_buffers_are_compared_with_one_wait(gpu):
    values = {
        "mask": torch.tensor([0, -math.inf]),
        "mean": torch.zeros(3),
        "count": torch.tensor(2),
        "grown": torch.ones(1),
    }
    others = [values, values | {"mean": torch.eye(3)[2]}, {"grown": torch.ones(2)}]
    values, *others = ({name: value.cuda() for name, value in own.items()} for own in (values, *others))
    assert find_unequal(values, others) == {"mean", "grown"}
    gpu.waits.clear()
    assert find_unequal(values, others[:2]) == {"mean"}
    assert len(gpu.waits) <= 1


@pytest.mark.slow
def test_an_evaluation_does_not_wait_per_buffer(gpu, monkeypatch, tmp_path):
    """16 nodes with 9 buffers each. One wait for each of them would exceed the limit."""
    evaluate = RecordWriter._write_evaluation
    waits = []

    def count_waits(*args, **kwargs):
        gpu.waits.clear()
        evaluate(*args, **kwargs)
        waits.append(len(gpu.waits))

    def build_model():
        return nn.Sequential(nn.Linear(5, 10), *(nn.BatchNorm1d(10) for _ in range(3)))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(RecordWriter, "_write_evaluation", count_waits)
    inputs = torch.randn(72, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    labels = torch.arange(72) % 10
    options = {"test": (inputs[64:], labels[64:]), "nodes": 16, "steps": 1, "batch_size": 4}
    options["overrides"] = {"trainer.params.dtype": "float64"}
    gpu.use()  # the run then stays in this process
    on_gpu = gs.train(build_model, (inputs[:64], labels[:64]), device="cuda", on_error="raise", **options)
    assert max(waits) <= 110
    on_cpu = gs.train(build_model, (inputs[:64], labels[:64]), device="cpu", engine="loop", **options)
    for name in ("train_loss", "test_loss", "local_test_loss_mean", "local_test_loss_worst"):
        assert on_gpu.runs[0].last[name] == pytest.approx(on_cpu.runs[0].last[name])
