"""Corrections: fixes that change the results of some runs, but not their keys.

A stored run has the corrections up to its revision, and those that its fingerprint lists. If it lacks one that affects
it, it still opens, but it is not reused, resumed or continued, and it is a cell of its own in tables.

To add a correction, add a row to :data:`CORRECTIONS`. All corrections of a release have one revision, which is
:data:`gossipsim.compat.revisions.REVISION`. The first one raises it.

A condition reads the run's settings, and may be coarse. If the settings do not tell, name a `detector` of
:mod:`gossipsim.compat.detectors` that observes the run. The corrected code keeps no record of what it would have done.
Conditions and detectors run only if a stored run of an earlier revision is met.

`gs.load` reads this module, so it must not import torch.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from gossipsim.config import Origins, RunSpec
from gossipsim.config.runs import SECTIONS
from gossipsim.results import RESULT_STATES
from gossipsim.results.cells import Run, read_local_nodes
from gossipsim.results.existing import StoredRun, read_stored_run, read_stored_runs
from gossipsim.results.networks import name_graph_replacement
from gossipsim.spec.build import iter_specs
from gossipsim.utils.named_warnings import WarningText


class Settings:
    """The settings of a run that conditions read. Params that the user has not given are absent.

    Attributes:
        strategy: The class name of a built-in strategy; None for any other.
        spec: The whole run.
    """

    def __init__(self, spec: RunSpec) -> None:
        path = spec.strategy["class"]
        is_built_in = path.startswith("gossipsim.") and not path.startswith("gossipsim.given.")
        self.strategy: str | None = path.rpartition(".")[2] if is_built_in else None
        self.strategy_params: Mapping[str, Any] = spec.strategy.get("params", {})
        self.trainer_params: Mapping[str, Any] = spec.trainer["params"]
        self.spec = spec


@dataclass(frozen=True)
class Correction:
    """A fix that changes results. It affects a run if its condition holds, and its detector agrees.

    Attributes:
        name: Its name in run.json, which never changes.
        revision: The first revision that has it.
        text: What the corrected code does, for messages.
        condition: It may be coarse: a run that it includes needlessly is only trained again.
        detector: The name of a function in :mod:`gossipsim.compat.detectors`. It may build and try the run.
        faulty_since: The first revision that has the fault.
        changes_values: False if it only adds missing metrics. Runs with and without it may then be averaged.
        changes_training: False if it only corrects measurements. The manual then calls the final parameters valid.
        is_listed: Whether the fingerprint of every new run that it affects lists it. Joins then need no condition.
    """

    name: str
    revision: int
    text: str
    condition: Callable[[Settings], object] = lambda run: True
    detector: str | None = None
    faulty_since: int = 0
    changes_values: bool = True
    changes_training: bool = True
    is_listed: bool = False

    def is_missing_in(self, revision: int) -> bool:
        """Whether the code of a revision has the fault."""
        return self.faulty_since <= revision < self.revision

    def affects(self, run: RunSpec) -> bool:
        """Whether the run has another result without this correction."""
        if not self.condition(Settings(run)):
            return False
        if self.detector is None:
            return True
        detect = resolve_name(f"gossipsim.compat.detectors:{self.detector}")
        return bool(detect(run))


# The last runs of revision 0 list the corrections of revision 1 that affect them. A wider condition would therefore
# refuse runs that are correct.
CORRECTIONS = (
    Correction(
        "first_gradient",
        revision=1,
        text="DeFW and DeMuon mix the first gradient",
        condition=lambda run: run.strategy in ("DeFW", "DeMuon") and run.spec.network["nodes"] != 1,
    ),
    Correction(
        "roles",
        revision=1,
        text="Muon and Scion assign roles by module type and call order",
        detector="has_other_roles",
    ),
    Correction(
        "tied_lora",
        revision=1,
        text="LoRA leaves out tied layers by default",
        detector="has_tied_lora",
    ),
    Correction(
        "frozen_norms",
        revision=1,
        text="the final merge keeps the statistics of frozen BatchNorm layers",
        condition=lambda run: run.trainer_params.get("merge"),
        detector="has_frozen_norms",
    ),
    Correction(
        "model_loss",
        revision=1,
        text="a model that takes labels has its own loss, and metrics with the same shift over all tokens",
        detector="uses_model_loss",
    ),
    Correction(
        "entries",
        revision=1,
        text="all entries of the samples reach a model with **kwargs",
        detector="passes_keywords",
    ),
    Correction(
        "perplexity",
        revision=1,
        text="the perplexity of a large set is the exponential of its loss",
        detector="splits_text",
        changes_training=False,
    ),
    Correction(
        "noloco_momentum",
        revision=1,
        text="NoLoCo's default outer momentum is 0.5",
        condition=lambda run: run.strategy == "NoLoCo" and "outer_momentum" not in run.strategy_params,
    ),
    Correction(
        "motef_start",
        revision=1,
        text="MoTEF starts its momentum and its tracker at the first gradient",
        condition=lambda run: run.strategy == "MoTEF" and run.strategy_params.get("momentum") != 0,
    ),
    Correction(
        "private_class_weights",
        revision=1,
        text="privacy keeps the class weights of the loss",
        condition=lambda run: run.trainer_params.get("privacy"),
        detector="has_class_weights",
    ),
    Correction(
        "ignore_index",
        revision=1,
        text="metrics leave out the ignore_index of the loss",
        detector="has_own_ignore_index",
        changes_training=False,
    ),
    Correction(
        "whole_sets",
        revision=1,
        text="losses and metrics that are measured in parts equal those of the whole set",
        detector="has_uneven_parts",
        changes_training=False,
    ),
    Correction(
        "scores",
        revision=1,
        text="torchmetrics gets the softmax of the outputs if the loss smooths labels or leaves out class 0",
        condition=lambda run: run.spec.metrics or run.spec.task["params"].get("metrics"),
        detector="has_unusual_cross_entropy",
        changes_training=False,
    ),
    Correction(
        "one_sample",
        revision=1,
        text="further gradients of a step repeat its random draws and leave the model's buffers alone",
        condition=lambda run: not run.trainer_params.get("privacy"),
        detector="repeats_sample",
    ),
    Correction(
        "any_width",
        revision=1,
        text="messages of any width are compressed",
        condition=lambda run: run.spec.network.get("compression"),
        detector="compresses_other_widths",
    ),
    Correction(
        "server_buffers",
        revision=1,
        text="a server's model includes its buffers",
        detector="averages_buffers",
    ),
    Correction(
        "text_ends",
        revision=1,
        text="texts have one start token and one end token, and completions are tokenized with their prompts",
        detector="changes_text_ends",
    ),
    Correction(
        "padding_token",
        revision=1,
        text="a classifier has the padding token of the tokenizer",
        detector="replaces_padding",
    ),
    Correction(
        "class_order",
        revision=1,
        text="a published head keeps its order of classes",
        detector="reorders_classes",
    ),
    Correction(
        "text_entries",
        revision=1,
        text="the answers in chats, instructions and responses are learned",
        detector="learns_answers",
    ),
    Correction(
        "label_types",
        revision=1,
        text="labels of texts have the same type in all formats",
        detector="has_unclear_labels",
    ),
    Correction(
        "own_nodes",
        revision=2,
        text="metrics of the nodes' own test data cover all nodes",
        condition=lambda run: _evaluates_sample(run.spec),
        detector="has_test_shards",
        changes_training=False,
    ),
    Correction(
        "personal_models",
        revision=2,
        text="if no node has the averaged model, the nodes' own models are shown, watched and stored",
        condition=lambda run: run.spec.network["nodes"] != 1,
        detector="relies_on_mean_model",
        changes_training=False,
    ),
    Correction(
        "personal_epochs",
        revision=2,
        text="with personal parameters, the local epochs of a round are one step",
        condition=lambda run: run.trainer_params.get("personal"),
        detector="takes_epochs",
    ),
    Correction(
        "round_ends",
        revision=2,
        text="until, patience and keep_best use only evaluations at the end of a round",
        condition=lambda run: any(map(run.trainer_params.get, ("until", "patience", "keep_best"))),
        detector="evaluates_within_rounds",
    ),
    Correction(
        "work_time",
        revision=2,
        text="simulated time charges every pass through the model",
        condition=lambda run: run.spec.network.get("links"),
        detector="has_uneven_work",
        changes_training=False,
    ),
    Correction(
        "given_step_size",
        revision=2,
        text="DstoFW and FedFW use the step size and the schedule of the optimizer",
        condition=lambda run: (
            run.strategy in ("DstoFW", "FedFW")
            and run.strategy_params.get("step_size") is None
            and ("schedule" in run.spec.optimizer or {"step_size", "lr"} & run.spec.optimizer["params"].keys())
        ),
    ),
    Correction(
        "reset_step_size",
        revision=2,
        text="a reset of the optimizer does not restart the step size of Frank-Wolfe",
        condition=lambda run: run.strategy is None or run.strategy_params.get("reset_optimizer"),
        detector="resets_frank_wolfe",
    ),
    Correction(
        "through_server",
        revision=2,
        text="buffers travel with a model through a server",
        condition=lambda run: run.strategy is None,
        detector="sends_buffers_through_server",
    ),
    Correction(
        "linked_objects",
        revision=2,
        text="a callback keeps its links to the loss, the metrics and the model, and each run starts from their state",
        condition=lambda run: run.trainer_params.get("callbacks"),
        detector="shares_state",
    ),
    Correction(
        "present_nodes",
        revision=3,
        text="the reported model and the final merge leave out absent nodes",
        condition=lambda run: run.spec.network.get("links") and _may_leave_out_nodes(run),
    ),
    Correction(
        "own_graphs",
        revision=3,
        text="own topologies and weights are seeded in each round, and own weights see the attributes of the graph",
        condition=lambda run: _has_own_graph(run),  # noqa: PLW0108  defined below
        detector="draws_or_reads_attributes",
    ),
    Correction(
        "constrained_subsets",
        revision=3,
        text="eval_samples applies to the training set of constrained problems",
        condition=lambda run: run.trainer_params.get("eval_samples"),
        detector="is_constrained",
        changes_training=False,
    ),
    Correction(
        "stacked_matrices",
        revision=3,
        text="Muon, Scion and the spectral and nuclear balls treat each matrix of a stack by itself",
        condition=lambda run: _is_foreign(run.spec.model) and not run.spec.optimizer["class"].startswith("torch."),
        detector="has_stacks",
    ),
    Correction(
        "optimizer_start",
        revision=3,
        text="all nodes get the same weights from an optimizer that draws them",
        condition=lambda run: _is_foreign(run.spec.optimizer) and run.trainer_params.get("init", "same") == "same",
        detector="draws_weights",
    ),
    Correction(
        "whole_rounds",
        revision=4,
        text="an epoch's evaluation waits for the end of its round, and the last epoch ends with an exchange",
        condition=lambda run: run.trainer_params.get("steps") is None and run.spec.network["nodes"] != 1,
        detector="ends_epochs_within_rounds",
    ),
    Correction(
        "file_edges",
        revision=4,
        text="in a graph file, neither a weight of 0 nor a first line with the counts is an edge",
        condition=lambda run: list_graph_files(run.spec),
        detector="lists_other_edges",
    ),
    Correction(
        "test_owners",
        revision=4,
        text="a node's own held-out data has only samples that are known to be its own, with its feature shift",
        condition=lambda run: run.spec.network["nodes"] != 1 and _may_differ_beyond_labels(run.spec),
        detector="has_other_test_owners",
        changes_training=False,
    ),
    Correction(
        "node_categories",
        revision=4,
        text="tables per node have the categories of all nodes",
        condition=lambda run: _is_foreign(run.spec.task) and "{node}" not in str(run.spec.task),
        detector="adds_categories",
    ),
    Correction(
        "test_classes",
        revision=5,
        faulty_since=4,
        text="lists of indices and data per node have own_test_ metrics on a common test set",
        condition=lambda run: run.spec.network["nodes"] != 1 and _may_differ_beyond_labels(run.spec),
        detector="assumes_label_skew",
        changes_training=False,
    ),
    Correction(
        "feasible_start",
        revision=5,
        text="every optimizer with feasible sets starts within them, and its rules see the parameters' names",
        condition=lambda run: _is_foreign({"class": run.spec.optimizer["class"]}),
        detector="needs_finishing",
    ),
    Correction(
        "boundary_optimum",
        revision=5,
        text="an optimum on the boundary of the feasible set gives suboptimality in float32, too",
        condition=lambda run: _may_round_optimum(run.spec),
        detector="rounds_optimum_outside",
        changes_values=False,
        changes_training=False,
    ),
    Correction(
        "named_graph",
        revision=5,
        text="a graph whose nodes have the clients' names is matched by name",
        condition=lambda run: _may_name_nodes(run.spec) and _may_differ_beyond_labels(run.spec),
        detector="renumbers_graph",
    ),
    Correction(
        "joint_messages",
        revision=6,
        text="independent messages share one latency in simulated time",
        condition=lambda run: _may_send_together(run) and _may_have_clock(run.spec),
        detector="times_joint_messages",
        changes_training=False,
    ),
    Correction(
        "site_times",
        revision=6,
        text="the speeds of links stay with their sites",
        condition=lambda run: _may_have_clock(run.spec) and _may_tell_nodes_apart(run.spec),
        detector="moves_speeds",
        changes_training=False,
    ),
    Correction(
        "site_losses",
        revision=6,
        text="drops and absences stay with their sites",
        condition=lambda run: _may_set_links(run.spec, "drop", "absences") and _may_tell_nodes_apart(run.spec),
        detector="moves_losses",
    ),
    Correction(
        "server_site",
        revision=6,
        text="on a table of latencies with a zero diagonal, a server stands at the most central site",
        condition=lambda run: _may_set_links(run.spec, "latency") and _may_tell_nodes_apart(run.spec),
        detector="places_server",
        changes_training=False,
    ),
    Correction(
        "dropped_bytes",
        revision=6,
        text="a dropped message takes simulated time to leave its sender",
        condition=lambda run: _may_set_links(run.spec, "drop") and _may_set_links(run.spec, "bandwidth", "uplink"),
        detector="times_dropped_messages",
        changes_training=False,
    ),
    Correction(
        "graph_labels",
        revision=6,
        text="the labels of a data frame or a GML file name the nodes of a graph",
        condition=lambda run: _may_follow_labels(run.spec),
        detector="follows_graph_labels",
    ),
    Correction(
        "link_direction",
        revision=7,
        text="the headings origin and destination give the direction of a link",
        condition=lambda run: list_link_files(run.spec),
        detector="lists_receivers_first",
    ),
    Correction(
        "short_batches",
        revision=7,
        text="with a built-in augmentation, the last batch of a local epoch counts only its own samples",
        condition=lambda run: (
            run.trainer_params.get("augment") and (run.strategy is None or run.strategy_params.get("local_epochs"))
        ),
        detector="takes_epochs",
        changes_training=False,
    ),
    Correction(
        "weight_shares",
        revision=7,
        faulty_since=6,
        text="radius_share covers all constrained weights",
        condition=lambda run: "radius_share" in run.spec.metrics and _may_mix_sets(run.spec),
        detector="shares_other_radii",
        changes_training=False,
    ),
    Correction(
        "compiled_roles",
        revision=8,
        faulty_since=1,
        text="torch.compile changes no role of Muon and Scion",
        condition=lambda run: _is_foreign(run.spec.model) and not run.spec.optimizer["class"].startswith("torch."),
        detector="has_compiled_roles",
        is_listed=True,
    ),
    Correction(
        "exact_rounding",
        revision=9,
        text="exact methods no longer add up the rounding errors of their exchanges",
        condition=lambda run: _is_exact_on_graph(run) and run.spec.network["nodes"] != 1,
    ),
    Correction(
        "inherited_rounding",
        revision=9,
        text="the exact method within the strategy no longer adds up the rounding errors of its exchanges",
        condition=lambda run: run.strategy is None and run.spec.network["nodes"] != 1,
        detector="inherits_rounding",
        is_listed=True,
    ),
    Correction(
        "linked_problem",
        revision=9,
        text="a callback keeps its links to the functions and oracles, and each run starts from their state",
        condition=lambda run: run.trainer_params.get("callbacks"),
        detector="steers_problem",
        is_listed=True,
    ),
    Correction(
        "problem_noise",
        revision=10,
        faulty_since=9,
        text="seeds get their own noise: a generator of the problem is rewound if only callbacks draw from it",
        condition=lambda run: run.trainer_params.get("callbacks"),
        detector="rewinds_other_generators",
        is_listed=True,
    ),
    Correction(
        "mean_rounding",
        revision=10,
        text="in float32, CHOCO, MoTEF, BEER, DecentLaM and QGDSGDm no longer magnify rounding errors of the mean",
        condition=lambda run: (
            run.strategy in ("BEER", "CHOCO", "DecentLaM", "MoTEF", "QGDSGDm") and _exchanges_in_float32(run)
        ),
    ),
    Correction(
        "inherited_mean_rounding",
        revision=10,
        text="in float32, the built-in method within the strategy no longer magnifies rounding errors of the mean",
        condition=lambda run: run.strategy is None and _exchanges_in_float32(run),
        detector="inherits_mean_rounding",
        is_listed=True,
    ),
    Correction(
        "worker_state",
        revision=10,
        text="the workers of a DataLoader no longer read other data than the calling process",
        condition=lambda run: _is_foreign(run.spec.task),
        detector="starts_workers_anew",
        is_listed=True,
    ),
    Correction(
        "filled_buffers",
        revision=10,
        text="evaluations use the trained values of buffers that start as None or with infinite entries",
        condition=lambda run: _is_foreign(run.spec.model),
        detector="fills_buffers",
        is_listed=True,
    ),
    Correction(
        "frank_wolfe_averages",
        revision=10,
        text="in float32, averaging no longer pushes FrankWolfe out of its set",
        condition=lambda run: _names_frank_wolfe(run.spec) and _may_gossip_in_float32(run),
    ),
    Correction(
        "given_frank_wolfe",
        revision=10,
        text="in float32, averaging no longer pushes the given FrankWolfe optimizer out of its set",
        condition=lambda run: _is_foreign({"class": run.spec.optimizer["class"]}),
        detector="hides_frank_wolfe",
        is_listed=True,
    ),
    Correction(
        "svd_noise",
        revision=11,
        text="rounding errors of the SVD no longer become directions of a polar factor",
        condition=lambda run: _names_exact_polar_factor(run.spec),
    ),
    Correction(
        "given_svd_noise",
        revision=11,
        text="rounding errors of the SVD no longer become directions of the given optimizer or set",
        condition=lambda run: (
            (_is_foreign(run.spec.optimizer) or _is_foreign(run.spec.task)) and not _names_exact_polar_factor(run.spec)
        ),
        detector="takes_exact_polar_factors",
        is_listed=True,
    ),
    Correction(
        "mixing_labels",
        revision=11,
        text="a mixing matrix follows the labels of its rows and columns",
        condition=lambda run: _has_own_graph(run) or _reads_weights(run.spec),
        detector="follows_mixing_labels",
        is_listed=True,
    ),
    Correction(
        "momentum_decay",
        revision=11,
        text="the weight decay of SGD enters the momentum of DmSGD, QGDSGDm and DecentLaM",
        condition=lambda run: run.strategy in _MOMENTUM_STRATEGIES and _names_decay_of_sgd(run.spec),
    ),
    Correction(
        "given_momentum_decay",
        revision=11,
        text="the weight decay of SGD enters the strategy's momentum, also with a given optimizer or strategy",
        condition=lambda run: _may_hide_momentum_decay(run),  # noqa: PLW0108  defined below
        detector="moves_decay",
        is_listed=True,
    ),
    Correction(
        "counted_trials",
        revision=12,
        text="a counter in your code no longer counts the calls of checks",
        condition=lambda run: _is_foreign(run.spec.task),
        detector="counts_its_calls",
        is_listed=True,
    ),
    Correction(
        "closure_passes",
        revision=12,
        text="the first call of an optimizer's closure no longer repeats the pass of its step",
        condition=lambda run: _names_closure(run.spec.optimizer),
        detector="reuses_first_pass",
    ),
    Correction(
        "given_closure_passes",
        revision=12,
        text="the first call of the given optimizer's closure no longer repeats the pass of its step",
        condition=lambda run: _is_foreign(run.spec.optimizer) and not _names_closure(run.spec.optimizer),
        detector="reuses_first_pass",
        is_listed=True,
    ),
    Correction(
        "ceca_row",
        revision=12,
        text="CECA takes its gradient at the row that it sends",
        condition=lambda run: run.strategy == "CECA" and run.spec.network["nodes"].bit_count() > 1,
    ),
    Correction(
        "inherited_ceca_row",
        revision=12,
        text="CECA takes its gradient at the row that it sends, also within your strategy",
        condition=lambda run: run.strategy is None and run.spec.network["nodes"].bit_count() > 1,
        detector="inherits_ceca_row",
        is_listed=True,
    ),
    Correction(
        "matched_names",
        revision=12,
        text="graphs, matrices and links follow the clients' names in other spellings, and as integers",
        condition=lambda run: _may_match_names(run) or run.spec.network.get("links"),
        detector="follows_respelled_names",
        is_listed=True,
    ),
)

_MOMENTUM_STRATEGIES: tuple[str, ...] = ("DecentLaM", "DmSGD", "QGDSGDm")


def _names_decay_of_sgd(run: RunSpec) -> bool:
    is_sgd = re.fullmatch(r"(torch|gossipsim)\.optim\.(\w+\.)?(Projected|Proximal)?SGD(\.\w+)?", run.optimizer["class"])
    return bool(is_sgd and run.optimizer["params"].get("weight_decay"))


def _may_hide_momentum_decay(run: Settings) -> bool:
    """Whether only the user's code can tell if SGD has a weight decay and the strategy a momentum."""
    if _names_decay_of_sgd(run.spec):
        return run.strategy is None
    return run.strategy in (None, *_MOMENTUM_STRATEGIES) and _is_foreign(run.spec.optimizer)


