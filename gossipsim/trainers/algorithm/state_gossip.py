"""Gossip of the state of the nodes' optimizers, for `optimizer_state="mixed"`."""

from __future__ import annotations

import torch

from gossipsim.mixing import Mix
from gossipsim.nodes import Node, Nodes

SECOND_MOMENTS = frozenset({"exp_avg_sq", "max_exp_avg_sq", "exp_inf", "square_avg", "acc_delta", "sum", "variance"})
"""Names of optimizer state that must not be negative."""


def mix_optimizer_state(nodes: Nodes, mix: Mix) -> None:
    """S <- W S for all optimizer state with the shape of a parameter, such as momentum and second moments.

    Each entry of the state costs as many bytes as a row of parameters. With one node, nothing changes.

    Source: Yu, Jin and Yang, "On the Linear Speedup Analysis of Communication Efficient Momentum SGD for Distributed
    Non-Convex Optimization", ICML 2019; Gao and Huang, arXiv 2010.11166.
    """
    states = [_collect_shaped_state(node) for node in nodes]

    # All processes must exchange the entries in the same order.
    for name in sorted({name for state in states for name in state}):
        entries_by_node = [state.get(name, []) for state in states]
        S = torch.stack([torch.cat([entry.reshape(-1) for entry in entries]) for entries in entries_by_node])
        mixed = mix(S)

        # Compressed gossip is not a convex combination. If it makes a second moment negative, the node keeps its own.
        if name in SECOND_MOMENTS:
            mixed = torch.where((mixed < 0) & (S >= 0), S, mixed)

        for entries, row in zip(entries_by_node, mixed, strict=True):
            pieces = row.split([entry.numel() for entry in entries])
            for entry, piece in zip(entries, pieces, strict=True):
                entry.copy_(piece.view(entry.shape))


def _collect_shaped_state(node: Node) -> dict[str, list[torch.Tensor]]:
    """The optimizer state that has the shape and type of its parameter: by name, in the order of the parameters."""
    state: dict[str, list[torch.Tensor]] = {}
    for p in node.parameters:
        for name, value in node.optimizer.state.get(p, {}).items():
            if isinstance(value, torch.Tensor) and value.shape == p.shape and value.dtype == p.dtype:
                state.setdefault(name, []).append(value)
    return state
