"""Accuracy and time of the methods of `orthogonalize`, in float32 on one core. Prints a table in Markdown."""

import itertools
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from gossipsim.cli.bench.measuring import Interleaved, time_calls
from gossipsim.optim.orthogonalize import orthogonalize

METHODS = {
    "`svd`": partial(orthogonalize, method="svd"),
    "`exact_fast`": partial(orthogonalize, method="exact_fast"),
    "`newton_schulz`": partial(orthogonalize, method="newton_schulz"),
    "`polar_express`": partial(orthogonalize, method="polar_express"),
    "`polar_express`, 8 steps": partial(orthogonalize, method="polar_express", steps=8),
}
SHAPES = [(20, 20), (64, 784), (512, 512), (800, 128), (40, 600)]
TIMED_SHAPES = [(64, 784), (512, 512), (3072, 768)]
REPEATS = 3


def list_spectra(size: int) -> list[Tensor]:
    ranks = torch.arange(1.0, size + 1)
    powers = [ranks**exponent for exponent in (-0.5, -1, -2)]
    graded = [torch.logspace(0, -digits, size) for digits in (2, 4, 6)]
    return [*powers, *graded, (ranks <= 5).float(), torch.where(ranks == 1, 1.0, 1e-3)]


def draw_matrices() -> Iterator[Tensor]:
    """For each shape, a Gaussian matrix, and its singular vectors with other spectra."""
    for shape in SHAPES:
        gaussian = torch.randn(shape)
        U, _, Vh = torch.linalg.svd(gaussian, full_matrices=False)
        yield gaussian
        yield from ((U * spectrum) @ Vh for spectrum in list_spectra(min(shape)))


def measure_accuracy(method: Callable[[Tensor], Tensor], matrices: list[Tensor]) -> list[str]:
    """The largest spectral norm of a result, and the range of <G, D> over the nuclear norm of G."""
    norms = []
    values = []
    for G in matrices:
        D = method(G).double()
        norms.append(float(torch.linalg.matrix_norm(D, 2)))
        values.append(float((G * D).sum() / torch.linalg.matrix_norm(G.double(), "nuc")))
    return [f"{max(norms):.5f}", f"{min(values):.5f} to {max(values):.5f}"]


def time_methods(G: Tensor) -> Interleaved:
    actions = METHODS | {"torch": partial(torch.linalg.svd, full_matrices=False)}
    return Interleaved({name: partial(time_calls, partial(action, G), 1) for name, action in actions.items()}, REPEATS)


def main() -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    matrices = list(draw_matrices())
    timings = [time_methods(torch.randn(shape)) for shape in TIMED_SHAPES]
    rows = [["method", "largest norm", "value", *itertools.starmap("time, {} x {}".format, TIMED_SHAPES)]]
    rows.append(["---"] + ["--:"] * (len(rows[0]) - 1))
    for name, method in METHODS.items():
        times = [f"{timing.ratio(name, 'torch'):.2f}" for timing in timings]
        rows.append([name, *measure_accuracy(method, matrices), *times])
    for row in rows:
        print(f"| {' | '.join(row)} |")


if __name__ == "__main__":
    main()
