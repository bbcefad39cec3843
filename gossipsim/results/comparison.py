"""Compares two experiments cell by cell, to see the effect of a change of code, version or configuration.

Cells are matched by their labels, runs by their seed. Differences are B minus A, paired by seed if seeds are shared.
"""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from gossipsim.results.cells import Cell
from gossipsim.results.files import LABELS, read_json
from gossipsim.results.metrics import Mode
from gossipsim.results.reading import Results
from gossipsim.results.statistics import Comparison, Summary, compare
from gossipsim.spec import is_spec
from gossipsim.utils.containers import flatten_nested

Labels = tuple[str, ...]

_ABSENT = "(absent)"
_IGNORED_ENV_KEYS = ("command", "interactive", "import_path")  # they depend on where an experiment was run


@dataclass(frozen=True)
class CellPair:
    """One cell in both experiments.

    Attributes:
        change: B minus A in the metric; None if one of them has no value.
        same_bits, shared: seeds with bitwise identical final parameters, out of those with a result in both.
        incomplete: seeds that are complete in A but not in B (diverged, failed, ...).
        mode: direction of the metric; None if unknown, and then only an incomplete seed counts as worse.
        classes: part -> its class in A and in B, if they differ: one label then stands for two methods.
    """

    labels: Labels
    a: Summary | None
    b: Summary | None
    change: Comparison | None
    same_bits: int
    shared: int
    incomplete: list[int]
    mode: Mode | None = "min"
    classes: dict[str, tuple[str, str]] = field(default_factory=dict)

    def worse(self, metric: str, tolerance: float = 0.0) -> bool:
        """Whether seeds are incomplete, or the whole confidence interval is worse by more than `tolerance`."""
        if self.incomplete:
            return True
        if self.mode is None or self.change is None or self.change.low is None or self.change.high is None:
            return False
        return self.change.high < -tolerance if self.mode == "max" else self.change.low > tolerance


@dataclass(frozen=True)
class ExperimentComparison:
    """``configuration`` and ``environment`` map a dotted path to its values in A and B."""

    metric: str
    pairs: list[CellPair]
    only_a: list[Labels]
    only_b: list[Labels]
    configuration: dict[str, tuple[Any, Any]]
    environment: dict[str, tuple[Any, Any]]

    def as_json(self, tolerance: float = 0.0) -> dict[str, Any]:
        """Plain JSON values; NaN becomes null."""
        pairs = []
        for pair in self.pairs:
            entry = asdict(pair) | {"labels": dict(zip(LABELS, pair.labels, strict=True))}
            pairs.append(entry | {"worse": pair.worse(self.metric, tolerance)})
        document = asdict(self) | {
            "pairs": pairs,
            "only_a": [dict(zip(LABELS, labels, strict=True)) for labels in self.only_a],
            "only_b": [dict(zip(LABELS, labels, strict=True)) for labels in self.only_b],
        }
        sanitized: dict[str, Any] = json.loads(json.dumps(document), parse_constant=lambda _: None)
        return sanitized


def compare_experiments(a: Results, b: Results, metric: str) -> ExperimentComparison:
    """Matches all cells of both."""
    cells_a, cells_b = _index_cells(a), _index_cells(b)
    return ExperimentComparison(
        metric,
        pairs=[
            _compare_cells(labels, cells_a[labels], cells_b[labels], metric) for labels in cells_a if labels in cells_b
        ],
        only_a=[labels for labels in cells_a if labels not in cells_b],
        only_b=[labels for labels in cells_b if labels not in cells_a],
        configuration=_diff_json_files(a.directory / "config.json", b.directory / "config.json"),
        environment=_diff_json_files(a.directory / "env.json", b.directory / "env.json"),
    )


def _index_cells(results: Results) -> dict[Labels, Cell]:
    return {tuple(cell.labels[label] for label in LABELS): cell for cell in results.cells}


def _compare_cells(labels: Labels, a: Cell, b: Cell, metric: str) -> CellPair:
    hashes = [{run.seed: run.summary.get("params_sha256") for run in cell.runs} for cell in (a, b)]
    shared = [seed for seed, sha256 in hashes[0].items() if sha256 and hashes[1].get(seed)]
    identical = sum(hashes[0][seed] == hashes[1][seed] for seed in shared)
    statuses_b = {run.seed: run.status for run in b.runs}
    incomplete = [run.seed for run in a.complete if statuses_b.get(run.seed, "complete") != "complete"]
    change, mode = compare(b, a, metric), b.mode(metric) or a.mode(metric)
    summaries = a.summary(metric), b.summary(metric)
    return CellPair(labels, *summaries, change, identical, len(shared), incomplete, mode, _diff_classes(a, b))


def _diff_classes(a: Cell, b: Cell) -> dict[str, tuple[str, str]]:
    specs = [{part: spec["class"] for part, spec in cell.runs[0].spec.items() if is_spec(spec)} for cell in (a, b)]
    return {part: (name, specs[1][part]) for part, name in specs[0].items() if specs[1].get(part, name) != name}


def _diff_json_files(a: Path, b: Path) -> dict[str, tuple[Any, Any]]:
    """The dotted paths at which two JSON files differ."""
    values_a, values_b = (flatten_nested(read_json(path) if path.is_file() else {}) for path in (a, b))
    paths = [path for path in dict.fromkeys([*values_a, *values_b]) if path.partition(".")[0] not in _IGNORED_ENV_KEYS]
    value_pairs = {path: (values_a.get(path, _ABSENT), values_b.get(path, _ABSENT)) for path in paths}
    return {path: values for path, values in value_pairs.items() if values[0] != values[1]}
