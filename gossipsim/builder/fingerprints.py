"""Fingerprints of what the user's code builds. Results and checkpoints are used again only if they are unchanged.

A run's key and its record (:mod:`gossipsim.builder.inputs`) cover what Python can observe. They miss a file that a C
library opens, or the code of a package. A fingerprint therefore describes the outcome: samples, model, learning rates,
graph and the first updates.

Fingerprints are taken in a sealed fork, so that the trial steps leave no trace in the user's objects and files.
"""

from __future__ import annotations

import hashlib
import math
import platform
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from gossipsim.builder.batch_dependence import describe_evaluation_batches
from gossipsim.builder.cache import cache_key, cached, select_specs
from gossipsim.builder.clients import list_node_names
from gossipsim.builder.facts import Facts
from gossipsim.builder.inputs import explain_changed_inputs, may_be_reused
from gossipsim.builder.inspection import has_user_code, link_run_objects
from gossipsim.builder.node_config import build_node_config
from gossipsim.builder.probe import probe
from gossipsim.builder.run_objects import RunObjects
from gossipsim.builder.shared_state import find_shared_numbers, list_training_code
from gossipsim.builder.tasks import get_loader_order
from gossipsim.builder.tensor_changes import OutsideTensors, find_replaced_parameters
from gossipsim.builder.trial_rounds import (
    TRIAL_SAMPLES,
    build_nodes,
    build_trial_config,
    can_try_all_nodes,
    run_first_steps,
)
from gossipsim.config import ConfigError, Plan, RunSpec
from gossipsim.data.columns import OnDemand, Values, list_parts
from gossipsim.data.forms import PerNode
from gossipsim.data.in_memory import Held
from gossipsim.data.problem import ROLES, Problem
from gossipsim.data.samples import READ_BATCH_SIZE
from gossipsim.data.sources import Source
from gossipsim.data.sparse import SparseRows
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import read_attributes, restore_attributes
from gossipsim.engines.worker_start import get_torch_start_method
from gossipsim.given import find_object_paths
from gossipsim.introspection.identity import Identity, identify_object
from gossipsim.introspection.log_variables import Variable, list_logs
from gossipsim.introspection.references import find_reachable
from gossipsim.introspection.values import UNKNOWN, describe_object
from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.nodes.buffers import has_filled_buffers
from gossipsim.objects.groups import Group
from gossipsim.optim.roles import record_assignments
from gossipsim.results.existing import is_own_seed, read_run_directories, read_stored_run
from gossipsim.results.files import INPUTS, find_experiments
from gossipsim.spec import format_error_line
from gossipsim.spec.user_frames import format_user_frames, join_frames
from gossipsim.strategies import (
    CECA,
    CHOCO,
    D2,
    EXTRA,
    LTADMM,
    NIDS,
    OPAPC,
    PGEXTRA,
    DecentLaM,
    DmSGD,
    ExactDiffusion,
    MoTEF,
    QGDSGDm,
    Scaffnew,
)
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.outputs import get_logits
from gossipsim.trainers.components import SampleSets
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.evaluation_plan import EvaluationPlan
from gossipsim.trainers.metrics import MetricValues
from gossipsim.trainers.outputs import list_tensors
from gossipsim.trainers.supervised import SupervisedTrainer
from gossipsim.utils.containers import group_by
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode
from gossipsim.utils.waiting import explain_wait
from gossipsim.world import deterministic_mode, single_thread_mode
from gossipsim.world.isolation import call_isolated, is_in_trial_fork

Fingerprint = dict[str, Any]
"""The "digests", the "objects", "platform" and "witness", and the numbers "loss" and "outputs"; or an "error".

Without code of the user it has only the digest of a chat template. It may also list "corrections" of the run."""

STRUCTURE, FROZEN = "module structure", "frozen weights"
_UNIDENTIFIED = "an object cannot be identified"
"""Such a run has its own warning. Its trial steps are not repeated if they need another program."""

TEMPLATE = "chat template"

TRIAL_STEPS = 2
"""Trial steps. Momentum has an effect from the second one on."""

MAX_READ_SAMPLES = 100_000
"""Samples of a data set that are read for its digest, evenly spaced. Tensors in memory are covered completely."""

ROUNDING_TOLERANCE = 1e-3
"""Relative difference that another processor or version of PyTorch may cause."""


