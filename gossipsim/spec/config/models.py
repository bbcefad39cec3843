"""The keys of configuration files, as pydantic models. Checks and the JSON Schema follow from them.

Types are strict (``"8"`` is not 8, ``true`` is not 1) and unknown keys are errors.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetJsonSchemaHandler,
    TypeAdapter,
    ValidationError,
    WithJsonSchema,
    field_validator,
    model_validator,
)
from pydantic_core import CoreSchema, PydanticCustomError

from gossipsim.spec.config.faults import Fault
from gossipsim.spec.formulas import is_formula, is_single_formula
from gossipsim.spec.kinds import KINDS
from gossipsim.spec.ranges import MAX_NODES
from gossipsim.spec.signature import read_hints, suggest_key
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import advise_on_rounds, name_json_type
from gossipsim.utils.text import MAX_NAME_LENGTH, Mismatch, Path, describe_value, did_you_mean, is_text
from gossipsim.utils.warning_names import WARNINGS

DEFAULT_TRAINER = "gossipsim.trainers.SupervisedTrainer"
DEFAULT_STRATEGY = "gossipsim.strategies.LocalThenGossip"
DEFAULT_PARTITION = "gossipsim.data.IID"
DEFAULT_TOPOLOGY = "gossipsim.network.ring"
DEFAULT_WEIGHTS = "gossipsim.network.MetropolisHastings"
ONE_NODE_TOPOLOGY = "gossipsim.network.complete"

ONLY_METHODS_ARE_TUNED = (
    "only batch_size and the params of optimizers and strategies can be tuned; sweep other settings"
)

_FOLDER_NAME = re.compile(r"[^\s/\\\x00-\x1f\x7f.][^/\\\x00-\x1f\x7f]{0,99}")


class Strict(BaseModel):
    """Base class: rejects values of another type and unknown keys."""

    model_config = ConfigDict(strict=True, extra="forbid", frozen=True)


class Spec(Strict):
    """A class path with its params; a bare string is a class path without params."""

    class_: str = Field(alias="class", description="Dotted path of an importable class or function.")
    params: dict[str, Any] = Field(default_factory=dict, description="Arguments by name. Nested specs are built first.")
    name: str | None = Field(None, min_length=1, max_length=MAX_NAME_LENGTH, description="Display name.")

    @model_validator(mode="before")
    @classmethod
    def _from_string(cls, value: Any) -> Any:
        if isinstance(value, str):
            return {"class": value}
        if not isinstance(value, dict):
            raise _build_spec_error("a class path (a string) or an object with a 'class'")
        return value

    @classmethod
    def __get_pydantic_json_schema__(cls, core: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        fields = handler.resolve_ref_schema(handler(core))
        return {"anyOf": [{"type": "string", "description": "Class path."}, fields]}


class ScheduleSpec(Spec):
    """A learning-rate scheduler of torch."""

    every: Literal["epoch", "step"] = Field(
        "epoch", description="When the scheduler is stepped. In a run of `steps`, set it."
    )

    @field_validator("every", mode="before")
    @classmethod
    def _refuse_rounds(cls, every: object) -> object:
        if every in ("round", "rounds"):
            raise PydanticCustomError(
                "schedule",
                'expected "epoch" or "step"; with local_epochs, "step" is once per round, and with K local_steps, use '
                '"step" and multiply the lengths of the schedule by K',
            )
        return every


def list_swept_values(written: Any) -> Any:
    """The values of an entry of `grid` or `zip`, which can be a list, label -> value, or a formula."""
    if isinstance(written, dict) and "class" not in written:
        return list(written.values())
    return [written] if is_formula(written) else written


Values = Annotated[list[Any], Field(min_length=1)]
Tuning = Annotated[dict[str, Values], Field(min_length=1)]
_TUNE_HELP = "Parameter -> values to try. All combinations are run, and `selection` chooses the best."
_SWEEP_FORMS = [
    {"type": "array", "minItems": 1, "items": {}},
    {"type": "object", "minProperties": 1},
    {"type": "string", "pattern": "^="},
]
Sweep = Annotated[
    list[Any], BeforeValidator(list_swept_values), Field(min_length=1), WithJsonSchema({"anyOf": _SWEEP_FORMS})
]


class TunableSpec(Spec):
    """A spec whose params can be tuned: a strategy, a spec inside a strategy or an optimizer, or the trainer."""

    tune: Tuning | None = Field(None, description=_TUNE_HELP)


class OptimizerSpec(Spec):
    """An optimizer of torch. It gets the parameters of the node's model."""

    schedule: ScheduleSpec | None = Field(None, description="Learning-rate schedule.")
    clip_grad_norm: float | None = Field(None, gt=0, description="Maximum norm of each node's gradient.")
    decay_only: Literal["matrices"] | None = Field(
        None, description="Apply weight decay to matrices and convolutions only, not to embeddings, norms and biases."
    )
    tune: Tuning | None = Field(None, description=_TUNE_HELP)


