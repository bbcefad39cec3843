"""Names, labels, directions and kinds of metrics, and the tables and plots in which they appear.

A recorded name consists of the data set, the metric and, for the nodes' own models, a statistic:
``local_test_accuracy_worst``. The direction of a metric (whether higher or lower is better) is given, in this order, by
the experiment (``"metrics": {"acc": "max"}``), by the task (``metric_modes = {"acc": "max"}``), by the table below, or
inferred from the words of its name in any spelling: ``F1``, ``top-1``, ``RocAuc``, ``log_loss``. Otherwise it is
unknown.
"""

import math
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Literal, NamedTuple, TypeGuard

from gossipsim.results.convergence import GRADIENT_MEASURES, MEASURES
from gossipsim.utils.spelling import get_spelling

Mode = Literal["max", "min"]
Modes = Mapping[str, Mode]
"""Metric -> direction; names as recorded, or without data set and statistic."""

Kind = Literal["score", "loss", "error", "counter", "setting"]
"""A loss spans decades; so does an error, which is negative only by rounding; a counter measures cost."""


class MetricInfo(NamedTuple):
    """Label, direction and kind of a recorded metric.

    Attributes:
        is_ranked: Whether it measures success. Nodes may agree, and points may be feasible, far from the optimum.
        depends_on_set: Whether its values can be compared only for the same feasible set.
    """

    label: str
    mode: Mode | None
    kind: Kind
    is_ranked: bool = True
    depends_on_set: bool = False


KNOWN_METRICS: dict[str, MetricInfo] = {
    "accuracy": MetricInfo("accuracy", "max", "score"),
    "suboptimality": MetricInfo("suboptimality", "min", "error", depends_on_set=True),
    "distance": MetricInfo("distance", "min", "error", depends_on_set=True),
    "mean_square_distance": MetricInfo("mean square distance of the nodes", "min", "error", depends_on_set=True),
    "loss": MetricInfo("loss", "min", "loss"),
    "batch_loss": MetricInfo("batch loss", "min", "loss"),
    "grad_norm": MetricInfo("gradient norm", "min", "error"),
    "grad_mapping": MetricInfo("norm of the gradient mapping", "min", "error"),
    "fw_gap": MetricInfo("Frank-Wolfe gap", "min", "error", depends_on_set=True),
    "feasibility": MetricInfo("infeasibility", "min", "error", is_ranked=False),
    "feasibility_worst": MetricInfo("infeasibility of the worst node", "min", "error", is_ranked=False),
    "consensus": MetricInfo("consensus error", "min", "error", is_ranked=False),
    "personal_spread": MetricInfo("spread of the personal parameters", None, "score"),
    "lora_error": MetricInfo("error of averaging the LoRA factors", "min", "error"),
    "drift_cosine": MetricInfo("cosine of local steps with their mean", None, "score"),
    "drift_norm": MetricInfo("length of the mean local step, relative", None, "score"),
    "nonzeros": MetricInfo("nonzeros", None, "score"),
    "nonzeros_per_node": MetricInfo("nonzeros per node", None, "score"),
    "radius_share": MetricInfo("share of the radius", None, "score", is_ranked=False),
    "rank": MetricInfo("rank", None, "score"),
    "delay_mean": MetricInfo("mean delay", None, "score", is_ranked=False),
    "delay_max": MetricInfo("largest delay", None, "score", is_ranked=False),
    "epsilon": MetricInfo("privacy loss ε", None, "setting"),
    "learning_rate": MetricInfo("learning rate", None, "setting"),
    "spectral_gap": MetricInfo("spectral gap", None, "setting"),
    "max_degree": MetricInfo("largest degree", None, "setting"),
    "epoch": MetricInfo("epoch", None, "counter"),
    "step": MetricInfo("step", None, "counter"),
    "round": MetricInfo("round", None, "counter"),
    "bytes_sent": MetricInfo("bytes sent", None, "counter"),
    "messages": MetricInfo("messages", None, "counter"),
    "gradient_evals": MetricInfo("gradient evaluations", None, "counter"),
    "function_evals": MetricInfo("function evaluations", None, "counter"),
    "hvp_evals": MetricInfo("Hessian-vector products", None, "counter"),
    "lmo_calls": MetricInfo("LMO calls", None, "counter"),
    "sample_gradients": MetricInfo("sample gradients", None, "counter"),
    "projections": MetricInfo("projections", None, "counter"),
    "sim_time": MetricInfo("simulated time (s)", None, "counter"),
    "bits_sent": MetricInfo("bits sent", "min", "counter"),
    "tokens_seen": MetricInfo("tokens seen", "min", "counter"),
    "train_seconds": MetricInfo("train time (s)", "min", "counter"),
}

