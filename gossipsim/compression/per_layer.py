"""Compression per layer: each parameter tensor x_l of a row is compressed by itself.

    Q(x) = (Q(x_1), ..., Q(x_L))        delta = min_l delta_l

The squared errors of the tensors add up, so the smallest delta holds for the row. If Q is unbiased, so is the result.

Source: epfml/ChocoSGD, the authors' code of CHOCO-SGD for deep learning.
"""

from __future__ import annotations

import copy
from functools import lru_cache
from itertools import islice

import torch
from torch import Tensor

from gossipsim.compression.compressor import Compressor, Identity, Shapes
from gossipsim.compression.quantization import Sign
from gossipsim.compression.sparsification import RandK, TopK
from gossipsim.compression.wire_format import has_fixed_payload


class PerLayer(Compressor):
    """Applies a compressor to each parameter tensor by itself. A weight and its bias are two tensors.

    The payload has the payloads of all tensors, in order. A tensor with fewer entries than the `k` of `TopK` or `RandK`
    is sent uncompressed. `LowRank` already works per tensor, so its result does not change.

    Args:
        compressor: Compressor for each tensor, such as
            ``{"class": "gossipsim.compression.TopK", "params": {"fraction": 0.01}}``.

    Raises:
        ValueError: with the first message, if your own compressor fails on a single tensor, returns a number of tensors
            that depends on the values, or decodes with something that `encode` has stored in the object.

    >>> from gossipsim.compression import compress
    >>> row, shapes = torch.tensor([4.0, -5.0, 2.0, 1.0]), [torch.Size([2]), torch.Size([2])]
    >>> compress(row, PerLayer(TopK(k=1)), shapes, torch.Generator())
    tensor([ 0., -5.,  2.,  0.])
    """

    def __init__(self, compressor: Compressor) -> None:
        if isinstance(compressor, type) or not isinstance(compressor, Compressor):
            raise ValueError(
                "compressor must be an object with encode, decode, nbytes, contraction and unbiased, such as "
                f"TopK(fraction=0.01); got {compressor!r}"
            )
        self.compressor = compressor
        self.unbiased = compressor.unbiased
        self.common = getattr(compressor, "common", False)
        self.fixed_payload = has_fixed_payload(compressor)

    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        payload: list[Tensor] = []
        counts = _count_payload_parts(self, tuple(shapes), row.dtype, row.device)
        for piece, shape, count in zip(_split_row(row, shapes), shapes, counts, strict=True):
            fresh = piece.clone(memory_format=torch.contiguous_format)  # sums have other bits at other addresses
            parts = _choose_compressor(self.compressor, shape).encode(fresh, [shape], stream)
            if len(parts) != count:
                raise _make_refusal(
                    self.compressor,
                    f"its payload for the shape {tuple(shape)} has {len(parts)} tensors for some values and {count} "
                    "for others; always return the same number of tensors, which may be empty",
                )
            payload += parts
        return tuple(payload)

    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        remaining = iter(payload)
        pieces = []
        counts = _count_payload_parts(self, tuple(shapes), like.dtype, like.device)
        for piece, shape, count in zip(_split_row(like, shapes), shapes, counts, strict=True):
            parts = tuple(islice(remaining, count))
            pieces.append(_choose_compressor(self.compressor, shape).decode(parts, piece, [shape]))
        return torch.cat(pieces, dim=-1)

    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        """The sum over the tensors."""
        return sum(
            _choose_compressor(self.compressor, shape).nbytes(shape.numel(), itemsize, [shape]) for shape in shapes
        )

    def contraction(self, d: int, shapes: Shapes) -> float:
        """The minimum over the tensors."""
        return min(_choose_compressor(self.compressor, shape).contraction(shape.numel(), [shape]) for shape in shapes)


_METHODS_FOR_MANY_ROWS = {(cls.encode, cls.decode) for cls in (Identity, PerLayer, Sign, TopK)}
"""Those that draw no numbers, and work along the last dimension."""


def takes_many_rows(compressor: Compressor) -> bool:
    """Whether `encode` and `decode` also take rows (n, d) on a GPU. Those that a user has replaced do not."""
    methods = tuple(getattr(method, "__func__", None) for method in (compressor.encode, compressor.decode))
    if methods not in _METHODS_FOR_MANY_ROWS:
        return False
    return not isinstance(compressor, PerLayer) or takes_many_rows(compressor.compressor)


def name_compressor(compressor: Compressor) -> str:
    """The class to name in a message to the user. `PerLayer` has the properties of the compressor that it wraps."""
    if type(compressor) is PerLayer:
        return name_compressor(compressor.compressor)
    return type(compressor).__name__


def _split_row(row: Tensor, shapes: Shapes) -> tuple[Tensor, ...]:
    return torch.split(row, [shape.numel() for shape in shapes], dim=-1)


def _choose_compressor(compressor: Compressor, shape: torch.Size) -> Compressor:
    """The compressor for one tensor: `Identity` if there is nothing to leave out."""
    if shape.numel() == 0:
        return Identity()
    if isinstance(compressor, TopK | RandK):
        try:
            compressor.nbytes(shape.numel(), 1, [shape])
        except ValueError:  # k is larger than the tensor
            return Identity()
    return compressor


@lru_cache(maxsize=64)  # outside the object, whose attributes enter the keys and checkpoints of runs
def _count_payload_parts(
    per_layer: PerLayer, shapes: tuple[torch.Size, ...], dtype: torch.dtype, device: torch.device
) -> tuple[int, ...]:
    """The number of tensors in the payload of each parameter, from a trial. Receivers split a payload by them.

    Raises:
        ValueError: The compressor cannot be applied per tensor.
    """
    original = per_layer.compressor
    spare = copy.deepcopy(original)  # the user's compressor may count its calls
    stream = torch.Generator().manual_seed(0)
    trials = []
    for shape in shapes:
        compressor = _choose_compressor(spare, shape)
        piece = torch.randn(shape.numel(), generator=stream, dtype=dtype, device="cpu").to(device)
        try:
            parts = compressor.encode(piece, [shape], stream)
            decoded = compressor.decode(parts, piece, [shape]).clone()
        except Exception as error:
            reason = f"it fails on a tensor of the shape {tuple(shape)} with {type(error).__name__}: {error}"
            raise _make_refusal(original, reason) from error
        trials.append((compressor, parts, piece, shape, decoded))

    # All tensors are encoded before the first is decoded. That breaks a compressor that keeps, say, its last scale.
    stale = "its decode depends on the last call of encode; put all that decode needs into the payload"
    for compressor, parts, piece, shape, decoded in trials:
        try:
            again = compressor.decode(parts, piece, [shape])
        except Exception as error:
            raise _make_refusal(original, stale) from error
        if not torch.equal(again.nan_to_num(), decoded.nan_to_num()):
            raise _make_refusal(original, stale)
    return tuple(len(parts) for _, parts, *_ in trials)


def _make_refusal(compressor: Compressor, reason: str) -> ValueError:
    return ValueError(f"PerLayer cannot wrap {name_compressor(compressor)}: {reason}")
