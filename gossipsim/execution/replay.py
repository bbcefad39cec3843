"""Repeats a part of a stored run, and compares the outcome.

Key, record and fingerprint miss a value that a library keeps, or an edit of gossipsim itself. A replay needs no
knowledge of where a change comes from. It runs in a sealed fork if possible, calls no callback, and changes no
stored file.

    last round    from `last_states/`, for the user's code and after an edit of gossipsim
    first steps   after an edit, for runs with only built-in parts; their records stand in for a fingerprint

A deviation proves a change only if the last round could be repeated when the run was new. So that is tried right after
training, and a last state that fails is removed. Its run is then neither replayed nor extended.

One stored run is the witness for all runs of its method in its experiment. After an edit of gossipsim, it is the
witness only for its cell, since any setting can select the edited lines. Without a witness, the other checks decide.

A passed replay of built-in parts leaves an empty file in the user's cache, and is not repeated.
"""

from __future__ import annotations

import copy
import hashlib
import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossipsim.builder import build_components
from gossipsim.builder.cache import cache_key
from gossipsim.builder.fingerprints import ROUNDING_TOLERANCE, describe_user_parts, digest_platform
from gossipsim.builder.inputs import list_changed_values, may_be_reused
from gossipsim.builder.inspection import has_user_code, link_run_objects
from gossipsim.builder.optimum import has_large_least_squares
from gossipsim.config import RunSpec
from gossipsim.config.runs import get_class_attribute
from gossipsim.given import find_object_paths
from gossipsim.introspection.own_code import iter_class_paths
from gossipsim.objects.groups import reset_objects
from gossipsim.optim.constraints.trials import OUTSIDE_TOLERANCE
from gossipsim.results import read_json, read_jsonl, run_to_experiment
from gossipsim.results.cells import OWN_LOOP_TRAINER, Run
from gossipsim.results.existing import StoredRun, read_stored_run
from gossipsim.results.files import WEIGHTS, find_changed_weights
from gossipsim.results.run_record import RunRecord
from gossipsim.spec.locate import locate_or_none
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.active_run import ActiveRun
from gossipsim.trainers.checkpoints import Checkpoint, CheckpointFolder
from gossipsim.trainers.options import get_threads
from gossipsim.trainers.part_states import find_doubts
from gossipsim.trainers.recorder import Recorder
from gossipsim.utils.cache_folder import get_cache_folder
from gossipsim.utils.containers import group_by
from gossipsim.utils.launchers import is_under_torchrun
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.torch_private import defer_compiler
from gossipsim.utils.user_code import PACKAGE_FOLDER
from gossipsim.world import SingleProcessTransport, World, deterministic_mode, resolve_device, single_thread_mode
from gossipsim.world.gpus import can_fork
from gossipsim.world.isolation import call_isolated

OTHER_OUTCOME = "its last round now gives other parameters"
OTHER_START = "gossipsim has changed, and the first steps now give other records"
NO_OUTCOME = "its replay crashed or did not end"
REFUTATIONS = (OTHER_OUTCOME, OTHER_START, NO_OUTCOME)
NO_REPLAY = "gossipsim has changed, and the run cannot be replayed"

MAX_START_SECONDS = 10.0
"""Limit for the stored time of the first evaluation and steps. They are repeated only after an edit or an update."""

MAX_SECONDS = 0.3
MAX_NODES = 256
MAX_ENTRIES = 1 << 22
"""Limits for the stored time of the round, the nodes, and their parameters. Each is small beside importing PyTorch."""

OPTIMUM_TOLERANCE = 1e-9
"""Accuracy of the minimum of a large problem, relative to the first loss."""

ROUNDING_UNITS = 16
"""Rounding errors of the parameters themselves, in units of their last place. They remain after convergence."""


@cache
def digest_source() -> str:
    """A digest of the source of gossipsim. Its version number does not show an edit in a clone."""
    files = [os.path.join(folder, name) for folder, _, names in os.walk(PACKAGE_FOLDER) for name in names]
    digest = hashlib.sha256()
    for file in sorted(files):
        if file.endswith(".py") and os.path.isfile(file):  # the lock of an editor can be a dangling link
            with open(file, "rb", buffering=0) as stream:
                digest.update(stream.read())
    return digest.hexdigest()[:16]