COUNTERS = tuple(name for name, known in KNOWN_METRICS.items() if known.kind == "counter")

DERIVED_COUNTERS = ("bits_sent", "train_seconds", "tokens_seen")
"""Counters that are not in history.jsonl; see :attr:`gossipsim.results.Run.history_with_costs`."""

LATE_COUNTERS = ("function_evals", "hvp_evals")
"""Counters that history.jsonl has only from their first call on."""

OPTIONAL_COUNTERS = (*LATE_COUNTERS, "tokens_seen")
"""Counters that few runs have."""

RECORDED_COUNTERS = tuple(name for name in COUNTERS if name not in DERIVED_COUNTERS)

GRAPH_PROPERTIES = ("spectral_gap", "max_degree")
"""Fields of a run's network in summary.json that tables and plots take like final values."""

PRIMARY_METRICS = (
    *("test_accuracy", "val_accuracy", "accuracy"),
    *("suboptimality", "distance", "test_loss", "val_loss", "train_loss"),
)
"""The first of these that was recorded ranks a table; other scores of the held-out sets come before the errors."""

SELECTION_METRICS = ("val_accuracy", "val_loss", "suboptimality", "train_loss")
"""The first of these that was recorded selects candidates of tuned optimizers, unless the configuration names one."""

HEADLINE_METRICS = (
    *("suboptimality", "fw_gap", "distance", "train_loss"),
    *(*GRADIENT_MEASURES, "epsilon", "consensus", "bytes_sent"),
)
"""Columns after the scores in a run's final table. Measures of optimality appear only without `suboptimality`."""

MAIN_METRICS = ("train_loss", "suboptimality", "distance", "consensus", "fw_gap")
"""Metrics that follow the ranking metric in tables for papers and in plots against cost."""

CURVE_METRICS = (
    *(*PRIMARY_METRICS, "consensus", *GRADIENT_MEASURES),
    *("fw_gap", "feasibility", "feasibility_worst", "epsilon"),
)
"""Metrics that get their own plot, ahead of the user's metrics."""

COLUMN_METRICS = (
    "epsilon",
    *MEASURES,
    "feasibility",
    "feasibility_worst",
    "nonzeros",
    "nonzeros_per_node",
    "radius_share",
    "rank",
    "consensus",
    "bytes_sent",
    "gradient_evals",
    "sample_gradients",
    *LATE_COUNTERS,
    "lmo_calls",
    "projections",
    "sim_time",
)
"""Columns that follow the held-out metrics in the table of the report."""

COST_AXES = (
    *("round", "bytes_sent", "sim_time", "sample_gradients", "gradient_evals", "lmo_calls", "projections"),
    *LATE_COUNTERS,
    *DERIVED_COUNTERS,
)
"""Horizontal axes that measure cost: logarithmic if some runs take far longer than others."""

CURVE_AXES = ("epoch", "step", *COST_AXES)
"""Horizontal axes of the interactive curves."""

MEAN_SQUARE_DISTANCE = "mean_square_distance"
"""(1/N) sum ||x_i - x*||^2, computed from recorded metrics."""

PERSONAL_SPREAD = "personal_spread"
"""Only runs with `personal` record it, and runs whose nodes never communicate, so that all parameters are personal.

No node has their averaged model. :mod:`gossipsim.results.lead` decides whether each node's own test data leads.
"""

WITHIN_ROUND = "within_round"
"""Not a metric: true in an evaluation within a round, whose averaged model is an average for which nothing was sent."""

MAX_LOCAL_EVAL_NODES = 32
"""With more nodes than this, `local_eval: true` evaluates this many of them until the last evaluation."""

AT_BEST_VAL = "_at_best_val"
"""Suffix of a test metric at the evaluation with the best validation value."""

