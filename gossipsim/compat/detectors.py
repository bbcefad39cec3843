"""Detectors: whether a correction affects a run, where its spec alone does not tell.

Each takes the run, and observes the objects that it builds, or the first steps of its strategy. The rows of
:mod:`gossipsim.compat.corrections` name them, and say what has been corrected.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any

import networkx as nx
import numpy as np
import torch
from torch import Tensor

from gossipsim.algorithm.building import build_network
from gossipsim.algorithm.feasibility import finish_optimizer
from gossipsim.algorithm.link_checks import may_have_server
from gossipsim.builder.check_keys import has_user_functions
from gossipsim.builder.clients import list_client_names
from gossipsim.builder.data import needs_groups
from gossipsim.builder.facts import Facts
from gossipsim.builder.fingerprints import (
    Fingerprint,
    builds_on_ceca,
    builds_on_exact_method,
    builds_on_rounded_mean,
    decays_within_momentum,
    gossips_given_frank_wolfe,
    has_reused_pass,
    has_unforked_loader,
    try_runs,
)
from gossipsim.builder.inspection import has_user_code, link_run_objects
from gossipsim.builder.model_factory import build_node_optimizer
from gossipsim.builder.models import build_model_optimizer
from gossipsim.builder.optimum import find_optimum
from gossipsim.builder.probe import probe
from gossipsim.builder.shared_state import reads_own_counter
from gossipsim.builder.trial_rounds import build_nodes, build_trial_config, can_try_all_nodes, run_first_steps
from gossipsim.compat.corrections import list_graph_files, list_link_files
from gossipsim.config import ConfigError, RunSpec
from gossipsim.data.columns import Entries
from gossipsim.data.forms import is_frame
from gossipsim.data.problem import Problem
from gossipsim.engines.layout import have_same_values, list_trainable_parameters
from gossipsim.files.numbers import read_numbers
from gossipsim.files.paths import read_input_file
from gossipsim.given import find_object_paths
from gossipsim.mixing.messages import Compressed, Compression
from gossipsim.models.lora import skips_tied_layers
from gossipsim.network import Links, PerEdge
from gossipsim.network.graph_files.contents import is_edge
from gossipsim.network.graph_files.edge_columns import find_named_ends
from gossipsim.network.graph_files.reading import read_edges
from gossipsim.network.renumbered import RenumberedNetwork
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import has_filled_buffers, read_persistent_buffers
from gossipsim.nodes.personal import Personal
from gossipsim.optim.constrained import ConstrainedOptimizer, RuledOptimizer
from gossipsim.optim.constraints import KSparsePolytope, NormBall
from gossipsim.optim.muon import Muon
from gossipsim.optim.roles import (
    Assignment,
    assign_roles,
    build_roles,
    guess_architecture,
    list_weights,
    record_assignments,
)
from gossipsim.results.metrics import get_node_prefix
from gossipsim.spec import is_spec
from gossipsim.strategies import ADPSGD, KGT, DstoFW, GradientTracking, MoTEF, PushDIGing, PushSum
from gossipsim.strategies.round_lengths import steps_per_round, takes_local_steps
from gossipsim.tasks.chats import is_chat
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.outputs import IGNORE_INDEX
from gossipsim.tasks.reductions import SAMPLE_MEAN
from gossipsim.tasks.signatures import takes_any_keyword
from gossipsim.tasks.special_tokens import doubles_start, list_missing_end
from gossipsim.tasks.text import LanguageModeling
from gossipsim.tasks.text_batches import Sample, TextCollator, read_first_samples
from gossipsim.tasks.text_samples import TOKENS, to_python
from gossipsim.tasks.tokenizers import tokenize_serially
from gossipsim.trainers.merging import list_batch_norms
from gossipsim.trainers.metrics import MAX_OUTPUT_BYTES
from gossipsim.trainers.model_metrics import find_weight_balls
from gossipsim.trainers.record_schedule import LOG_SPACED
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.streams import seeded
from gossipsim.world import single_thread_mode
from gossipsim.world.gpus import count_gpus
from gossipsim.world.isolation import call_isolated

# Models and optimizers


def has_other_roles(run: RunSpec) -> bool:
    """Whether the optimizer depends on roles that the order of definition does not give. No built-in model does."""
    return any(map(differs_from_plain_roles, _list_assignments(run)))


def has_compiled_roles(run: RunSpec) -> bool:
    """Whether the optimizer depends on the call order of a model with compiled modules."""
    return any(assignment.needs_compiled_call_order() for assignment in _list_assignments(run))


def _list_assignments(run: RunSpec) -> list[Assignment]:
    if not has_user_code(run.deciding):
        return []
    objects, _ = probe(run)
    with record_assignments() as assignments, seeded(run.seed, 0, "init"):
        build_node_optimizer(objects.run.optimizer, objects.models.build_model())
    return assignments


def differs_from_plain_roles(assignment: Assignment) -> bool:
    """Whether an optimizer differs from one with roles by the order of definition and the shapes alone."""
    model = assignment.model
    weights = [p for _, p in list_weights(model)]
    plain = build_roles(model, weights, {}, guess_architecture(model), "")
    return assignment.choose(plain) != assignment.choose(assign_roles(model))


def has_stacks(run: RunSpec) -> bool:
    """Whether the optimizer takes a parameter for a stack of matrices."""
    models = probe(run)[0].models
    with seeded(run.seed, 0, "init"):
        optimizer, _ = models.build_optimizer(run, models.build_model())
    if isinstance(optimizer, ConstrainedOptimizer):
        return any(getattr(feasible_set, "stacks", False) for feasible_set in chain(*optimizer._sets))
    return isinstance(optimizer, Muon) and bool(optimizer._stack_positions)


def draws_weights(run: RunSpec) -> bool:
    """Whether creating the optimizer draws new weights."""
    return probe(run)[0].models.optimizer_traits.draws_weights


def is_constrained(run: RunSpec) -> bool:
    """Whether a parameter has a bounded set."""
    return probe(run)[1].optimizer.oracles.is_constrained


def hides_frank_wolfe(run: RunSpec) -> bool:
    """Whether the user's optimizer is a `FrankWolfe` that gossips in float32."""
    return gossips_given_frank_wolfe(*probe(run))


