"""Merges the warnings of many runs, so that each appears once and names the cells that it concerns."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from gossipsim.results.cells import Run, format_tuned_value
from gossipsim.results.coordinates import COMPONENTS, Coordinates
from gossipsim.spec.config.names import shorten_paths
from gossipsim.utils.named_warnings import WarningText, get_warning_name, read_summary_warnings
from gossipsim.utils.warning_names import GENERAL

Settings = Mapping[str, str]
"""The labels of a run's parts, and of its swept and tuned values, by path."""

MAX_NAMED_CELLS = 3

# summary.json has the text of each warning after the place in the configuration that it is about.
_ORIGIN = re.compile(r"^(<config>|[^:]+:\d+): [^:]+: ")
_NUMBER = re.compile(r"(?<!\w)(?<!seed )-?\d+(\.\d+)?(e[+-]?\d+)?")  # a seed names the run to look at


class MergedWarning(NamedTuple):
    """The text of the first run with a warning, and a remark such as "only for radius=1", or ""."""

    text: str
    remark: str
    run_count: int

    def __str__(self) -> str:
        return f"{self.text} ({self.remark})" if self.remark else str(self.text)

    def to_warning(self) -> str:
        """The same text as `str`, which keeps the name."""
        return WarningText(get_warning_name(self.text), str(self))


def list_settings(coordinates: Coordinates, tuned: Mapping[str, Any] | None) -> Settings:
    settings = {coordinates.name_label(name): coordinates[name] for name in COMPONENTS}
    settings |= {path: coordinate.short_label for path, coordinate in coordinates.swept.items()}
    if tuned:
        settings[coordinates.name_label("optimizer")] = tuned["optimizer"]
        settings |= {path: format_tuned_value(value) for path, value in tuned["params"].items()}
    return settings


def mask_numbers(text: str) -> str:
    """A text that is equal for warnings that differ only in their numbers."""
    return _NUMBER.sub("#", text)


def merge_warnings(runs: Sequence[tuple[Settings, Sequence[str]]]) -> list[MergedWarning]:
    """One entry for the warnings of different runs that are equal apart from their numbers and their origin."""
    groups: dict[tuple[str, int], list[tuple[Settings, str]]] = {}
    for settings, texts in runs:
        counts: Counter[str] = Counter()  # similar warnings of one run are about different things, such as two layers
        for text in dict.fromkeys(texts):
            pattern = mask_numbers(_ORIGIN.sub("", text))
            counts[pattern] += 1
            groups.setdefault((pattern, counts[pattern]), []).append((settings, text))
    all_cells = list({frozenset(settings.items()): settings for settings, _ in runs}.values())
    merged = []
    for group in groups.values():
        concerned, texts = zip(*group, strict=True)
        remarks = []
        if cells := _name_cells(concerned, all_cells):
            remarks.append(f"only for {cells}")
        if len({_ORIGIN.sub("", text) for text in texts}) > 1:
            remarks.append("with the numbers of the first such run")
        names = [name for name in map(get_warning_name, texts) if name != GENERAL]  # older runs have stored none
        first = WarningText(names[0], texts[0]) if names else texts[0]
        merged.append(MergedWarning(first, "; ".join(remarks), len(texts)))
    return merged


def merge_stored_warnings(runs: Sequence[Run]) -> list[MergedWarning]:
    """The warnings of finished runs."""
    finished = [run for run in runs if run.summary]
    return merge_warnings(
        [(list_settings(run.coordinates, run.tuned), read_summary_warnings(run.summary)) for run in finished]
    )


def _name_cells(concerned: Sequence[Settings], cells: Sequence[Settings]) -> str:
    """Names some of the cells by the settings that distinguish them from the others; "" if there are no others."""
    paths = list(dict.fromkeys(path for cell in cells for path in cell))
    short = dict(zip(paths, shorten_paths(paths), strict=True))
    identities = {frozenset(cell.items()) for cell in concerned}
    others = [cell for cell in cells if frozenset(cell.items()) not in identities]
    if not others:
        return ""

    def format_cell(cell: Settings, shown: Sequence[str]) -> str:
        return ", ".join(f"{short[path]}={cell[path]}" for path in shown if path in cell)

    # The last settings go first: "optimizer=FW" is shorter than all radii, which select the same cells.
    needed = paths
    for path in reversed(paths):
        rest = [other for other in needed if other != path]
        labels = {format_cell(cell, rest) for cell in concerned}
        if "" not in labels and labels.isdisjoint(format_cell(cell, rest) for cell in others):
            needed = rest
    names = list(dict.fromkeys(format_cell(cell, needed) for cell in concerned))
    if len(names) > MAX_NAMED_CELLS:
        names = [*names[:MAX_NAMED_CELLS], f"{len(names) - MAX_NAMED_CELLS} more"]
    return " and ".join(names)
