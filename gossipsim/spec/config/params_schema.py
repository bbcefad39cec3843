"""The JSON Schema for the params of a class: names, types, defaults and descriptions from its docstring."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from typing import Any, get_args, get_origin

from gossipsim.spec.annotations import Schema, annotation_to_schema
from gossipsim.spec.config.builtin_parts import BuiltinPart
from gossipsim.spec.kinds import KINDS
from gossipsim.spec.signature import read_accepted_params

_MAPPING_TYPES = (dict, Mapping)
_KIND_OF_CLASS = {name: kind for kind, definition in KINDS.items() for name in definition.annotations}

_ARGUMENT_START = re.compile(r"^ {4}(\w+(?:, \w+)*): ", re.MULTILINE)


def build_params_schema(part: BuiltinPart) -> Schema | None:
    """The schema of the object "params"; None if the signature cannot be read.

    Classes of gossipsim reject unknown params, so a typo is an error. Others accept any.
    """
    accepted = read_accepted_params(part.target, part.leading)
    if accepted is None:
        return None
    descriptions = _parse_args_section(part.text, accepted.hints)
    properties: dict[str, Schema] = {}
    for name, hint in accepted.hints.items():
        default = accepted.defaults.get(name, ...)
        properties[name] = _add_default(_build_param_schema(hint, default), default)
        if name in descriptions:
            properties[name]["description"] = descriptions[name]
    required = [name for name in accepted.required if name not in part.offered] if part.ours else []
    schema: Schema = {"type": "object", "properties": properties}
    if part.ours and not accepted.anything:
        schema["additionalProperties"] = False
    return schema | ({"required": required} if required else {})


def _build_param_schema(hint: Any, default: Any) -> Schema:
    """The schema of a parameter; empty if its type is unknown."""
    kinds = _find_part_kinds(hint)
    if type(default).__module__ == "gossipsim.data.partition":
        kinds.add("partition")
    json_schema = _to_json_schema(annotation_to_schema(hint))
    if not kinds:
        if default is None and json_schema and "null" not in json.dumps(json_schema):
            return {"anyOf": [json_schema, {"type": "null"}]}
        return dict(json_schema)
    specs: list[Schema] = [{"$ref": f"#/$defs/{kind}_object"} for kind in sorted(kinds)]
    spec = specs[0] if len(specs) == 1 else {"anyOf": specs}
    if (get_origin(hint) or hint) in _MAPPING_TYPES:
        return {"type": "object", "additionalProperties": spec}
    # Numbers, lists and strings are allowed; an object is a spec. Editors complete the schema under "then".
    others = [
        _to_json_schema(annotation_to_schema(member)) for member in get_args(hint) if not _find_part_kinds(member)
    ]
    otherwise = {"else": {"anyOf": others}} if others and all("type" in other for other in others) else {}
    return {"if": {"type": "object"}, "then": spec} | otherwise


def _find_part_kinds(hint: Any) -> set[str]:
    """The kinds of parts that an annotation names, at any depth."""
    kinds = {_KIND_OF_CLASS[hint.__name__]} if getattr(hint, "__name__", "") in _KIND_OF_CLASS else set()
    for argument in get_args(hint):
        kinds |= _find_part_kinds(argument)
    return kinds


def _to_json_schema(schema: Schema) -> Schema:
    """Reduces the schema of an annotation to JSON Schema; empty for Python objects."""
    if "instance" in schema:
        return {}
    reduced = {key: value for key, value in schema.items() if key != "text"}
    for key in ("anyOf", "prefixItems"):
        if key in schema:
            reduced[key] = [_to_json_schema(member) for member in schema[key]]
    for key in ("items", "additionalProperties"):
        if key in schema:
            reduced[key] = _to_json_schema(schema[key])
    return {key: value for key, value in reduced.items() if value != {} and (key != "anyOf" or any(value))}


def _add_default(schema: Schema, default: object) -> Schema:
    if isinstance(default, tuple):
        default = list(default)
    return schema | {"default": default} if isinstance(default, int | float | str | list) else schema


def _parse_args_section(text: str, names: Collection[str]) -> dict[str, str]:
    """The descriptions in the Args section of a docstring, by parameter.

    >>> docstring = "A ball.\\n\\nArgs:\\n    low, high: its\\n        bounds. p: its norm."
    >>> _parse_args_section(docstring, ["low", "high", "p"])
    {'low': 'its bounds.', 'high': 'its bounds.', 'p': 'its norm.'}
    """
    section = re.search(r"^Args:\n((?:(?: {4}.*)?\n?)+)", text, re.MULTILINE)
    _, *entries = _ARGUMENT_START.split(section[1] if section else "")
    descriptions: dict[str, str] = {}
    for described, lines in zip(entries[::2], entries[1::2], strict=True):
        first, *others = re.split(rf"(?<=[.;]) ({'|'.join(names)}): ", " ".join(lines.split()))
        descriptions |= dict.fromkeys(described.split(", "), first)
        descriptions.update(zip(others[::2], others[1::2], strict=True))
    return {name: strip_markup(description) for name, description in descriptions.items()}


def strip_markup(text: str) -> str:
    """Removes the markup of reStructuredText."""
    text = re.sub(r":\w+:`~?(?:[\w.]+\.)?(\w+)`", r"\1", text)
    return re.sub(r"``([^`]*)``", r"`\1`", text)
