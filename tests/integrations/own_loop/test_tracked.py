"""Moving averages that are not modules: in `track`, and as the integrations find them."""

from __future__ import annotations

import copy
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gossipsim as gs
from gossipsim.integrations.averages import FoundAverages
from gossipsim.integrations.node import FrameworkNode
from tests.integrations.own_loop.loops import Average, batches, mlp, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks


class CopyingAverage(Average):
    def state_dict(self):
        return copy.deepcopy(super().state_dict())


FORMS = {
    "object": (Average, lambda average: [average]),
    "copies": (CopyingAverage, lambda average: [average]),
    "list": (Average, lambda average: [average.shadow_params]),
    "dict": (Average, lambda average: [{shadow: shadow for shadow in average.shadow_params}]),
    "tensors": (Average, lambda average: average.shadow_params),
}


class Job:
    def __init__(self, form):
        average_class, select = FORMS[form]
        self.model = mlp()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.gossip = gs.Decentralized(self.model, self.optimizer, gs.strategies.LocalSGD(8))
        self.average = average_class(self.model.parameters(), warms_up=form in ("object", "copies"))
        self.gossip.track(*select(self.average))

    def train(self, data):
        for batch in data:
            take_steps(self.model, self.optimizer, [batch])
            self.average.step(self.model.parameters())

    def read_average(self):
        return nn.utils.parameters_to_vector(self.average.shadow_params)


@pytest.mark.parametrize("form", FORMS)
def test_tracked_average_resumes(form):
    data = list(batches(0))
    whole = Job(form)
    whole.train(data[:3])
    resumed = Job(form)
    resumed.gossip.load_state_dict(whole.gossip.state_dict())
    for job in (whole, resumed):
        job.train(data[3:])
    assert torch.equal(resumed.read_average(), whole.read_average())


@pytest.mark.slow
def test_tracked_average_is_the_mean_of_the_nodes_within_the_mean_model():
    def script(rank):
        for form in FORMS:
            job = Job(form)
            job.train(batches(rank, 3))
            own = job.read_average()
            mean = own / 2
            dist.all_reduce(mean)
            assert not torch.allclose(mean, own)
            with job.gossip.mean_model():
                torch.testing.assert_close(job.read_average(), mean)
            assert torch.equal(job.read_average(), own)
            job.gossip.close(mean=True)
            torch.testing.assert_close(job.read_average(), mean)

    run_on_ranks(2, script)


def test_tensors_that_are_written_within_the_mean_model_keep_their_values():
    job = Job("list")
    best = {"weight": torch.zeros(5, 4)}
    job.gossip.track(best, list(job.model.parameters()))
    with job.gossip.mean_model():
        best["weight"] = job.model[0].weight.detach().clone()
    assert torch.equal(best["weight"], mlp()[0].weight)


@pytest.mark.parametrize(
    ("holder", "message"),
    [
        (SimpleNamespace(shadow=[torch.ones(2)]), "found no tensors in the SimpleNamespace; pass a module, tensors"),
        (SimpleNamespace(state_dict=lambda: {"x": torch.ones(2)}), "has copies, so it needs load_state_dict"),
        (mlp().parameters(), "found no tensors in the generator"),
    ],
)
def test_track_refuses_what_it_cannot_write(holder, message):
    with pytest.raises(TypeError, match=message):
        Job("list").gossip.track(holder)


def test_averages_are_found_by_the_shapes_of_their_tensors():
    model = mlp()
    hidden = Average(model.parameters())
    callback = SimpleNamespace(
        averages=[Average(model.parameters())],
        head={name: p.detach().clone() for name, p in model[2].named_parameters()},
        vector=nn.utils.parameters_to_vector(model.parameters()).detach(),
        helper=SimpleNamespace(copy=mlp()),
        outputs=[torch.zeros(5, 4)],
        batch=(torch.zeros(5, 4), torch.zeros(5, 1)),
        optimizer=torch.optim.SGD(mlp().parameters()),
    )
    found = FoundAverages(model)
    found.owners = {"callback": callback, "hook": lambda: torch.save(hidden, "average.pt")}
    model[0].later = Average(model[0].parameters())
    assert set(found.state_dict()) == {
        "callback.averages.0.shadow_params",
        "callback.head",
        "callback.vector",
        "callback.helper.copy",
        "hook.hidden.shadow_params",
        "model.0.later.shadow_params",
    }


def test_average_that_is_found_within_the_mean_model_gets_a_warning():
    model = mlp()
    node = FrameworkNode({})
    node.start(model, [torch.optim.SGD(model.parameters())], ranks=1, scaler=None, owns_loop=False)
    with node.mean_model("save"), pytest.warns(gs.ExperimentWarning, match="ema.shadow_params looks like a moving"):
        node.search({"ema": Average(model.parameters())})
