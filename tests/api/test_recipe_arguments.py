"""The seed of the script, and the arguments of a usual recipe."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import gossipsim as gs

pytestmark = pytest.mark.usefixtures("in_tmp_path")

INPUTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS[:, :3].argmax(1)
train = partial(gs.train, partial(nn.Linear, 4, 3), (INPUTS, TARGETS), nodes=2, steps=2, batch_size=4, engine="loop")


@pytest.mark.parametrize(("script_seed", "seed"), [(7, 7), (2**32 - 1, 2**32 - 1), (2**32, 0)])
def test_call_without_seeds_takes_the_seed_of_the_script(script_seed, seed):
    torch.manual_seed(script_seed)
    (run,) = train().runs
    assert run.seed == seed
    assert torch.initial_seed() == script_seed  # so a second call has it, too


def test_given_seeds_override_the_script():
    torch.manual_seed(7)
    assert train(seeds=[0]).runs[0].seed == 0


def test_minimize_takes_the_seed_of_the_script():
    torch.manual_seed(7)
    assert gs.minimize(lambda x: x.square().sum(), torch.ones(2), lr=0.1, steps=1).runs[0].seed == 7


def test_clip_grad_norm_equals_a_plain_loop():
    model = nn.Linear(4, 3)
    options = {"nodes": 1, "batch_size": None, "steps": 3, "optimizer": "SGD", "lr": 0.1}
    trained = gs.train(model, (INPUTS, TARGETS), clip_grad_norm=0.05, **options).model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        functional.cross_entropy(model(INPUTS), TARGETS).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.05)
        optimizer.step()
    torch.testing.assert_close(trained.weight, model.weight)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "path", "values"),
    [
        ("clip_grad_norm", "optimizer.clip_grad_norm", (0.05, None)),
        ("accumulate", "trainer.params.accumulate", (1, 2)),
        ("precision", "trainer.params.precision", ("full", "bf16")),
    ],
)
def test_swept_argument_equals_its_overrides(name, path, values):
    runs = train(**{name: gs.sweep(*values)}).runs
    for run, value in zip(runs, values, strict=True):
        (expected,) = train(overrides={path: value}).runs
        np.testing.assert_array_equal(run.parameters(), expected.parameters())
    assert runs[0].key != runs[1].key
