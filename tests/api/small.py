"""A small problem, trained by gossipsim and by a plain loop."""

import torch
from torch import nn

import gossipsim as gs

X = torch.randn(24, 5, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


def net(*middle):
    return nn.Sequential(nn.Linear(5, 4), *middle, nn.Tanh(), nn.Linear(4, 3))


def train(model=net, data=(X, Y), **arguments):
    """One complete run, by default of one node for three epochs."""
    (run,) = gs.train(model, data, **{"nodes": 1, "epochs": 3, "name": "t"} | arguments).runs
    assert run.status == "complete", run.error
    return run


def cross_entropy(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def assert_equals_loop(run, model, optimizer=None, step=cross_entropy, batches=((X, Y),), scheduler=None):
    """Trains the model itself for three epochs, and compares it with the result of a run."""
    trained = run.model()
    optimizer = optimizer or torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    for _ in range(3):
        for batch in batches:
            model.zero_grad()
            step(model, batch).backward()
            optimizer.step()
        if scheduler is not None:
            scheduler.step()
    torch.testing.assert_close(trained.state_dict(), model.state_dict())


def warnings_of(run):
    return " ".join(run.summary["warnings"])