def _names_exact_polar_factor(run: RunSpec) -> bool:
    """Whether the settings have Muon, Scion or a spectral ball with a method that may take an SVD."""
    for spec in iter_specs([run.optimizer, run.strategy, run.task]):
        if not spec["class"].startswith("gossipsim.optim."):
            continue
        params = spec.get("params", {})
        method = params.get("orthogonalization")
        if re.search("scion|SpectralBall", spec["class"], re.IGNORECASE):
            method = params.get("method", "svd")  # their default methods are exact
        if method in ("svd", "exact_fast"):
            return True
    return False


def _names_frank_wolfe(run: RunSpec) -> bool:
    path = run.optimizer["class"]
    return bool(path.startswith("gossipsim.optim.") and "FrankWolfe" in path.split("."))


def _may_gossip_in_float32(run: Settings) -> bool:
    """Whether several nodes may multiply float32 rows by a mixing matrix."""
    if run.trainer_params.get("dtype") == "float64" or run.spec.network["nodes"] == 1:
        return False
    return run.strategy in (None, "Teleportation") or name_graph_replacement(run.spec.strategy) is None


def _may_mix_sets(run: RunSpec) -> bool:
    """Whether the optimizer may have the k-sparse polytope, or sets of several kinds."""
    kinds = {spec["class"].rpartition(".")[2] for spec in iter_specs(run.optimizer["params"].get("constraint"))}
    return _is_foreign(run.optimizer) or "KSparsePolytope" in kinds or len(kinds) > 1


