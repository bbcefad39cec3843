"""Six ranks train an MLP on MNIST. One is killed and later restarted, and another is frozen, at random times.

    python benchmarks/dead_nodes.py --trials 20

A trial passes if all ranks but the frozen one finish, with an averaged model within one point of the undisturbed
accuracy.
The exit code is 1 if a trial fails. Ranks are forked, so a restart takes no time for imports.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import signal
import socket
import sys
import time
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

import gossipsim as gs
from gossipsim.tasks import MNISTSupervisedTask

RANKS, STEPS, BATCH_SIZE, LEARNING_RATE = 6, 600, 64, 0.1
TIMEOUT_SECONDS, TRIAL_SECONDS = 8, 300
MAX_DEVIATION = 1.0
"""Percentage points of test accuracy."""

FORK = multiprocessing.get_context("fork")
Images = tuple[Tensor, Tensor]


class Fault(NamedTuple):
    """What happens to a rank, at a random moment after the job has reached a step."""

    step: int
    action: str
    rank: int


class Job:
    """A store and six ranks. Each rank reports its step and its final accuracy in shared memory."""

    def __init__(self, train: Images, test: Images) -> None:
        self._train, self._test = train, test
        self.steps, self.accuracies = FORK.RawArray("i", RANKS), FORK.RawArray("d", RANKS)
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self._port = probe.getsockname()[1]
        self._processes: list[Any] = []
        self._fork(self._serve_store)
        self.ranks = [self._fork(self._run_rank, rank) for rank in range(RANKS)]

    def inject(self, fault: Fault) -> None:
        """Kills, freezes or restarts a rank."""
        if fault.action == "restart":
            self.ranks[fault.rank] = self._fork(self._run_rank, fault.rank)
        else:
            os.kill(self.ranks[fault.rank].pid, signal.SIGKILL if fault.action == "kill" else signal.SIGSTOP)

    def end(self) -> None:
        """Kills the processes that remain."""
        for process in reversed(self._processes):
            process.kill()
            process.join()

    def _fork(self, target: Callable[..., None], *arguments: int) -> Any:
        self._processes.append(process := FORK.Process(target=target, args=arguments))
        process.start()
        return process

    def _serve_store(self) -> None:
        _store = dist.TCPStore("127.0.0.1", self._port, is_master=True)
        signal.pause()

    def _run_rank(self, rank: int) -> None:
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(RANKS), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(self._port))
        os.environ.update(GOSSIPSIM_TIMEOUT=str(TIMEOUT_SECONDS), TORCHELASTIC_USE_AGENT_STORE="True")
        warnings.filterwarnings("ignore", ".*(training continues|others still train)")
        torch.manual_seed(rank)
        inputs, labels = (values[rank::RANKS] for values in self._train)
        model, optimizer = build_learner()
        with gs.Decentralized(model, optimizer, topology="ring", steps=STEPS, on_failure="continue") as gossip:
            while gossip.wants_gradient():
                self.steps[rank], batch = gossip.step, torch.randint(len(labels), (BATCH_SIZE,))
                optimizer.param_groups[0]["lr"] = LEARNING_RATE * (1 - gossip.step / STEPS)
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs[batch]), labels[batch]).backward()
                optimizer.step()
            with gossip.mean_model(), torch.no_grad():
                self.accuracies[rank] = 100 * (model(self._test[0]).argmax(1) == self._test[1]).double().mean().item()


def build_learner() -> tuple[nn.Module, torch.optim.Optimizer]:
    """The model and its optimizer."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    return model, torch.optim.SGD(model.parameters(), lr=LEARNING_RATE, momentum=0.9)


def draw_faults(draws: random.Random) -> list[Fault]:
    """A kill with its restart, and a freeze, in the order of their steps."""
    killed, frozen = draws.sample(range(RANKS), 2)
    kill, restart = sorted(draws.sample(range(1, STEPS * 8 // 10), 2))
    freeze = draws.randrange(1, STEPS - 10)
    return sorted([Fault(kill, "kill", killed), Fault(restart, "restart", killed), Fault(freeze, "freeze", frozen)])


def run_trial(train: Images, test: Images, faults: list[Fault]) -> list[float | None]:
    """The accuracy that each rank reports, except for a frozen one. None: it has not ended with exit code 0."""
    job, deadline = Job(train, test), time.monotonic() + TRIAL_SECONDS
    try:
        for fault in faults:
            while max(job.steps) < fault.step and time.monotonic() < deadline:
                time.sleep(random.uniform(0, 0.02))
            job.inject(fault)
        others = sorted(set(range(RANKS)) - {fault.rank for fault in faults if fault.action == "freeze"})
        for rank in others:
            job.ranks[rank].join(max(0, deadline - time.monotonic()))
        return [job.accuracies[rank] if job.ranks[rank].exitcode == 0 else None for rank in others]
    finally:
        job.end()


def load_images() -> list[Images]:
    """The training set and the test set."""
    task = MNISTSupervisedTask(val_size=0, test_size=10_000)
    return [next(iter(torch.utils.data.DataLoader(images, len(images)))) for images in (task.train, task.test)]


def main() -> int:
    """Prints one line per trial, and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=int, default=20, help="number of disturbed runs")
    parser.add_argument("--seed", type=int, default=0, help="random seed of the faults")
    options = parser.parse_args()
    torch.set_num_threads(1)
    train, test = load_images()
    gs.Decentralized(*build_learner()).close()  # imports all that the ranks need
    undisturbed, draws, passed = run_trial(train, test, [])[0], random.Random(options.seed), 0
    if undisturbed is None:
        sys.exit("the undisturbed run has failed")
    print(f"undisturbed: {undisturbed:.2f} %", flush=True)
    for trial in range(1, options.trials + 1):
        faults, started = draw_faults(draws), time.monotonic()
        accuracies = run_trial(train, test, faults)
        deviations = [accuracy - undisturbed for accuracy in accuracies if accuracy is not None]
        worst = max(deviations, key=abs, default=float("nan"))
        passed += len(deviations) == len(accuracies) and abs(worst) <= MAX_DEVIATION
        events = ", ".join(f"{fault.action} rank {fault.rank} at step {fault.step}" for fault in faults)
        outcome = f"{len(deviations)} of {len(accuracies)} finished, {worst:+.2f} points"
        print(f"{trial:2}: {outcome}, {time.monotonic() - started:4.1f} s; {events}", flush=True)
    print(f"{passed} of {options.trials} trials passed")
    return int(passed < options.trials)


if __name__ == "__main__":
    sys.exit(main())
