"""reference/parts.md: every built-in part with its params."""

from __future__ import annotations

import json
import re
from typing import Any

from docs.docstrings import escape
from docs.pages.text import Schema, markdown

KINDS = {
    "local_steps": "Local steps",
    "optimizer": "Optimizers",
    "constraint": "Feasible sets",
    "regularizer": "Regularizers",
    "step_size": "Step sizes of Frank-Wolfe",
    "topology": "Topologies",
    "weights": "Mixing weights",
    "partition": "Partitions",
    "task": "Tasks",
    "model": "Models",
    "attack": "Attacks",
    "compression": "Compressors",
    "links": "Links",
    "duration": "Durations",
    "trainer": "Trainer",
}
"""Kinds of parts that parts.md lists, with the headings. The strategies are in algorithms.md."""

INTRODUCTIONS = {
    "optimizer": "`lr` is the learning rate. `constraint` is a feasible set for all parameters, a list with one set "
    "per parameter, or a function of (name, shape). `stacks` says whether parameters with three or more dimensions are "
    "stacks of matrices (..., outputs, inputs), rather than convolutions; by default, their modules decide. "
    "`Adam` is `torch.optim.Adam`.",
    "constraint": '`radius` is a number above 0, `"auto*V"`, or a function of (name, shape). `k` is an integer >= 1, '
    "or a fraction in (0, 1) of the number of entries. `stacks` is as for [optimizers](#optimizers).",
    "task": "`train_size`, `val_size` and `test_size` are numbers of samples. `seed` generates the data set, and is "
    "independent of the run's seed. For downloaded images, the default `train_size` is the maximum. They are tested "
    "on the whole published test set, and `val_size` holds out training images. With `test_size`, up to 10,000 of the "
    'other test images are for validation, unless `val_from` is "train".\n\n'
    "`root` defaults to `GOSSIPSIM_DATA`, or a cache folder. Missing files are downloaded, except for FEMNIST. "
    "Variants of MNIST take torchvision's layout, or the four files in another common layout.",
    "model": "`groups` is the number of groups of each GroupNorm, reduced to the greatest common divisor with the "
    "number of channels. null selects BatchNorm.",
}
"""What holds for many parts of a kind. `STATED_ONCE` removes it from their entries."""

STATED_ONCE = (
    # algorithms.head.md
    r"^Optimizer steps between two (exchanges|averagings)( with the server)?, or a rule such as `GrowingSteps`\.",
    r'^"equal" takes (the )?plain means? of the \w+, "samples" weights each .* samples( of its node)?\.$',
    r"^With `network.compression`, each node adds what compression has left out to its next message\.$",
    r"^The all-reduce that replaces the server in traffic and simulated time, as in `AllReduce`\."
    r'( torchrun has the cost of "direct"\.)?',
    r"^Passes of each node over its own shard per round, instead of `local_steps`\. A step .* whole round\.$",
    r"^Start every round with the state of a new optimizer\. By default each node keeps its momentum\.$",
    r"^Fraction of the nodes that take part in a round\.$",
    r"^Replaces SGD with the three parameters above\.",
    r'^The algorithm of both all-reduces in traffic and simulated time, .* cost of "direct"\.$',
    # The introduction of parts.md
    r"^Random seed\.$",
    r"^Number of nodes\.$",
    r"[.;] (Relative paths start|[Aa] relative path starts) in the working directory(?=\.)",
    # INTRODUCTIONS
    r"^Learning rate\.$",
    r"^Whether (weights|a parameter) with three or more dimensions .* modules? decides?\.$",
    r"^Whether parameters with three or more dimensions are stacks of matrices .* rather than convolutions\.",
    r"^Feasible set for all parameters, a list with one set per parameter, or a function of \(name, shape\)\.",
    r'^A number > 0, `"auto\*V"`, or a function of \(name, shape\)\.$',
    r"^An integer >= 1, or a fraction in \(0, 1\) of the number of entries\.$",
    r"^Number of (training|validation|test) (images|samples)\.",
    r"^Size of the (validation|test) set\.$",
    r"^Seed of the data set\. It is independent of the run's seed\.$",
    r" Default: the environment variable GOSSIPSIM_DATA, or a cache folder\.",
    r" (Missing files are|A missing file is) downloaded\.",
    r" in torchvision's layout, or with the four files in another common layout; see idx",
    r"^Groups of each GroupNorm.* greatest common divisor .* null: BatchNorm\.$",
    r"^Number of training images, at most [\d,]+\.$",
    r'^Whether validation images are taken from the published "test" or "train" images\.$',
    # configuration.head.md, and the introduction of gates
    r"^Value of a run( over a setting)?: the last or the best one\.$",
    r'^A number; two for "between"\.$',
    r"^Selects runs, (like `where` of a gate|e\.g\. .*)\.$",
    r"^Parameter -> values to try\. All combinations are run, and `selection` chooses the best\.$",
)
"""Descriptions that an introduction replaces. If a docstring changes, its text appears on the page again."""

