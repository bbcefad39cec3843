"""Ordinary jobs with default settings, each beside the vectorized script that its user would otherwise write.

    python -m benchmarks.default_jobs [NAME ...] [--peer PYTHON]

Prints a row of a table per job. The exit code is 1 if the final losses of the two sides disagree. CPU seconds include
those of forked processes. All times exclude imports and compilation, since a small job runs first. GOSSIPSIM_DATA must
hold MNIST and Tiny Shakespeare.
"""

import argparse
import contextlib
import io
import os
import sys
import time
from functools import partial
from statistics import median

# Waiting threads of BLAS would count as CPU time.
os.environ.update(dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1"))

import torch

from benchmarks.jobs import convex, networks, peers
from gossipsim.cli.bench.measuring import quiet_folder, read_own_seconds

JOBS = {  # name: (job, its settings, the settings of its warm-up)
    "tracking": (convex.tracking, {"steps": 1000}, {"steps": 2, "samples": 1000}),
    "step_sizes": (convex.step_sizes, {"steps": 100}, {"steps": 2, "rates": 2, "seeds": 2}),
    "lasso": (convex.lasso, {"steps": 1000}, {"steps": 2}),
    "ratings": (convex.ratings, {"steps": 80}, {"steps": 2, "nodes": 3}),
    "movielens": (convex.movielens, {"steps": 40}, {"steps": 2, "shape": (100, 150), "nodes": 3}),
    "random_graphs": (convex.random_graphs, {"steps": 1000}, {"steps": 20, "p": 0.2}),
    "sparse_table": (convex.sparse_table, {"epochs": 10}, {"epochs": 1, "samples": 640}),
    "mlp_steps": (networks.mlp_steps, {"steps": 300}, {"steps": 2}),
    "nuclear": (networks.nuclear, {"epochs": 2}, {"train": 512}),
    "fedavg": (networks.fedavg, {"rounds": 100}, {"rounds": 2, "nodes": 20, "train": 400}),
    "private": (networks.private, {"epochs": 5}, {"epochs": 1, "train": 1024}),
    "muon": (networks.muon, {"epochs": 3}, {"epochs": 1, "windows": 128}),
}


PEER_JOBS = {
    "copt": (peers.copt, {"steps": 5000}, {"steps": 2}),
    "decent_bench": (peers.decent_bench, {"steps": 500}, {"steps": 2}),
}


def measure(side):
    """The final loss, the CPU seconds and the wall seconds, in an empty folder. A peer measures itself."""
    with quiet_folder() as folder, contextlib.chdir(folder), contextlib.redirect_stderr(io.StringIO()):
        torch.manual_seed(1)
        cpu, wall = read_own_seconds(), time.perf_counter()
        result = side()
        if isinstance(result, tuple):
            return result
        return float(result), read_own_seconds() - cpu, time.perf_counter() - wall


def compare(job, settings, warm_up, repeats):
    """The seconds of both sides and their ratio, in CPU time and then in wall time, as medians of interleaved runs."""
    for own_settings, count in ((settings | warm_up, 1), (settings, repeats)):
        with quiet_folder() as folder, contextlib.chdir(folder):
            ours, other, tolerance = job(**own_settings)
            turns = [(measure(ours), measure(other)) for _ in range(count)]
    (loss, *_), (other_loss, *_) = turns[-1]
    if abs(loss - other_loss) > tolerance * abs(other_loss):
        sys.exit(f"the final losses disagree: {loss} and {other_loss}")
    rows = [
        (cpu, other_cpu, cpu / other_cpu, wall, other_wall, wall / other_wall)
        for (_, cpu, wall), (_, other_cpu, other_wall) in turns
    ]
    return [median(column) for column in zip(*rows, strict=True)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help="Default: all jobs.")
    parser.add_argument("--peer", help="The Python of an environment with copt and decent-bench.")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    jobs = dict(JOBS)
    if options.peer:
        python = os.path.abspath(options.peer)
        jobs |= {name: (partial(job, python), *settings) for name, (job, *settings) in PEER_JOBS.items()}
    print("| job | CPU s | other's | ratio | wall s | other's | ratio |\n|---|--:|--:|--:|--:|--:|--:|")
    for name in options.names or jobs:
        figures = " | ".join(f"{figure:.2f}" for figure in compare(*jobs[name], options.repeats))
        print(f"| `{name}` | {figures} |", flush=True)


if __name__ == "__main__":
    main()
