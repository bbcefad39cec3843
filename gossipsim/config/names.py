"""Display names of specs and cells, made distinct where needed."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from gossipsim.config.runs import canonical, without_names
from gossipsim.spec import is_spec, printable

_LONGEST = 60
_LONGEST_VALUE = 24


def display(spec: str | Mapping[str, Any]) -> str:
    """The name of a spec: the given one, or the last part of its class path with its params.

    >>> display({"class": "torch.optim.SGD", "params": {"lr": 0.1}})
    'SGD(lr=0.1)'
    """
    if isinstance(spec, str):
        return spec.rpartition(".")[2]
    if spec.get("name"):
        return printable(str(spec["name"]))
    params = spec.get("params")
    given = dict(params) if isinstance(params, Mapping) else {}
    given |= {key: value for key, value in spec.items() if key not in ("class", "params", "name")}
    module, _, last = str(spec["class"]).rpartition(".")
    last = last.rpartition("_")[0] if module == "gossipsim.given" else last  # without the digest
    shown: list[str] = []
    for key, value in given.items():
        if value is None and key in spec:
            continue
        text = f"{key}={_short(value)}"
        if len(", ".join([*shown, text])) + len(last) > _LONGEST:
            shown.append("...")
            break
        shown.append(text)
    return f"{last}({', '.join(shown)})" if shown else last


def _short(value: Any) -> str:
    if is_spec(value):
        return display(value)
    text = printable(value) if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
    return text if len(text) <= _LONGEST_VALUE else f"{text[:_LONGEST_VALUE]}..."


def distinct(names: Sequence[str]) -> list[str]:
    """Numbers repeated names, in a reproducible way.

    >>> distinct(["SGD", "Adam", "SGD"])
    ['SGD', 'Adam', 'SGD #2']
    """
    written, used = set(names), set[str]()
    numbers: dict[str, int] = {}
    result = []
    for name in names:
        candidate = name
        while candidate in used or (candidate != name and candidate in written):
            numbers[name] = numbers.get(name, 1) + 1
            candidate = f"{name} #{numbers[name]}"
        used.add(candidate)
        result.append(candidate)
    return result


def named_apart(values: Sequence[Any]) -> list[Any]:
    """Gives different specs among swept values different names. Other values are unchanged.

    >>> named_apart(["mine.SGD", "torch.optim.SGD", "mine.SGD"])
    ['mine.SGD', {'class': 'torch.optim.SGD', 'name': 'SGD #2'}, 'mine.SGD']
    """
    shown = [
        (display(value), identity(value)) if is_spec(value) or isinstance(value, str) else None for value in values
    ]
    different = [each for each in dict.fromkeys(shown) if each is not None]
    names = dict(zip(different, distinct([name for name, _ in different]), strict=True))
    return [
        value if each is None or names[each] == each[0] else {**_as_object(value), "name": names[each]}
        for value, each in zip(values, shown, strict=True)
    ]


def identity(spec: str | Mapping[str, Any]) -> str:
    """A canonical text for a spec, without its display name."""
    return canonical(without_names({"params": {}, **_as_object(spec)}))


def _as_object(spec: str | Mapping[str, Any]) -> dict[str, Any]:
    return {"class": spec} if isinstance(spec, str) else dict(spec)


def candidate_name(family: str, tuned: Mapping[str, Any]) -> str:
    """The name of an optimizer with its tuned values.

    >>> candidate_name("SGD", {"lr": 0.1}), candidate_name("SGD(momentum=0.9)", {"lr": 0.1})
    ('SGD(lr=0.1)', 'SGD(momentum=0.9, lr=0.1)')
    """
    if not tuned:
        return family
    values = cell_label(short_paths(list(tuned)), list(tuned.values()), [False] * len(tuned))
    return f"{family[:-1]}, {values})" if family.endswith(")") else f"{family}({values})"


def short_paths(paths: Sequence[str]) -> list[str]:
    """The shortest distinct ending of each dotted path.

    >>> short_paths(["network.nodes", "strategy.params.steps", "trainer.params.steps"])
    ['nodes', 'strategy.steps', 'trainer.steps']
    """
    parts = [[part for part in path.split(".") if part != "params"] or [path] for path in paths]
    result = []
    for own in parts:
        length = 1
        while length < len(own) and sum(other[-length:] == own[-length:] for other in parts) > 1:
            length += 1
        result.append(".".join(own[-length:]))
    return result


def cell_label(paths: Sequence[str], values: Sequence[Any], spec_valued: Sequence[bool]) -> str:
    """``nodes=8, topology=ring``; "default" if nothing is swept."""
    shown = [
        display(value) if spec_at and isinstance(value, str) else _short(value)
        for value, spec_at in zip(values, spec_valued, strict=True)
    ]
    return ", ".join(f"{path}={value}" for path, value in zip(paths, shown, strict=True)) or "default"


def phases_text(phases: Sequence[Mapping[str, Any]]) -> str:
    """The `phases` among the properties of a network, in one line.

    >>> phases_text([{"round": 0, "name": "gossipsim.network.ring"}, {"round": 5, "name": "no communication"}])
    'ring from round 0, no communication from round 5'
    """
    return ", ".join(f"{phase['name'].rpartition('.')[2]} from round {phase['round']}" for phase in phases)
