"""Results of a GPU that the host needs later. They are copied in the background, and one wait serves all of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

type Unread[T] = Callable[[], T]
"""Returns a result, and waits for the GPU if it has not arrived yet."""


class Readback:
    """Copies tensors from one GPU to the host."""

    def __init__(self) -> None:
        self._awaited: torch.device | None = None

    def begin[T](self, value: T) -> T:
        """A tensor of the GPU as a copy that is valid only after :meth:`wait`. Any other value stays as it is."""
        if not (isinstance(value, Tensor) and value.is_cuda):
            return value
        self._awaited = value.device
        return value.detach().to("cpu", non_blocking=True)  # type: ignore[return-value]

    def wait(self) -> None:
        """Waits for all copies that have begun."""
        if self._awaited is not None:
            torch.cuda.synchronize(self._awaited)
            self._awaited = None

    def defer[T](self, read: Callable[[], T]) -> Unread[T]:
        """Calls a function that reads copies: at once if none is on its way, otherwise when its result is needed."""
        if self._awaited is None:
            result = read()
            return lambda: result

        def wait_and_read() -> T:
            self.wait()
            return read()

        return wait_and_read


def keep_number(value: Tensor) -> float | Tensor:
    """A single number as a float. On a GPU, it stays there in float64, for :func:`read_numbers`."""
    return value.detach().reshape(()).to(torch.float64, copy=True) if value.is_cuda else value.item()


def read_numbers(values: Sequence[float | Tensor]) -> list[float]:
    """The results of :func:`keep_number` as floats, with at most one wait."""
    tensors = [value for value in values if isinstance(value, Tensor)]
    numbers = iter(torch.stack(tensors).tolist() if tensors else ())
    return [next(numbers) if isinstance(value, Tensor) else value for value in values]


def record_event(device: torch.device) -> torch.cuda.Event:
    """An event that a GPU reaches after all work that it has been given so far."""
    event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
    with torch.cuda.device(device):
        event.record()
    return event
