"""What the clients of an asynchronous server have received: a model, its buffers and the scheduled values of that time.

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

Group = dict[str, Any]

_RATES = "received rates"
_SETTINGS = "received settings"


class Received:
    """What each client of an asynchronous server has received: a model, its buffers and the learning rates.

    The rates include the optimizer's other numbers that a schedule may change, such as the momentum.
    The state is in `nodes.rows`, so checkpoints have it. Clients are masks (N,). `FedBuff` is an example.

    Attributes:
        models: The model (n, d) of each hosted client.
    """

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self.models = nodes.rows("received")
        if nodes.engine.schedulers and not nodes.has_rows(_SETTINGS):  # a loaded state may have only the rates
            for k in range(len(nodes)):
                self._keep_numbers(k, _SETTINGS)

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
            for name in (_RATES, _SETTINGS):
                self._keep_numbers(k, name)

    @contextmanager
    def restore(self, client: Mask) -> Iterator[None]:
        """A context for the steps of a client, within `nodes.only`. It starts with what the client has received."""
        nodes = self._nodes
        rows = self.list_rows(client)
        replaced = []
        for k in rows:
            nodes.X[k] = self.models[k]
            if nodes.shared_buffers:
                nodes.write_buffers(self.buffers[k])
            for name in (_RATES, _SETTINGS):
                replaced += self._restore_numbers(k, name)
        try:
            yield
        finally:
            for group, key, current in replaced:
                group[key] = current
        if nodes.shared_buffers and rows:
            self.buffers[rows] = nodes.read_buffers_of(rows)

    def subtract_rows(self, clients: Mask) -> torch.Tensor:
        """Replaces the received models of these clients by their updates, and returns all rows (n, d)."""
        for k in self.list_rows(clients):
            self.models[k].sub_(self._nodes.X[k])
        return self.models

    def _keep_numbers(self, k: int, name: str) -> None:
        numbers = [number for group, key in self._list_entries(k, name) for number in _to_floats(group[key])]
        if numbers:
            rows = self._nodes.rows(name, len(numbers), torch.float64)
            rows[k] = rows.new_tensor(numbers)

    def _restore_numbers(self, k: int, name: str) -> list[tuple[Group, str, Any]]:
        """Gives the k-th optimizer the values that its client has received. Returns those that this replaces."""
        entries = self._list_entries(k, name)
        if not entries:
            return []
        width = sum(len(_to_floats(group[key])) for group, key in entries)
        stored = iter(self._nodes.rows(name, width, torch.float64)[k].tolist())
        replaced = []
        for group, key in entries:
            current = _to_floats(group[key])
            received = [next(stored) for _ in current]
            if received != current:
                replaced.append((group, key, group[key]))
                group[key] = tuple(received) if isinstance(group[key], tuple | list) else received[0]
        return replaced

    def _list_entries(self, k: int, name: str) -> list[tuple[Group, str]]:
        """The entries of parameter groups in the named rows; none without a schedule. Reading rows waits for a GPU."""
        engine = self._nodes.engine
        if not engine.schedulers:
            return []
        optimizer = engine.optimizers[k]
        keys = ["lr"]
        if name == _SETTINGS:  # the defaults are the same for all nodes, but groups can gain entries during training
            defaults = getattr(optimizer, "defaults", {})
            keys = [key for key, value in defaults.items() if key != "lr" and _is_numeric(value)]
        return [(group, key) for group in optimizer.param_groups for key in keys if group.get(key) is not None]


def _is_numeric(value: object) -> bool:
    """Whether a setting is a number, or several such as Adam's `betas`."""
    if isinstance(value, tuple | list):
        return all(isinstance(item, float) for item in value)
    return type(value) in (int, float)


def _to_floats(value: Any) -> list[float]:
    return list(map(float, value)) if isinstance(value, tuple | list) else [float(value)]