def takes_exact_polar_factors(run: RunSpec) -> bool:
    """Whether the optimizer or a feasible set may orthogonalize by an SVD."""
    return probe(run)[1].optimizer.takes_exact_polar_factors


def shares_other_radii(run: RunSpec) -> bool:
    """Whether a constrained weight has the k-sparse polytope, or another set beside the balls of other parameters."""
    objects, facts = probe(run)
    sets = facts.optimizer.oracles.sets
    balls = find_weight_balls(list_trainable_parameters(objects.models.build_first_model(run.seed)), sets)
    if balls:
        return any(isinstance(ball, KSparsePolytope) for ball in balls.values())
    return any(isinstance(feasible_set, NormBall) for feasible_set in sets)


def has_tied_lora(run: RunSpec) -> bool:
    """Whether LoRA has its default layers on a model with a tied one."""
    if has_user_code(run.deciding):
        return skips_tied_layers(probe(run)[0].models.build_first_model(run.seed))
    params = run.model["params"]
    is_tied = is_spec(params.get("model")) and params["model"]["params"].get("tied")
    return bool(run.model["class"].endswith(".LoRA") and is_tied and not params.get("layers"))


def has_frozen_norms(run: RunSpec) -> bool:
    """Whether a model of the user has frozen BatchNorm layers."""
    if not has_user_code(run.deciding):
        return False
    return bool(list_batch_norms(probe(run)[0].models.build_first_model(run.seed)).frozen)


# Networks


def draws_or_reads_attributes(run: RunSpec) -> bool:
    """Whether the user's code gives a W that depends on the seed, or on attributes of the graph."""
    algorithm = probe(run)[0].algorithm
    if not algorithm.uses_graph or not algorithm.network.calls_user_code:
        return False
    networks = algorithm.network, build_network(algorithm.network_spec, algorithm.rounds, run.seed + 1)
    for phase, other in zip(*(getattr(network, "_phases", [network]) for network in networks), strict=True):
        if any((phase.matrix(t) - other.matrix(t)).nnz for t in phase._rounds):
            return True
        if phase._uses_attributes(phase.graph(0), []):
            return True
    return False


def lists_other_edges(run: RunSpec) -> bool:
    """Whether a graph file begins with its counts, or has a weight of 0 between two nodes."""
    for params in list_graph_files(run):
        edges = read_edges(params["path"], params.get("format"))
        if edges.has_counts or any(u != v and not is_edge(data) for u, v, data in edges.links):
            return True
    return False


def lists_receivers_first(run: RunSpec) -> bool:
    """Whether a file of links has the heading origin or destination, and its receivers before its senders."""
    for path in list_link_files(run):
        head = read_input_file(path)[:4096].replace(b"\0", b"").decode(errors="ignore")
        for line in head.lower().splitlines():
            words = re.findall(r"\w+", line)
            ends = find_named_ends(words)
            if ends and ends[0] > ends[1] and {words[end] for end in ends} & {"origin", "destination"}:
                return True
    return False


# The nodes' own models


