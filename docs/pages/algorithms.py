"""algorithms.md: the formulas and sources of the algorithms, from their docstrings."""

from __future__ import annotations

import inspect
import re
import textwrap
from typing import Any

from docs.pages.other_code import find_checked_modules, find_checked_parts, name_projects
from docs.pages.parts import format_params, keep_letters, list_params, omit_own_name
from docs.pages.text import ROOT, markdown
from tests.answers.catalog import read_answers

CONVENTIONS = {
    r" One node(:[^.]*plain optimizer|: the cited methods?| exchanges nothing(: one empty round)?)\.": "",
    r"Exact under heterogene(ity|ous data)": "The method is exact",
    r"Biased under heterogeneous data": "The method is biased",
    r"(?<=exact) under heterogeneity": "",
    r"optimizers that are linear in the gradient": "linear optimizers",
    r"optimizers that normalize the direction": "normalizing optimizers",
    r" \(equal curvature h(, symmetric W)?\)": "",
    r" eta is (each|the) optimizer's learning rate(; the optimizer itself never steps)?\.": "",
    r" The optimizer never steps\.": "",
    r"For a set, the proximal step is the projection\.\s*": "",
    r" In a network it needs gradient tracking( if the nodes' data differ)?, like `?\w+`?\.": "",
    r", which may differ from the paper(?=\.)": "",
    r" Ignores topology and weights\.": "",
    r"The step has a compiled copy .*? lists the copied methods\.\s*": "",
}
"""Phrase of the docstrings -> its short form, which algorithms.head.md explains. A blank also matches a line break."""

AUTHORS = re.compile(r"\b([A-Z][\w-]*[a-z])(, (El )?[A-Z][\w-]*[a-z])+(,| and| &) [A-Z][a-z]+( y Arcas)?(?=,)")
"""Three or more authors."""


def algorithms() -> str:
    """The introduction, then a section per strategy, with its formulas, params and sources."""
    from gossipsim.spec.config.builtin_parts import list_builtin_parts

    head = (ROOT / "docs" / "algorithms.head.md").read_text()
    answers = read_answers()
    strategies = find_checked_parts(answers, "strategy")
    checked_modules = find_checked_modules(answers)
    sections = [head.strip()]
    owners: dict[str, str] = {}
    for part in (part for part in list_builtin_parts("strategy") if part.ours):
        text = _apply_conventions(omit_own_name(markdown(_strategy_text(part)), part.name))
        description, label, sources = text.partition("**Source")
        params = list_params(format_params(part), f"[`{part.name}`](#{part.name.lower()})", owners)
        sections += [f"## {part.name}", description.strip(), "\n".join(params).strip(), label + sources]
        if part.name in strategies:
            sections.append(name_projects(strategies[part.name]))
    for title, modules in _MORE.items():
        sections.append(f"## {title}")
        for heading, module in modules.items():
            text = omit_own_name(markdown(_module_text(module)), heading)
            sections += [f"### {heading}", _apply_conventions(text)]
            if module in checked_modules:
                sections.append(name_projects(checked_modules[module]))
    return "\n\n".join(filter(None, sections)) + "\n"


def _apply_conventions(text: str) -> str:
    for phrase, short_form in CONVENTIONS.items():
        text = re.sub(phrase.replace(" ", r"\s+"), short_form, text, flags=re.DOTALL)
    description, label, sources = text.partition("**Source")
    return description + label + _shorten_sources(sources)


def _shorten_sources(sources: str) -> str:
    """References by first author, venue and year. A title stays if there is no venue, or `gossipsim cite` lacks it."""
    bibliography = keep_letters((ROOT / "gossipsim/results/report/citations/entries.bib").read_text())
    sources = AUTHORS.sub(r"\1 et al.", " ".join(sources.split()))
    for title in re.findall(r'"[^"]+", (?!\d)', sources):
        if keep_letters(title) in bibliography:
            sources = sources.replace(title, "")
    return textwrap.fill(sources, 120, break_long_words=False, break_on_hyphens=False)


_MORE = {
    "Frank-Wolfe, Muon, Scion": {
        "Frank-Wolfe": "gossipsim.optim.frank_wolfe",
        "Stochastic Frank-Wolfe": "gossipsim.optim.stochastic_frank_wolfe",
        "AdaGrad with Frank-Wolfe steps": "gossipsim.optim.adagrad_frank_wolfe",
        "Projected SGD": "gossipsim.optim.projected_sgd",
        "Muon": "gossipsim.optim.muon",
        "Scion": "gossipsim.optim.scion",
        "Step sizes": "gossipsim.optim.step_sizes",
    },
    "Graphs with an algorithm of their own": {
        "Base-(k+1) and hyper-hypercubes": "gossipsim.network.periodic",
        "EquiTopo": "gossipsim.network.equitopo",
        "MATCHA": "gossipsim.network.matcha",
        "Pairwise gossip": "gossipsim.network.pairwise",
        "CECA": "gossipsim.network.ceca",
        "Fastest weights": "gossipsim.network.fastest",
    },
    "Unreliable networks": {"Links": "gossipsim.network.links"},
    "Compression": {
        "Compressors": "gossipsim.compression.compressor",
        "Sparsification": "gossipsim.compression.sparsification",
        "Quantization": "gossipsim.compression.quantization",
        "Low rank": "gossipsim.compression.low_rank",
        "Per layer": "gossipsim.compression.per_layer",
    },
}


def _strategy_text(part: Any) -> str:
    """The text of its module, or its own if it is a variant with its own source."""
    is_variant = any(base.__module__ == part.target.__module__ for base in getattr(part.target, "__bases__", ()))
    return part.text if is_variant and "Source:" in part.text else part.module_text


def _module_text(module: str) -> str:
    from importlib import import_module

    return inspect.getdoc(import_module(module)) or ""