class Byzantine(Strict):
    """Malicious nodes, which forge their messages. Metrics cover the other nodes."""

    nodes: list[Annotated[int, Field(ge=0)] | str] = Field(
        description="The Byzantine nodes: their IDs, counted from 0, or the names of their clients."
    )
    attack: Spec = Field(
        description='"sign_flip", "noise", "alie" (a little is enough), "dissensus", "ipm" (inner-product '
        'manipulation), "label_flip", or a class or function.'
    )
    on: Literal["model", "update"] | None = Field(
        None,
        description='What the attack forges: the "model" of a node, or its "update", which is its difference from the '
        "model of the receiver. Default: the model, with or without compression.",
    )


class NetworkConfig(Strict):
    """The communication graph and the mixing weights."""

    nodes: int | None = Field(None, ge=1, le=MAX_NODES, description="Number of nodes.")
    topology: Spec = Field(
        Spec.model_validate(DEFAULT_TOPOLOGY),
        validate_default=False,
        description="Communication graph: a function that returns a networkx graph, or a class with graph(round).",
    )
    weights: Spec = Field(
        Spec.model_validate(DEFAULT_WEIGHTS),
        validate_default=False,
        description="Mixing matrix W. Default: the weights defined by the topology, else Metropolis-Hastings.",
    )
    links: Spec | None = Field(
        None, description="Model of message loss, node churn and timing. Default: a perfect network."
    )
    compression: Spec | None = Field(None, description="Compressor for all exchanged parameters.")
    byzantine: Byzantine | None = Field(None, description="Malicious nodes and their attack. Default: none.")
    average_buffers: bool | None = Field(
        None,
        description="Average buffers, such as BatchNorm's statistics, after each round that communicates. Default: "
        "wherever the run supports it.",
    )


class InlineTask(Strict):
    """A task with its models and optimizers, instead of a task directory."""

    task: Spec = Field(description="Data, loss and metrics.")
    models: list[Spec] = Field(min_length=1, description="Each model is run with each optimizer.")
    optimizers: list[OptimizerSpec] = Field(min_length=1, description="Each optimizer is run with each model.")


class Gate(Strict):
    """A pass/fail threshold on the results, checked by `gossipsim check`.

    `threshold` is one number, or two for "between".
    """

    name: str | None = Field(None, min_length=1, max_length=MAX_NAME_LENGTH, description="Display name.")
    metric: str = Field(description="A field of history.jsonl.")
    comparison: Literal["<", "<=", ">", ">=", "between"] = Field(
        "<=", description="Comparison of the metric with the threshold."
    )
    threshold: float | list[float] = Field(description='A number; two for "between".')
    value: Literal["last", "best"] = Field("last", description="Value of a run: the last or the best one.")
    aggregate: Literal["every", "mean", "median"] = Field(
        "every", description="Test every selected run, or their mean or median."
    )
    where: dict[str, str | int | float] = Field(
        default_factory=dict, description='Selects runs, e.g. {"strategy": "GradientTracking", "network.nodes": 8}.'
    )

    @model_validator(mode="after")
    def _check_threshold(self) -> Gate:
        count = len(self.threshold) if isinstance(self.threshold, list) else 1
        expected = 2 if self.comparison == "between" else 1
        if count != expected or isinstance(self.threshold, list) != (expected == 2):
            context = {"op": self.comparison, "wanted": "two numbers" if expected == 2 else "one number"}
            raise PydanticCustomError("gate", "'{op}' takes {wanted} as threshold", context)
        return self


