"""Builds the frozen components of a run, and collects its warnings, from its objects and the facts about them."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch

from gossipsim.data.untouched import forget_unopened_datasets
from gossipsim.experiments.builder.cache import cached, clear_caches, select_specs
from gossipsim.experiments.builder.clients import explain_renumbering, list_node_names
from gossipsim.experiments.builder.devices import choose_probe_device, move_loss
from gossipsim.experiments.builder.facts import Facts, RunObjects, read_samples
from gossipsim.experiments.builder.inspection import has_user_code, link_run_objects
from gossipsim.experiments.builder.models import CPU
from gossipsim.experiments.builder.node_config import build_node_config
from gossipsim.experiments.builder.notes import warn_about_budget
from gossipsim.experiments.builder.optimum import find_optimum
from gossipsim.experiments.builder.privacy import warn_batch_loss
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.summary import describe_data, describe_model
from gossipsim.experiments.builder.trimming import can_trim, trim_data
from gossipsim.experiments.builder.warnings import warn_cell, warn_seed
from gossipsim.optim.stacking import EXACT_SETS
from gossipsim.spec.config import Issue, RunSpec
from gossipsim.spec.config.origins import locate_errors
from gossipsim.trainers.algorithm.checks import find_infeasibility, warn_network
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.trainers.algorithm.rules import PRIVACY
from gossipsim.trainers.components import Components
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.utils.named_warnings import to_summary_fields

CELL = ("model", "optimizer", "trainer", "network", "strategy", "partition")
"""The specs that the seeds of a cell share, besides the task."""


def build_components(run: RunSpec, device: torch.device = CPU) -> Components:
    """The components of a run on a device. Under torchrun, the training samples of other ranks are released.

    Raises:
        ConfigError: if a part is invalid. The checks of :mod:`~gossipsim.experiments.builder.preflight` are not
            repeated.
    """
    objects, facts = probe(run, choose_probe_device(run, device))
    components = assemble_components(objects, facts)
    if can_trim(objects, facts):
        objects = trim_data(objects)
        components = replace(
            components,
            task=objects.data.task,
            samples=read_samples(objects),
            shards=objects.data.shards,
            node_config=build_node_config(objects, facts),
        )
        clear_caches("task", "fitted task")  # only the cache still holds the samples of other ranks
        forget_unopened_datasets()
        gc.collect()
        release_freed_memory()
    return replace(components, task=move_loss(run, components.task, device))


def assemble_components(objects: RunObjects, facts: Facts) -> Components:
    """The components with the samples of all nodes."""
    with locate_errors(objects.run.origins):
        test_shards = objects.data.split_test_set()
        return Components(
            run=objects.stored_run,
            trainer=objects.trainer,
            algorithm=objects.algorithm,
            task=objects.data.task,
            samples=read_samples(objects),
            shards=objects.data.shards,
            test_shards=test_shards,
            shifted_test_inputs=objects.data.shift_test_inputs(test_shards),
            node_config=build_node_config(objects, facts),
            optimum=find_optimum(objects),
            epoch_length=facts.epoch_length,
            watched=facts.watched,
            description=_describe_run(objects, facts),
            stays_feasible=_stays_feasible(objects, facts),
        )


def _stays_feasible(objects: RunObjects, facts: Facts) -> bool:
    algorithm = objects.algorithm
    optimizer = facts.optimizer
    has_built_in_sets = all(type(part) in EXACT_SETS for part in optimizer.oracles.sets if part is not None)
    if not (optimizer.is_built_in and optimizer.restricts and has_built_in_sets):
        return False
    if not is_built_in(algorithm.strategy) or has_user_code(objects.run.strategy["params"]):
        return False
    if not algorithm.claims.keeps_feasible or algorithm.byzantine is not None or find_infeasibility(algorithm):
        return False
    return not link_run_objects(objects.run).steers_training


def collect_warnings(objects: RunObjects, facts: Facts) -> list[Issue]:
    """Warnings about settings that are unusual or have no effect."""
    run = objects.run
    algorithm = objects.algorithm

    def warn_all_seeds() -> tuple[list[Issue], list[Issue]]:
        about_loss = warn_batch_loss(objects, facts) if PRIVACY in facts.settings else ()
        return warn_network(algorithm), [*warn_cell(run, algorithm, facts), *_warn_clients(objects), *about_loss]

    about_network, others = cached("warnings", select_specs(run, *CELL), warn_all_seeds)
    about_seed = [*warn_seed(run, objects.trainer, algorithm, facts), *warn_about_budget(objects)]
    return about_network + list(map(run.origins.locate, [*others, *about_seed]))


def _warn_clients(objects: RunObjects) -> Iterator[Issue]:
    """Warnings about samples whose node is unknown or in doubt."""
    if renumbering := explain_renumbering(objects.run, objects.data.partition):
        yield Issue.at("partition", renumbering, name="node-data")
    yield from objects.alignment.warnings
    if getattr(objects.trainer, "local_eval", False) and objects.data.lacks_test_owners():
        yield Issue.at(
            "task.params.test",
            "own_test_ metrics are not recorded, because no test sample is known to belong to a node; they need test "
            "data per node, test samples of the nodes' groups, or a partition that reads only the labels",
            name="missing-metric",
        )


def name_nodes(objects: RunObjects, data_fields: Mapping[str, Any]) -> list[str]:
    """The names of the nodes: of their clients, their groups or their sites. `data_fields` is from `describe_data`."""
    clients = list_node_names(objects.run, objects.data.task, objects.data.partition)
    return list(clients or data_fields.get("node_names") or objects.alignment.names)


def _describe_run(objects: RunObjects, facts: Facts) -> dict[str, Any]:
    description = describe_data(objects.data)
    if names := name_nodes(objects, description):
        description["node_names"] = names
    if objects.data.assumes_label_skew():
        description["assumes_label_skew"] = True
    description |= objects.algorithm.describe_network()
    description |= describe_model(facts.model.traits, objects.data.task, facts.config.dtype)
    if personal := facts.optimizer.personal:
        description["personal"] = list(personal.names)
    if objects.models.optimizer_traits.requires_grad:
        description["requires_grad"] = objects.models.optimizer_traits.requires_grad
    return description | to_summary_fields([issue.to_warning() for issue in collect_warnings(objects, facts)])
