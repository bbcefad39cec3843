"""What a strategy keeps between rounds with `nodes.rows`, `server`, `outer_optimizers` and `record`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

import torch

from gossipsim.engines.layout import allocate_zero_rows
from gossipsim.engines.node import RowOptimizer
from gossipsim.utils.trees import Tree


class KeptState:
    """Tensors that start at zero when they are first asked for, and further optimizers.

    Args:
        X: The hosted rows, which give the number of rows, the device and the default type.

    Attributes:
        rows: Matrices with a row per hosted node, by name.
        server: Vectors that are identical on every process, by name.
        node_optimizers: One for each hosted node, or none.
        server_optimizers: One, or none.
        records: The values of `record` that no evaluation has read yet.
    """

    def __init__(self, X: torch.Tensor) -> None:
        self._X = X
        self.rows: dict[str, torch.Tensor] = {}
        self.server: dict[str, torch.Tensor] = {}
        self.node_optimizers: list[RowOptimizer] = []
        self.server_optimizers: list[RowOptimizer] = []
        self.records = Records()

    @property
    def has_state(self) -> bool:
        """Whether the strategy has asked for rows of state or for a server's vector."""
        return bool(self.rows or self.server)

    def provide_rows(self, name: str, width: int, dtype: torch.dtype | None) -> torch.Tensor:
        """The matrix of this name. The first call creates it."""
        if name not in self.rows:
            self.rows[name] = allocate_zero_rows(len(self._X), width, dtype or self._X.dtype, self._X.device)
        return self.rows[name]

    def provide_vector(self, name: str, width: int, dtype: torch.dtype | None) -> torch.Tensor:
        """The server's vector of this name. The first call creates it."""
        if name not in self.server:
            self.server[name] = self._X.new_zeros(width, dtype=dtype)
        return self.server[name]

    def count_bytes(self, inner_optimizers: Sequence[torch.optim.Optimizer]) -> tuple[int, int]:
        """The size of the rows and vectors, and the size of the state of the inner and the outer optimizers."""
        algorithm_bytes = sum(rows.nbytes for rows in (*self.rows.values(), *self.server.values()))
        outer_optimizers = [outer.optimizer for outer in self.node_optimizers + self.server_optimizers]
        optimizer_bytes = 0
        for optimizer in (*inner_optimizers, *outer_optimizers):
            for state in optimizer.state.values():
                tensors = [value for value in state.values() if isinstance(value, torch.Tensor)]
                optimizer_bytes += sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        return algorithm_bytes, optimizer_bytes

    def read_server(self) -> dict[str, Tree]:
        """The state of the server, for a checkpoint."""
        optimizers = [optimizer.state_dict() for optimizer in self.server_optimizers]
        state: dict[str, Tree] = {"server": self.server, "server_outer": optimizers}
        if self.records.samples:
            state["samples"] = {name: list(summary) for name, summary in self.records.samples.items()}
        return state

    def load_server(self, state: Tree) -> None:
        """Restores a result of :meth:`read_server` in place, because the strategy may hold the vectors since `init`."""
        for name, vector in state["server"].items():
            self.provide_vector(name, len(vector), vector.dtype).copy_(vector)
        for optimizer, tree in zip(self.server_optimizers, state.get("server_outer", []), strict=True):
            optimizer.load_state_dict(tree)
        self.records.samples = {name: tuple(summary) for name, summary in state.get("samples", {}).items()}


class Records:
    """The newest value of each name for each hosted node.

    The values are the numbers that a strategy has passed to `nodes.record` since the last evaluation.

    Attributes:
        reserved: The names of the run's other metrics.
        samples: The count, the sum and the maximum of each series of a server. They are the same on every process.
    """

    def __init__(self) -> None:
        self.reserved: Collection[str] = ()
        self.samples: dict[str, tuple[int, float, float]] = {}
        self._values: dict[str, dict[int, float]] = {}  # by name and position of the node

    def check_names(self, names: Iterable[str]) -> None:
        """Raises ValueError if a name is not a text, or belongs to another metric."""
        for name in names:
            if not (isinstance(name, str) and name):
                raise ValueError(f"record: name must be a non-empty string, got {name!r}")
            if name in self.reserved:
                raise ValueError(f"record: {name} is already recorded; use another name")

    def add(self, name: str, rows: Sequence[int], values: Sequence[float]) -> None:
        """Stores the entries `rows` of the hosted nodes' values."""
        self.check_names([name])
        self._values.setdefault(name, {}).update((k, values[k]) for k in rows)

    def add_sample(self, name: str, value: float) -> None:
        """Adds a number to a series of a server, such as the delay of a result."""
        self.check_names([f"{name}_mean", f"{name}_max"])
        count, total, largest = self.samples.get(name, (0, 0, value))
        self.samples[name] = count + 1, total + value, max(largest, value)

    def take_summaries(self) -> dict[str, float]:
        """Removes all series, and returns their metrics `name_mean` and `name_max`."""
        metrics: dict[str, float] = {}
        for name, (count, total, largest) in self.samples.items():
            metrics |= {f"{name}_mean": total / count, f"{name}_max": largest}
        self.samples = {}
        return metrics

    def take(self) -> list[tuple[str, int, float]]:
        """Removes all values, and returns them as (name, position of the node, value)."""
        taken, self._values = self._values, {}
        return [(name, k, value) for name, by_node in taken.items() for k, value in sorted(by_node.items())]

    def read_node(self, k: int) -> dict[str, float]:
        """The values of the k-th node, for a checkpoint."""
        return {name: by_node[k] for name, by_node in self._values.items() if k in by_node}

    def load_nodes(self, by_node: Sequence[Mapping[str, float]]) -> None:
        """Restores the results of :meth:`read_node` for all hosted nodes."""
        self._values = {}
        for k, values in enumerate(by_node):
            for name, value in values.items():
                self._values.setdefault(name, {})[k] = value
