"""The types of the arguments of the Python API. They need no import of torch.

The user's own parts need no base class, so they are described by their methods.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, Protocol

from gossipsim.spec.config.choices import Sweep

if TYPE_CHECKING:
    from torch import device
    from torch.nn import Module
    from torch.optim import Optimizer

    from gossipsim.data.forms import PerNode
else:
    # Placeholders, so that `typing.get_type_hints` works without torch.
    device, Module, Optimizer, PerNode = (type(name, (), {}) for name in ("device", "Module", "Optimizer", "PerNode"))


type Sweepable[T] = T | Sweep[T]
"""A value, or a :func:`gossipsim.sweep` of such values."""

type SpecLike = str | Mapping[str, Any]
"""A part as in a configuration: the name of a built-in part, a class path, or {"class": ..., "params": {...}}."""

type Function = Callable[..., Any]

type FilePath = str | PathLike[str]


class Array(Protocol):
    """A tensor, a numpy array, a sparse matrix or a DataFrame."""

    @property
    def shape(self) -> Any: ...


class Indexable(Protocol):
    """A data set, or a tuple or list of arrays or samples."""

    def __getitem__(self, index: Any, /) -> Any: ...


class Task(Protocol):
    """See :class:`gossipsim.tasks.Task`."""

    @property
    def loss_fn(self) -> Any: ...


class Scheduler(Protocol):
    """A torch learning-rate scheduler."""

    @property
    def get_last_lr(self) -> Function: ...


class Strategy(Protocol):
    """See :class:`gossipsim.strategies.Strategy`."""

    @property
    def init(self) -> Function: ...
    @property
    def round(self) -> Function: ...


class Graph(Protocol):
    """A networkx graph, or a time-varying topology with the method `graph(round)`."""

    @property
    def graph(self) -> Any: ...


class Compressor(Protocol):
    """See :class:`gossipsim.compression.Compressor`."""

    @property
    def encode(self) -> Function: ...
    @property
    def decode(self) -> Function: ...


class Links(Protocol):
    """See :class:`gossipsim.network.Links`."""

    @property
    def deliver(self) -> Function: ...


class FeasibleSet(Protocol):
    """An object with a linear minimization oracle."""

    @property
    def lmo(self) -> Function: ...


class ProjectedSet(Protocol):
    """An object with a projection."""

    @property
    def project(self) -> Function: ...


class Regularizer(Protocol):
    """An object with a proximal operator."""

    @property
    def prox(self) -> Function: ...


type ModelLike = Module | Callable[..., Module] | SpecLike
type WeightsLike = Module | FilePath | PerNode
type NodeData = Sequence[Any] | PerNode | Function
type DataLike = Indexable | Iterable[Any] | PerNode | FilePath | Function
type TaskLike = Task | Callable[..., Task] | SpecLike
type OptimizerLike = Optimizer | Callable[..., Optimizer] | SpecLike
type ScheduleLike = Scheduler | Function | SpecLike
type StrategyLike = Strategy | Callable[..., Strategy] | SpecLike
type PartitionLike = Function | Sequence[Iterable[Any]] | Mapping[Any, Iterable[Any]] | PathLike[str] | SpecLike
type TopologyLike = Graph | Array | PathLike[str] | Sequence[Any] | Function | SpecLike
type MixingLike = Array | PathLike[str] | Function | SpecLike
type CompressionLike = Compressor | Callable[..., Compressor] | SpecLike
type LinksLike = Links | Callable[..., Links] | SpecLike
type AugmentLike = Function | SpecLike | Sequence[Function | SpecLike]
type TokenizerLike = Function | FilePath | SpecLike
type ConstraintLike = FeasibleSet | ProjectedSet | Function
type RegularizerLike = Regularizer | Function
type DeviceLike = str | device
type PointLike = Array | Sequence[Any] | float
type StartLike = PointLike | PerNode
type StepSizeLike = float | Function | SpecLike

type Callbacks = Sequence[object]
"""Functions of the run, or objects with any of the methods of :class:`gossipsim.trainers.Callback`."""

type Engine = Literal["auto", "loop", "stacked", "closed", "fast"]
type EvaluationInterval = int | Literal["auto", "log"] | None
