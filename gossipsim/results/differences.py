"""What differs between two cells besides their methods: settings, input files, tuning, seeds and recorded costs.

A difference between their results may be due to any of these. Every view of a comparison takes its remarks from here.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from gossipsim.results.cells import Cell, cache_per_cell
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.existing import align_specs
from gossipsim.results.files import run_to_experiment
from gossipsim.results.numbers import format_bytes
from gossipsim.results.private_paths import hide_paths_in_code
from gossipsim.results.rivals import METHODS
from gossipsim.results.run_record import RunRecord
from gossipsim.results.short_rounds import find_short_round
from gossipsim.spec.build import is_spec, iter_specs
from gossipsim.spec.config.names import format_spec, format_swept_value
from gossipsim.spec.config.sweep import get_tuned_path
from gossipsim.spec.config.trainer_options import list_options, read_cost_budget
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.utils.containers import get_nested

COST_TOLERANCE = 0.01
"""Costs within this fraction are the same. A method may send a few more bytes at its start."""

_CONDITIONS = {
    "task": "data",
    "partition": "partition",
    "model": "model",
    "network": "",
    "optimizer.schedule": "schedule",
    "trainer": "",
}
"""The parts of a run that are not the method -> the prefix of their names in a remark."""

_OF_NAMED_METHODS = ("trainer.params.batch_size", "optimizer.schedule")

_KEY_ONLY = ("trainer.whole_rounds", "trainer.ends_with_all_nodes")
_IGNORED = {"steps", "epochs", *list_options("recording", "speed"), *_KEY_ONLY}
"""Settings of the trainer that are not compared. The records have the true length."""

_IMPLIED = {"network.links.params.overlap": True, "network.byzantine.on": "model"}
"""Defaults that a run stores only if its method depends on them."""

_COSTS = ("step", "bytes_sent", "sim_time", "sample_gradients", "function_evals", "hvp_evals")
_OBJECT = re.compile(re.escape(GIVEN) + r"\w+_([0-9a-f]{6})[0-9a-f]*")


class Disparity(NamedTuple):
    """One thing that differs, with its value in each cell as text. A count has a range over many cells."""

    name: str
    first: str
    second: str
    is_count: bool = False
    is_setting: bool = False
    is_data: bool = False


def describe_differences(a: Cell, b: Cell, besides: Collection[str] = ()) -> str:
    """Such as "steps: 36 vs 12; candidates: 1 vs 4"; "" if nothing differs. See :func:`list_disparities`."""
    return format_disparities(list_disparities(a, b, besides))


def format_disparities(disparities: Iterable[Disparity]) -> str:
    return "; ".join(f"{each.name}: {each.first} vs {each.second}" for each in disparities)


def list_disparities(a: Cell, b: Cell, besides: Collection[str] = ()) -> list[Disparity]:
    """Everything that differs between two cells, apart from an optimizer or a strategy with another name.

    Args:
        besides: Further dotted paths that belong to the method.
    """
    disparities = list(_compare_inputs(a, b))
    specs = align_specs([a, b])
    if all(specs):
        ignored = [*besides]
        if all("method" in cell.runs[0].axis_names for cell in (a, b)):
            ignored += _OF_NAMED_METHODS
        if a.coordinates.graph_replacement or b.coordinates.graph_replacement:
            ignored += [TOPOLOGY, "network.weights"]
        for path, name in _CONDITIONS.items():
            first, second = (get_nested(spec, path) for spec in specs)
            disparities += _compare_settings(path, name, first, second, ignored)
        disparities += _compare_networks(a, b, specs)
        disparities += _compare_namesakes(a, b, specs, besides)
    return [*disparities, *_compare_costs(a, b), *_compare_protocols(a, b)]


def _compare_networks(a: Cell, b: Cell, specs: Sequence[Mapping[str, Any]]) -> Iterator[Disparity]:
    """The disparity between two kinds of network, such as a server and a ring."""
    first, second = a.coordinates.graph_replacement, b.coordinates.graph_replacement
    if first != second:
        graphs = [_format_setting(get_nested(spec, TOPOLOGY)) for spec in specs]
        yield Disparity("network", first or graphs[0], second or graphs[1])


def _compare_namesakes(
    a: Cell, b: Cell, specs: Sequence[Mapping[str, Any]], besides: Collection[str]
) -> Iterator[Disparity]:
    """The untuned settings of optimizers or strategies that have the same name, which would hide them."""
    ignored = {"optimizer.schedule", *besides} - {*METHODS}
    for tuned in filter(None, (a.tuned, b.tuned)):
        ignored.update(".".join(get_tuned_path(key)) for key in tuned["params"])
    names = [cell.runs[0].labeled_values | cell.runs[0].method_labels for cell in (a, b)]
    for part in METHODS:
        if part in names[0] and names[0][part] == names[1].get(part):
            yield from _compare_settings(part, part, specs[0].get(part), specs[1].get(part), ignored)


def _compare_settings(path: str, name: str, first: Any, second: Any, besides: Collection[str]) -> Iterator[Disparity]:
    first, second = (_IMPLIED.get(path) if value is None else value for value in (first, second))
    if first == second or path in besides or path.removeprefix("trainer.params.") in _IGNORED:
        return
    if not (isinstance(first, Mapping) and isinstance(second, Mapping)) or first.get("class") != second.get("class"):
        if f"{path}.class" in besides:
            return
        texts = _format_setting(first), _format_setting(second)
        if texts[0] == texts[1]:  # two Python objects of one class
            texts = _format_setting(first, with_digest=True), _format_setting(second, with_digest=True)
        yield Disparity(name or path, *texts, is_setting=True, is_data=path.partition(".")[0] == "task")
        return
    for key in dict.fromkeys([*first, *second]):
        if key == "params":
            yield from _compare_settings(f"{path}.params", name, first.get(key, {}), second.get(key, {}), besides)
        elif key != "name":
            inner = f"{name}.{key}".lstrip(".")
            yield from _compare_settings(f"{path}.{key}", inner, first.get(key), second.get(key), besides)


def _format_setting(value: Any, *, with_digest: bool = False) -> str:
    if value is None:
        return "not set"
    if not is_spec(value):
        return format_swept_value(value, is_class_path=False)
    if not with_digest:
        return format_spec(value)
    match = _OBJECT.fullmatch(value["class"])
    return f"{format_spec(value)} {match[1]}" if match else str(value["class"])


def _compare_inputs(a: Cell, b: Cell) -> Iterator[Disparity]:
    """The files and the user's code that both cells name, if their contents differ."""
    first, second = _read_record(a), _read_record(b)
    for name, ours, theirs in _compare_digests(first.files, second.files):
        yield Disparity(f"file {name}", ours, theirs, is_data=True)
    for name, ours, theirs in _compare_digests(first.code, second.code):
        # A digest covers only what a run needs of a module, so other classes of an unchanged file change it, too.
        if _list_own_classes(first) == _list_own_classes(second) or len(_read_versions(name, (a, b))) > 1:
            yield Disparity(f"code of {name}", ours, theirs)


