"""Arguments in the forms that users try first work, or get a message that says what to write."""

from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import gossipsim as gs
from tests.api import small

_train = partial(
    gs.train, gs.models.MLP, gs.tasks.DigitsSupervisedTask, nodes=2, steps=1, engine="loop", eval_every=None
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "params"), [("Scion", {"recipe": "mlp", "output_radius": 3.0}), ("Muon", {"head": True})]
)
def test_partial_with_keywords_of_for_model_equals_the_spec(name, params):
    forms = [partial(getattr(gs.optim, name), **params), {"class": name, "params": params}, name]
    runs = [_train(optimizer=form, name=f"form{number}").runs[0] for number, form in enumerate(forms)]
    by_partial, by_spec, default = (run.summary["params_sha256"] for run in runs)
    assert by_partial == by_spec != default


@pytest.mark.parametrize(
    ("arguments", "suggestion"),
    [
        ({"optimizer": partial(gs.optim.Scion, radus=2.0)}, "radius"),
        ({"optimizer": partial(torch.optim.SGD, momentun=0.5)}, "momentum"),
        ({"schedule": partial(torch.optim.lr_scheduler.StepLR, stepsize=2)}, "step_size"),
    ],
)
def test_misspelled_keyword_of_a_partial_gets_a_suggestion(arguments, suggestion):
    with pytest.raises(gs.ConfigError, match=f"did you mean '{suggestion}'"):
        _train(**arguments)


def _adamw(params, decay=1 / 7):
    return torch.optim.AdamW(params, lr=1 / 3000, betas=(1 / 3, 2 / 3), eps=1 / 3e8, weight_decay=decay)


@pytest.mark.slow
def test_generated_names_are_shortened_and_stay_distinct():
    optimizers = gs.sweep(lambda params: _adamw(params, 1 / 7), lambda params: _adamw(params, 1 / 9))
    first, second = (run.labels["optimizer"] for run in _train(optimizer=optimizers).runs)
    assert first == f"AdamW(lr={1 / 3000}, betas=({1 / 3}, {2 / 3}),...)"
    assert second == f"{first} #2"


@pytest.mark.slow
def test_rates_per_layer_keep_the_start_of_their_name():
    model = torch.nn.Sequential(*(torch.nn.Linear(5, 5) for _ in range(8)))
    groups = [{"params": layer.parameters(), "lr": 0.9**depth / 3000} for depth, layer in enumerate(model)]
    name = small.train(model, optimizer=torch.optim.AdamW(groups)).labels["optimizer"]
    assert name.startswith(f"AdamW(lr={1 / 3000}/")
    assert len(name) == 100


@pytest.mark.parametrize("steps", [[1, 2], (1, 2), np.array([1, 2])])
def test_list_of_local_steps_is_refused_with_a_remedy(steps):
    with pytest.raises(ValueError, match=r"local_steps: .* write lambda round: values\["):
        gs.strategies.FedAvg(local_steps=steps)
    with pytest.raises(gs.ConfigError, match=r"local_steps: .* write lambda round: values\["):
        _train(strategy={"class": "DiLoCo", "params": {"local_steps": steps}})


@pytest.mark.parametrize("data", [(small.X, small.Y), TensorDataset(small.X, small.Y), "clean.csv"])
def test_dict_of_test_sets_is_refused_with_a_remedy(data):
    with pytest.raises(gs.ConfigError, match=r"^test takes one data set: .*'clean'.*callbacks="):
        small.train(test={"clean": data, "backdoor": data})


@pytest.mark.parametrize(
    ("topology", "remedy"),
    [
        (np.ones((3, 2)), r"is square.*from_edgelist"),
        (-torch.ones(2, 2), "matrix != 0"),
        ([(0, 1), (1, 2)], r"Graph\(edges\)"),
        ([], "one or more static graphs"),
    ],
)
def test_invalid_topology_is_refused_with_a_remedy(topology, remedy):
    with pytest.raises(gs.ConfigError, match=f"^topology.*{remedy}"):
        _train(topology=topology)
