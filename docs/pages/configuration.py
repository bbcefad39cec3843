"""reference/configuration.md: the keys of the configuration files."""

from __future__ import annotations

import re
from collections.abc import Iterator

from docs.docstrings import escape
from docs.pages.parts import format_field, format_type
from docs.pages.text import ROOT, Schema


def configuration() -> str:
    """The keys of an experiment, from the pydantic models."""
    from gossipsim.spec.config import experiment_schema

    schema = experiment_schema()
    text = (ROOT / "docs" / "reference" / "configuration.head.md").read_text()
    lines = [text, "## Experiment", "", *_keys(schema), ""]
    spec_keys = list(_keys(schema["$defs"]["Spec"]["anyOf"][1]))
    for name, each in schema["$defs"].items():
        fields = each["anyOf"][1] if "anyOf" in each else each
        keys = list(_keys(fields))
        if name != "Spec" and set(spec_keys) <= set(keys):
            keys = ["- The keys of a [spec](#spec).", *(key for key in keys if key not in spec_keys)]
        lines += [f"## {name}", "", escape(fields.get("description", "")), "", *keys, ""]
    return "\n".join(lines)


def _keys(schema: Schema) -> Iterator[str]:
    for key, field in schema.get("properties", {}).items():
        text = field.get("description", "")
        section = re.search(r"\[(\w+)\]\(#", format_type(field))
        if section and section[1].lower() in key and key not in ("network", "metrics"):
            # The section of `gates`, for example, begins with the same sentence.
            text = text.partition(". ")[2]
        yield format_field(key, field, text, is_required=key in schema.get("required", []))
