"""The claims of built-in strategies as they enter the digests of stored runs.

A built-in part is named by its class and arguments. But a user's subclass of it, or an object that holds it, is named
by a digest of all attributes, including `claims`. A built-in function in there counts by its name and its arguments, so
its code can be edited. Stored digests have the bytecode of a lambda instead, which this module puts in its place.
"""

# No `from __future__ import annotations`: it sets a flag in the code of each lambda.
import __future__

import inspect
from collections.abc import Callable
from dataclasses import fields
from functools import partial
from types import FunctionType
from typing import Any

from gossipsim.strategies import opapc
from gossipsim.strategies.fedavg import count_clients
from gossipsim.strategies.strategy import Claims
from gossipsim.utils.aliases import find_stored_fields
from gossipsim.utils.signatures import get_signature

_FORMAT_1_CLAIMS = 21
"""The number of claims in format 1. Later ones follow them in the class, and stay out of keys."""

_Chebyshev = opapc._Chebyshev  # a call on an imported name has other bytecode

_STORED_LAMBDAS: dict[str, tuple[str, Callable[..., Any]]] = {
    "ad_psgd._count_messages": ("ADPSGD", lambda: lambda nodes, edges: 2 * nodes if edges else 0),
    "all_reduce._characteristic": ("AllReduce", lambda: lambda w, a: (1, -(1 - a))),
    "d2._characteristic": ("D2", lambda: lambda w, a: (1, -w * (2 - a), w * (1 - a))),
    "decentlam._characteristic": (
        "DecentLaM.__init__.<locals>",
        lambda momentum: lambda w, a: (1, -(w * (1 - a) + momentum), momentum),
    ),
    "diloco._count_messages": (
        "DiLoCo.__init__.<locals>",
        lambda participation: lambda nodes, edges: 2 * count_clients(nodes, participation),
    ),
    "diloco._characteristic_at_server": (
        "DiLoCo._build_claims.<locals>",
        lambda polynomial: lambda w, a: polynomial(a, 1.0),
    ),
    "diloco._characteristic_on_graph": (
        "DiLoCo._build_claims.<locals>",
        lambda polynomial: lambda w, a: polynomial(a, w),
    ),
    "dmsgd._characteristic": (
        "DmSGD.__init__.<locals>",
        lambda momentum: lambda w, a: (1, -(w * (1 - a) + momentum), w * momentum),
    ),
    "exact_diffusion._characteristic": (
        "ExactDiffusion",
        lambda: lambda w, a: (1, -(1 + w) / 2 * (2 - a), (1 + w) / 2 * (1 - a)),
    ),
    "extra._characteristic": ("EXTRA", lambda: lambda w, a: (1, -(1 + w - a), (1 + w) / 2 - a)),
    "fedavg._count_messages": (
        "FedAvg.__init__.<locals>",
        lambda participation: lambda nodes, edges: 2 * count_clients(nodes, participation),
    ),
    "fedavg._characteristic": (
        "FedAvg.__init__.<locals>",
        lambda local_steps: lambda w, a: (1, -((1 - a) ** local_steps)),
    ),
    "gossip_then_local._characteristic": ("GossipThenLocal", lambda: lambda w, a: (1, -w * (1 - a))),
    "local_and_gossip._characteristic": ("LocalAndGossip", lambda: lambda w, a: (1, -(w - a))),
    "local_only._characteristic": ("LocalOnly", lambda: lambda w, a: (1, -(1 - a))),
    "local_then_gossip._characteristic": (
        "LocalThenGossip.__init__.<locals>",
        lambda local_steps: lambda w, a: (1, -w * (1 - a) ** local_steps),
    ),
    "multi_gossip._characteristic": (
        "MultiGossip.__init__.<locals>",
        lambda exchanges: lambda w, a: (1, -(w**exchanges) * (1 - a)),
    ),
    "opapc._count_sends": ("OPAPC", lambda: lambda network: _Chebyshev.for_network(network).degree),
    "push_diging._characteristic": ("PushDIGing", lambda: lambda w, a: (1, -w * (2 - a), w * (w - a))),
    "push_sum._characteristic": ("PushSum", lambda: lambda w, a: (1, -w * (1 - a))),
    "random_participation._count_messages": (
        "RandomParticipation.__init__.<locals>",
        lambda probability: lambda nodes, edges: probability**2 * edges,
    ),
    "random_participation._characteristic": (
        "RandomParticipation.__init__.<locals>",
        lambda: lambda w, a: (1, -w * (1 - a)),
    ),
    "scaffold._count_messages": (
        "SCAFFOLD.__init__.<locals>",
        lambda participation: lambda nodes, edges: 2 * count_clients(nodes, participation),
    ),
    "scaffold.SCAFFOLD.__init__.<locals>.characteristic": (
        "SCAFFOLD.__init__.<locals>",
        lambda self: lambda w, a: self._outer.characteristic(a),
    ),
}
"""A function in `strategies/` -> the scope of its stored lambda, and a function of its arguments that returns it.

The lambdas are hashed, never called. Do not edit them, not even a name. A new strategy needs no row.
"""


def select_stored_claims(claims: Claims) -> dict[str, Any]:
    """The claims of format 1 by their first names, and the fields of a user's subclass."""
    later = {field.name for field in fields(Claims)[_FORMAT_1_CLAIMS:]}
    stored_names = find_stored_fields(claims)
    return {stored_names.get(name, name): value for name, value in vars(claims).items() if name not in later}


def find_stored_function(value: Any) -> Any:
    """The lambda that is hashed for a function of a built-in strategy, or for a partial of it; otherwise the value."""
    function = value.func if isinstance(value, partial) else value
    module = function.__module__.removeprefix("gossipsim.strategies.")
    row = _STORED_LAMBDAS.get(f"{module}.{function.__qualname__}")
    if row is None or hasattr(function, "__wrapped__"):  # `functools.wraps` lends the name to the user's code
        return value
    scope, make_lambda = row

    arguments = dict(inspect.getclosurevars(function).nonlocals)
    if isinstance(value, partial):
        arguments |= value.keywords
    if getattr(value, "args", ()) or arguments.keys() != get_signature(make_lambda).parameters.keys():
        return value  # other arguments make it another function

    stored: FunctionType = make_lambda(**arguments)
    stored.__module__ = function.__module__
    stored.__qualname__ = f"{scope}.<lambda>"
    flags = stored.__code__.co_flags
    if not scope.endswith("<locals>"):
        flags &= ~inspect.CO_NESTED
    if module == "opapc":  # its lambda was compiled with postponed annotations
        flags |= __future__.annotations.compiler_flag
    stored.__code__ = stored.__code__.replace(co_flags=flags)
    return stored
