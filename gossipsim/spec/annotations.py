"""Reads type annotations as JSON Schemas, from which checks, error messages and the reference pages follow.

    int | None                                {"anyOf": [{"type": "integer"}, {"type": "null"}]}
    Annotated[float, Interval(ge=0, lt=1)]    {"type": "number", "minimum": 0, "exclusiveMaximum": 1}
    Compressor                                {"instance": Compressor}

Two keywords are not part of JSON Schema. "instance" stands for a Python object, which a configuration describes by its
class path. "text" marks lists that may be a string as well, such as Sequence[str].
Ranges are those of annotated-types, or of pydantic's ``Field``. In JSON, ``true`` is not an integer, ``"8"`` is not 8,
and an integer is a number.
"""

from __future__ import annotations

import math
import os
import sys
import types
import typing
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping, MutableSequence, Sequence
from enum import IntEnum
from functools import partial
from numbers import Real
from typing import Annotated, Any, ForwardRef, Literal, TypeAliasType, Union, get_args, get_origin

from gossipsim.spec.ranges import Formula
from gossipsim.utils.spelling import name_json_type, spell_value
from gossipsim.utils.text import Mismatch, describe_value, did_you_mean

Schema = dict[str, Any]

_SCALAR_TYPES: Mapping[Any, str] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    complex: "number",
    str: "string",
    types.NoneType: "null",
}
_JSON_TYPES: Mapping[str, Callable[[Any], bool]] = {
    "boolean": lambda value: isinstance(value, bool),
    "integer": lambda value: isinstance(value, int) and not isinstance(value, bool),
    "number": lambda value: isinstance(value, int | float) and not isinstance(value, bool),
    "string": lambda value: isinstance(value, str),
    "null": lambda value: value is None,
    "array": lambda value: isinstance(value, list | tuple),
    "object": lambda value: isinstance(value, Mapping),
}
_LIST_TYPES = (list, tuple, set, frozenset)
_ABSTRACT_LIST_TYPES = (Sequence, Iterable, Collection, MutableSequence)
_MAPPING_TYPES = (dict, Mapping, MutableMapping)
_BOUND_KEYWORDS = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}


class _Fit(IntEnum):
    """Whether a value fits a schema. A container fits as well as its worst item, and a union as its best member."""

    NO = 0
    UNKNOWN = 1  # only building the object can show it
    YES = 2


def annotation_to_schema(annotation: Any) -> Schema:
    """The JSON Schema of an annotation; empty if anything fits.

    >>> annotation_to_schema(list[int])
    {'type': 'array', 'items': {'type': 'integer'}}
    """
    if isinstance(annotation, ForwardRef):  # a name that only type checkers know
        return {}
    if annotation == Formula:
        return {"type": "string", "pattern": "^="}
    if get_origin(annotation) is Annotated:
        inner, *metadata = get_args(annotation)
        return _add_bounds(annotation_to_schema(inner), _read_bounds(metadata))
    if hasattr(annotation, "__supertype__"):  # a NewType
        return annotation_to_schema(annotation.__supertype__)
    if isinstance(annotation, TypeAliasType):
        return annotation_to_schema(annotation.__value__)
    origin = get_origin(annotation) or annotation
    arguments = get_args(annotation)
    if annotation is None:
        return {"type": "null"}
    if origin is Literal:
        return {"enum": list(arguments)}
    if origin in (Union, types.UnionType):
        return {"anyOf": [annotation_to_schema(member) for member in arguments]}
    if origin in _LIST_TYPES or origin in _ABSTRACT_LIST_TYPES:
        return _build_list_schema(origin, arguments)
    if origin in _MAPPING_TYPES:
        values = annotation_to_schema(arguments[1]) if len(arguments) == 2 else {}
        return {"type": "object", "additionalProperties": values} if values else {"type": "object"}
    if isinstance(origin, type) and origin in _SCALAR_TYPES:
        return {"type": _SCALAR_TYPES[origin]}
    if isinstance(origin, type) and issubclass(origin, os.PathLike):
        return {"type": "string", "format": "path"}
    return {} if annotation is Any or get_origin(annotation) is type else {"instance": annotation}