Where = dict[str, str | int | float]

NETWORK = "network."
"""Prefix of metrics that are properties of the network, known without a run."""


class Source(Strict):
    """A paper and the place of a statement in it."""

    title: str = Field(min_length=1, description="Title of the paper.")
    year: int = Field(ge=1800, le=2200, description="Year of publication.")
    arxiv: str | None = Field(
        None, pattern=r"^([a-z-]+/\d{7}|\d{4}\.\d{4,5})$", description='ArXiv number, such as "2110.04175".'
    )
    read_in: str = Field(min_length=1, description="Section, figure or address of the statement.")


class Claim(Strict):
    """A published statement and its measurement, compared by `gossipsim reproduce`."""

    statement: str = Field(min_length=1, description="The statement of the paper.")
    source: Source | None = Field(None, description="The paper. Default: the source of the previous claim.")
    category: Literal["number", "theory", "qualitative"] = Field(
        "qualitative",
        description="number: a published number, in its own setting. theory: a limit, rate or identity, on a problem "
        "of your choice. qualitative: any other statement, such as an empirical one on another problem.",
    )
    kind: Literal["value", "ordering", "ratio", "slope", "bound"] = Field(
        "value",
        description="Measured quantity: the value of the metric; the order of `cells` by it, smallest first; the ratio "
        "of two `cells`; its slope over `over`; or its growth relative to the upper bound O(`over` ^ `published`).",
    )
    metric: str = Field(
        description="A field of history.jsonl; the cost of a target, such as rounds_to_test_accuracy_0.9; diverged (1 "
        "or 0); or a property of the network from `gossipsim topology`, such as network.slem.",
    )
    value: Literal["last", "best"] = Field("last", description="Value of a run: the last or the best one.")
    where: Where = Field(default_factory=dict, description="Selects runs, like `where` of a gate.")
    cells: list[Where] = Field(
        default_factory=list, description="Selections of one cell each, which an ordering or a ratio compares."
    )
    over: str | None = Field(
        None, description='Horizontal axis of a slope or bound: "step", "round", "bytes_sent", ..., or a swept path.'
    )
    axes: Literal["log-log", "log-linear"] = Field(
        "log-log", description="Axes of a slope. The metric is always logarithmic."
    )
    published: float | None = Field(None, description="The published number. Not for an ordering.")
    comparison: Literal["=", "<=", ">="] = Field(
        "=", description="Comparison of the measured number with the published one."
    )
    tolerance: float = Field(
        0.0, ge=0, description="Allowed difference, usually the precision of the published number."
    )
    slow: bool = Field(False, description="Skip with `gossipsim reproduce --quick`.")
    long: bool = Field(False, description="Takes many minutes: `gossipsim reproduce` runs it only on request, by name.")
    seed_dependent: bool = Field(False, description="The verdict differs between seeds: report it as inconclusive.")
    known_failure: bool = Field(False, description="A measured FAIL stays in the table, but is not an error exit.")
    note: str | None = Field(None, description="Reason for the tolerance, or explanation of a difference.")

    @model_validator(mode="after")
    def _check_fields_of_kind(self) -> Claim:
        is_rate, has_range = self.kind in ("slope", "bound"), self.tolerance > 0 or self.comparison != "="
        for is_violated, text in (
            (self.kind == "ordering" and len(self.cells) < 2, "an ordering needs two 'cells' or more"),
            (self.kind == "ratio" and len(self.cells) != 2, "a ratio needs two 'cells'"),
            ((is_rate or self.kind == "value") and bool(self.cells), f"'cells' is not for a {self.kind}; use 'where'"),
            (is_rate != (self.over is not None), "'over' is needed for a slope or a bound, and only there"),
            (self.kind == "bound" and has_range, "a bound has no 'comparison' and no 'tolerance'"),
            (self.kind == "bound" and self.axes != "log-log", "a bound is a power of 'over'; remove 'axes'"),
            (self.kind == "ordering" and self.category == "number", "an ordering is not of the category 'number'"),
            (self.kind != "ordering" and self.published is None, f"a {self.kind} needs a 'published' number"),
            (self.kind == "ordering" and self.published is not None, "an ordering has no 'published' number"),
        ):
            if is_violated:
                raise PydanticCustomError("claim", "{text}", {"text": text})
        return self