def take_fingerprints(plan: Plan, known: Mapping[str, Fingerprint]) -> dict[str, Fingerprint]:
    """The fingerprints of the runs with code of the user or with chats, by key, apart from the `known` ones."""
    runs = [run for run in plan.runs if run.key not in known]
    tried = _try_or_recall(plan, [run for run in runs if has_user_code(run.deciding)], known)
    fingerprints = {}
    for run in runs:
        if fingerprint := tried.get(run) or _describe_template(run):
            fingerprints.update({form.key: fingerprint for form in (run, *run.earlier)})
    return fingerprints


def _try_or_recall(plan: Plan, runs: Sequence[RunSpec], known: Mapping[str, Fingerprint]) -> dict[RunSpec, Fingerprint]:
    """The fingerprints of runs, without a trial for each stored seed and candidate.

    What a record misses belongs to the user's parts. So the first run with the same parts is the witness of the others:
    while its trial gives what it gave when they were stored, they keep their fingerprints.
    """
    if not runs:
        return {}
    by_parts = group_by([*plan.first_stage.runs, *plan.runs], describe_user_parts)
    witnesses = {run: by_parts[describe_user_parts(run)][0].key for run in runs}
    stored = _read_fingerprints(plan, [run for run in runs if run.key != witnesses[run]])
    with explain_wait("taking trial steps with your code, to recognize stored runs"):
        fingerprints = try_runs([run for run in runs if run not in stored])
    known = dict(known) | {run.key: fingerprint for run, fingerprint in fingerprints.items()}
    digests = {key: _compute_digest(key, known.get(key, {}).get("digests")) for key in set(witnesses.values())}
    for run, fingerprint in stored.items():
        witness = known.get(witnesses[run], {})
        lists_corrections = {*witness.get("corrections", ())} <= {*fingerprint.get("corrections", ())}
        if fingerprint["witness"] == digests[witnesses[run]] and "digests" in witness and lists_corrections:
            fingerprints[run] = fingerprint
    fingerprints |= try_runs([run for run in runs if run not in fingerprints])
    return {run: fingerprints[run] | {"witness": digests[witnesses[run]]} for run in runs}


def describe_user_parts(run: RunSpec) -> str:
    """A text that is equal for runs with the same task, model, and other parts of the user."""
    parts = [run.deciding[name] for name in ("optimizer", "trainer", "strategy", "partition", "network")]
    return cache_key([run.deciding["task"], run.deciding["model"], *filter(has_user_code, parts)])


def _read_fingerprints(plan: Plan, runs: Sequence[RunSpec]) -> dict[RunSpec, Fingerprint]:
    """The newest stored fingerprints that have a witness, from this platform, of runs whose records hold."""
    fingerprints: dict[RunSpec, Fingerprint] = {}
    for experiment in reversed(find_experiments(Path(plan.workflow))):
        if len(fingerprints) == len(runs):
            break
        directories = read_run_directories(experiment)
        for run in runs:
            if run in fingerprints or run.key not in directories:
                continue
            stored = read_stored_run(directories[run.key])
            if stored is None or stored.key != run.key or not (stored.directory / INPUTS).exists():
                continue
            fingerprint = stored.fingerprint or {}
            is_comparable = "witness" in fingerprint and fingerprint.get("platform") == digest_platform()
            if is_comparable and not explain_changed_inputs(run, stored.directory):
                fingerprints[run] = fingerprint
    return fingerprints


def try_runs(
    runs: Sequence[RunSpec], choose_start: Callable[[Facts], Facts] = lambda facts: facts
) -> dict[RunSpec, Fingerprint]:
    """The fingerprints of runs with code of the user.

    Args:
        choose_start: Gives the facts with which the strategy is started.
    """
    outcomes = call_isolated(
        [partial(_take_fingerprint, run, choose_start) for run in runs],
        may_fork=not any(run.fork_problem for run in runs),
        # Without the seal, steps could take the batches of a loader's worker. Such a run is never reused anyway.
        may_repeat=all(map(may_be_reused, runs)),
        is_failure=lambda fingerprint: "error" in fingerprint,
    )
    return {run: outcome or {"error": _explain_no_outcome(run)} for run, outcome in zip(runs, outcomes, strict=True)}


