"""Checks all runs of a plan before anything is written, by building their parts once."""

from __future__ import annotations

import copy
import inspect
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn.modules.batchnorm import _BatchNorm

from gossipsim.builder import Parts, clear_caches
from gossipsim.builder.memory import within_memory
from gossipsim.builder.models import cast
from gossipsim.config import NETWORK, ConfigError, Figure, Plan
from gossipsim.data.augment import Augmentation
from gossipsim.data.in_memory import Held
from gossipsim.engines.base import compute_loss, read_batch
from gossipsim.engines.node import MORE_SAMPLES, needs_more_samples
from gossipsim.engines.privacy import accountant
from gossipsim.engines.selection import compiled_engine, refusal, stacked_obstacle
from gossipsim.nodes import RowOptimizer, needs_closure, trainable
from gossipsim.results import COUNTERS, LABELS, Run, is_number, matches, mode_of, target_columns
from gossipsim.results.metrics import RELATIVE, TABLE, is_cost, metric_of, unknown_mode
from gossipsim.spec import did_you_mean, in_one_line
from gossipsim.spec.formulas import share_in
from gossipsim.strategies import CHOCO, MoTEF
from gossipsim.tasks.classification import SoftCrossEntropy
from gossipsim.tasks.dataset import loads_batches
from gossipsim.tasks.metrics import Adapted, metric_modes, metric_objects
from gossipsim.trainers.metrics import named_numbers
from gossipsim.utils.streams import seeded
from gossipsim.world import alone, gpus_for, is_gpu, one_thread

Check = Callable[[Parts], object]


def preflight(plan: Plan) -> list[str]:
    """Builds the parts of every run once, and checks that they work together. Returns warnings.

    The runs of the plan are updated: formulas that depend on the length of the run, such as "T_max": "=steps", are
    evaluated.

    Raises:
        ConfigError: listing the errors of all cells.
    """
    clear_caches()
    done: set[str] = set()
    problems = figure_problems(plan)
    warnings: dict[str, None] = {}
    if plan.selection and not any(run.tuned for run in plan.runs):
        warnings[f"{plan.runs[0].origins.of('selection')}: no optimizer has 'tune', so nothing is selected"] = None
    with one_thread(), within_memory():
        for i, run in enumerate(plan.runs):
            try:
                parts = Parts(run).with_implied_settings()
                plan.runs[i] = parts.run
                check(parts, done)
                judge(plan, parts, done)
                if not problems:  # otherwise they are not shown, and would build failed parts again
                    warnings |= dict.fromkeys(parts.warnings())
            except ConfigError as error:
                problems += [line for line in error.errors if line not in problems]
    if problems:
        raise ConfigError(sorted(problems, key=_place))
    return list(warnings)


def _place(error: str) -> tuple[str, int]:
    """Sort key of an error: its file and line. Errors of the command line come last."""
    found = re.match(r"(.+?):(\d+): ", error)
    return (found[1], int(found[2])) if found else ("\uffff", 0)


def check(parts: Parts, done: set[str]) -> None:
    """Checks a single run.

    Args:
        done: Checks that earlier runs of the experiment have passed. It is extended.

    Raises:
        ConfigError: listing all errors.
    """
    run, problems = parts.run, []
    checks: list[tuple[Check, tuple[object, ...]]] = [
        (_trainer, (run.trainer,)),
        (_network, (run.network, run.strategy)),
        (_links, (run.network, run.strategy, run.trainer)),
        (_rounds, (run.task, run.network, run.strategy, run.trainer)),
        (_byzantine, (run.network, run.strategy, run.trainer)),
        (_privacy, (run.task, run.model, run.optimizer, run.partition, run.strategy, run.trainer, parts.count)),
        (_state, (run.strategy, run.trainer)),
        (_shards, (run.task, run.partition, parts.count, run.seed)),
        (_needs_tensors, (run.task, run.trainer, run.partition)),
        (_watch, (run.task, run.trainer, run.optimizer)),
        (_model, (run.task, run.model, run.trainer, parts.count)),
        (_training_batch, (run.task, run.model, run.trainer, parts.count)),
        (_single_samples, (run.task, run.model, run.trainer, run.partition, run.strategy, parts.count, run.seed)),
        (_compression, (run.task, run.model, run.trainer, run.network, run.strategy)),
        (_optimizer, (run.task, run.model, run.optimizer, run.strategy, run.trainer)),
        (_schedule, (run.task, run.partition, run.model, run.optimizer, run.trainer, parts.count, run.seed)),
        (_engine, (run.task, run.model, run.optimizer, run.strategy, run.trainer, run.network)),
    ]
    for check_, subject in checks:
        key = f"{check_.__name__}{json.dumps(subject, sort_keys=True, default=str)}"
        if key in done:
            continue
        done.add(key)
        try:
            check_(parts)
        except ConfigError as error:
            problems += [line for line in error.errors if line not in problems]
    if problems:
        raise ConfigError(problems)


