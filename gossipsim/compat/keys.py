"""The keys that runs have in experiments of earlier versions.

Format 1 left out the user's own code and most files, and at first also data sets. Later versions named some built-in
parts, such as a `Links` object, by the digest of the object instead of their params. Up to revision 4, the digest of a
constrained optimizer did not cover the rules that wait for the parameters' names. Up to version 0.2.0, the digest of a
trainer did not cover `last_eval_samples`. Up to version 0.4.0, the digest of a networkx graph covered its caches.

Up to version 0.5.0, `frankwolfe_mnist_cnn` named no engine. An override cannot remove a setting, so a run with the
engine "auto" also finds the stored run without one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from gossipsim.config.json_source import to_json
from gossipsim.config.runs import (
    Plan,
    RunSpec,
    collect_declared_files,
    finalize_spec,
    get_class_attribute,
    hash_files,
    hash_input_files,
    strip_names,
)
from gossipsim.files.idx import AS_PUBLISHED
from gossipsim.given import EARLIER_VERSIONS, ObjectPath, PartPath
from gossipsim.results.existing import read_run_directories
from gossipsim.spec.build import iter_specs

_earlier_forms: WeakKeyDictionary[RunSpec, tuple[RunSpec, ...]] = WeakKeyDictionary()
"""The forms of each run. Like its key, they stay the same if its files change later."""

_digest_forms: WeakKeyDictionary[RunSpec, tuple[RunSpec | None, ...]] = WeakKeyDictionary()


def name_by_digest(value: Any) -> Any:
    """A copy of specs in which parts are named by their digests, if earlier versions have done so."""
    if isinstance(value, list):
        return [name_by_digest(item) for item in value]
    if not isinstance(value, Mapping):
        return value
    if isinstance(path := value.get("class"), PartPath):
        given = finalize_spec(to_json({"class": path, "params": path.params}, (), []))
        if strip_names(given["params"]) == strip_names(value["params"]):  # an override or a grid may have changed them
            return {**value, **_use_earlier_paths(path.by_digest, 0)}  # these versions hashed a graph's caches
    return {key: name_by_digest(item) for key, item in value.items()}


def _use_earlier_paths(value: Any, version: int) -> Any:
    """A copy of specs in which objects have their digests of one of the `EARLIER_VERSIONS`."""
    if isinstance(value, list):
        return [_use_earlier_paths(item, version) for item in value]
    if isinstance(value, Mapping):
        return {key: _use_earlier_paths(item, version) for key, item in value.items()}
    if isinstance(value, ObjectPath) and value.earlier:
        return value.earlier[version]
    return value


def list_digest_forms(run: RunSpec) -> tuple[RunSpec, ...]:
    """The same run with each version of its objects' earlier digests, and the oldest with :func:`name_by_digest`, too.

    One more form omits the default engine. All runs have the same number of forms. One that changes nothing is the run
    itself.
    """
    if run not in _digest_forms:
        paths = [spec["class"] for spec in iter_specs(run.deciding)]
        # An entry that holds the run itself would never be freed.
        earlier: list[RunSpec | None] = [None] * len(EARLIER_VERSIONS)
        if any(isinstance(path, ObjectPath) and path.earlier for path in paths):
            earlier = [_rename_parts(run, partial(_use_earlier_paths, version=version)) for version in EARLIER_VERSIONS]
        by_digest = None
        if any(isinstance(path, PartPath) for path in paths):
            by_digest = _rename_parts(run, lambda spec: _use_earlier_paths(name_by_digest(spec), -1))
        _digest_forms[run] = _omit_default_engine(run), *earlier, by_digest or earlier[-1]
    return tuple(form or run for form in _digest_forms[run])


def _omit_default_engine(run: RunSpec) -> RunSpec | None:
    """The same run without `"engine": "auto"`; None if it lacks that, or if its trainer may have another default."""
    params = dict(run.trainer["params"])
    engine = params.pop("engine", None)
    if engine != "auto" or run.trainer["class"] != "gossipsim.trainers.SupervisedTrainer":
        return None
    return replace(run, trainer={**run.trainer, "params": params})


def _rename_parts(run: RunSpec, rename: Callable[[Any], Any]) -> RunSpec | None:
    """The same run with other class paths; None if its key stays the same."""
    form = replace(run, **{name: rename(getattr(run, name)) for name in run.resolved()})
    if form.key == run.key:
        return None
    # The digest of an object covers the files that it has read.
    covered = hash_input_files(run.resolved()).keys() - hash_input_files(form.resolved())
    return replace(form, files={name: sha256 for name, sha256 in run.files.items() if name not in covered})


def list_earlier_forms(run: RunSpec) -> tuple[RunSpec, ...]:
    """The same run with its key in format 1, and then without data sets, too. Empty if all these keys are equal."""
    if not run.code and all(sha256 == AS_PUBLISHED for sha256 in run.files.values()):
        return ()
    if run not in _earlier_forms:
        named = hash_named_files(run.resolved())
        forms = tuple(replace(run, code={}, files=files) for files in (named | collect_declared_files(run.task), named))
        _earlier_forms[run] = forms if any(form.key != run.key for form in forms) else ()
    return _earlier_forms[run]


def hash_named_files(value: object) -> dict[str, str]:
    """The files of the params `path`, `file`, `..._path` and `..._file`, and of those in a class's `file_params`."""
    paths = []
    for spec in iter_specs(value):
        file_params = get_class_attribute(spec, "file_params") or ()
        for name, param in spec.get("params", {}).items():
            if isinstance(param, str) and (name.rpartition("_")[2] in ("path", "file") or name in file_params):
                paths.append(param)
    return hash_files(paths)


def list_digest_plans(plan: Plan) -> list[Plan]:
    """The plan with each of the :func:`list_digest_forms` of its runs, unless that changes nothing."""
    versions = dict.fromkeys(zip(*map(list_digest_forms, plan.runs), strict=True))
    return [replace(plan, runs=list(runs)) for runs in versions if runs != tuple(plan.runs)]


def use_recorded_keys(plan: Plan, experiment: Path) -> Plan:
    """The plan with the keys that its runs have in an experiment written by an earlier version."""
    affected = {run: forms for run in plan.runs if (forms := list_earlier_forms(run))}
    digest_plans = list_digest_plans(plan)
    stored_keys = read_run_directories(experiment) if affected or digest_plans else {}
    other_keys = stored_keys.keys() - {run.key for run in plan.runs}
    # The experiment may hold a run in several forms. Then it keeps its own.
    missing = [index for index, run in enumerate(plan.runs) if run.key not in stored_keys]
    counts = [sum(earlier.runs[index].key in other_keys for index in missing) for earlier in digest_plans]
    if any(counts):
        return digest_plans[counts.index(max(counts))]
    if not stored_keys or any(run.key in stored_keys for run in affected):
        return plan
    for version in (0, 1):
        if any(forms[version].key in stored_keys for forms in affected.values()):
            return replace(plan, runs=[affected[run][version] if run in affected else run for run in plan.runs])
    return plan
