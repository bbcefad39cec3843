"""Real and simulated seconds per round on links with a latency, beside a hand-written ring and DDP.

    python benchmarks/latency.py [--latency 0.02] [--rate 12.5e6] [--models small large] [--local-steps 1] [--repeats 3]

Eight ranks run in network namespaces, which needs root and iproute2. All methods train the same MLP, and each step also
sleeps for 30 ms, so that two cores suffice. The simulation gets the measured seconds of a step without any link.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import gossipsim as gs

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.hosts.distant import DistantHosts

RANKS = 8
SLEEP_SECONDS = 0.03
WARM_UP_ROUNDS = 3

MODELS = {"small": (230, 20), "large": (5000, 10)}
"""Hidden units, and rounds per run. The models have 102 kB and 2.2 MB."""

INPUTS = torch.randn(64, 100, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :10].argmax(1)

step_times: list[float] = []


class SlowSGD(torch.optim.SGD):
    def step(self) -> None:
        step_times.append(time.monotonic())
        time.sleep(SLEEP_SECONDS)
        super().step()


def build_model(hidden: int) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(100, hidden), nn.ReLU(), nn.Linear(hidden, 10))


def take_steps(model: nn.Module, optimizer: SlowSGD, steps: int) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(INPUTS[:4]), LABELS[:4]).backward()
        optimizer.step()


def train_alone(model: nn.Module, steps: int) -> None:
    take_steps(model, SlowSGD(model.parameters()), steps)


def average_directly(_, bucket):  # no annotations: DDP rejects them as strings
    """A communication hook for DDP that takes two latencies: rank k averages piece k, and sends the mean to all.

    It blocks, so it does not overlap with the backward pass.
    """
    gradient = bucket.buffer()
    ranks = dist.get_world_size()
    padded = nn.functional.pad(gradient, (0, -len(gradient) % ranks))
    pieces = torch.empty_like(padded)
    dist.all_to_all_single(pieces, padded)
    mean = pieces.view(ranks, -1).mean(0)
    dist.all_to_all_single(padded, mean.repeat(ranks))
    result = torch.futures.Future()
    result.set_result(padded[: len(gradient)])
    return result


def train_with_ddp(model: nn.Module, steps: int, hook: Callable[..., object] | None = None) -> None:
    model = nn.parallel.DistributedDataParallel(model)
    if hook is not None:
        model.register_comm_hook(None, hook)
    take_steps(model, SlowSGD(model.parameters()), steps)


def train_on_ring_by_hand(model: nn.Module, steps: int, local_steps: int) -> None:
    optimizer = SlowSGD(model.parameters())
    peers = [(dist.get_rank() + offset) % RANKS for offset in (-1, 1)]
    for _ in range(steps // local_steps):
        take_steps(model, optimizer, local_steps)
        row = nn.utils.parameters_to_vector(model.parameters()).detach()
        received = [torch.empty_like(row) for _ in peers]
        for work in [*map(dist.irecv, received, peers), *(dist.isend(row, peer) for peer in peers)]:
            work.wait()
        nn.utils.vector_to_parameters((row + sum(received)) / 3, model.parameters())


def train_in_own_loop(model: nn.Module, steps: int, **options: Any) -> None:
    optimizer = SlowSGD(model.parameters())
    with gs.Decentralized(model, optimizer, **options):
        take_steps(model, optimizer, steps)


def train(model: nn.Module, steps: int, optimizer: type = SlowSGD, **options: Any) -> gs.Results:
    settings = {"nodes": RANKS, "lr": 0.001, "batch_size": 4, "eval_every": None, "engine": "loop", "new": True}
    settings |= {"monitor": "light"}  # the other methods record nothing
    with contextlib.redirect_stdout(io.StringIO()):
        return gs.train(model, (INPUTS, LABELS), optimizer=optimizer, steps=steps, **settings, **options)


def list_methods(local_steps: int) -> dict[str, tuple[Callable[..., object], dict[str, Any] | None]]:
    """Name -> the function that trains, and the arguments of the simulation that stands for it."""
    ring = {"strategy": gs.strategies.LocalThenGossip(local_steps), "topology": "ring"}
    one_peer = ring | {"topology": "OnePeerExponential"}
    mean = {"strategy": gs.strategies.LocalSGD(local_steps, collective="direct")}
    methods = {
        "no communication": (train_alone, None),
        "ring by hand": (partial(train_on_ring_by_hand, local_steps=local_steps), None),
        "gs.Decentralized, ring": (partial(train_in_own_loop, **ring), ring),
        "gs.train, ring": (partial(train, **ring), ring),
        "gs.train, one-peer": (partial(train, **one_peer), one_peer),
        "gs.Decentralized, mean": (partial(train_in_own_loop, **mean), mean),
        "gs.train, mean": (partial(train, **mean), mean),
    }
    if local_steps == 1:
        methods["DDP, default ring"] = train_with_ddp, None
        methods["DDP, direct hook"] = partial(train_with_ddp, hook=average_directly), None
    return methods


def measure_rounds(hidden: int, steps: int, local_steps: int, repeats: int) -> dict[str, float]:
    """On each rank: the median seconds per round of each method. The methods take turns."""
    dist.init_process_group("gloo")
    seconds: dict[str, list[float]] = {}
    for _ in range(repeats):
        for name, (function, _) in list_methods(local_steps).items():
            dist.barrier()
            step_times.clear()
            function(build_model(hidden), steps)
            starts = step_times[-steps::local_steps][WARM_UP_ROUNDS:]
            seconds.setdefault(name, []).append((starts[-1] - starts[0]) / (len(starts) - 1))
    dist.barrier()
    return {name: statistics.median(values) for name, values in seconds.items()}


def print_table(size: str, args: argparse.Namespace, folder: Path) -> None:
    hidden, rounds = MODELS[size]
    steps = rounds * args.local_steps
    train(build_model(hidden), 1)  # imports, before the ranks fork
    with DistantHosts(RANKS, args.latency, args.rate) as hosts:
        if args.keep_windows:
            hosts.keep_tcp_windows()
        real, *_ = hosts.call(partial(measure_rounds, hidden, steps, args.local_steps, args.repeats), folder, 1800)
    compute = real["no communication"] / args.local_steps
    links = gs.network.Links(latency=args.latency, uplink=args.rate, compute=compute)
    print(f"{f'{size}: ms per round':24} {'real':>6} simulated")
    for name, (_, options) in list_methods(args.local_steps).items():
        simulated = ""
        if options is not None:
            (run,) = train(build_model(hidden), steps, torch.optim.SGD, links=links, **options).runs
            simulated = f"{1000 * run.last['sim_time'] / run.last['round']:9.0f}"
        print(f"{name:24} {1000 * real[name]:6.0f} {simulated}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--latency", type=float, default=0.02, help="one way, in seconds")
    parser.add_argument("--rate", type=float, default=12.5e6, help="bytes per second of each host")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--local-steps", type=int, default=1)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--keep-windows", action="store_true", help="set tcp_slow_start_after_idle=0 on the hosts")
    args = parser.parse_args()

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        for size in args.models:
            print_table(size, args, Path(folder))


if __name__ == "__main__":
    main()