def has_test_shards(run: RunSpec) -> bool:
    """Whether the nodes have test data of their own."""
    return probe(run)[0].data.split_test_set() is not None


def has_other_test_owners(run: RunSpec) -> bool:
    """Whether dealing out the whole test set without a shift, or pairing named sets by position, gives other data."""
    data = probe(run)[0].data
    if isinstance(data.task, DatasetTask) and data.task.node_names and len({*data.task._sets.names.values()}) > 1:
        return True
    if run.trainer["params"].get("local_eval") is False:
        return False
    if (shards := data.split_test_set()) is None:
        return data.lacks_test_owners()
    has_other_groups = needs_groups(data.partition) and sum(map(len, shards)) < len(Problem(data.task).splits["test"])
    return has_other_groups or data.shift_test_inputs(shards) is not None


def assumes_label_skew(run: RunSpec) -> bool:
    """Whether the nodes are evaluated on shares of a common test set, although no partition has read the labels."""
    return run.trainer["params"].get("local_eval") is not False and probe(run)[0].data.assumes_label_skew()


def needs_finishing(run: RunSpec) -> bool:
    """Whether the optimizer, as it is built, has other sets or an infeasible start."""
    with seeded(run.seed, 0, "init"):
        model = probe(run)[0].models.build_model()
        optimizer: Any = build_model_optimizer(run.optimizer, model)
    if not hasattr(optimizer, "constraints"):
        return False
    sets = repr(list(optimizer.constraints()))
    start = [parameter.detach().clone() for parameter in model.parameters()]
    finish_optimizer(optimizer, model)
    return repr(list(optimizer.constraints())) != sets or not all(map(torch.equal, start, model.parameters()))


def rounds_optimum_outside(run: RunSpec) -> bool:
    """Whether rounding to the type of the rows moves the optimum out of the optimizer's set."""
    objects, facts = probe(run)
    oracles = facts.optimizer.oracles
    if not oracles.is_constrained or oracles.belong_to_task:
        return False
    optimum = find_optimum(objects)
    if optimum is None or optimum.x is None:
        return False
    rounded = optimum.x.to(facts.config.dtype)
    return oracles.contains_optimum(rounded) and not oracles.contains(rounded, 1e-9)


def renumbers_graph(run: RunSpec) -> bool:
    """Whether the graph has the clients' names in another order."""
    return isinstance(probe(run)[0].algorithm.network, RenumberedNetwork)


def adds_categories(run: RunSpec) -> bool:
    """Whether the table of a node has a category that the table of node 0 lacks."""
    return probe(run)[0].data.hosting.has_added_categories


def relies_on_mean_model(run: RunSpec) -> bool:
    """Whether no node has the averaged model, but it would lead the tables, be watched by default, or be the best."""
    objects, facts = probe(run)
    if not facts.has_personal_models:
        return False
    trainer = objects.trainer
    watches_nodes = trainer.watch is None and get_node_prefix(facts.watched or "") is not None
    return not trainer.personal or watches_nodes or (trainer.keep_best and trainer.keep_nodes)


# Losses and metrics


def _fit_task(run: RunSpec) -> Any:
    """The task as the run's model takes it. None for built-in parts without texts, which no correction affects."""
    has_texts = run.task["class"].endswith("TextTask") or run.task["params"].get("tokenizer") is not None
    if has_texts or has_user_code(run.deciding):
        with suppress(ConfigError):  # the checks report it
            return probe(run)[0].data.task
    return None


def has_class_weights(run: RunSpec) -> bool:
    """Whether the loss has a `weight`. Weights inside a function show in the trial steps of the fingerprint."""
    loss = run.task["params"].get("loss")
    weights = [getattr(path.value, "weight", None) for path in find_object_paths(loss)]
    if isinstance(loss, Mapping):
        weights.append(loss.get("params", {}).get("weight"))
    return any(weight is not None for weight in weights)


def shares_state(run: RunSpec) -> bool:
    """Whether a callback shares state with another object of the run."""
    return link_run_objects(run).shares_state


def steers_problem(run: RunSpec) -> bool:
    """Whether a callback shares state with a function or an oracle of `gs.minimize`."""
    return link_run_objects(run).steers_problem


def rewinds_other_generators(run: RunSpec) -> bool:
    """Whether a callback holds the noise of `gs.minimize`, or draws alone from a generator that it does not hold."""
    if not link_run_objects(run).generators:
        return False
    return "problem_noise" in try_runs([run])[run].get("corrections", ())


def starts_workers_anew(run: RunSpec) -> bool:
    """Whether the batches come from a loader whose workers PyTorch would not fork."""
    return has_user_code(run.deciding) and has_unforked_loader(probe(run)[0])