@dataclass
class Replays:
    """The replays of one call, each of which is made once.

    Attributes:
        verdicts: A refutation or None, by the directory of a result, by witness, and by method.
        unchecked: Keys of the runs whose start could not be repeated after an edit of gossipsim.
        restarted: Keys of the runs that have not repeated the steps after their checkpoint.
    """

    verdicts: dict[str, str | None] = field(default_factory=dict)
    unchecked: set[str] = field(default_factory=set)
    restarted: set[str] = field(default_factory=set)

    def trust_result(self, directory: Path) -> None:
        """Exempts a result that this call has trained, or has checked and copied."""
        self.verdicts[os.path.realpath(directory)] = None

    def refute(self, run: RunSpec, stored: StoredRun) -> str | None:
        """Why a stored run of any seed and length cannot stand for a current one; None if no replay refutes it."""
        is_edited = stored.source != digest_source()
        is_built_in = not has_user_code(run.deciding)
        if stored.source is None or (is_built_in and not is_edited) or run.trainer["class"] == OWN_LOOP_TRAINER:
            return None
        if os.path.realpath(stored.directory) in self.verdicts:
            return None
        if is_built_in:
            try:
                if reason := self._ask_witness(self._judge_start, run, stored):
                    return reason
            except _NoWitness:
                self.unchecked.add(stored.key)
        if stored.status == "complete":
            with suppress(_NoWitness):
                return self._ask_witness(self._judge_last_round, run, stored)
        return None

    def explain_unconfirmed(self, run: RunSpec, stored: StoredRun) -> str | None:
        """Why a result is not known to survive an edit of gossipsim; None if it is, or if there was no edit.

        Unlike :meth:`refute`, this needs both replays to take place.
        """
        if stored.source == digest_source():
            return None
        try:
            return self._ask_witness(self._judge_both_ends, run, stored)
        except _NoWitness:
            return NO_REPLAY

    def warn_about_unchecked_runs(self, runs: Iterable[Run]) -> list[str]:
        """A warning about runs of built-in parts that other code has stored, if their start cannot be repeated."""
        records = [RunRecord.read_or_empty(run.directory) for run in runs if run.key in self.unchecked]
        count = sum(record.source != digest_source() for record in records)  # the others were trained again
        if not count:
            return []
        return [
            WarningText(
                "unverified-result",
                f"{count} of these runs were stored by another version of gossipsim, and cannot be replayed here; "
                f"if you have edited gossipsim, {spell_option('new', True)} trains them again",
            )
        ]

    def remove_incomplete_states(self, trained: Mapping[RunSpec, Path]) -> None:
        """Replays one new run of each method with the user's code. If that fails, removes the method's last states."""
        of_user = [run for run in trained if has_user_code(run.deciding)]
        for runs in group_by(of_user, describe_user_parts).values():
            if self._has_incomplete_state({run: trained[run] for run in runs}):
                for run in runs:
                    CheckpointFolder.of_result(trained[run], run.key).clear()

    def _has_incomplete_state(self, trained: Mapping[RunSpec, Path]) -> bool:
        for run, directory in trained.items():
            stored = read_stored_run(directory)
            if stored is None or stored.status != "complete":
                continue
            with suppress(_NoWitness, *_FILE_ERRORS):
                _find_last_state(run, stored)
                if self.verdicts.get(_name_witness(stored)):  # it has the same bits as a run that this call has refuted
                    return True
                if not _may_hide_state(run):
                    return False
                if run.fork_problem or not can_fork():  # the replay would reset logs that the user is about to read
                    return False
                return self._judge_last_round(run, stored) is not None
        return False

    def _ask_witness(
        self, judge: Callable[[RunSpec, StoredRun], str | None], run: RunSpec, stored: StoredRun
    ) -> str | None:
        """The verdict on a method or a cell. The first of its runs that can be judged decides."""
        cell = None if stored.source == digest_source() else stored.cell
        experiment = os.path.realpath(run_to_experiment(stored.directory))
        method = cache_key([judge.__name__, experiment, describe_user_parts(run), stored.source, cell])
        if method not in self.verdicts:
            try:
                self.verdicts[method] = judge(run, stored)
            except _FILE_ERRORS as error:
                raise _NoWitness from error
        return self.verdicts[method]

    def _judge_both_ends(self, run: RunSpec, stored: StoredRun) -> str | None:
        if stored.status != "complete" or _read_last_state(stored, _find_last_state(run, stored)) is None:
            raise _NoWitness
        return self._judge_start(run, stored) or self._judge_last_round(run, stored)

    def _judge_start(self, run: RunSpec, stored: StoredRun) -> str | None:
        witness, expected = _read_start(stored)
        return self._replay_once(run, stored, witness, partial(_repeat_start, run, stored, expected))

    def _judge_last_round(self, run: RunSpec, stored: StoredRun) -> str | None:
        folder = _find_last_state(run, stored)
        return self._replay_once(run, stored, _name_witness(stored), partial(_repeat_last_round, run, stored, folder))

    def _replay_once(
        self, run: RunSpec, stored: StoredRun, witness: str, repeat: Callable[[], str | None]
    ) -> str | None:
        """The verdict of `repeat`, unless this call has it already, or an earlier call has seen it pass."""
        if witness in self.verdicts:
            return self.verdicts[witness]
        marker = _locate_marker(run, stored, witness)
        verdict = None
        if marker is None or not os.path.exists(marker):
            verdict = repeat()
            if marker is not None and verdict is None:
                with suppress(OSError):  # with a read-only cache, the next call replays again
                    marker.parent.mkdir(parents=True, exist_ok=True)
                    marker.touch()
        self.verdicts[witness] = verdict
        return verdict


