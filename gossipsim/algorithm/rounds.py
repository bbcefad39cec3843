"""The rounds of a strategy: its local steps and its exchange, among the nodes that are online.

This is the loop's inner part, and the same for every caller: the trainer, `Decentralized` and dry runs. They get a
:class:`RoundRunner` from `Algorithm.start`, and call `run_round` until the step clock has reached their last step.
"""

from __future__ import annotations

import hashlib
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch

from gossipsim.algorithm.global_draws import GlobalDraws, describe_global_draws, is_built_in
from gossipsim.algorithm.personal import Personalized
from gossipsim.compression import Compressor
from gossipsim.mixing import Mix
from gossipsim.network import Byzantine, Links, Network
from gossipsim.nodes import Node, Nodes
from gossipsim.nodes.personal import Personal
from gossipsim.strategies.server_buffers import share_with_model
from gossipsim.strategies.strategy import Strategy
from gossipsim.utils.torch_private import get_version
from gossipsim.utils.trees import PackedTrees, Tree, is_tree
from gossipsim.world import World

SECOND_MOMENTS = frozenset({"exp_avg_sq", "max_exp_avg_sq", "exp_inf", "square_avg", "acc_delta", "sum", "variance"})
"""Names of optimizer state that must not be negative."""


def connect(
    nodes: Nodes,
    network: Network,
    links: Links | None,
    compressor: Compressor | None,
    byzantine: Byzantine | None = None,
) -> Mix:
    """The exchange between these nodes. If computing takes simulated time, they pay for their work. Collective."""
    compress = None if compressor is None else nodes.make_compression(compressor)
    mix = Mix(nodes.world, network, links, nodes.recipe.seed, compress, byzantine=byzantine)
    if mix.clock is not None and mix.clock.computes:
        nodes.charge_work_to(mix.clock)
    return mix


class RoundRunner:
    """A strategy that has been started on the nodes of this process. Creating it calls the strategy's `init`.

    Args:
        personal: The parameters and buffers that the strategy does not see.
        mixes_state: Average the optimizer state whenever parameters are exchanged.

    Attributes:
        strategy: The strategy as it was given.
        name: The name of its class.
        state: Saves and restores its attributes.
        draws: Watches the global random generators.
    """

    def __init__(self, strategy: Strategy, nodes: Nodes, mix: Mix, personal: Personal, *, mixes_state: bool) -> None:
        self.nodes = nodes
        self.mix = mix
        self.strategy = getattr(strategy, "__wrapped__", strategy)  # injected faults wrap it
        self.name = type(self.strategy).__name__
        self.draws = GlobalDraws(self.strategy)
        self._personalized: Strategy = Personalized(strategy, personal) if personal else strategy
        self._mixes_state = mixes_state
        nodes.step_clock.strategy_name = self.name
        self.used_earlier: list[str] | None = []  # the operations before the run was resumed; None if they are unknown
        mix.share_buffers = partial(share_with_model, nodes)
        # A user's own loop runs within the rounds, and the global generators stay its own.
        self._seeds_draws = self.draws.is_enabled and nodes.engine.get_users_model() is None
        with self._seed_draws(-1):
            self._personalized.init(nodes, mix)
        self.state = StrategyState(self.strategy)

    def _seed_draws(self, round_: int) -> AbstractContextManager[None]:
        return self.draws.seed(self.nodes, round_) if self._seeds_draws else nullcontext()

    def run_round(self) -> None:
        """Runs one round of the strategy on the nodes that are online; without any, the round passes idle.

        Raises:
            OutOfSteps: The run has ended within the round.
            ValueError: The run would never end.
        """
        nodes = self.nodes
        mix = self.mix
        nodes.step_clock.begin_round(mix.round)
        earlier_exchanges = mix.exchanges

        # Strategies need no code for absent nodes: whatever they write to the rows of these nodes is undone.
        if mix.complete:
            self._run_strategy()
        elif mix.present.any():
            with nodes.without(~mix.present):
                self._run_strategy()
            if mix.clock is not None:
                mix.clock.pass_by(~mix.present)

        if self._mixes_state and mix.exchanges > earlier_exchanges:
            mix_optimizer_state(nodes, mix)
        mix.round += 1
        nodes.step_clock.end_round()

    def _run_strategy(self) -> None:
        """Calls the strategy's `round`, and ends its step if the round is one."""
        nodes = self.nodes
        clock = nodes.step_clock

        # A strategy that never calls `apply` shows its steps only by writing to the rows.
        mark = None if clock.knows_stepping else RowsMark(nodes)

        watching = self.draws.watch(nodes) if self.draws.is_due() else nullcontext()
        with self._seed_draws(self.mix.round), watching:
            self._personalized.round(nodes, self.mix)

        def only_initializes() -> bool:
            assert mark is not None
            return not mark.has_write() and nodes.has_state

        if clock.is_round_a_step(only_initializes):
            nodes.end_step()

    def list_used_operations(self) -> set[str] | None:
        """The operations so far that give a setting its effect. None after a checkpoint that does not list them."""
        if self.used_earlier is None:
            return None
        used = {*self.used_earlier, *self.nodes.used, *self.mix.used, *getattr(self.mix.compress, "used", ())}
        if self.nodes.has_applied:
            used.add("apply")
        return used

    def gather_warnings(self) -> list[str]:
        """The warnings about the rounds so far. Collective."""
        nodes = self.nodes
        warnings = []
        if nodes.step_clock.warning is not None:
            warnings.append(nodes.step_clock.warning)
        if self.state.lost:
            warnings.append(
                f"the run has resumed without the attributes {', '.join(self.state.lost)} of {self.name}, which belong "
                "to the nodes of one process; keep them in nodes.rows(name), and train again"
            )
        if not self.draws.is_enabled:  # built-in strategies are tested for the following mistakes
            return warnings
        if nodes.holds_anywhere(self.draws.has_drawn):
            warnings.append(describe_global_draws(self.name))
        requests = nodes.world.share_numbers(torch.full((len(nodes), 1), nodes.oracle_requests))
        if requests.min() < requests.max():
            warnings.append(
                f"{self.name} calls grad, loss, hvp, lmo or prox more often in some processes than in others, so "
                "counts such as function_evals, and sim_time, depend on the number of processes; loop with "
                "`while nodes.any(flags)`, and select the nodes with `nodes.only(flags)`"
            )
        return warnings


