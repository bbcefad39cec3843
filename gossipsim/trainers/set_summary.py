"""Describes the feasible sets of a run for summary.json. `gossipsim.results.feasible_sets` compares them.

A built-in set is named by its class and its resolved arguments. The attributes of a user's set may be caches,
counters or the whole optimizer. So it is known by its support function, max <g, v> over the set, in a few fixed
directions g, if a check may call its oracle.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
from collections.abc import Sequence
from typing import Any

import torch

from gossipsim.nodes.oracles import Oracles
from gossipsim.optim.constraints import ConstraintSet, OracleSet
from gossipsim.optim.constraints.custom import may_call_set
from gossipsim.optim.orthogonalize import is_exact_method
from gossipsim.spec.build import Spec
from gossipsim.spec.config.runs import strip_names, to_canonical_json
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode

_DIRECTIONS = 2  # with positive costs, and as many with both signs
_MAX_NAME = 100  # a box can have a bound for each entry
_MAX_MEASURED_ENTRIES = 10**6  # beyond this, an SVD is too slow to spend on a set that has a name


def describe_sets(
    oracles: Oracles,
    parameters: Sequence[torch.Tensor],
    task: Spec,
    optimizer: Spec | None = None,
) -> dict[str, Any] | None:
    """The `names` of the parameters' sets, their `support` and their `source`, as far as known; None if nothing is."""
    if not oracles.is_constrained:
        return {"names": []}
    names = [_name_set(feasible_set, p) for feasible_set, p in zip(oracles.sets, parameters, strict=True)]
    given = task.get("params", {}).get("constraint")
    if None in names and oracles.belong_to_task and given is not None:
        # All optimizers share this oracle, which may be inexact, or defined only for the problem's gradients.
        return {"names": [_shorten_name(to_canonical_json(strip_names(given)))]}

    record: dict[str, Any] = {}
    if None not in names:
        record["names"] = names[:1] if len(set(names)) == 1 else names
        if sum(p.numel() for p in parameters) > _MAX_MEASURED_ENTRIES:
            return record
    # Shortest paths may never end with negative costs, so a user's oracle gets them only if the gap gave it some.
    takes_any_sign = "names" in record or oracles.took_negative_costs
    may_measure = oracles.has_gap and all(map(may_call_set, filter(None, oracles.sets)))
    if may_measure and (support := _measure_support(oracles.sets, parameters, takes_any_sign=takes_any_sign)):
        record["support"] = support
        source = task if oracles.belong_to_task else _select_set_arguments(optimizer)
        if source and "names" not in record:
            record["source"] = _shorten_name(to_canonical_json(strip_names(source)))
    return record or None


def _select_set_arguments(optimizer: Spec | None) -> dict[str, Any]:
    """The part of an optimizer's spec that can determine its sets."""
    if optimizer is None:
        return {}
    params = optimizer.get("params", {})
    if optimizer["class"].startswith("gossipsim.optim.") and "constraint" in params:
        return {**optimizer, "class": "", "params": {name: params.get(name) for name in ("constraint", "radius")}}
    return {**optimizer, "params": {name: value for name, value in params.items() if name not in ("lr", "step_size")}}


def _name_set(feasible_set: ConstraintSet | None, parameter: torch.Tensor) -> str | None:
    """Such as "L1(radius=5)"; None for a user's set."""
    if feasible_set is None:
        return "Unconstrained()"
    is_own = isinstance(feasible_set, OracleSet) or not type(feasible_set).__module__.startswith("gossipsim.optim.")
    if is_own:
        return None
    arguments = []
    for field in dataclasses.fields(feasible_set):  # type: ignore[arg-type]  # all built-in sets are dataclasses
        value = getattr(feasible_set, field.name)
        if callable(value):
            return None
        if field.name == "stacks" and not (value and parameter.ndim > 2):
            continue
        if field.name == "method" and is_exact_method(value):  # an inexact oracle measures another gap
            continue
        arguments.append(f"{field.name}={_format_value(value)}")
    return _shorten_name(f"{type(feasible_set).__name__}({', '.join(arguments)})")


def _format_value(value: Any) -> str:
    """The same text for 5 and 5.0, and for a list and an array."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, list | tuple | range):
        return f"[{', '.join(map(_format_value, value))}]"
    return f"{value:.12g}" if isinstance(value, int | float) else str(value)


def _shorten_name(name: str) -> str:
    return name if len(name) <= _MAX_NAME else hashlib.sha256(name.encode()).hexdigest()


@trial_mode()
def _measure_support(
    sets: Sequence[ConstraintSet | None], parameters: Sequence[torch.Tensor], *, takes_any_sign: bool
) -> list[list[float]] | None:
    """The values of each set. Those for positive costs come first."""
    directions = 2 * _DIRECTIONS if takes_any_sign else _DIRECTIONS
    supports = []
    with seeded(0, None, "trial"):  # an oracle may draw its start
        for feasible_set, p in zip(sets, parameters, strict=True):
            generator = torch.Generator().manual_seed(0)
            values = []
            for index in range(directions):
                costs = torch.randn(p.shape, generator=generator, dtype=torch.float32, device="cpu").to(p)
                if index < _DIRECTIONS:
                    costs = costs.exp()
                try:
                    value = 0.0 if feasible_set is None else float(feasible_set.support(-costs))
                except TRIAL_ERRORS:  # an oracle may refuse directions that training never gives it
                    return None
                if not math.isfinite(value):
                    return None
                values.append(float(f"{value:.6g}"))
            supports.append(values)
    return supports
