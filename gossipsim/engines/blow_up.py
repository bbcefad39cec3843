"""The rule for exceptions of the user's code: on a model that has blown up, they are divergence and not a failure.

Much code refuses NaN, such as `torch.distributions`, `BCELoss` and scikit-learn. Each caller catches such an
exception before its next collective, and continues with NaN as the result. The ranks therefore stay in step, and the
records end the run as usual. Models are inspected only after an exception.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
from torch import Tensor

from gossipsim.world import PeerLost

SOUND_GROWTH = 1000.0
"""The factor by which weights may exceed those of a model that has improved on its start."""


class BlowUpGuard:
    """Decides whether an exception counts as divergence. None does before :meth:`enable`, as in a user's own loop.

    Attributes:
        max_loss: The largest loss of a model that has not blown up.
        has_run_diverged: Whether the latest evaluation shows divergence, which excuses an exception on any model.
        has_monitoring_failed: Whether an exception of an evaluation or a callback was excused.
        first_error: The type and the first line of the first excused exception, or "".
    """

    def __init__(self) -> None:
        self._max_weight: float | None = None
        self.max_loss = math.inf
        self.has_run_diverged = False
        self.has_monitoring_failed = False
        self.first_error = ""

    def enable(self, initial_parameters: Iterable[Tensor], dtype: torch.dtype) -> None:
        """Applies the rule to the models that start at these parameters."""
        # Activations overflow long before weights do. At this size, the whole initial model is a rounding error.
        epsilon = torch.finfo(torch.promote_types(dtype, torch.float32)).eps
        self._max_weight = max([1.0, *map(_find_magnitude, initial_parameters)]) / epsilon

    def accept_scale(self, row: Tensor) -> None:
        """Counts the size of a model that has improved on its start as sound. An optimum can be far away."""
        if self._max_weight is not None:
            self._max_weight = max(self._max_weight, SOUND_GROWTH * _find_magnitude(row))

    def excuses(
        self, error: Exception, *weights: Tensor, loss: float | None = None, is_non_finite: bool = False
    ) -> bool:
        """Whether the code has raised on a model that has blown up.

        Args:
            weights: The rows that the code has seen.
            loss: The model's latest loss.
            is_non_finite: Whether another of its values, such as a gradient, is known not to be finite.
        """
        if self._max_weight is None or isinstance(error, PeerLost):
            return False
        has_sound_weights = all(_find_magnitude(values) <= self._max_weight for values in weights)  # NaN is not
        has_sound_loss = loss is None or loss <= self.max_loss
        if has_sound_weights and has_sound_loss and not (is_non_finite or self.has_run_diverged):
            return False
        if not self.first_error:
            self.first_error = f"{type(error).__name__}: {error}".splitlines()[0]
        return True


def _find_magnitude(values: Tensor) -> float:
    """The largest absolute value, without a copy; NaN if any value is."""
    if not values.numel():
        return 0.0
    if values.is_complex():
        return float(torch.linalg.vector_norm(values.detach(), math.inf))
    least, most = values.detach().aminmax()  # on a CPU, 15 times as fast as that norm
    return float(torch.maximum(-least, most))