def _may_send_together(run: Settings) -> bool:
    names = (None, "PushSum", "PushDIGing", "DIGing", "GTSARAH", "KGT", "DstoFW", "MoTEF", "BEER")
    return run.strategy in names or run.strategy_params.get("variant") == "diging"


def _may_have_clock(run: RunSpec) -> bool:
    return _may_set_links(run, "compute", "latency", "bandwidth", "uplink", "downlink")


def _may_set_links(run: RunSpec, *parameters: str) -> bool:
    """Whether the links may have one of these parameters."""
    links = run.network.get("links")
    if not links:
        return False
    return _is_foreign(links) or any(links.get("params", {}).get(name) is not None for name in parameters)


def _names_closure(optimizer: Mapping[str, Any]) -> bool:
    """Whether the settings of a built-in optimizer show that it calls a closure."""
    names = {str(spec["class"]).rpartition(".")[2] for spec in iter_specs(optimizer)}
    return bool(names & {"LBFGS", "Backtracking", "LineSearch"}) or optimizer["params"].get("estimator") == "storm"


def _may_tell_nodes_apart(run: RunSpec) -> bool:
    """Whether the links may have a table, or positions in a graph with names."""
    links = run.network["links"]
    kinds = {spec["class"].rpartition(".")[2] for spec in iter_specs(links)}
    if _is_foreign(links) or kinds & {"PerEdge", "Trace"}:
        return True
    has_positions = bool(kinds & {"PerNode", "Stragglers"}) or _may_set_links(run, "absences")
    return has_positions and _may_name_nodes(run)


