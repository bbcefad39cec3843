"""DataLoaders over fixed samples run in the compiled engines, with the batches of the loop."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler, random_split

import gossipsim as gs
from tests.api.small import X, Y, net, train

DATA = TensorDataset(X.double().repeat(2, 1), Y.repeat(2))
SITES = random_split(DATA, [23, 16, 9], torch.Generator().manual_seed(0))
LOADERS = {
    "shuffled": DataLoader(DATA, 5, shuffle=True),
    "weighted": DataLoader(DATA, 4, sampler=WeightedRandomSampler(torch.arange(48.0), 60)),
    "per node": gs.per_node([DataLoader(site, size, True) for site, size in zip(SITES, (7, 3, 4), strict=True)]),
}
MODELS = {"fast": lambda: net(nn.Dropout(0.2)).double(), "closed": lambda: nn.Linear(5, 3).double()}


def add_noise(inputs, generator):
    return inputs + 0.1 * torch.randn(inputs.shape, generator=generator)


@pytest.mark.slow(only=["fast-per node-settings1", "closed-weighted-settings3"])
@pytest.mark.parametrize(
    ("engine", "loader", "settings"),
    [
        ("fast", "weighted", {}),
        ("fast", "per node", {"strategy": "GradientTracking", "optimizer": torch.optim.Adam, "lr": 0.01}),
        ("fast", "shuffled", {"augment": add_noise}),
        ("closed", "weighted", {"strategy": "GradientTracking"}),
    ],
)
def test_compiled_engines_follow_the_sampler(loader, engine, settings):
    def run(**arguments):
        return train(MODELS[engine], LOADERS[loader], nodes=3, **settings | arguments)

    compiled = run()
    loop = run(engine="loop")
    assert compiled.timing[0]["engine"].startswith(engine)
    np.testing.assert_allclose(compiled.parameters(), loop.parameters(), atol=1e-10)
    assert compiled.last["sample_gradients"] == loop.last["sample_gradients"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "loader", "law"),
    [("fast", "shuffled", "resume"), ("closed", "shuffled", "layout"), ("closed", "weighted", "resume")],
)
def test_laws_hold_for_loaders(law, loader, engine):
    task = {"class": "gossipsim.tasks.DatasetTask", "params": {"train": LOADERS[loader]}}
    optimizer = {"class": "torch.optim.SGD", "params": {"lr": 0.1}}
    params = {"steps": 12, "batch_size": 4, "dtype": "float64", "engine": engine}
    config = {
        "name": "t",
        "tasks": [{"task": task, "models": [MODELS[engine]], "optimizers": [optimizer]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": params},
        "network": {"nodes": 3},
        "strategy": "gossipsim.strategies.GradientTracking",
    }
    getattr(gs.testing, law)(config, **{"processes": (1, 2)} if law == "layout" else {})
