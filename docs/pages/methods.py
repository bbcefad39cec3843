"""The tables of methods.md: which strategy to choose, and what each one promises and sends."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from fractions import Fraction
from typing import Any

from docs.pages.text import replace_generated_part

CHOICE = {
    "Start here": {
        "LocalThenGossip": "First choice if the nodes have similar data. With `local_steps` > 1 it is local SGD.",
        "LocalAndGossip": "D-PSGD (DGD), the baseline of most papers. Sends parameters while it computes gradients.",
        "GradientTracking": "First choice if the nodes have different data, and for Scion.",
        "AllReduce": "Centralized baseline: every node steps with the mean of all gradients.",
        "LocalOnly": "Baseline without communication: every node trains alone.",
    },
    "Different data, one exchange per round": {
        "EXTRA": "Half the traffic of gradient tracking.",
        "ExactDiffusion": "Like `EXTRA`, but stable for larger step sizes.",
        "D2": "Like `ExactDiffusion`, but mixes faster.",
        "RelaySGD": "Trees. Relays messages through the tree instead of averaging them.",
    },
    "Constraints and regularizers": {
        "DeFW": "First choice for Frank-Wolfe: gradient tracking that also mixes the first gradient.",
        "DeMuon": "The same for Muon, with an optional momentum.",
        "NIDS": "First choice with a regularizer or a cheap projection. Its step size does not depend on the graph.",
        "PGEXTRA": "The proximal form of `EXTRA`, a common baseline.",
        "DstoFW": "Frank-Wolfe on finite sums, with variance reduction. Most steps use only a part of the samples.",
        "FedFW": "Frank-Wolfe with a server. Nodes upload only a vertex or a rank-one atom.",
    },
    "Fewer or smaller messages": {
        "KGT": "Gradient tracking with local steps: SCAFFOLD over a graph.",
        "LTADMM": "ADMM with its inner minimization replaced by local steps. Half the traffic of `KGT`.",
        "Scaffnew": "ProxSkip: local steps until a coin flip triggers an exchange. For ill-conditioned problems.",
        "DiLoCo": "Language models with many local steps. A server applies Nesterov momentum to the averaged updates.",
        "StreamingDiLoCo": "DiLoCo that sends one fragment of the model at a time, while training continues.",
        "CHOCO": "Compressed messages. Preserves the mean of the nodes with every compressor.",
        "PowerSGD": "Narrow links with little latency: an all-reduce of low-rank factors.",
        "MoTEF": "Compressed messages and different data. Without momentum it is `BEER`.",
        "Teleportation": "Very many nodes that can all connect. Only a few are active in each round.",
    },
    "Momentum": {
        "DmSGD": "Local momentum, the usual baseline. Has the bias of D-SGD with step size eta / (1 - momentum).",
        "DecentLaM": "Momentum that adds no bias to D-SGD.",
        "QGDSGDm": "Momentum of the averaged updates, for different data. Adds no bias to D-SGD.",
    },
    "Special graphs": {
        "PushSum": "Directed graphs, with `Push` weights.",
        "PushDIGing": "Directed graphs and different data: gradient tracking with `Push` weights.",
        "CECA": "Exact averaging with one peer per round, for any number of nodes. Use the topology `CECA`.",
        "MultiGossip": "Slowly mixing graphs: several exchanges per round, with optional Chebyshev acceleration.",
        "OPAPC": "Accelerated, for ill-conditioned, strongly convex problems. Uses Chebyshev gossip.",
        "GossipThenLocal": "Combine-then-adapt, to compare with papers on diffusion.",
    },
    "Slow or unreliable nodes": {
        "ADPSGD": "Stragglers. Asynchronous: each node averages with one neighbor as soon as its gradient is ready.",
        "FedBuff": "An asynchronous server, which waits for no client. Also asynchronous SGD and asynchronous DiLoCo.",
        "StaleGossip": "Studies of delay: parameters arrive up to `max_delay` rounds late.",
        "RandomParticipation": "A random subset of the nodes takes part in each round.",
    },
    "Byzantine nodes": {
        "ClippedGossip": "Any graph. Limits how far each neighbor can move a node.",
        "RobustGossip": "Dense graphs and similar data: a trimmed mean, a median or `Krum` of each neighborhood.",
    },
    "With a server": {
        "FedAvg": "Federated baseline.",
        "FedProx": "Federated baseline for many local steps on different data. A proximal term limits their drift.",
        "SCAFFOLD": "Federated learning with different data. Control variates correct the drift of local steps.",
    },
}
"""Purpose -> strategy -> when to use it. The other columns of the table follow from the strategies' claims."""

