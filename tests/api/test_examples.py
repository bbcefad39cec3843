"""The scripts in examples/scripts give the results of their own loops, on the CPU and on a GPU."""

import runpy
import sys

import pytest
import torch

import gossipsim as gs
from tests import warm
from tests.api.example_scripts import SCRIPTS, shorten_mnist

SPLITS = {"lstm": "val", "gcn": "test", "backbone": "test"}


def load_script(name, *, has_gpu=False):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "is_available", lambda: has_gpu)
        return runpy.run_path(str(SCRIPTS / f"{name}.py"))


def shorten_runs(monkeypatch):
    train = gs.train
    monkeypatch.setattr(gs, "train", lambda *args, **options: train(*args, **options | {"epochs": 1}))


@pytest.mark.slow(only=["backbone"])
@pytest.mark.parametrize("name", ["lstm", "backbone"])
def test_one_node_equals_the_loop(name):
    script = load_script(name)
    (alone,) = script["decentralized"](1).runs
    assert alone.last[f"{SPLITS[name]}_loss"] == pytest.approx(script["loop"](), rel=1e-5)
    torch.testing.assert_close(alone.model().state_dict(), script["model"].state_dict())


@pytest.mark.parametrize(
    "name",
    [
        *(pytest.param(name, marks=pytest.mark.release) for name in ("lstm", "gcn")),
        pytest.param("backbone", marks=pytest.mark.slow),
    ],
)
def test_four_nodes_learn(name):
    (run,) = load_script(name)["decentralized"](4).runs
    assert run.last[f"{SPLITS[name]}_accuracy"] > 0.85


@pytest.mark.slow
def test_vae_lowers_its_loss_and_reports_its_parts(monkeypatch):
    shorten_runs(monkeypatch)
    (run,) = load_script("vae")["decentralized"](1).runs
    assert run.last["test_loss"] < run.history[0]["test_loss"]
    assert run.last["train_loss"] == pytest.approx(run.last["train_reconstruction"] + run.last["train_kl"])


@pytest.mark.release
def test_vae_reaches_the_bound_of_its_loop():
    """The two draw other random numbers. Four nodes take a quarter of the steps, and beat independent pixels."""
    script = load_script("vae")
    alone, last = (script["decentralized"](nodes).runs[0].last for nodes in (1, 4))
    assert alone["test_loss"] == pytest.approx(script["loop"](), rel=0.05)
    frequencies, test = script["images"][:1500].mean(0), script["images"][1500:]
    assert last["test_loss"] < -torch.distributions.Bernoulli(frequencies).log_prob(test).sum(1).mean()
    assert last["train_loss"] == pytest.approx(last["train_reconstruction"] + last["train_kl"])


@pytest.mark.slow(only=["backbone"])
@pytest.mark.parametrize("name", ["backbone", "gcn", "lstm", "mnist", "vae"])
def test_script_runs_on_a_gpu(name, gpu, request, monkeypatch):
    """Four nodes take a few steps."""
    if name == "mnist":
        shorten_mnist(request.getfixturevalue("data_root"), 256, monkeypatch, test_count=32)
    shorten_runs(monkeypatch)
    (run,) = load_script(name, has_gpu=True)["decentralized"]().runs
    assert run.status == "complete", run.error
    assert run.timing[0]["device"] == "cuda:0"
    assert run.last["train_loss"] < run.history[0]["train_loss"]


@pytest.mark.release
def test_mnist_trains_under_torchrun(data_root, monkeypatch):
    shorten_mnist(data_root, 6_000, monkeypatch, test_count=500)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    warm.run([*command, "--nproc_per_node=2", str(SCRIPTS / "mnist.py")], check=True, timeout=600)
    (run,) = gs.load("workflow/mnist").runs
    assert run.summary["shard_sizes"] == [1_500] * 4
    assert run.last["test_accuracy"] > 0.9
