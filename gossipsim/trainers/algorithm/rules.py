"""The table of settings that do not go together, and the checks that read it.

A constructor checks its own values. A combination is a row of :data:`RULES`: a setting is refused or has no effect,
either with another setting or unless the strategy claims to support it. docs/reference/compatibility.md lists the rows.

Engines declare what they support in :mod:`gossipsim.engines.support`, and :meth:`~gossipsim.network.Network.problems`
checks the graph against a strategy's `needs`.

The last functions list the settings that a run uses. Those that need its data are in
:mod:`gossipsim.experiments.builder.used_settings`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from typing import NamedTuple

from gossipsim.optim.constraints.observed import NEEDS_WHOLE_MATRIX
from gossipsim.spec.config import Issue
from gossipsim.strategies import ADPSGD, Claims, GradientTracking, RelaySGD, RobustGossip
from gossipsim.trainers.algorithm.algorithm import Algorithm
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.utils.named_warnings import explain_no_effect
from gossipsim.utils.spelling import spell_setting

_INVALID_EPSILON = "epsilon would be invalid, because "
_LOADED = "training_step, collate, tokenizer and a model's own loss read their batches from the data set"
_INCOMPARABLE = (
    "eval_samples makes the last evaluation incomparable for patience and keep_best; "
    "give eval_samples and last_eval_samples the same value, or remove them"
)
_NOT_ON_GRAPH = "{strategy} does not exchange over the graph"


class Setting(NamedTuple):
    """A setting that not every run can have.

    Attributes:
        name: Its name in the manual.
        path: The place in the configuration at which errors are reported.
    """

    name: str
    path: str


class Unless(NamedTuple):
    """The claims with which a strategy supports a setting, in the manual's words and as a test."""

    claim: str
    is_met: Callable[[Claims], bool]


class Rule(NamedTuple):
    """A setting that does not go with another one, or with a strategy. Its issue is reported at `setting`.

    Attributes:
        message: The error, or the reason why the setting has no effect. It may have fields of :func:`_name_parts`.
        is_fatal: Whether the run is refused. Otherwise it gets a warning.
        subject: The part of the setting that has no effect, if its place does not say that.
    """

    setting: Setting
    cause: Setting | Unless
    message: str
    is_fatal: bool = True
    subject: str = ""

    def applies(self, settings: Set[Setting], claims: Claims | None) -> bool:
        """Whether a run with these settings breaks the rule. `claims` is None if the strategy is invalid."""
        if self.setting not in settings:
            return False
        if isinstance(self.cause, Setting):
            return self.cause in settings
        return claims is not None and not self.cause.is_met(claims)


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
OBSERVED_ENTRIES = Setting("`ObservedEntries` in a `NuclearBall`", "strategy")
NONSMOOTH = Setting("a set or a regularizer", "strategy")
MIXED_STATE = Setting("mixed optimizer state", "trainer.params.optimizer_state")
PRIVACY = Setting("`privacy`", "trainer.params.privacy")
MERGE = Setting("`merge`", "trainer.params.merge")
PERSONAL = Setting("`personal`", "trainer.params.personal")
DRIFT = Setting("`drift` in `log`", "trainer.params.log")
MIXUP = Setting("`Mixup`", "trainer.params.augment")
SMOOTHING = Setting("`label_smoothing`", "trainer.params.label_smoothing")
EPOCHS = Setting("a length in `epochs`", "trainer.params.epochs")
UNTIL = Setting("`until`", "trainer.params.until")
TOL = Setting("`tol`", "trainer.params.tol")
PATIENCE = Setting("`patience`", "trainer.params.patience")
KEEP_BEST = Setting("`keep_best`", "trainer.params.keep_best")
EVAL_SAMPLES = Setting("`eval_samples` other than `last_eval_samples`", "trainer.params.eval_samples")
TRAINING_FEEDBACK = Setting("a training metric in `until` or `watch`", "trainer.params")
BATCH_STATISTICS = Setting("BatchNorm", "model")
OVERLAPPING_SHARDS = Setting("overlapping shards", "partition")
FEATURE_SHIFT = Setting("`FeatureShift`", "partition")
LOADED_BATCHES = Setting("`training_step`, `collate`, `tokenizer` or a model's own loss", "task")
RANDOM_TRANSFORMS = Setting("random transforms of a data set", "task")
NO_CLASSES = Setting("targets that are not class indices", "task")
SOFTMAX = Setting("a model that ends in a softmax", "model")
DEFAULT_LOSS = Setting("the default loss", "task")
EPSILON = Setting("`epsilon` in `until`", "trainer.params.until")
NO_PRIVACY = Setting("no `privacy`", "trainer.params.privacy")
REMOTE_STATISTICS = Setting("BatchNorm, if each rank loads only its own data", "model")
TOPOLOGY = Setting("`topology`", "network.topology")
WEIGHTS = Setting("mixing weights", "network.weights")
EDGES_ONLY = Setting("`ADPSGD`, `RelaySGD` or `RobustGossip`", "strategy")
ERROR_FEEDBACK = Setting("`error_feedback`", "strategy.params.error_feedback")
NO_COMPRESSION = Setting("no `compression`", "network.compression")
COLLECTIVE = Setting("a `collective` that adds messages", "strategy.params.collective")
ATTACK_TARGET = Setting("`on` of an attack", "network.byzantine.on")
ACTIVE_SET = Setting("away, pairwise or lazy steps on several nodes", "optimizer")
OPTIMIZER_OPTIONS = Setting("an optimizer's options, such as momentum", "optimizer")
PARTITION = Setting("`partition`", "partition")
DATA_PER_NODE = Setting("data per node", "task")
BATCH_SIZE = Setting("another `batch_size`", "trainer.params.batch_size")
OWN_LOADERS = Setting("DataLoaders that define their batches", "task")
WATCH = Setting("`watch`", "trainer.params.watch")
NO_WATCHER = Setting("no `patience`, `keep_best` or `ReduceLROnPlateau`", "trainer.params")
_ON_GRAPH = Unless('`over` is "graph"', lambda claims: claims.over == "graph")