def _exchanges_in_float32(run: Settings) -> bool:
    return bool(run.spec.network["nodes"] != 1 and run.trainer_params.get("dtype") != "float64")


def _is_exact_on_graph(run: Settings) -> bool:
    """Whether the strategy is a built-in one that adds up X - W X."""
    if run.strategy == "Scaffnew":
        return bool(run.strategy_params.get("over", "graph") == "graph")
    return run.strategy in ("D2", "EXTRA", "ExactDiffusion", "LTADMM", "NIDS", "OPAPC", "PGEXTRA")


def _is_foreign(spec: Mapping[str, Any]) -> bool:
    """Whether a spec names code of the user, or a pretrained model."""
    paths = [inner["class"] for inner in iter_specs(spec)]
    is_built_in = all(path.startswith(("gossipsim.", "torch.")) for path in paths)
    return not is_built_in or any(".given." in path or path.endswith(".Pretrained") for path in paths)


def _may_differ_beyond_labels(run: RunSpec) -> bool:
    """Whether the nodes may have data of their own, or a partition that does not only look at the labels."""
    is_by_more = run.partition["class"].endswith((".FeatureShift", ".ByGroup", ".ByColumn", ".FromFile"))
    return is_by_more or _is_foreign(run.partition) or _is_foreign(run.task) or "{node}" in str(run.task)