CONNECTED = frozenset({"connected"})
"""The page says once that all methods over a graph need this."""

MANY = 10
"""Local steps, to see whether a claim only holds for one."""

_WORDS = {True: "yes", False: "no", None: "not known"}


def methods() -> str:
    """docs/methods.md, with the table for choosing a method."""
    return replace_generated_part("methods.md", "\n".join(_choice()))


def _choice() -> Iterator[str]:
    from gossipsim.spec.config.builtin_parts import list_builtin_parts

    parts = {part.name: part for part in list_builtin_parts("strategy") if part.ours}
    if differ := parts.keys() ^ {name for group in CHOICE.values() for name in group}:
        raise ValueError(f"CHOICE and the strategies differ in {', '.join(sorted(differ))}")
    yield "| method | use it for | exact | exact with Muon, Scion, Frank-Wolfe | needs | sends per round |"
    yield "|---|---|---|---|---|---|"
    for purpose, group in CHOICE.items():
        yield f"| **{purpose}** | | | | | |"
        for name, use in group.items():
            promises = " | ".join(_promises(parts[name]))
            yield f"| [`{name}`](algorithms.md#{name.lower()}) | {use} | {promises} |"


def _promises(part: Any) -> tuple[str, str, str, str]:
    """Exactness, the same with Muon, Scion and Frank-Wolfe, requirements, and traffic."""
    claims = default_claims(part)
    exact = _WORDS[claims.exact]
    if "local_steps" in inspect.signature(part.target).parameters and part.name != "CHOCO":
        exact = exact if default_claims(part, local_steps=MANY).exact == claims.exact else "if `local_steps` = 1"
    needs = [need.replace("_", " ") for need in sorted(claims.needs - CONNECTED)]
    needs += [] if claims.lambda_min is None else [f"lambda_min > {Fraction(claims.lambda_min).limit_denominator(100)}"]
    traffic = "nothing" if claims.over == "none" else _traffic(claims)
    return exact, _WORDS[claims.exact_lmo], ", ".join(needs) or "any graph", traffic


def _traffic(claims: Any) -> str:
    """What a node sends in a round, by default to each neighbor. An average if it is random."""
    to = {"graph": "", "complete": " to every node", "server": " to a server"}[claims.over]
    if claims.over == "complete" and claims.messages is not None:
        return "1 row to each active neighbor and to a successor"
    if claims.collective is not None and claims.compressor is not None:
        return "low-rank factors, in 2 all-reduces"
    if claims.fragments or claims.sends_atoms:
        return f"{'part of a row' if claims.fragments else '1 atom'}{to}"
    if claims.count_sends is not None:
        return f"1 or more rows{to}, depending on the graph"
    if claims.over == "graph" and claims.messages is not None:
        nodes, edges = 10, 40
        if claims.messages(nodes, edges) == claims.messages(nodes, 2 * edges):
            return f"{claims.messages(nodes, edges) / nodes:g} rows in all"
        return f"{claims.messages(nodes, edges) / edges:g} rows{to} on average"
    return f"{claims.sends} row{'s' * (claims.sends != 1)}{to}"


def default_claims(part: Any, **params: Any) -> Any:
    """The claims of a strategy with its default params, but for those given."""
    from gossipsim.compression import TopK
    from gossipsim.strategies.strategy import claims_of

    return claims_of(part.target(TopK(k=1)) if part.name == "CHOCO" else part.target(**params))