RULES = (
    # Refused together
    Rule(ATTACKS, MERGE, "the final merge would trust the Byzantine nodes; remove trainer.params.merge"),
    Rule(ATTACKS, DRIFT, "drift would include the Byzantine nodes; remove it from trainer.params.log"),
    Rule(LABEL_FLIP, NO_CLASSES, "label_flip needs class indices as targets; use an attack that forges messages"),
    Rule(
        LABEL_FLIP,
        LOADED_BATCHES,
        f"label_flip changes fixed labels, but {_LOADED}; use an attack that forges messages",
    ),
    Rule(
        LABEL_FLIP,
        RANDOM_TRANSFORMS,
        "label_flip changes fixed labels, but a data set with random transforms is read for each batch; move them to "
        "augment",
    ),
    Rule(LABEL_FLIP, OVERLAPPING_SHARDS, "honest nodes would get flipped labels, too; use a disjoint partition"),
    Rule(
        LATE_NODES,
        MIXED_STATE,
        "nodes that are absent in round 0 have no optimizer state to mix; let them leave later, or set "
        'trainer.params.optimizer_state to "local"',
    ),
    Rule(MERGE, UNTIL, "merge needs a run of fixed length; remove until"),
    Rule(MERGE, PATIENCE, "merge needs a run of fixed length; remove patience"),
    Rule(PERSONAL, MERGE, "the final merge would average the personal parameters; remove merge"),
    Rule(PERSONAL, MIXED_STATE, 'their optimizer state would be sent; set optimizer_state to "local"'),
    Rule(PERSONAL, TOL, "tol tests the averaged model, which no node approaches; remove tol, or use until"),
    Rule(EVAL_SAMPLES, PATIENCE, _INCOMPARABLE),
    Rule(EVAL_SAMPLES, KEEP_BEST, _INCOMPARABLE),
    Rule(
        PRIVACY,
        BATCH_STATISTICS,
        _INVALID_EPSILON + "the model computes statistics across samples; use GroupNorm or LayerNorm",
    ),
    Rule(PRIVACY, MIXUP, _INVALID_EPSILON + "augment mixes samples; remove Mixup"),
    Rule(PRIVACY, CLOSURE, _INVALID_EPSILON + "the optimizer reads the loss; use one without a closure"),
    Rule(PRIVACY, OVERLAPPING_SHARDS, _INVALID_EPSILON + "the shards have a sample twice; use a disjoint partition"),
    Rule(
        PRIVACY,
        TRAINING_FEEDBACK,
        _INVALID_EPSILON + "a metric of the training data, which has no noise, decides on the model; use one of a "
        "validation set",
    ),
    Rule(
        SMOOTHING,
        LOADED_BATCHES,
        "label_smoothing does not reach the loss with training_step, collate, tokenizer or a model's own loss; remove "
        "it, and call F.cross_entropy(..., label_smoothing=...) in training_step or loss",
    ),
    Rule(FEATURE_SHIFT, LOADED_BATCHES, f"FeatureShift changes fixed inputs, but {_LOADED}; use per_node instead"),
    Rule(
        FEATURE_SHIFT,
        RANDOM_TRANSFORMS,
        "FeatureShift changes fixed inputs, but a data set with random transforms is read for each batch; move them to "
        "augment, or use per_node instead",
    ),
    Rule(
        SOFTMAX,
        DEFAULT_LOSS,
        "its outputs are probabilities, but the default loss (cross-entropy) expects logits; leave out the softmax, or "
        "pass loss=lambda p, y: F.nll_loss(p.log(), y). If the outputs are meant as logits, pass loss=F.cross_entropy",
    ),
    Rule(EPSILON, NO_PRIVACY, "epsilon needs trainer.params.privacy"),
    Rule(
        MERGE,
        REMOTE_STATISTICS,
        "it computes BatchNorm statistics from the samples of all nodes, but each rank has only its own; leave "
        "merge out, use GroupNorm, or give all ranks all data with gossipsim.per_node([...])",
    ),
    # Refused by some strategies
    Rule(
        COMPRESSION,
        Unless(
            '`over` is "graph" or `compresses_uplink`, without `incompressible` or a `compressor` of its own',
            lambda claims: (
                (claims.over == "graph" or claims.compresses_uplink)
                and not claims.incompressible
                and claims.compressor is None
            ),
        ),
        "{strategy} does not use the network's compression; remove it, or use a strategy that does, such as "
        "LocalThenGossip or FedAvg",
    ),
    Rule(
        LOSSY_LINKS,
        Unless('`needs` does not include "reliable"', lambda claims: "reliable" not in claims.needs),
        "{strategy} requires reliable links; remove drop, absences and churn, or use a strategy that tolerates them, "
        "such as LocalThenGossip",
    ),
    Rule(
        FORGED_MESSAGES,
        Unless(
            '`over` is "graph", or `attackable_uplink`',
            lambda claims: claims.over == "graph" or claims.attackable_uplink,
        ),
        "attacks forge messages on the graph, which {strategy} does not use; use FedAvg, or LocalThenGossip, "
        "ClippedGossip or RobustGossip on gossipsim.network.complete",
    ),
    Rule(
        MIXED_STATE,
        Unless("`full_participation`", lambda claims: claims.full_participation),
        '"mixed" is not supported with {strategy}, whose nodes can skip steps; use "local"',
    ),
    Rule(
        CLOSURE,
        Unless("`closure`", lambda claims: claims.closure),
        "{optimizer} re-evaluates the gradient, which {strategy} does not support; {closure_remedy}",
    ),
    Rule(
        NO_BOUNDED_SET,
        Unless('`oracle` is not "lmo"', lambda claims: claims.oracle != "lmo"),
        "{strategy} needs a bounded feasible set for every parameter; give the problem or the optimizer a constraint",
    ),
    Rule(
        NO_LMO,
        Unless('`oracle` is not "lmo"', lambda claims: claims.oracle != "lmo"),
        "{strategy} minimizes over the feasible set, which has no method lmo(g); add one, or use NIDS or PGEXTRA",
    ),
    Rule(
        OBSERVED_ENTRIES,
        Unless('`oracle` is not "prox"', lambda claims: claims.oracle != "prox"),
        f"{{strategy}} projects onto the feasible set. That {NEEDS_WHOLE_MATRIX}, or DeFW",
    ),
    Rule(
        NO_PROJECTION,
        Unless('`oracle` is not "prox"', lambda claims: claims.oracle != "prox"),
        "{strategy} projects onto the feasible set, which has no method project(x); add one, or use DeFW",
    ),
    Rule(
        NONSMOOTH,
        Unless('`oracle` is not "gradient"', lambda claims: claims.oracle != "gradient"),
        "{strategy} does not support a feasible set or a regularizer; use NIDS or PGEXTRA",
    ),
    Rule(
        PRIVACY,
        Unless("no `sarah`", lambda claims: claims.sarah is None),
        _INVALID_EPSILON + "the strategy needs gradients on whole shards; remove sarah",
    ),
    Rule(
        PERSONAL,
        Unless("no `oracle`", lambda claims: claims.oracle is None),
        "{strategy} takes its steps without the optimizer, so nothing would train the personal parameters; use a "
        "strategy such as LocalThenGossip, GradientTracking or FedAvg",
    ),
    Rule(
        MERGE,
        Unless("no `server_model`", lambda claims: claims.server_model is None),
        "the result of {strategy} is its server_model, which a merge of the nodes does not change; remove merge",
    ),
    Rule(
        EPOCHS,
        Unless("no `counts_updates`", lambda claims: not claims.counts_updates),
        "the clients of {strategy} work at their own pace, so it has no epochs; set steps, which counts the updates of "
        "the server, or a budget",
    ),
    # Without effect
    Rule(TOPOLOGY, _ON_GRAPH, _NOT_ON_GRAPH, is_fatal=False),
    Rule(WEIGHTS, _ON_GRAPH, _NOT_ON_GRAPH, is_fatal=False),
    Rule(MIXED_STATE, _ON_GRAPH, _NOT_ON_GRAPH, is_fatal=False),
    Rule(WEIGHTS, EDGES_ONLY, "{strategy} uses only the edges, apart from zeros", is_fatal=False),
    Rule(
        PERSONAL,
        Unless('`over` is not "none"', lambda claims: claims.over != "none"),
        "{strategy} sends no parameters",
        is_fatal=False,
    ),
    Rule(ERROR_FEEDBACK, NO_COMPRESSION, "no message is compressed; set {compression}", is_fatal=False),
    Rule(COLLECTIVE, COMPRESSION, "compressed messages cannot be added on their way", is_fatal=False),
    Rule(ATTACK_TARGET, LABEL_FLIP, "label_flip forges nothing", is_fatal=False),
    Rule(
        ACTIVE_SET,
        Unless(
            '`over` is "complete" or "none", with `full_participation`',
            lambda claims: claims.over in ("complete", "none") and claims.full_participation,
        ),
        "each exchange resets the active set, so the next step is that of plain Frank-Wolfe; only AllReduce keeps it",
        is_fatal=False,
        subject="{active_set}",
    ),
    Rule(
        OPTIMIZER_OPTIONS,
        Unless("no `oracle`", lambda claims: claims.oracle is None),
        "{strategy} takes its own steps",
        is_fatal=False,
        subject="{options}",
    ),
    Rule(PARTITION, DATA_PER_NODE, "each node has its own data", is_fatal=False),
    Rule(BATCH_SIZE, OWN_LOADERS, "the DataLoaders define their batches", is_fatal=False),
    Rule(WATCH, NO_WATCHER, "only patience, keep_best and ReduceLROnPlateau read it", is_fatal=False),
)


