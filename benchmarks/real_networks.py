"""Seconds and bytes per step on four hosts with slow links, real and simulated, next to PyTorch DDP. Needs root.

    python benchmarks/real_networks.py
    python benchmarks/real_networks.py --repeats 1 --accuracy 0.8

The hosts are network namespaces of this machine, with one rank each. README.md explains the measurement.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import gossipsim as gs
from gossipsim.models import MLP
from gossipsim.tasks import MNISTSupervisedTask

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from tests.helpers import config, spec
from tests.hosts.hosts import CARD, Hosts, obstacle

HOSTS, HIDDEN, BATCH_SIZE, LOCAL_STEPS = 4, 32, 32, 50
OPTIMIZER = {"lr": 0.05, "momentum": 0.9}
MAX_STEPS = 2000
COMMUNICATION_SHARE = 0.9
BURST_BYTES = 10_000
"""One packet: a link must not save up bandwidth while its host computes."""

Sample = tuple[float, int]
"""Seconds, and bytes that this host has sent."""

samples: dict[int, Sample] = {}
"""The samples of this rank by step."""


@dataclass(frozen=True)
class Method:
    """A row of the table. Its steps are measured from the end of step `first` to the end of step `last`."""

    name: str
    strategy: dict[str, Any] | None
    first: int
    last: int


TOP_1_PERCENT = spec("gossipsim.compression.TopK", fraction=0.01)
ALONE = Method("no communication", None, 5, 30)
DDP = Method("PyTorch DDP", None, 3, 15)
ALL_REDUCE = Method("AllReduce", spec("gossipsim.strategies.AllReduce", collective="direct"), 3, 15)
METHODS = (
    DDP,
    ALL_REDUCE,
    Method("D-PSGD", spec("gossipsim.strategies.LocalAndGossip"), 3, 15),
    Method("CHOCO, top 1 %", spec("gossipsim.strategies.CHOCO", compressor=TOP_1_PERCENT, gamma=0.1), 10, 60),
    Method("DiLoCo", spec("gossipsim.strategies.DiLoCo", local_steps=LOCAL_STEPS), LOCAL_STEPS, 2 * LOCAL_STEPS),
)


class PacedMLP(nn.Module):
    """An MLP for MNIST that pauses in every training step."""

    def __init__(self, pause: float = 0.0) -> None:
        super().__init__()
        self.mlp, self.pause = MLP((1, 28, 28), 10, [HIDDEN]), pause

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        if self.training and self.pause:
            time.sleep(self.pause)
        return self.mlp(images)


def take_sample(step: int) -> None:
    lines = Path("/proc/self/net/dev").read_text().splitlines()
    counters = next(line.partition(":")[2] for line in lines if line.strip().startswith(f"{CARD}:"))
    samples[step] = time.monotonic(), int(counters.split()[8])


class Sampler(gs.trainers.Callback):
    def on_step(self, run: Any) -> None:
        take_sample(run.step)


def make_config(method: Method, model: Any, train_size: int, test_size: int, **trainer: Any) -> dict[str, Any]:
    task = spec("gossipsim.tasks.MNISTSupervisedTask", train_size=train_size, val_size=0, test_size=test_size)
    trainer |= {"batch_size": BATCH_SIZE, "monitor": "light", "engine": "loop", "local_eval": False}
    optimizer = spec("torch.optim.SGD", **OPTIMIZER)
    return config(task, model, optimizer, nodes=HOSTS, trainer=trainer, strategy=method.strategy)


def train_with_pytorch(method: Method, pause: float) -> None:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(PacedMLP(pause)) if method is DDP else PacedMLP(pause)
    optimizer = torch.optim.SGD(model.parameters(), **OPTIMIZER)
    images = MNISTSupervisedTask(train_size=2000, val_size=0, test_size=100).train
    sampler = torch.utils.data.DistributedSampler(images)
    batches = list(torch.utils.data.DataLoader(images, BATCH_SIZE, sampler=sampler))
    dist.barrier()
    for step in range(1, method.last + 1):
        inputs, targets = batches[step % len(batches)]
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        take_sample(step)
    dist.barrier()


def measure_rank(method: Method, pause: float) -> list[float]:
    """Seconds and sent bytes per step of this rank."""
    if method.strategy is None:
        train_with_pytorch(method, pause)
    else:
        model = partial(PacedMLP, pause=pause)
        content = make_config(method, model, 2000, 100, steps=method.last, eval_every=None, callbacks=[Sampler()])
        gs.run(content)
    pairs = zip(samples[method.first], samples[method.last], strict=True)
    return [(end - start) / (method.last - method.first) for start, end in pairs]


def measure_methods(bandwidth: float, pause: float, repeats: int, folder: Path) -> dict[str, list[list[float]]]:
    """Seconds per step, and bytes per step of all hosts, for each method and repetition."""
    measured: dict[str, list[list[float]]] = {method.name: [] for method in (ALONE, *METHODS)}
    with Hosts(HOSTS) as hosts:
        hosts.limit(bandwidth, BURST_BYTES)
        hosts.use_plain_tcp()
        for _ in range(repeats):
            for method in (ALONE, *METHODS):
                seconds, sent = zip(*hosts.call(partial(measure_rank, method, pause), folder, 120), strict=True)
                measured[method.name].append([statistics.mean(seconds), sum(sent)])
                print(f"{method.name}: {statistics.mean(seconds):.4f} s per step", file=sys.stderr)
    return measured


def simulate_method(method: Method, bandwidth: float, compute: float, accuracy: float, folder: Path) -> dict[str, Any]:
    """The last record of a run in this process, which ends when the averaged model reaches the test accuracy."""
    every = LOCAL_STEPS if method.name == "DiLoCo" else 10
    until = {"test_accuracy": accuracy}
    content = make_config(method, PacedMLP, 20_000, 10_000, steps=MAX_STEPS, eval_every=every, until=until)
    links = spec("gossipsim.network.Links", compute=compute, uplink=bandwidth, server_bandwidth=HOSTS * bandwidth)
    content["network"]["links"] = links
    return gs.run(content, workflow=folder / "simulated").runs[0].history[-1]


def format_row(method: Method, runs: list[list[float]], ddp: float, record: dict[str, Any], accuracy: float) -> str:
    times, sent = zip(*runs, strict=True)
    seconds, steps = statistics.median(times), record["step"]
    is_simulated, is_reached = method is not DDP, record["test_accuracy"] >= accuracy
    cells = [
        method.name,
        f"{seconds:.4f} ({min(times):.4f} to {max(times):.4f})",
        f"{record['sim_time'] / steps:.4f} ({record['sim_time'] / steps / seconds - 1:+.0%})" if is_simulated else "",
        f"{ddp / seconds:.2f}",
        f"{statistics.median(sent) / 1e3:.1f}",
        f"{record['bytes_sent'] / steps / 1e3:.1f}" if is_simulated else "",
        f"{steps}" if is_reached else f"over {steps}",
        f"{steps * seconds:.1f}" if is_reached else "",
    ]
    return f"| {' | '.join(cells)} |"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3, help="runs per method (default: %(default)s)")
    parser.add_argument("--pause", type=float, default=0.025, help="seconds per gradient (default: %(default)s)")
    parser.add_argument("--accuracy", type=float, default=0.9, help="target test accuracy (default: %(default)s)")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    if reason := obstacle():
        sys.exit(reason)
    torch.set_num_threads(1)
    row_bytes = sum(parameter.nbytes for parameter in PacedMLP().parameters())
    exchange_seconds = arguments.pause * COMMUNICATION_SHARE / (1 - COMMUNICATION_SHARE)
    bandwidth = 2 * (HOSTS - 1) / HOSTS * row_bytes / exchange_seconds
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        gs.run(make_config(ALL_REDUCE, PacedMLP, 2000, 100, steps=1), workflow=folder)  # imports, before ranks fork
        measured = measure_methods(bandwidth, arguments.pause, arguments.repeats, folder)
        compute, ddp = (statistics.median(seconds for seconds, _ in measured[method.name]) for method in (ALONE, DDP))
        records = {
            method.name: simulate_method(method, bandwidth, compute, arguments.accuracy, folder)
            for method in METHODS[1:]
        }
    records[DDP.name] = records[ALL_REDUCE.name]
    print(
        f"{HOSTS} hosts on {os.cpu_count()} cores, links of {bandwidth / 1e6:.2f} MB/s, a model of "
        f"{row_bytes / 1e3:.0f} kB, medians of {arguments.repeats} runs. A step without communication takes "
        f"{compute:.4f} s, so DDP spends {1 - compute / ddp:.0%} of its time on communication.\n\n"
        "| method | real s/step (range) | simulated s/step | speedup over DDP | kernel kB/step | `bytes_sent` kB/step "
        f"| steps to {arguments.accuracy:.0%} | seconds to {arguments.accuracy:.0%} |\n|---|{'--:|' * 7}"
    )
    for method in METHODS:
        print(format_row(method, measured[method.name], ddp, records[method.name], arguments.accuracy))


if __name__ == "__main__":
    main()
