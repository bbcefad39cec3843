"""Lists the built-in parts by kind, from the public names of their packages.

This is for the JSON Schema, the reference pages and the tests. It is not a registry: a configuration can name any
importable class or function.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from gossipsim.spec.kinds import KINDS
from gossipsim.spec.locate import locate
from gossipsim.spec.short_names import is_base_class
from gossipsim.spec.topologies import TOPOLOGIES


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
