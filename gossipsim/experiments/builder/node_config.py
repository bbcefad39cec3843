"""The `NodeConfig` of a run, with the reasons that rule out some engines."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from gossipsim.data.augment import Augmentation
from gossipsim.data.batches import Batches
from gossipsim.data.problem import Problem
from gossipsim.engines.functions import TORCH_DRAWS
from gossipsim.engines.node import RANDOM_TRANSFORMS_REASON, NodeConfig
from gossipsim.experiments.builder.cache import BUDGET, cached, select_specs
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.inspection import has_user_code, link_run_objects
from gossipsim.experiments.builder.user_parts import (
    has_fixed_objectives,
    has_other_effects,
    has_other_user_code,
    list_user_parts,
    may_change_objectives,
)
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.runs import get_class_attribute
from gossipsim.spec.introspection.python_code import read_code
from gossipsim.tasks.classification import SoftCrossEntropy
from gossipsim.tasks.functions import FunctionTask
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm.rules import CLOSURE, LOSSY_LINKS, find_refusals
from gossipsim.trainers.options import get_threads
from gossipsim.utils.spelling import spell_setting


def build_node_config(objects: RunObjects, facts: Facts) -> NodeConfig:
    """How the nodes of a run are built and trained."""
    run = objects.run
    config = facts.config
    algorithm = objects.algorithm
    order: Callable[..., Batches] = objects.data.order or Batches
    task = objects.data.task
    may_trace = _may_trace(objects, facts)
    return NodeConfig(
        model=objects.models.build_model,
        optimizer=partial(objects.models.build_optimizer, run),
        seed=run.seed,
        batch_size=config.batch_size,
        dtype=config.dtype,
        init=config.init,
        bf16=config.precision == "bf16",
        accumulate=config.accumulate,
        augment=config.augment,
        clip_grad_norm=run.optimizer.get("clip_grad_norm"),
        uses_non_torch_rng=facts.model.uses_non_torch_rng,
        engine=config.engine,
        loop_only=_find_single_node_reason(objects, facts),
        shard_gradients=f"{algorithm.name} asks for gradients on whole shards" if algorithm.claims.sarah else None,
        plain_loop=_find_plain_loop_reason(run, facts),
        user_code=has_user_code([run.task, run.model, run.optimizer]),
        order=order,
        unstacked=Problem(objects.data.task).loop_only,
        every_state=algorithm.nodes > 1 and config.mixes_state,
        findings=cached("engine trials", select_specs(run, "model", "optimizer", "trainer", "partition"), dict),
        loss=choose_training_loss(objects, facts),
        privacy=objects.trainer.privacy if isinstance(objects.trainer, SupervisedTrainer) else None,
        names_step_size="step_size" in run.optimizer["params"],
        fork_problem=run.fork_problem,
        threads=get_threads(objects.trainer) or 1,
        may_try_loss=facts.model.may_try_loss,
        may_trace=may_trace,
        has_other_code=may_trace and has_other_user_code(run),
        watches_traces=may_trace and isinstance(task, FunctionTask) and may_change_objectives(run, task),
        has_other_effects=has_other_effects(run),
        shared_traces=cached("traces", select_specs(run), dict, lambda _: BUDGET, keep=1),  # they may be large
        user_optimizer=has_user_code(run.optimizer),
        watches_optimizer=True,
        has_one_node=algorithm.nodes == 1,
        closure_conflict=_find_closure_conflict(objects, facts),
    )


def _may_trace(objects: RunObjects, facts: Facts) -> bool:
    if not isinstance(objects.data.task, FunctionTask) or objects.algorithm.nodes == 1 or not facts.model.may_try_loss:
        return False
    # An optimizer that draws makes its process switch to the loop. With traces, that would change the last bits.
    if not TORCH_DRAWS.isdisjoint(read_code(list_user_parts(objects.run.optimizer)).custom_names):
        return False
    return has_fixed_objectives(objects.run, objects.data.task)


def _find_closure_conflict(objects: RunObjects, facts: Facts) -> str | None:
    """The error of the run if its optimizer turns out to need a closure."""
    if not facts.optimizer.may_hide_closure:
        return None
    errors = find_refusals(objects.algorithm, facts.optimizer, facts.settings | {CLOSURE})
    return next((error.message for error in errors), None)


def choose_training_loss(objects: RunObjects, facts: Facts) -> SoftCrossEntropy | None:
    """The loss with label smoothing or mixed classes; None if nodes train with the loss of the task."""
    task = objects.data.task
    mixes_targets = Augmentation.of(facts.config.augment).mixes_targets
    if facts.config.label_smoothing or (mixes_targets and not task.train.tensors[1].is_floating_point()):
        return SoftCrossEntropy(facts.config.label_smoothing, Problem(task).class_dim)
    return None


def _find_single_node_reason(objects: RunObjects, facts: Facts) -> str | None:
    """Why every node needs an optimizer state of its own, or None: `Feature.SINGLE_NODES`."""
    algorithm = objects.algorithm
    specs = filter(None, (objects.run.optimizer, objects.run.optimizer.get("schedule")))
    links = spell_setting("network.links")
    has_absences = False
    if algorithm.links is not None and LOSSY_LINKS in facts.settings:
        has_absences = algorithm.links.present(0, algorithm.nodes, algorithm.seed) is not None
    reasons = {
        f"with {algorithm.name} nodes miss steps": not algorithm.claims.full_participation,
        f"{links} have absent nodes, which miss steps": has_absences,
        'optimizer_state is "mixed"': facts.config.mixes_state,
        "each node has a copy of the optimizer": any(get_class_attribute(spec, "is_copied") for spec in specs),
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def _find_plain_loop_reason(run: RunSpec, facts: Facts) -> str | None:
    """Why the user's data, model or loss needs the plain loop, or None: `Feature.PLAIN_LOOP`."""
    if facts.task.plain_loop_reason is not None:
        return facts.task.plain_loop_reason
    if link_run_objects(run).steers_training:
        return "a callback can change the model or the loss"
    if facts.model.traits.is_scripted:
        return "the model has TorchScript modules"
    if facts.model.binds_loss:
        return "the loss refers to the model"
    return RANDOM_TRANSFORMS_REASON if facts.task.has_random_transforms else None  # last, since a GPU ignores it
