"""JSON Schemas (draft 2020-12) of the configuration files, for completion and checks in editors.

The keys come from the pydantic models of :mod:`gossipsim.spec.config`, class paths and params from the built-in parts.
Other class paths are allowed, with any params.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from gossipsim.spec.annotations import Schema
from gossipsim.spec.build import is_spec, iter_nested
from gossipsim.spec.config import experiment_schema
from gossipsim.spec.config.builtin_parts import BuiltinPart, list_builtin_parts
from gossipsim.spec.config.params_schema import build_params_schema, strip_markup
from gossipsim.spec.kinds import KINDS

DOCUMENTS = ("experiment", "task", "models", "optimizers")
"""Files with a schema: an experiment, and the three files of a task directory."""

KIND_NAMES = tuple(kind for kind in KINDS if kind != "metric")
"""The kinds that :func:`list_builtin_parts` lists."""

_TASK_FILE_SCHEMAS: dict[str, Schema] = {
    "task": {"$ref": "#/$defs/task"},
    "models": {"type": "array", "minItems": 1, "items": {"$ref": "#/$defs/model"}},
    "optimizers": {"type": "array", "minItems": 1, "items": {"$ref": "#/$defs/optimizer"}},
}
_KIND_OF_KEY = {"models": "model", "optimizers": "optimizer"} | {kind: kind for kind in KIND_NAMES}
_BASE_OF_KIND = {"optimizer": "OptimizerSpec", "schedule": "ScheduleSpec"}
_BASE_OF_KIND |= dict.fromkeys(("strategy", "trainer", "constraint", "regularizer"), "TunableSpec")
_SWEPT_SPEC_PATHS = ("strategy", "partition", "trainer", "network.topology", "network.weights", "network.compression")


def build_document_schema(document: str) -> Schema:
    """The JSON Schema of one of the :data:`DOCUMENTS`.

    >>> build_document_schema("experiment")["required"]
    ['name']
    """
    parts = {kind: list_builtin_parts(kind) for kind in KIND_NAMES}
    experiment = experiment_schema()
    bases = experiment.pop("$defs")
    definitions = copy.deepcopy(bases)
    for kind in KIND_NAMES:
        definitions |= _build_kind_schemas(kind, bases[_BASE_OF_KIND.get(kind, "Spec")], parts[kind])
    definitions |= _build_params_definitions(parts)
    root = experiment if document == "experiment" else _TASK_FILE_SCHEMAS[document]
    schema: Schema = {"$schema": experiment["$schema"], **root, "title": f"gossipsim: {document}", "$defs": definitions}
    _link_specs_to_kinds(schema)
    if document == "experiment":
        _suggest_sweeps(schema)
    return _drop_unused_definitions(_tidy_schema(schema))


def _build_kind_schemas(kind: str, base: Schema, parts: list[BuiltinPart]) -> dict[str, Schema]:
    """Schemas for specs of one kind: a class path or an object, and the object alone for nested specs."""
    text, fields = copy.deepcopy(base["anyOf"])
    bare = [part for part in parts if "required" not in (build_params_schema(part) or {})]  # a class path is enough
    text["anyOf"] = [*_suggest_class_paths(bare), {"type": "string"}]
    fields["properties"]["class"]["anyOf"] = [*_suggest_class_paths(parts), {"type": "string"}]
    object_name = f"{kind}_object"
    return {
        kind: {"anyOf": [text, {"$ref": f"#/$defs/{object_name}"}]},
        object_name: fields | _build_param_conditions(parts),
    }


def _suggest_class_paths(parts: list[BuiltinPart]) -> list[Schema]:
    """Each path with the first paragraph of its docstring, or of that of its module."""
    paragraphs = {part.path: (part.text or part.module_text).partition("\n\n")[0] for part in parts}
    return [{"const": path, "description": strip_markup(" ".join(text.split()))} for path, text in paragraphs.items()]


def _build_param_conditions(parts: list[BuiltinPart]) -> Schema:
    """Conditions for the params of each class."""
    rules: list[Schema] = []
    for part in parts:
        params = build_params_schema(part)
        if params is None:
            continue
        then: Schema = {"properties": {"params": {"$ref": f"#/$defs/{_name_params_definition(part)}"}}}
        condition: Schema = {"properties": {"class": {"const": part.path}}, "required": ["class"]}
        if params.get("required"):
            then["required"] = ["params"]
            condition["not"] = {"required": ["tune"]}  # which may have the required ones
        rules.append({"if": condition, "then": then})
    return {"allOf": rules} if rules else {}


def _build_params_definitions(parts: Mapping[str, list[BuiltinPart]]) -> dict[str, Schema]:
    schemas = {_name_params_definition(part): build_params_schema(part) for group in parts.values() for part in group}
    for part in (*parts["optimizer"], *parts["schedule"]):
        if (schema := schemas[_name_params_definition(part)]) is not None:
            schema["properties"] = {name: _allow_formulas(param) for name, param in schema["properties"].items()}
    for part in parts["topology"]:
        if (schema := schemas[_name_params_definition(part)]) is not None and "seed" in schema.get("properties", {}):
            schema["properties"]["seed"] = _allow_formulas(schema["properties"]["seed"])
    return {name: schema for name, schema in schemas.items() if schema is not None}


def _allow_formulas(schema: Schema) -> Schema:
    """Allows formulas such as "=steps" in place of numbers."""
    if schema.get("type") in ("integer", "number"):
        return schema | {"type": [schema["type"], "string"], "pattern": "^="}
    if "anyOf" in schema:
        return schema | {"anyOf": [_allow_formulas(member) for member in schema["anyOf"]]}
    if "prefixItems" in schema:
        return schema | {"prefixItems": [_allow_formulas(member) for member in schema["prefixItems"]]}
    return schema | {"items": _allow_formulas(schema["items"])} if "items" in schema else schema


def _name_params_definition(part: BuiltinPart) -> str:
    return f"params-{part.path}"


def _link_specs_to_kinds(schema: Schema) -> None:
    """Replaces the schema of every spec by that of its kind."""
    bases = [f"#/$defs/{base}" for base in ("Spec", *_BASE_OF_KIND.values())]
    for holder in [schema, *schema["$defs"].values()]:
        for key in holder.get("properties", {}).keys() & _KIND_OF_KEY.keys():
            for reference in _list_references(holder["properties"][key]):
                if reference["$ref"] in bases:
                    reference["$ref"] = f"#/$defs/{_KIND_OF_KEY[key]}"


def _list_references(schema: Schema) -> list[Schema]:
    """The parts of a schema that refer to a definition."""
    return [part for part in iter_nested(schema) if isinstance(part, dict) and isinstance(part.get("$ref"), str)]


def _suggest_sweeps(schema: Schema) -> None:
    """Suggests common paths for grid and zip, which accept any dotted path."""
    lists: dict[str, Schema] = {
        path: {"items": {"$ref": f"#/$defs/{path.rpartition('.')[2]}"}, "description": f"Values of {path}."}
        for path in _SWEPT_SPEC_PATHS
    }
    compression = lists["network.compression"]
    compression["items"] = {"anyOf": [compression["items"], {"type": "null"}]}  # it is optional
    lists["network.nodes"] = {"items": {"type": "integer", "minimum": 1}, "description": "Numbers of nodes."}
    trainer = schema["$defs"]["params-gossipsim.trainers.SupervisedTrainer"]["properties"]
    for name, param in trainer.items():
        lists[f"trainer.params.{name}"] = {"items": {}, "description": param.get("description", "")}
    for path, sweep in lists.items():
        sweep |= {"type": ["array", "object"], "minItems": 1, "additionalProperties": sweep["items"]}
        sweep |= {"propertyNames": {"not": {"const": "class"}}}  # an object has labels, and is not a spec
        if path == "network.nodes" or ".params." in path:  # these accept formulas
            sweep |= {"type": ["array", "object", "string"], "pattern": "^="}
    for key in ("grid", "zip"):
        schema["properties"][key]["properties"] = lists


def _tidy_schema(value: Any) -> Any:
    """Removes pydantic's titles and defaults of null, and shortens default specs to class paths."""
    if isinstance(value, list):
        return [_tidy_schema(child) for child in value]
    if not isinstance(value, dict):
        return value
    tidied = {}
    for key, child in value.items():
        if key == "title" and isinstance(child, str) and not child.startswith("gossipsim"):
            continue
        if key == "default" and (child is None or (child in ([], {}) and isinstance(child, list | dict))):
            continue
        tidied[key] = child["class"] if key == "default" and is_spec(child) else _tidy_schema(child)
    return tidied


def _drop_unused_definitions(schema: Schema) -> Schema:
    root = {key: value for key, value in schema.items() if key != "$defs"}
    used: dict[str, Any] = {}
    queue = _list_references(root)
    while queue:
        name = queue.pop()["$ref"].removeprefix("#/$defs/")
        if name not in used:
            used[name] = schema["$defs"][name]
            queue += _list_references(used[name])
    return root | {"$defs": dict(sorted(used.items()))}