def _list_own_classes(record: RunRecord) -> set[str]:
    packages = {module.partition(".")[0] for module in record.code}
    paths = {str(spec["class"]) for spec in iter_specs([record.spec, record.metrics])}
    return {path for path in paths if path.partition(".")[0] in packages}


def _read_versions(module: str, cells: Iterable[Cell]) -> set[str]:
    """The texts of a module in code/, code_1/, ... of the cells' experiments."""
    texts = set()
    for cell in cells:
        for folder in run_to_experiment(cell.complete[0].directory).glob("code*"):
            path = folder.joinpath(*module.split("."))
            for file in (path.with_suffix(".py"), path / "__init__.py"):
                with suppress(OSError):  # an archive hides the paths in its code
                    texts.add(hide_paths_in_code(file.read_text(encoding="utf-8", errors="replace")))
    return texts


def _compare_digests(first: Mapping[str, Any], second: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    """The names, without folders, that have different digests in both."""
    ours = {path.rpartition("/")[2]: str(digest) for path, digest in first.items()}
    theirs = {path.rpartition("/")[2]: str(digest) for path, digest in second.items()}
    for name, digest in ours.items():
        if theirs.get(name, digest) != digest:
            yield name, digest[:6], theirs[name][:6]


@cache_per_cell
def _read_record(cell: Cell) -> RunRecord:
    for run in cell.complete:
        with suppress(OSError, ValueError):
            return RunRecord.read(run.directory)
    return RunRecord()


def _compare_costs(a: Cell, b: Cell) -> Iterator[Disparity]:
    if not (a.complete and b.complete):
        return
    for metric in _list_compared_costs(a, b):
        first, second = (cell.statistics(metric)[0] or 0.0 for cell in (a, b))
        if abs(first - second) > COST_TOLERANCE * max(first, second):
            name = "steps" if metric == "step" else metric
            yield Disparity(name, format_count_value(metric, first), format_count_value(metric, second), is_count=True)
    flags = {
        "within_round": [cell.ends_within_round for cell in (a, b)],
        "uncounted_means": [any(run.summary.get("uncounted_means") for run in cell.runs) for cell in (a, b)],
    }
    for name, (has_first, has_second) in flags.items():
        if has_first != has_second:
            yield Disparity(name, "yes" if has_first else "no", "yes" if has_second else "no")
    last_rounds = [str(find_short_round(cell) or "whole") for cell in (a, b)]
    if last_rounds[0] != last_rounds[1] and not any(flags["within_round"]):
        yield Disparity("last round", last_rounds[0], last_rounds[1])


def _list_compared_costs(a: Cell, b: Cell) -> list[str]:
    costs = list(_COSTS)
    first, second = (read_cost_budget(cell.complete[0].spec.get("trainer", {})) for cell in (a, b))
    if first and second:  # how much else it computes within a budget belongs to the method
        costs = list(dict.fromkeys(["bytes_sent", "sim_time", *first, *second]))
    elif not (a.values("sample_gradients") and b.values("sample_gradients")):
        costs.remove("sample_gradients")
        costs.append("gradient_evals")
    if not (a.values("sim_time") and b.values("sim_time")):  # without a clock, the time is unknown
        costs.remove("sim_time")
    return costs


def format_count_value(metric: str, cost: float) -> str:
    """The value of a counter in a remark."""
    if metric == "bytes_sent":
        return format_bytes(cost)
    if metric == "sim_time":
        return f"{cost:.3g} s" if cost < 100 else f"{cost:,.0f} s"
    return f"{cost:,.0f}"


def _compare_protocols(a: Cell, b: Cell) -> Iterator[Disparity]:
    first, second = a.runs[0], b.runs[0]
    if first.candidates != second.candidates:
        yield Disparity("candidates", str(first.candidates), str(second.candidates), is_count=True)
    if first.tuning_seeds and second.tuning_seeds and first.tuning_seeds != second.tuning_seeds:
        yield Disparity("tuning seeds", _format_seeds(first.tuning_seeds), _format_seeds(second.tuning_seeds))
    seeds = [{run.seed for run in cell.runs} for cell in (a, b)]
    if seeds[0] != seeds[1]:
        yield Disparity("seeds", _format_seeds(seeds[0]), _format_seeds(seeds[1]))


def _format_seeds(seeds: Collection[int]) -> str:
    """
    >>> _format_seeds({2, 0, 1}), _format_seeds([0, 7])
    ('0 to 2', '0, 7')
    """
    if len(seeds) > 2 and max(seeds) - min(seeds) == len(seeds) - 1:
        return f"{min(seeds)} to {max(seeds)}"
    return ", ".join(map(str, sorted(seeds)))
