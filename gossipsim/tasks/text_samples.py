"""Samples of texts or tokens: reads them from the forms in which users have them, checks them, and converts them.

:mod:`~gossipsim.tasks.text_entries` finds their entries, and :mod:`~gossipsim.tasks.text_labels` reads their labels.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from os import PathLike, fspath
from typing import Any, Literal

import torch
from torch.utils.data import Subset

from gossipsim.data.forms import is_frame
from gossipsim.data.samples import READ_BATCH_SIZE, fetch_samples, iter_with_progress
from gossipsim.data.sources import Source
from gossipsim.tasks.text_entries import (
    CHAT_NAMES,
    LABEL_NAMES,
    MESSAGES,
    TOKENS,
    Sample,
    TextEntries,
    find_entries,
    find_entry,
    format_instruction,
    has_messages,
    is_answer_name,
    list_messages,
    to_python,
    warn_unused_entries,
)
from gossipsim.tasks.text_labels import Labels, SeenLabels, interpret_labels, interpret_list_labels
from gossipsim.utils.files.records import Cell, Record, check_nesting, read_records
from gossipsim.utils.streams import seeded
from gossipsim.world.hosting import Hosting

MAX_TEXT_LENGTH = 10_000_000
"""Characters in one text. A tokenizer reads all of them for each batch before it cuts the text."""

_MAX_COUNTED_VALUES = 1000

Sources = Mapping[str, Sequence[Source]]


@dataclass(frozen=True)
class TextLayout:
    """The entries of the samples that the collator gets, and their labels.

    Attributes:
        form: What the input is. "completion" is a text whose target is a text, too.
        target: The name of the label or the completion; None without one.
        label_names: The names of the classes, if they have any.
        per_token: Whether there is a class for each word or token.
        num_outputs: The number of classes, or of numbers per label; None without labels.
    """

    form: Literal["text", "words", "completion", "tokens", "chat"]
    input: str
    target: str | None
    label_names: tuple[str, ...] = ()
    per_token: bool = False
    num_outputs: int | None = None


@dataclass(frozen=True)
class TextReading:
    """How the user's samples are read.

    Attributes:
        has_template: Whether the tokenizer has a chat template.
        warnings: Guesses, and unused entries that seem to matter.
    """

    entries: TextEntries
    labels: Labels
    has_template: bool
    warnings: tuple[str, ...]

    @property
    def layout(self) -> TextLayout:
        """The layout of the results of :meth:`convert`."""
        entries, labels = self.entries, self.labels
        if entries.form == "chat" or (entries.form == "instruction" and self.has_template):
            return TextLayout("chat", MESSAGES, None)
        form = "completion" if entries.form == "instruction" else entries.form
        return TextLayout(form, entries.input, entries.target, labels.names, labels.per_token, labels.num_outputs)

    def convert(self, sample: Sample) -> Sample:
        """A sample as the collator takes it."""
        entries = self.entries
        if self.layout.form == "chat":
            used = (*entries.inputs, entries.target)
            rest = {name: to_python(value) for name, value in sample.items() if name not in used}
            return rest | {MESSAGES: list_messages(entries, sample)}
        if entries.target is None or (entries.form == "tokens" and self.labels.per_token):
            return sample
        target = self.labels.convert(to_python(sample[entries.target]))
        converted = {**sample, entries.target: target if entries.has_labels else str(target)}
        if entries.form == "instruction":
            converted[entries.input] = format_instruction(entries, sample)
        return converted

    def as_regression(self) -> TextReading:
        """The reading in which classes that are whole numbers are quantities."""
        indices = torch.tensor(list(self.labels.values.values()))
        values = dict(zip(self.labels.values, self.labels.to_numbers(indices).tolist(), strict=True))
        warnings = tuple(warning for warning in self.warnings if warning != self.labels.note)
        return replace(self, labels=Labels(1, values=values), warnings=warnings)

    def as_completions(self) -> TextReading:
        """The reading in which the labels are the texts that a language model writes."""
        warnings = tuple(warning for warning in self.warnings if warning != self.labels.note)
        entries = replace(self.entries, form="completion")
        return TextReading(entries, Labels(None), self.has_template, warnings)

    @property
    def may_have_answers(self) -> bool:
        """Whether the labels are single values with the name of an answer, such as "yes" and "no" under "response"."""
        is_single = not self.labels.marks_classes and bool(self.labels.names or self.labels.values)
        return self.entries.form == "text" and is_single and is_answer_name(self.entries.target)

    def describe(self, objective: str | None) -> str:
        """What a model learns, in one line. `objective` is that of a language model."""
        entries, labels = self.entries, self.labels
        inputs = " + ".join(entries.inputs)
        mapping = f"{inputs} -> {entries.target}"
        if self.layout.form == "chat":
            turns = mapping if entries.target else f"the assistant's turns in {entries.input}"
            return f"chat model: {turns}, with the tokenizer's chat template"
        if objective == "sequence to sequence":
            return f"sequence-to-sequence model: {mapping}"
        if objective is not None or labels.num_outputs is None:
            learned = inputs if entries.has_labels or entries.target is None else mapping
            return f"{objective or 'causal'} language model: {learned}"
        return labels.describe(mapping)


def read_text_sets(sets: Mapping[str, Any], target: str | int | None) -> dict[str, Any]:
    """Replaces files, DataFrames, dicts of columns and (texts, labels) by lists of dicts."""
    datasets = {name: _list_records(name, data) for name, data in sets.items()}
    for name, data in sets.items():
        if isinstance(data, str | PathLike) and datasets[name]:
            _convert_cells(datasets[name], target)
    return datasets


def _convert_cells(records: list[Record], target: str | int | None) -> None:
    """Makes strings of the cells of a CSV file. Labels stay cells, and columns of labels or chats may hold lists."""
    label = find_entry(records[0], target, LABEL_NAMES)
    for name in [name for name, value in records[0].items() if isinstance(value, Cell)]:
        if name.lower() in (*LABEL_NAMES, *CHAT_NAMES) and all(isinstance(_parse_list(r[name]), list) for r in records):
            convert: Any = _parse_list
        else:
            convert = Cell if name == label else str
        for record in records:
            record[name] = convert(record[name])


def _parse_list(text: str) -> Any:
    """The list that a text spells in JSON or, as pandas writes it, with single quotes. Otherwise the text."""
    if text.startswith("["):
        check_nesting(text, f"the cell {text[:20]}...")
        for spelling in (text, text.replace("'", '"')):
            with suppress(ValueError):
                return json.loads(spelling)
    return text


def _list_records(name: str, data: Any) -> Any:
    if isinstance(data, str | PathLike):
        return read_records(fspath(data))
    if is_frame(data):
        return data.astype(object).where(data.notna(), None).to_dict("records")
    if isinstance(data, Mapping) and hasattr(data, "num_rows"):
        raise ValueError(f"{name} has the splits {', '.join(data)}; choose one of them")
    if isinstance(data, tuple) and len(data) == 2 and not isinstance(data[0], str | Mapping):
        data = dict(zip(("text", "label"), data, strict=True))
    if isinstance(data, Mapping):
        if len({len(column) for column in data.values()}) > 1:
            raise ValueError(f"{name} has columns of different lengths; all need one value per sample")
        return [dict(zip(data, row, strict=True)) for row in zip(*data.values(), strict=True)]
    is_of_strings = isinstance(data, list | tuple) and data and isinstance(data[0], str)
    return [{"text": text} for text in data] if is_of_strings else data


def has_token_ids(source: Source) -> bool:
    """Whether the samples of a source are dicts with `input_ids`."""
    if isinstance(source.dataset, Mapping) or not len(source):
        return False
    with seeded(0, None, "data set"):
        sample = source.samples([0])[0]
    return isinstance(sample, Mapping) and TOKENS in sample


def find_text_reading(
    sources: Sources,
    names: tuple[str | None, str | int | None, str | None],
    hosting: Hosting,
    *,
    has_template: bool,
    as_numbers: bool,
    as_written: bool,
) -> TextReading:
    """Reads all samples of this rank. Collective, unless `hosting` has one rank.

    Args:
        sources: The sources of each role.
        names: The entries that the user has named as the input, the target and the groups.
        as_numbers, as_written: See :func:`~gossipsim.tasks.text_labels.interpret_labels`.

    Raises:
        ValueError: Names the set and the sample at fault.
    """
    dataset = next(source.dataset for source in sources["train"] if not source.is_remote)
    with seeded(0, None, "data set"):
        first = fetch_samples(dataset, [0])[0]
        entries = find_entries(first, *names[:2])
        seen, recurring = _survey_samples(sources, entries)
    labels = Labels(None)
    if entries.has_labels:
        name, seen = str(entries.target), seen.gather(hosting, str(entries.target))
        declared, samples = _read_declared_names(dataset, name), sum(map(len, sources["train"]))
        if seen.widths:
            labels = interpret_list_labels(seen, name, declared, of_text=entries.form == "text")
        else:
            labels = interpret_labels(seen, name, declared, samples, as_numbers=as_numbers, as_written=as_written)
        # Answers that hardly recur are no classes, however small the set is.
        if is_answer_name(name) and not (labels.values or seen.widths) and 2 * len(labels.names) > samples:
            labels = Labels(None)
        if labels.num_outputs is None:
            entries = replace(entries, form="completion")
        if any(number != number for number in labels.values.values()):  # noqa: PLR0124  NaN
            _survey_samples(sources, entries, labels)  # raises on the rank that has the sample
    unused = {name: value for name, value in first.items() if name != names[2]}
    warnings = filter(None, [*warn_unused_entries(entries, unused, recurring), labels.note])
    return TextReading(entries, labels, has_template, tuple(warnings))


def _survey_samples(
    sources: Sources, entries: TextEntries, labels: Labels | None = None
) -> tuple[SeenLabels, list[str]]:
    """Checks the local samples. Returns their labels, and the other entries whose values recur as labels do."""
    seen, count = SeenLabels(), 0
    values: dict[str, set[int]] = defaultdict(set)
    for role, of_role in sources.items():
        for source in (source for source in of_role if not source.is_remote):
            for sample in _iter_checked_samples(role, source, entries, labels):
                count += 1
                if entries.has_labels:
                    seen.add(to_python(sample[str(entries.target)]))
                if entries.target is not None:
                    continue
                for name, value in sample.items():
                    if isinstance(value, str | int) and len(values[name]) < _MAX_COUNTED_VALUES:
                        values[name].add(hash(value))
    limit = min(count / 2, _MAX_COUNTED_VALUES - 1)
    return seen, [name for name, distinct in values.items() if 1 < len(distinct) <= limit]


def _iter_checked_samples(role: str, source: Source, entries: TextEntries, labels: Labels | None) -> Iterator[Sample]:
    for indices in iter_with_progress(len(source), READ_BATCH_SIZE, f"texts of {role}"):
        for index, sample in zip(indices, fetch_samples(source.dataset, indices), strict=True):
            if problem := _find_problem(sample, entries, labels):
                location = f" ({sample.location})" if isinstance(sample, Record) else ""
                raise ValueError(
                    f"{role} has {problem} in sample {index + 1} of {len(source)}{location}; correct or remove it"
                )
            yield sample


def _find_problem(sample: Sample, entries: TextEntries, labels: Labels | None) -> str | None:
    """What is wrong with a sample, or None. With `labels`, cells such as "NA" among numbers count as missing."""
    values = {name: to_python(sample.get(name)) for name in (entries.input, entries.target) if name is not None}
    if labels is not None:
        values[str(entries.target)] = labels.convert(values[str(entries.target)])
    for name, value in values.items():
        has_no_class = value == [] and name == entries.target and entries.form == "text"
        if not has_no_class and (value is None or value in ("", []) or value != value):  # noqa: PLR0124  NaN
            return f"no {name}"
        if entries.form != "tokens" and (length := _count_characters(value)) > MAX_TEXT_LENGTH:
            return f"a {name} of {length:,} characters (the limit is {MAX_TEXT_LENGTH:,})"
    if entries.form == "chat":
        return _find_chat_problem(sample, entries, values)
    return _find_type_problem(entries, values)


def _find_type_problem(entries: TextEntries, values: Mapping[str, Any]) -> str | None:
    text, label = values[entries.input], values.get(entries.target or "")
    if entries.form in ("text", "completion", "instruction") and not isinstance(text, str):
        return f"a {type(text).__name__} as {entries.input}"
    if entries.form in ("completion", "instruction") and not isinstance(label, str | int | float):
        return f"a {type(label).__name__} as {entries.target}"
    if entries.form == "words" and not (isinstance(text, list) and all(isinstance(word, str) for word in text)):
        return f"a {entries.input} that is neither a string nor a list of words or messages"
    if entries.form == "words" and isinstance(label, list) and len(label) != len(text):
        return f"{len(label)} labels for {len(text)} words"
    parts = label if isinstance(label, list) else [] if label is None else [label]
    is_valid = all(isinstance(part, str | int | float) for part in parts)
    return None if is_valid else f"a {entries.target} that is neither a string nor a number"


def _find_chat_problem(sample: Sample, entries: TextEntries, values: Mapping[str, Any]) -> str | None:
    for name, value in values.items():
        if not (has_messages(value) or (entries.target is not None and isinstance(value, str))):
            return f"a {name} that is not a list of messages with role and content"
    roles = dict.fromkeys(str(message["role"]) for message in list_messages(entries, sample))
    return None if "assistant" in roles else f'no message of the role "assistant", only of {", ".join(roles)},'


def _count_characters(value: object) -> int:
    """The length of a text, of some words, or of a chat."""
    parts = value if isinstance(value, list) else [value]
    texts = (part.get("content", part.get("value")) if isinstance(part, Mapping) else part for part in parts)
    return sum(len(text) for text in texts if isinstance(text, str))


def _read_declared_names(dataset: Any, target: str | None) -> tuple[str, ...]:
    """The names of a ClassLabel of Hugging Face; none for other data."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    features = getattr(dataset, "features", None)
    feature = features.get(target) if isinstance(features, Mapping) else None
    return tuple(getattr(getattr(feature, "feature", feature), "names", ()))