def _may_name_nodes(run: RunSpec) -> bool:
    """Whether the graph comes from the user's code or file."""
    return bool(list_graph_files(run)) or _is_foreign({"topology": run.network.get("topology")})


def _may_follow_labels(run: RunSpec) -> bool:
    """Whether labels may reorder the columns of an adjacency matrix, or pair a graph with the clients."""
    has_matrix = any(spec["class"].endswith(".adjacency") for spec in iter_specs(run.network.get("topology")))
    return has_matrix or (_may_name_nodes(run) and _may_differ_beyond_labels(run))


def _may_round_optimum(run: RunSpec) -> bool:
    """Whether a run in float32 may have both an optimum and an optimizer with a feasible set."""
    if run.trainer["params"].get("dtype") == "float64" or run.optimizer["class"].startswith("torch."):
        return False
    task = run.task["class"]
    has_only_samples = task.endswith(("SupervisedTask", ".DatasetTask", ".TextTask", ".ShakespeareTask"))
    return not (has_only_samples and task.startswith("gossipsim.tasks."))


def _has_own_graph(run: Settings) -> bool:
    """Whether the topology or the weights name code other than that of gossipsim and networkx."""
    specs = iter_specs([run.spec.network.get("topology"), run.spec.network.get("weights")])
    plain = ("gossipsim.network.", "networkx.", "gossipsim.given.Graph_", "gossipsim.given.DiGraph_")
    return any(not spec["class"].startswith(plain) for spec in specs)