def _trainer(parts: Parts) -> object:
    return parts.trainer


def _shards(parts: Parts) -> object:
    return parts.shards


def _network(parts: Parts) -> None:
    network, claims = parts.network, parts.claims
    with parts.network_errors():
        network.certificate()  # reported even if the strategy does not use the network
    if parts.count > 1 and claims.over == "graph":
        with parts.network_errors():
            errors, _ = network.problems(claims.needs - {"reliable"})
        if errors:
            raise ConfigError([parts.of_network(error) for error in errors])
    if hasattr(parts.strategy, "check_network"):
        with parts.config_errors_at("strategy"):
            parts.strategy.check_network(network)


def _links(parts: Parts) -> None:
    """Checks that the strategy tolerates lost messages, and that the clock can time a step and an exchange."""
    links = parts.links
    if links is None:
        return
    there = links.present(0, parts.count, parts.run.seed)
    if there is not None and not there.all() and parts.config.mixes_state:
        raise ConfigError(
            [
                f"{parts.run.origins.of('network.links.params.absences')}: nodes that are absent in round 0 have no "
                'optimizer state to mix; let them leave later, or set trainer.params.optimizer_state to "local"'
            ]
        )
    if (clock := links.clock(parts.count, parts.run.seed)) is not None:
        everyone = np.ones(parts.count, dtype=bool)
        with parts.config_errors_at("network.links"):
            clock.work(everyone)
            if parts.claims.over == "graph":
                clock.exchange(parts.network.matrix(0), nbytes=1)
            elif parts.claims.over == "server":
                clock.to_server(everyone, nbytes=1)
            else:
                clock.meet(everyone, 1, parts.claims.collective)
    if links.loses and "reliable" in parts.claims.needs:
        raise ConfigError(
            [
                f"{parts.run.origins.of('network.links')}: {parts.run.strategy['class']} requires reliable "
                "links; remove drop, absences and churn, or use a strategy that tolerates them, such as LocalThenGossip"
            ]
        )


def _rounds(parts: Parts) -> None:
    """Checks schedules in every round."""
    if not parts.is_scheduled:
        return
    with parts.network_errors():
        parts.network.certificate()
    rounds, gamma = parts.rounds, getattr(parts.strategy, "gamma", None)
    if isinstance(parts.strategy, CHOCO | MoTEF) and gamma is not None:
        with parts.config_errors_at("strategy.params.gamma"):
            for t in range(rounds or 1):
                share_in(gamma, t, "gamma")


def _byzantine(parts: Parts) -> None:
    """Checks that all communication is over the graph, where attacks take place."""
    if parts.byzantine is None:
        return
    with parts.config_errors_at("network.byzantine"):
        if parts.claims.over != "graph":
            raise ValueError(
                f"attacks forge messages on the graph, which {parts.run.strategy['class']} does not use; "
                "use LocalThenGossip, ClippedGossip or RobustGossip on gossipsim.network.complete"
            )
        if parts.config.merge:
            raise ValueError("the final merge would trust the Byzantine nodes; remove trainer.params.merge")
        if "drift" in parts.config.requested:
            raise ValueError("drift would include the Byzantine nodes; remove it from trainer.params.log")


