"""Stacked nodes get the gradients, losses and buffers of the loop, up to rounding."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from gossipsim.engines.layout import aligned, allocate_padded, is_aligned
from gossipsim.engines.refusals import Unstackable
from gossipsim.engines.stacked.tensor import Stacked, unwrap_stacked
from gossipsim.models import CNN, ResNet20
from tests.engines.custom_code import Apply, ClippedWeights, add_noise, change_alias, change_view
from tests.engines.small import build_nodes, copy_states, mlp

IMAGE = (1, 8, 8)


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.attention = nn.MultiheadAttention(2, 1, batch_first=True)

    def forward(self, x):
        tokens = x.view(len(x), 4, 2)
        return self.attention(tokens, tokens, tokens)[0].flatten(1)


LAYERS = {
    "activations": lambda: nn.Sequential(nn.GELU(), nn.ELU(inplace=True), nn.Softmax(1)),
    "LayerNorm": partial(nn.LayerNorm, 8, eps=0.5),
    "BatchNorm": partial(nn.BatchNorm1d, 8),
    "dropout": nn.Dropout,
    "Conv1d": lambda: nn.Sequential(nn.Unflatten(1, (2, 4)), nn.Conv1d(2, 2, 3, padding=1), nn.Flatten()),
    "attention": Attention,
    "cat and matmul": partial(Apply, lambda x: torch.cat([x[:, 4:], x[:, :4]], 1) @ x.T @ x / 50),
    "type of a constant": partial(Apply, lambda x: x * torch.arange(8).to(x)),
    "write to a parameter": partial(ClippedWeights, 8, 8),
    "write to an alias": partial(Apply, change_alias),
    "write to a view": partial(Apply, change_view),
}


def assert_equal_steps(**options):
    stacked, loop = (build_nodes(engine, **options) for engine in ("stacked", "loop"))
    assert len(stacked.engine.blocks) == 2
    for nodes in (stacked, loop):
        nodes.descend()
        nodes.apply(nodes.grad())
    results = ([nodes.X, nodes.losses(), nodes.engine.buffers()] for nodes in (stacked, loop))
    torch.testing.assert_close(*results, rtol=0, atol=1e-10)


@pytest.mark.filterwarnings("ignore:There is a performance drop")
@pytest.mark.parametrize("name", LAYERS)
def test_stacked_layers_equal_the_loop(name):
    assert_equal_steps(model=lambda: mlp(LAYERS[name]()))


@pytest.mark.parametrize("batch_size", [8, None])
def test_a_model_can_write_to_its_batch(batch_size):
    assert_equal_steps(model=lambda: nn.Sequential(Apply(lambda x: x.mul_(2)), mlp()), batch_size=batch_size)


@pytest.mark.parametrize("model", [CNN, partial(ResNet20, width=2), partial(ResNet20, width=2, groups=None)])
def test_stacked_convolutional_networks_equal_the_loop(model):
    assert_equal_steps(model=partial(model, IMAGE, 3), shape=IMAGE)


@pytest.mark.parametrize(
    "options", [{"weight": torch.tensor([1.0, 2.0, 0.5]).double()}, {"ignore_index": 1}, {"label_smoothing": 0.1}]
)
def test_stacked_losses_equal_the_loop(options):
    assert_equal_steps(loss=lambda: partial(functional.cross_entropy, **options))


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (add_noise, "the model or its loss draws random numbers"),
        (torch.rand_like, "rand_like is not supported"),
        (lambda x: x if x.sum() > 0 else -x, "bool__ is not supported"),
    ],
)
def test_draws_and_branches_on_values_are_refused(function, message):
    nodes = build_nodes("stacked", lambda: mlp(Apply(function)))
    with pytest.raises(Unstackable, match=message):
        nodes.descend()


@pytest.mark.parametrize("engines", [("loop", "stacked"), ("stacked", "loop"), ("stacked", "auto")])
def test_engines_continue_each_others_state_within_a_step(engines):
    def model():
        return mlp(nn.BatchNorm1d(8), nn.Dropout())

    first, second = (
        build_nodes(engine, model, lambda m: torch.optim.Adam(m.parameters(), eps=0.1)) for engine in engines
    )
    first.descend()
    first.grad()
    second.load_state_dict(first.state_dict(), copy_states(first))
    first.descend()
    second.descend()
    results = ([nodes.X, nodes.engine.buffers()] for nodes in (first, second))
    torch.testing.assert_close(*results, rtol=0, atol=1e-10)


def test_stacked_tensor_looks_like_a_tensor_of_one_node():
    X = Stacked(torch.randn(5, 3, 4))
    assert (X.shape, X.dim(), X.size(1), len(X), X.numel(), X.dtype) == ((3, 4), 2, 4, 3, 12, torch.float32)
    assert torch.equal(unwrap_stacked(X.T), X.nodes.transpose(1, 2))


def test_rows_of_any_length_are_aligned():
    for shape in ((3, 5), (4, 16), (2, 7, 3), (1, 1)):
        X = allocate_padded(shape, torch.empty(0))
        assert is_aligned(X)
        assert X.shape == shape
    unaligned = torch.randn(3, 5)
    assert not is_aligned(unaligned)
    assert torch.equal(aligned(unaligned), unaligned)
    assert aligned(X) is X
