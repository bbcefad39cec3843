"""Which entry is the input, if samples are dicts and the user has not set `input`.

A transform often adds its result to a sample and leaves the raw data in it, as with "image" and "pixel_values".
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from gossipsim.data.samples import INPUT_NAMES
from gossipsim.tasks.signatures import list_forward_parameters, takes_any_keyword, takes_by_name

RAW_IMAGE_NAMES = ("image", "images", "img")
PIXEL_VALUES = "pixel_values"


class InputChoice(NamedTuple):
    """An entry that is the input instead of the one with the most usual name.

    Attributes:
        shape: The shape of one input, which models are built for. Empty if batches are loaded.
    """

    name: str
    replaced: str
    shape: tuple[int, ...] = ()

    def describe(self) -> str:
        """A line for the header."""
        return f'the input is the entry "{self.name}", not "{self.replaced}"; set input to choose another one'


def find_usual_input(entries: Collection[str]) -> str | None:
    """The entry with the most usual name for an input."""
    return next((name for name in INPUT_NAMES if name in entries), None)


def list_better_inputs(model: nn.Module, usual: str, entries: Collection[str]) -> list[str]:
    """The entries that come before `usual` as the input of a model, the best one first.

    >>> list_better_inputs(nn.Flatten(), "image", ["image", "pixel_values"])
    ['pixel_values']
    """
    parameters = list_forward_parameters(model)
    better = []
    if parameters and usual not in parameters and parameters[0] in entries:
        better.append(parameters[0])
    if usual in RAW_IMAGE_NAMES and PIXEL_VALUES in entries:
        is_further_argument = usual in parameters[1:] or PIXEL_VALUES in parameters[1:]
        gets_both_by_name = takes_by_name(model, usual) and takes_any_keyword(model)
        if not is_further_argument and not gets_both_by_name:
            better.append(PIXEL_VALUES)
    return better


def check_named_image(model: nn.Module, usual: str, chosen: str, sample: Mapping[str, Any]) -> None:
    """Raises ValueError if `chosen` would replace an image that the model names, and could take as it is."""
    if list_forward_parameters(model)[:1] != [usual]:
        return
    if all(isinstance(sample.get(name), Tensor | np.ndarray) for name in (usual, chosen)):
        raise ValueError(
            f'forward names {usual}, but the samples have tensors under both "{usual}" and "{chosen}"; choose one '
            f'with input="{usual}" or input="{chosen}"'
        )
