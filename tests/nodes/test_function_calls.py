"""`nodes.forward` and `nodes.grad(loss=...)` against plain PyTorch."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector

import gossipsim as gs

pytestmark = pytest.mark.usefixtures("in_tmp_path")

INPUTS = torch.randn(3, 12, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
SHARDS = [(inputs, inputs[:, :3].argmax(1)) for inputs in INPUTS]
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9)


def build_model(dropout=0.0):
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(dropout), nn.Linear(5, 3)).double()


def train(strategy, model=build_model, **options):
    options = {"steps": 3, "batch_size": 4, "optimizer": SGD, "on_error": "raise", "eval_every": None} | options
    return gs.train(model, gs.per_node(SHARDS), strategy=strategy, **options).runs[0]


def predict(model, batch):
    return model(batch[0])


def classify(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def distill(model, batch, teacher):
    logits = model(batch[0])
    return functional.cross_entropy(logits, batch[1]) + functional.mse_loss(logits, teacher)


class Round:
    """A strategy from a function of the nodes, which is followed by gossip."""

    def __init__(self, step):
        self.step = step

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        self.step(nodes, mix)
        mix.update(nodes.X)


def learn_from_neighbor(nodes, mix):
    weights = mix.gather(nodes.X).rows[:, 0]
    buffers = mix.gather(nodes.read_buffers()).rows[:, 0]
    teachers = nodes.forward(predict, at=weights, buffers=buffers, train=False)
    nodes.apply(nodes.grad(loss=distill, args=(teachers,)))


def send_outputs(nodes, mix):
    outputs = torch.stack(nodes.forward(predict)).flatten(1)
    nodes.apply(nodes.grad(loss=distill, args=(mix.gather(outputs).rows[:, 0].unflatten(1, (-1, 3)),)))


def test_distillation_equals_a_plain_loop():
    start = build_model()
    run = train(Round(learn_from_neighbor), start, batch_size=None, topology="complete", average_buffers=False)

    models = [copy.deepcopy(start) for _ in SHARDS]
    optimizers = [SGD(model.parameters()) for model in models]
    for _ in range(3):
        neighbors = [copy.deepcopy(models[j]).eval() for j in (1, 0, 0)]
        for model, optimizer, neighbor, shard in zip(models, optimizers, neighbors, SHARDS, strict=True):
            optimizer.zero_grad()
            distill(model, shard, neighbor(shard[0]).detach()).backward()
            optimizer.step()
        for same in zip(*(model.parameters() for model in models), strict=True):
            mean = torch.stack(same).mean(0).detach()
            for p in same:
                p.data.copy_(mean)

    for node, model in enumerate(models):
        torch.testing.assert_close(run.model(node=node).state_dict(), model.state_dict(), rtol=1e-10, atol=1e-12)
    assert (run.last["gradient_evals"], run.last["sample_gradients"], run.last["function_evals"]) == (9, 108, 9)


def look_around(nodes, mix):
    """Calls functions before and after the gradient, and requires that they see its batch and its dropout masks."""
    before = nodes.forward(classify)
    nodes.forward(lambda model, batch: batch[0].zero_())
    G = nodes.grad(loss=classify)
    assert torch.equal(torch.stack(before), nodes.loss())
    assert torch.equal(torch.stack(before), torch.stack(nodes.forward(classify)))
    assert torch.equal(G, nodes.grad(loss=classify))
    nodes.apply(G)


def test_task_loss_as_a_function_has_the_bits_of_a_plain_step():
    options = {"model": partial(build_model, 0.3), "engine": "loop", "augment": lambda x, stream: x + torch.rand(4)}
    own = train(Round(look_around), **options)
    plain = train(Round(lambda nodes, mix: nodes.descend()), **options)
    torch.testing.assert_close(own.model(node=1).state_dict(), plain.model(node=1).state_dict(), rtol=0, atol=0)


def add_noise(nodes, mix):
    nodes.descend()
    noise = nodes.forward(lambda model, batch: torch.rand(()))  # of the next step's sample, so it outlasts the round
    nodes.X += torch.stack(noise)[:, None]
    nodes.record("noise", noise)


def test_draws_of_a_function_are_new_in_each_step():
    run = train(Round(add_noise), engine="loop", eval_every=1)
    assert len({record["noise"] for record in run.history if "noise" in record}) == 3


def step_first_node(nodes, mix):
    with nodes.only(np.arange(3) == 0):
        outputs = nodes.forward(predict)
        G = nodes.grad(loss=distill, args=(outputs,))
        assert [output is None for output in outputs] == [node > 0 for node in nodes.ids]
        assert G.any(1).tolist() == [node == 0 for node in nodes.ids]
        nodes.apply(G)


def test_idle_nodes_compute_nothing():
    run = train(Round(step_first_node), engine="loop")
    assert (run.last["gradient_evals"], run.last["function_evals"]) == (3, 3)


@pytest.mark.slow
@pytest.mark.parametrize("step", [learn_from_neighbor, add_noise])
def test_processes_and_a_resume_keep_the_bits(step):
    options = {"model": partial(build_model, 0.3 * (step is not add_noise)), "name": "longer"}
    train(Round(step), steps=2, **options)
    resumed = train(Round(step), steps=4, resume=True, **options)
    np.testing.assert_array_equal(
        resumed.parameters(), train(Round(step), steps=4, processes=3, **options).parameters()
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"engine": "stacked"}, {"engine": "fast"}, {"training_step": classify}],
    ids=["stacked", "fast", "training_step"],
)
def test_engines_and_steps_agree_with_the_loop(options):
    def build():
        return nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 3)).double()

    expected = train(Round(send_outputs), build, engine="loop").parameters()
    np.testing.assert_allclose(train(Round(send_outputs), build, **options).parameters(), expected, rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("width", [5, 20_000], ids=["values", "shapes"])
def test_budget_counts_the_bytes_and_the_time_of_outputs(width):
    def build():
        return nn.Sequential(nn.Linear(4, width), nn.Linear(width, 3))

    links = gs.network.Links(compute=1.0)
    per_round = 6 * (4 * parameters_to_vector(build().parameters()).numel() + 2 * 4 * 3)  # outputs in bfloat16
    options = {"steps": None, "links": links, "precision": "bf16", "optimizer": partial(torch.optim.SGD, lr=1e-4)}
    run = train(Round(send_outputs), build, budget={"bytes_sent": 4 * per_round - 1}, **options)
    assert (run.last["step"], run.last["bytes_sent"], run.last["sim_time"]) == (3, 3 * per_round, 6)


@pytest.mark.parametrize(
    ("step", "options", "message"),
    [
        (send_outputs, {"accumulate": 2}, "nodes.forward .* accumulate"),
        (send_outputs, {"privacy": {"noise_multiplier": 1.0}}, "epsilon would be invalid, because nodes.forward"),
        (lambda nodes, mix: nodes.grad(loss=distill, args=([1.0],)), {}, r"args\[0\] has 1 entries"),
        (lambda nodes, mix: nodes.grad(loss=predict), {}, "one number"),
    ],
)
def test_refusals_name_their_cause(step, options, message):
    with pytest.raises((ValueError, gs.ConfigError), match=message):
        train(Round(step), partial(nn.Linear, 4, 3), engine="loop", **options)


def test_own_loop_refuses_a_function_by_name():
    model = nn.Linear(4, 3).double()
    with pytest.raises((ValueError, gs.ConfigError), match=r"nodes\.forward needs the batch.*gs\.train"):
        step_own_loop(model, Round(send_outputs))


def step_own_loop(model, strategy):
    optimizer = SGD(model.parameters())
    with gs.Decentralized(model, optimizer, strategy):
        classify(model, SHARDS[0]).backward()
        optimizer.step()


def test_label_smoothing_beside_an_own_loss_warns():
    with pytest.warns(UserWarning, match="label_smoothing has no effect.*loss of its own"):
        train(Round(send_outputs), engine="loop", label_smoothing=0.1)