def _read_start(stored: StoredRun) -> tuple[str, dict[str, list[dict[str, Any]]]]:
    """A text that is equal for the repetitions of a command, and the first records by file."""
    records = {name: read_jsonl(stored.directory / name)[:2] for name in ("history.jsonl", "steps.jsonl")}
    return cache_key([stored.key, stored.platform, records]), records


def awaits_replay(run: RunSpec, directory: Path) -> bool:
    """Whether another gossipsim has trained a run, and no earlier call has confirmed its start."""
    stored = read_stored_run(directory)
    if stored is None or stored.source in (None, digest_source()):
        return False
    try:
        witness, _ = _read_start(stored)
        marker = _locate_marker(run, stored, witness)
    except _FILE_ERRORS:
        return True
    return marker is None or not os.path.exists(marker)


def _locate_marker(run: RunSpec, stored: StoredRun, witness: str) -> Path | None:
    """The file that exists if a replay has passed. None for the user's code, which can change with the same source."""
    if has_user_code(run.deciding):
        return None
    timing = read_jsonl(stored.directory / "timing.jsonl")[:1]  # differs between trainings, but not between copies
    evidence = [witness, timing, stored.platform, digest_source(), digest_platform(), _list_methods(run)]
    return get_cache_folder() / "replays" / hashlib.sha256(cache_key(evidence).encode()).hexdigest()[:32]


def _list_methods(run: RunSpec) -> list[str]:
    """The functions in the built-in classes of a run. A script may replace one, which the source does not show."""
    names = set()
    for path in iter_class_paths(run.deciding):
        if path.startswith("gossipsim."):
            members = getattr(locate_or_none(path), "__dict__", {}).values()
            names |= {member.__code__.co_qualname for member in members if isinstance(member, FunctionType)}
    return sorted(names)


def _may_hide_state(run: RunSpec) -> bool:
    """False if the user has only passed data in tensors, and layers of PyTorch. That saves two forks per call."""
    objects = find_object_paths(run.deciding)
    classes = [{"class": path} for path in iter_class_paths(run.deciding) if path not in objects]
    if has_user_code(classes) or "Plateau" in str(run.optimizer):  # its evaluations are not replayed
        return True
    return not all(_is_plain(path.value) for path in objects)


