"""The speeds of links in words: with their units for the header, and in warnings about a likely mistake of unit."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from gossipsim.network.clock import Seconds
from gossipsim.network.durations import UNITS, Constant, Exponential, LogNormal, PerEdge, Table
from gossipsim.utils.named_warnings import WarningText

_MAX_LATENCY = 1.0  # seconds; a geostationary satellite needs 0.3
_MIN_BANDWIDTH = 10_000  # bytes per second; the usual figures in Mbit/s are below it


def describe_speeds(models: Mapping[str, object]) -> str:
    """The models of links, by their parameters.

    >>> describe_speeds({"latency": PerEdge([[0, 0.02], [0.15, 0]]), "uplink": Constant(12.5e6)})
    'latency 20 ms to 150 ms, uplink 100 Mbit/s'
    """
    return ", ".join(f"{parameter} {_describe_model(parameter, model)}" for parameter, model in models.items())


def warn_about_units(models: Mapping[str, object]) -> Iterator[str]:
    """Warnings about values that look like milliseconds or Mbit/s."""
    # Papers on delays count time in steps of the fastest node. Without a bandwidth, nothing else fixes the unit.
    if models.keys() == {"compute", "latency"} and min(_list_typical_values(models["compute"]), default=0) == 1:
        return
    for parameter, model in models.items():
        values = _list_typical_values(model)
        values = values[values > 0]
        if parameter == "compute" or not values.size or getattr(model, "given_unit", None):
            continue
        value = float(np.median(values))
        if parameter == "latency" and value > _MAX_LATENCY:
            problem = f"latency is in seconds, and {value:g} s is very long"
            unit = "ms"
        elif parameter != "latency" and value < _MIN_BANDWIDTH:
            problem = f"{parameter} is in bytes per second, and {value:g} is very slow"
            unit = "Mbit/s"
        else:
            continue
        remedy = f'give PerEdge the unit "{unit}"' if isinstance(model, PerEdge) else f"write {value * UNITS[unit]:g}"
        yield WarningText("link-units", f"{problem}; for {value:g} {unit}, {remedy}")


def _describe_model(parameter: str, model: object) -> str:
    values = _list_typical_values(model)
    if not values.size:
        return f"by {type(getattr(model, 'original', model)).__name__}"
    text = _format_value(parameter, values.min())
    if values.max() > values.min():
        text += f" to {_format_value(parameter, values.max())}"
    if isinstance(model, LogNormal | Exponential):
        return f"about {text}"
    if isinstance(model, PerEdge) and model.is_mirrored:
        return f"{text} (the same in both directions)"
    return text


def _list_typical_values(model: object) -> Seconds:
    """The values of a table, or the center of a distribution. Empty for any other model."""
    if type(model).__module__ != Table.__module__:  # the user's subclass may convert its values
        return np.empty(0)
    match model:
        case Constant(value=value) | LogNormal(median=value) | Exponential(mean=value):
            return np.array([value])
        case Table():
            return model.list_values()
    return np.empty(0)


def _format_value(parameter: str, value: float) -> str:
    small, large = ("ms", "s") if parameter in ("compute", "latency") else ("Mbit/s", "Gbit/s")
    unit = large if value >= UNITS[large] else small
    return f"{value / UNITS[unit]:.4g} {unit}"
