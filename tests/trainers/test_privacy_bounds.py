"""Epsilon is a valid bound or the run is refused: sensitivity, class weights, state in the model, and the budget."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import gossipsim as gs
from gossipsim import testing
from gossipsim.engines.privacy import import_accountant
from gossipsim.engines.private_loop import PrivateLoopEngine
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.mixing import Mix
from gossipsim.spec.config import ConfigError, plan
from gossipsim.testing.first_run import parts_of
from gossipsim.testing.rounds import states
from gossipsim.utils.streams import generator
from tests.helpers import config, spec

SAMPLES, NODES, LR, CLIP = 12, 3, 0.1, 0.5
INPUTS = torch.from_numpy(np.random.default_rng(0).normal(size=(SAMPLES, 4)))
LABELS = torch.arange(SAMPLES) % 3
WEIGHTS = torch.tensor([1.0, 10.0, 0.0], dtype=torch.float64)
PRIVACY = {"noise_multiplier": 2.0, "max_grad_norm": CLIP, "seeded": True}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def linear() -> nn.Module:
    return nn.Linear(4, 3, bias=False)


def split_in_order(labels: Tensor, nodes: int, generator: torch.Generator) -> list[Tensor]:
    return list(torch.arange(len(labels)).chunk(nodes))


def configure(
    model: Any = linear, data: Any = (INPUTS, LABELS), strategy: str = "DSGD", trainer: Any = (), **task: Any
) -> dict[str, Any]:
    settings = {"steps": 1, "batch_size": None, "dtype": "float64", "privacy": PRIVACY, "eval_every": None}
    dataset, optimizer = spec("gossipsim.tasks.DatasetTask", train=data, **task), spec("torch.optim.SGD", lr=LR)
    document = config(dataset, model, optimizer, trainer=settings | dict(trainer), nodes=NODES)
    return document | {"strategy": f"gossipsim.strategies.{strategy}", "partition": split_in_order}


class Centered(nn.Linear):
    """Mixes the samples of a batch, and has a cache and a constant buffer."""

    def __init__(self) -> None:
        super().__init__(4, 3)
        self.register_buffer("scale", torch.tensor(2.0))
        self.width = 0

    def forward(self, x: Tensor) -> Tensor:
        self.width = x.shape[1]
        return super().forward(self.scale * x + x.mean(0))


def step_across_samples(model: nn.Module, batch: Any) -> Tensor:
    logits = model(batch[0])
    return functional.cross_entropy(logits, batch[1]) + (logits @ logits.T).mean()


def collate_with_mixup(samples: list[Any]) -> Any:
    inputs, labels = torch.utils.data.default_collate(samples)
    return inputs + inputs.roll(1, 0), labels


def add_batch_mean(batch: Tensor, generator: torch.Generator) -> Tensor:
    return batch + batch.mean(0)


def take_root(output: Tensor, target: Tensor) -> Tensor:
    """Its gradient is not finite for the input 0."""
    return output.abs().sqrt().mean()


def observe_round(document: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> tuple[Tensor, list[Any]]:
    """The rows that the nodes send in the first round followed by those they keep, and their other state."""
    sent: list[Tensor] = []
    with monkeypatch.context() as patch:
        for name, position in (("_send", 2), ("to_server", 0)):
            method = getattr(Mix, name)

            def spy(self: Mix, *args: Any, send: Any = method, at: int = position, **kwargs: Any) -> Any:
                sent.append(args[at].clone())
                return send(self, *args, **kwargs)

            patch.setattr(Mix, name, spy)
        ((nodes, _),) = states(parts_of(document), 1)
    state = [([b.tolist() for b in node.model.buffers()], getattr(node.model, "width", 0)) for node in nodes]
    return torch.stack([*sent, nodes.X]), state


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"strategy": "FedAvg"},
        {"model": Centered},
        {"loss": nn.CrossEntropyLoss(weight=WEIGHTS)},
        {"loss": take_root},
        {"training_step": step_across_samples},
        {"collate": collate_with_mixup},
        {"trainer": {"augment": add_batch_mean}},
    ],
    ids=["plain", "server", "model", "weights", "not finite", "training_step", "collate", "augment"],
)
def test_one_sample_moves_messages_and_models_by_at_most_the_clipped_gradient(
    settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replacing a sample removes one clipped gradient and adds another. Both runs draw the same noise."""
    inputs, labels = INPUTS.clone(), LABELS.clone()
    inputs[0], labels[0] = 0 if settings.get("loss") is take_root else -1e3 * inputs[0], 1
    (rows, state), (other_rows, other_state) = (
        observe_round(configure(data=data, **settings), monkeypatch) for data in ((INPUTS, LABELS), (inputs, labels))
    )
    moved, bound = (rows - other_rows).norm(dim=2), 2 * LR * CLIP / (SAMPLES / NODES)
    assert len(rows) == 2
    assert bound / 20 < moved[0, 0] <= bound
    assert not moved[0, 1:].any()
    assert (moved[1] <= bound).all()
    assert state == other_state


def weigh_by_function(output: Tensor, target: Tensor) -> Tensor:
    return functional.nll_loss(output.log_softmax(1), target, WEIGHTS)


