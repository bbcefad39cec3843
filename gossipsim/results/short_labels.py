"""Shortens long default labels for display.

A default label of more than 30 characters keeps its class, and the parameters in which it differs from the experiment's
other entries of that class. A view shortens its results once, before it makes any text. Files keep the full labels.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Protocol, cast

from gossipsim.results.cells import Run, format_tuned_value, get_full_label
from gossipsim.results.coordinates import COMPONENTS
from gossipsim.results.matching import resolve_setting, select_runs
from gossipsim.results.private_paths import hide_paths
from gossipsim.spec.build import Spec, is_spec
from gossipsim.spec.config.names import format_candidate_name, format_spec, list_arguments, number_duplicates
from gossipsim.spec.config.sweep import get_tuned_path, is_spec_path

MAX_LABEL_LENGTH = 30

ShortLabels = dict[str, dict[str, str]]
"""For each setting, the short labels by their full ones."""


@dataclass
class LabelCache:
    """The work of :func:`shorten_labels` on one `Results`, which a script may plot or select from many times."""

    labels: ShortLabels | None = None  # only for a whole experiment
    shortened: LabeledRuns | None = None


class LabeledRuns(Protocol):
    """The part of an experiment's results that short labels depend on."""

    @property
    def runs(self) -> Sequence[Run]: ...

    @property
    def sources(self) -> Sequence[LabeledRuns]: ...

    @property
    def _label_cache(self) -> LabelCache: ...


def shorten_labels[Results: LabeledRuns](results: Results) -> Results:
    """The results with short labels. The whole experiment decides them, so `where` changes none."""
    cache = results._label_cache
    if cache.shortened is None:
        short_labels = _find_labels(results)
        if not any(short_labels.values()):
            return results
        cache.shortened = _relabel_results(results, short_labels)
    return cast(Results, cache.shortened)


def shorten_run_labels(runs: Sequence[Run]) -> list[Run]:
    """All runs of an experiment, with short labels."""
    short_labels = _choose_labels(runs)
    return _relabel_runs(runs, short_labels)


def restore_label(results: LabeledRuns, name: str, label: Any) -> Any:
    """The stored form of a label that views show for the setting `name`. Any other value is unchanged."""
    runs = shorten_labels(results).runs
    try:
        path = resolve_setting(name, runs)
    except ValueError:  # the selection reports it
        return label
    if path == "method":
        path = "optimizer"
    return get_full_label(runs[0], path, label) if runs else label


def select_by_any_label(results: LabeledRuns, name: str, wanted: Any) -> list[Run]:
    """:func:`select_runs`, where a short label counts if no stored label or class has its text."""
    with suppress(ValueError):
        return select_runs(results.runs, name, wanted)
    return select_runs(results.runs, name, restore_label(results, name, wanted))


def _find_labels(results: LabeledRuns) -> ShortLabels:
    """The short labels of the whole experiment; none if it is already shortened."""
    whole = results
    while len(whole.sources) == 1:
        whole = whole.sources[0]
    cache = whole._label_cache
    if cache.labels is None:
        is_shortened = any(run.full_labels for run in whole.runs)
        cache.labels = {} if is_shortened else _choose_labels(whole.runs)
    return cache.labels


def _choose_labels(runs: Sequence[Run]) -> ShortLabels:
    entries: dict[str, dict[str, list[Spec]]] = {}
    for run in runs:
        for path, label, spec in _list_parts(run):
            specs = entries.setdefault(path, {}).setdefault(label, [])
            if spec and spec not in specs:
                specs.append(spec)
    short_labels = {path: _shorten_entries(specs) for path, specs in entries.items()}
    if methods := short_labels.get("optimizer"):
        methods.update(_name_candidates(runs, methods))
    short_labels["cell"] = _name_cells(runs, short_labels)
    return short_labels


def _list_parts(run: Run) -> Iterator[tuple[str, str, Spec | None]]:
    """The setting, label and spec of each labeled part. A run that has not started has only its swept specs."""
    labeled_elsewhere = {path for path in run.swept if not path.endswith(".class")}
    if run.tuned:
        labeled_elsewhere.update(".".join(map(str, get_tuned_path(name))) for name in run.tuned["params"])
    for name in COMPONENTS:
        yield name, run.method_labels[name], _drop_paths(run.spec.get(name), name, labeled_elsewhere)
    for path, value in run.swept.items():
        if path in COMPONENTS or path in run.swept_labels:
            continue
        if is_spec(value):
            yield path, format_spec(value), dict(value)
        elif isinstance(value, str) and is_spec_path(path):
            yield path, format_spec(value), {"class": value}


def _drop_paths(value: Any, path: str, dropped: Collection[str]) -> Any:
    if not isinstance(value, dict):
        return value
    keys = [key for key in value if f"{path}.{key}" not in dropped]
    return {key: _drop_paths(value[key], f"{path}.{key}", dropped) for key in keys}


