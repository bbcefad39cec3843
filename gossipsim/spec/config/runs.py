"""The result of reading a configuration: a :class:`Plan` with a :class:`RunSpec` per run."""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path as FilePath
from typing import Any, Literal

from gossipsim.spec.build import Spec, is_spec, normalize_spec
from gossipsim.spec.config.faults import Fault
from gossipsim.spec.config.models import Claim, Figure, Gate
from gossipsim.spec.config.origins import Issue, Origins
from gossipsim.spec.config.sweep import NETWORK_SPECS
from gossipsim.spec.formulas import find_seed_formulas, substitute_seed, sweeps_seed
from gossipsim.spec.kinds import is_rule_class
from gossipsim.spec.locate import locate_or_none
from gossipsim.spec.signature import expand_class_paths
from gossipsim.utils.files.idx import AS_PUBLISHED
from gossipsim.utils.text import Path

SECTIONS = ("task", "model", "optimizer", "trainer", "strategy", "partition", "network", "seed")
"""The fields of a run that determine its result."""

WHOLE_TEST_SET = "whole_test_set"
"""An entry beside the params of an image task without `test_size`. A stored run that lacks it has tested on a part."""

Stage = Literal["tuning", "final", "both"]
"""The purpose of a candidate's run if `selection` has seeds: it selects the winner, it is reported, or both."""


@dataclass(frozen=True, eq=False)
class RunSpec:
    """The specs and inputs of one run. Specs are normalized: ``{"class", "params", "name"}``."""

    task: Spec
    model: Spec
    optimizer: Spec  # may carry "schedule" (a spec with "every": "epoch" | "step"), "clip_grad_norm", "decay_only"
    trainer: Spec
    strategy: Spec
    partition: Spec
    network: dict[str, Any]  # "nodes": int and specs: "topology", "weights"; where given "links", "compression"
    seed: int
    cell: dict[str, Any]  # swept path -> value as written
    labels: dict[str, str]  # display names: task, model, optimizer, cell
    origins: Origins
    faults: tuple[Fault, ...] = ()  # faults to inject; not part of the key
    metrics: dict[str, dict[str, Any]] = field(default_factory=dict)  # as in the plan; not part of the key
    tuned: dict[str, Any] | None = None  # for a candidate: the untuned name ("optimizer") and its "params"
    files: dict[str, str] = field(default_factory=dict)  # input files and data sets -> their SHA-256
    code: dict[str, str] = field(default_factory=dict)  # own modules -> SHA-256 of what the run needs of them
    plotted: frozenset[str] = frozenset()  # the metrics that the plan's `figures` name; not part of the key
    has_targets: bool = False  # whether targets or a best value decide, which adds evaluations; not part of the key
    stage: Stage | None = None
    swept_labels: dict[str, str] = field(default_factory=dict)  # swept path -> label, if the value does not carry it
    seed_formulas: dict[Path, str] = field(default_factory=dict)  # the specs have their values for this seed
    fork_problem: str | None = None  # from the checks: why forked processes cannot read the experiment's data
    hosting: Any = None  # from the checks under torchrun: the `Hosting` with which the ranks have loaded the task
    threads: int = 1  # from the checks: PyTorch's threads in each process, which a subclass of the trainer may set
    chosen: tuple[tuple[str, ...], ...] = ()  # from the checks: the paths at which they have written a default

    def __post_init__(self) -> None:
        """Gives each part with a formula such as "seed": "=seed" its number. A topology evaluates its own."""
        sections = {name: getattr(self, name) for name in SECTIONS}
        formulas = dict(self.seed_formulas)
        for path, formula in find_seed_formulas(sections):
            if path[:2] != ("network", "topology") and not sweeps_seed(self.cell):
                formulas[path] = formula
        for path, formula in formulas.items():
            sections = replace_at(sections, path, substitute_seed(formula, self.seed))
        vars(self).update(sections, seed_formulas=formulas)

    def resolved(self) -> dict[str, Any]:
        """The specs that determine the result, without display names, as a copy of plain JSON values."""
        sections = {name: strip_names(getattr(self, name)) for name in SECTIONS}
        if sections["network"].pop("average_buffers", False):  # only whether it is on decides the result
            sections["network"]["average_buffers"] = True
        for path, formula in self.seed_formulas.items():  # equal specs make the seeds one cell
            sections = replace_at(sections, path, formula)
        return sections

    @property
    def method(self) -> tuple[str, str, str, str]:
        """What competing candidates share: the labels of task, model and cell, and the untuned optimizer's name."""
        return self.labels["task"], self.labels["model"], self.labels["cell"], (self.tuned or self.labels)["optimizer"]

    @property
    def title(self) -> str:
        """E.g. `digits / CNN / SGD(lr=0.1) / topology=ring / seed 0`, without labels that are "default"."""
        labels = [self.labels[name] for name in ("task", "model", "optimizer", "cell")]
        return " / ".join([*(label for label in labels if label != "default"), f"seed {self.seed}"])

    @property
    def has_threads_across_nodes(self) -> bool:
        """Whether several threads divide the rows of a process, so that the last bits can depend on the layout."""
        return self.threads > 1 and self.network["nodes"] > 1

    @property
    def communication(self) -> str:
        """A text that is equal for runs with the same strategy and network."""
        return to_canonical_json([self.strategy, self.network])

    @cached_property
    def key_fields(self) -> dict[str, Any]:
        """The contents of :attr:`key`."""
        return select_key_fields(self.resolved(), self.files, self.code)

    @cached_property
    def key(self) -> str:
        """SHA-256 of the canonical JSON of :meth:`resolved`, :attr:`files` and :attr:`code`, without settings that
        do not affect the result."""
        return hash_json(self.key_fields)