def _explain_no_outcome(run: RunSpec) -> str:
    if all(path.is_identified for path in find_object_paths(run.deciding)):
        return "the trial steps crashed or did not end"
    return _UNIDENTIFIED


def _describe_template(run: RunSpec) -> Fingerprint:
    """The digest of the template of a run's chats, whose file is not part of the key. Empty without chats."""
    if run.task["params"].get("tokenizer") is None:
        return {}
    with suppress(ConfigError), single_thread_mode():  # the checks report it
        task = probe(run)[0].data.task
        if isinstance(task, DatasetTask) and task.texts is not None and task.texts.layout.form == "chat":
            return {TEMPLATE: hashlib.sha256(str(task.tokenizer.chat_template).encode()).hexdigest()}
    return {}


def warn_about_failed_trials(fingerprints: Collection[Fingerprint]) -> list[str]:
    """A warning about the first trial steps that have failed."""
    failures = [failed for failed in fingerprints if failed.get("error") not in (None, _UNIDENTIFIED)]
    errors = [join_frames(failed["error"], failed.get("frames", "")) for failed in failures]
    return [
        WarningText("unidentified-code", f"a run cannot be reused or resumed, because its trial steps failed: {error}")
        for error in errors[:1]
    ]


def warn_about_trials(fingerprints: Collection[Fingerprint]) -> list[str]:
    """Warnings about trial steps that have replaced parameters, or changed state outside of parameters and buffers."""

    def list_names(key: str) -> list[str]:
        return sorted({name for fingerprint in fingerprints for name in fingerprint.get(key, ())})

    def list_read_names(key: str) -> list[str]:
        unread = list_names("unread")  # for stored fingerprints that lack this entry
        names: set[str] = set()
        for fingerprint in fingerprints:
            names |= set(fingerprint.get(key, ())) - set(fingerprint.get("unread", unread))
        return sorted(names)

    warnings: list[str] = []
    for name in list_names("replaced"):
        warnings.append(
            WarningText(
                "untrained-parameters",
                f"training replaces the parameter {name}, so exchanges, evaluations and the returned model miss its "
                f"new values; change it in place: {name}.data.copy_(value)",
            )
        )
    remedy = "if the result depends on it, make it a buffer of the model"
    shared = "which all nodes of a process share and checkpoints omit"
    for name in list_read_names("shared"):
        warnings.append(WarningText("outside-state", f"training changes {name}, {shared}; {remedy}"))
    for name in list_read_names("shared_tensors"):
        warnings.append(
            WarningText("outside-state", f"training changes {name}, {shared}; {remedy}, or a frozen submodule")
        )
    for name in list_names("unsaved"):
        warnings.append(
            WarningText("outside-state", f"training changes {name}, which evaluations and checkpoints omit; {remedy}")
        )
    return warnings[:5]


def find_mismatch(run: RunSpec, current: Fingerprint | None, stored: Fingerprint | None) -> str | None:
    """Why the fingerprint of a stored run does not match the current one; None if it does.

    Runs of configuration files that were stored without a fingerprint count as unchanged.
    """
    if current is None:
        return None
    if current.get(TEMPLATE) != (stored or {}).get(TEMPLATE, current.get(TEMPLATE)):
        return f"it differs in the {TEMPLATE}"
    if current.keys() == {TEMPLATE} or (stored is None and not find_object_paths(run.deciding)):
        return None
    if stored is None:
        return "it has no fingerprint to verify it by"
    return _compare_trials(current, stored)


def _compare_trials(current: Fingerprint, stored: Fingerprint) -> str | None:
    if error := current.get("error") or stored.get("error"):
        return f"it cannot be verified ({error})"
    changed = [name for name, digest in current["digests"].items() if stored["digests"].get(name, digest) != digest]
    if current["platform"] != stored["platform"]:  # random numbers and sums differ in their last bits
        changed = [name for name in ("loss", "outputs") if not _are_close(current[name], stored[name])]
    return f"it differs in the {', '.join(changed)}" if changed else None


def find_model_change(model: nn.Module, input_shape: Any, stored: Fingerprint) -> str | None:
    """What distinguishes a new initial model from that of a run, apart from the values that the run has stored."""
    if "digests" not in stored:
        return None
    digests = _describe_model(model) if stored["platform"] == digest_platform() else {}
    for name, digest in digests.items():
        if stored["digests"][name] != digest:
            return name
    return None if _are_close(_compute_trial_outputs(model, input_shape), stored["outputs"]) else "forward pass"


