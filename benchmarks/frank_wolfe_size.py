"""DeFW at the sizes of its paper (Wai et al., IEEE TAC 2017), next to a dense numpy script.

    lasso, own_lasso        10,000 coordinates, 20 samples per node, 500 steps
    ratings, own_ratings    943 x 1682 with 80,000 entries, the shape of MovieLens 100k, 40 steps

The first of each pair is a built-in task, and the second has the same data in `gs.minimize`. All have 50 nodes on a
ring, float64 and one thread. The script evaluates what gossipsim evaluates by default, apart from the optimum and the
feasibility. Each side runs in a process of its own, whose CPU time and peak memory are printed.
"""

import argparse
import contextlib
import io
import json
import os
import resource
import subprocess
import sys

import numpy as np
import torch
from scipy.sparse.linalg import svds

import gossipsim as gs
from gossipsim.cli.bench.measuring import quiet_folder
from gossipsim.optim.constraints import L1, NuclearBall

NODES = 50
PROBLEMS = ["lasso", "own_lasso", "ratings", "own_ratings"]


class Lasso:
    steps = 500
    shape = (10_000,)

    def __init__(self) -> None:
        self.task = gs.tasks.LassoTask(dim=10_000, rows=20, sparsity=50, heterogeneity=0.0, nodes=NODES)
        self.ball = L1(50.0)
        self.model = gs.models.Vector
        self.functions = [
            lambda x, A=A, b=b: (A @ x - b).square().sum() / 2 for A, b in zip(self.task.A, self.task.b, strict=True)
        ]

    def differentiate(self, node, x):
        A = self.task.A[node].numpy()
        residual = A @ x - self.task.b[node].numpy()
        return residual @ residual / 2, residual @ A

    def find_vertex(self, gradient):
        vertex = np.zeros_like(gradient)
        largest = np.abs(gradient).argmax()
        vertex[largest] = -self.ball.radius * np.sign(gradient[largest])
        return vertex

    def test(self, x):
        return None


class Ratings:
    steps = 40

    def __init__(self, shrink: int) -> None:
        rows, columns = self.shape = 943 // shrink, 1682 // shrink
        self.task = gs.tasks.MatrixCompletionTask(rows, columns, rank=5, observed=0.05, by="entries", nodes=NODES)
        self.ball = NuclearBall((5 * rows * columns) ** 0.5)
        self.model = gs.models.Matrix
        strides = torch.tensor([columns, 1])
        positions, values = self.task.train.tensors
        shards = [(positions[shard] @ strides, values[shard]) for shard in self.task.shards]
        self.functions = [
            lambda x, at=at, seen=seen: (x.view(-1)[at] - seen).square().mean() / 2 for at, seen in shards
        ]
        self._shards = [(at.numpy(), seen.numpy()) for at, seen in shards]
        positions, values = self.task.test.tensors
        self._test = (positions @ strides).numpy(), values.numpy()

    def differentiate(self, node, x):
        at, seen = self._shards[node]
        residual = x[at] - seen
        gradient = np.zeros(len(x))
        gradient[at] = residual / len(at)
        return (residual**2).mean() / 2, gradient

    def find_vertex(self, gradient):
        left, _, right = svds(gradient.reshape(self.shape), k=1, tol=1e-4, random_state=0)
        return (-self.ball.radius * left * right).ravel()

    def test(self, x):
        at, held_out = self._test
        return ((x[at] - held_out) ** 2).mean() / 2


def run_script(problem, *, is_own: bool) -> float:
    W = sum(np.roll(np.eye(NODES), shift, 1) for shift in (-1, 0, 1)) / 3
    X, tracked, previous = np.zeros((3, NODES, np.prod(problem.shape)))
    eval_every = problem.steps // 20 if is_own else 1
    for step in range(problem.steps):
        for node in range(NODES):
            _, gradient = problem.differentiate(node, X[node])
            tracked[node] += gradient - previous[node]
            previous[node] = gradient
        tracked = W @ tracked
        for node in range(NODES):
            X[node] += 2 / (step + 2) * (problem.find_vertex(tracked[node]) - X[node])
        X = W @ X
        if (step + 1) % eval_every == 0:
            loss = evaluate(problem, X, tests_nodes=not is_own)
    return loss


def evaluate(problem, X, *, tests_nodes: bool) -> float:
    mean = X.mean(0)
    loss = 0.0
    gradient = np.zeros_like(mean)
    for node in range(NODES):
        own_loss, own_gradient = problem.differentiate(node, mean)
        loss += own_loss / NODES
        gradient += own_gradient / NODES
    print(loss, gradient @ (mean - problem.find_vertex(gradient)))
    if tests_nodes:
        print([problem.test(x) for x in (mean, *X)])
    return loss


def run_gossipsim(problem, *, is_own: bool) -> float:
    options = {"strategy": "DeFW", "topology": "ring", "steps": problem.steps}
    if is_own:
        results = gs.minimize(problem.functions, np.zeros(problem.shape), constraint=problem.ball, **options)
    else:
        model, shape, ball = problem.model, problem.shape, problem.ball
        results = gs.train(
            lambda: model(*shape),
            problem.task,
            nodes=NODES,
            optimizer=lambda parameters: gs.optim.FrankWolfe(parameters, constraint=ball),
            batch_size=None,
            overrides={"trainer.params.dtype": "float64"},
            **options,
        )
    return results.runs[0].last["train_loss"]


def run_side(name: str, side: str, shrink: int) -> None:
    """Prints the CPU seconds, the peak memory in GB, and the last loss of this process and its children."""
    problem = Lasso() if name.endswith("lasso") else Ratings(shrink)
    with quiet_folder() as folder, contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()):
        loss = (run_script if side == "script" else run_gossipsim)(problem, is_own=name.startswith("own_"))
    usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    seconds = sum(usage.ru_utime + usage.ru_stime for usage in usages)
    print(json.dumps([seconds, max(usage.ru_maxrss for usage in usages) / 1e6, loss]))


def compare_sides(name: str, shrink: int) -> str:
    """A row of the table."""
    environment = os.environ | dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
    sides = []
    for side in ("script", "gossipsim"):
        command = [sys.executable, __file__, name, "--shrink", str(shrink), "--side", side]
        sides.append(json.loads(subprocess.check_output(command, env=environment).splitlines()[-1]))
    (script_seconds, script_memory, script_loss), (seconds, memory, loss) = sides
    assert np.isclose(loss, script_loss, rtol=1e-6), (loss, script_loss)
    times = f"{script_seconds:.0f} | {seconds:.0f} | {seconds / script_seconds:.2f}"
    return f"| `{name}` | {times} | {script_memory:.1f} | {memory:.1f} |"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("problems", nargs="*", default=PROBLEMS)
    parser.add_argument("--shrink", type=int, default=1, help="Divisor of both sides of the matrix.")
    parser.add_argument("--side", choices=["script", "gossipsim"], help="Run one side in this process.")
    arguments = parser.parse_args()
    if arguments.side:
        run_side(arguments.problems[0], arguments.side, arguments.shrink)
    else:
        print("| problem | script, s | gossipsim, s | ratio | script, GB | gossipsim, GB |\n|---|--:|--:|--:|--:|--:|")
        for name in arguments.problems:
            print(compare_sides(name, arguments.shrink), flush=True)