def find_refusals(
    algorithm: Algorithm | None, optimizer: OptimizerFacts | None, settings: Set[Setting]
) -> Iterator[Issue]:
    """An error for each rule that refuses these settings. An invalid part is None."""
    claims = None if algorithm is None else algorithm.claims
    for rule in RULES:
        if rule.is_fatal and rule.applies(settings, claims) and not _is_exempt(rule, algorithm):
            yield Issue.at(rule.setting.path, rule.message.format(**_name_parts(algorithm, optimizer)))


def warn_without_effect(
    algorithm: Algorithm, optimizer: OptimizerFacts, settings: Set[Setting], *, has_other_strategies: bool
) -> Iterator[Issue]:
    """A warning for each setting that has no effect.

    Args:
        has_other_strategies: Whether the strategy is swept. A shared setting that it ignores is then meant for the
            others, as a graph is if `FedAvg` is their baseline.
    """
    for rule in RULES:
        if rule.is_fatal or not rule.applies(settings, algorithm.claims) or _is_exempt(rule, algorithm):
            continue
        if has_other_strategies and rule.setting in (TOPOLOGY, WEIGHTS, PERSONAL):
            continue
        names = _name_parts(algorithm, optimizer)
        path = rule.setting.path
        yield Issue.at(path, explain_no_effect(path, rule.message.format(**names), rule.subject.format(**names)))


