"""The options of the trainer, each with its type, its default and its role. Reading them needs no torch.

    Training    it can change the result, so a comparison names it if two cells differ in it
    Recording   it decides what is measured and stored
    Speed       it decides how fast the result is computed

Checks of configurations, the reference pages and `gs.train` follow from this declaration.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Annotated, Any, Literal, Protocol, TypeVar, get_args

from gossipsim.spec.ranges import Momentum, Positive, PositiveInt, Probability
from gossipsim.spec.signature import Default

T = TypeVar("T")
Role = Literal["training", "recording", "speed"]
Training = Annotated[T, "training"]
Recording = Annotated[T, "recording"]
Speed = Annotated[T, "speed"]

Dtype = Literal["float32", "float64"]
Init = Literal["same", "independent"]
Engine = Literal["auto", "loop", "stacked", "closed", "fast"]
OnDivergence = Literal["stop", "record"]
Precision = Literal["full", "bf16"]
OptimizerState = Literal["local", "mixed"]
Monitor = Literal["full", "light"]
EvaluationRule = Literal["auto", "log"]

WORK_COUNTERS = ("sample_gradients", "gradient_evals", "lmo_calls")
COST_NAMES = ("sim_time", "bytes_sent", *WORK_COUNTERS)

_EPOCHS = Default(10)
_EVAL_EVERY = Default(1)


class Module(Protocol):
    """A `torch.nn.Module`."""

    def state_dict(self) -> Any: ...


class Callback(Protocol):
    """An object with any of the methods of `gossipsim.trainers.Callback`."""


@dataclass(eq=False, repr=False)
class TrainerOptions:
    """Trains with local steps and rounds of gossip, and records metrics.

    Args:
        epochs: Passes over the data. An epoch has ceil(training samples / (nodes * batch_size)) steps per node.
        batch_size: Samples per node and step. null uses the node's whole shard: one step per epoch.
        steps: Local optimizer steps per node. Overrides `epochs`; `eval_every` then counts steps. With either, the
            last round is shortened to end with the run, and has its exchange.
        dtype: Type of the parameters: "float32" or "float64".
        device: "cpu", "cuda", a GPU such as "cuda:1", or "auto": "cuda" if the machine has a GPU.
        log_every: Steps between records in steps.jsonl.
        log: Steps between records of single fields, {field: steps}. Adds fields to steps.jsonl or overrides `log_every`
            for them; `nodes` sets the steps between snapshots in nodes.jsonl. `nonzeros`, `rank` and metrics after
            pruning, such as `test_accuracy_pruned_0.9`, are added to the evaluations too.
        eval_every: Epochs between evaluations (steps if `steps` is set). null evaluates only the first and last state.
            "auto": a round number that gives about 20 evaluations. "log": after the steps 1, 2, ..., 8, 10, 13, 16, 20,
            25, ..., ten per decade. With "auto", and by default with `epochs`, an evaluation waits for the end of its
            round. With `steps`, the default is "auto". It is 1 with `until`, `tol`, `targets`, `patience`,
            `keep_best`, `watch`, a cost or a best value in `rank_by` or `selection`, a callback, or a scheduler that
            needs a metric. With such a scheduler and no callback, that default also waits for the end of the round.
        init: Initial parameters: "same" on all nodes, or "independent" draws.
        engine: How a process computes the gradients of its nodes. "loop": one node after the other, with PyTorch's
            bits. "stacked": all nodes at once. "closed" (linear models) and "fast" (neural networks): compiled code,
            equal to PyTorch up to rounding. "auto": one of these two for several nodes if possible, "stacked" on a
            GPU, fixed blocks for more than 64 tiny nodes, and otherwise the loop. With "stacked", the last bits differ
            from PyTorch's, and can depend on the number of processes.
        augment: Data augmentation: a callable (inputs, generator) -> inputs, a transform of torchvision, or a list that
            is applied in order. Each node has its own generator.
        local_eval: Evaluate the nodes' own models on the whole held-out sets: true, false, or their number. With true,
            the last evaluation covers all nodes, and earlier ones at most 32, evenly spaced. Unless it is false, all
            nodes are evaluated on their own test data.
        optimizer_state: "local" keeps momentum and other optimizer state on its node. "mixed" averages it with the
            neighbors' in every exchange of parameters, which adds to the bytes sent.
        on_divergence: "stop" ends a diverged run at its next record; "record" continues to the last step.
        checkpoint_every: Interval between checkpoints, in steps (100) or time ("90s", "5m", "1h"). null disables them.
        precision: "full", or "bf16" to compute gradients with torch.autocast. Parameters, updates, messages and
            evaluations always use `dtype`.
        accumulate: Gradient accumulation: number of micro-batches into which a batch is divided. A step still has
            `batch_size` samples per node.
        until: Early stopping: {metric: value}. The run completes at the first evaluation that reaches all targets. As
            for `patience` and `keep_best`, an evaluation within a round does not count, and is repeated at its end.
            `epsilon` is a limit instead: the run completes at the last step that does not exceed it.
        label_smoothing: Weight of the uniform distribution in the targets of cross-entropy. Evaluations do not use it.
        eval_samples: Size of the fixed random subset of each data set that is evaluated during training. The last
            evaluation has `last_eval_samples` instead, and so does one that may end the run by `until` or `tol`. If the
            optimum is known, the training set stays whole. null uses all samples.
        ema: Decay per step of an exponential moving average of the parameters, such as 0.999. Evaluations add its
            metrics, such as `ema_test_accuracy`. Training does not change.
        initial: Initial weights: a state dict in a .pt or .safetensors file, or a model.
        merge: Average the present nodes after the last step, by a ring all-reduce that counts as traffic. BatchNorm
            statistics of the result are recomputed on training data.
        privacy: DP-SGD on every node: {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "delta": 1e-5}. Only the
            first is required. Batches are Poisson samples of expected size `batch_size`. Evaluations add `epsilon`.
            Noise and batches are secret, and differ in every run; with "seeded": true, they follow from the seed.
        eval_batch_size: Samples per forward pass in evaluations. null: that of a held-out DataLoader; else `batch_size`
            with `training_step`, `collate` or a pretrained model; else 1000, or fewer if the activations are large.
        patience: Early stopping: the run completes after this number of evaluations without a better `watch` metric.
        keep_best: Store the averaged model of the best evaluation, for `model(best=True)`. With `personal`, a
            `server_model`, or nodes that never communicate, also that of each node. null: if `patience` is set.
        watch: The metric for `patience`, `keep_best` and ReduceLROnPlateau. null: `val_loss`, or `train_loss` without a
            validation set; `val_accuracy` for a scheduler with the mode "max". With `personal`, or if nodes never
            communicate, `local_val_loss_mean` and `local_val_accuracy_mean` replace those of the averaged model.
        callbacks: Functions of the run that return further metrics for each evaluation, or objects with methods of
            `gossipsim.trainers.Callback`.
        monitor: "full" computes the averaged model for every record and snapshot. "light" does so only at evaluations
            and for the fields in `log`, so that records send only scalars in between. Training does not change.
        keep_nodes: Store the model of every node, and the last checkpoint for longer runs. false stores only the
            averaged model.
        tol: Early stopping: the run has converged at the first evaluation at which `fw_gap`, `grad_norm` or
            `grad_mapping`, the nodes' distance from their mean, and `feasibility` are at most this number.
        personal: Shell patterns of the parameters that each node trains but never sends, such as ["head.*"]. Buffers
            stay on their node if they match, or if all parameters of their module do.
        budget: Length of the run as limits of "sim_time", "bytes_sent", "sample_gradients", "gradient_evals" or
            "lmo_calls". It becomes `steps`: the last end of a round within all limits, for each cell and seed. Given
            `steps` or `epochs` are a further limit. `eval_every` then counts steps, and defaults to about 20
            evaluations at ends of rounds.
        last_eval_samples: Like `eval_samples`, for the last evaluation. It also bounds the nodes' own test data, in all
            evaluations. null uses all samples.
        threads: PyTorch's threads in each process, for training and evaluation. It changes the last bits. At most 1024.
            null: one.
    """

    # Programs may give options by position, so a new one goes to the end.
    epochs: Training[PositiveInt | None] = _EPOCHS
    batch_size: Training[PositiveInt | None] = 32
    steps: Training[PositiveInt | None] = None
    dtype: Training[Dtype] = "float32"
    device: Speed[str] = "cpu"
    log_every: Recording[PositiveInt] = 10
    log: Recording[dict[str, int] | None] = None
    eval_every: Recording[PositiveInt | EvaluationRule | None] = _EVAL_EVERY
    init: Training[Init] = "same"
    engine: Speed[Engine] = "auto"
    augment: Training[list[Callable[..., Any]] | Any] = None
    local_eval: Recording[bool | PositiveInt] = True
    optimizer_state: Training[OptimizerState] = "local"
    on_divergence: Recording[OnDivergence] = "stop"
    checkpoint_every: Speed[int | str | None] = "60s"
    precision: Training[Precision] = "full"
    accumulate: Training[PositiveInt] = 1
    until: Training[dict[str, float] | None] = None
    label_smoothing: Training[Probability] = 0.0
    eval_samples: Recording[PositiveInt | None] = None
    ema: Training[Momentum | None] = None
    initial: Training[str | Module | None] = None
    merge: Training[bool] = False
    privacy: Training[dict[str, float | bool] | None] = None
    eval_batch_size: Speed[PositiveInt | None] = None
    patience: Training[PositiveInt | None] = None
    keep_best: Training[bool | None] = None
    watch: Training[str | None] = None
    callbacks: Training[list[Callback | Callable[..., Any]] | None] = None
    monitor: Recording[Monitor] = "full"
    keep_nodes: Recording[bool] = True
    tol: Training[Positive | None] = None
    personal: Training[list[str] | str | None] = None
    budget: Training[dict[str, float] | None] = None
    last_eval_samples: Recording[PositiveInt | None] = None
    threads: Speed[PositiveInt | None] = None


_OPTIONS = fields(TrainerOptions)
del TrainerOptions.__dataclass_fields__  # a trainer of the user may be a dataclass, and must not inherit these fields
del TrainerOptions.threads  # it would become the default of such a trainer's own `threads`


def read_cost_budget(trainer: Mapping[str, Any]) -> dict[str, float]:
    """The limits of costs in the spec of a trainer. The user's trainer may have its own parameter `budget`.

    >>> [read_cost_budget({"params": {"budget": value}}) for value in ({"sim_time": 600}, 5, {"labels": 5})]
    [{'sim_time': 600}, {}, {}]
    """
    budget = trainer.get("params", {}).get("budget")
    if not isinstance(budget, Mapping):
        return {}
    return {name: budget[name] for name in COST_NAMES if name in budget}


def list_options(*roles: Role) -> list[str]:
    """The names of the options with these roles, or of all.

    >>> list_options("speed")
    ['device', 'engine', 'checkpoint_every', 'eval_batch_size', 'threads']
    """
    return [option.name for option in _OPTIONS if not roles or get_args(option.type)[-1] in roles]