IN_FORMULAS = {
    "CHOCO": ("mix_first",),
    "DiLoCo": ("outer_lr", "outer_momentum", "nesterov", "over"),
    "FedFW": ("augmented",),
    "GradientTracking": ("variant", "momentum", "sarah"),
    "KGT": ("outer_lr",),
    "LTADMM": ("penalty",),
    "RobustGossip": ("rule", "nnm"),
    "SCAFFOLD": ("server_lr",),
    "StreamingDiLoCo": ("alpha",),
}
"""Params that the text of their strategy explains by name."""

DESCRIBED_ELSEWHERE = {
    "StreamingDiLoCo": {"[`DiLoCo`](#diloco)": ("outer_lr", "outer_momentum", "nesterov", "outer_optimizer", "over")},
    "FrankWolfe": {"[Step sizes](../algorithms.md#step-sizes)": ("step_size",)},
    "Muon": {"[the formulas](../algorithms.md#muon)": ("nesterov", "adjust_lr")},
    "DatasetTask": {"[`gs.train`](python/train.md)": ("test", "val", "loss", "training_step", "max_length")},
    "FunctionTask": {
        "[`gs.minimize`](python/minimize.md)": ("functions", "data", "constraint", "regularizer", "optimum", "metrics")
    },
    "SupervisedTrainer": {
        "[`gs.train`](python/train.md)": ("device", "initial", "patience", "callbacks", "budget"),
        "[Engines](../speed.md#engines)": ("engine",),
    },
}
"""Part -> link -> the params whose descriptions would repeat the linked text."""

RELATIVES = {"plan": "run", "slurm": "run", "check": "run", "table": "report"}
"""Commands whose options show only how they differ from another one."""

FILLED_IN = re.compile(r"(Number of nodes\.|.*, (provided by|from) the task\.)?")
"""Descriptions of params that add nothing to the introduction of the page of parts."""

PLAIN_TYPE = re.compile(r"string|integer|number|null")
"""Types that a description shows. `gossipsim schema` and error messages give them, with their bounds."""

SHORT_ENTRY = 60
"""An entry of up to this many characters is quicker to read again than to look up."""


def keep_letters(text: str) -> str:
    return re.sub(r"[^a-z0-9]", "", text.lower())


def omit_own_name(text: str, name: str) -> str:
    """A summary without an opening such as "A ring:", if that only repeats the heading."""
    opening, _, rest = text.partition(": ")
    words = re.sub(r"^An? |^The | (weights|graph)$", "", opening)
    is_prose = re.match(r"(a|[a-z-]{2,}) \w", rest)
    # A spelling with a hyphen, such as K-GT, stays for the search.
    if not is_prose or words.replace(" ", "").lower() != name.replace(" ", "").replace("_", "").lower():
        return text
    return rest[0].upper() + rest[1:]


