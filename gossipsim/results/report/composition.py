"""The topology and the other swept values of each cell, as text."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from gossipsim.results.cells import Cell, Run, build_grid
from gossipsim.results.coordinates import COMPONENTS, TOPOLOGY, Coordinates, Grid, is_name
from gossipsim.results.labels import Label
from gossipsim.results.numbers import format_budget
from gossipsim.results.recorded_run import has_one_node
from gossipsim.spec.build import is_spec
from gossipsim.spec.config.names import format_spec, format_swept_value, shorten_paths
from gossipsim.spec.config.sweep import is_spec_path
from gossipsim.spec.topologies import find_topology_family

ONE_NODE = "one node"  # stands for the graph of a single node, if other cells have swept graphs


@dataclass(frozen=True)
class Composition:
    """``topologies`` has the topology of each cell, ``swept`` its other swept values by path.

    ``families`` maps names of optimizers and topologies to the last part of their class path; ``groups`` maps
    candidates to the name of their tuned optimizer. ``optimizers`` has the optimizer of each cell, if it has its own.
    """

    topologies: dict[str, str]
    swept: dict[str, dict[str, Any]]
    families: dict[str, str]
    groups: dict[str, str]
    optimizers: dict[str, str]
    grid: Grid

    @classmethod
    def from_cells(cls, cells: Sequence[Cell]) -> Composition:
        topologies: dict[str, str] = {}
        swept: dict[str, dict[str, Any]] = {}
        families: dict[str, str] = {}
        groups: dict[str, str] = {}
        grid = build_grid(cells)
        for cell in cells:
            run = next((run for run in cell.runs if run.spec), cell.runs[0])
            label = cell.labels["cell"]
            values = run.swept | {path: run.labeled_values[path] for path in run.swept_labels if path in run.swept}
            swept.setdefault(label, {path: value for path, value in values.items() if _is_rest(path)})
            topology = get_topology_spec(run)
            if topology and label not in topologies:
                topologies[label] = _name_topology(grid, cell.coordinates) or format_spec(topology)
                families.setdefault(format_spec(topology), _get_family(topology))
            spec = run.spec.get("optimizer")
            optimizer = run.labels["optimizer"]
            if run.tuned:
                groups[optimizer] = run.tuned["optimizer"]
            if spec:
                families.setdefault(groups.get(optimizer, optimizer), _get_family(spec))
        topologies |= _name_single_nodes(cells, topologies)
        return cls(topologies, swept, families, groups, _pair_optimizers(cells), grid)

    def name_topologies(self, without: Collection[str]) -> dict[str, str]:
        """The topology of each cell, without the parameters at these paths."""
        names = dict(self.topologies)
        hidden = {path for path in without if path.startswith(f"{TOPOLOGY}.")}
        for cell in self.grid.cells:
            if hidden.intersection(cell.swept):
                names[cell["cell"]] = _name_topology(self.grid, cell, hidden)
        return names

    def paths(self) -> list[str]:
        """The swept paths with several values, in order."""
        values: dict[str, dict[str, None]] = {}
        for cell in self.swept.values():
            for path, value in cell.items():
                values.setdefault(path, {})[_format_value(path, value)] = None
        return [path for path, different in values.items() if len(different) > 1]

    def find_dependent_paths(self, path: str) -> list[str]:
        """The other swept paths whose value is determined by that at `path`, for example by a formula."""
        dependent = []
        for other in self.paths():
            pairs = {
                (_format_value(path, cell.get(path)), _format_value(other, cell.get(other)))
                for cell in self.swept.values()
            }
            if other != path and len(pairs) == len({value for value, _ in pairs}):
                dependent.append(other)
        return dependent

    def rest(self, without: Collection[str]) -> dict[str, str]:
        """The values of each cell at all other paths, as text; numbered if they do not identify the cell."""
        all_paths = self.paths()
        paths = [path for path in all_paths if path not in without]
        labels, counts = {}, Counter[tuple[str | None, ...]]()
        for cell, values in self.swept.items():
            identity = self.topologies.get(cell), self.optimizers.get(cell), self._format_values(all_paths, values)
            counts[identity] += 1
            suffix = f"#{counts[identity]}" if counts[identity] > 1 else ""
            text = self._format_values(paths, values)
            if any(path.startswith("optimizer.") and path not in values for path in paths):
                text = ", ".join(filter(None, (self.optimizers.get(cell), text)))  # only its name shows a baseline
            labels[cell] = " ".join(filter(None, (text, suffix)))
        return labels

    def value(self, cell: str, path: str) -> str:
        """The value of a cell at one path, as text: ``alpha=0.1``, or only the name of a part such as a strategy."""
        if (cell, path) not in self._value_texts:
            self._value_texts[cell, path] = self._format_values([path], self.swept[cell])
        return self._value_texts[cell, path]

    @cached_property
    def _value_texts(self) -> dict[tuple[str, str], str]:
        return {}

    def _format_values(self, paths: list[str], values: Mapping[str, Any]) -> str:
        present = [path for path in paths if path in values]
        texts = []
        for path, short in zip(present, shorten_paths(present), strict=True):
            text = _format_value(path, values[path])
            texts.append(text if self._named_paths.get(text) == {path} else f"{short}={text}")
        return ", ".join(texts)

    @cached_property
    def _named_paths(self) -> dict[str, set[str]]:
        """The paths at which each name of a part occurs. A name at a single path needs no ``path=``."""
        paths: dict[str, set[str]] = {}
        for cell in self.swept.values():
            for path, value in cell.items():
                is_part = is_spec(value) or isinstance(value, Label) or (isinstance(value, str) and is_spec_path(path))
                if is_part and is_name(text := _format_value(path, value)):
                    paths.setdefault(text, set()).add(path)
        return paths


def _is_rest(path: str) -> bool:
    return path not in (TOPOLOGY, *COMPONENTS) and not path.startswith(f"{TOPOLOGY}.")


def _pair_optimizers(cells: Sequence[Cell]) -> dict[str, str]:
    """The optimizer of each cell label, if it is swept, or if the swept settings determine it, as for a baseline."""
    pairs = {(cell.labels["cell"], cell.runs[0].method_labels["optimizer"]) for cell in cells}
    by_label = dict(sorted(pairs))
    is_determined = len(by_label) == len(pairs) and len(set(by_label.values())) > 1
    if is_determined or any("optimizer" in cell.swept for cell in cells):
        return by_label
    return {}


def _name_single_nodes(cells: Sequence[Cell], topologies: Mapping[str, str]) -> dict[str, str]:
    """A single node has no graph. Only if a sweep repeats it for each graph does it stay on their lines."""
    alone = {cell.labels["cell"] for cell in cells if has_one_node(cell.runs[0])}
    if len({topologies.get(label) for label in alone}) > 1 or len(set(topologies.values())) < 2:
        return {}
    return dict.fromkeys(alone, ONE_NODE)


def _name_topology(grid: Grid, cell: Coordinates, without: Collection[str] = ()) -> str:
    """What varies about a cell's graph, such as "ring" or "p=0.03"; "" if the graph is not swept."""
    texts = []
    for path in grid.varying:
        if path == TOPOLOGY:
            texts.append(grid.label(cell, path))
        elif path.startswith(f"{TOPOLOGY}.params.") and path in cell.swept and path not in without:
            texts.append(f"{grid.shorten(path)}={cell.swept[path].short_label}")
    return ", ".join(filter(None, texts))


def get_topology_spec(run: Run) -> Any:
    """The swept spec, which has the name given by the user, else that of the run."""
    if spec := run.swept.get(TOPOLOGY):
        return spec
    network = run.swept.get("network")
    if isinstance(network, Mapping) and network.get("topology"):
        return network["topology"]
    return run.spec.get("network", {}).get("topology")


def _get_family(spec: Any) -> str:
    path = str(spec if isinstance(spec, str) else spec.get("class", ""))
    topology = find_topology_family(path)
    return path.rpartition(".")[2] if topology is None else topology.name


def _format_value(path: str, value: object) -> str:
    if isinstance(value, Label):
        return str(value)
    return format_budget(path, value) or format_swept_value(value, is_spec_path(path))
