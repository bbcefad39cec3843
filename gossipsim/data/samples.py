"""Reads samples of any map-style data set, in batches if the data set supports it.

Samples are (input, target) or dicts, of tensors, arrays or images.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from time import monotonic
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Subset, default_collate

from gossipsim.data.columns import Entries, Pair
from gossipsim.data.untouched import reading
from gossipsim.spec.introspection.identity import identify_object
from gossipsim.utils.progress import note_progress
from gossipsim.utils.streams import has_drawn, seeded

SEVERAL_PARTS_REMEDY = (
    "set target to its position, such as -1, to pass the others to the model; or use dicts or training_step"
)

INPUT_NAMES = ("input", "inputs", "image", "images", "img", "pixel_values", "features", "x", "data", "input_ids")
TARGET_NAMES = ("target", "targets", "label", "labels", "class", "fine_label", "y")
"""Usual names of inputs and targets in samples that are dicts."""

READ_BATCH_SIZE = 256
"""Number of samples per read when a whole data set is read."""

Names = tuple[str | None, str | None]
"""Names of the input and the target in samples that are dicts; None: the usual names."""

Part = Tensor | NDArray[np.str_]
"""One part of some samples; strings stay strings."""

UNSIGNED_DTYPES = (torch.uint16, torch.uint32, torch.uint64)
"""Types that torch supports in few operations."""


Randomness = Literal["global", "own"]
"""Samples are drawn from the global generators of torch, numpy and Python, or depend on a state of the data set."""

PALETTE_MODES = {"P": "RGB", "PA": "RGBA"}
"""Modes of pictures with a palette -> modes of their colors."""

SILENT_SECONDS = 3.0
"""Seconds of reading before the first line."""

MAX_PAUSE_SECONDS = 60.0
"""The pauses between lines double up to this length, so that a log stays short."""


def find_randomness(read: Callable[[Sequence[int]], Any], length: int) -> Randomness | None:
    """Reads up to BATCH evenly spaced samples twice with the same random numbers. None if they are fixed."""
    indices, digests = range(0, length, -(-length // READ_BATCH_SIZE)), set()
    for _ in range(2):
        with seeded(0, None, "data set"):
            digests.add(identify_object(read(indices)).digest)
            used_global_rng = has_drawn(0, None, "data set")
    return "own" if len(digests) > 1 else "global" if used_global_rng else None


class Samples:
    """The samples of a data set by index.

    Args:
        data: a data set with a length, whose samples are (input, target) or dicts. Its ``__getitems__`` is used if it
            has one, as in torch's DataLoader.
        names: names of the input and the target in a dict.
        more: names of further entries of a dict to read.

    Attributes:
        kind: The name of the data set's class.
        entries: names of all entries of the first sample except the target, the input first, if samples are dicts.
        has_drawn: Whether reading the whole set has drawn from a global random generator.
        exceeds_budget: Whether they are read on demand only because of the limits of this process.

    Raises:
        ValueError: if the data set has no length, no samples, or samples of another kind.
    """

    def __init__(self, data: Any, names: Names = (None, None), more: Sequence[str] = ()) -> None:
        self.kind, self._names, self._more = type(data).__name__, names, tuple(more)
        if isinstance(data, Mapping) and hasattr(data, "num_rows"):  # of Hugging Face
            raise ValueError(
                f'is a {self.kind} with the splits {", ".join(data)}: choose one, with "split" in the params of '
                "datasets.load_dataset, or with the folder of the split for datasets.load_from_disk"
            )
        if isinstance(data, Mapping) or not hasattr(data, "__len__") or not hasattr(data, "__getitem__"):
            raise ValueError(f"is a {self.kind}, which supports neither len() nor indexing: use a TensorDataset")
        if not len(data):
            raise ValueError(f"is a {self.kind} and has no samples")
        self._whole, self.data = data, use_torch_format(data)
        self.has_drawn = False
        self.exceeds_budget = False
        self.entries: tuple[str, ...] = ()
        self._keys: tuple[str, ...] = ()
        self._channels = ""
        self._drawn: tuple[list[int], tuple[Part, ...]] = [], ()

    def __len__(self) -> int:
        return len(self.data)

    def read(self, indices: Sequence[int]) -> tuple[Part, ...]:
        """(inputs, targets, further entries ...) of some samples."""
        inputs, targets, *extras = zip(*map(self._split_sample, fetch_samples(self.data, indices)), strict=True)
        columns = [("inputs", map(self._convert_input, inputs)), ("targets", map(_convert_target, targets))]
        columns += [(name, map(convert_value, values)) for name, values in zip(self._more, extras, strict=True)]
        return tuple(self._stack_column(role, list(values)) for role, values in columns)

    def to_pair(self, columns: Sequence[Any], classes: Sequence[str]) -> Pair:
        """(inputs, targets) of the columns that :meth:`read` returns."""
        inputs, targets, *extras = columns
        if extras:
            inputs = Entries(dict(zip((self.entries[0], *self._more), (inputs, *extras), strict=True)))
        return inputs, torch.from_numpy(np.searchsorted(classes, targets)) if classes else targets

    @cached_property
    def randomness(self) -> Randomness | None:
        """Why samples differ between accesses; None if they are fixed."""
        return find_randomness(self.read, len(self)) or ("global" if self.has_drawn else None)

    def drawn(self, indices: list[int]) -> tuple[Part, ...]:
        """Like :meth:`read`, with random numbers that depend on the samples only.

        The last result is cached, as inputs, targets and further entries are requested one after the other.
        """
        if indices != self._drawn[0]:
            with seeded(0, None, f"samples from {indices[0]}"):
                self._drawn = indices, self.read(indices)
        return self._drawn[1]

    @property
    def target_name(self) -> str | None:
        """The name of the target, if samples are dicts."""
        return self._keys[1] if self._keys else None

    def list_stackable_entries(self) -> list[str]:
        """The further entries that are numbers of one shape, judging by evenly spaced samples."""
        return list(self.read_entry_shapes(self.fetch_evenly_spaced()))

    def fetch_evenly_spaced(self) -> Any:
        """Up to one batch of samples, as the data set returns them."""
        with seeded(0, None, "data set"):
            return fetch_samples(self.data, range(0, len(self), -(-len(self) // READ_BATCH_SIZE)))

    def read_entry_shapes(self, samples: Sequence[Any]) -> dict[str, tuple[int, ...]]:
        """The shape per sample of each further entry that these samples can stack."""
        shapes = {}
        for name in self.entries[1:]:
            with suppress(KeyError, ValueError):
                column = self._stack_column("entries", [convert_value(sample[name]) for sample in samples])
                shapes[name] = tuple(column.shape[1:])
        return shapes

    def column(self, name: str) -> Sequence[Any]:
        """One entry of all samples, which are dicts."""
        names = getattr(self._whole, "column_names", None)
        if names is not None and name in names:
            return list(self._whole.with_format(None)[name])
        try:
            with reading(self.data):
                return [self.data[index][name] for index in range(len(self))]
        except KeyError, TypeError, IndexError:
            raise ValueError(f"is a {self.kind} whose samples have no {name!r}") from None

    def targets(self) -> Part | None:
        """The targets of all samples, if they are available without reading the inputs."""
        data, indices = self.data, None
        while isinstance(data, Subset):
            subset = torch.as_tensor(data.indices, dtype=torch.int64)
            data, indices = data.dataset, subset if indices is None else subset[indices]
        if names := getattr(data, "column_names", None):
            name = self._names[1] or next((key for key in TARGET_NAMES if key in names), None)
            stored = None if name is None or data.format["type"] == "custom" else data[name][:]
        else:
            stored = next((getattr(data, key) for key in ("targets", "labels") if hasattr(data, key)), None)
        if stored is None or getattr(data, "target_transform", None) is not None:
            return None
        all_targets = (
            stored if isinstance(stored, Tensor) else self._stack_column("targets", list(map(_convert_target, stored)))
        )
        targets = all_targets if indices is None else all_targets[indices]
        probes = list(range(0, len(self), -(-len(self) // READ_BATCH_SIZE)))
        is_unchanged = len(targets) == len(self) and np.array_equal(targets[probes], self.drawn(probes)[1])
        return targets if is_unchanged else None  # `__getitem__` may convert them

    def _split_sample(self, sample: Any) -> tuple[Any, ...]:
        """(input, target, further entries ...) as the data set has them."""
        if isinstance(sample, Mapping):
            return self._extract_entries(sample)
        if not isinstance(sample, tuple | list):
            raise ValueError(
                f"is a {self.kind} whose samples are not (input, target) pairs; pass a tuple (inputs, targets) "
                "or a TensorDataset(inputs, targets). For data without targets, pass a training_step"
            )
        if len(sample) != 2:
            raise ValueError(
                f"is a {self.kind} whose samples have {len(sample)} parts instead of two, (input, target): "
                f"{SEVERAL_PARTS_REMEDY}"
            )
        return tuple(sample)

    def _extract_entries(self, sample: Mapping[str, Any]) -> tuple[Any, ...]:
        if not self._keys:
            self._keys = tuple(
                self._find_key(sample, *names) for names in zip(self._names, (INPUT_NAMES, TARGET_NAMES), strict=True)
            )
            self.entries = self._keys[0], *(str(name) for name in sample if name not in self._keys)
        try:
            return tuple(sample[key] for key in (*self._keys, *self._more))
        except KeyError as error:
            raise ValueError(f"is a {self.kind}, which has samples without {error}") from None

    def _find_key(self, sample: Mapping[str, Any], requested: str | None, usual: Sequence[str]) -> str:
        name = requested or next((key for key in usual if key in sample), None)
        if name is None or name not in sample:
            role = "input" if usual is INPUT_NAMES else "target"
            raise ValueError(
                f"is a {self.kind} whose samples have {', '.join(map(str, sample))}: say which is the {role}"
            )
        return name

    def _convert_input(self, value: Any) -> Any:
        """An input as numbers. Pictures must all have the same channels."""
        if hasattr(value, "getbands"):
            channels = _get_channel_names(value)
            self._channels = self._channels or channels
            if self._channels != channels:
                raise ValueError(
                    f"is a {self.kind}, some of whose pictures are {self._channels} and others {channels}: "
                    'convert all of them to one mode in the data set, such as picture.convert("RGB")'
                )
        return convert_value(value)

    def _stack_column(self, role: str, values: Sequence[Any]) -> Part:
        """One part of some samples, (samples, ...)."""
        texts = sum(map(_is_text, values))
        if texts and (texts < len(values) or role != "targets"):
            example = next(str(value) for value in values if _is_text(value))
            raise ValueError(
                f"is a {self.kind} whose {role} are texts, such as {example[:40]!r}: turn them into numbers"
                f"{', as a tokenizer does' if role == 'inputs' else ''}"
            )
        try:
            column = np.array(values) if texts else default_collate(list(values))
        except (TypeError, ValueError, RuntimeError) as error:
            shapes = {tuple(getattr(value, "shape", ())) for value in values}
            remedy = "; bring them to one shape: crop, resize or pad them, or pass collate" if len(shapes) > 1 else ""
            reason = str(error).partition("\n")[0]
            raise ValueError(f"is a {self.kind} whose {role} do not make a tensor: {reason}{remedy}") from error
        if not isinstance(column, np.ndarray) and type(column) is not Tensor:
            raise ValueError(
                f"is a {self.kind} whose {role} have the type {type(values[0]).__name__}: turn them into tensors"
            )
        return column


def use_torch_format(data: Any) -> Any:
    """A data set of Hugging Face with its numbers as tensors and its images as pictures, unless it has a transform."""
    if not hasattr(data, "with_format") or (current_format := data.format)["type"] == "custom":
        return data
    names = data.column_names if current_format["output_all_columns"] else current_format["columns"]
    numeric_columns = [name for name in names if type(data.features[name]).__name__ != "Image"]
    options = current_format["format_kwargs"] if current_format["type"] == "torch" else {}
    return data.select_columns(names).with_format("torch", numeric_columns, output_all_columns=True, **options)


def convert_value(value: Any) -> Any:
    """A list as an array, a picture as numbers, and unsigned integers with limited torch support as int64."""
    if hasattr(value, "getbands"):
        return _picture_to_tensor(value)
    if isinstance(value, list | tuple):
        value = np.asarray(value)
    if isinstance(value, Tensor):
        return value.long() if value.dtype in UNSIGNED_DTYPES else value
    is_wide_unsigned = (
        isinstance(value, np.ndarray | np.generic) and value.dtype.kind == "u" and value.dtype.itemsize > 1
    )
    return value.astype(np.int64) if is_wide_unsigned else value


def _convert_target(value: Any) -> Any:
    """A picture of one channel is a mask: its numbers are classes, with a palette those of the entries."""
    if not hasattr(value, "getbands") or len(value.getbands()) > 1:
        return convert_value(value)
    return np.asarray(value, dtype=np.float32 if value.mode == "F" else np.int64)


def _get_channel_names(picture: Any) -> str:
    """The channels of a picture as a tensor: "L" for all modes that have one."""
    return PALETTE_MODES.get(picture.mode) or ("".join(picture.getbands()) if len(picture.getbands()) > 1 else "L")


def _picture_to_tensor(picture: Any) -> Tensor:
    """(channels, height, width) from 0 to 1."""
    pixels = np.asarray(picture.convert(PALETTE_MODES[picture.mode]) if picture.mode in PALETTE_MODES else picture)
    full_scale = {"b": 1, "u": 255 if pixels.dtype.itemsize == 1 else 65535}.get(pixels.dtype.kind, 0)
    if not full_scale:
        minimum, maximum = float(pixels.min()), float(pixels.max())
        if picture.mode == "I" or not 0 <= minimum <= maximum <= 1:
            raise ValueError(
                f"has pictures of the mode {picture.mode}, here from {minimum:g} to {maximum:g}, whose range is not "
                "known: return arrays from 0 to 1 instead, such as np.asarray(picture, np.float32)[None] / 65535"
            )
        full_scale = 1
    values = torch.from_numpy(pixels.astype(np.float32)) / full_scale
    return values[None] if values.dim() == 2 else values.permute(2, 0, 1).contiguous()


def _is_text(value: object) -> bool:
    return isinstance(value, str) or (isinstance(value, np.ndarray) and value.dtype.kind == "U")


def fetch_samples(data: Any, indices: Sequence[int]) -> Any:
    """The samples at some indices, read as a DataLoader does."""
    with reading(data):
        return data.__getitems__(list(indices)) if getattr(data, "__getitems__", None) else [data[i] for i in indices]


def iter_with_progress(length: int, batch_size: int, subject: str) -> Iterator[range]:
    """The indices of all samples, in batches. `subject` names what is read, such as "samples of Photos".

    If reading takes long, it shows on stderr how much of the data set has been read.
    """
    began = monotonic()
    next_line = SILENT_SECONDS
    for start in range(0, length, batch_size):
        seconds = monotonic() - began
        if start and seconds >= next_line and os.environ.get("RANK", "0") == "0":
            left = seconds * (length - start) / start
            sys.stderr.write(f"reading {subject}: {start:,} of {length:,}, about {left:.0f} s left\n")
            next_line = seconds + min(seconds, MAX_PAUSE_SECONDS)
        note_progress()
        yield range(start, min(start + batch_size, length))