def _build_list_schema(origin: Any, arguments: tuple[Any, ...]) -> Schema:
    if origin is tuple and arguments and arguments[-1] is not Ellipsis:
        return {"type": "array", "prefixItems": [annotation_to_schema(argument) for argument in arguments]}
    items = annotation_to_schema(arguments[0]) if arguments else {}
    schema: Schema = {"type": "array", "items": items} if items else {"type": "array"}
    # A string is a sequence of strings.
    if origin in _ABSTRACT_LIST_TYPES and _match_schema("", items) is not _Fit.NO:
        schema["text"] = True
    return schema


def _read_bounds(metadata: Iterable[Any]) -> Schema:
    """Keywords such as "minimum" for the bounds in the metadata of an annotation."""
    constraints = [inner for outer in metadata for inner in (outer, *getattr(outer, "metadata", ()))]
    bounds = {
        keyword: getattr(constraint, name, None)
        for constraint in constraints
        for name, keyword in _BOUND_KEYWORDS.items()
        if hasattr(constraint, name)
    }
    return {keyword: bound for keyword, bound in bounds.items() if isinstance(bound, int | float)}


def _add_bounds(schema: Schema, bounds: Schema) -> Schema:
    """The schema with bounds for its numbers."""
    if "anyOf" in schema:
        return {"anyOf": [_add_bounds(member, bounds) for member in schema["anyOf"]]}
    return schema | bounds if schema.get("type") in ("integer", "number") else schema


def describe_mismatch(value: object, annotation: object) -> Mismatch | None:
    """An error message for a JSON value; None if it fits, or if only building the object can show that.

    >>> describe_mismatch("8", int)
    'expected an integer, got "8" (a string)'
    >>> describe_mismatch(True, int | None)
    'expected an integer or null, got true'
    >>> from annotated_types import Interval
    >>> describe_mismatch(1.5, Annotated[float, Interval(ge=0, lt=1)])
    'expected a number in [0, 1), got 1.5'
    """
    schema = annotation_to_schema(annotation)
    return _format_mismatch(value, schema) if _match_schema(value, schema) is _Fit.NO else None


def checked_argument(value: Any, schema: Schema) -> Any:
    """An argument in Python, which may also be an object, a range, an array or a tensor.

    Numbers count by their value, and are converted if only their type is wrong. Infinity is a count without limit.

    Raises:
        ValueError: if it does not fit, with the :class:`Mismatch` as its argument.

    >>> [checked_argument(value, {"type": "integer", "minimum": 0}) for value in (1e3, False, math.inf)]
    [1000, 0, inf]
    """
    json_value = _to_json(value)
    unlimited = isinstance(json_value, float) and json_value == math.inf and _is_count(schema)
    if _is_valid_argument(sys.maxsize if unlimited else json_value, schema):
        # numpy's integers overflow, and lack methods of int.
        return json_value if isinstance(json_value, int) else value
    if _is_valid_argument(converted := _coerce_numbers(json_value), schema):
        return converted
    raise ValueError(_format_mismatch(json_value, schema))


def _is_valid_argument(value: object, schema: Schema) -> bool:
    members = schema.get("anyOf", [schema])
    objects = [member for member in members if not member or "instance" in member]
    if isinstance(value, Real | str):
        others = [member for member in members if member not in objects]
        return not others or _match_schema(value, {"anyOf": others}) is not _Fit.NO
    if isinstance(value, list | Mapping) or value is None:
        return _match_schema(value, schema) is not _Fit.NO
    return bool(objects)


def _coerce_numbers(value: Any) -> Any:
    """Converts whole numbers to int, and other real numbers to float. True becomes 1.0: as a count it is a mistake."""
    if isinstance(value, list):
        return [_coerce_numbers(item) for item in value]
    if isinstance(value, Real):
        return math.trunc(value) if value % 1 == 0 and value is not True else float(value)
    return value


