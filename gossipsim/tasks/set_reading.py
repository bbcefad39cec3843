"""Reads the sets of a :class:`~gossipsim.tasks.DatasetTask`: into tensors, or as indices for loading batches.

Texts are always loaded batch by batch, since a tokenizer pads each batch to its own length.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TypedDict

import torch
from torch.utils.data import TensorDataset

from gossipsim.data.columns import Column, Values
from gossipsim.data.in_memory import Held, convert_tensors, to_tensor_dataset
from gossipsim.data.problem import ROLES
from gossipsim.data.ratings import convert_ratings, reads_ratings
from gossipsim.data.sources import Collate, Sources
from gossipsim.data.stand_ins import pad_dataset, pad_targets
from gossipsim.tasks.batches import read_labels
from gossipsim.tasks.input_choice import PIXEL_VALUES, RAW_IMAGE_NAMES, InputChoice, find_usual_input
from gossipsim.tasks.model_loss import LABELS
from gossipsim.tasks.outputs import IGNORE_INDEX
from gossipsim.tasks.sets import Sets
from gossipsim.tasks.text_batches import TextCollator
from gossipsim.tasks.text_samples import TextReading, find_text_reading, has_token_ids
from gossipsim.utils.files.labels import MAX_SURE_CLASSES
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded
from gossipsim.world.hosting import Hosting, RankFailed

_BUDGET_NOTE = WarningText(
    "memory-use",
    "the samples do not fit into the memory of this process, and are read for each batch; with more memory or fewer "
    "ranks per host they are held, which is faster and can change the last bits",
)


Names = tuple[str | None, Any]
"""The keys of the input and of the target in samples."""


class Contents(TypedDict, total=False):
    """The attributes of a task that come from its sets."""

    train: Any
    val: Any
    test: Any
    batches: Sources
    input_shape: tuple[int, ...]
    classifies: bool
    classes: tuple[str, ...]
    entries: tuple[str, ...]
    input_choice: InputChoice
    loop_only: str | None
    assumptions: tuple[str, ...]
    texts: TextCollator
    _reading: TextReading
    _sets: Sets
    _names: Names
    _input_name: str | None
    _has_booleans: bool
    _ignores: bool


def read_sets(sets: Sets, names: Names, groups: str | None, *, may_hold: bool) -> Contents:
    """Holds the samples if they can be stacked, and otherwise indexes them. Collective."""
    if may_hold and all(sets.hosting.gather_ranks("stacking", sets.can_be_stacked())):
        try:
            return hold_sets(sets, names, groups, ())
        except RankFailed:
            raise
        except ValueError:  # samples of different shapes are valid if they never share a batch
            if has_token_ids(sets.local[0]):
                return read_texts(sets, names, groups, as_written=True)
            if not sets.per_node and all(source.loader is None for source in sets.all):
                if (contents := _hold_transformed_images(sets, names, groups)) is None:
                    raise
                return contents
    sets.check_not_empty()
    for source in sets.local:
        source.hold()
    return index_sets(sets)


def _hold_transformed_images(sets: Sets, names: Names, groups: str | None) -> Contents | None:
    """Holds `pixel_values` next to raw images that differ in size or mode. None for other samples."""
    if names[0] is not None:
        return None
    with suppress(ValueError):  # the caller reports the error about the usual input
        contents = hold_sets(sets, (PIXEL_VALUES, names[1]), groups, ())
        usual = find_usual_input(contents.get("entries", ()))
        if usual is not None and usual in RAW_IMAGE_NAMES:
            choice = InputChoice(PIXEL_VALUES, usual, contents["input_shape"])
            return contents | Contents(input_choice=choice, _names=(PIXEL_VALUES, names[1]))
    return None


def hold_sets(sets: Sets, names: Names, groups: str | None, entries: Sequence[str]) -> Contents:
    """Reads the data sets into tensors, with these further entries of the samples in the inputs."""
    datasets = _read_tensors(sets, names, entries)
    input_name, *others = getattr(datasets["train"], "entries", ()) or (None,)
    if input_name is None and names[1] is not None:
        raise ValueError(f"target={names[1]!r} has no effect: the samples have no named entries; remove it")
    classes = _collect_classes(datasets, sum(map(len, sets.sources["train"])), sets.hosting)
    train, val, test = (None if data is None else _index_targets(data, classes) for data in datasets.values())
    assert train is not None
    if sets.hosting.rows is not None:
        train = pad_dataset(train, *sets.locate_hosted())
    inputs, targets = train.tensors
    classifies = not targets.is_floating_point()
    ignores = classifies and any(may_ignore(data.tensors[1]) for data in (train, val, test) if data is not None)
    loop_only = getattr(inputs, "loop_only", None)
    if loop_only is None and ignores:
        loop_only = f"labels of {IGNORE_INDEX} are ignored, and their number can differ between nodes"
    contents = Contents(
        train=train,
        val=val,
        test=test,
        input_shape=tuple(inputs.shape[1:]),
        classifies=classifies,
        classes=classes,
        entries=tuple(name for name in others if name not in (groups, *entries)),
        loop_only=loop_only,
        _input_name=input_name,
        _has_booleans=datasets["train"].tensors[1].dtype == torch.bool,
        _ignores=ignores,
    )
    if any(isinstance(data, Held) and data.samples.exceeds_budget for data in datasets.values()):
        contents["assumptions"] = (_BUDGET_NOTE,)
    return contents


def index_sets(sets: Sets) -> Contents:
    """Makes the tensors of each set (indices, labels)."""
    batches = Sources(sets.all)
    labels = read_labels(sets.local, sets.target, sets.hosting)
    if (rows := sets.hosting.rows) is not None:
        count = rows.stop - rows.start
        labels = torch.cat([pad_targets(labels[:count], *sets.locate_hosted()), labels[count:]])
    datasets = {}
    starts = iter(batches.starts)
    for role, sources in sets.sources.items():
        index = torch.cat([next(starts) + (torch.arange(len(s)) if role == "train" else s.evaluated) for s in sources])
        datasets[role] = TensorDataset(index, labels[index])
    with seeded(0, None, "data set"):
        sample = sets.local[0].samples([0])[0]
    input_shape = tuple(getattr(sample[0] if isinstance(sample, tuple | list) else sample, "shape", ()))
    if sets.hosting.size > 1:
        input_shape = tuple(sets.hosting.gather_ranks("input shape", input_shape)[0])
    return Contents(
        train=datasets["train"],
        val=datasets.get("val"),
        test=datasets.get("test"),
        batches=batches,
        input_shape=input_shape,
        classifies=not labels.is_floating_point(),
        _ignores=True,
    )


def read_texts(
    sets: Sets,
    names: Names,
    groups: str | None,
    tokenizer: Any = None,
    max_length: int | None = None,
    collate: Collate | None = None,
    *,
    as_numbers: bool = False,
    as_written: bool,
) -> Contents:
    """Prepares samples that are tokenized or padded batch by batch. See :func:`find_text_reading` for the options."""
    sets.check_not_empty()
    has_template = bool(getattr(tokenizer, "chat_template", None))
    reading = find_text_reading(
        sets.sources,
        (*names, groups),
        sets.hosting,
        has_template=has_template,
        as_numbers=as_numbers,
        as_written=as_written,
    )
    layout = reading.layout
    sets = sets.with_conversion(reading.convert)
    sets.target = None if layout.form == "completion" or layout.per_token else layout.target
    return index_sets(sets) | Contents(
        input_shape=(max_length,) if max_length else (),
        classes=layout.label_names,
        assumptions=reading.warnings,
        texts=TextCollator(layout, tokenizer, max_length, collate),
        _reading=reading,
        _sets=sets,
        _names=(None, None if collate else LABELS),
    )


def _read_tensors(sets: Sets, names: Names, entries: Sequence[str]) -> dict[str, Any]:
    """The local samples of each role as tensors. Raises ValueError on all ranks if they cannot be stacked."""
    datasets: dict[str, Any] = {}
    hosting = sets.hosting
    for role in ROLES:
        data = sets.dataset(role) if role in sets.sources else None
        try:
            datasets[role] = None if data is None else to_tensor_dataset(data, names, entries)
        except ValueError as error:
            hosting.gather_ranks("shapes", None)
            raise ValueError(f"{role} {error}") from error
    train = datasets["train"]
    forms = [isinstance(train, Held), *(f"{tensor.dtype} {tuple(tensor.shape[1:])}" for tensor in train.tensors)]
    by_rank = hosting.gather_ranks("shapes", forms)
    if None in by_rank or len({tuple(form.partition(" ")[2] for form in other[1:]) for other in by_rank}) > 1:
        raise ValueError("train has samples of different shapes on different ranks")
    if (rank := next((rank for rank, other in enumerate(by_rank) if other != by_rank[0]), None)) is not None:
        raise RankFailed(f"train differs in its type between ranks 0 and {rank}; use the same class and dtypes")
    return datasets


def _collect_classes(datasets: Mapping[str, Any], samples: int, hosting: Hosting) -> tuple[str, ...]:
    """The sorted labels of all sets on all ranks, if they are strings. `samples` is the size of the training set."""
    names = {role: getattr(data, "classes", ()) for role, data in datasets.items() if data is not None}
    classes = sorted(set().union(*names.values()))
    if classes and not all(names.values()):
        string_role, number_role = (
            next(role for role, labels in names.items() if bool(labels) is has_strings) for has_strings in (True, False)
        )
        raise ValueError(
            f"the targets of {string_role} are strings, such as {classes[0]!r}, but those of {number_role} are numbers"
        )
    classes = sorted(set().union(*hosting.gather_ranks("labels", classes)))
    if len(classes) > max(MAX_SURE_CLASSES, samples / 2):
        raise ValueError(
            f"train has {samples} samples, and its targets are {len(classes)} distinct strings, such as "
            f"{classes[0][:40]!r}, too many for classes; choose another entry as target"
        )
    return tuple(classes)


def _index_targets(data: Any, classes: Sequence[str]) -> Any:
    """The data set with class indices (int64) as targets, unless they are quantities."""
    if reads_ratings() and not classes:
        return convert_tensors(data, convert_ratings)
    if classes:
        indices = torch.tensor([classes.index(name) for name in data.classes])
        return convert_tensors(data, lambda inputs, targets: (inputs, indices[targets]))
    if data.tensors[1].is_floating_point() or data.tensors[1].dtype == torch.int64:
        return data
    return convert_tensors(data, lambda inputs, targets: (inputs, targets.to(torch.int64)))


def may_ignore(targets: Values) -> bool:
    """Whether there may be ignored labels."""
    return isinstance(targets, Column) or bool((targets == IGNORE_INDEX).any())
