"""The default engine fits wherever the loop does, and a full GPU gets a remedy."""

import gc

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.engines.plans import STACKED_GPU_COPIES
from tests.gpu import pretended
from tests.helpers import spec

NODES = 8
INPUTS = torch.randn(32, 64, generator=torch.Generator().manual_seed(0))
ROWS = NODES * 4 * (65 * 128 + 129 * 2)
AMSGRAD = spec("torch.optim.Adam", amsgrad=True)


def build_model():
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 2))


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(copies, **settings):
    """A run on a GPU with the memory for this many copies of the rows."""
    gc.collect()
    with pretended.gpus(1, memory=int(copies * ROWS)) as driver:
        driver.use()  # keeps the run in this process
        settings = {"nodes": NODES, "steps": 2, "batch_size": 2, "eval_every": None, "on_error": "raise"} | settings
        return gs.train(build_model, (INPUTS, (INPUTS[:, 0] > 0).long()), device="cuda", new=True, **settings).runs[0]


@pytest.mark.slow
def test_auto_takes_the_loop_if_only_that_fits():
    assert "may not fit into the GPU's memory" in train(5.5).timing[0]["engine"]


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "optimizer"), [("MoTEF", AMSGRAD), ("GradientTracking", "Scion")])
def test_largest_methods_fit_as_soon_as_auto_stacks(strategy, optimizer):
    run = train(STACKED_GPU_COPIES + 0.1, strategy=strategy, optimizer=optimizer)
    assert (run.status, run.timing[0]["engine"].partition(":")[0]) == ("complete", "stacked")


@pytest.mark.slow
def test_error_about_memory_names_the_loop():
    with pytest.raises(torch.OutOfMemoryError, match=r'out of memory.*; set engine="loop".*fewer nodes per GPU'):
        train(5.5, engine="stacked")


@pytest.mark.slow
def test_failed_loop_gets_other_remedies():
    run = train(2, engine="loop", on_error="record")
    assert "bytes; use fewer nodes per GPU" in run.error["message"]