def _shorten_entries(entries: Mapping[str, Sequence[Spec]]) -> dict[str, str]:
    """The short labels of one setting, given the specs behind each label. An ambiguous label is not used."""
    unstarted = [label for label, specs in entries.items() if not specs]
    shortened = {}
    for label, specs in entries.items():
        if len(label) <= MAX_LABEL_LENGTH or not specs or not _is_default_label(label, specs[0]):
            continue
        if any(other.startswith(_name_class(specs[0])) for other in unstarted):
            continue  # the differences are not known yet
        rivals = [spec for other in entries if other != label for spec in entries[other]]
        texts = {format_spec(hide_paths(_keep_differences(spec, rivals))) for spec in specs}
        if len(texts) == 1:
            shortened[label] = texts.pop()
    counts = Counter([*entries, *shortened.values()])
    return {label: short for label, short in shortened.items() if counts[short] == 1}


def _is_default_label(label: str, spec: Spec) -> bool:
    """Whether a label only lists the class and the parameters of a spec.

    Runs do not record whether a name was given, and `gs.sweep` passes its default labels as names. A name by the user
    has words of its own, or leaves out a parameter.
    """
    if not label.startswith(f"{_name_class(spec)}("):
        return False
    is_cut = "..." in label
    if not is_cut and not all(name in label for name in spec.get("params") or {}):
        return False
    known_words = json.dumps([spec["class"], list_arguments(spec), "per run"], ensure_ascii=False, default=str)
    return all(word in known_words for word in re.findall(r"[^\W\d]+", label))


def _keep_differences(spec: Spec, rivals: Sequence[Any]) -> Spec:
    """A spec without the arguments that all rivals of its class share, at any depth."""
    namesakes = []
    for rival in rivals:
        other = {"class": rival} if isinstance(rival, str) else rival
        if is_spec(other) and _name_class(other) == _name_class(spec):
            namesakes.append(list_arguments(other))
    params = {}
    for name, value in list_arguments(spec).items():
        others = [arguments.get(name) for arguments in namesakes]
        if all(other == value for other in others):
            continue
        if is_spec(value) and not value.get("name"):
            params[name] = _keep_differences(dict(value), others)
        else:
            params[name] = value
    return {"class": spec["class"], "params": params}


def _name_class(spec: Mapping[str, Any]) -> str:
    return format_spec({"class": spec["class"]})


def _name_candidates(runs: Sequence[Run], methods: Mapping[str, str]) -> dict[str, str]:
    """The short label of each candidate's method, with its tuned values."""
    names = {}
    for run in runs:
        if run.tuned and run.tuned["optimizer"] in methods and run.labels["optimizer"] not in methods:
            values = dict(run.tuned["params"])
            values |= {name: format_tuned_value(value) for name, value in values.items() if isinstance(value, float)}
            names[run.labels["optimizer"]] = format_candidate_name(methods[run.tuned["optimizer"]], values)
    # Labels identify cells, so a candidate must not take the label of an untuned entry.
    taken = {methods.get(label, label) for label in {run.labels["optimizer"] for run in runs} - names.keys()}
    numbered = number_duplicates([*taken, *names.values()])
    return dict(zip(names, numbered[len(taken) :], strict=True))


def _name_cells(runs: Sequence[Run], short_labels: ShortLabels) -> dict[str, str]:
    names = {}
    for run in runs:
        name = run.labels["cell"]
        for path, value in run.swept.items():
            if short := _get_short_label(path, value, short_labels):
                name = name.replace(format_spec(value), short, 1)
        if name != run.labels["cell"]:
            names[run.labels["cell"]] = name
    return names


def _get_short_label(path: str, value: Any, short_labels: ShortLabels) -> str | None:
    if not is_spec(value):
        return None
    return short_labels.get(path, {}).get(format_spec(value))


def _relabel_results(results: Any, short_labels: ShortLabels) -> Any:
    sources = results.sources
    if len(sources) == 1:  # it has the winners and the styles
        sources = [shorten_labels(sources[0])]
    return replace(results, runs=_relabel_runs(results.runs, short_labels), sources=sources)


def _relabel_runs(runs: Sequence[Run], short_labels: ShortLabels) -> list[Run]:
    full_labels = {(path, short): full for path, labels in short_labels.items() for full, short in labels.items()}
    relabeled = []
    for run in runs:
        labels = {name: short_labels[name].get(label, label) for name, label in run.labels.items()}
        swept = dict(run.swept)
        for path, value in run.swept.items():
            if short := _get_short_label(path, value, short_labels):
                swept[path] = {**value, "name": short}
        tuned = run.tuned
        if tuned and tuned["optimizer"] in short_labels["optimizer"]:
            tuned = tuned | {"optimizer": short_labels["optimizer"][tuned["optimizer"]]}
        relabeled.append(replace(run, labels=labels, swept=swept, tuned=tuned, full_labels=full_labels))
    return relabeled