HELD = "held_"
"""Prefix of a final value of the models that really exist: the server's if there is one, otherwise the nodes' own."""

NODE_MODELS = "nodes' models"
AVERAGED_MODEL = "averaged model"

RELATIVE = "relative_"
"""Prefix of a metric divided by its initial value."""

COST_COUNTERS = {
    "epochs": "epoch",
    "rounds": "round",
    "bytes": "bytes_sent",
    "sim_seconds": "sim_time",
    "steps": "step",
    "sample_gradients": "sample_gradients",
    "tokens": "tokens_seen",
    "function_evals": "function_evals",
    "hvp_evals": "hvp_evals",
    "lmo_calls": "lmo_calls",
    "projections": "projections",
    "bits": "bits_sent",
    "seconds": "train_seconds",
}
"""First part of a target column's name -> the counter in it."""

_COST_NAME = re.compile(rf"(?:{'|'.join(COST_COUNTERS)})_to_.+")


def is_number(value: object) -> TypeGuard[int | float]:
    """True for int and float, including NaN; False for bool."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def is_finite(value: object) -> TypeGuard[int | float]:
    return is_number(value) and math.isfinite(value)


def select_round_ends(records: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """The records of the start and of the ends of rounds."""
    return [record for record in records if not record.get(WITHIN_ROUND)]


def _split_words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_DATASET_METRIC = re.compile(r"(?P<nodes>(?:local|own)_)?(?:ema_)?(?:train|val|test)_(?P<metric>.+)")
_STATISTIC = re.compile(r"_(mean|worst|weighted)$")
_STATISTIC_LABELS = {"mean": "mean of nodes", "worst": "worst node", "weighted": "weighted mean of nodes"}

_MAX_WORDS = _split_words(
    "accuracy acc accuracies f f1 f2 fbeta auc auroc rocauc auprc aupr prauc roc ap map precision recall sensitivity "
    "specificity r2 iou miou jaccard dice kappa mcc matthews bleu rouge meteor cider psnr ssim ndcg mrr hit hits top "
    "similarity correlation pearson spearman kendall match em reward return likelihood purity nmi ari tpr tnr ppv npv "
    "explained correct"
)
_MIN_WORDS = _split_words(
    "loss losses error errors err errs mse rmse mae mape smape nll bce perplexity ppl bpc bpb bpd bits brier ece kl "
    "divergence distance gap regret cost wer cer fid fpr fnr eer deviance risk hinge residual violation infeasibility "
    "suboptimality discrepancy mistakes misclassified"
)
_PHRASE_MODES: dict[str, Mode] = {
    "false positive": "min",
    "false negative": "min",
    "false discovery": "min",
    "negative log likelihood": "min",
    "neg log likelihood": "min",
    "cross entropy": "min",
    "true positive": "max",
    "true negative": "max",
    "average precision": "max",
}
_NEGATED_SCORERS = _split_words(
    "neg_brier_score neg_log_loss neg_max_error neg_mean_absolute_error neg_mean_absolute_percentage_error "
    "neg_mean_gamma_deviance neg_mean_poisson_deviance neg_mean_squared_error neg_mean_squared_log_error "
    "neg_median_absolute_error neg_negative_likelihood_ratio neg_root_mean_squared_error "
    "neg_root_mean_squared_log_error"
)
"""The scorers that scikit-learn negates. The prefix alone proves nothing: `neg_loss` may refer to negative pairs."""

_NEUTRAL_WORDS = _split_words("std var variance difference diff delta change drop")
_CHUNKS = re.compile(r"[^\W_]+")
_WORDS = re.compile(r"[A-Z]+(?![a-z])\d*|[A-Z]?[a-z]+\d*|\d+")  # of RocAuc


@lru_cache(maxsize=1024)
def get_base_metric(recorded: str) -> str:
    """The metric without data set and statistic.

    >>> get_base_metric("test_acc"), get_base_metric("local_val_loss_worst"), get_base_metric("consensus")
    ('acc', 'loss', 'consensus')
    >>> get_base_metric("ema_test_f1")
    'f1'
    """
    match = _DATASET_METRIC.fullmatch(recorded)
    if match is None:
        return recorded
    return _STATISTIC.sub("", match["metric"]) if match["nodes"] else match["metric"]


def mode_of(recorded: str, said: Modes | None = None) -> Mode | None:
    """Direction of a metric: "max" if higher is better, "min" if lower is, None if unknown.

    Args:
        said: directions given by the experiment and the task.

    >>> mode_of("test_top1"), mode_of("val_RMSE"), mode_of("test_margin"), mode_of("test_margin", {"margin": "max"})
    ('max', 'min', None, 'max')
    """
    if is_cost(recorded):
        return "min"
    metric = get_base_metric(recorded)
    for name in (recorded, metric):
        if said and name in said:
            return said[name]
    return KNOWN_METRICS[metric].mode if metric in KNOWN_METRICS else _infer_mode(metric)


@lru_cache(maxsize=1024)
def is_cost(recorded: str) -> bool:
    """Whether a name denotes the cost of a target.

    >>> is_cost("rounds_to_val_accuracy_0.9"), is_cost("val_accuracy")
    (True, False)
    """
    return _COST_NAME.fullmatch(recorded) is not None


def merge_modes(*declared: Modes) -> dict[str, Mode]:
    """Merges directions by metric; later ones take precedence.

    >>> merge_modes({"acc": "max"}, {"test_acc": "min"})
    {'acc': 'min'}
    """
    return {get_base_metric(name): mode for modes in declared for name, mode in modes.items()}


def higher_is_better(metric: str, said: Modes | None = None) -> bool:
    """Whether a metric is known to be better when higher, like accuracy.

    >>> higher_is_better("local_test_accuracy_worst"), higher_is_better("consensus")
    (True, False)
    """
    return mode_of(metric, said) == "max"


def format_unknown_mode(recorded: str, hint: str = "") -> str:
    """Error message for a metric of unknown direction that is used for ranking, selection or a target."""
    problem = f"it is unknown whether higher or lower {recorded}{hint} is better"
    if get_spelling().name_argument is not None:
        return f"{problem}; pass {format_mode_override(recorded)}"
    example = f'{{"{get_base_metric(recorded)}": "max"}}'
    return (
        f'{problem}; write "metrics": {example} (or "min") in the experiment, or metric_modes = {example} in the task'
    )


def format_mode_override(recorded: str) -> str:
    """The argument of a Python call that sets a direction. The name without its set would replace the function."""
    return f'overrides={{"metrics.{recorded}": "max"}} (or "min")'


def count_local_nodes(honest: int, local_eval: bool | int) -> int:
    """The number of nodes that the `local_` metrics cover; 0 for a single node, whose model is the averaged model."""
    if local_eval is False or honest == 1:
        return 0
    return min(honest, MAX_LOCAL_EVAL_NODES if local_eval is True else int(local_eval))


def get_node_prefix(recorded: str) -> str | None:
    """ "local" or "own" for a metric of the nodes' own models and for the cost of its target, otherwise None."""
    metric = recorded.partition("_to_")[2] if is_cost(recorded) else recorded
    match = _DATASET_METRIC.fullmatch(metric.removeprefix(RELATIVE))
    return match["nodes"].removesuffix("_") if match and match["nodes"] else None


