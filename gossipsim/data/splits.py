"""The training set and the held-out sets as engines and evaluations read them. The order of batches is separate.

Split          fixed samples, in memory or read on demand
RandomSplit    one draw of random transforms, which training draws again for each batch
IndexedSplit   only the numbers of the samples, whose batches the task loads itself
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
from torch import Tensor

from gossipsim.data.columns import Entries, Pair, Values, copy_batch_to
from gossipsim.utils.streams import redirect_all_rngs

Batch = tuple[Any, Tensor]
"""What a model gets, and the targets."""

GetStream = Callable[[], torch.Generator]
"""Returns the random stream for the transforms of a node. Fixed samples do not create one."""


class Split:
    """The samples of one set.

    Attributes:
        labels: The targets of all samples.

    >>> split = Split(torch.eye(3), torch.tensor([4, 5, 6]))
    >>> len(split), split.take(torch.tensor([2]))
    (3, (tensor([[0., 0., 1.]]), tensor([6])))
    """

    def __init__(self, inputs: Values, labels: Values) -> None:
        self.inputs = inputs
        self.labels = labels

    def __len__(self) -> int:
        return self.inputs.shape[0]

    @property
    def device(self) -> torch.device:
        """Where its batches are."""
        return self.inputs.device

    def as_tensors(self) -> tuple[Tensor, Tensor] | None:
        """(inputs, targets) of all samples, if each is one tensor in memory. The inputs may be sparse."""
        if isinstance(self.inputs, Tensor) and isinstance(self.labels, Tensor):
            return self.inputs, self.labels
        return None

    def take(self, samples: Tensor | slice) -> Batch:
        """Some samples, which are the same every time.

        Args:
            samples: Indices on :attr:`device`, which give a copy, or a slice, which may give a view.
        """
        return self.take_inputs(samples), self.take_labels(samples)

    def take_inputs(self, samples: Tensor | slice) -> Any:
        """The inputs of :meth:`take`."""
        return _select(self.inputs, samples)

    def take_labels(self, samples: Tensor | slice) -> Tensor:
        """The targets of :meth:`take`."""
        return cast(Tensor, _select(self.labels, samples))

    def read_batch(self, index: Tensor, get_stream: GetStream) -> Batch:
        """Some samples for a training step."""
        return self.take(index.to(self.device, non_blocking=True))

    def convert(self, samples: Sequence[Any], index: Any = None) -> Batch:
        """Gives samples from the CPU the type and the device of this set.

        Args:
            samples: Inputs and targets. None stands for the samples at `index`.
        """

        def convert_like(values: Any, own: Any) -> Any:
            if isinstance(values, Entries):
                return Entries({name: convert_like(entry, own.entries[name]) for name, entry in values.entries.items()})
            return own[index.to(own.device)] if values is None else copy_batch_to(values, own.device, own.dtype)

        return convert_like(samples[0], self.inputs), convert_like(samples[1], self.labels)


class RandomSplit(Split):
    """Samples with random transforms.

    Args:
        draw: Reads the samples at some indices again, with the global random generators.
    """

    def __init__(self, inputs: Values, labels: Values, draw: Callable[[Tensor], Pair]) -> None:
        super().__init__(inputs, labels)
        self._draw = draw

    def read_batch(self, index: Tensor, get_stream: GetStream) -> Batch:
        return self.convert(self.draw(index, get_stream()), index)

    def draw(self, index: Tensor, stream: torch.Generator) -> Pair:
        """Some samples with new transforms, on the CPU."""
        with redirect_all_rngs(stream):
            return self._draw(index)


class IndexedSplit(Split):
    """Samples of any structure. A training batch is (indices, random seeds), from which the task computes the loss."""

    def as_tensors(self) -> None:
        return None

    def read_batch(self, index: Tensor, get_stream: GetStream) -> Batch:
        return index.cpu(), draw_seeds(index, get_stream())


def _select(values: Values, samples: Tensor | slice) -> Values:
    return values[samples] if isinstance(samples, slice) else values.index_select(0, samples)


def draw_seeds(index: Tensor, stream: torch.Generator) -> Tensor:
    """A random seed for each sample."""
    return torch.randint(2**62, index.shape, generator=stream)