def _is_exempt(rule: Rule, algorithm: Algorithm | None) -> bool:
    """Whether a single node makes the rule void."""
    if algorithm is None or algorithm.nodes > 1:
        return False
    strategy = algorithm.strategy
    if rule.setting == CLOSURE and isinstance(strategy, GradientTracking):
        return not (strategy.momentum or strategy.sarah)  # it tracks its own gradient, which a closure repeats
    return rule.setting == ACTIVE_SET


def _name_parts(algorithm: Algorithm | None, optimizer: OptimizerFacts | None) -> dict[str, str | None]:
    """The fields of the messages."""
    remedy = "use LocalThenGossip or GossipThenLocal, or an optimizer without a closure"
    if optimizer is not None and optimizer.lmo_based:  # which those strategies would bias
        remedy = "a line search, backtracking and STORM see only one node's loss, so use ShortStep(L) or 2/(t+2)"
    names: dict[str, str | None] = {"closure_remedy": remedy, "compression": spell_setting(COMPRESSION.path)}
    if algorithm is not None:
        names["strategy"] = algorithm.name
    if optimizer is not None:
        names |= {"optimizer": optimizer.path, "active_set": optimizer.active_set}
        names["options"] = ", ".join(optimizer.options)
    return names


def select_settings(is_used: dict[Setting, object]) -> frozenset[Setting]:
    """The settings whose values are true."""
    return frozenset(setting for setting, value in is_used.items() if value)


