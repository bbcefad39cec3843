"""What the clients of an asynchronous server have received: a model, its buffers and the scheduled rates of that time.

A client's steps are computed only when its result arrives, so they must start from these values. Each operation touches
the rows of the given clients only, so its cost does not grow with the number of clients.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from gossipsim.network import Mask
from gossipsim.nodes.nodes import Nodes


class Received:
    """What each client of an asynchronous server has received: a model, its buffers and the learning rates.

    The state is in `nodes.rows`, so checkpoints have it. Clients are masks (N,). `FedBuff` is an example.

    Attributes:
        models: The model (n, d) of each hosted client.
    """

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self.models = nodes.rows("received")

    @property
    def buffers(self) -> torch.Tensor:
        """The buffers (n, b) that each client has received, or that it has after its steps."""
        return self._nodes.rows("received buffers", self._nodes.buffer_width, torch.float64)

    def list_rows(self, clients: Mask) -> list[int]:
        """The positions of the hosted clients."""
        ids = self._nodes.ids
        rows: list[int] = np.flatnonzero(clients[ids.start : ids.stop]).tolist()
        return rows

    def keep(self, clients: Mask, model: torch.Tensor, buffers: torch.Tensor | None) -> None:
        """Stores a model (d,), its buffers (b,) and the current learning rates for these clients."""
        for k in self.list_rows(clients):
            self.models[k] = model
            if buffers is not None:
                self.buffers[k] = buffers
        self.keep_rates(clients)

    def keep_rates(self, clients: Mask) -> None:
        """Stores the current learning rates of these clients."""
        for k in self.list_rows(clients):
            if groups := self._list_groups(k):
                rates = self._get_rates(len(groups))
                rates[k] = rates.new_tensor([float(group["lr"]) for group in groups])

    @contextmanager
    def restore(self, client: Mask) -> Iterator[None]:
        """A context for the steps of a client, within `nodes.only`. It starts with what the client has received."""
        nodes = self._nodes
        rows = self.list_rows(client)
        current_rates = []
        for k in rows:
            nodes.X[k] = self.models[k]
            if nodes.shared_buffers:
                nodes.write_buffers(self.buffers[k])
            if groups := self._list_groups(k):
                for group, rate in zip(groups, self._get_rates(len(groups))[k].tolist(), strict=True):
                    if float(group["lr"]) != rate:
                        current_rates.append((group, group["lr"]))
                        group["lr"] = rate
        try:
            yield
        finally:
            for group, rate in current_rates:
                group["lr"] = rate
        if nodes.shared_buffers and rows:
            self.buffers[rows] = nodes.read_buffers_of(rows)

    def subtract_rows(self, clients: Mask) -> torch.Tensor:
        """Replaces the received models of these clients by their updates, and returns all rows (n, d)."""
        for k in self.list_rows(clients):
            self.models[k].sub_(self._nodes.X[k])
        return self.models

    def _get_rates(self, groups: int) -> torch.Tensor:
        return self._nodes.rows("received rates", groups, torch.float64)

    def _list_groups(self, k: int) -> list[dict[str, Any]]:
        """The parameter groups whose learning rate a schedule changes. Reading a stored rate waits for a GPU."""
        engine = self._nodes.engine
        if not engine.schedulers:
            return []
        optimizers = engine.optimizers
        return [group for group in optimizers[k].param_groups if group.get("lr") is not None]
