"""Evaluations on a pretended GPU: their results, and how often the host waits."""

import math
from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.engines.finiteness import Cause, Origins, decode_mark
from gossipsim.engines.outside_row import find_unequal
from gossipsim.trainers.record_writer import RecordWriter
from tests.gpu import pretended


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
def test_the_waits_of_an_evaluation_do_not_grow_with_the_nodes(gpu, monkeypatch, tmp_path):
    """With 9 buffers per node, several batches per set, and labels that the accuracy must ignore."""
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
    labels[-1] = -100
    options = {"test": (inputs[64:], labels[64:]), "steps": 1, "batch_size": 4, "loss": nn.CrossEntropyLoss()}
    options["overrides"] = {"trainer.params.dtype": "float64", "trainer.params.eval_batch_size": 6}
    train = partial(gs.train, build_model, (inputs[:64], labels[:64]), on_error="raise", engine="loop", **options)
    torch.zeros(1, device="cuda")  # the runs then stay in this process
    train(nodes=2, device="cuda")
    on_gpu = train(nodes=8, device="cuda").runs[0].last
    assert max(waits[2:]) <= max(waits[:2]) <= 12
    assert on_gpu == pytest.approx(train(nodes=8, device="cpu").runs[0].last)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_marks_of_divergence_equal_those_of_the_cpu_with_one_kernel_and_no_wait_per_check(dtype, gpu):
    """A NaN of node 0 expires. Nodes 1 to 3 fail in the loss, a gradient and a weight."""
    marks = []
    for device in ("cpu", "cuda"):
        X, G, losses = (torch.ones(shape, dtype=dtype, device=device) for shape in ((5, 3), (5, 3), 5))
        origins = Origins(5)
        origins.enable(X)
        faults = {2: (G[0], math.nan), 3: (G[0], 0), 50: (losses[1:2], math.inf)}
        faults |= {60: (G[2, 1:], math.nan), 99: (X[3, :1], -math.inf)}
        gpu.waits.clear()
        for step in range(1, 101):
            origins.begin_step(step)
            if step in faults:
                faults[step][0].fill_(faults[step][1])
            with pretended.Kernels() as kernels:
                origins.check_losses(slice(None), losses)
                origins.check_gradients(G)
            if step in (50, 60):
                X[step // 10 - 4].fill_(math.nan)
            with kernels:
                origins.check_update(range(5), hides_gradients=False)
        assert gpu.waits == []
        marks.append([decode_mark(mark)[::2] if mark else None for mark in origins.marks.tolist()])
    assert kernels.count == 3
    assert marks[1] == [None, (50, Cause.LOSS), (60, Cause.GRADIENT), (99, Cause.WEIGHTS), None]
    assert marks[0] == marks[1]