def _to_json(value: Any) -> Any:
    """Converts arrays, tensors and other sequences to lists, and their numbers to Python's."""
    if isinstance(getattr(value, "ndim", None), int) and hasattr(value, "tolist"):
        return value.tolist()
    return [_to_json(item) for item in value] if isinstance(value, list | tuple | range) else value


def is_limited(schema: Schema) -> bool:
    """Whether a schema has a range or a list of choices."""
    inner = [*schema.get("anyOf", ()), *schema.get("prefixItems", ()), schema.get("items", {})]
    has_limits = any(keyword in schema for keyword in ("enum", *_BOUND_KEYWORDS.values()))
    return has_limits or any(map(is_limited, filter(None, inner)))


def is_count(annotation: object) -> bool:
    """Whether the only numbers that fit are integers.

    >>> is_count(int | None), is_count(float)
    (True, False)
    """
    return _is_count(annotation_to_schema(annotation))


def _is_count(schema: Schema) -> bool:
    json_types = {member.get("type") for member in schema.get("anyOf", [schema])}
    return "integer" in json_types and "number" not in json_types


def expects_object(schema: Schema) -> bool:
    """Whether a parameter takes Python objects, and no text.

    >>> annotations = Callable[[int], int], str | Callable[[int], int], Any, type[int]
    >>> [expects_object(annotation_to_schema(annotation)) for annotation in annotations]
    [True, False, False, False]
    """
    members = schema.get("anyOf", [schema])
    takes_text = any(_match_schema("", member) is _Fit.YES for member in members)
    return any("instance" in member for member in members) and not takes_text


def get_item_schema(schema: Schema) -> Schema:
    """The schema of the items of a list; empty if anything fits.

    >>> get_item_schema(annotation_to_schema(list[int] | None))
    {'type': 'integer'}
    """
    item_schemas: Iterable[Schema] = (member["items"] for member in schema.get("anyOf", [schema]) if "items" in member)
    return next(iter(item_schemas), {})


def _match_schema(value: Any, schema: Schema) -> _Fit:
    """Whether a JSON value fits a schema."""
    describes_object = isinstance(value, Mapping) and "class" in value
    if not schema or describes_object:
        return _Fit.UNKNOWN
    if "anyOf" in schema:
        return _match_union(value, schema["anyOf"])
    if "instance" in schema:
        return _match_instance(value, schema["instance"])
    if "enum" in schema:
        # The type counts, because True == 1 == 1.0.
        is_choice = any(value == choice and type(value) is type(choice) for choice in schema["enum"])
        return _Fit.YES if is_choice else _Fit.NO
    return _match_json_type(value, schema)


def _match_union(value: Any, members: Sequence[Schema]) -> _Fit:
    best = max((_match_schema(value, member) for member in members), default=_Fit.NO)
    # For "a positive number or a function", -1 is a wrong number, not a possible function.
    if best is _Fit.UNKNOWN and any(_is_out_of_range(value, member) for member in members):
        return _Fit.NO
    return best


def _match_instance(value: Any, annotation: object) -> _Fit:
    """A constructor may convert a JSON value to the object that it needs, so only known mistakes are rejected."""
    if _is_tensor(annotation):
        return _Fit.NO
    if isinstance(value, list | tuple) and _is_rule(annotation):  # values per node or round, instead of a function
        return _Fit.NO
    return _Fit.UNKNOWN


def _match_json_type(value: Any, schema: Schema) -> _Fit:
    if "text" in schema and isinstance(value, str):
        return _Fit.UNKNOWN
    has_type = _JSON_TYPES[schema["type"]]
    if not has_type(value) or _is_out_of_range(value, schema):
        return _Fit.NO
    if "pattern" in schema and not value.startswith("="):  # only formulas have a pattern
        return _Fit.NO
    if "prefixItems" in schema and len(value) != len(schema["prefixItems"]):
        return _Fit.NO
    return min(_match_items(value, schema), default=_Fit.YES)


def _match_items(value: Any, schema: Schema) -> list[_Fit]:
    """The fit of each item of a tuple, list or mapping; empty if the schema does not restrict items."""
    if "prefixItems" in schema:
        return list(map(_match_schema, value, schema["prefixItems"]))
    if "items" in schema:
        return [_match_schema(item, schema["items"]) for item in value]
    if "additionalProperties" in schema:
        return [_match_schema(item, schema["additionalProperties"]) for item in value.values()]
    return []