def _privacy(parts: Parts) -> None:
    """Rejects runs in which a sample has another effect than its clipped gradient on one node."""
    if parts.run.trainer["params"].get("privacy") is None or parts.recipe().privacy is None:
        return
    with parts.building("trainer.params.privacy"):
        accountant()
        model, samples = parts.model(), torch.cat(parts.shards)
        obstacles = {
            "the model computes statistics across samples; use GroupNorm or LayerNorm": any(
                isinstance(one, _BatchNorm) or getattr(one, "track_running_stats", False) for one in model.modules()
            ),
            "augment mixes samples; remove Mixup": Augmentation.of(parts.config.augment).mixes_targets,
            "the optimizer reads the loss; use one without a closure": needs_closure(parts.optimizer(model)[0]),
            "the strategy needs gradients on whole shards; remove sarah": parts.claims.sarah is not None,
            "the shards have a sample twice; use a disjoint partition": len(torch.unique(samples)) < len(samples),
        }
        if found := next((text for text, applies in obstacles.items() if applies), None):
            raise ValueError(f"epsilon would be invalid, because {found}")


def _state(parts: Parts) -> None:
    """Optimizer states can be mixed only if all nodes take part in every step."""
    if parts.config.mixes_state and not parts.claims.everyone:
        raise ConfigError(
            [
                f'{parts.run.origins.of("trainer.params.optimizer_state")}: "mixed" is not supported with '
                f'{parts.run.strategy["class"]}, whose nodes can skip steps; use "local"'
            ]
        )


def _compression(parts: Parts) -> None:
    """Checks that the compressor fits the model, and that the strategy uses it."""
    run, claims = parts.run, parts.claims
    if parts.compressor is None and claims.compressor is None:
        return
    own = claims.whole or claims.compressor is not None or claims.over != "graph"
    if parts.compressor is not None and own:
        raise ConfigError(
            [
                f"{run.origins.of('network.compression')}: {run.strategy['class']} does not use the "
                "network's compression; remove it, or use a strategy that mixes parameters over the graph"
            ]
        )
    with parts.config_errors_at("network.compression" if claims.compressor is None else "strategy.params.compressor"):
        parts.costs()


def _needs_tensors(parts: Parts) -> None:
    """Rejects settings that change or separate held samples, if batches are read from the data set."""
    task = parts.data
    for name in ("augment", "label_smoothing", "privacy") if loads_batches(task) else ():
        if parts.run.trainer["params"].get(name):
            with parts.config_errors_at(f"trainer.params.{name}"):
                raise ValueError("it needs samples (input, target) of one shape, without training_step and collate")
    is_random = isinstance(task.train, Held) and task.train.samples.randomness
    if (is_random or loads_batches(task)) and hasattr(parts.partition, "transform"):
        with parts.config_errors_at("partition"):
            raise ValueError("it changes fixed inputs, but batches are read from the data set; use per_node instead")


def _watch(parts: Parts) -> None:
    """Checks that the watched metric is evaluated, and has the direction that the scheduler expects."""
    if (metric := parts.watched) is None:
        return
    given = [f"trainer.params.{name}" for name in ("watch", "patience", "keep_best") if getattr(parts.trainer, name)]
    with parts.config_errors_at(given[0] if given else "optimizer.schedule"):
        split, expected = metric.partition("_")[0], parts.course and parts.course.mode
        if parts.trainer.eval_every is None:
            raise ValueError(
                "patience, keep_best and ReduceLROnPlateau need evaluations during the run; set eval_every"
            )
        if split in ("val", "test") and getattr(parts.task, split, None) is None:
            raise ValueError(f"{metric} is watched, but there is no {split} set; pass one, or set watch")
        modes = metric_modes(parts.task, parts.run.metrics, metric_objects(parts.task, parts.run.metrics))
        if (mode := mode_of(metric, modes)) is None:
            raise ValueError(unknown_mode(metric))
        if expected not in (None, mode):
            raise ValueError(f'{metric} is watched, which needs a scheduler with mode="{mode}", not "{expected}"')


def _model(parts: Parts) -> None:
    """Checks that the model fits the task. Without a backward pass, after which this process could no longer fork."""
    _ = parts.tried  # raises an error if it does not fit
    _size(parts)