def uses_model_loss(run: RunSpec) -> bool:
    """Whether a model without a tokenizer gets the labels, so that batches are loaded or metrics are per token."""
    task = _fit_task(run)
    if not isinstance(task, DatasetTask) or task.texts is not None:
        return False
    if task._collate is not None:  # see `with_loaded_batches`
        return True
    return task.label_use.has_loss and (task.label_use.per_token or task.needs_whole_sets)


def passes_keywords(run: RunSpec) -> bool:
    """Whether held samples have an entry that reaches the model only through `**kwargs`."""
    task = _fit_task(run)
    if not isinstance(task, DatasetTask) or not isinstance(inputs := task.train.tensors[0], Entries):
        return False
    with seeded(0, 0, "init"):
        model = probe(run)[0].models.source.build()
    if not takes_any_keyword(model) or task.accepted(model):  # entries are left over if `**kwargs` has refused them
        return False
    outer = model.get_submodule("model") if getattr(model, "wraps_model", False) else model
    _, *further = inputs.entries
    return bool(set(further) - get_signature(outer.forward).parameters.keys())


def splits_text(run: RunSpec) -> bool:
    """Whether a built-in language task measures a held-out set in parts."""
    task = _fit_task(run)
    if not isinstance(task, LanguageModeling):
        return False
    _, facts = probe(run)
    held_out = [data for role, data in Problem(task).datasets.items() if role != "train"]
    tokens = max((data.tensors[1].numel() for data in held_out), default=0)
    return tokens * (facts.model.num_outputs or task.num_classes) * facts.config.dtype.itemsize > MAX_OUTPUT_BYTES


def has_own_ignore_index(run: RunSpec) -> bool:
    """Whether the loss ignores another label than the usual one."""
    task = _fit_task(run)
    return isinstance(task, DatasetTask) and task.reductions["loss"].ignore_index != IGNORE_INDEX


def has_unusual_cross_entropy(run: RunSpec) -> bool:
    """Whether the loss smooths labels, or does not count class 0."""
    task = _fit_task(run)
    if not isinstance(task, DatasetTask):
        return False
    loss = task.reductions["loss"]
    return loss.is_smoothed or loss.find_counted_label() > 0


def has_uneven_parts(run: RunSpec) -> bool:
    """Whether a set is measured in parts whose values must not be averaged over the samples."""
    task = _fit_task(run)
    if not isinstance(task, DatasetTask):
        return False
    if task.batches is not None:  # "model_loss" covers losses per token, and metrics see joined batches
        is_uneven = not task.reductions["loss"].is_sample_mean or task.reductions.get("rmse", SAMPLE_MEAN).per_target
        return is_uneven and not task.label_use.per_token
    _, facts = probe(run)
    outputs = max(data.tensors[1].numel() for data in (task.train, task.val, task.test) if data is not None)
    if task.classifies:
        outputs *= facts.model.num_outputs or task.num_classes
    are_sample_means = all(reduction.is_sample_mean for reduction in task.reductions.values())
    return outputs * facts.config.dtype.itemsize > MAX_OUTPUT_BYTES and not are_sample_means


# Texts


def _fit_collator(run: RunSpec) -> TextCollator | None:
    task = _fit_task(run)
    return task.texts if isinstance(task, DatasetTask) else None


def learns_answers(run: RunSpec) -> bool:
    """Whether the samples are chats, instructions, or have answers that are not called "completion"."""
    return _fit_collator(run) is not None and "text_entries" in _fit_task(run).corrections


def has_unclear_labels(run: RunSpec) -> bool:
    """Whether the labels of texts have a type that does not say what they are."""
    return _fit_collator(run) is not None and "label_types" in _fit_task(run).corrections


def replaces_padding(run: RunSpec) -> bool:
    """Whether a classifier of texts came with another padding token."""
    texts = _fit_collator(run)
    return texts is not None and texts.replaces_padding and texts.labels_per == "sample"


def reorders_classes(run: RunSpec) -> bool:
    """Whether the head of the model has the classes in another order than the data."""
    texts = _fit_collator(run)
    return texts is not None and bool(texts.head_classes)


def changes_text_ends(run: RunSpec) -> bool:
    """Whether any text has other tokens than its tokenizer gives. The first samples of a source stand for all."""
    texts = _fit_collator(run)
    if texts is None or texts.tokenizer is None:
        return False
    sources = [source for of_role in _fit_task(run).sources.values() for source in of_role if not source.is_remote]
    samples = (sample for source in sources for sample in read_first_samples(source))
    with tokenize_serially():
        return any(_differs_from_plain_tokens(texts, sample) for sample in samples)


