"""Samples of texts or tokens: reads them from the forms in which users have them, and finds their entries and labels.

{"text": "...", "label": "sport"}               a class, a number, or a list of 0 and 1; optionally a "text_pair"
{"text": "..."}                                 language modeling
{"prompt": "...", "completion": "..."}          language modeling of the completion
{"text": ["a", "b"], "label": ["O", "LOC"]}     a class per word
{"input_ids": [5, 6, 7], "labels": ...}         already tokenized
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from os import PathLike, fspath
from typing import Any, Literal

from torch.utils.data import Subset

from gossipsim.data.forms import is_frame
from gossipsim.data.in_memory import READ_BATCH_SIZE, TARGET_NAMES, fetch_samples
from gossipsim.data.progress import iter_with_progress
from gossipsim.data.sources import Source
from gossipsim.files.cells import parse_number
from gossipsim.files.records import Cell, read_records
from gossipsim.spec import did_you_mean
from gossipsim.utils.streams import seeded
from gossipsim.world.hosting import Hosting

TOKENS = "input_ids"

_INPUT_NAMES = (TOKENS, "prompt", "text", "sentence", "tokens")
_TARGET_NAMES = ("labels", *TARGET_NAMES, "ner_tags", "tags")

MAX_SURE_CLASSES = 20
"""Number of distinct string targets that are always accepted as classes; more must occur repeatedly."""


@dataclass(frozen=True)
class TextLayout:
    """The entries of the samples, and their labels.

    Attributes:
        form: What the input is. "completion" is a text whose target is a text, too.
        target: The name of the label or the completion; None without one.
        label_names: The names of the classes, if they have any.
        per_token: Whether there is a class for each word or token.
        num_outputs: The number of classes, or of numbers per label; None without labels.
    """

    form: Literal["text", "words", "completion", "tokens"]
    input: str
    target: str | None
    label_names: tuple[str, ...] = ()
    per_token: bool = False
    num_outputs: int | None = None


def read_text_sets(sets: Mapping[str, Any], target: str | int | None, hosting: Hosting) -> dict[str, Any]:
    """Replaces files, DataFrames, dicts of columns and (texts, labels) by lists of dicts. Collective."""
    datasets = {name: _list_records(name, data) for name, data in sets.items()}
    files = [datasets[name] for name, data in sets.items() if isinstance(data, str | PathLike)]
    cells = [
        (record, key)
        for records in files
        for record in records
        if (key := _find_entry(record, target, _TARGET_NAMES)) and isinstance(record.get(key), Cell)
    ]
    numbers = [parse_number(record[key]) for record, key in cells]
    kinds = {"text" if n is None else "integer" if n.is_integer() else "float" for n in numbers}
    kinds = set().union(*hosting.gather_ranks("kinds of cells", sorted(kinds)))
    for (record, key), number in zip(cells, numbers, strict=True):
        is_text = number is None or "text" in kinds
        record[key] = record[key].strip() if is_text else number if "float" in kinds else int(number or 0)
    for record in (record for records in files for record in records):
        record.update({key: str(value) for key, value in record.items() if isinstance(value, Cell)})
    return datasets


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


def find_text_layout(
    sources: Mapping[str, Sequence[Source]], names: tuple[str | None, str | int | None], hosting: Hosting
) -> TextLayout:
    """Reads all samples of this rank once. Collective.

    Args:
        sources: The sources of each role.
        names: The entries that the user has named as the input and the target.

    Raises:
        ValueError: Names the set and the sample at fault.
    """
    local = [(role, source) for role, of_role in sources.items() for source in of_role if not source.is_remote]
    labels: set[Any] = set()
    width = 0
    with seeded(0, None, "data set"):
        layout = _find_entries(fetch_samples(local[0][1].dataset, [0])[0], *names)
        for role, source in local:
            for sample in _iter_checked_samples(role, source, layout):
                if layout.target is not None and layout.form != "completion":
                    label = to_python(sample[layout.target])
                    labels.update(label if isinstance(label, list) else [label])
                    width = len(label) if isinstance(label, list) else 0
    if layout.target is None or layout.form == "completion":
        return layout
    texts = sorted(label for label in labels if isinstance(label, str))
    numbers = [label for label in labels if not isinstance(label, str)]
    summary = [texts, max(numbers, default=None), any(isinstance(number, float) for number in numbers), width]
    by_rank, maxima, has_floats, widths = zip(*hosting.gather_ranks("labels of texts", summary), strict=True)
    texts, maxima = sorted(set().union(*by_rank)), tuple(value for value in maxima if value is not None)
    if texts and maxima:
        raise ValueError(f"{layout.target} has both strings, such as {texts[0]!r}, and numbers; use one kind")
    if layout.form == "text" and len(texts) > max(MAX_SURE_CLASSES, sum(map(len, sources["train"])) / 2):
        return replace(layout, form="completion")
    layout = replace(layout, per_token=layout.form != "text" and bool(widths[0]) and not any(has_floats))
    if texts:
        return replace(layout, label_names=tuple(texts), num_outputs=len(texts))
    if any(has_floats) or (layout.form == "text" and widths[0]):
        return replace(layout, num_outputs=widths[0] or 1)
    declared = _read_declared_names(local[0][1].dataset, layout.target)
    return replace(layout, label_names=declared, num_outputs=len(declared) or max(2, 1 + int(max(maxima, default=0))))


def to_python(value: Any) -> Any:
    """A tensor, an array or a tuple as a list or a number."""
    return value.tolist() if hasattr(value, "tolist") else list(value) if isinstance(value, tuple) else value


def _find_entry(sample: Mapping[str, Any], requested: str | int | None, usual: Sequence[str]) -> str | None:
    if requested is not None:
        return str(requested)
    by_lower_case = {str(name).lower(): name for name in sample}
    return next((by_lower_case[name] for name in usual if name in by_lower_case), None)


def _find_entries(sample: object, input_name: str | None, target_name: str | int | None) -> TextLayout:
    """The layout without the labels, from one sample."""
    if not isinstance(sample, Mapping):
        raise ValueError(
            f'train has samples of the type {type(sample).__name__}; a tokenizer needs dicts with "text" and "label", '
            'or with "prompt" and "completion"'
        )
    keys = list(map(str, sample))
    for param, name in {"input": input_name, "target": target_name}.items():
        if name is not None and name not in sample:
            raise ValueError(f"{param}={name!r}: the samples have {', '.join(keys)}{did_you_mean(str(name), keys)}")
    target = _find_entry(sample, target_name, _TARGET_NAMES)
    texts = [key for key, value in sample.items() if isinstance(value, str) and key != target]
    name = _find_entry(sample, input_name, _INPUT_NAMES) or (texts[0] if len(texts) == 1 else None)
    if name is None:
        raise ValueError(
            f'train has samples with {", ".join(keys)}; call the text "text", or name it as the input of a DatasetTask'
        )
    if name == TOKENS:
        return TextLayout("tokens", name, target)
    if target_name in (None, "completion") and (completion := _find_entry(sample, None, ["completion"])):
        return TextLayout("completion", name, completion)
    return TextLayout("words" if isinstance(to_python(sample[name]), list) else "text", name, target)


def _iter_checked_samples(role: str, source: Source, layout: TextLayout) -> Iterator[Mapping[str, Any]]:
    for indices in iter_with_progress(len(source), READ_BATCH_SIZE, f"texts of {role}"):
        for index, sample in zip(indices, fetch_samples(source.dataset, indices), strict=True):
            if problem := _find_problem(sample, layout):
                raise ValueError(f"{role} has {problem} in sample {index + 1} of {len(source)}; correct or remove it")
            yield sample


def _find_problem(sample: Mapping[str, Any], layout: TextLayout) -> str | None:
    """What is wrong with a sample, or None."""
    values = {name: to_python(sample.get(name)) for name in (layout.input, layout.target) if name is not None}
    for name, value in values.items():
        if value is None or value in ("", []) or value != value:  # noqa: PLR0124  NaN marks missing cells
            return f"no {name}"
    text, label = values[layout.input], values.get(layout.target or "")
    if layout.form in ("text", "completion") and not isinstance(text, str):
        return f"a {type(text).__name__} as {layout.input}"
    if layout.form == "completion" and not isinstance(label, str):
        return f"a {type(label).__name__} as {layout.target}"
    if layout.form == "words" and not (isinstance(text, list) and all(isinstance(word, str) for word in text)):
        return f"a {layout.input} that is neither a string nor a list of words"
    if layout.form == "words" and isinstance(label, list) and len(label) != len(text):
        return f"{len(label)} labels for {len(text)} words"
    parts = label if isinstance(label, list) else [] if label is None else [label]
    is_valid = all(isinstance(part, str | int | float) for part in parts)
    return None if is_valid else f"a {layout.target} that is neither a string nor a number"


def _read_declared_names(dataset: Any, target: str | None) -> tuple[str, ...]:
    """The names of a ClassLabel of Hugging Face; none for other data."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    features = getattr(dataset, "features", None)
    feature = features.get(target) if isinstance(features, Mapping) else None
    return tuple(getattr(getattr(feature, "feature", feature), "names", ()))
