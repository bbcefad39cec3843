"""Local steps with a row for each node that takes part, so that idle nodes cost neither time nor memory."""

from __future__ import annotations

from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from gossipsim.network import Mask


class Server(Protocol):
    """The part of `mix` that gives a server's model to the nodes, and lets the rows of idle ones lag."""

    def serve_model(self, X: Tensor, x: Tensor, clients: Mask) -> None: ...

    def update_acting(self, acting: Mask) -> None: ...


class SteppingNodes(Protocol):
    """The part of `nodes` that clients use."""

    acting: Mask
    ids: range

    @property
    def X(self) -> Tensor: ...  # noqa: N802  the usual notation for a matrix

    def grad(self) -> Tensor: ...

    def apply(self, G: Tensor) -> None: ...

    def grad_of_acting(self) -> Tensor: ...

    def apply_to_acting(self, G: Tensor) -> None: ...


class Clients:
    """The m hosted nodes that `nodes.select` has chosen. In some processes, m can be 0.

    Attributes:
        index: Their positions (m,) among the hosted rows. `nodes.X[index]` is a copy of their parameters, and
            `L[index] = ...` writes their rows of a matrix L (n, d).
    """

    def __init__(self, nodes: SteppingNodes, *, is_direct: bool) -> None:
        """Without `is_direct`, it calls `nodes.grad` and `nodes.apply`, which a subclass or a wrapper may change."""
        self._nodes = nodes
        self._is_direct = is_direct
        self._chosen = nodes.acting
        self._rows = np.flatnonzero(self._chosen[nodes.ids.start : nodes.ids.stop])
        self._are_all = len(self._rows) == len(nodes.ids)
        self.index = torch.from_numpy(self._rows).to(nodes.X.device, non_blocking=True)

    def grad(self) -> Tensor:
        """One stochastic gradient per client, (m, d); see `nodes.grad`."""
        acting = self._find_acting()
        if self._are_all:
            return self._nodes.grad()
        if not self._is_direct:
            return self._nodes.grad()[self.index]
        G = self._nodes.grad_of_acting()
        if acting is None:
            return G
        return G.new_zeros(len(self._rows), G.shape[1]).index_copy_(0, acting, G)

    def apply(self, G: Tensor) -> None:
        """Steps each client's own optimizer, with its row of G (m, d) as the gradient; see `nodes.apply`.

        Raises:
            ValueError: G does not have a row per client.
        """
        nodes = self._nodes
        shape = len(self._rows), nodes.X.shape[1]
        if G.shape != shape:
            raise ValueError(f"apply: G must be {shape}, a row per hosted client, not {tuple(G.shape)}")
        acting = self._find_acting()
        if self._are_all:
            nodes.apply(G)
        elif not self._is_direct:
            nodes.apply(G.new_zeros(nodes.X.shape).index_copy_(0, self.index, G))
        else:
            nodes.apply_to_acting(G if acting is None else G[acting])

    def _find_acting(self) -> Tensor | None:
        """The clients that an inner `nodes.only` has left, as positions among the m; None without one."""
        nodes = self._nodes
        if nodes.acting is self._chosen:
            return None
        if (nodes.acting & ~self._chosen).any():
            raise ValueError("clients.grad and clients.apply must be called within their `with nodes.select(...)`")
        positions = np.flatnonzero(nodes.acting[nodes.ids.start + self._rows])
        return torch.from_numpy(positions).to(self.index.device, non_blocking=True)