def _differs_from_plain_tokens(texts: TextCollator, sample: Sample) -> bool:
    layout = texts.layout
    text = to_python(sample[layout.input])
    if layout.form == "tokens" or is_chat(text):
        return False
    if doubles_start(texts.tokenizer, text):
        return True
    if texts.objective != "causal":
        return False
    if layout.form == "completion":
        completion = sample[layout.target or ""]
        end = list_missing_end(texts.tokenizer, "", [])
        return texts._split_completion(text, completion)[1] != texts._tokenize_plainly(completion) + end
    return len(texts._encode(sample)[TOKENS]) != len(texts._tokenize_text(text, sample)[TOKENS])


# Strategies, judged by their first steps
#
# Revision 0 starts the strategy of a trial without `personal`, and that of a fingerprint also without mixed optimizer
# state. The same trials are taken here, because stored runs have their outcome.


TRIAL_STEPS = 4
"""Steps in which a user's strategy must show what it does. Its first step is often different."""

MAX_TRIAL_STEPS = 100
"""A trial reaches the first exchange if a round has at most this number of local steps."""

WITH_SERVER_MODEL = ("FedAvg", "LocalSGD", "SCAFFOLD", "DiLoCo", "MuLoCo", "StreamingDiLoCo", "Scaffnew")


def take_first_fingerprints(runs: Sequence[RunSpec]) -> dict[RunSpec, Fingerprint]:
    """The fingerprints of revision 0, for those of some runs with code of the user that may have another one now."""

    def start_plainly(facts: Facts) -> Facts:
        return replace(_drop_personal(facts), config=replace(facts.config, mixes_state=False))

    changed = [run for run in runs if run.trainer["params"].get("personal") or _mixes_state(run)]
    return try_runs([run for run in changed if has_user_code([run.strategy, run.network])], start_plainly)


def repeats_sample(run: RunSpec) -> bool:
    """Whether a step has several gradients of a batch, and these draw random numbers or change the model's state."""
    is_users = has_user_code(run.strategy)
    if not (is_users or _subtracts_gradients(run)):
        return False

    def check() -> bool:
        nodes = _build_trial_nodes(run)
        return _has_effects(nodes) and (not is_users or _repeats_gradients(run, nodes))

    return _run_trial(run, check)


def _repeats_gradients(run: RunSpec, nodes: Nodes) -> bool:
    """Whether a node takes a further gradient of a sample in the first rounds."""
    repeated: set[int] = set()
    compute_gradients = nodes.sample.compute_gradients

    def note_and_compute(rows: Sequence[int], *args: Any, **kwargs: Any) -> None:
        repeated.update(k for k in rows if k in nodes.sample.differentiated)
        compute_gradients(rows, *args, **kwargs)

    vars(nodes.sample)["compute_gradients"] = note_and_compute
    return not _try_rounds(run, nodes) or bool(repeated)


def compresses_other_widths(run: RunSpec) -> bool:
    """Whether `network.compression` meets a message that is not one row of parameters."""
    if not (_mixes_state(run) or has_user_code(run.strategy)):
        return False
    widths: set[int] = set()

    class WatchedCompression(Compression):
        def __call__(self, X: Tensor) -> Compressed:
            message = super().__call__(X)
            is_compressed = message.rows is not X
            if is_compressed and X.shape[1] != sum(shape.numel() for shape in self.shapes):
                widths.add(X.shape[1])
            return message

    def check() -> bool:
        nodes = _build_trial_nodes(run)
        make = nodes.make_compression
        vars(nodes)["make_compression"] = lambda *args, **kwargs: WatchedCompression(**vars(make(*args, **kwargs)))
        return not _try_rounds(run, nodes) or bool(widths)

    return _run_trial(run, check)


def fills_buffers(run: RunSpec) -> bool:
    """Whether the first gradient sets a buffer that starts as None or with infinite entries."""

    def check() -> bool:
        nodes = _build_trial_nodes(run, needs_all=False)
        nodes.grad()
        return has_filled_buffers(nodes.recipe.initial_model(0), next(iter(nodes)).model)

    return _run_trial(run, check)


def averages_buffers(run: RunSpec) -> bool:
    """Whether a server averages buffers that training changes."""
    is_users = has_user_code(run.strategy)
    if not (is_users or _sends_models_to_server(run)):
        return False

    def check() -> bool:
        objects, _ = probe(run)
        if objects.algorithm.claims.over != "server" or not read_persistent_buffers(objects.models.build_model()):
            return False
        return bool(_build_trial_nodes(run, needs_all=False).shared_buffers)

    return _run_trial(run, check)


