"""Lines for the start of an experiment: the links, what records send, and what all seeds have in common."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from rich.filesize import decimal

from gossipsim.experiments.builder.budget import PATH as BUDGET_PATH
from gossipsim.experiments.builder.clients import lists_samples
from gossipsim.experiments.builder.facts import Facts, RunObjects, get_budget
from gossipsim.experiments.builder.summary import count_train_samples
from gossipsim.network import Links
from gossipsim.network.clock import list_endpoints
from gossipsim.network.speeds import describe_speeds
from gossipsim.spec.build import iter_specs
from gossipsim.spec.config import Issue
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.config.runs import RunSpec
from gossipsim.spec.formulas import uses_seed
from gossipsim.spec.signature import read_hints
from gossipsim.strategies import AllReduce
from gossipsim.strategies.round_lengths import steps_per_round
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.link_checks import claims_server, may_have_server
from gossipsim.trainers.monitoring_plan import MonitoringPlan
from gossipsim.utils.launchers import find_launcher, is_under_torchrun
from gossipsim.utils.signatures import get_signature
from gossipsim.world.collectives import blocks


def list_link_notes(objects: RunObjects, facts: Facts) -> list[str]:
    """The lines about one run."""
    notes = [
        _describe_redraws(objects.algorithm),
        _describe_speeds(objects.algorithm),
        _describe_server_site(objects),
        _describe_charged_mean(objects),
        _describe_idle_budget(objects),
        _describe_unused_samples(objects),
        facts.model.traits.mode_note,
        _describe_converted_types(facts),
        _describe_projected_start(facts),
        _describe_secret_noise(objects),
        *objects.alignment.notes,
    ]
    return [note for note in notes if note is not None]


def _describe_converted_types(facts: Facts) -> str | None:
    dtype = facts.config.dtype
    others = ", ".join(sorted(map(str, facts.model.traits.dtypes - {torch.float32, dtype})))
    return f"the model's {others} parameters are trained in {dtype}, the trainer's dtype" if others else None


def _describe_projected_start(facts: Facts) -> str | None:
    if not facts.optimizer.has_projected_start:
        return None
    return "the initial model is projected onto the feasible set; start_moved in summary.json says how far it has moved"


def _describe_secret_noise(objects: RunObjects) -> str | None:
    privacy = objects.trainer.privacy if isinstance(objects.trainer, SupervisedTrainer) else None
    if privacy is None or privacy.seeded:
        return None
    return (
        "the noise and the batches of privacy are secret, and differ in every run; "
        'for repeatable results, set "seeded" in privacy'
    )


def _describe_unused_samples(objects: RunObjects) -> str | None:
    data = objects.data
    if not lists_samples(data.partition):
        return None
    samples = count_train_samples(data.task)
    unused = samples - len(torch.unique(torch.cat(data.shards)))
    return f"the partition leaves {unused} of {samples} training samples unused" if unused else None


def _describe_redraws(algorithm: Algorithm) -> str | None:
    if not algorithm.uses_graph or not algorithm.network.redraws:
        return None
    return "the random graphs are conditioned on being connected: disconnected ones are drawn again"


def _describe_speeds(algorithm: Algorithm) -> str | None:
    links = algorithm.links
    if algorithm.nodes == 1 or not isinstance(links, Links) or not links.speed_models:
        return None
    return f"links: {describe_speeds(links.speed_models)}"


def _describe_server_site(objects: RunObjects) -> str | None:
    links = objects.algorithm.links
    if not isinstance(links, Links) or not may_have_server(objects.algorithm):
        return None
    if (site := links.find_server_site()) is None:
        return None
    names = objects.alignment.names
    table = next(iter(links.pair_tables.values()))
    name = names[site] if site < len(names) else table.name_site(site)
    server = "the server" if claims_server(objects.algorithm) else "a server, if the strategy has one,"
    if links.given_site is not None:
        return f"{server} is located at {name}"
    return f"{server} is located at {name}, the most central site; to choose another, set `server` in the links"


def warn_about_budget(objects: RunObjects) -> Iterator[Issue]:
    """Warnings about a run that gets fewer steps than its budget seems to buy."""
    budget = get_budget(objects.trainer)
    algorithm = objects.algorithm
    if budget is None or algorithm.nodes == 1 or algorithm.is_isolated:
        return
    if budget.rehearsed is not None and not budget.rehearsed.spends_budget:
        share = max(budget.rehearsed.costs[name] / limit for name, limit in budget.limits.items())
        problem = f"the given steps or epochs end the run after {share:.0%} of its budget"
        yield Issue.at(
            BUDGET_PATH, f"{problem}; to compare at equal cost, remove or raise them", name="budget-mismatch"
        )


def _describe_idle_budget(objects: RunObjects) -> str | None:
    """A baseline that sends nothing needs its steps, so this is not a warning."""
    budget = get_budget(objects.trainer)
    is_baseline = objects.algorithm.nodes == 1 or objects.algorithm.is_isolated
    if is_baseline and budget is not None and budget.rehearsed is not None and not budget.rehearsed.spends_budget:
        return "a run without communication ends after the given steps or epochs, before it has spent its budget"
    return None


def _has_plain_mean(algorithm: Algorithm) -> bool:
    """Whether a mean of all nodes could be an all-reduce, but has no `collective`."""
    claims = algorithm.claims
    is_robust = getattr(algorithm.strategy, "attack_tolerance", None) is not None
    if algorithm.compressor is not None or claims.compressor is not None or is_robust:
        return False  # such messages cannot be added on their way, under torchrun either
    is_mean = claims.over == "server" or (claims.over == "complete" and claims.messages is None)
    return is_mean and claims.collective is None and algorithm.nodes > 1


def _describe_charged_mean(objects: RunObjects) -> str | None:
    """Says how the clock times a mean of all nodes, if the user has not chosen that."""
    algorithm = objects.algorithm
    is_timed = getattr(algorithm.links, "times_messages", False)
    if not is_timed or not _has_plain_mean(algorithm) or isinstance(algorithm.strategy, AllReduce):
        return None
    if algorithm.claims.over == "server":
        charged = "passes all models through the link of one server"
    else:
        charged = "sends each node's row to all other nodes"
    note = f"in simulated time, {type(algorithm.strategy).__name__} {charged}"
    if "collective" in get_signature(type(algorithm.strategy)).parameters:
        return f'{note}; to simulate the all-reduce that it uses under torchrun, set collective="direct"'
    return note


def describe_monitoring(objects: RunObjects, facts: Facts) -> str | None:
    """Says if the records of a job on several machines will send more than its algorithm."""
    trainer = objects.trainer
    algorithm = objects.algorithm
    ranks = min(_count_networked_ranks(), algorithm.nodes)
    if ranks == 1 or not isinstance(trainer, SupervisedTrainer):
        return None
    assert facts.epoch_length is not None
    row_bytes = facts.optimizer.parameters * facts.optimizer.itemsize
    plan = MonitoringPlan(
        trainer,
        nodes=algorithm.nodes,
        epoch_length=facts.epoch_length,
        parameters=facts.optimizer.parameters,
        round_steps=steps_per_round(algorithm.strategy),
        mean_bytes=2 * (ranks - 1) * row_bytes,
    )
    message_bytes = algorithm.compute_costs(facts.optimizer)["message_bytes"]
    algorithm_bytes = (algorithm.rounds or 0) * _count_remote_messages(algorithm, ranks) * message_bytes
    monitoring_bytes = plan.count_bytes()
    advice = plan.advise(algorithm_bytes)
    if advice is None or monitoring_bytes <= algorithm_bytes:
        return None
    return (
        f"monitoring will send about {decimal(monitoring_bytes)} between ranks, and the algorithm "
        f"{decimal(algorithm_bytes)}: {advice}"
    )


def _count_networked_ranks() -> int:
    """The ranks of a torchrun job, if a network connects some of them; otherwise 1."""
    if not is_under_torchrun():
        return 1
    ranks = find_launcher().size
    is_local = int(os.environ.get("LOCAL_WORLD_SIZE", "1")) == ranks
    if is_local and os.environ.get("GOSSIPSIM_TRANSPORT") != "gloo":
        return 1
    return ranks


def _count_remote_messages(algorithm: Algorithm, ranks: int) -> int:
    """The messages between ranks in the first round. A row goes to a rank once, however many of its nodes need it."""
    if algorithm.claims.over == "none":
        return 0
    if algorithm.claims.over != "graph":
        return 2 * (ranks - 1)
    rank_of = np.repeat(np.arange(ranks), [len(block) for block in blocks(algorithm.nodes, ranks)])
    receivers, senders = list_endpoints(algorithm.network.matrix(0))
    is_remote = rank_of[receivers] != rank_of[senders]
    return len(set(zip(senders[is_remote], rank_of[receivers[is_remote]], strict=True)))


def list_shared_draws(run: RunSpec, algorithm: Algorithm) -> Iterator[str]:
    """The random parts that are the same for all seeds of an experiment, so that error bars do not cover their draw.

    Examples are "graph (RandomMatching)" and "task (LassoTask)".
    """
    sections = run.resolved()
    parts = sections | sections["network"]
    del parts["network"]
    topology = parts.pop("topology")
    if algorithm.uses_graph and not uses_seed(topology):
        # Of a static graph, it was observed whether other seeds change it.
        is_random_sequence = algorithm.network.period != 1 and any(map(_has_fixed_seed, iter_specs(topology)))
        if algorithm.network.draw is not None or is_random_sequence:
            yield f"graph ({_name_class(topology)})"
    for kind, part in parts.items():
        for spec in filter(_has_fixed_seed, iter_specs(part)):
            yield f"{kind} ({_name_class(spec)})"


def _has_fixed_seed(spec: Mapping[str, Any]) -> bool:
    params = spec.get("params", {})
    if spec["class"] == "gossipsim.network.Schedule":  # it only passes its seed on
        return False
    if spec["class"].endswith(".Stragglers") and params.get("fraction") is None:  # its nodes are given
        return False
    return "seed" in read_hints(spec["class"]) and not uses_seed(params.get("seed"))


def _name_class(spec: Mapping[str, Any]) -> str:
    return format_spec({"class": spec["class"]})