@dataclass(frozen=True, eq=False)
class Study:
    """The state of an experiment that gains runs as it goes; see :mod:`gossipsim.experiments.execution.study`."""

    seeds: list[int]  # of the experiment, as opposed to those of `selection`
    candidates: list[RunSpec]  # their runs, before the checks have completed them
    first_stage: Plan | None = None  # identifies the experiment; None in that stage itself
    attempted: frozenset[str] = frozenset()  # keys of the runs of earlier stages
    settled: frozenset[tuple[str, ...]] = frozenset()  # methods whose winner is final
    is_last_stage: bool = False


@dataclass(frozen=True, eq=False)
class Plan:
    """The runs of an experiment, in order: cells, then task, model, optimizer, seed."""

    name: str
    workflow: str  # relative to the working directory
    source: FilePath | None  # None for a dict
    document: dict[str, Any]  # what config.json stores: with the overrides and the task directories written in place
    overrides: dict[str, Any]  # dotted path -> value, the seeds of the command line included
    swept: list[str]
    runs: list[RunSpec]
    gates: list[Gate]
    targets: dict[str, list[float]]  # metric -> values for which results record the first time they are reached
    selection: dict[str, Any]  # "metric", "seeds" and "widen", if given
    metrics: dict[str, dict[str, Any]]  # name -> "class", "params", "mode" of a metric
    search_paths: list[FilePath]  # for gossipsim.utils.import_path.use_import_path
    allow: tuple[str, ...]  # for gossipsim.spec.trust.allow_only
    claims: list[Claim] = field(default_factory=list)
    figures: list[Figure] = field(default_factory=list)
    own_files: dict[str, FilePath] = field(default_factory=dict)  # the user's own modules that runs need -> their files
    graph_users: set[str] = field(default_factory=set)  # the `communication` of checked runs that use their graph
    shared_draws: set[str] = field(default_factory=set)  # the random parts that are the same for all seeds
    expected_warnings: set[str] = field(default_factory=set)  # those of its runs that the whole plan makes needless
    study: Study | None = None  # if `selection` has "seeds" or "widen", and something is tuned
    notes: set[str] = field(default_factory=set, compare=False, repr=False)
    warnings: list[Issue] = field(default_factory=list, compare=False, repr=False)  # about the configuration itself
    within: list[str] | None = None
    rank_by: str | None = None
    monitoring_note: str | None = None  # about the first cell whose records will send more than its algorithm
    ignore_warnings: list[str] = field(default_factory=list)

    @property
    def first_stage(self) -> Plan:
        """The plan that a study has begun with. Other experiments have only one."""
        return (self.study and self.study.first_stage) or self

    @property
    def has_next_stage(self) -> bool:
        """Whether the results of these runs decide on further ones."""
        return self.study is not None and not self.study.is_last_stage