def takes_epochs(run: RunSpec) -> bool:
    """Whether the strategy calls `repeat_epochs`."""
    if not has_user_code(run.strategy):
        return run.strategy.get("params", {}).get("local_epochs") is not None
    return _calls_operation(run, "repeat_epochs")


def resets_frank_wolfe(run: RunSpec) -> bool:
    """Whether the strategy resets an optimizer that has a rule for its step size."""
    objects, _ = probe(run)
    model = objects.models.build_model()
    if not isinstance(build_node_optimizer(run.optimizer, model)[0], RuledOptimizer):
        return False
    return not has_user_code(run.strategy) or _calls_operation(run, "reset_optimizers")


def sends_buffers_through_server(run: RunSpec) -> bool:
    """Whether the strategy passes its rows to `through_server`, and the model has buffers that training changes."""

    def check() -> bool:
        if not read_persistent_buffers(probe(run)[0].models.build_model()):
            return False
        nodes = _build_trial_nodes(run)
        return not _try_rounds(run, nodes) or "has_buffers" in nodes.algorithm_state_dict()["server"]

    return _run_trial(run, check)


def _calls_operation(run: RunSpec, name: str) -> bool:
    """Whether the first rounds of the strategy call this method of the nodes."""

    def check() -> bool:
        nodes = _build_trial_nodes(run)
        operation = getattr(nodes, name)
        calls: list[object] = []

        def note_and_call(*args: Any, **kwargs: Any) -> Any:
            calls.append(args)
            return operation(*args, **kwargs)

        vars(nodes)[name] = note_and_call
        return not _try_rounds(run, nodes) or bool(calls)

    return _run_trial(run, check)


def evaluates_within_rounds(run: RunSpec) -> bool:
    """Whether an evaluation of several nodes can fall within a round."""
    objects, facts = probe(run)
    if objects.algorithm.nodes == 1 or facts.epoch_length is None:
        return False
    period = objects.trainer.evaluation_length(facts.epoch_length)
    return _can_cut_round(run, 1 if period == LOG_SPACED else period, counts_closing=True)


def ends_epochs_within_rounds(run: RunSpec) -> bool:
    """Whether the last step, or an evaluation that waits for the end of its round, can fall within one."""
    objects, facts = probe(run)
    if facts.epoch_length is None or not objects.algorithm.shortens_last_round:
        return False
    waits = objects.trainer.waits_for_rounds(objects.algorithm.nodes)
    period = objects.trainer.evaluation_length(facts.epoch_length) if waits else None
    return _can_cut_round(run, period, counts_closing=False)


def _can_cut_round(run: RunSpec, period: int | None, *, counts_closing: bool) -> bool:
    """Whether the last step or a multiple of `period` can fall within a round.

    Args:
        counts_closing: Whether a round of one step counts if a gradient follows that step.
    """
    algorithm = probe(run)[0].algorithm
    assert algorithm.steps is not None

    def hides_steps() -> bool:
        nodes = _build_trial_nodes(run)
        if not _try_rounds(run, nodes) or nodes.step != nodes.round + 1:
            return True
        return counts_closing and bool(nodes.step_clock.closing_steps)

    local_steps = steps_per_round(algorithm.strategy)
    if local_steps in (None, 1) and has_user_code(run.strategy):
        return _run_trial(run, hides_steps)
    if local_steps is None:  # a rule or a coin decides, unless each round has one step
        return takes_local_steps(algorithm.strategy, algorithm.steps, run.seed)
    return bool((period or 0) % local_steps or algorithm.steps % local_steps)


def has_uneven_work(run: RunSpec) -> bool:
    """Whether computing takes simulated time, and a step can have anything but one gradient on a batch."""
    objects, facts = probe(run)
    algorithm = objects.algorithm
    clock = None if algorithm.links is None else algorithm.links.clock(algorithm.nodes, run.seed)
    if clock is None or not clock.computes:
        return False
    if not has_user_code(run.strategy):
        reads_shards = algorithm.claims.sarah is not None and facts.config.batch_size is not None
        return reads_shards or _subtracts_gradients(run) or takes_epochs(run) or facts.optimizer.needs_closure

    def check() -> bool:
        nodes = _build_trial_nodes(run)
        if not _try_rounds(run, nodes):
            return True
        return bool(nodes.objective.counts.any()) or nodes.gradient_evals != nodes.step * len(nodes)

    return _run_trial(run, check)


