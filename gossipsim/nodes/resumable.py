"""The nodes in a checkpoint. Each node is stored apart from the shared state, so any number of processes can resume."""

from __future__ import annotations

from collections.abc import Sequence

from gossipsim.nodes.stepping import SteppingNodes
from gossipsim.utils.trees import Tree


class ResumableNodes(SteppingNodes):
    """Nodes whose state between two rounds can be saved and restored."""

    def state_dict(self) -> Tree:
        """The state between two rounds that is identical on every process. Collective."""
        return self.algorithm_state_dict() | dict(self._supervisor.state_dict())

    def algorithm_state_dict(self) -> dict[str, Tree]:
        """The part of :meth:`state_dict` that needs no communication: step counters and the state of a server."""
        return self.step_clock.read_counters() | self._kept.read_server()

    def node_states(self) -> list[Tree]:
        """The state of each hosted node between two rounds."""
        trees = [engine_state | self._read_node(k) for k, engine_state in enumerate(self.engine.node_states())]
        for (purpose, k), stream in self.streams.generators.items():
            trees[k]["streams"][purpose] = stream.get_state()
        return trees

    def _read_node(self, k: int) -> dict[str, Tree]:
        tree: dict[str, Tree] = {
            "x": self.X[k],
            "state": {name: rows[k] for name, rows in self._kept.rows.items()},
            "pass": int(self.batches.passes[k]),
            "position": int(self.batches.positions[k]),
            "not_finite_since": int(self.finiteness.since[k]),
            "streams": {},
        }

        # Most runs need none of the following entries.
        if self.oracle_calls[k].any():
            tree["oracle_calls"] = self.oracle_calls[k].tolist()
        if records := self.records.read_node(k):
            tree["records"] = records
        if (sample := self.sample.read_node(k)) is not None:
            tree["sample"] = sample
        if self.objective.counts[k].any():
            tree["objective_calls"] = self.objective.counts[k].tolist()
        if self._kept.node_optimizers:
            tree["outer"] = self._kept.node_optimizers[k].state_dict()
        return tree

    def load_state_dict(self, shared: Tree, trees: Sequence[Tree]) -> None:
        """Restores states returned by :meth:`state_dict` and :meth:`node_states`."""
        # The engine comes first: if it is replaced, the new one resets the rows.
        self._supervisor.restore_engine(shared, trees)
        self.step_clock.load_counters(shared)
        self.finiteness.step = self.step + 1
        self._kept.load_server(shared)

        self.records.load_nodes([tree.get("records", {}) for tree in trees])
        self.sample.load_nodes([tree.get("sample") for tree in trees])
        self.streams.generators.clear()
        for k, tree in enumerate(trees):
            self._load_node(k, tree)
        self._supervisor.load_node_states(trees)
        self.batches.go_to([tree["pass"] for tree in trees], [tree["position"] for tree in trees])

    def _load_node(self, k: int, tree: Tree) -> None:
        self.X[k] = tree["x"]
        for name, row in tree["state"].items():
            self._kept.provide_rows(name, len(row), row.dtype)[k] = row
        for purpose, state in tree["streams"].items():
            self.streams.of(purpose, k).set_state(state)
        self.finiteness.since[k] = tree["not_finite_since"]
        self.oracle_calls[k] = tree.get("oracle_calls", 0)
        self.objective.counts[k] = tree.get("objective_calls", 0)
        if self._kept.node_optimizers:
            self._kept.node_optimizers[k].load_state_dict(tree["outer"])
