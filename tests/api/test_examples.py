"""The scripts in examples/scripts give the results of their own loops."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import gossipsim as gs

SCRIPTS = Path(__file__).parents[2] / "examples" / "scripts"

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("name", "split"), [("lstm", "val"), ("gcn", "test"), ("backbone", "test")])
def test_one_node_equals_the_loop_and_four_nodes_learn(name, split):
    script = runpy.run_path(str(SCRIPTS / f"{name}.py"))
    (alone,), (together,) = (script["decentralized"](nodes).runs for nodes in (1, 4))
    assert alone.last[f"{split}_loss"] == pytest.approx(script["loop"](), rel=1e-5)
    torch.testing.assert_close(alone.model().state_dict(), script["model"].state_dict())
    assert together.last[f"{split}_accuracy"] > 0.85


def test_vae_reaches_the_bound_of_its_loop():
    """The two draw other random numbers. Four nodes take a quarter of the steps, and beat independent pixels."""
    script = runpy.run_path(str(SCRIPTS / "vae.py"))
    alone, last = (script["decentralized"](nodes).runs[0].last for nodes in (1, 4))
    assert alone["test_loss"] == pytest.approx(script["loop"](), rel=0.05)
    frequencies, test = script["images"][:1500].mean(0), script["images"][1500:]
    assert last["test_loss"] < -torch.distributions.Bernoulli(frequencies).log_prob(test).sum(1).mean()
    assert last["train_loss"] == pytest.approx(last["train_reconstruction"] + last["train_kl"])


def test_mnist_trains_under_torchrun(data_root):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    subprocess.run([*command, "--nproc_per_node=2", SCRIPTS / "mnist.py"], check=True, timeout=600)
    (run,) = gs.load("workflow/mnist").runs
    assert run.summary["shard_sizes"] == [15_000] * 4
    assert run.last["test_accuracy"] > 0.97
