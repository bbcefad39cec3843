"""JSON Schemas (draft 2020-12) of the configuration files, for completion and checks in editors.

The keys come from the pydantic models of :mod:`gossipsim.spec.config`, class paths and params from the built-in parts.
Other class paths are allowed, with any params.
"""

from __future__ import annotations

import copy
import inspect
import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any, get_args, get_origin

from gossipsim.spec.annotations import Schema, annotation_to_schema
from gossipsim.spec.build import is_spec, iter_nested
from gossipsim.spec.config import experiment_schema
from gossipsim.spec.kinds import KINDS
from gossipsim.spec.locate import locate
from gossipsim.spec.short_names import is_base_class
from gossipsim.spec.signature import read_accepted_params
from gossipsim.spec.topologies import TOPOLOGIES

# The schema of each configuration file: the keys of the pydantic models, with suggestions of built-in parts.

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


# The JSON Schema for the params of a class: names, types, defaults and descriptions from its docstring.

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


# Lists the built-in parts by kind, from the public names of their packages.
#
# This is for the JSON Schema, the reference pages and the tests. It is not a registry: a configuration can name any
# importable class or function.


@dataclass(frozen=True)
class BuiltinPart:
    """A built-in part, or a common one of another package.

    Attributes:
        path: Class path.
        target: The class or function.
        kind: Key of :data:`gossipsim.spec.kinds.KINDS`, such as "strategy".
    """

    path: str
    target: Any
    kind: str

    @property
    def name(self) -> str:
        return self.path.rpartition(".")[2]

    @property
    def ours(self) -> bool:
        """Whether it is defined in gossipsim, not in torch or networkx."""
        return self.path.startswith("gossipsim.") and self.target.__module__.startswith("gossipsim.")

    @property
    def text(self) -> str:
        """Its docstring. Classes do not inherit one."""
        docstring = self.target.__dict__.get("__doc__") if inspect.isclass(self.target) else self.target.__doc__
        return inspect.cleandoc(docstring) if docstring else ""

    @property
    def module_text(self) -> str:
        """The docstring of its module, with formula, source and the case of one node."""
        return inspect.getdoc(inspect.getmodule(self.target)) or ""

    @property
    def leading(self) -> int:
        """Number of positional parameters that are filled in, such as an optimizer's model parameters."""
        return KINDS[self.kind].count_leading_args(self.target)

    @property
    def offered(self) -> tuple[str, ...]:
        """Parameters that are filled in if the signature names them."""
        return KINDS[self.kind].offered


_THIRD_PARTY_PARTS: Mapping[str, list[str]] = {
    "topology": [
        *(f"networkx.{topology.networkx}" for topology in TOPOLOGIES if topology.networkx),
        "networkx.circulant_graph",
    ],
    "optimizer": [
        f"torch.optim.{name}" for name in ("SGD", "Adam", "AdamW", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adamax")
    ],
    "schedule": [
        f"torch.optim.lr_scheduler.{name}"
        for name in (
            "StepLR",
            "MultiStepLR",
            "ExponentialLR",
            "CosineAnnealingLR",
            "LinearLR",
            "PolynomialLR",
            "OneCycleLR",
        )
    ],
}
"""Common parts of other packages."""


def list_builtin_parts(kind: str) -> list[BuiltinPart]:
    """The parts of a kind by name, those of gossipsim first.

    >>> [part.name for part in list_builtin_parts("trainer")]
    ['SupervisedTrainer']
    """
    definition = KINDS[kind]
    package = f"gossipsim.{definition.package}"
    members: dict[str, Any] = {}
    if kind == "topology":
        network = import_module(package)
        members = {target.__name__: target for target in (*network.NAMES.values(), network.edge_list, network.Schedule)}
    elif definition.package:
        module = import_module(package)
        names = getattr(module, "__all__", None) or [name for name in vars(module) if not name.startswith("_")]
        members = {
            name: target
            for name in names
            if inspect.isclass(target := getattr(module, name)) and not is_base_class(target)
            if definition.problem(target) is None and definition.belongs(target)
        }
    parts = [BuiltinPart(f"{package}.{name}", members[name], kind) for name in sorted(members, key=str.lower)]
    return parts + [BuiltinPart(path, locate(path), kind) for path in _THIRD_PARTY_PARTS.get(kind, ())]