def fill_claim_sources(claims: list[Claim]) -> list[Claim]:
    """Fills in missing sources from the previous claim.

    Raises:
        PydanticCustomError: if the first claim has no source.
    """
    if claims and claims[0].source is None:
        raise PydanticCustomError("claim", "the first claim needs a 'source': title, year, arxiv, read_in")
    completed: list[Claim] = []
    for claim in claims:
        source = claim.source or completed[-1].source
        completed.append(claim.model_copy(update={"source": source}))
    return completed


Claims = Annotated[list[Claim], AfterValidator(fill_claim_sources)]
Pair = Annotated[list[float], Field(min_length=2, max_length=2)]
Points = Annotated[list[Pair], Field(min_length=1)]


class Axis(Strict):
    """Axis settings. Anything unset is chosen from the data."""

    scale: Literal["linear", "log"] | None = Field(
        default=None, description="Default: logarithmic if the values span several orders of magnitude."
    )
    limits: Pair | None = Field(default=None, description="Smallest and largest value shown.")
    label: str | None = Field(default=None, min_length=1, max_length=40, description="Text beside the axis.")

    @model_validator(mode="after")
    def _check_limits(self) -> Axis:
        low, high = self.limits or (1.0, 2.0)
        if not low < high:
            raise PydanticCustomError("figure", "'limits' are two numbers, the smaller one first")
        if self.scale == "log" and low <= 0:
            raise PydanticCustomError("figure", "a logarithmic axis has 'limits' above zero")
        return self


class Line(Strict):
    """One line of a figure: its runs, name and color."""

    where: Where = Field(description="Selects one cell for each value of the axis, like `where` of a gate.")
    name: str | None = Field(
        default=None, min_length=1, max_length=39, description="Name in the legend. Default: the selection."
    )
    colour: str | None = Field(default=None, pattern=r"^#[0-9A-Fa-f]{6}$", description='Color, such as "#D55E00".')
    color: str | None = Field(default=None, description="Same as `colour`.")

    @model_validator(mode="before")
    @classmethod
    def _merge_color_spellings(cls, fields: Any) -> Any:
        if not isinstance(fields, Mapping) or "color" not in fields:
            return fields
        if "colour" in fields:
            raise PydanticCustomError("figure", "'color' and 'colour' are the same key; give one of them")
        return {"colour" if key == "color" else key: value for key, value in fields.items()}


class Reference(Strict):
    """A straight reference line."""

    slope: float = Field(description="Slope on the axes of the figure. On two logarithmic axes, -1 is 1/t.")
    through: Pair | str | None = Field(
        default=None,
        description="A point on the line, or the name of a line to cross in the middle. Default: the first line.",
    )
    name: str | None = Field(
        default=None, min_length=1, max_length=39, description="Name in the legend. Default: the slope."
    )


AXIS_ALIASES = {"bits": "bits_sent", "seconds": "train_seconds"}
"""Short names of horizontal axes."""