def _is_out_of_range(value: Any, schema: Schema) -> bool:
    """Whether a value is a number of the right type outside of the range. No range holds infinity or NaN."""
    bounds = {keyword: schema[keyword] for keyword in _BOUND_KEYWORDS.values() if keyword in schema}
    if not bounds or not _JSON_TYPES[schema["type"]](value):
        return False
    return not (
        abs(value) < math.inf
        and bounds.get("minimum", value) <= value <= bounds.get("maximum", value)
        and bounds.get("exclusiveMinimum", -math.inf) < value < bounds.get("exclusiveMaximum", math.inf)
    )


def _is_tensor(annotation: object) -> bool:
    """``lr: float | Tensor`` of torch's optimizers: JSON has no tensors, so a string there is wrong."""
    return (getattr(annotation, "__module__", ""), getattr(annotation, "__name__", "")) == ("torch", "Tensor")


def _is_rule(annotation: object) -> bool:
    """Whether an annotation is the protocol of a function of the round."""
    call = vars(annotation).get("__call__") if isinstance(annotation, type) else None
    return isinstance(call, types.FunctionType) and call.__code__.co_varnames[:2] == ("self", "round")


def _format_mismatch(value: object, schema: Schema) -> Mismatch:
    members = schema.get("anyOf", [schema])
    choices = [choice for member in members for choice in member.get("enum", []) if isinstance(choice, str)]
    hint = did_you_mean(value, choices) if isinstance(value, str) and choices else ""
    if isinstance(value, list | tuple) and any(_is_rule(member.get("instance")) for member in members):
        hint = "; all nodes have the same value, and for one per round, write lambda round: values[round % len(values)]"
    takes_container = any(member.get("type") in ("array", "object") for member in members)
    return Mismatch.of(value, partial(_describe_schema, schema), takes_container=takes_container, hint=hint)


def _describe_schema(schema: Schema) -> str:
    if "anyOf" in schema:
        members = [member for member in schema["anyOf"] if not _is_tensor(member.get("instance"))]
        return " or ".join(dict.fromkeys(map(_describe_schema, members)))
    if "enum" in schema:
        return f"one of {', '.join(map(_describe_choice, schema['enum']))}"
    if "instance" in schema:
        return typing.cast(str, getattr(schema["instance"], "__name__", str(schema["instance"])))
    if "pattern" in schema:
        return "a formula"
    if schema.get("format") == "path":
        return "a path (a string)"
    noun = name_json_type(schema["type"]) if schema else "anything"
    if "prefixItems" in schema:
        return f"{noun} of {len(schema['prefixItems'])}: {', '.join(map(_describe_schema, schema['prefixItems']))}"
    if "items" in schema:
        return f"{noun}, each {_describe_schema(schema['items'])}"
    if "additionalProperties" in schema:
        return f"{noun}, each value {_describe_schema(schema['additionalProperties'])}"
    return f"{noun}{format_range(schema)}"


def _describe_choice(choice: object) -> str:
    return spell_value(choice) if isinstance(choice, str) else describe_value(choice)


def format_range(schema: Schema) -> str:
    """The range of a number in a schema, with a space before it; empty if there is none.

    >>> format_range({"minimum": 0, "exclusiveMaximum": 1}), format_range({"minimum": 1})
    (' in [0, 1)', ' >= 1')
    """
    low = schema.get("exclusiveMinimum", schema.get("minimum"))
    high = schema.get("exclusiveMaximum", schema.get("maximum"))
    opening, above = ("(", ">") if "exclusiveMinimum" in schema else ("[", ">=")
    closing, below = (")", "<") if "exclusiveMaximum" in schema else ("]", "<=")
    if low is None:
        return "" if high is None else f" {below} {high:,}"
    return f" {above} {low:,}" if high is None else f" in {opening}{low:,}, {high:,}{closing}"