def _are_close(current: Sequence[float], stored: Sequence[float]) -> bool:
    """Whether numbers are equal up to rounding. None at all means unknown."""
    if not current or not stored:
        return True
    return len(current) == len(stored) and math.dist(current, stored) <= ROUNDING_TOLERANCE * math.hypot(*stored) + 1e-6


@dataclass
class _Trial:
    """The objects of a run, and what its trial steps have shown."""

    objects: RunObjects
    facts: Facts
    fills_buffers: bool = False
    needs_call_order: bool = False
    reuses_pass: bool = False

    @cached_property
    def linked(self) -> Group:
        return link_run_objects(self.objects.run)


_CORRECTIONS: dict[str, Callable[[_Trial], bool]] = {
    "filled_buffers": lambda trial: trial.fills_buffers,
    "compiled_roles": lambda trial: trial.needs_call_order,
    "inherited_rounding": lambda trial: builds_on_exact_method(trial.objects),
    "inherited_mean_rounding": lambda trial: builds_on_rounded_mean(trial.objects, trial.facts),
    "given_frank_wolfe": lambda trial: gossips_given_frank_wolfe(trial.objects, trial.facts),
    "given_svd_noise": lambda trial: trial.facts.optimizer.takes_exact_polar_factors,
    "given_momentum_decay": lambda trial: decays_within_momentum(trial.objects, trial.facts),
    "problem_noise": lambda trial: any(generator.needs_correction() for generator in trial.linked.generators),
    "linked_problem": lambda trial: trial.linked.steers_problem,
    "worker_state": lambda trial: has_unforked_loader(trial.objects),
    "given_closure_passes": lambda trial: trial.reuses_pass,
    "inherited_ceca_row": lambda trial: builds_on_ceca(trial.objects),
}
"""The corrections that a fingerprint lists, since no setting shows them to `gs.load`, and when each one applies."""


def _take_fingerprint(run: RunSpec, choose_start: Callable[[Facts], Facts]) -> Fingerprint:
    try:
        with single_thread_mode():
            objects, facts = probe(run)
            fingerprint = _describe_start(objects, facts, build_node_config(objects, facts))
            trial = _Trial(objects, facts)
            if isinstance(objects.trainer, SupervisedTrainer):
                with deterministic_mode(objects.models.device), record_assignments() as assignments:
                    _add_first_steps(fingerprint, trial, choose_start(facts), build_trial_config(objects, facts))
                trial.needs_call_order = any(assignment.needs_compiled_call_order() for assignment in assignments)
            if corrections := [name for name, applies in _CORRECTIONS.items() if applies(trial)]:
                fingerprint["corrections"] = corrections
        return fingerprint
    except (Exception, SystemExit) as error:
        return {"error": f"{type(error).__name__}: {format_error_line(error)}", "frames": format_user_frames(error)}


def gossips_given_frank_wolfe(objects: RunObjects, facts: Facts) -> bool:
    """Whether nodes may gossip in float32 with a `FrankWolfe` that is an object, a subclass or a function's result."""
    algorithm = objects.algorithm
    is_named = objects.run.optimizer["class"].startswith("gossipsim.optim.")
    if is_named or algorithm.nodes == 1 or not facts.optimizer.needs_differences:
        return False
    return algorithm.uses_graph or algorithm.name.endswith(".Teleportation") or has_user_code(objects.run.strategy)


def has_unforked_loader(objects: RunObjects) -> bool:
    """Whether a training loader has workers that PyTorch would start anew."""
    order = get_loader_order(objects.data.task)
    if order is None:
        return False
    loaders = [source.loader for source in order.sources.sources if source.loader is not None]
    return any(loader.num_workers and get_torch_start_method(loader) != "fork" for loader in loaders)


def builds_on_exact_method(objects: RunObjects) -> bool:
    """Whether several nodes run a user's strategy that derives from, or holds, a built-in one that adds up X - W X."""
    if objects.algorithm.nodes == 1 or not has_user_code(objects.run.strategy):
        return False
    for part in find_reachable(objects.algorithm.strategy).values():
        if isinstance(part, D2 | EXTRA | LTADMM | NIDS | OPAPC | PGEXTRA | ExactDiffusion):
            return True
        if isinstance(part, Scaffnew) and getattr(part, "over", "graph") == "graph":
            return True
    return False