def replace_at(value: Any, path: Path, item: object) -> Any:
    """A copy with another item at a path. The runs of a cell share the original."""
    if not path:
        return item
    copied = copy.copy(value)
    copied[path[0]] = replace_at(value[path[0]], path[1:], item) if path[1:] else item
    return copied


def select_key_fields(resolved: Mapping[str, Any], files: Mapping[str, str], code: Mapping[str, str]) -> dict[str, Any]:
    """The contents of a run's key, from a :class:`RunSpec` or from `spec`, `files` and `code` of a run.json. Shares
    their objects."""
    trainer = resolved["trainer"]
    params = {name: value for name, value in trainer["params"].items() if name != "checkpoint_every"}
    user_files = {name: sha256 for name, sha256 in files.items() if sha256 != AS_PUBLISHED}
    inputs = {name: digests for name, digests in (("files", user_files), ("code", dict(code))) if digests}
    return {**resolved, "trainer": {**trainer, "params": params}, **inputs}


def hash_json(value: object) -> str:
    """SHA-256 of the canonical JSON."""
    return hashlib.sha256(to_canonical_json(value).encode()).hexdigest()


def to_canonical_json(value: object) -> str:
    """A text that is equal for equal JSON values, regardless of the order of keys."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False)


def strip_names(value: Any) -> Any:
    """A copy in which no spec has a display name."""
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, Mapping):
        drop = "name" if is_spec(value) else None
        return {key: strip_names(item) for key, item in value.items() if key != drop}
    if isinstance(value, list):
        return [strip_names(item) for item in value]
    return copy.deepcopy(value)


def is_step_rule(spec: Any) -> bool:
    """Whether a spec builds a function of the step, as opposed to a scheduler."""
    return is_spec(spec) and is_rule_class(locate_or_none(str(spec["class"])))


def finalize_spec(spec: str | Mapping[str, Any]) -> Spec:
    """A normalized spec, with defaults for the further keys of an optimizer."""
    final = normalize_spec(expand_class_paths(normalize_spec(spec)))
    if final.get("schedule") is not None:
        written = normalize_spec(final["schedule"])
        schedule = final["schedule"] = {"every": "step" if is_step_rule(written) else "epoch", **written}
        if get_class_attribute(schedule, "spans_run") and schedule["params"].get("length") is None:
            schedule["params"]["length"] = f"={schedule['every']}s"
    return {key: value for key, value in final.items() if value is not None}


def finalize_sections(sections: dict[str, Any]) -> dict[str, Any]:
    """The sections of a cell in the form used by its runs."""
    network = sections["network"]
    byzantine = network.get("byzantine")
    average_buffers = network.get("average_buffers")
    return {
        "trainer": finalize_spec(sections["trainer"]),
        "strategy": finalize_spec(sections["strategy"]),
        "partition": finalize_spec(sections["partition"]),
        "network": {
            "nodes": network["nodes"],
            **{part: finalize_spec(network[part]) for part in NETWORK_SPECS if network.get(part) is not None},
            **({"byzantine": byzantine | {"attack": finalize_spec(byzantine["attack"])}} if byzantine else {}),
            **({} if average_buffers is None else {"average_buffers": average_buffers}),
        },
    }


def get_class_attribute(spec: Mapping[str, Any], name: str) -> Any:
    """An attribute of the class that a spec names; None without one."""
    return getattr(locate_or_none(spec["class"]), name, None)
