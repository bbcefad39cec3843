"""Regularized logistic regression on synthetic data: strongly convex, with an optimum known to rounding error.

f = mean_i f_i,  f_i(x) = mean over node i's samples of log(1 + exp(-y <a, x>)) + l2/2 ||x||^2,  y = +-1.
f weights nodes equally, not samples, so the optimum depends on the partition.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.spec.built import notes_state
from gossipsim.spec.ranges import NonNegative, NonNegativeInt, Positive, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.classification import accuracy
from gossipsim.tasks.closed_form import ClosedForm
from gossipsim.tasks.linear_optimum import find_optimum
from gossipsim.tasks.linear_problem import EmpiricalRisk, Objective, detect_readout, weigh_samples
from gossipsim.tasks.task import InMemory, Optimum
from gossipsim.utils.streams import generator


@notes_state
@keeps_arguments
@checked
class LogisticTask(InMemory):
    """Two classes, Gaussian inputs a ~ N(0, I), labels Bernoulli(sigmoid(scale <a, u>)) with a random unit u.

    Works with :class:`gossipsim.models.Vector` (one logit, output (batch,)) and with
    :class:`gossipsim.models.LogisticRegression` (two logits, output (batch, 2)). The partition
    determines how the nodes differ.

    Args:
        samples: Size of the training set.
        dim: Length of an input.
        l2: Weight of the regularizer l2/2 ||parameters||^2, which makes the loss strongly convex.
        scale: Norm of the true parameter; larger values give less noisy labels.
        seed: Seed of the data set. It is independent of the run's seed.
        val_size: Size of the validation set.
        test_size: Size of the test set.

    Raises:
        ValueError: A value is out of range.
    """

    def __init__(
        self,
        samples: PositiveInt = 1000,
        dim: PositiveInt = 10,
        l2: Positive = 1e-2,
        *,
        scale: NonNegative = 3.0,
        seed: int = 0,
        val_size: NonNegativeInt = 200,
        test_size: NonNegativeInt = 500,
    ) -> None:
        sizes = {"train": samples, "val": val_size, "test": test_size}
        self.l2 = l2
        direction = torch.randn(dim, dtype=torch.float64, generator=generator(seed, None, "logistic direction"))
        direction *= scale / direction.norm()
        train, val, test = (_draw_samples(size, direction, seed, role) for role, size in sizes.items())
        super().__init__(train, val, test, num_classes=2)

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        """Mean loss without the regularizer: binary for outputs (batch,), cross-entropy for (batch, 2)."""
        if output.dim() == 1:
            return functional.binary_cross_entropy_with_logits(output, target.to(output.dtype))
        return functional.cross_entropy(output, target)

    def closed_form(self, outputs: int) -> ClosedForm:
        """The loss with the regularizer; see :mod:`gossipsim.tasks.closed_form`."""
        return ClosedForm("logistic" if outputs == 1 else "softmax", l2=self.l2)

    def regularizer(self, model: nn.Module) -> Tensor:
        """l2/2 times the squared norm of all parameters."""
        return self.l2 / 2 * torch.stack([p.square().sum() for p in model.parameters()]).sum()

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        """The fraction of a batch that is classified correctly."""
        if output.dim() == 1:
            return {"accuracy": float(((output > 0) == (target > 0)).double().mean())}
        return {"accuracy": accuracy(output, target)}

    def name_metrics(self) -> tuple[str, ...] | None:
        """See :mod:`gossipsim.tasks.stacked_metrics`."""
        return ("accuracy",)

    def optimum(self, model: nn.Module, shards: Sequence[Tensor]) -> Optimum | None:
        """The minimizer of f, with the regularizer, for `model` and the nodes' `shards`.

        None unless the model is linear, since f is then not convex.
        """
        inputs, targets = self.train.tensors
        weights = weigh_samples(shards, len(inputs))
        if (readout := detect_readout(model, inputs.shape[1:])) is not None:
            objective = Objective("logistic" if readout.outputs == 1 else "softmax")
            return find_optimum(EmpiricalRisk(objective, inputs, targets, weights, self.l2, *readout))
        if (features := _find_features(model, inputs)) is not None:
            return find_optimum(EmpiricalRisk(Objective("logistic"), features, targets, weights, self.l2))
        return None


def _find_features(model: nn.Module, inputs: Tensor) -> Tensor | None:
    """The matrix (samples, d) that maps the parameters to the log-odds; None if that map is not linear."""
    model = copy.deepcopy(model).eval().requires_grad_(False)

    def compute_log_odds(x: Tensor) -> Tensor:
        nn.utils.vector_to_parameters(x, model.parameters())
        output: Tensor = model(inputs)
        return output if output.dim() == 1 else output[:, 1] - output[:, 0]

    d = sum(p.numel() for p in model.parameters())
    x, y = torch.randn(2, d, dtype=torch.float64, generator=generator(0, None, "linear model"))
    if not torch.allclose(compute_log_odds(x + y), compute_log_odds(x) + compute_log_odds(y), rtol=1e-9, atol=1e-9):
        return None
    return torch.stack([compute_log_odds((torch.arange(d) == j).double()) for j in range(d)], dim=1)


def _draw_samples(size: int, direction: Tensor, seed: int, part: str) -> tuple[Tensor, Tensor]:
    stream = generator(seed, None, f"logistic {part}")
    inputs = torch.randn(size, len(direction), dtype=torch.float64, generator=stream)
    uniform = torch.rand(size, dtype=torch.float64, generator=stream)
    return inputs, (uniform < torch.sigmoid(inputs @ direction)).long()