def has_reused_pass(nodes: Nodes) -> bool:
    """Whether the gradient of a step has answered a closure."""
    return isinstance(nodes.engine, LoopEngine) and nodes.engine.reused_passes > 0


def builds_on_ceca(objects: RunObjects) -> bool:
    """Whether a user's strategy derives from CECA or holds it, on a number of nodes that is not a power of two."""
    if objects.algorithm.nodes.bit_count() == 1 or not has_user_code(objects.run.strategy):
        return False
    return any(isinstance(part, CECA) for part in find_reachable(objects.algorithm.strategy).values())


def builds_on_rounded_mean(objects: RunObjects, facts: Facts) -> bool:
    """Like :func:`builds_on_exact_method` for CHOCO, MoTEF, DecentLaM and QGDSGDm in float32."""
    if objects.algorithm.nodes == 1 or facts.config.dtype == torch.float64 or not has_user_code(objects.run.strategy):
        return False
    parts = find_reachable(objects.algorithm.strategy).values()
    return any(isinstance(part, CHOCO | MoTEF | DecentLaM | QGDSGDm) for part in parts)


def decays_within_momentum(objects: RunObjects, facts: Facts) -> bool:
    """Whether SGD has a weight decay, and the strategy is, derives from or holds DecentLaM, DmSGD or QGDSGDm."""
    if "weight_decay" not in facts.optimizer.sgd_options:
        return False
    parts = find_reachable(objects.algorithm.strategy).values()
    return any(isinstance(part, DecentLaM | DmSGD | QGDSGDm) for part in parts)


def _describe_start(objects: RunObjects, facts: Facts, node_config: NodeConfig) -> Fingerprint:
    """The fingerprint of everything that is known before the first step."""
    run = objects.run
    data = objects.data
    digests = {
        "samples": cached("digest of samples", select_specs(run, "model"), partial(_digest_samples, objects)),
        "partition": _compute_digest(torch.cat(data.shards), list(facts.shards.sizes)),
    }
    if names := list_node_names(run, data.task, data.partition):  # they pair the sets, but are not in the key
        problem = Problem(data.task)
        digests["names of the clients"] = _compute_digest(names, problem.test_shards, problem.val_shards)
    if data.order is not None:
        first_passes = [np.concatenate(source.first_pass) for source in data.order.sources.sources]
        digests["data order"] = _compute_digest(first_passes)
    model = node_config.initial_model(0).cpu()
    digests |= _describe_model(model)
    trainable = [p.data for p in model.parameters() if p.requires_grad]
    digests["initial weights"] = _compute_digest(trainable, [*model.buffers()])
    outputs = _compute_trial_outputs(model, data.task.input_shape) if has_user_code(run.model) else []
    if has_user_code(run.network):
        matrix = objects.algorithm.network.matrix(0)
        digests["mixing matrix"] = _compute_digest(matrix.data, matrix.indices, matrix.indptr)
    if (trace := facts.schedule) is not None:  # the name differs for a longer run, which may continue this one
        digests[f"learning rates of {trace.steps} steps"] = _compute_digest(np.array(trace.rates))
    portable = _digest_objects(run, digests)
    return {"platform": digest_platform(), "digests": digests, "objects": portable, "outputs": outputs, "loss": []}


def _digest_objects(run: RunSpec, digests: Mapping[str, str]) -> dict[str, str]:
    """The digests by which a join recognizes the Python objects of a run, by class path.

    Unlike the key, they have the samples of a data set instead of its attributes, and leave out the script's seed.
    """
    sets = find_object_paths([run.task["params"].get(role) for role in ROLES])
    portable = {}
    for path in find_object_paths(run.deciding):
        skipped: list[object] = []
        contents = []
        if path in sets:
            skipped = _list_sets(path.value)
            contents = [digests["samples"]]
        elif path == run.model["class"] and isinstance(path.value, nn.Module):  # reading them would end their sharing
            skipped = list(path.value.parameters())
            contents = [digests["initial weights"], digests[FROZEN]]
        values = cached("values of an object", path, partial(describe_object, path.value, skipped))
        kept = {name: digest for name, (digest, text) in values.items() if not is_own_seed(name, text, run.seed)}
        if UNKNOWN not in kept.values():
            portable[str(path)] = _compute_digest(kept, contents)
    return portable