class Figure(Strict):
    """A figure in the report: a metric over a count, such as rounds, or its final values over a setting."""

    name: str = Field(min_length=1, max_length=48, description="Name of the files, and caption in the report.")
    title: str | None = Field(default=None, description="Text above the figure. Default: none.")
    note: str | None = Field(default=None, description="Text below the figure. Default: none.")
    width: float | None = Field(
        default=None, ge=2, le=20, description="Width in inches. Default: 3.5, or 7 for three or four panels in a row."
    )
    metric: str = Field(
        description="A field of history.jsonl or steps.jsonl. Over a setting, also the cost of a target, such as "
        "rounds_to_test_accuracy_0.9, or a property of the network, such as network.slem."
    )
    over: str = Field(
        description='Horizontal axis: "step", "round", "sample_gradients", "lmo_calls", "bits_sent", "train_seconds", '
        "..., a swept setting such as lr, network.nodes or strategy, task, model, optimizer, or spectral_gap."
    )
    best_so_far: bool = Field(default=False, description="Over a counter: draw the best value up to each point.")
    value: Literal["last", "best"] = Field(
        default="last", description="Value of a run over a setting: the last or the best one."
    )
    where: Where = Field(default_factory=dict, description="Selects runs, like `where` of a gate.")
    lines: list[Line] = Field(
        default_factory=list, description="Lines of the figure. Default: one per combination of the other swept values."
    )
    panels: str | None = Field(
        default=None, description="A swept setting, or task, model or optimizer. Draws one panel per value."
    )
    x: Axis = Field(default=Axis(), description="Horizontal axis.")
    y: Axis = Field(default=Axis(), description="Vertical axis.")
    fit: bool | Pair = Field(
        default=False,
        description="Fit a straight line to each line, and show its slope in the legend. "
        "A range of the horizontal axis, such as [100, 1000], restricts the fit.",
    )
    references: list[Reference] = Field(default_factory=list, description="Straight reference lines.")
    published: str | dict[str, Points] | None = Field(
        default=None,
        description="Published points, drawn as rings in the color of the line with that name: a CSV file with the "
        "horizontal axis in its first column and a line in each other column, or name -> [[x, y], ...].",
    )

    def list_line_options(self) -> list[str]:
        """The given keys that need numbers on the horizontal axis."""
        keys = [key for key in ("best_so_far", "lines", "fit", "references", "published") if getattr(self, key)]
        return keys + [f"x.{key}" for key in ("scale", "limits") if getattr(self.x, key)]

    @field_validator("fit", mode="wrap")
    @classmethod
    def _check_fit(cls, value: Any, validate: Any) -> Any:
        """Gives one message instead of one per type."""
        with suppress(ValueError):
            fit = validate(value)
            if isinstance(fit, bool) or fit[0] < fit[1]:
                return fit
        raise PydanticCustomError("figure", "must be true, false, or an ascending range such as [100, 1000]")

    @field_validator("over")
    @classmethod
    def _resolve_alias(cls, over: str) -> str:
        return AXIS_ALIASES.get(over, over)

    @model_validator(mode="after")
    def _check_best_so_far(self) -> Figure:
        if self.best_so_far and "." in self.over:
            raise PydanticCustomError("figure", 'best_so_far needs a counter; over a swept number, set "value": "best"')
        return self


def _parse_target_values(value: Any) -> Any:
    """Turns a single number into a list."""
    numbers = value if isinstance(value, list) else [value]
    if not numbers or any(isinstance(number, bool) or not isinstance(number, int | float) for number in numbers):
        raise PydanticCustomError("target", "expected a number or a list of numbers")
    duplicate = next((number for i, number in enumerate(numbers) if number in numbers[:i]), None)
    if duplicate is not None:
        raise PydanticCustomError("target", "duplicate value {twice}", {"twice": duplicate})
    return [float(number) for number in numbers]


_NUMBER_SCHEMA = {"type": "number"}
Target = Annotated[
    list[float],
    BeforeValidator(_parse_target_values),
    WithJsonSchema({"anyOf": [_NUMBER_SCHEMA, {"type": "array", "items": _NUMBER_SCHEMA, "minItems": 1}]}),
]


