"""Batches of any structure: their labels, their inputs and targets, and the results of a `training_step`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.data.samples import INPUT_NAMES, READ_BATCH_SIZE, TARGET_NAMES, iter_with_progress
from gossipsim.data.sources import Source
from gossipsim.tasks.input_choice import find_usual_input
from gossipsim.tasks.model_loss import LABELS
from gossipsim.tasks.signatures import list_forward_parameters, read_forward_signature, takes_any_keyword
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded
from gossipsim.world.hosting import Hosting

Key = str | int | None
"""The name or position of a part of a sample. None: the usual one."""

_REMEDY = "pass training_step=f(model, batch), which returns the loss"


def is_nested(sample: object) -> bool:
    """Whether a sample has several inputs or targets, which a DataLoader would collate one by one."""
    if isinstance(sample, Mapping):
        return any(isinstance(sample.get(name), Mapping) for name in (*INPUT_NAMES, *TARGET_NAMES))
    if not isinstance(sample, tuple | list):
        return False
    lists = [part for part in sample if isinstance(part, tuple | list) and part]
    has_tensors = any(getattr(part[0], "ndim", 0) or isinstance(part, tuple) for part in lists)
    return has_tensors or any(isinstance(part, Mapping) for part in sample)


def read_labels(sources: Sequence[Source], key: Key, hosting: Hosting | None = None) -> Tensor:
    """The label of each sample, for partitions: (samples,). (samples, 0) if samples have no single one.

    Strings become numbers in alphabetical order, over all ranks of `hosting`.
    """
    values = np.array(_list_labels(sources, key))
    is_text, gather = values.dtype.kind == "U", (hosting or Hosting(1)).gather_ranks
    kinds = gather("kind of labels", values.dtype.kind if len(values) else None)
    if None in kinds:
        return torch.zeros(sum(map(len, sources)), 0)
    names = sorted(set().union(*gather("names of labels", np.unique(values).tolist() if is_text else [])))
    values = np.searchsorted(names, values) if is_text else values
    return torch.from_numpy(values.astype(np.float64 if "f" in kinds else np.int64))


def _list_labels(sources: Sequence[Source], key: Key) -> list[Any]:
    """The label of each sample; empty if a sample has none."""
    labels = []
    with seeded(0, None, "data set"):
        for source in sources:
            for indices in iter_with_progress(len(source), READ_BATCH_SIZE, "labels"):
                labels += [_extract_label(sample, key) for sample in source.samples(indices)]
                if None in labels[-len(indices) :]:
                    return []
    return labels


def _extract_label(sample: object, key: Key) -> float | str | None:
    """The named part of a sample if it is one value. The default for a tuple is its last number, else its last text."""
    if isinstance(sample, tuple | list) and not isinstance(key, str):
        candidates = list(sample[::-1]) if key is None else [sample[key]]
    else:
        candidates = [_get_entry(sample, name) for name in (TARGET_NAMES if key is None else [str(key)])]
        if key is not None and candidates[0] is None:
            raise ValueError(f"target={key!r}: the samples have no such entry")
    scalars = [value.item() if np.prod(getattr(value, "shape", 0)) == 1 else value for value in candidates]
    return next((value for cls in (int | float, str) for value in scalars if isinstance(value, cls)), None)


def _get_entry(batch: object, name: str) -> Any:
    return batch.get(name) if isinstance(batch, Mapping) else getattr(batch, name, None)


class Unpacking:
    """Passes the inputs of a batch to a model, and finds its target.

        (input, ..., target)      model(input, ...)
        {"x": ..., "y": ...}      model(x), with further entries by name if `forward` has such parameters
        an object with `y`        model(batch)

    Args:
        batch: A typical batch.
        names: The keys of the input and of the target.

    Attributes:
        note: What was assumed, if the batch could be read in another way.
        passes_labels: Whether `forward` takes the target, and so can compute its own loss.

    Raises:
        ValueError: The batch has no target.
    """

    def __init__(self, model: nn.Module, batch: Any, names: tuple[str | None, Key]) -> None:
        signature = read_forward_signature(model)
        self._parameters, (self._input, target) = list_forward_parameters(model), names
        self._takes_any = takes_any_keyword(model)
        self._required = sum(p.default is p.empty and p.name in self._parameters for p in signature)
        self.note: str | None = None
        self._target: Any = target
        if isinstance(batch, tuple | list) and len(batch) > 1 and not isinstance(target, str):
            self._target = (-1 if target is None else target) % len(batch)
            if target is None and len(batch) > 2:
                self.note = WarningText(
                    "label-reading",
                    f"the last of the {len(batch)} parts of a batch is taken as the target; target=-1 confirms it",
                )
        elif target is None:
            self._target = next((name for name in TARGET_NAMES if _get_entry(batch, name) is not None), None)
        if self._target is None or (isinstance(self._target, str) and _get_entry(batch, self._target) is None):
            keys_text = f" with {', '.join(map(str, batch))}" if isinstance(batch, Mapping) else ""
            raise ValueError(
                f"a batch is a {type(batch).__name__}{keys_text} without a target; set target, or {_REMEDY}"
            )
        self.passes_labels = isinstance(batch, Mapping) and self._target in self._parameters
        if isinstance(batch, Mapping) and self._target == LABELS and self._takes_any and not self.passes_labels:
            self.passes_labels = True
            try:
                self(model, batch)
            except TypeError:  # it passes its keywords on to something that takes no labels
                self.passes_labels = False

    def relabel(self, model: nn.Module, batch: Mapping[str, Any], labels: Tensor) -> Any:
        """The output for a batch with other labels."""
        return self(model, {**batch, self._target: labels})[0]

    def __call__(self, model: nn.Module, batch: Any) -> tuple[Any, Any]:
        """(output, target) for a batch."""
        if isinstance(self._target, int):
            inputs = [*batch[: self._target], *batch[self._target + 1 :]]
            return self._call_with_parts(model, inputs), batch[self._target]
        if not isinstance(batch, Mapping):
            return model(batch), getattr(batch, self._target)
        entries = {name: batch[name] for name in batch if name != self._target or self.passes_labels}
        input_name = self._input or find_usual_input(entries)
        kwargs = {name: value for name, value in entries.items() if self._takes_any or name in self._parameters}
        is_unnamed = bool(self._parameters) and self._input not in self._parameters and not self._takes_any
        if is_unnamed and isinstance(entries.get(self._input), Tensor):  # `collate` may have made the input from a path
            kwargs.pop(self._parameters[0], None)  # the input replaces an entry with the name of that parameter
        elif not self._parameters or self._parameters[0] in entries or input_name in self._parameters:
            return model(**kwargs), batch[self._target]
        kwargs.pop(input_name, None)
        return model(batch if input_name is None else entries[input_name], **kwargs), batch[self._target]

    def _call_with_parts(self, model: nn.Module, parts: list[Any]) -> Any:
        if len(parts) == 1 and isinstance(parts[0], Mapping) and set(self._parameters[:1]) <= set(parts[0]):
            return model(**parts[0])
        spreads = len(parts) == 1 and type(parts[0]) in (tuple, list) and self._required > 1
        return model(*(parts[0] if spreads else parts))


def parse_step_results(returned: object) -> dict[str, Any]:
    """The loss and the further metrics that a `training_step` has returned. Entries of several numbers are dropped.

    Raises:
        ValueError: There is no loss, or it is not a tensor with one number.
    """
    results = dict(returned) if isinstance(returned, Mapping) else {"loss": returned}
    loss = results.pop("loss", None)
    if not isinstance(loss, Tensor) or loss.numel() != 1:
        description = f"a tensor {tuple(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(returned).__name__}"
        raise ValueError(
            f'expected the loss as a tensor with one number, or a dict with it as "loss"; got {description}'
        )
    scalar_names = (
        name for name, v in results.items() if isinstance(v, int | float) or np.prod(getattr(v, "shape", 0)) == 1
    )
    return {"loss": loss.reshape(()), **{name: results[name] for name in scalar_names}}