def _list_sets(data: object) -> list[object]:
    """The data sets without their loaders, whose settings are not in the samples."""
    if isinstance(data, PerNode):
        return [part for entry in data.data for part in _list_sets(entry)] if isinstance(data.data, tuple) else []
    return [data.dataset if isinstance(data, DataLoader) else data]


def _add_first_steps(fingerprint: Fingerprint, trial: _Trial, facts: Facts, config: NodeConfig) -> None:
    """Adds the outcome of the trial steps, and the state that they change outside of the nodes."""
    objects = trial.objects
    tries_strategy = _tries_strategy(objects, facts)
    count = objects.algorithm.nodes if tries_strategy else 1
    numbers = find_shared_numbers(objects.run)
    nodes, samples = build_nodes(objects, config, range(count), objects.models.device)
    models = [node.model for node in nodes]
    parameters = dict(models[0].named_parameters())
    problem = Problem(nodes.task)
    outside = OutsideTensors(problem.training_step or problem.own_loss, models)
    with seeded(objects.run.seed, None, "fingerprint"):
        if tries_strategy:
            run_first_steps(objects, facts, nodes, rounds=TRIAL_STEPS, steps=TRIAL_STEPS)
        else:
            nodes.repeat(nodes.descend, TRIAL_STEPS)
    changes = _find_changes(objects.run, numbers, outside)
    if replaced := find_replaced_parameters(parameters, models[0]):
        fingerprint["replaced"] = replaced
    if unsaved := _find_changed_tensors(nodes.template, models[0]):
        fingerprint["unsaved"] = unsaved
    trial.reuses_pass = has_reused_pass(nodes)
    trial.fills_buffers = has_filled_buffers(nodes.template, models[0])
    metrics = _evaluate_trial_samples(nodes, objects.data.shards, samples)
    fingerprint["digests"] |= {"first updates": _compute_digest(nodes.X), "first metrics": _compute_digest(metrics)}
    fingerprint["loss"] = [loss for loss in nodes.losses()[:1, 0].tolist() if math.isfinite(loss)]
    if problem.loads_batches:
        requested = objects.trainer.eval_batch_size
        shards = [objects.data.shards[node] for node in objects.data.loaded_nodes]
        fingerprint["eval_batches"] = describe_evaluation_batches(nodes, shards, samples, requested)
    if changes.numbers or changes.tensors or changes.new:
        # Seeds and cells with the same parts share the answer.
        key = [describe_user_parts(objects.run), sorted(changes.numbers), sorted(changes.tensors), changes.new]
        fingerprint |= cached("lasting changes", key, partial(_describe_lasting_changes, trial, nodes, changes))


@dataclass
class _Changes:
    """What some steps have changed outside of the nodes.

    Attributes:
        numbers: For the name of each changed number, the variables that hold it.
        tensors: The same for tensors.
        new: The names that have gained a number or a tensor, as when they start with None.
    """

    numbers: dict[str, set[Variable]]
    tensors: dict[str, set[Variable]]
    new: list[str]


def _find_changes(run: RunSpec, numbers: Mapping[Variable, float], outside: OutsideTensors) -> _Changes:
    changes = _Changes({}, outside.find_changed(), outside.list_new())
    for variable, value in find_shared_numbers(run).items():
        name = variable.name.removeprefix(".")
        if variable not in numbers:
            changes.new.append(name)
        elif repr(numbers[variable]) != repr(value):
            changes.numbers.setdefault(name, set()).add(variable)
    return changes


