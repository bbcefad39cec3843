"""Checks the options of parameter groups against the ranges and choices in an optimizer's annotations."""

from __future__ import annotations

from functools import cache
from typing import Any, get_type_hints

from torch import Tensor

from gossipsim.spec.annotations import Schema, annotation_to_schema, checked_argument, is_limited


def check_ranges(cls: type, group: dict[str, Any], prefix: str = "", **hints: str) -> None:
    """Raises ValueError for the first option that does not fit, and converts numbers of another type.

    Args:
        prefix: Start of the constructor's names for the options of this group, such as ``adam_``.
        hints: Explanations to append to the message, by option.
    """
    ranges = _read_ranges(cls)
    for name, value in group.items():
        if (schema := ranges.get(prefix + name)) is None:
            continue
        try:
            if isinstance(value, Tensor) and value.numel() == 1:  # PyTorch takes it for a number, whatever its shape
                checked_argument(value.item(), schema)
            else:
                group[name] = checked_argument(value, schema)
        except ValueError as error:
            (mismatch,) = error.args
            hint = f": {hints[name]}" if name in hints else ""
            raise ValueError(f"{prefix}{name} must be {mismatch.expected}, got {mismatch.got}{hint}") from None


@cache
def _read_ranges(cls: type) -> dict[str, Schema]:
    hints = get_type_hints(vars(cls)["__init__"], include_extras=True)
    return {name: schema for name, hint in hints.items() if is_limited(schema := annotation_to_schema(hint))}