def parts() -> str:
    """A section per kind, a heading per class."""
    from gossipsim.spec.config.builtin_parts import list_builtin_parts

    lines = [
        "# Parts",
        "",
        "A configuration can name these built-in parts, or any other importable class or function, such as those of",
        "`torch.optim`, `torch.optim.lr_scheduler` and networkx.",
        "",
        "A run fills in the number of nodes (`n` or `nodes`), and a model's `input_shape` and `num_classes`. These are",
        "listed only if they have a special meaning. `seed` is a random seed. Relative paths start in the working",
        "directory. `gossipsim schema` has the exact types and ranges.",
        "",
        "## Strategies",
        "",
        "[Algorithms](../algorithms.md) has the strategies and their parameters.",
        "",
    ]
    for kind, title in KINDS.items():
        ours = [part for part in list_builtin_parts(kind) if part.ours]
        (package,) = {part.path.rpartition(".")[0] for part in ours}
        lines += [f"## {title}", "", f"Package: `{package}`. {INTRODUCTIONS.get(kind, '')}".strip(), ""]
        owners: dict[str, str] = {}
        for part in ours:
            # MkDocs numbers the anchors of equal headings, as for the set and the regularizer L1.
            namesakes = sum(line.lower() in (f"## {part.name.lower()}", f"### {part.name.lower()}") for line in lines)
            anchor = f"{part.name}_{namesakes}" if namesakes else part.name
            summary = markdown(part.text or part.module_text).split("\n\n")[0]
            lines += [f"### {part.name}", "", omit_own_name(summary, part.name), ""]
            lines += list_params(format_params(part), f"[`{part.name}`](#{anchor.lower()})", owners)
    return "\n".join(lines)


def list_params(entries: dict[str, str], link: str, owners: dict[str, str]) -> list[str]:
    """The entries of a part. Params with the same description, or without one, share a line.

    `owners` collects the link to the first part with each entry, for later parts to use.
    """
    heads_by_text: dict[str, list[str]] = {"": []}
    for name, entry in entries.items():
        head, _, text = entry.removeprefix("- ").partition(": ")
        owner = owners.setdefault(entry, link)
        if text and owner != link and len(entry) > SHORT_ENTRY:
            head = f"`{name}`"
            text = f"see {owner}."
        heads_by_text.setdefault(text, []).append(head)
    lines = [f"- {', '.join(heads)}: {text}".removesuffix(": ") for text, heads in heads_by_text.items() if heads]
    return [*lines, ""] if lines else []


def omit_shared_options(name: str, sections: dict[str, list[str]]) -> list[str]:
    """The lines of a command's section. Options that its relative has word for word are only named."""
    lines = sections[name]
    if name not in RELATIVES:
        return lines
    relative = RELATIVES[name]
    # A default is code if the option has it, and plain text if the help states it.
    options = {line.replace("`", "") for line in sections[relative] if line.startswith("- `")}
    shared = [line for line in lines if line.replace("`", "") in options]
    names = ", ".join(line.removeprefix("- ").partition(":")[0] for line in shared)
    own = [line for line in lines if line not in shared]
    return [*own, f"- {names}: see [`{relative}`](#{relative})."]


def format_params(part: Any) -> dict[str, str]:
    """The entry of each param, by its name."""
    from gossipsim.spec.config.params_schema import build_params_schema

    schema = build_params_schema(part) or {}
    links = {name: link for link, names in DESCRIBED_ELSEWHERE.get(part.name, {}).items() for name in names}
    entries = {}
    for name, field in schema.get("properties", {}).items():
        text = re.sub(r"^(a|[a-z]{3,})(?= )", lambda word: word[0].capitalize(), field.get("description", ""))
        is_required = name in schema.get("required", [])
        is_filled_in = name in part.offered and not is_required and "default" not in field
        if is_filled_in and FILLED_IN.fullmatch(text):
            continue
        if name in links:
            head = format_field(name, {"default": field.get("default")}, "", is_required=is_required)
            entries[name] = f"{head}: see {links[name]}."
        elif name in IN_FORMULAS.get(part.name, ()):
            entries[name] = format_field(name, field, "", is_required=is_required)
        else:
            entries[name] = format_field(name, field, text, is_required=is_required)
    return entries