def strip_node_statistic(recorded: str) -> str:
    """The same metric of a single model.

    >>> strip_node_statistic("local_val_loss_worst"), strip_node_statistic("val_loss")
    ('val_loss', 'val_loss')
    """
    if get_node_prefix(recorded) != "local":
        return recorded
    return _STATISTIC.sub("", recorded.replace("local_", "", 1))


def name_single_model(recorded: str) -> str:
    """:func:`strip_node_statistic`, also for the nodes' own test data, which is all of it for a single model.

    >>> name_single_model("own_test_accuracy_mean"), name_single_model("local_val_loss_worst")
    ('test_accuracy', 'val_loss')
    """
    is_own = get_node_prefix(recorded) == "own"
    return strip_node_statistic(recorded.replace("own_", "local_", 1) if is_own else recorded)


def format_label(recorded: str, sample: str = "") -> str:
    """The name of a metric in tables and plots. `sample` names the nodes that it covers, if not all.

    >>> format_label("local_test_accuracy_mean", "32 of 50 nodes")
    'test accuracy, mean of 32 of 50 nodes'
    >>> format_label("test_accuracy"), format_label("local_val_loss_worst"), format_label("fw_gap")
    ('test accuracy', 'val loss, worst node', 'Frank-Wolfe gap')
    >>> format_label("test_accuracy_pruned_0.95")
    'test accuracy, 95% pruned'
    """
    if is_cost(recorded):
        return _format_cost_label(recorded, sample)
    if recorded.endswith(AT_BEST_VAL):
        return f"{format_label(recorded.removesuffix(AT_BEST_VAL), sample)}, at the best validation"
    if recorded.startswith(HELD) and _DATASET_METRIC.fullmatch(recorded.removeprefix(HELD)):
        return f"{format_label(recorded.removeprefix(HELD))}, {NODE_MODELS}"
    for prefix in ("local", "own"):
        inner = recorded.removeprefix(f"{prefix}_")
        if inner != recorded and _DATASET_METRIC.fullmatch(inner) and (match := _STATISTIC.search(inner)):
            statistic = _STATISTIC_LABELS[match[1]]
            if sample:
                statistic = f"{match[1]} of {sample}"
            elif (prefix, match[1]) == ("local", "mean"):  # "mean of nodes" could be their averaged model
                statistic = NODE_MODELS
            data_note = ", own data" if prefix == "own" else ""
            return f"{format_label(inner[: match.start()])}{data_note}, {statistic}"
    if pruned := re.fullmatch(r"(.+)_pruned_(0(?:\.\d+)?)", recorded):
        return f"{format_label(pruned[1], sample)}, {100 * float(pruned[2]):g}% pruned"
    label = recorded.removeprefix("network.").replace("_", " ")
    if recorded in KNOWN_METRICS:
        label = KNOWN_METRICS[recorded].label
    return f"{label} ({sample})" if sample else label


