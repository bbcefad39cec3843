"""Checks that metrics fit the task, and that those for selection and targets have a known direction (max or min)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from gossipsim.builder import Parts
from gossipsim.builder.errors import config_errors_at
from gossipsim.builder.models import cast_samples
from gossipsim.config import ConfigError, Plan
from gossipsim.results import mode_of, target_columns
from gossipsim.results.metrics import KNOWN_METRICS, RELATIVE, format_unknown_mode, is_cost
from gossipsim.spec import did_you_mean, format_error_line
from gossipsim.tasks.dataset import loads_batches
from gossipsim.tasks.metrics import Adapted, build_metrics, resolve_metric_modes
from gossipsim.trainers.metrics import flatten_metrics
from gossipsim.utils.streams import seeded
from gossipsim.world import hide_process_group


def check_metrics(plan: Plan, parts: Parts, done: set[str]) -> None:
    """Builds and tries the metrics, and checks the directions of those in `selection` and `targets`.

    Args:
        done: Checks already done for earlier runs of the plan. Extended in place.

    Raises:
        ConfigError: with a line for each metric that fails, or has an unknown direction.
    """
    if (key := f"metrics of {parts.task_key} with {parts.run.model}") in done:
        return
    done.add(key)
    with config_errors_at(parts, "metrics"):
        objects = build_metrics(parts.task, parts.run.metrics)
        modes = resolve_metric_modes(parts.task, parts.run.metrics, objects)
    _try_metrics(parts, objects)
    metric_by_path = {f'targets["{metric}"]': metric.removeprefix(RELATIVE) for metric in plan.targets}
    if metric := plan.selection.get("metric"):
        metric_by_path["selection.metric"] = metric
    origin_of = parts.run.origins.of
    if metric and is_cost(metric) and (error := find_target_error(metric, plan)):
        raise ConfigError([f"{origin_of('selection.metric')}: {error}"])
    unknown = {path: name for path, name in metric_by_path.items() if mode_of(name, modes) is None}
    if unknown:
        names = [*KNOWN_METRICS, *(f"{split}_{name}" for split in ("val", "test") for name in ("accuracy", "loss"))]
        raise ConfigError(
            [
                f"{origin_of(path)}: {format_unknown_mode(name, did_you_mean(name, names))}"
                for path, name in unknown.items()
            ]
        )


def _try_metrics(parts: Parts, objects: Mapping[str, Any]) -> None:
    """Computes the metrics of torchmetrics for a few held-out samples. Your own metrics may need more samples.

    Raises:
        ConfigError: with a line for each metric that fails.
    """
    objects = {name: metric for name, metric in objects.items() if isinstance(metric, Adapted) and metric.is_built_in}
    sets = [getattr(parts.task, split, None) for split in ("test", "val")]
    held_out = next((data for data in sets if data is not None and len(data.tensors[0])), None)
    if not objects or held_out is None or loads_batches(parts.task):
        return
    samples = _pick_probe_indices(held_out.tensors[1])
    inputs, targets = cast_samples(
        tuple(tensor[samples] for tensor in held_out.tensors), torch.device("cpu"), parts.dtype
    )
    errors = []
    with hide_process_group(), seeded(parts.run.seed, 0, "init"), torch.no_grad():
        output = parts.model().eval()(inputs)
        for name, metric in objects.items():
            try:
                metric.reset()
                metric.update(output, targets)
                dict(flatten_metrics({name: metric.compute()}))
            except Exception as error:
                origin = parts.run.origins.of(f'metrics["{name}"]' if name in parts.run.metrics else "task")
                prefix = "" if name in parts.run.metrics else f"the metric {name}: "
                errors.append(f"{origin}: {prefix}{format_error_line(error)}")
    if errors:
        raise ConfigError(errors)


def _pick_probe_indices(targets: torch.Tensor) -> torch.Tensor:
    """The first two samples, and those with the smallest target, the largest target and the largest fractional part."""
    rows = targets.reshape(len(targets), -1).double()
    extremes = [rows.amin(1).argmin(), rows.amax(1).argmax(), rows.frac().abs().amax(1).argmax()]
    return torch.tensor(sorted({*range(min(2, len(rows))), *map(int, extremes)}))


def find_target_error(cost: str, plan: Plan) -> str | None:
    """Error message for the cost of a target that is not in `targets`; None if it is."""
    columns = target_columns(plan.targets)
    if cost in columns:
        return None
    hint = f"it gives {', '.join(columns)}" if columns else "it is empty"
    return f"'targets' has no {cost!r}{did_you_mean(cost, columns)}; {hint}"