def _describe_lasting_changes(trial: _Trial, nodes: Nodes, first: _Changes) -> Fingerprint:
    """The entries about variables that change again in further steps. A flag that only the first call sets does not."""
    run = trial.objects.run

    def describe(changes: _Changes) -> Fingerprint:
        names = {*first.numbers, *first.tensors, *first.new}
        changed: dict[str, set[Variable]] = {}
        for name, variables in (*changes.numbers.items(), *changes.tensors.items()):
            if name in names:
                changed.setdefault(name, set()).update(variables)
        if not changed:
            return {}
        entries: Fingerprint = {"unread": list_logs([*list_training_code(run), nodes.template], changed)}
        if numbers := sorted(names.intersection(changes.numbers)):
            entries["shared"] = numbers
        if tensors := sorted(names.intersection(changes.tensors)):
            entries["shared_tensors"] = tensors  # unlike "shared", it has no effect on reuse
        return entries

    def describe_further_steps() -> Fingerprint | None:
        problem = Problem(nodes.task)
        with suppress(Exception, SystemExit):  # the user's code can raise anything
            numbers = find_shared_numbers(run)
            outside = OutsideTensors(problem.training_step or problem.own_loss, [node.model for node in nodes])
            nodes.step_clock.total = math.inf
            with seeded(run.seed, None, "trial"):
                for _ in range(TRIAL_STEPS):
                    nodes.descend()
            return describe(_find_changes(run, numbers, outside))
        return None

    if not is_in_trial_fork():  # the checks have made the first call, and steps would change the user's objects
        return describe(first)
    entries = describe_further_steps()
    return describe(first) if entries is None else entries


def _digest_samples(objects: RunObjects) -> str:
    """One digest for the samples of all sets, including those of other ranks."""
    task: Any = objects.data.task
    contents: list[object] = []
    sources = task.batches.sources if Problem(task).loads_batches else ()
    for identity in _identify_samples(sources):
        if identity.unknown:
            raise ValueError(f"the samples contain {identity.unknown[0]}")
        contents.append(identity.digest)
    for data in Problem(task).datasets.values():
        contents += _read_tensors(data.tensors)
    if objects.data.hosting.rows is not None:
        contents += [sets for _, sets in objects.data.hosting.answers["digests"]]
    return _compute_digest(contents)


def digest_sets(task: Any) -> dict[str, tuple[int, str]]:
    """The size and the digest of each set. Samples with a random generator of their own count only by their number."""
    digests = {}
    for role, data in Problem(task).datasets.items():
        is_erratic = isinstance(data, Held) and data.samples.randomness == "own"
        contents = [] if is_erratic else list(_read_tensors(data.tensors))
        sources = task.sources[role] if Problem(task).loads_batches else ()
        for source in sources:
            if not source.is_remote and source.randomness != "own":
                contents += [identity.digest for identity in _identify_samples([source])]
        if role == "train" and isinstance(task, DatasetTask) and task.order is not None:
            contents += [source.selected for source in task.order.sources.sources]
        digests[role] = len(data.tensors[0]), _compute_digest(contents)
    return digests


def _identify_samples(sources: Sequence[Source]) -> Iterator[Identity]:
    """The identities of the samples that this rank has, some at a time."""
    for source in sources:
        batches = () if source.is_remote else _spread_indices(len(source), MAX_READ_SAMPLES)
        for indices in batches:
            with seeded(0, None, "data set"):
                identity = identify_object(source.samples(indices))
            yield identity


def _read_tensors(tensors: Sequence[Values]) -> Iterator[object]:
    for tensor in tensors:
        for values in list_parts(tensor):
            if isinstance(values, OnDemand):
                batches = _spread_indices(len(values), 4 * READ_BATCH_SIZE)
                yield [_compute_digest(values[list(indices)]) for indices in batches]
            elif isinstance(values, SparseRows):
                yield values.matrix.data, values.matrix.indices, values.matrix.indptr
            else:
                yield values