def _may_match_names(run: Settings) -> bool:
    """Whether a graph or a mixing matrix may have labels."""
    return _may_name_nodes(run.spec) or _has_own_graph(run) or _reads_weights(run.spec)


def _reads_weights(run: RunSpec) -> bool:
    """Whether a mixing matrix comes from a file."""
    return any(spec["class"].endswith(".FromFile") for spec in iter_specs(run.network))


def list_graph_files(run: RunSpec) -> list[Mapping[str, Any]]:
    """The params of each `edge_list` in the topology of a run."""
    specs = iter_specs(run.network.get("topology"))
    return [spec["params"] for spec in specs if re.fullmatch(r"gossipsim\.network\..*edge_list", spec["class"])]


def list_link_files(run: RunSpec) -> list[str]:
    """The paths of the directed edge lists and of the tables of links in a run."""
    tables = [spec["params"] for spec in iter_specs(run.network.get("links")) if spec["class"].endswith(".PerEdge")]
    graphs = [params for params in list_graph_files(run) if params.get("directed_edges")]
    return [params["path"] for params in (*tables, *graphs) if params.get("path")]


def _may_leave_out_nodes(run: Settings) -> bool:
    links = run.spec.network["links"]
    if not links["class"].startswith("gossipsim.network.") or links["params"].get("absences"):
        return True
    default = "graph"
    if run.strategy in ("FedAvg", "FedProx", "LocalSGD", "SCAFFOLD", "DiLoCo", "MuLoCo"):
        default = "server"
    may_have_server = run.strategy is None or run.strategy_params.get("over", default) == "server"
    return may_have_server and bool(links["params"].get("churn"))