def _format_cost_label(recorded: str, sample: str) -> str:
    """
    >>> _format_cost_label("sim_seconds_to_local_test_accuracy_mean_0.9", "")
    "simulated seconds to test accuracy 0.9, nodes' models"
    """
    cost, _, target = recorded.partition("_to_")
    metric, _, value = target.rpartition("_")
    unit = cost.replace("sim_", "simulated ").replace("_", " ")
    name, comma, models = format_label(metric, sample).partition(", ")
    return f"{unit} to {name} {value}{comma}{models}"


def prefers_log_scale(recorded: str) -> bool:
    """Whether the metric spans decades: losses, errors, gaps, and costs of targets."""
    if get_base_metric(recorded) in _NEGATED_SCORERS:
        return False
    return is_never_negative(recorded) or "loss" in recorded or is_cost(recorded)


def is_never_negative(recorded: str) -> bool:
    """Whether a correct value is below zero only by rounding."""
    metric = recorded.removeprefix(RELATIVE)
    return metric in KNOWN_METRICS and KNOWN_METRICS[metric].kind == "error"


def is_error(recorded: str) -> bool:
    """Whether a metric is zero at a solution, and measures the success of a run.

    >>> is_error("relative_distance"), is_error("consensus"), is_error("train_loss")
    (True, False, False)
    """
    known = KNOWN_METRICS.get(recorded.removeprefix(RELATIVE))
    return known is not None and known.kind == "error" and known.is_ranked


def select_primary_metric(recorded: Iterable[str], modes: Modes | None = None) -> str | None:
    """The metric that ranks a table: accuracy first, then a task's other scores, then errors."""
    names = list(recorded)
    leading = [*select_personal_metrics(names, modes), *_select_scores(names, modes)]
    known = [name for name in PRIMARY_METRICS if name in names]
    directed = [name for name in select_logged_metrics(names, modes) if mode_of(name, modes)]
    return next(iter([*leading, *known, *directed, *({"consensus"} & {*names})]), None)