class Metric(Strict):
    """Direction of a metric (max or min) and, optionally, the class that computes it, such as one of torchmetrics."""

    class_: str | None = Field(None, alias="class", description="Dotted path of a class with update and compute.")
    params: dict[str, Any] = Field(default_factory=dict, description="Arguments of the class by name.")
    mode: Literal["max", "min"] | None = Field(
        None, description="Whether higher or lower is better. Default: known from the class."
    )

    @model_validator(mode="before")
    @classmethod
    def _from_string(cls, value: Any) -> Any:
        if isinstance(value, str):
            return {"mode": value} if value in ("max", "min") else {"class": value}
        if not isinstance(value, dict) or not value:
            raise _build_spec_error("'max', 'min', a class path or an object with a 'class'")
        return value

    @classmethod
    def __get_pydantic_json_schema__(cls, core: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        fields = handler.resolve_ref_schema(handler(core))
        return {"anyOf": [{"type": "string", "description": '"max", "min" or a class path.'}, fields]}


def _reject_duplicate_seeds(seeds: list[int]) -> list[int]:
    duplicates = sorted(seed for seed, times in Counter(seeds).items() if times > 1)
    if duplicates:
        raise PydanticCustomError("seeds", "duplicate value {twice}", {"twice": str(duplicates)[1:-1]})
    return seeds


Seeds = Annotated[list[Annotated[int, Field(ge=0)]], Field(min_length=1), AfterValidator(_reject_duplicate_seeds)]


def warn_about_unknown_names(ignore_warnings: Iterable[str]) -> Iterator[str]:
    """Warns about each name that no warning has. It is not an error, since a file may be for another version."""
    for name in ignore_warnings:
        if name not in WARNINGS:
            yield WarningText("unused-setting", f"no warning is named {name!r}{did_you_mean(name, WARNINGS)}")


class Selection(Strict):
    """Selection of the best candidate of a tuned optimizer or strategy."""

    metric: str | None = Field(
        None,
        description="A field of history.jsonl at the end of a run, or the cost of one of the `targets`, such as "
        "rounds_to_val_accuracy_0.9, averaged over seeds. Default: the first of val_accuracy, val_loss, suboptimality, "
        "train_loss that is recorded. The validation metrics are those of the models that tables rank: the nodes' own "
        "models, or the server's.",
    )
    seeds: Seeds | None = Field(
        default=None,
        description="Seeds of the candidates. Only the winners then run on the seeds of the experiment. Default: all "
        "candidates run on the seeds of the experiment.",
    )
    widen: int | None = Field(
        default=None,
        ge=0,
        description="Maximum number of further values per tuned parameter and cell. A value is added as long as the "
        "smallest or the largest one wins. Default: 0.",
    )

    @field_validator("metric")
    @classmethod
    def _reject_test_metric(cls, metric: str | None) -> str | None:
        if metric is not None and "test" in metric.split("_"):
            raise PydanticCustomError(
                "selection", "cannot select on a test metric; use a validation metric such as val_accuracy"
            )
        return metric


class Experiment(Strict):
    """An experiment of gossipsim."""

    trainer: TunableSpec = Field(
        TunableSpec.model_validate(DEFAULT_TRAINER),
        description="Training loop: epochs, batch size, logs. Only its batch_size can be tuned.",
    )
    network: NetworkConfig | None = Field(None, description="Default: a single node (ordinary supervised training).")
    strategy: TunableSpec = Field(
        TunableSpec.model_validate(DEFAULT_STRATEGY),
        description="Decentralized algorithm. If it is left out, Frank-Wolfe, Muon and Scion get gradient tracking "
        "on data that differ.",
    )
    partition: Spec = Field(
        Spec.model_validate(DEFAULT_PARTITION), description="Distribution of the training samples over the nodes."
    )
    schema_: str | None = Field(None, alias="$schema", description="Schema for editors, ignored by gossipsim.")
    description: str | None = Field(None, description="Free text, ignored by gossipsim.")
    name: str = Field(description="Name of the experiment, and of its default result folder workflow/<name>.")
    workflow: str | None = Field(None, min_length=1, description="Result folder, relative to the working directory.")
    task_dirs: list[str] = Field(
        default_factory=list, description="Folders with task.json, models.json, optimizers.json."
    )
    tasks: list[InlineTask] = Field(default_factory=list, description="Tasks defined here instead of in `task_dirs`.")
    search_dirs: list[str] = Field(
        default_factory=list,
        description="Further folders with your modules and input files, relative to the working directory. A stored "
        "config.json names the folder of the original file here, if its runs need it.",
    )
    gates: list[Gate] = Field(
        default_factory=list, description="Pass/fail thresholds on the results, for `gossipsim check`."
    )
    claims: Claims = Field(default_factory=list, description="Published statements, for `gossipsim reproduce`.")
    figures: list[Figure] = Field(
        default_factory=list, description="Additional figures of the report, in the style of a paper."
    )
    rank_by: str | None = Field(
        None,
        min_length=1,
        description="The quantity that decides tables, the headline, the first figure and tuning, by its name in "
        'tables: "test_loss", or a cost such as "steps_to_suboptimality_1e-6". Default: inferred from the records.',
    )
    within: list[str] | None = Field(
        None,
        description='Settings in which compared cells must agree, besides task and model: ["topology"] marks the best '
        "method on each graph. [] lets all cells compete. Default: inferred from the sweep.",
    )
    targets: dict[str, Target] = Field(
        default_factory=dict,
        description="Metric -> values. Results record when each value is first reached. The prefix relative_ divides a "
        "metric by its initial value: relative_distance.",
    )
    selection: Selection = Field(Selection(metric=None), description="Selection of the best tuned values.")
    metrics: dict[str, Metric] = Field(
        default_factory=dict,
        description='Metric without "val_" and "test_" -> "max" or "min", the better direction, or a class that '
        "computes it, such as one of torchmetrics.",
    )
    seeds: Seeds = Field([0], description="Random seeds. Every cell has one run per seed.")
    grid: dict[str, Sweep] = Field(
        default_factory=dict,
        description="Dotted path -> values, as a list or as label -> value. Runs all combinations, e.g. of "
        "network.nodes, strategy, optimizer.params.lr. A number can be a formula of other swept numbers: "
        '"trainer.params.steps": "=20*sqrt(condition)".',
    )
    zip: dict[str, Sweep] = Field(
        default_factory=dict,
        description='Dotted path -> values. Combines the lists element by element. The keys "problem" and "method" '
        "name the positions, and views show these names instead of the other settings.",
    )
    faults: list[Fault] = Field(default_factory=list, description="Faults to inject in every run.")
    ignore_warnings: list[str] = Field(
        default_factory=list,
        description='Names of warnings to hide, such as "wrong-fixed-point". Runs and reports still keep them.',
    )

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        if not _FOLDER_NAME.fullmatch(name) or not is_text(name):
            raise PydanticCustomError(
                "name", "expected a valid folder name of up to 100 characters (no '/', no leading dot)"
            )
        return name

    @field_validator("workflow")
    @classmethod
    def _reject_backslashes(cls, workflow: str | None) -> str | None:
        if os.sep == "/" and "\\" in (workflow or ""):
            raise PydanticCustomError("workflow", "use / as separator, which also works on Windows")
        return workflow

    @field_validator("zip")
    @classmethod
    def _check_zip_lengths(cls, lists: dict[str, list[Any]]) -> dict[str, list[Any]]:
        listed = {key: values for key, values in lists.items() if not is_single_formula(values)}
        if len({len(values) for values in listed.values()}) > 1:
            lengths = ", ".join(f"{key}: {len(values)}" for key, values in listed.items())
            raise PydanticCustomError("zip", "lists differ in length ({lengths})", {"lengths": lengths})
        return lists


SPEC_ADAPTER: TypeAdapter[Any] = TypeAdapter(Spec)
TUNING_ADAPTER: TypeAdapter[Any] = TypeAdapter(Tuning | None, config=ConfigDict(strict=True))
MODELS_ADAPTER: TypeAdapter[Any] = TypeAdapter(Annotated[list[Spec], Field(min_length=1)])
OPTIMIZERS_ADAPTER: TypeAdapter[Any] = TypeAdapter(Annotated[list[OptimizerSpec], Field(min_length=1)])
EXPERIMENT_ADAPTER: TypeAdapter[Any] = TypeAdapter(Experiment)
SECTION_ADAPTERS: dict[str, TypeAdapter[Any]] = {
    "trainer": TypeAdapter(TunableSpec),
    "network": TypeAdapter(NetworkConfig),
    "strategy": TypeAdapter(TunableSpec),
    "partition": SPEC_ADAPTER,
}
"""The sections of an experiment that a grid can sweep, besides tasks, models and optimizers."""
COMPONENT_ADAPTERS: dict[str, TypeAdapter[Any]] = {
    "task": SPEC_ADAPTER,
    "model": SPEC_ADAPTER,
    "optimizer": TypeAdapter(OptimizerSpec),
}
"""The lists of an experiment that are combined. A path such as `optimizer.params.lr` applies to all entries."""


def find_shape_errors(adapter: TypeAdapter[Any], value: object) -> list[tuple[Path, str]]:
    """The errors of pydantic as (path, message), reworded."""
    try:
        adapter.validate_python(value)
    except ValidationError as error:
        return [_reword_error(adapter, details["loc"], details) for details in error.errors(include_url=False)]
    return []


_EXPECTED_TYPES = {
    "string_type": "string",
    "int_type": "integer",
    "float_type": "number",
    "bool_type": "boolean",
    "list_type": "array",
    "dict_type": "object",
    "model_type": "object",
    "model_attributes_type": "object",
}


def _build_spec_error(expected: str) -> PydanticCustomError:
    return PydanticCustomError("spec", "expected {expected}", {"expected": expected})


def _reword_error(adapter: TypeAdapter[Any], path: Path, details: Any) -> tuple[Path, str]:
    error_type, value, context = details["type"], details["input"], details.get("ctx", {})
    if error_type == "missing":
        return path, "missing"
    if error_type == "extra_forbidden" and path[-1] == "tune":
        return path, ONLY_METHODS_ARE_TUNED
    if error_type == "extra_forbidden":
        keys = _list_allowed_keys(adapter, path[:-1])
        hint = suggest_key(str(path[-1]), keys)
        if adapter is EXPERIMENT_ADAPTER and len(path) == 1:
            hint = suggest_full_path(str(path[0])) or hint
        return path, f"unknown key{hint}; allowed: {', '.join(keys)}"
    if error_type in _EXPECTED_TYPES:
        kind = _EXPECTED_TYPES[error_type]
        return path, Mismatch.of(value, partial(name_json_type, kind), takes_container=kind in ("array", "object"))
    bounds = {"greater_than_equal": ("ge", ">="), "greater_than": ("gt", ">"), "less_than_equal": ("le", "<=")}
    if error_type in bounds:
        name, sign = bounds[error_type]
        noun = "a number" if sign == ">" or isinstance(context[name], float) else "an integer"
        return path, f"expected {noun} {sign} {context[name]:,.15g}, got {describe_value(value)}"
    if error_type == "too_short":
        return path, f"expected at least one entry, got an empty {'list' if isinstance(value, list) else 'object'}"
    if error_type in ("string_too_short", "string_too_long"):
        return path, f"expected 1 to {context.get('max_length', 100)} characters, got {describe_value(value)}"
    if error_type in ("literal_error", "spec"):
        return path, Mismatch.of(value, lambda: context["expected"], takes_container=False)
    if error_type in ("zip", "seeds", "gate", "claim", "figure", "selection", "fault", "schedule"):
        return path, details["msg"]
    return path, f"{details['msg']}, got {describe_value(value)}"


def find_full_path(name: str) -> str | None:
    """The path of a key without its section, such as ``epochs`` or ``lr``, among those of the default parts."""
    if name in NetworkConfig.model_fields:
        return f"network.{name}"
    defaults = {"trainer": DEFAULT_TRAINER, "optimizer": "torch.optim.SGD", "strategy": DEFAULT_STRATEGY}
    for section, path in defaults.items():
        if name in read_hints(path, KINDS[section].leading):
            return f"{section}.params.{name}"
    return None


def suggest_full_path(name: str, besides: str = "") -> str:
    """The hint with the result of :func:`find_full_path`; empty without one, or if it is in the section `besides`."""
    if not besides and name in ("sweep", "sweeps"):
        return " (did you mean 'grid'?)"
    path = find_full_path(name)
    if path is None and besides in ("", "trainer"):
        return advise_on_rounds(name)
    if path is None or path.partition(".")[0] == besides:
        return ""
    return f" (did you mean '{path}'?)"


def _list_allowed_keys(adapter: TypeAdapter[Any], path: Path) -> list[str]:
    """The allowed keys of the object at a path."""
    annotation: Any = adapter._type
    for part in path:
        if get_origin(annotation) is dict:
            annotation = get_args(annotation)[1]
            continue
        model = _find_model_class(annotation)
        if isinstance(part, int) or model is None:
            continue
        fields = {field.alias or name: field.annotation for name, field in model.model_fields.items()}
        annotation = fields.get(part)
    innermost = _find_model_class(annotation)
    return [field.alias or name for name, field in innermost.model_fields.items()] if innermost else []


def _find_model_class(annotation: object) -> type[BaseModel] | None:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next(filter(None, map(_find_model_class, get_args(annotation))), None)