def _training_batch(parts: Parts) -> None:
    """Checks that augmentation and label smoothing fit the samples and the loss."""
    augment, task = Augmentation.of(parts.config.augment), parts.task
    smooths = bool(parts.config.label_smoothing)
    if not (augment.steps or smooths) or loads_batches(task):
        return
    _ = parts.tried  # reports a model that does not fit
    train, _held_out = parts.tensors(torch.device("cpu"), parts.dtype)
    inputs, targets = (values.index_select(0, parts.shards[0][: parts.config.batch_size]) for values in train)
    with parts.building("trainer.params.augment"):
        one_class = targets.dim() == 1 and not (targets < 0).any()
        if augment.mixes_targets and not (inputs.is_floating_point() and (targets.is_floating_point() or one_class)):
            raise ValueError("mixup needs floating-point inputs, and numbers or one class per sample as targets")
        if not augment.custom:  # the user's own may have a state, or need a GPU
            augment(inputs, targets, task.num_classes, torch.Generator())
    if parts.training_loss is not None:
        with parts.building(f"trainer.params.{'label_smoothing' if smooths else 'augment'}"), torch.no_grad():
            if not _is_cross_entropy(task, parts.model().eval()(inputs), targets):
                raise ValueError(
                    f"{'label smoothing' if smooths else 'mixup of classes'} needs plain cross-entropy with one output "
                    f"per class, but {parts.run.task['class']} has another loss here"
                )


def _is_cross_entropy(task: Any, output: Any, targets: torch.Tensor) -> bool:
    """Whether the loss of a task equals cross-entropy, for random logits and classes."""
    if targets.is_floating_point():
        return False
    if isinstance(output, torch.Tensor):
        output = 3 * torch.randn_like(output)
    targets = torch.randint_like(targets, task.num_classes)
    try:
        plain = SoftCrossEntropy(0.0, getattr(task, "class_dim", None))(output, targets)
    except (ValueError, IndexError):
        return False
    return torch.allclose(task.loss_fn(output, targets), plain)


def _size(parts: Parts) -> None:
    """Checks the number of parameters, if the task has a fixed optimum."""
    run = parts.run
    optimum = getattr(parts.task, "optimum", None)
    with parts.config_errors_at("task"):
        found = optimum() if optimum is not None and "model" not in inspect.signature(optimum).parameters else None
    if found is None:
        return
    with seeded(run.seed, 0, "init"):
        size = sum(p.numel() for p in trainable(parts.model()))
    if found.x is not None and size != found.x.numel():
        raise ConfigError(
            [
                f"{run.origins.of('model')}: {run.model['class']} has {size} parameters, but the "
                f"optimum of {run.task['class']} has {found.x.numel()}; use gossipsim.models.Vector or Matrix"
            ]
        )


def _single_samples(parts: Parts) -> None:
    """Checks that no node trains on single samples if the model needs more, as with batch norm."""
    batch_size, name = parts.config.batch_size, parts.run.model["class"]
    order = parts.recipe(tried=False).order(parts.shards, batch_size, parts.run.seed, range(parts.count))
    alone = next((k for k in range(parts.count) if order.smallest(k) == 1), None)
    if alone is None or not parts.claims.everyone:
        return
    train, _ = parts.tensors(torch.device("cpu"), parts.dtype)
    try:
        with torch.no_grad(), seeded(parts.run.seed, 0, "init"):
            batch = read_batch(parts.task, train, parts.shards[alone][:1], torch.Generator)
            compute_loss(parts.task, None, parts.model(), *batch)
    except ConfigError:
        raise
    except Exception as error:  # other errors are reported by the run
        if needs_more_samples(error):
            own = "task" if parts.partition is None else "partition"
            at = parts.run.origins.of("trainer.params.batch_size" if batch_size == 1 else own)
            what = f"node {alone} trains on one sample at a time, and {name} normalizes over a batch"
            last = "" if order.sizes[alone] == 1 else "that is the last batch of a pass; set drop_last=True"
            raise ConfigError([f"{at}: {what}: {last or MORE_SAMPLES}"]) from error


def _optimizer(parts: Parts) -> None:
    run = parts.run
    with seeded(run.seed, 0, "init"):
        optimizer, _ = parts.optimizer(parts.model())
        outer = parts.claims.outer
        if outer is not None and not callable(outer):
            with parts.config_errors_at("strategy"):
                RowOptimizer(copy.deepcopy(parts.model()), outer.make)
    if needs_closure(optimizer) and not parts.claims.closure:
        raise ConfigError(
            [
                f"{run.origins.of('optimizer')}: {run.optimizer['class']} re-evaluates the gradient, "
                f"which {run.strategy['class']} does not support; "
                "use LocalThenGossip or GossipThenLocal, or an optimizer without a closure"
            ]
        )


