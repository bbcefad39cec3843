"""reference/compatibility.md: which settings, strategies and engines work together."""

from __future__ import annotations

import re

from docs.pages.methods import default_claims
from docs.pages.text import format_table, replace_generated_part


def compatibility() -> str:
    """docs/reference/compatibility.md, with what strategies and engines support, and the settings that conflict."""
    sections = [
        "## Strategies",
        "A strategy supports a setting if its [claims](../extend.md#a-strategy) meet these conditions. "
        "The built-in strategies are listed for their default params. Other strategies refuse these settings:",
        _strategy_support(is_fatal=True),
        "Other strategies ignore these, with a warning:",
        _strategy_support(is_fatal=False),
        "[Methods](../methods.md#choose-an-algorithm) lists what each one needs from the graph.",
        "## Conflicting settings",
        _conflicts(is_fatal=True),
        "These combinations get a warning.",
        _conflicts(is_fatal=False),
        "## Engines",
        "The [engine](../speed.md#engines) `loop` supports everything. `auto` selects another one only if it supports "
        "all features of the run, implements all operations of the model, and agrees with PyTorch in a trial. "
        "*On request* means that the engine must be set by name, which `stacked` always must on a CPU. "
        "A name without brackets covers all its forms.",
        _engine_support(),
    ]
    return replace_generated_part("reference/compatibility.md", "\n\n".join(sections))


def _strategy_support(*, is_fatal: bool) -> str:
    """A row for each condition on the claims, with all settings that depend on it."""
    from gossipsim.spec.config.builtin_parts import list_builtin_parts
    from gossipsim.trainers.algorithm.rules import RULES, Unless

    claims = {f"`{part.name}`": default_claims(part) for part in list_builtin_parts("strategy") if part.ours}
    settings: dict[tuple[str, str], list[str]] = {}
    for row in RULES:
        if not isinstance(row.cause, Unless) or row.is_fatal != is_fatal:
            continue
        supported = [name for name in claims if row.cause.is_met(claims[name])]
        others = [name for name in claims if name not in supported]
        if not others:
            names = "all"
        elif len(others) < len(supported):
            names = f"all except {', '.join(others)}"
        else:
            names = f"only {', '.join(supported)}"
        settings.setdefault((names, row.cause.claim), []).append(row.setting.name)
    rows = [["; ".join(names), *support] for support, names in settings.items()]
    return format_table(["settings", "built-in strategies", "claims"], rows)


def _conflicts(*, is_fatal: bool) -> str:
    from gossipsim.trainers.algorithm.rules import RULES, Setting

    causes: dict[str, list[str]] = {}
    for row in RULES:
        if isinstance(row.cause, Setting) and row.is_fatal == is_fatal:
            causes.setdefault(row.setting.name, []).append(row.cause.name)
    header = ["setting", "refused with" if is_fatal else "has no effect with"]
    return format_table(header, [[name, "; ".join(others)] for name, others in causes.items()])


def _engine_support() -> str:
    from gossipsim.engines import support

    engines = {
        "traces of `loop`": support.TRACED,
        "`closed`": support.CLOSED,
        "`fast` (compiled)": support.COMPILED_LOOP,
        "`fast` (kernels)": support.CONVOLUTIONAL,
        "`blocks`": support.BLOCKS,
        "`stacked`": support.STACKED,
        "`functions`": support.FUNCTIONS,
    }
    features: dict[tuple[str, str], list[str]] = {}
    for feature in support.Feature:
        always = [name for name, engine in engines.items() if feature in engine.always]
        on_request = [name for name, engine in engines.items() if feature in engine.on_request and name not in always]
        features.setdefault((_join_engines(always) or "none", _join_engines(on_request)), []).append(feature.value)
    rows = [["; ".join(names), *supporters] for supporters, names in features.items()]
    return format_table(["features", "engines besides the plain `loop`", "on request"], rows)


def _join_engines(names: list[str]) -> str:
    """An engine's name alone stands for both of its forms."""
    return re.sub(r"(`\w+`) \(\w+\), \1 \(\w+\)", r"\1", ", ".join(names))
