"""BibTeX entries to cite for a run, looked up by class path.

``entries.bib`` contains the entries. ``sources.json`` maps a class to its entries, always or for some of its params.
"""

import functools
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any

from gossipsim.results.files import read_json
from gossipsim.results.manifest import RUN_RECORD
from gossipsim.results.networks import name_graph_replacement
from gossipsim.results.reading import find_enclosing_experiment, resolve_experiment
from gossipsim.results.run_record import RunRecord
from gossipsim.spec.build import iter_specs
from gossipsim.spec.config.shipped import RESULTS_PREFIX, find_experiment_file

Spec = Mapping[str, Any]

_SOFTWARE = {"gossipsim": "gossipsim", "torch": "paszke2019pytorch", "networkx": "hagberg2008networkx"}
_NETWORK_PARTS = ("topology", "weights", "links", "compression", "attack")
_PARTS = ("strategy", "optimizer", "model", "task", "partition", *_NETWORK_PARTS, "trainer")


@dataclass
class Citation:
    """An entry and the reasons for citing it.

    Attributes:
        key: BibTeX key.
        bibtex: The whole entry.
        reasons: For example "strategy gossipsim.strategies.EXTRA". For software, with its version.
    """

    key: str
    bibtex: str
    reasons: list[str]


@functools.cache
def read_entries() -> dict[str, str]:
    """All entries of entries.bib, by key."""
    text = (files(__package__) / "entries.bib").read_text(encoding="utf-8")
    keys = re.findall(r"^@\w+\{([^,]+),\n.*?^\}$", text, re.MULTILINE | re.DOTALL)
    blocks = re.split(r"\n\n(?=@)", text.strip())
    return dict(zip(keys, blocks, strict=True))


@functools.cache
def _read_data(name: str) -> dict[str, Any]:
    content: dict[str, Any] = json.loads((files(__package__) / name).read_text(encoding="utf-8"))
    return content


def find_sources(path: str, params: Mapping[str, Any], other_paths: Iterable[str] = ()) -> list[str]:
    """BibTeX keys for a class with these params, or [] if none is known.

    Args:
        other_paths: Class paths of the other components of the run, which can change the citation.

    >>> find_sources("gossipsim.strategies.gradient_tracking.GradientTracking", {"variant": "diging"})
    ['nedic2017diging', 'qu2018harnessing']
    """
    keys: list[str] = []
    for rule in _read_data("sources.json").get(_shorten_path(path), []):
        if isinstance(rule, str):
            keys.append(rule)
        elif _rule_applies(rule, params, {_shorten_path(other) for other in other_paths}):
            keys += rule["cite"]
    return list(dict.fromkeys(keys))


def _shorten_path(path: str) -> str:
    """The package and name of a class, without the module: torch.optim.Adam for torch.optim.adam.Adam."""
    parts = path.split(".")
    depth = 1 if parts[0] == "networkx" else 2
    return ".".join([*parts[: min(depth, len(parts) - 1)], parts[-1]])


def _rule_applies(rule: Mapping[str, Any], params: Mapping[str, Any], other_paths: set[str]) -> bool:
    """Whether a rule of sources.json applies. null in a list of values matches a missing param."""
    if "with" in rule and other_paths.isdisjoint(rule["with"]):
        return False
    if any(params.get(name) in values for name, values in rule.get("unless", {}).items()):
        return False
    return all(params.get(name) in values for name, values in rule.get("params", {}).items())


def cite(runs: Iterable[Spec], packages: Mapping[str, str]) -> tuple[list[Citation], list[str]]:
    """The citations for runs, each entry once, and the class paths without a known one.

    Args:
        runs: Resolved runs, as in `spec` of run.json.
        packages: Versions of packages, as in env.json.
    """
    cited: dict[str, Citation] = {}
    unknown: dict[str, None] = {}
    for run in runs:
        for role, spec, other_paths in _iter_used_parts(run):
            keys = find_sources(spec["class"], spec.get("params") or {}, other_paths)
            if not keys and not spec["class"].startswith(("gossipsim.", "torch.", "networkx.")):
                unknown[spec["class"]] = None
            for key in keys:
                _add_citation(cited, key, f"{role} {spec['class']}")
    for package, key in _SOFTWARE.items():
        version = packages.get(package)
        _add_citation(cited, key, f"software {package}{f' {version}' if version else ''}", version)
    order = [*_PARTS, "software"]
    return sorted(cited.values(), key=lambda citation: order.index(citation.reasons[0].split()[0])), list(unknown)


def _add_citation(cited: dict[str, Citation], key: str, reason: str, version: str | None = None) -> None:
    bibtex = read_entries()[key]
    if version:
        bibtex = f"{bibtex[:-1]}  note = {{Version {version}}},\n}}"
    citation = cited.setdefault(key, Citation(key, bibtex, []))
    if reason not in citation.reasons:
        citation.reasons.append(reason)


def _iter_used_parts(run: Spec) -> Iterator[tuple[str, Spec, list[str]]]:
    """Yields (kind, spec, class paths of all components) for each component that the run used, including nested specs.

    With a single node, network and partition are not used. Some strategies do not use the graph.
    """
    network = run.get("network") or {}
    network = {**network, "attack": network.get("byzantine", {}).get("attack")}
    skipped = {"strategy", "partition", *_NETWORK_PARTS} if network.get("nodes", 1) == 1 else set[str]()
    if name_graph_replacement(run["strategy"]):
        skipped |= {"topology", "weights"}
    parts = {role: network.get(role) if role in _NETWORK_PARTS else run.get(role) for role in _PARTS}
    used = {role: spec for role, spec in parts.items() if spec and role not in skipped}
    paths = [spec["class"] for spec in used.values()]
    for role, spec in used.items():
        for nested in iter_specs(spec):
            yield role, nested, paths


def read_run_specs(path: Path) -> tuple[list[dict[str, Any]], dict[str, str]]:
    """The runs of a run, experiment, workflow, archive or experiment file, and the package versions they used.

    Raises:
        FileNotFoundError: if the path is none of these.
        ValueError: for a damaged file, or an experiment without a started run.
    """
    if path.suffix.lower() == ".zip" or str(path).startswith(RESULTS_PREFIX):
        path = resolve_experiment(path)
    configuration = path if path.exists() else Path(find_experiment_file(str(path)))
    if configuration.is_file():
        from gossipsim.spec.config import plan

        return [run.resolved() for run in plan(configuration).runs], {}
    if (path / RUN_RECORD).is_file():
        return [RunRecord.read(path).spec], _read_package_versions(path)
    if not path.is_dir():
        raise FileNotFoundError(
            f"{path}: not a run (with run.json), experiment (with resolved.json), workflow directory or file"
        )
    experiment = resolve_experiment(path)
    directories = [experiment / entry["directory"] for entry in read_json(experiment / "resolved.json")["runs"]]
    specs = [RunRecord.read(directory).spec for directory in directories if (directory / RUN_RECORD).is_file()]
    if not specs:
        raise ValueError(f"{experiment}: no run has started; use its experiment file instead")
    return specs, _read_package_versions(experiment)


def _read_package_versions(directory: Path) -> dict[str, str]:
    """Package versions in the env.json of the experiment that contains a directory."""
    experiment = find_enclosing_experiment(directory)
    if experiment is not None and (experiment / "env.json").is_file():
        return dict(read_json(experiment / "env.json")["packages"])
    return {}