def _schedule(parts: Parts) -> object:
    """Checks that the optimizer's schedule is as long as the run."""
    return parts.course


def _engine(parts: Parts) -> None:
    """Checks that the requested engine supports the run."""
    requested, obstacle = parts.config.engine, None
    on_gpu = is_gpu(parts.config.device)
    if requested == "stacked":
        obstacle = stacked_obstacle(parts.recipe(), on_gpu=on_gpu, task=parts.task)
    elif requested == "closed" and on_gpu:
        obstacle = "it runs only on CPUs"
    elif requested in ("closed", "fast") and not on_gpu and not gpus_for("cuda"):  # see gossipsim.world.gpus
        found = compiled_engine(parts.recipe(), parts.task, parts.tensors(torch.device("cpu"), parts.dtype)[0])
        obstacle = found if isinstance(found, str) else None
    if obstacle is not None:
        raise ConfigError([f"{parts.run.origins.of('trainer.params.engine')}: {refusal(obstacle, requested)}"])


def figure_problems(plan: Plan) -> list[str]:
    """Errors in `figures`, one line each."""
    if not plan.figures:
        return []
    of = plan.runs[0].origins.of
    runs = [Run(Path(), "", run.seed, run.labels, run.cell, spec=run.resolved(), tuned=run.tuned) for run in plan.runs]
    found = []
    for number, figure in enumerate(plan.figures):
        for at, message in _problems(plan, runs, figure):
            found.append(f"{of(f'figures[{number}].{at}')}: {message}")
    return found


def _problems(plan: Plan, runs: Sequence[Run], figure: Figure) -> Iterator[tuple[str, str]]:
    counted = figure.over in COUNTERS
    if not counted and not all(is_number(run.swept.get(figure.over)) for run in runs):
        near = did_you_mean(figure.over, [*COUNTERS, *plan.swept])
        yield "over", f"{figure.over!r} is neither a counter ({', '.join(COUNTERS)}) nor a swept number{near}"
        return
    if wrong := _metric_problem(plan, figure, counted):
        yield "metric", wrong
    if figure.panels is not None and figure.panels not in (*LABELS[:3], *plan.swept):
        near = did_you_mean(figure.panels, [*LABELS[:3], *plan.swept])
        yield "panels", f"{figure.panels!r} is neither swept nor task, model or optimizer{near}"
    chosen = _selected(runs, figure.where)
    if not chosen:
        yield "where", f"no run matches {_shown(figure.where)}"
        return
    for number, line in enumerate(figure.lines):
        found = _selected(chosen, line.where)
        if not found:
            yield f"lines[{number}].where", f"no run matches {_shown(figure.where | line.where)}"
        elif several := _cells_at_one_place(found, figure):
            message = f"{_shown(line.where)} matches {several} cells at the same place of the axis, instead of one"
            yield f"lines[{number}].where", f"{message}; add a condition in which they differ"


def _metric_problem(plan: Plan, figure: Figure, counted: bool) -> str | None:
    """An error if the metric cannot exist. Tasks can define metrics of their own."""
    metric, columns = figure.metric, target_columns(plan.targets)
    if is_cost(metric):
        return f"{metric!r} has one value per run; set 'over' to a swept number" if counted else no_target(metric, plan)
    if metric.startswith(NETWORK):
        known = [f"{NETWORK}{name}" for name, value in Parts(plan.runs[0]).network.certificate().items() if value]
        known += [f"{NETWORK}exact_after"]
        return None if metric in known else f"networks have no {metric!r}{did_you_mean(metric, known)}"
    name = metric.removeprefix(RELATIVE)
    if name in TABLE or name in plan.metrics or metric_of(name) != name:
        return None
    names = [
        *TABLE,
        *columns,
        *(f"{split}_{one}" for split in ("train", "val", "test") for one in ("loss", "accuracy")),
    ]
    return f"no run records {metric!r}{did_you_mean(metric, names)}"


def _selected(runs: Sequence[Run], where: Mapping[str, Any]) -> list[Run]:
    return [run for run in runs if all(matches(run, key, value) for key, value in where.items())]