def select_personal_metrics(recorded: Sequence[str], modes: Modes | None = None) -> list[str]:
    """With personal parameters, the main held-out metric of the nodes' own models: on their own test data, then on all.

    >>> select_personal_metrics(["test_loss", "local_test_loss_mean", "own_test_loss_mean", "personal_spread"])
    ['own_test_loss_mean', 'local_test_loss_mean']
    """
    if PERSONAL_SPREAD not in recorded:
        return []
    for metric in (*_select_scores(recorded, modes), "test_loss", "val_loss"):
        if of_nodes := [name for name in (f"own_{metric}_mean", f"local_{metric}_mean") if name in recorded]:
            return of_nodes
    return []


def select_logged_metrics(recorded: Sequence[str], modes: Modes | None = None) -> list[str]:
    """The metrics that stand in for train_loss if the user's own loop logs none: scores, then losses, then others.

    >>> select_logged_metrics(["step", "lr", "loss", "top1"]), select_logged_metrics(["train_loss", "top1"])
    (['top1', 'loss', 'lr'], [])
    """
    if "train_loss" in recorded:
        return []
    own = [name for name in recorded if _may_be_logged(name)]
    return sorted(own, key=lambda name: ("max", "min", None).index(mode_of(name, modes)))


def _may_be_logged(name: str) -> bool:
    return name not in KNOWN_METRICS or name.endswith(("accuracy", "loss", "nonzeros", "rank", "bits_sent"))


def select_headline_metrics(recorded: Iterable[str], modes: Modes | None = None) -> list[str]:
    """The metrics that summarize a run in one line, most important first.

    >>> select_headline_metrics(["train_loss", "test_loss", "test_top1", "consensus"])
    ['test_top1', 'train_loss', 'consensus']
    >>> select_headline_metrics(["train_loss", "val_loss", "test_loss", "test_perplexity"])
    ['test_loss', 'train_loss']
    """
    names = list(recorded)
    if "suboptimality" in names:
        names = [name for name in names if name not in MEASURES]
    held_out = [name for name in ("test_loss", "val_loss") if name in names]
    if "val_perplexity" not in names:  # papers on language models report the validation loss
        held_out = held_out[:1]
    scores = select_personal_metrics(names, modes) or _select_scores(names, modes) or held_out
    leading = [*scores, *select_logged_metrics(names, modes)]
    return list(dict.fromkeys([*leading, *(name for name in HEADLINE_METRICS if name in names)]))


def _select_scores(names: Sequence[str], modes: Modes | None) -> list[str]:
    """Accuracies, then other held-out metrics that are better when higher."""
    accuracies = [name for name in PRIMARY_METRICS if name in names and get_base_metric(name) == "accuracy"]
    others = [
        name for split in ("test_", "val_") for name in names if name.startswith(split) and name not in accuracies
    ]
    return [*accuracies, *(name for name in others if is_score(name, modes))]


def is_score(recorded: str, modes: Modes | None) -> bool:
    """Whether a metric may replace the loss by default. A negated error may not, as the error itself would not."""
    is_declared = bool(modes and modes.keys() & {recorded, get_base_metric(recorded)})
    if get_base_metric(recorded) in _NEGATED_SCORERS and not is_declared:
        return False
    return mode_of(recorded, modes) == "max"


@lru_cache(maxsize=4096)
def _infer_mode(metric: str) -> Mode | None:
    """Direction inferred from the words of a name.

    The last word with a direction counts: a loss of accuracy is a loss.
    """
    if metric.partition("_pruned_")[0] in _NEGATED_SCORERS:
        return "max"
    words: list[str] = []
    for chunk in _CHUNKS.findall(unicodedata.normalize("NFKC", metric)):
        normalized = _normalize_word(chunk)
        words += [normalized] if normalized in _MAX_WORDS | _MIN_WORDS else map(_normalize_word, _WORDS.findall(chunk))
    spaced = f" {' '.join(filter(None, words))} "
    for phrase, mode in _PHRASE_MODES.items():
        if f" {phrase} " in spaced:
            return mode
    if _NEUTRAL_WORDS.intersection(words):
        return None
    for word in reversed(words):
        if word in _MAX_WORDS or word in _MIN_WORDS:
            return "max" if word in _MAX_WORDS else "min"
    return "max" if "score" in words else None


def _normalize_word(text: str) -> str:
    """Lower case, without a trailing number unless it is part of the word: top5 is top, f1 is f1."""
    word = text.lower()
    return word if word in _MAX_WORDS else word.rstrip("0123456789")