def _spread_indices(length: int, max_count: int) -> Iterator[range]:
    """At most `max_count` evenly spaced indices, in batches."""
    indices = range(0, length, -(-length // max_count))
    return (indices[start : start + READ_BATCH_SIZE] for start in range(0, len(indices), READ_BATCH_SIZE))


def _describe_model(model: nn.Module) -> dict[str, str]:
    """Digests of the parts of a model that a result does not store."""
    layers = [(name, type(module).__name__, module.extra_repr()) for name, module in model.named_modules()]
    shapes = [(name, tuple(p.shape), p.requires_grad) for name, p in model.named_parameters()]
    fixed = [p.data for p in model.parameters() if not p.requires_grad]
    fixed += [buffer for buffer in model.buffers() if buffer.layout != torch.strided]
    text = re.sub(r" at 0x\w+", "", repr([layers, shapes]))
    frozen = [_compute_digest(tensor.clone()) for tensor in fixed]  # reading the memory itself would end its sharing
    return {STRUCTURE: _compute_digest(text), FROZEN: _compute_digest(frozen)}


@torch.no_grad()
@trial_mode()
def _compute_trial_outputs(model: nn.Module, input_shape: Any) -> list[float]:
    """Some outputs for random inputs, with random trainable weights; none if the model needs other inputs."""
    buffers = [buffer for buffer in model.buffers() if buffer.is_floating_point() and buffer.layout == torch.strided]
    parameters = [p for p in model.parameters() if p.requires_grad]
    values, outputs = [tensor.data for tensor in (*parameters, *buffers)], []
    attributes = read_attributes(model)
    with single_thread_mode(), seeded(0, None, "fingerprint"):
        for p in parameters:
            p.data = torch.randn(p.shape, dtype=p.dtype) / math.sqrt(max(1, math.prod(p.shape[1:])))
        for buffer in buffers:
            buffer.data = torch.ones_like(buffer)
        for dtype in (parameters[0].dtype, torch.int64):
            with suppress(*TRIAL_ERRORS):
                output = model.eval()((2 * torch.rand(2, *input_shape)).to(dtype))
                with suppress(ValueError):
                    output = get_logits(output)
                outputs = list_tensors(output)[0].flatten()[:16].double().tolist()
                break
    for tensor, value in zip((*parameters, *buffers), values, strict=True):
        tensor.data = value
    restore_attributes(model, attributes)
    return outputs if all(map(math.isfinite, outputs)) else []


def _tries_strategy(objects: RunObjects, facts: Facts) -> bool:
    """Whether the trial has all nodes and the strategy, as opposed to node 0 alone.

    That is the case for a strategy or a network of a script. Those that a configuration file names are left out: no
    script has changed their modules since the key was read.
    """
    run = objects.run
    is_from_script = bool(find_object_paths(run.deciding)) and has_user_code([run.strategy, run.network])
    return is_from_script and can_try_all_nodes(objects, facts)


def _evaluate_trial_samples(nodes: Nodes, shards: list[Tensor], samples: SampleSets) -> MetricValues | None:
    """The task's metrics of node 0 on a few held-out samples; None if they need more."""
    train, held_out = samples
    subsets = {name: (inputs[:TRIAL_SAMPLES], targets[:TRIAL_SAMPLES]) for name, (inputs, targets) in held_out.items()}
    hosted = [shard.to(nodes.world.device) for shard in shards[: len(nodes)]]
    with suppress(*TRIAL_ERRORS):
        evaluator = Evaluator(nodes, EvaluationPlan(hosted, train, subsets, local_eval=False))
        return evaluator.held_out.measure(nodes.X[0])
    return None


def _find_changed_tensors(initial: nn.Module, trained: nn.Module) -> list[str]:
    """The tensors of a model that training has changed, among those that are neither parameters nor dense buffers."""

    def digest_tensors(model: nn.Module) -> dict[str, str]:
        tensors = {
            f"{path}.{name}": value for path, module in model.named_modules() for name, value in vars(module).items()
        }
        tensors |= {name: buffer for name, buffer in model.named_buffers() if buffer.layout != torch.strided}
        return {
            name: _compute_digest(value) for name, value in tensors.items() if type(value) is Tensor and value.is_leaf
        }

    before = digest_tensors(initial)
    return [name.lstrip(".") for name, digest in digest_tensors(trained).items() if before.get(name, digest) != digest]


def _compute_digest(*values: object) -> str:
    return identify_object(values).digest[:16]


@cache
def digest_platform() -> str:
    """A digest of what determines the last bits of results: the processor, and the versions of the libraries."""
    file = Path("/proc/cpuinfo")
    lines = file.read_text().splitlines() if file.exists() else []
    processor = sorted({line for line in lines if line.startswith(("model", "vendor_id", "cpu family", "CPU part"))})
    # Our own version is fixed, so that stored runs stay comparable. A release that changes bits lists a correction.
    versions = sys.version_info[:2], str(torch.__version__), np.__version__, "0.1.0"
    return _compute_digest(processor, platform.machine(), torch.backends.cpu.get_cpu_capability(), versions)