def _cells_at_one_place(runs: Sequence[Run], figure: Figure) -> int:
    """The maximum number of cells of a line at one place of its panel, or 0 if it is 1."""
    cells = {
        (
            run.tuned["optimizer"] if run.tuned else run.labels["optimizer"],
            run.labels["task"],
            run.labels["model"],
            run.labels["cell"],
        ): (run.swept.get(figure.over), str(run.swept.get(str(figure.panels), run.labels.get(str(figure.panels)))))
        for run in runs
    }
    most = max(Counter(cells.values()).values())
    return most if most > 1 else 0


def _shown(where: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in where.items()) or "the selection"


# Checks that metrics fit the task, and that those for selection and targets have a known direction (max or min).


def judge(plan: Plan, parts: Parts, done: set[str]) -> None:
    """Builds and tries the metrics, and checks the directions of those in `selection` and `targets`.

    Args:
        done: Checks already done for earlier runs of the plan. Extended in place.

    Raises:
        ConfigError: with a line for each metric that fails, or has an unknown direction.
    """
    if (key := f"metrics of {parts.task_key} with {parts.run.model}") in done:
        return
    done.add(key)
    with parts.config_errors_at("metrics"):
        objects = metric_objects(parts.task, parts.run.metrics)
        modes = metric_modes(parts.task, parts.run.metrics, objects)
    _try(parts, objects)
    judged = {f'targets["{metric}"]': metric.removeprefix(RELATIVE) for metric in plan.targets}
    if metric := plan.selection.get("metric"):
        judged["selection.metric"] = metric
    of = parts.run.origins.of
    if metric and is_cost(metric) and (wrong := no_target(metric, plan)):
        raise ConfigError([f"{of('selection.metric')}: {wrong}"])
    unknown = {at: name for at, name in judged.items() if mode_of(name, modes) is None}
    if unknown:
        names = [*TABLE, *(f"{split}_{name}" for split in ("val", "test") for name in ("accuracy", "loss"))]
        raise ConfigError(
            [f"{of(at)}: {unknown_mode(name, did_you_mean(name, names))}" for at, name in unknown.items()]
        )


def _try(parts: Parts, objects: Mapping[str, Any]) -> None:
    """Computes the metrics of torchmetrics for a few held-out samples. Your own metrics may need more samples.

    Raises:
        ConfigError: with a line for each metric that fails.
    """
    objects = {name: metric for name, metric in objects.items() if isinstance(metric, Adapted) and metric.is_built_in}
    sets = [getattr(parts.task, split, None) for split in ("test", "val")]
    held_out = next((data for data in sets if data is not None and len(data.tensors[0])), None)
    if not objects or held_out is None or loads_batches(parts.task):
        return
    samples = _telling(held_out.tensors[1])
    inputs, targets = cast(tuple(each[samples] for each in held_out.tensors), torch.device("cpu"), parts.dtype)
    wrong = []
    with alone(), seeded(parts.run.seed, 0, "init"), torch.no_grad():
        output = parts.model().eval()(inputs)
        for name, metric in objects.items():
            try:
                metric.reset()
                metric.update(output, targets)
                dict(named_numbers({name: metric.compute()}))
            except Exception as error:
                place = parts.run.origins.of(f'metrics["{name}"]' if name in parts.run.metrics else "task")
                own = "" if name in parts.run.metrics else f"the metric {name}: "
                wrong.append(f"{place}: {own}{in_one_line(error)}")
    if wrong:
        raise ConfigError(wrong)


def _telling(targets: torch.Tensor) -> torch.Tensor:
    """The first two samples, and those with the smallest target, the largest target and the largest fractional part."""
    rows = targets.reshape(len(targets), -1).double()
    found = [rows.amin(1).argmin(), rows.amax(1).argmax(), rows.frac().abs().amax(1).argmax()]
    return torch.tensor(sorted({*range(min(2, len(rows))), *map(int, found)}))


def no_target(cost: str, plan: Plan) -> str | None:
    """Error message for the cost of a target that is not in `targets`; None if it is."""
    columns = target_columns(plan.targets)
    if cost in columns:
        return None
    has = f"it gives {', '.join(columns)}" if columns else "it is empty"
    return f"'targets' has no {cost!r}{did_you_mean(cost, columns)}; {has}"