def list_network_settings(algorithm: Algorithm) -> frozenset[Setting]:
    """The settings of the network and the strategy that a run uses."""
    links = algorithm.links
    present = None if links is None else links.present(0, algorithm.nodes, algorithm.seed)
    claims = algorithm.claims
    adds_messages = claims.with_compression().collective != claims.collective
    return select_settings(
        {
            COMPRESSION: algorithm.compressor is not None,
            NO_COMPRESSION: algorithm.compressor is None,
            ERROR_FEEDBACK: claims.compresses_uplink and getattr(algorithm.strategy, "error_feedback", False),
            COLLECTIVE: adds_messages and not algorithm.has_default_collective,
            EDGES_ONLY: isinstance(algorithm.strategy, ADPSGD | RelaySGD | RobustGossip),
            LOSSY_LINKS: links is not None and links.loses,
            LATE_NODES: present is not None and not present.all(),
            ATTACKS: algorithm.byzantine is not None,
            FORGED_MESSAGES: algorithm.byzantine is not None and not algorithm.flips_labels,
            LABEL_FLIP: algorithm.flips_labels,
            ATTACK_TARGET: (algorithm.network_spec.get("byzantine") or {}).get("on"),
        }
    )


def list_optimizer_settings(optimizer: OptimizerFacts) -> frozenset[Setting]:
    """The settings that follow from the optimizer and its problem."""
    return select_settings(
        {
            CLOSURE: optimizer.needs_closure,
            NO_BOUNDED_SET: not all(optimizer.oracles.sets),
            NO_LMO: not all(feasible_set.has_lmo for feasible_set in filter(None, optimizer.oracles.sets)),
            OBSERVED_ENTRIES: optimizer.oracles.has_observed_entries,
            NO_PROJECTION: not (optimizer.oracles.has_projection or optimizer.oracles.has_observed_entries),
            NONSMOOTH: optimizer.oracles.is_nonsmooth,
            PERSONAL: optimizer.personal,
            ACTIVE_SET: optimizer.active_set,
            OPTIMIZER_OPTIONS: optimizer.options,
        }
    )