@pytest.mark.slow
@pytest.mark.parametrize("disabled", ["_has_matched", "_clip_sequentially"])
@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(weight=WEIGHTS), weigh_by_function], ids=["module", "function"])
def test_class_weights_and_ignored_labels_match_opacus(loss: Any, disabled: str, monkeypatch: Any) -> None:
    import_accountant()
    from opacus import GradSampleModule

    monkeypatch.setattr(PrivateLoopEngine, disabled, lambda *_: [])
    labels, clip = LABELS.index_fill(0, torch.tensor([3, 7]), -100), 5.0
    privacy = {"noise_multiplier": 0.1, "max_grad_norm": clip}
    parts = parts_of(configure(data=(INPUTS, labels), trainer={"privacy": privacy}, loss=loss))
    model = parts.recipe().initial_model(0)
    inputs = INPUTS.clone().requires_grad_()  # otherwise torch warns about the hooks of Opacus
    outputs = GradSampleModule(model, loss_reduction="sum")(inputs)
    functional.cross_entropy(outputs, labels, WEIGHTS, reduction="sum").backward()
    G = model.weight.grad_sample.flatten(1).numpy()
    norms = np.linalg.norm(G, axis=1, keepdims=True)
    total = (G * clip / np.maximum(norms, clip)).sum(0)
    for stream in (generator(0, node, "privacy") for node in range(NODES)):
        torch.rand(SAMPLES // NODES, generator=stream, dtype=torch.float64)
        total += 0.1 * clip * torch.randn(len(total), generator=stream, dtype=torch.float64).numpy()
    expected = model.weight.detach().flatten().numpy() - LR * total / SAMPLES
    np.testing.assert_allclose(testing.rounds.trajectory(parts, 1)[-1].mean(0), expected, atol=1e-14)
    assert 0 < norms[0] < clip < norms.max()


class Remembering(nn.Linear):
    """Writes its input into one kind of state."""

    def __init__(self, place: str, threshold: float = -1.0) -> None:
        super().__init__(4, 3)
        self.register_buffer("buffer", torch.zeros(()))
        self.frozen = nn.Parameter(torch.zeros(()), requires_grad=False)
        self.place, self.threshold, self.number, self.memory = place, threshold, 0.0, []

    def forward(self, x: Tensor) -> Tensor:
        if self.training and x.abs().max() > self.threshold:
            if self.place == "number":
                self.number = float(x.mean())
            elif self.place == "memory":
                self.memory = [*self.memory[-1:], x.mean()]
                x = x + self.memory[0]
            elif self.place == "new":
                self.register_buffer("new", x.mean())
            else:
                getattr(self, self.place).data.add_(x.mean())
        return super().forward(x)


def embedding() -> nn.Module:
    return nn.Sequential(nn.Embedding(3, 3, max_norm=100.0), nn.Flatten())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("document", "message"),
    [
        *(
            (configure(spec(f"{__name__}.Remembering", place=place)), f"forward pass changes {place}")
            for place in ("buffer", "bias", "frozen", "number", "new")
        ),
        (configure(spec(f"{__name__}.Remembering", place="memory")), "depends on earlier samples"),
        (configure(embedding, (LABELS[:, None], LABELS)), r"0.weight \(max_norm\)"),
        (configure(trainer={"patience": 2, "eval_every": 1}), "a metric of the training data"),
        (configure(trainer={"until": {"epsilon": 0.1}}), "the first step spends epsilon"),
        (configure(trainer={"until": {"epsilon": 5}, "privacy": None}), "epsilon needs trainer.params.privacy"),
    ],
)
def test_invalid_epsilon_is_refused_before_training(document: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        preflight(plan(document))


def test_state_that_changes_only_for_a_rare_sample_ends_the_run() -> None:
    model = spec(f"{__name__}.Remembering", place="buffer", threshold=50.0)
    document = configure(model, (INPUTS.index_fill(0, torch.tensor(SAMPLES - 1), 100.0), LABELS))
    preflight(plan(document))
    with pytest.raises(ValueError, match="forward pass changes buffer"):
        testing.rounds.trajectory(parts_of(document), 1)


@pytest.mark.parametrize(
    ("task", "warns"),
    [
        ({"training_step": step_across_samples}, True),
        ({"loss": nn.CrossEntropyLoss(weight=WEIGHTS), "data": (INPUTS, LABELS.where(LABELS < 2, -100))}, False),
    ],
)
def test_loss_that_is_not_a_mean_over_samples_warns(task: dict[str, Any], warns: bool) -> None:
    assert any("each sample alone" in str(issue) for issue in preflight(plan(configure(**task))).warnings) == warns


@cache
def compute_opacus_epsilon(gradients: int) -> float:
    import_accountant()
    from opacus.accountants import RDPAccountant

    accountant = RDPAccountant()
    accountant.history = [(PRIVACY["noise_multiplier"], 0.5, gradients)]
    return accountant.get_epsilon(1e-5)


class TwoGradients:
    """Asks for two gradients per step, and for `late` ones from the third step on."""

    def __init__(self, late: int = 2) -> None:
        self.late = late

    def init(self, nodes: Any, mix: Any) -> None:
        pass

    def round(self, nodes: Any, mix: Any) -> None:
        nodes.apply(sum(nodes.grad() for _ in range(2 if mix.round < 2 else self.late)))


BUDGET = {"steps": 50, "batch_size": 2, "until": {"epsilon": 4.7}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "steps", "gradients"),
    [("gossipsim.strategies.LocalSGD", 11, 11), (spec(f"{__name__}.TwoGradients", late=20), 3, 11)],
)
def test_budget_is_used_but_never_exceeded(strategy: Any, steps: int, gradients: int) -> None:
    assert compute_opacus_epsilon(11) < 4.7 < compute_opacus_epsilon(12)
    (run,) = gs.run(configure(trainer=BUDGET) | {"strategy": strategy}).runs
    assert (run.status, run.last["step"]) == ("complete", steps)
    assert compute_opacus_epsilon(gradients) <= run.last["epsilon"] <= min(4.7, compute_opacus_epsilon(gradients + 1))


@pytest.mark.slow
def test_budget_obeys_the_layout_and_resume_laws() -> None:
    document = configure(trainer=BUDGET | {"steps": 16, "eval_every": 2})
    testing.layout(document, (1, 3))
    assert testing.resume(document) > 0
