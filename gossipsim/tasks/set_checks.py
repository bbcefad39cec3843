"""Checks for two common mistakes with torchvision's data sets.

Folders can number their classes differently, and held-out data can be augmented like the training data.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from torch.utils.data import ConcatDataset, Subset

from gossipsim.data.samples import Randomness, fetch_samples, find_randomness
from gossipsim.data.sources import Source
from gossipsim.spec.config.origins import config_error
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded
from gossipsim.world.hosting import Hosting

_SAMPLES_PER_CLASS = 3
"""Several, since a transform may add noise to the labels."""

_MAX_NAMED_CLASSES = 4


def _list_bases(dataset: Any) -> list[Any]:
    """The data sets that subsets and concatenations take their samples from. A subclass may change these."""
    if type(dataset) is Subset:
        return _list_bases(dataset.dataset)
    if type(dataset) is ConcatDataset:
        return [base for part in dataset.datasets for base in _list_bases(part)]
    return [dataset]


def check_augmented_sets(
    sources: Mapping[str, Sequence[Source]], fractions: Collection[str], cause: Randomness
) -> list[str]:
    """For random training data: checks that no held-out set takes its samples from the same data sets.

    Args:
        fractions: The roles that were given as a fraction of the training data.

    Returns:
        A warning if the user has cut such a set.

    Raises:
        ConfigError: Such a set is a fraction.
    """
    bases = {
        role: {id(base) for source in own if not source.is_remote for base in _list_bases(source.dataset)}
        for role, own in sources.items()
    }
    train = bases.pop("train")
    roles = [role for role, own in bases.items() if train and train <= own]
    if cause == "global":  # a data set may transform only its training samples; reading would advance its own generator
        roles = [role for role in roles if any(find_randomness(own.samples, len(own)) for own in sources[role])]
    if not roles:
        return []
    remedy = (
        "move those transforms to augment=, as in augment=gs.data.RandomCrop(4), or pass a separate set without them"
    )
    for role in roles:
        if role in fractions:
            raise config_error(
                f"task.params.{role}",
                f"a fraction of the training set has its random transforms, so its metrics would be too poor; "
                f"{remedy}; if the noise is intended, cut the set with torch.utils.data.random_split",
            )
    problem = f"the samples for {' and '.join(roles)} come from the training set and have its random transforms"
    return [WarningText("evaluation-data", f"{problem}, so their metrics are too poor; {remedy}")]


def check_class_numbers(
    sources: Mapping[str, Sequence[Source]], clients: Mapping[str, Sequence[str]], hosting: Hosting
) -> list[str]:
    """Checks that the samples of a class have one label in all data sets. Collective.

    Returns:
        A warning if the data sets agree on the numbers of the classes, and the user's code changes the labels.

    Raises:
        ValueError: The labels of a class differ, and so do its numbers in `class_to_idx`.
    """
    bases = {id(base): (place, base) for place, base in reversed(list(_name_bases(sources, clients)))}
    signatures = hosting.gather_nodes("class names", [_describe_classes(base) for _, base in bases.values()])
    if len(signatures) < 2 or (None not in signatures and len(set(signatures)) == 1):
        return []  # no sample needs to be read

    labels = [(place, _read_labels(base)) for place, base in bases.values()]
    places: dict[str, dict[int, str]] = defaultdict(dict)
    numbers: dict[str, set[int]] = defaultdict(set)
    for place, by_class in sorted(hosting.gather_nodes("class labels", labels), key=lambda pair: pair[0]):
        for name, (label, number) in by_class.items():
            places[name].setdefault(label, place)
            numbers[name].add(number)
    conflicts = {name: by_label for name, by_label in sorted(places.items()) if len(by_label) > 1}
    if not conflicts:
        return []
    listed = _describe_conflicts(conflicts)
    if any(len(numbers[name]) > 1 for name in conflicts):
        raise ValueError(
            f"the data sets number their classes differently ({listed}); give each ImageFolder a folder for every "
            "class and allow_empty=True, or a target_transform that maps its labels to one list of classes; if the "
            "numbers are meant to differ, set class_to_idx of the data sets to None"
        )
    # Studies of concept shift permute the labels of each site on purpose.
    text = f"the data sets label their classes differently ({listed}); unless that is intended, give all of them"
    return [WarningText("label-reading", f"{text} the same target_transform")]


def _describe_conflicts(conflicts: Mapping[str, Mapping[int, str]]) -> str:
    """The first classes, each with its labels and the data sets that have them."""
    texts = []
    for name, by_label in conflicts.items():
        labels = " and ".join(f"{label} in {place}" for label, place in by_label.items())
        texts.append(f"{name} is {labels}")
    if len(texts) > _MAX_NAMED_CLASSES:
        texts[_MAX_NAMED_CLASSES:] = [f"{len(texts) - _MAX_NAMED_CLASSES} more"]
    return "; ".join(texts)


def _name_bases(
    sources: Mapping[str, Sequence[Source]], clients: Mapping[str, Sequence[str]]
) -> Iterator[tuple[str, Any]]:
    """The data sets that name their classes, with their places in messages."""
    for role, own in sources.items():
        for node, source in enumerate(own):
            owner = clients[role][node] if role in clients else f"node {node}"
            place = f"{role} of {owner}" if len(own) > 1 else role
            bases = [] if source.is_remote else _list_bases(source.dataset)
            for index, base in enumerate(bases):
                with suppress(Exception):  # it is a property in some classes, which subclasses may not support
                    if isinstance(base.class_to_idx, Mapping):
                        yield (f"part {index + 1} of {place}" if len(bases) > 1 else place), base


def _describe_classes(dataset: Any) -> str | None:
    """A text that is equal for data sets with the same numbers; None if only their samples can tell."""
    return None if getattr(dataset, "target_transform", None) else repr(dataset.class_to_idx)


def _read_labels(dataset: Any) -> dict[str, tuple[int, int]]:
    """By class, the label of its samples and its number. Empty unless samples are pairs of an input and a number."""
    labels = {}
    with suppress(Exception), seeded(0, None, "data set"):  # training reports what is wrong with a sample
        indices = defaultdict(list)
        for index, name in enumerate(_list_sample_classes(dataset)):
            indices[name].append(index)
        for name, own in indices.items():
            first, *others = {int(sample[1]) for sample in fetch_samples(dataset, own[:_SAMPLES_PER_CLASS])}
            if not others and first >= 0:
                labels[str(name)] = first, int(dataset.class_to_idx[name])
    return labels


def _list_sample_classes(dataset: Any) -> list[str]:
    """The class of each sample. Folders are more reliable than `targets`, which users edit to correct the numbers."""
    if hasattr(dataset, "samples") and hasattr(dataset, "root"):
        root = os.path.expanduser(dataset.root)
        folders = [str(path).removeprefix(root).lstrip(os.sep).partition(os.sep)[0] for path, _ in dataset.samples]
        if set(folders) <= dataset.class_to_idx.keys():
            return folders
    names = {number: name for name, number in dataset.class_to_idx.items()}
    return [names[int(target)] for target in dataset.targets]