def times_joint_messages(run: RunSpec) -> bool:
    """Whether a clock times a strategy with independent messages, its subclass, or an object that holds one.

    Even if messages take no time, each exchange in turn would pass the delay of a slow node on by one more hop.
    """
    algorithm = probe(run)[0].algorithm
    if algorithm.nodes == 1 or algorithm.links is None or algorithm.links.clock(algorithm.nodes, run.seed) is None:
        return False
    for part in (algorithm.strategy, *getattr(algorithm.strategy, "__dict__", {}).values()):
        if isinstance(part, PushSum | PushDIGing | KGT | DstoFW | MoTEF):
            return True
        if isinstance(part, GradientTracking) and part.variant == "diging":
            return True
    return False


def inherits_rounding(run: RunSpec) -> bool:
    """Whether the user's strategy derives from a built-in one that adds up X - W X, or holds one."""
    return builds_on_exact_method(probe(run)[0])


def inherits_mean_rounding(run: RunSpec) -> bool:
    """Whether the user's strategy derives from CHOCO, MoTEF, DecentLaM or QGDSGDm, or holds one."""
    return builds_on_rounded_mean(*probe(run))


def moves_decay(run: RunSpec) -> bool:
    """Whether the weight decay of SGD enters the momentum of a built-in strategy."""
    return decays_within_momentum(*probe(run))


def moves_speeds(run: RunSpec) -> bool:
    """Whether a time or a bandwidth belongs to another node than the one at its position."""
    return bool(_list_moved_links(run) - {"drop", "absences"})


def moves_losses(run: RunSpec) -> bool:
    """Whether a drop or an absence belongs to another node than the one at its position."""
    return bool(_list_moved_links(run) & {"drop", "absences"})


def _list_moved_links(run: RunSpec) -> set[str]:
    """The parameters of the links that the run has reordered, or whose table has two orders for rows and columns."""
    objects, _ = probe(run)
    moved = set(objects.alignment.moved)
    if not isinstance(objects.algorithm.links, Links):
        return moved
    for parameter, model in objects.algorithm.links.link_models.items():
        if type(model) is not PerEdge:
            continue
        given = vars(model)["arguments"]
        with suppress(ValueError):  # earlier versions have refused the table
            by_position = read_numbers(given["path"], square=True) if given.get("path") else given["matrix"]
            if not isinstance(by_position, Tensor) and not np.array_equal(by_position, model.matrix):
                moved.add(parameter)
    return moved


def places_server(run: RunSpec) -> bool:
    """Whether the strategy may have a server, which stands at a site."""
    algorithm = probe(run)[0].algorithm
    links = algorithm.links
    return isinstance(links, Links) and may_have_server(algorithm) and links.find_server_site() is not None


def times_dropped_messages(run: RunSpec) -> bool:
    """Whether messages that take time to leave a node can be dropped. AD-PSGD sends only on edges that work."""
    algorithm = probe(run)[0].algorithm
    links = algorithm.links
    if links is None or not algorithm.uses_graph or type(algorithm.strategy) is ADPSGD:
        return False
    if type(links) is not Links:  # the user's class may drop in its own way
        return links.loses and links.clock(algorithm.nodes, run.seed) is not None
    return links.drops and bool(links.speed_models.keys() & {"bandwidth", "uplink"})


def follows_graph_labels(run: RunSpec) -> bool:
    """Whether labels reorder the columns of an adjacency matrix, or pair the graph's nodes with the clients."""
    for path in find_object_paths(run.network["topology"]):
        if is_frame(path.value) and list(path.value.index) != list(path.value.columns):
            return True
    network = probe(run)[0].algorithm.network
    if not isinstance(network, RenumberedNetwork):
        return False
    graph = network.topology if isinstance(network.topology, nx.Graph) else network.topology.graph(0)
    return bool(nx.get_node_attributes(graph, "label"))


def follows_mixing_labels(run: RunSpec) -> bool:
    """Whether labels reorder the rows or columns of a mixing matrix."""
    algorithm = probe(run)[0].algorithm
    return algorithm.uses_graph and algorithm.network.is_reordered_by_labels()


def follows_respelled_names(run: RunSpec) -> bool:
    """Whether the order of a graph, a matrix or links rests on another spelling of names, or on unsorted integers."""
    objects = probe(run)[0]
    network = objects.algorithm.network
    if objects.alignment.has_respelled_order:
        return True
    if not objects.algorithm.uses_graph or not network.is_reordered_by_labels():
        return False
    clients = list_client_names(objects.data.task, objects.data.partition) or objects.alignment.names
    original = network.original if isinstance(network, RenumberedNetwork) else network
    for labels in original.list_matrix_labels():
        matched = [names for names in (clients, network.node_names) if labels.find_order(names)]
        is_exact = any({*names} == {*labels.names} for names in matched)
        if matched and (not is_exact or labels.find_order(matched[0]) != labels.find_column_order(matched[0])):
            return True
    return False


