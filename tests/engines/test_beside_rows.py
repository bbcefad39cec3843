"""What of a node's model is in no row belongs to the node: frozen parameters and buffers of every kind."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from gossipsim import testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.world import World
from tests import helpers
from tests.engines.small import (
    Frozen,  # noqa: F401  # `_config` finds models by their names
    copy_states,
)

NODES = 5


class Belongings(nn.Module):
    """Frozen weights, a scale that changes though it is frozen, and buffers: a mask, a counter, one that torch does not
    store."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.body = nn.Linear(64, 16).requires_grad_(False)
        self.head = nn.Linear(16, num_classes)
        self.scale = nn.Parameter(torch.ones(()), requires_grad=False)
        self.register_buffer("mask", torch.rand(16) < 0.7)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))
        self.register_buffer("shift", torch.randn(16), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        features = self.body(inputs.flatten(1)).relu() * self.mask + self.shift
        if self.training:
            self.seen += len(inputs)
            self.scale.mul_(0.9)
        return self.head(features * self.scale)


class Remembers(nn.Linear):
    """A buffer that begins as None, and takes the shape of the batch."""

    def __init__(self, num_classes: int) -> None:
        super().__init__(64, num_classes)
        self.register_buffer("last", None)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        last, self.last = self.last, inputs.flatten(1)
        return super().forward(self.last) + (0 if last is None else last.mean())


class Counted(nn.Module):
    """Can be stacked: an integer mask, and a counter that the output depends on."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.linear = nn.Linear(64, num_classes)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.seen = self.seen + 1
        return self.linear(torch.flatten(inputs, 1)) / (1 + self.seen)


class Signed(Counted):
    """The same with a sign that is drawn."""

    def __init__(self, num_classes: int) -> None:
        super().__init__(num_classes)
        self.register_buffer("signs", torch.randint(0, 2, (num_classes,)) * 2 - 1)


def _config(model: str, nodes: int = NODES, **trainer: Any) -> dict[str, Any]:
    return helpers.config(
        helpers.spec("gossipsim.tasks.DigitsSupervisedTask", train_size=200),
        f"{__name__}.{model}",
        helpers.spec("torch.optim.SGD", lr=0.1),
        name="beside",
        nodes=nodes,
        trainer={"steps": 6, "batch_size": 8, "eval_every": 3, "log_every": 2} | trainer,
        partition=helpers.spec("gossipsim.data.Dirichlet", alpha=0.5, min_samples=2),
    )


def _nodes(config: dict[str, Any]) -> Nodes:
    parts = Parts(plan(config).runs[0])
    world = World(parts.count)
    train, _ = parts.tensors(world.device, parts.dtype)
    return Nodes(world, parts.task, parts.recipe(), parts.shards, train)


@pytest.mark.slow
@pytest.mark.parametrize("init", ["same", "independent"])
def test_every_node_has_its_own_buffers(init: str) -> None:
    nodes = _nodes(_config("Belongings", init=init))
    before = [{name: value.clone() for name, value in own.items()} for own in nodes.engine.buffers()]
    assert [set(own) for own in before] == [{"body.weight", "body.bias", "scale", "mask", "seen", "shift"}] * NODES
    different = {name for name in before[0] if not torch.equal(before[0][name], before[1][name])}
    assert different == ({"body.weight", "body.bias", "mask", "shift"} if init == "independent" else set())
    for _ in range(2):
        nodes.descend()
    for node, own, old in zip(nodes, nodes.engine.buffers(), before, strict=True):
        assert float(own["scale"]) == pytest.approx(0.81)
        assert own["seen"] == 2 * len(node.batch[0] if node.batch else nodes.batches.next(node.id))
        assert torch.equal(own["body.weight"], old["body.weight"])


def test_stacked_buffers_equal_those_of_the_loop() -> None:
    """Also where the nodes are not all in one block, whose batches are of one size."""
    engines = {engine: _nodes(_config("Counted", engine=engine, batch_size=50)) for engine in ("loop", "stacked")}
    assert len(engines["stacked"].engine.blocks) > 1
    for nodes in engines.values():
        for _ in range(3):
            nodes.descend()
    loop, stacked = (nodes.engine.buffers() for nodes in engines.values())
    assert [own.keys() for own in stacked] == [own.keys() for own in loop]
    assert [int(own["seen"]) for own in stacked] == [int(own["seen"]) for own in loop] == [3] * NODES
    torch.testing.assert_close(engines["stacked"].X, engines["loop"].X)


@pytest.mark.slow
def test_nodes_with_different_buffers_are_not_stacked() -> None:
    assert _nodes(_config("Signed", engine="stacked")).engine.name == "stacked"
    with pytest.raises(ValueError, match=r"Signed has the buffer signs, which can differ between nodes"):
        _nodes(_config("Signed", engine="stacked", init="independent"))
    with pytest.raises(ValueError, match=r"Frozen has frozen parameters, which can differ between nodes"):
        _nodes(_config("Frozen", engine="stacked"))


@pytest.mark.slow
@pytest.mark.parametrize("init", ["same", "independent"])
def test_checkpoint_omits_unchanged_frozen_parameters(init: str) -> None:
    nodes = _nodes(_config("Belongings", init=init))
    nodes.descend()
    trees = nodes.node_states()
    assert [set(tree["buffers"]) for tree in trees] == [{"scale", "mask", "seen", "shift"}] * NODES


def test_buffers_created_during_the_run_are_restored() -> None:
    first, second = (_nodes(_config("Remembers")) for _ in range(2))
    first.descend()
    second.load_state_dict(first.state_dict(), first.node_states())
    first.descend()
    second.descend()
    assert torch.equal(first.X, second.X)
    assert torch.equal(first.engine.buffers()[4]["last"], second.engine.buffers()[4]["last"])


@pytest.mark.slow
@pytest.mark.parametrize("init", ["same", "independent"])
def test_runs_with_buffers_resume(init: str) -> None:
    config = _config("Belongings", nodes=3, init=init)
    assert testing.resume(config, hosted=((2, "loop"), (1, "loop"), (1, "loop"))) == 3


@pytest.mark.parametrize("engines", [("loop", "stacked"), ("stacked", "loop")])
def test_engines_resume_from_each_others_buffers(engines: tuple[str, str]) -> None:
    first, second = (_nodes(_config("Counted", nodes=3, engine=engine)) for engine in engines)
    first.descend()
    second.load_state_dict(first.state_dict(), copy_states(first))
    first.descend()
    second.descend()
    torch.testing.assert_close([second.X, second.engine.buffers()], [first.X, first.engine.buffers()])


@pytest.mark.parametrize(("model", "init", "told"), [("Frozen", "same", 0), ("Frozen", "independent", 1)])
def test_averaging_over_different_frozen_layers_warns(model: str, init: str, told: int) -> None:
    warnings = Parts(plan(_config(model, init=init)).runs[0]).warnings()
    assert len([text for text in warnings if "every node draws its own 1.weight, which is not trained" in text]) == told