def _evaluates_sample(run: RunSpec) -> bool:
    count, honest = read_local_nodes({"network": run.network, "trainer": run.trainer})
    return 0 < count < honest


def list_corrections(run: RunSpec, since: int = 0) -> list[str]:
    """The names of the corrections after the revision `since` that affect a run. This may run the user's code."""
    return [correction.name for correction in CORRECTIONS if correction.revision > since and correction.affects(run)]


def may_lack_correction(run: Run, newer: Run) -> bool:
    """Whether a stored run may lack a correction that affects a newer one with its settings.

    Loading must not run code, so no detector does.
    """
    sections: dict[str, Any] = {name: run.spec[name] for name in SECTIONS}
    sections["metrics"] = {name: {} for name in run.last if name == "radius_share"}  # the spec of a run has no metrics
    settings = Settings(RunSpec(**sections, cell=run.swept, labels=run.labels, origins=Origins({})))
    missing = [row for row in CORRECTIONS if row.is_missing_in(run.revision) and row.revision <= newer.revision]
    stored = read_stored_run(newer.directory)
    listed = stored.corrections if stored else []
    affecting = [row for row in missing if (row.name in listed if row.is_listed else row.condition(settings))]
    return any(row.changes_values for row in affecting)


def list_missing(names: Collection[str], stored: StoredRun) -> tuple[str, ...]:
    """Those of these corrections that a stored run does not have."""
    later = (correction.name for correction in CORRECTIONS if correction.is_missing_in(stored.revision))
    return tuple(name for name in later if name in names and name not in stored.corrections)


def explain_missing(names: Collection[str]) -> str:
    """Why a stored run without these corrections cannot stand for a current one."""
    texts = [correction.text for correction in CORRECTIONS if correction.name in names]
    return f"it was stored before a correction ({'; '.join(texts)})"


def warn_about_mixed_cells(experiment: Path) -> list[str]:
    """A warning for each result that lacks a correction which another result of its cell lists.

    That happens if the runs of a cell are being trained again in place, and only some of them have ended.
    """
    cells: dict[tuple[str, ...], list[StoredRun]] = {}
    for run in read_stored_runs(experiment):
        if run.listed and run.status in RESULT_STATES:
            cells.setdefault(tuple(run.labels.values()), []).append(run)
    lines: list[str] = []
    for runs in cells.values():
        listed = {name for run in runs for name in run.corrections}
        for run in runs:
            if missing := list_missing(listed, run):
                lines.append(
                    WarningText(
                        "unverified-result",
                        f"{run.directory}: {explain_missing(missing)}, but is averaged with corrected runs; "
                        "run the experiment again with its --exp-id",
                    )
                )
    return lines
