"""Peak memory of a whole run of 64 LoRA nodes, compared with one base model and 64 adapters. For Linux.

    python benchmarks/lora_memory.py

A run with a tiny model comes first. Its memory, that of Python and torch, is subtracted.
"""

import resource
import tempfile
from functools import partial

import torch

import gossipsim
from gossipsim.models import MLP, LoRA

NODES = 64


def peak_and_weights(width: int) -> tuple[int, int]:
    """Bytes of this process at its peak after a run, and those of the weights."""

    def model() -> LoRA:
        return LoRA(MLP((64,), 10, [width] * 7), rank=4)

    data = torch.randn(2 * NODES, 64), torch.arange(2 * NODES) % 10
    with tempfile.TemporaryDirectory() as folder:
        settings = {"workflow": folder, "trainer.params.eval_every": None}
        sgd = partial(torch.optim.SGD, lr=0.01)
        (run,) = gossipsim.train(model, data, nodes=NODES, optimizer=sgd, steps=2, overrides=settings).runs
    assert run.status == "complete", run.error
    with torch.device("meta"):
        weights = sum(p.nbytes * (NODES if p.requires_grad else 1) for p in model().parameters())
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, weights


if __name__ == "__main__":
    (before, _), (peak, weights) = peak_and_weights(16), peak_and_weights(4096)
    print(f"weights: {weights / 1e6:.0f} MB; peak: {(peak - before) / weights:.2f} times as much")
