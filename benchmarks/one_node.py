"""Wall time of one node with a thread per core, beside a plain PyTorch loop. It needs an idle machine.

    python benchmarks/one_node.py

Both sides take the same SGD steps on random images, and evaluate the training loss at the start and after each epoch.
The time of gossipsim includes its checks, checkpoints and files. The table has medians of interleaved runs.
"""

import argparse
import contextlib
import io
import statistics
import tempfile
import time
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import gossipsim as gs

SAMPLES = 2560
BATCH_SIZE = 128
LEARNING_RATE = 0.01


def build_cnn() -> nn.Module:
    layers = []
    for inputs, outputs, stride in [(3, 32, 1), (32, 64, 2), (64, 128, 2)]:
        layers += [nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(128, 10))


def build_mlp() -> nn.Module:
    hidden = [nn.Linear(3072, 2048), nn.ReLU(), nn.Linear(2048, 2048), nn.ReLU()]
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(2048, 10))


def train_plainly(build: Callable[[], nn.Module], images: Tensor, labels: Tensor, epochs: int) -> None:
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE, momentum=0.9)

    @torch.no_grad()
    def evaluate() -> None:
        model.eval()
        for inputs, targets in zip(images.split(256), labels.split(256), strict=True):
            cross_entropy(model(inputs), targets)
        model.train()

    evaluate()
    for _ in range(epochs):
        for batch in torch.randperm(SAMPLES).split(BATCH_SIZE):
            optimizer.zero_grad()
            cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()
        evaluate()


def train_one_node(build: Callable[[], nn.Module], images: Tensor, labels: Tensor, epochs: int) -> None:
    settings = {"epochs": epochs, "batch_size": BATCH_SIZE, "lr": LEARNING_RATE, "threads": torch.get_num_threads()}
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()):
        gs.train(build, (images, labels), nodes=1, on_error="raise", **settings)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=8)
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    torch.manual_seed(0)
    images = torch.randn(SAMPLES, 3, 32, 32)
    labels = torch.randint(10, (SAMPLES,))

    print(f"| model | plain loop, s | `threads={torch.get_num_threads()}`, s | ratio |\n|---|--:|--:|--:|")
    for name, build in {"CNN with BatchNorm": build_cnn, "MLP, 10 million parameters": build_mlp}.items():
        seconds = {train_plainly: [], train_one_node: []}
        for _ in range(options.repeats):
            for train, times in seconds.items():
                start = time.perf_counter()
                train(build, images, labels, options.epochs)
                times.append(time.perf_counter() - start)
        plain, own = map(statistics.median, seconds.values())
        print(f"| {name} | {plain:.1f} | {own:.1f} | {own / plain:.2f} |")


if __name__ == "__main__":
    main()
