"""A metric with several definitions, and an interruption in the middle of a run."""

from contextlib import contextmanager

import pytest

from gossipsim.trainers.checkpointing import Checkpointing


class TopK:
    def __init__(self, k):
        self.k = k
        self.reset()

    def reset(self):
        self.hits = 0
        self.samples = 0

    def update(self, output, targets):
        self.hits += (output.topk(self.k).indices == targets[:, None]).sum().item()
        self.samples += len(targets)

    def compute(self):
        return self.hits / self.samples


def define_hits(k):
    return {"class": f"{__name__}.TopK", "params": {"k": k}, "mode": "max"}


@contextmanager
def interrupt_training():
    """Stops the command when a run has taken six steps."""
    after_round = Checkpointing.after_round

    def save_and_stop(self, run):
        stops = after_round(self, run)
        if run.nodes.step == 6:
            raise KeyboardInterrupt
        return stops

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Checkpointing, "after_round", save_and_stop)
        yield
