"""The settings that not every strategy supports, and what a strategy must claim to support each.

The checks before a run, their messages and docs/reference/compatibility.md follow from :data:`REQUIREMENTS`. Conflicts
between settings are in :mod:`gossipsim.builder.compatibility`. Engines declare what they support in
:mod:`gossipsim.engines.support`, and :meth:`~gossipsim.network.Network.problems` checks the graph against a strategy's
`needs`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from typing import NamedTuple

from gossipsim.algorithm.algorithm import Algorithm
from gossipsim.algorithm.optimizers import OptimizerFacts
from gossipsim.config import Issue
from gossipsim.strategies import Claims, GradientTracking


class Setting(NamedTuple):
    """A setting that not every run can have.

    Attributes:
        name: Its name in the manual.
        path: The place in the configuration at which errors are reported.
    """

    name: str
    path: str


class Requirement(NamedTuple):
    """The strategies that support a setting.

    Attributes:
        claim: The condition in the manual's words.
        message: The error for other strategies, with the fields {strategy}, {optimizer} and {closure_remedy}.
        is_fatal: False if other strategies ignore the setting. The message is then a warning.
    """

    setting: Setting
    claim: str
    is_met: Callable[[Claims], bool]
    message: str
    is_fatal: bool = True


COMPRESSION = Setting("`compression`", "network.compression")
LOSSY_LINKS = Setting("drops, absences or churn", "network.links")
LATE_NODES = Setting("absences in round 0", "network.links.params.absences")
ATTACKS = Setting("`byzantine`", "network.byzantine")
FORGED_MESSAGES = Setting("an attack that forges messages", "network.byzantine")
LABEL_FLIP = Setting("`label_flip`", "network.byzantine.attack")
CLOSURE = Setting("optimizer with a closure", "optimizer")
NO_BOUNDED_SET = Setting("no feasible set", "strategy")
NO_LMO = Setting("a set with only a projection", "strategy")
NO_PROJECTION = Setting("a set without a projection", "strategy")
NONSMOOTH = Setting("a set or a regularizer", "strategy")
MIXED_STATE = Setting("mixed optimizer state", "trainer.params.optimizer_state")
PRIVACY = Setting("`privacy`", "trainer.params.privacy")
MERGE = Setting("`merge`", "trainer.params.merge")
PERSONAL = Setting("`personal`", "trainer.params.personal")

INVALID_EPSILON = "epsilon would be invalid, because "

REQUIREMENTS = (
    Requirement(
        COMPRESSION,
        '`over` is "graph" or `compresses_uplink`, without `incompressible` or a `compressor` of its own',
        lambda claims: (
            (claims.over == "graph" or claims.compresses_uplink)
            and not claims.incompressible
            and claims.compressor is None
        ),
        "{strategy} does not use the network's compression; remove it, or use a strategy that does, such as "
        "LocalThenGossip or FedAvg",
    ),
    Requirement(
        LOSSY_LINKS,
        '`needs` does not include "reliable"',
        lambda claims: "reliable" not in claims.needs,
        "{strategy} requires reliable links; remove drop, absences and churn, or use a strategy that tolerates them, "
        "such as LocalThenGossip",
    ),
    Requirement(
        FORGED_MESSAGES,
        '`over` is "graph", or `attackable_uplink`',
        lambda claims: claims.over == "graph" or claims.attackable_uplink,
        "attacks forge messages on the graph, which {strategy} does not use; use FedAvg, or LocalThenGossip, "
        "ClippedGossip or RobustGossip on gossipsim.network.complete",
    ),
    Requirement(
        MIXED_STATE,
        "`full_participation`",
        lambda claims: claims.full_participation,
        '"mixed" is not supported with {strategy}, whose nodes can skip steps; use "local"',
    ),
    Requirement(
        MIXED_STATE,
        '`over` is "graph"',
        lambda claims: claims.over == "graph",
        '"mixed" has no effect: {strategy} does not exchange over the graph',
        is_fatal=False,
    ),
    Requirement(
        CLOSURE,
        "`closure`",
        lambda claims: claims.closure,
        "{optimizer} re-evaluates the gradient, which {strategy} does not support; {closure_remedy}",
    ),
    Requirement(
        NO_BOUNDED_SET,
        '`oracle` is not "lmo"',
        lambda claims: claims.oracle != "lmo",
        "{strategy} needs a bounded feasible set for every parameter; give the problem or the optimizer a constraint",
    ),
    Requirement(
        NO_LMO,
        '`oracle` is not "lmo"',
        lambda claims: claims.oracle != "lmo",
        "{strategy} minimizes over the feasible set, which has no method lmo(g); add one, or use NIDS or PGEXTRA",
    ),
    Requirement(
        NO_PROJECTION,
        '`oracle` is not "prox"',
        lambda claims: claims.oracle != "prox",
        "{strategy} projects onto the feasible set, which has no method project(x); add one, or use DeFW",
    ),
    Requirement(
        NONSMOOTH,
        '`oracle` is not "gradient"',
        lambda claims: claims.oracle != "gradient",
        "{strategy} does not support a feasible set or a regularizer; use NIDS or PGEXTRA",
    ),
    Requirement(
        PRIVACY,
        "no `sarah`",
        lambda claims: claims.sarah is None,
        INVALID_EPSILON + "the strategy needs gradients on whole shards; remove sarah",
    ),
    Requirement(
        PERSONAL,
        "no `oracle`",
        lambda claims: claims.oracle is None,
        "{strategy} takes its steps without the optimizer, so nothing would train the personal parameters; use a "
        "strategy such as LocalThenGossip, GradientTracking or FedAvg",
    ),
    Requirement(
        MERGE,
        "no `server_model`",
        lambda claims: claims.server_model is None,
        "the result of {strategy} is its server_model, which a merge of the nodes does not change; remove merge",
    ),
)


def select_settings(is_used: dict[Setting, object]) -> frozenset[Setting]:
    """The settings whose values are true."""
    return frozenset(setting for setting, value in is_used.items() if value)


def list_network_settings(algorithm: Algorithm) -> frozenset[Setting]:
    """The settings of the section "network" that a run uses."""
    links = algorithm.links
    present = None if links is None else links.present(0, algorithm.nodes, algorithm.seed)
    return select_settings(
        {
            COMPRESSION: algorithm.compressor is not None,
            LOSSY_LINKS: links is not None and links.loses,
            LATE_NODES: present is not None and not present.all(),
            ATTACKS: algorithm.byzantine is not None,
            FORGED_MESSAGES: algorithm.byzantine is not None and not algorithm.flips_labels,
            LABEL_FLIP: algorithm.flips_labels,
        }
    )


def list_optimizer_settings(optimizer: OptimizerFacts) -> frozenset[Setting]:
    """The settings that follow from the optimizer and its problem."""
    return select_settings(
        {
            CLOSURE: optimizer.needs_closure,
            NO_BOUNDED_SET: not all(optimizer.oracles.sets),
            NO_LMO: not all(feasible_set.has_lmo for feasible_set in filter(None, optimizer.oracles.sets)),
            NO_PROJECTION: not optimizer.oracles.has_projection,
            NONSMOOTH: optimizer.oracles.is_nonsmooth,
            PERSONAL: optimizer.personal,
        }
    )


def find_unsupported_settings(
    algorithm: Algorithm, optimizer: OptimizerFacts | None, settings: Set[Setting], *, fatal: bool
) -> Iterator[Issue]:
    """The settings that the strategy refuses if `fatal`, otherwise those that it ignores."""
    remedy = "use LocalThenGossip or GossipThenLocal, or an optimizer without a closure"
    if optimizer is not None and optimizer.lmo_based:  # which those strategies would bias
        remedy = "a line search, backtracking and STORM see only one node's loss, so use ShortStep(L) or 2/(t+2)"
    fields = {"strategy": algorithm.name, "optimizer": optimizer and optimizer.path, "closure_remedy": remedy}
    strategy = algorithm.strategy
    is_plain_tracking = isinstance(strategy, GradientTracking) and not (strategy.momentum or strategy.sarah)
    if algorithm.nodes == 1 and is_plain_tracking:  # a single node tracks its own gradient, which a closure repeats
        settings = settings - {CLOSURE}
    for row in REQUIREMENTS:
        if row.is_fatal == fatal and row.setting in settings and not row.is_met(algorithm.claims):
            yield Issue.at(row.setting.path, row.message.format(**fields), name="unused-setting")
