"""Builds objects from specs, such as ``{"class": "torch.optim.SGD", "params": {"lr": 0.1}}``.

A spec can name any importable class or function, so a configuration must be trusted like code.
:mod:`gossipsim.spec.trust` lists the exceptions. Specs are checked against signatures before anything is built
(:func:`signature_problems`). :func:`build` then calls the class with the params, and with further arguments that the
caller offers.
"""

from gossipsim.spec.annotations import is_count, mismatch
from gossipsim.spec.build import (
    BuildError,
    build,
    build_callable,
    build_optimizer,
    build_schedule,
    build_with_inner,
    is_spec,
    normalise,
)
from gossipsim.spec.imports import import_path, importing_from, use_import_path
from gossipsim.spec.locate import LocateError, in_the_way, locate
from gossipsim.spec.signature import accepted_by, checked, keeps_arguments, signature_problems, with_objects
from gossipsim.spec.text import Path, as_markdown, did_you_mean, dotted, in_one_line, is_text, printable, show
from gossipsim.spec.trust import allow_only

__all__ = [
    "BuildError",
    "LocateError",
    "Path",
    "accepted_by",
    "allow_only",
    "as_markdown",
    "build",
    "build_callable",
    "build_optimizer",
    "build_schedule",
    "build_with_inner",
    "checked",
    "did_you_mean",
    "dotted",
    "import_path",
    "importing_from",
    "in_one_line",
    "in_the_way",
    "is_count",
    "is_spec",
    "is_text",
    "keeps_arguments",
    "locate",
    "mismatch",
    "normalise",
    "printable",
    "show",
    "signature_problems",
    "use_import_path",
    "with_objects",
]
