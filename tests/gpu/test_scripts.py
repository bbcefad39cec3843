"""What ordinary scripts do before they train, on a pretended GPU."""

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import gossipsim
from gossipsim.cli import app
from gossipsim.cli.bench import gpu as bench
from gossipsim.cli.bench.jobs import MLP, make_images_spec
from gossipsim.data import in_memory
from gossipsim.tasks.metrics import expects_scores
from gossipsim.utils.streams import generator, global_stream
from gossipsim.world.gpus import deterministic_mode
from tests import helpers, warm
from tests.api import small
from tests.api.noisy_data import Noisy
from tests.gpu import pretended
from tests.gpu.runs import moving_step, no_report  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_report")


@pytest.fixture
def driver():
    with pretended.gpus(2) as found:
        yield found


def config(device="cuda", model="gossipsim.models.MLP", optimizer=helpers.SGD, **changes):
    trainer = {"steps": 2, "batch_size": 4, "device": device, "eval_every": None, "local_eval": False}
    return helpers.config(helpers.DIGITS, model, optimizer, trainer=trainer, **changes)


def devices(experiment, **how):
    runs = gossipsim.run(experiment, **how, new=True).runs
    assert [run.error for run in runs] == [None] * len(runs)
    return {json.loads((run.directory / "timing.jsonl").read_text().splitlines()[0])["device"] for run in runs}


@pytest.mark.slow
def test_auto_takes_a_gpu_if_there_is_one():
    for count, expected in enumerate(["cpu", "cuda:0"]):
        with pretended.gpus(count):
            assert devices(config("auto", name=f"with{count}", workflow=str(count))) == {expected}


@pytest.mark.slow
def test_checking_for_cuda_keeps_all_gpus_usable(driver):
    assert devices(config("cuda" if driver.is_available() else "cpu"), processes=2) == {"cuda:0"}


@pytest.mark.slow
def test_gpu_is_usable_if_cuda_is_checked_before_the_import(driver, monkeypatch):
    monkeypatch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK")
    assert devices(config("cuda" if driver.is_available() else "cpu")) == {"cuda:0"}


@pytest.mark.slow
def test_gpu_is_usable_after_training_on_the_cpu(driver):
    assert devices(config("cpu", grid={"network.nodes": [1, 4]})) == {"cpu"}
    assert driver.threads == os.getpid()
    assert devices(config("cpu", workflow="again")) == {"cpu"}
    assert devices(config()) == {"cuda:0"}


@pytest.mark.slow
def test_model_file_may_use_cuda_on_import(driver):
    Path("eager.py").write_text("import torch\nfrom gossipsim.models import MLP\nONE = torch.ones(1, device='cuda')")
    Path("c.json").write_text(json.dumps(config(model="eager.MLP")))
    assert devices("c.json") == {"cuda:0"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "pass",
        "torch.backends.fp32_precision = 'tf32'",
        "torch.backends.cuda.matmul.fp32_precision = 'tf32'",
        "torch.backends.cudnn.conv.fp32_precision = 'ieee'",
        "torch.set_float32_matmul_precision('high')",
    ],
)
def test_deterministic_mode_restores_precision_settings(line):
    script = f"""
import torch
from gossipsim.world.gpus import deterministic_mode
{line}
read = lambda: [each.fp32_precision for each in (torch.backends.cuda.matmul, torch.backends.cudnn.conv)]
before = read()
with deterministic_mode(torch.device("cuda")):
    assert read() == ["ieee", "ieee"] and not torch.backends.cuda.matmul.allow_tf32
assert read() == before
assert "'high'" not in {line!r} or torch.get_float32_matmul_precision() == "high"
"""
    warm.run([sys.executable, "-c", script], check=True)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(8, 10, batch_first=True)

    def forward(self, x):
        self.lstm.flatten_parameters()
        return self.lstm(x[:, 0])[0][:, -1]


@pytest.mark.slow
def test_recurrent_layers_and_fused_optimizers_run_on_a_gpu(gpu):
    assert devices(config(model=f"{__name__}.Recurrent"), processes=1) == {"cuda:0"}
    assert devices(config(optimizer=helpers.spec("torch.optim.AdamW", fused=True)), processes=1) == {"cuda:0"}


@pytest.mark.slow
def test_second_job_runs_on_the_second_pair_of_gpus():
    Path("c.json").write_text(json.dumps(config(seeds=[0, 1])))
    with pretended.gpus(4):
        result = CliRunner().invoke(app, ["run", "c.json", "--processes", "2", "--jobs", "2"])
    assert result.exit_code == 0, result.output