def format_field(name: str, field: Schema, text: str, *, is_required: bool) -> str:
    """The entry of a param or a key. It has the type, unless the default or the text shows it."""
    default = _default(field)
    kind = format_type(field) if default else re.sub(r"( or |^)null", "", format_type(field))
    own_text = text
    for pattern in STATED_ONCE:
        own_text = re.sub(pattern, "", own_text).strip()
    # An introduction that replaces the first sentence also gives the type.
    is_introduced = own_text.split()[:1] != text.split()[:1]
    if _repeats_name(own_text, name):
        own_text = ""
    notes = []
    if not is_introduced and not _is_evident(kind, default, text):
        notes.append(kind)
    if is_required:
        notes.append("required")
    entry = f"- `{name}={default}`" if default else f"- `{name}`"
    if notes:
        entry += f" ({'; '.join(notes)})"
    return f"{entry}: {escape(own_text)}" if own_text else entry


def _repeats_name(text: str, name: str) -> bool:
    """Whether a description is only the name in a sentence, such as "Number of rows." for `rows`."""
    words = set(re.findall(r"[^\s.,]+", text.lower()))
    return words <= {"number", "of", "the", *name.lower().split("_")}


def _is_evident(kind: str, default: str, text: str) -> bool:
    """Whether a type is plain, or the default or the description shows each of its alternatives."""
    if _is_plain(kind):
        return True
    if kind == "boolean":
        return bool(default) or text.startswith("Whether")
    if re.fullmatch(r"(integer|number) in \S+ \S+", kind):
        return bool(default)
    for alternative in re.split(r", (?=`)| or ", kind):
        word = re.escape(re.sub(r"^an? |^(integer|number) (?=in )", "", alternative.strip('`"')))
        if alternative.startswith("`"):
            pattern = rf'"{word}"|\b{word}: '
        else:
            pattern = rf"\b{word}"
        if not _is_plain(alternative) and not re.search(pattern, text, flags=re.IGNORECASE):
            return False
    return True


def _is_plain(kind: str) -> bool:
    return not kind or all(PLAIN_TYPE.fullmatch(alternative) for alternative in kind.split(" or "))


def _default(field: Schema) -> str:
    value = field.get("default")
    if value is None or value == []:
        return ""
    return value.get("class", "") if isinstance(value, dict) else json.dumps(value)


def format_type(schema: Schema) -> str:
    """A JSON Schema in a few words."""
    if "$ref" in schema:
        name = schema["$ref"].removeprefix("#/$defs/")
        if name.endswith("_object"):
            return _value(name.removesuffix("_object"))
        return "a spec" if name in ("Spec", "OptimizerSpec", "ScheduleSpec") else f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if "const" in schema:
        return f"`{json.dumps(schema['const'])}`"
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(filter(None, map(format_type, schema["anyOf"]))))
    if "then" in schema:
        inside = json.dumps(schema["then"])
        kinds = [_value(kind) for kind in sorted(set(re.findall(r"defs/(\w+?)_object", inside)))]
        others = [format_type(each) for each in schema.get("else", {}).get("anyOf", [])]
        return " or ".join(sorted([*others, *kinds], key=lambda each: each == "null"))
    if "prefixItems" in schema:
        return f"[{', '.join(map(format_type, schema['prefixItems']))}]"
    if schema.get("type") == "array":
        items = format_type(schema.get("items", {}))
        return "list" if _is_plain(items) or items == "list" else f"list of {_plural(items)}"
    if schema.get("type") == "object":
        inside = (
            format_type(schema["additionalProperties"]) if isinstance(schema.get("additionalProperties"), dict) else ""
        )
        return "object" if _is_plain(inside) or "list" in inside else f"object of {_plural(inside)}"
    from gossipsim.spec.annotations import format_range

    bounds = format_range(schema)
    return f"{schema.get('type', '')}{bounds if bounds.startswith(' in ') else ''}"


def _value(kind: str) -> str:
    from gossipsim.spec.kinds import KINDS

    return KINDS[kind].noun


def _plural(text: str) -> str:
    """
    >>> _plural("a spec"), _plural("[Gate](#gate)")
    ('specs', '[Gate](#gate)')
    """
    return re.sub(r"\b(?:an? )?(string|integer|number|list|spec|feasible set)\b", r"\1s", text)
