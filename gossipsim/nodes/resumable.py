"""The nodes in a checkpoint. Each node is stored apart from the shared state, so any number of processes can resume."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch

from gossipsim.engines.node import SECRET
from gossipsim.nodes.hosted import HostedModels
from gossipsim.nodes.kept import KeptState
from gossipsim.nodes.stepping import StepLedger
from gossipsim.utils.trees import FindTarget, Tree, TreePath


class StateSaver:
    """Saves and restores the other members of `Nodes` between two rounds."""

    def __init__(self, models: HostedModels, ledger: StepLedger, kept: KeptState) -> None:
        self._context = models.context
        self._supervisor = models.supervisor
        self._ledger = ledger
        self._kept = kept

    def read_shared(self) -> Tree:
        """The state between two rounds that is identical on every process. Collective."""
        return self.read_algorithm() | dict(self._supervisor.state_dict())

    def read_algorithm(self) -> dict[str, Tree]:
        """The part of :meth:`read_shared` that needs no communication: step counters and the state of a server."""
        return self._ledger.clock.read_counters() | self._kept.read_server()

    def read_nodes(self) -> list[Tree]:
        """The state of each hosted node between two rounds."""
        trees = [state | self._read_node(k) for k, state in enumerate(self._supervisor.engine.node_states())]
        for (purpose, k), stream in self._context.streams.generators.items():
            if purpose != SECRET:
                trees[k]["streams"][purpose] = stream.get_state()
        return trees

    def _read_node(self, k: int) -> dict[str, Tree]:
        tree: dict[str, Tree] = {
            "x": self._context.X[k],
            "state": {name: rows[k] for name, rows in self._kept.rows.items()},
            "pass": int(self._context.batches.passes[k]),
            "position": int(self._context.batches.positions[k]),
            "not_finite_since": int(self._context.finiteness.since[k]),
            "streams": {},
        }

        # Most runs need none of the following entries.
        if self._ledger.oracle_calls[k].any():
            tree["oracle_calls"] = self._ledger.oracle_calls[k].tolist()
        if self._context.completed_steps is not None:
            tree["completed_steps"] = int(self._context.completed_steps[k])
        if records := self._kept.records.read_node(k):
            tree["records"] = records
        if (sample := self._ledger.sample.read_node(k)) is not None:
            tree["sample"] = sample
        if k in self._ledger.sample.undone_draws:
            tree["undone_draws"] = self._ledger.sample.undone_draws[k]
        if self._ledger.objective.counts[k].any():
            tree["objective_calls"] = self._ledger.objective.counts[k].tolist()
        if mark := int(self._context.finiteness.origins.marks[k]):
            tree["origin"] = mark
        if self._kept.node_optimizers:
            tree["outer"] = self._kept.node_optimizers[k].state_dict()
        return tree

    def list_targets(self) -> list[FindTarget]:
        """Lets a checkpoint be read straight into the rows of each hosted node. :meth:`load` must follow."""
        return [partial(self._find_row, k) for k in range(len(self._context.X))]

    def _find_row(self, k: int, path: TreePath, dtype: torch.dtype, shape: Sequence[int]) -> torch.Tensor | None:
        match path:
            case ("x",):
                return self._context.X[k]
            case ("state", str(name)):
                return self._kept.provide_rows(name, shape[0], dtype)[k]
        return None

    def load(self, shared: Tree, trees: Sequence[Tree]) -> None:
        """Restores states returned by :meth:`read_shared` and :meth:`read_nodes`."""
        self._supervisor.restore_engine(shared, trees)
        self._ledger.clock.load_counters(shared)
        self._context.finiteness.step = self._ledger.clock.step + 1
        self._kept.load_server(shared)

        self._kept.records.load_nodes([tree.get("records", {}) for tree in trees])
        self._ledger.sample.load_nodes([tree.get("sample") for tree in trees])
        self._ledger.sample.undone_draws = {
            k: tree["undone_draws"].cpu() for k, tree in enumerate(trees) if "undone_draws" in tree
        }
        self._context.streams.generators.clear()
        for k, tree in enumerate(trees):
            self._load_node(k, tree)
        self._supervisor.load_node_states(trees)
        self._context.batches.go_to([tree["pass"] for tree in trees], [tree["position"] for tree in trees])

    def _load_node(self, k: int, tree: Tree) -> None:
        self._context.X[k] = tree["x"]
        for name, row in tree["state"].items():
            self._kept.provide_rows(name, len(row), row.dtype)[k] = row
        for purpose, state in tree["streams"].items():
            if purpose != SECRET:  # whoever has a checkpoint of version 0.8 or earlier knows that stream
                self._context.streams.of(purpose, k).set_state(state)
        self._context.finiteness.since[k] = tree["not_finite_since"]
        if self._context.completed_steps is not None:
            self._context.completed_steps[k] = tree["completed_steps"]
        if "origin" in tree:
            self._context.finiteness.origins.load(k, tree["origin"])
        self._ledger.oracle_calls[k] = tree.get("oracle_calls", 0)
        self._ledger.objective.counts[k] = tree.get("objective_calls", 0)
        if self._kept.node_optimizers:
            self._kept.node_optimizers[k].load_state_dict(tree["outer"])