class RowsMark:
    """Shows whether the rows have changed since it was created, without a copy of them. Its methods are collective."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._version = get_version(nodes.X)
        self._norms = self._measure_norms()

    def _measure_norms(self) -> torch.Tensor:
        norms: torch.Tensor = torch.linalg.vector_norm(self._nodes.X.detach(), dim=1).nan_to_num()
        return norms

    def has_change(self) -> bool:
        """Whether the row of any node has other values."""
        return self._nodes.holds_anywhere(not torch.equal(self._measure_norms(), self._norms))

    def has_write(self) -> bool:
        """Whether any row has been written to.

        The version counts even writes of equal values, as at a fixed point. The norms show writes that bypass it,
        through numpy or a node's parameters.
        """
        return self._nodes.holds_anywhere(get_version(self._nodes.X) != self._version) or self.has_change()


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


# The state that a user's strategy keeps in its own attributes, such as a penalty that decays.
#
# Checkpoints have its `state_dict()`. Without that method, they have the attributes that have changed since `init` and
# are numbers, texts, tensors or containers of these. An attribute that differs between processes belongs to the hosted
# nodes, and no other layout could continue from it. It is left out, and a resumed run warns.


class StrategyState:
    """Saves and restores the attributes of a strategy. Create it after the strategy's `init`.

    Attributes:
        lost: The attributes that a checkpoint could not restore.
    """

    def __init__(self, strategy: Any) -> None:
        self._strategy = strategy
        self._has_own_methods = hasattr(strategy, "state_dict")
        self._initial_digests = self._digest_attributes()
        self.lost: list[str] = []

    def _digest_attributes(self) -> dict[str, str]:
        if self._has_own_methods or is_built_in(self._strategy):
            return {}
        digests = {}
        for name, value in getattr(self._strategy, "__dict__", {}).items():
            if is_tree(value):
                packed = PackedTrees.of([value])
                digests[name] = hashlib.sha256(packed.skeletons[0].encode() + packed.rows.numpy().tobytes()).hexdigest()
        return digests

    def state_dict(self, world: World | None = None) -> Tree:
        """The state between two rounds.

        Args:
            world: The processes that must all be able to load it; the call is then collective. None: only this one.
        """
        if self._has_own_methods:
            return self._strategy.state_dict()
        if is_built_in(self._strategy):
            return {}
        digests = self._digest_attributes()
        changed = {name: digest for name, digest in digests.items() if digest != self._initial_digests.get(name)}
        by_rank = [changed] if world is None else world.all_gather_json(changed)
        names = sorted({name for of_rank in by_rank for name in of_rank})
        shared = [name for name in names if len({of_rank.get(name) for of_rank in by_rank}) == 1]
        return {
            "attributes": {name: getattr(self._strategy, name) for name in shared},
            "lost": sorted({*self.lost, *names}.difference(shared)),
        }

    def load_state_dict(self, state: Tree) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        if hasattr(self._strategy, "load_state_dict"):
            self._strategy.load_state_dict(state)
        if self._has_own_methods:
            return
        self.lost = list(state.get("lost", ()))
        for name, value in state.get("attributes", {}).items():
            current = getattr(self._strategy, name, None)
            if not (isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor)):
                setattr(self._strategy, name, value)
            elif current.shape == value.shape:
                current.detach().copy_(value)  # in place, since it may be a view of the rows
            elif current.ndim > 1 and current.shape[1:] == value.shape[1:]:  # rows of another number of hosted nodes
                self.lost.append(name)
            else:
                setattr(self._strategy, name, value.to(current.device))
