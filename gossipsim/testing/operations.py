"""Observes the operations of a user's strategy, which decide whether some laws apply."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, cast

from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.strategies import Strategy
from gossipsim.testing.rounds import states
from gossipsim.trainers.algorithm.global_draws import is_built_in

LOGGED_ROUNDS = 3

_NODE_OPERATIONS = ("grad", "loss", "hvp", "forward", "repeat_epochs", "server", "move_decay")
_MIX_OPERATIONS = ("gather", "to_server", "begin_through_server")


class Operations(NamedTuple):
    """What a strategy does beyond one gradient per step and messages to its neighbors. All false for built-in ones.

    Attributes:
        has_further_oracles: It calls `loss`, `hvp` or a function of its own, or takes several gradients per step.
        needs_more_than_batches: It calls `hvp`, a function of its own, or an oracle on the shard or on validation data.
        names_peers: It chooses senders or receivers by their IDs.
        gathers_sparse_rows: It gathers messages with a mask.
        takes_epochs: It calls `repeat_epochs`.
        keeps_server_state: It has vectors on a server, which a single node then has too.
    """

    has_further_oracles: bool = False
    needs_more_than_batches: bool = False
    names_peers: bool = False
    gathers_sparse_rows: bool = False
    takes_epochs: bool = False
    keeps_server_state: bool = False


def find_operations(parts: Parts) -> Operations:
    """Runs some rounds of the strategy, and returns what it has called."""
    if is_built_in(parts.strategy):
        return Operations()
    spy = _Spy(parts.strategy)
    *_, (nodes, _) = states(parts, LOGGED_ROUNDS, strategy=cast(Strategy, spy))
    names = [name for name, _ in spy.calls]
    given = {key for _, arguments in spy.calls for key, value in arguments.items() if value is not None}
    reads_sets = any(arguments.get("data", "batch") != "batch" for _, arguments in spy.calls)
    # A further gradient in every round but the first, which has no earlier point to compare with.
    has_further_gradients = names.count("grad") >= nodes.step + LOGGED_ROUNDS - 1
    calls_functions = "forward" in names or "loss" in given
    return Operations(
        has_further_oracles="loss" in names or "hvp" in names or has_further_gradients or calls_functions,
        needs_more_than_batches="hvp" in names or reads_sets or calls_functions,
        names_peers=bool(given & {"peers", "to"}),
        gathers_sparse_rows="mask" in given,
        takes_epochs="repeat_epochs" in names,
        keeps_server_state="server" in names,
    )


def moves_decay(parts: Parts) -> bool:
    """Whether the strategy takes clipping and the weight decay of SGD into its own momentum."""
    spy = _Spy(parts.strategy)
    deque(states(parts, 1, strategy=cast(Strategy, spy)), maxlen=0)
    return any(name == "move_decay" for name, _ in spy.calls)


def count_last_clients(parts: Parts, rounds: int) -> int | None:
    """The nodes that send to a server in the last of these rounds; None if the strategy sends nothing to one."""
    spy = _Spy(parts.strategy)
    clients = None
    for _, mix in states(parts, rounds, strategy=cast(Strategy, spy)):
        masks = [arguments["taking_part"] for _, arguments in spy.calls if "taking_part" in arguments]
        if masks:
            online = parts.links and parts.links.present(mix.round - 1, parts.count, parts.run.seed)
            clients = int((masks[-1] if online is None else masks[-1] & online).sum())
    return clients


class _Spy:
    """A strategy whose calls of some operations are logged, with their arguments by name."""

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self.round = strategy.round
        self.calls: list[tuple[str, dict[str, Any]]] = []

    def init(self, nodes: Nodes, mix: Mix) -> None:
        for owner, names in ((nodes, _NODE_OPERATIONS), (mix, _MIX_OPERATIONS)):
            for name in names:
                setattr(owner, name, partial(self._log_call, getattr(owner, name)))
        self._strategy.init(nodes, mix)

    def _log_call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self.calls.append((method.__name__, inspect.signature(method).bind(*args, **kwargs).arguments))
        return method(*args, **kwargs)
