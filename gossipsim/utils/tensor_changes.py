"""Cheap readings of a tensor, which differ if it has changed."""

import zlib
from contextlib import suppress

import torch
from torch import Tensor

from gossipsim.utils.torch_private import get_version

MAX_READ_ENTRIES = 1024
"""Entries of a tensor that are compared, evenly spaced. Its version counter covers the rest, but not `.data`."""


def is_sparse(tensor: Tensor) -> bool:
    return tensor.layout != torch.strided


def read_values(tensor: Tensor) -> object:
    """Like :func:`read_state`, but a small tensor may be written again with the same values, as a work space is."""
    if is_sparse(tensor):
        with suppress(RuntimeError):  # the layout of oneDNN has no such view
            tensor = (tensor.coalesce() if tensor.is_sparse else tensor).values()
    return compute_checksum(tensor) if tensor.numel() < MAX_READ_ENTRIES else read_state(tensor)


def read_state(tensor: Tensor) -> tuple[object, int | None]:
    """The version counter and a checksum."""
    version = None
    with suppress(RuntimeError):  # a tensor from inference mode has no counter
        version = get_version(tensor)
    return version, compute_checksum(tensor)


def compute_checksum(tensor: Tensor) -> int | None:
    """A checksum of some entries. As bytes, NaN equals itself."""
    with suppress(RuntimeError, TypeError, ValueError):  # sparse, quantized and lazy tensors cannot be read like this
        stride = (tensor.numel() // MAX_READ_ENTRIES) | 1  # an even stride may stay in one column
        positions = torch.arange(0, tensor.numel(), stride, device=tensor.device)
        entries = tensor.detach().take(positions).cpu()
        return zlib.crc32(entries.view(torch.uint8).numpy().tobytes())
    return None