def _is_plain(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    if isinstance(value, torch.nn.Module):
        return all(type(module).__module__.startswith("torch.nn.") for module in value.modules())
    return isinstance(value, Tensor | np.ndarray)


def omits_state(stored: StoredRun) -> bool:
    """Whether a run is known to have changed state that no checkpoint has, such as a global variable."""
    evidence = {"shared", "unsaved", "deviations"}  # the last one is of earlier releases
    return not evidence.isdisjoint(stored.fingerprint or ()) or bool(list_changed_values(stored.directory))


class _NoWitness(Exception):
    """A stored run cannot be replayed. The next run of its method may be the witness."""


_FILE_ERRORS = (OSError, ValueError, LookupError)
"""Raised for files that are missing or damaged."""


def _can_replay(run: RunSpec) -> bool:
    """Whether this process can compute a round alone on its CPU, without the callbacks."""
    if is_under_torchrun() or resolve_device(run.trainer["params"].get("device", "cpu")) != "cpu":
        return False
    has_known_loop = get_class_attribute(run.trainer, "fit") is SupervisedTrainer.fit
    return has_known_loop and not link_run_objects(run).steers_training


def _expects_same_bits(run: RunSpec, stored: StoredRun) -> bool:
    """The last bits depend on the machine, and with one engine or several threads on the number of processes."""
    if run.has_threads_across_nodes:
        return False
    return stored.platform == digest_platform() and run.trainer["params"].get("engine") != "stacked"


def _repeat_start(run: RunSpec, stored: StoredRun, expected: Mapping[str, list[dict[str, Any]]]) -> str | None:
    if not _can_replay(run):
        raise _NoWitness
    first, *later = read_jsonl(stored.directory / "timing.jsonl")
    if first["eval_seconds"] > MAX_START_SECONDS:
        raise _NoWitness
    # A metric with a class may have been redefined, since it is not part of the key.
    metrics = [*run.metrics.items(), *RunRecord.read(stored.directory).metrics.items()]
    ignored = {name for name, spec in metrics if spec["class"]}
    is_exact = _expects_same_bits(run, stored)

    steps = 0  # rounding errors can grow in a few steps, so other machines only repeat the evaluation
    if is_exact and later:
        recorded_step = expected["steps.jsonl"][-1]["step"]
        if recorded_step * later[-1]["train_seconds"] <= MAX_START_SECONDS * later[-1]["step"]:
            steps = recorded_step

    def has_same_records(active: ActiveRun, folder: Path) -> bool:
        active.replay_start(steps)
        active.recorder.flush()
        tolerances = _choose_tolerances(active, expected["history.jsonl"][0])
        for name, records in expected.items():
            for before, now in zip(records, read_jsonl(folder / name), strict=False):
                if not _have_same_values(before, now, ignored, tolerances, is_exact=is_exact):
                    return False
        return True

    return _judge(run, stored, has_same_records, OTHER_START)


def _choose_tolerances(active: ActiveRun, first: Mapping[str, Any]) -> dict[str, float]:
    """The differences that shortcuts for large matrices may cause. Releases up to 0.6.0 did not take them."""
    oracles = active.nodes.oracles
    if not (oracles.has_large_matrix or has_large_least_squares(active.components.task)):
        return {}
    radii = [getattr(feasible_set, "r", 0.0) for feasible_set in oracles.sets]
    return {
        "suboptimality": OPTIMUM_TOLERANCE * abs(first.get("train_loss") or 0.0),
        "distance": math.sqrt(OPTIMUM_TOLERANCE) * (first.get("distance") or 0.0),
        "feasibility_worst": OUTSIDE_TOLERANCE * max(radii) if active.evaluator.plan.defers_violations else 0.0,
    }


def _have_same_values(
    before: Mapping[str, Any],
    now: Mapping[str, Any],
    metrics: Collection[str],
    tolerances: Mapping[str, float],
    *,
    is_exact: bool,
) -> bool:
    """Compares two records, apart from the fields of these metrics."""
    for name in before.keys() & now.keys():
        if before[name] == now[name] or any(metric in name for metric in metrics):
            continue
        if None in (before[name], now[name]):
            return False
        if name in tolerances and abs(before[name] - now[name]) <= tolerances[name]:
            continue
        if is_exact:
            return False
        # Only losses are continuous: rounding can flip a prediction.
        if name.endswith("_loss") and not math.isclose(before[name], now[name], rel_tol=ROUNDING_TOLERANCE):
            return False
    return True


def _name_witness(stored: StoredRun) -> str:
    """A text that is equal for copies of a result."""
    summary = read_json(stored.directory / "summary.json")
    return cache_key([stored.key, summary["params_sha256"], stored.fingerprint])


def _find_last_state(run: RunSpec, stored: StoredRun) -> CheckpointFolder:
    folder = CheckpointFolder.of_result(stored.directory, stored.key)
    if not folder.names() or not _can_replay(run) or omits_state(stored):
        raise _NoWitness
    return folder


def _read_last_state(stored: StoredRun, folder: CheckpointFolder) -> Checkpoint | None:
    """The state before the last round; None if it is incomplete, or if a replay would cost too much."""
    summary = read_json(stored.directory / "summary.json")
    if summary["nodes"] > MAX_NODES or summary["nodes"] * summary["parameters"] > MAX_ENTRIES:
        return None
    checkpoint = folder.read(folder.names()[0])
    (shared,) = checkpoint.shared.trees()
    seconds = read_jsonl(stored.directory / "timing.jsonl")[-1]["train_seconds"] - shared["train_seconds"]
    if seconds > MAX_SECONDS or find_doubts(shared, processes=1).missing:
        return None
    return checkpoint


def _repeat_last_round(run: RunSpec, stored: StoredRun, folder: CheckpointFolder) -> str | None:
    checkpoint = _read_last_state(stored, folder)
    if checkpoint is None:
        return None
    steps = read_json(stored.directory / "summary.json")["steps"]
    if find_changed_weights(stored.directory, stored.key):  # they would refute the intact runs of the method, too
        raise _NoWitness
    with np.load(stored.directory / WEIGHTS, allow_pickle=False) as arrays:
        expected = torch.from_numpy(arrays["params"])

    def has_same_rows(active: ActiveRun, _: Path) -> bool:
        before, after = active.replay(checkpoint, steps)
        if _expects_same_bits(run, stored):
            return torch.equal(after, expected)
        tolerance = ROUNDING_TOLERANCE * (expected - before).norm()
        tolerance += ROUNDING_UNITS * torch.finfo(expected.dtype).eps * expected.norm()
        return bool((after - expected).norm() <= tolerance)

    return _judge(run, stored, has_same_rows, OTHER_OUTCOME)


def _judge(run: RunSpec, stored: StoredRun, agrees: Callable[[ActiveRun, Path], bool], refutation: str) -> str | None:
    """Builds a stored run again, and passes it to `agrees` with the folder of its records."""
    if stored.key != run.key:
        length = {name: stored.deciding["trainer"]["params"].get(name) for name in ("steps", "epochs")}
        params = run.trainer["params"] | {name: number for name, number in length.items() if number is not None}
        run = replace(run, seed=stored.seed, trainer={**run.trainer, "params": params})

    def try_run() -> bool | str:
        try:
            with (
                TemporaryDirectory(prefix="gossipsim-replay-") as folder,
                single_thread_mode(),
                deterministic_mode(torch.device("cpu")),
                closing(Recorder(Path(folder))) as recorder,
            ):
                active = _build_without_callbacks(run, recorder)
                # A DataLoader's workers have one thread, so several would round their transforms differently.
                with active.nodes.reader.use_workers() if run.threads > 1 else nullcontext():
                    return agrees(active, Path(folder))
        except (Exception, SystemExit):  # user code can raise anything
            return "error"

    with defer_compiler():  # or each fork would import it
        (outcome,) = call_isolated(
            [try_run],
            may_fork=not run.fork_problem,
            may_repeat=may_be_reused(run),
            is_failure=lambda outcome: outcome == "error",
        )
    if outcome is None:
        return NO_OUTCOME
    return None if outcome is True else refutation


def _build_without_callbacks(run: RunSpec, recorder: Recorder) -> ActiveRun:
    reset_objects()
    components = build_components(run)
    trainer = copy.copy(components.trainer)
    trainer.callbacks = []
    if threads := get_threads(trainer):
        torch.set_num_threads(threads)  # until the caller leaves `single_thread_mode`
    world = World(components.algorithm.nodes, SingleProcessTransport("cpu"))
    return ActiveRun(trainer, components, world, recorder, lambda message: None)