def test_samples_that_do_not_fit_stay_on_the_host(monkeypatch):
    made = []
    monkeypatch.setattr(in_memory, "SAFE_GPU_BYTES", 0)
    monkeypatch.setattr(in_memory, "OnDemand", lambda read, *_: made.append(read))  # wrappers need a real driver
    values = torch.arange(100.0).view(50, 2)
    with pretended.gpus(1, memory=1000):
        assert in_memory.move_to_device(values[:30], torch.device("cuda"), torch.float32).is_cuda
        in_memory.move_to_device(values, torch.device("cuda"), torch.float32)
    assert [read([3]).tolist() for read in made] == [[[6, 7]]]


@pytest.mark.parametrize(("options", "gpus"), [("", 1), ("--processes 2", 2), ("--gpus 3", 3), ("--device cpu", None)])
def test_slurm_jobs_ask_for_their_gpus(options, gpus, monkeypatch):
    asked = []
    monkeypatch.setattr(
        "gossipsim.experiments.execution.slurm.Cluster", lambda _, kind, parameters: asked.append(parameters)
    )
    monkeypatch.setattr("gossipsim.experiments.execution.slurm.submit_runs", lambda *_, **__: [])
    Path("c.json").write_text(json.dumps(config()))
    CliRunner().invoke(app, ["slurm", "c.json", "--executor", "local", *options.split()])
    assert [each.get("gpus_per_node") for each in asked] == [gpus]


def test_slurm_jobs_have_their_own_ports(tmp_path):
    for name, text in {"scontrol": "head", "srun": '"$@"'}.items():
        Path(name).write_text(f"#!/bin/sh\necho {text}")
        Path(name).chmod(0o755)
    slurm = {f"SLURM_{name}": "1" for name in ("CPUS_PER_TASK", "JOB_NODELIST", "NNODES")}
    command = ["bash", Path(__file__).parents[2] / "launch/slurm.sbatch", "c.json"]
    for job in (7, 8):
        environment = slurm | {"PATH": f"{tmp_path}:{os.defpath}", "SLURM_JOB_ID": str(job)}
        assert f"head:2000{job} " in subprocess.check_output(command, env=environment, text=True)


@pytest.mark.slow
def test_gpu_benchmark_reports_positive_figures(driver):
    figures = bench.measure_gpu(1, [("MLP", make_images_spec(64), MLP, bench.CROPS)], [4], steps=1, d=10)
    assert [figure.value > 0 for figure in figures.values()] == [True] * 3


@pytest.mark.slow
def test_loaders_and_optimizer_objects_follow_the_model_to_the_gpu(gpu):
    model = small.net()
    optimizer = torch.optim.Adagrad(model[2].parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(small.X, small.Y), 7)
    run = small.train(model, loader, val=loader, optimizer=optimizer, device="cuda", patience=5)
    assert run.timing[0]["device"] == "cuda:0"
    small.assert_equals_loop(run, model, optimizer, batches=loader)


def test_draws_on_the_cpu_follow_the_stream_of_a_gpu(gpu):
    def draw_twice(node):
        stream, found = generator(0, node, "dropout", "cuda:0"), []
        for _ in range(2):
            with global_stream(stream):
                found.append(torch.rand(()).item())
        return found

    outside, first = torch.get_rng_state(), draw_twice(0)
    assert torch.equal(torch.get_rng_state(), outside)
    torch.rand(3)
    assert draw_twice(0) == first
    assert len({*first, *draw_twice(1)}) == 4


def test_strict_deterministic_mode_stays_strict():
    torch.use_deterministic_algorithms(True)
    try:
        with deterministic_mode(torch.device("cuda")):
            assert not torch.is_deterministic_algorithms_warn_only_enabled()
    finally:
        torch.use_deterministic_algorithms(False)


def test_outputs_are_recognized_as_scores_if_the_loss_has_weights_on_the_gpu(gpu):
    task = SimpleNamespace(loss_fn=nn.CrossEntropyLoss(torch.ones(3).cuda()))
    assert expects_scores(task, torch.zeros(2, 3).cuda(), torch.tensor([0, 1]).cuda())


@pytest.mark.slow
def test_workers_of_a_loader_feed_the_gpu(gpu):
    loaders = (torch.utils.data.DataLoader(Noisy(), 5, num_workers=workers) for workers in (0, 2))
    plain, ahead = (small.train(data=loader, training_step=moving_step, device="cuda", new=True) for loader in loaders)
    assert plain.history == ahead.history


@pytest.mark.parametrize(
    "call",
    [
        lambda: gossipsim.train(nn.Linear(2, 1), (torch.ones(8, 2), torch.ones(8, 1)), nodes=2, device="cuda"),
        lambda: gossipsim.minimize([torch.sum] * 2, torch.zeros(2), steps=2),
        lambda: gossipsim.run(config()),
    ],
    ids=["train", "minimize", "run"],
)
def test_the_refusal_of_a_default_gpu_names_its_line(call, driver):
    with pretended.default_gpu():
        with pytest.raises(gossipsim.ConfigError, match=r'torch.set_default_device\("cuda"\)'):
            call()
        assert torch.zeros(1).is_cuda