def counts_its_calls(run: RunSpec) -> bool:
    """Whether the user's code reads a counter that a step advances.

    Other state, such as a generator or a kept first value, acts at once, and so changes the fingerprint.
    """
    if not has_user_functions(probe(run)[0].data.task):
        return False
    return _run_trial(run, lambda: reads_own_counter(run, _build_trial_nodes(run, needs_all=False).descend))


def reuses_first_pass(run: RunSpec) -> bool:
    """Whether the optimizer first calls its closure at the point of the step's gradient. SAM does not."""
    if not probe(run)[1].optimizer.needs_closure:
        return False

    def check() -> bool:
        nodes = _build_trial_nodes(run)
        if not _try_rounds(run, nodes):
            nodes.repeat(nodes.descend, TRIAL_STEPS)
        # A user's strategy may sample the nodes, so that none has taken a step yet.
        return has_reused_pass(nodes) or not nodes.gradient_evals

    return _run_trial(run, check)


def inherits_ceca_row(run: RunSpec) -> bool:
    """Whether the user's strategy derives from CECA, or holds it."""
    return builds_on_ceca(probe(run)[0])


def _run_trial(run: RunSpec, check: Callable[[], bool]) -> bool:
    """The result of a check; False after an error, which the run itself reports."""

    def run_check() -> bool:
        with suppress(Exception), single_thread_mode(), seeded(run.seed, None, "fingerprint"):
            return check()
        return False

    # With a GPU, a backward pass would prevent later forks. The trials of the user's code already run in one.
    if count_gpus() and not has_user_code(run.deciding):
        return bool(call_isolated([run_check])[0])
    return run_check()


def _mixes_state(run: RunSpec) -> bool:
    return bool(run.trainer["params"].get("optimizer_state") == "mixed")


def _drop_personal(facts: Facts) -> Facts:
    return replace(facts, optimizer=replace(facts.optimizer, personal=Personal()))


def _sends_models_to_server(run: RunSpec) -> bool:
    """Whether a built-in strategy has a server with a model."""
    name = run.strategy["class"].rpartition(".")[2]
    over = run.strategy.get("params", {}).get("over", "graph" if name == "Scaffnew" else "server")
    return over == "server" and name in WITH_SERVER_MODEL


def _subtracts_gradients(run: RunSpec) -> bool:
    """Whether a built-in strategy has steps with two gradients of one batch."""
    name = run.strategy["class"].rpartition(".")[2]
    params = run.strategy.get("params", {})
    if name == "DstoFW":
        return params.get("period") != 1 and run.trainer["params"].get("batch_size", 1) is not None
    return name == "GradientTracking" and params.get("sarah") not in (None, 1)


def _build_trial_nodes(run: RunSpec, *, needs_all: bool = True) -> Nodes:
    objects, facts = probe(run)
    count = objects.algorithm.nodes if needs_all and can_try_all_nodes(objects, facts) else 1
    return build_nodes(objects, build_trial_config(objects, facts), range(count), objects.models.device)[0]


def _has_effects(nodes: Nodes) -> bool:
    """Whether a gradient draws random numbers, or changes buffers or attributes."""
    (before,) = nodes.engine.read_pass_states([0])
    nodes.grad()
    (after,) = nodes.engine.read_pass_states([0])
    has_drawn = _has_drawn(nodes) or nodes.recipe.uses_non_torch_rng
    nodes.next_batch()
    pairs = [(before.buffers.get(name), value) for name, value in after.buffers.items() if value is not None]
    keeps_buffers = all(old is not None and have_same_values(old, new) for old, new in pairs)
    return has_drawn or not keeps_buffers or before.attributes != after.attributes


def _has_drawn(nodes: Nodes) -> bool:
    """Whether the first gradient of any node's current sample has drawn random numbers."""
    for k in range(len(nodes)):
        starts: Any = nodes.sample.read_node(k)
        for purpose, start in starts.items():
            # The stream of late draws advances in any case.
            if purpose != "late draws" and not torch.equal(nodes.streams.generators[purpose, k].get_state(), start):
                return True
    return False


def _try_rounds(run: RunSpec, nodes: Nodes) -> bool:
    """Runs the first steps of the strategy. Returns False if the run is too large to try."""
    objects, facts = probe(run)
    if len(nodes) < objects.algorithm.nodes:
        return False
    steps = max(TRIAL_STEPS, min(steps_per_round(objects.algorithm.strategy) or 0, MAX_TRIAL_STEPS))
    run_first_steps(objects, _drop_personal(facts), nodes, rounds=TRIAL_STEPS, steps=steps)
    return True
