"""A problem that is given by one function per node: min (1/N) sum_i f_i(x) + r(x) over x in C.

The model is :class:`gossipsim.models.Variable`, whose output is x. A sample is the pair (node, position in its data),
so the batches of any run select the terms of the nodes' finite sums. A function without data is a single sample.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gossipsim.optim.constraints.custom import as_constraint_set, explain_string, takes_arguments, to_tensor_like
from gossipsim.optim.regularizers import as_regularizer
from gossipsim.spec.objects.devices import call_on_device
from gossipsim.spec.objects.generators import ignore_draws
from gossipsim.tasks.task import InMemory, Optimum
from gossipsim.utils.streams import save_generators
from gossipsim.utils.torch_private import pytree

Function = Callable[..., Any]
Array = NDArray[Any]


class FunctionTask(InMemory):
    """The nodes' objectives as Python functions of tensors. :func:`gossipsim.minimize` creates it.

    Args:
        functions: f_i(x) of each node, or f_i(x, batch) with `data`: the mean loss of the batch, or each sample's.
        grad: Their gradients, with the same arguments, or :func:`no_gradient` or :func:`unknown_gradient` for each.
            Default: autograd.
        data: The samples of each node: an array, or a tuple or dict of arrays. A function that takes several further
            arguments gets the arrays one by one.
        constraint: The feasible set, or its linear minimization oracle.
        regularizer: The regularizer, or its proximal operator.
        optimum: The minimizer, the minimum, or both as a pair.
        metrics: Further metrics, name -> function of the mean x.

    Raises:
        ValueError: The arguments differ in their numbers of nodes or samples.

    >>> task = FunctionTask([lambda x: x.square().sum(), lambda x: x.sum()])
    >>> task.loss_fn(torch.tensor([3.0]), task.train.tensors[1][:1])
    tensor(9.)
    """

    homogeneous = False
    eval_batch_size = 1 << 62
    """A function gets all samples of its node at once."""

    def __init__(
        self,
        functions: Sequence[Function],
        grad: Sequence[Function] | None = None,
        data: Sequence[Any] | None = None,
        constraint: Any = None,
        regularizer: Any = None,
        optimum: Any = None,
        metrics: Mapping[str, Function] | None = None,
    ) -> None:
        for name, by_node in (("grad", grad), ("data", data)):
            if by_node is not None and len(by_node) != len(functions):
                raise ValueError(f"{name} has {len(by_node)} entries for {len(functions)} functions; pass one per node")
        if constraint is not None and regularizer is not None:
            raise ValueError(
                "regularizer cannot be combined with a constraint; pass one prox(x, step) that also projects"
            )
        if isinstance(constraint, str):
            raise ValueError(f"constraint: {explain_string(constraint)}")
        self.constraint = None if constraint is None else as_constraint_set(constraint)
        if constraint is not None and self.constraint is None:
            raise ValueError(f"constraint must be a set, an object with lmo(g), or such a function, got {constraint!r}")
        self.proximal = None if regularizer is None else as_regularizer(regularizer)
        self._optimum, self._metrics = read_optimum(optimum), metrics or {}
        self.objectives = [
            NodeObjective(function, grad[node] if grad else None, data[node] if data else None)
            for node, function in enumerate(functions)
        ]
        self.finds_gradient = any(gradient is unknown_gradient for gradient in grad or ())
        sizes = [objective.samples for objective in self.objectives]
        samples = torch.tensor([(node, position) for node, size in enumerate(sizes) for position in range(size)])
        super().__init__((samples, samples), None, None, num_classes=1)
        self.shards = list(torch.split(torch.arange(len(samples)), sizes))

    @property
    def has_gradient(self) -> bool:
        """Whether strategies may ask for gradients. With `finds_gradient`, the first calls can make it false."""
        return all(objective.parts[1] is not no_gradient for objective in self.objectives)

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        """f_i at x = `output`, on the samples (B, 2) of one node. Samples of other nodes than the first are ignored."""
        node = int(target[0, 0])
        return self.objectives[node](output, target[target[:, 0] == node, 1] if len(target) > 1 else target[:, 1])

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        """No metrics besides the loss."""
        return {}

    @torch.no_grad()
    def parameter_metrics(self, model: nn.Module) -> dict[str, Any]:
        """The user's metrics of x."""
        with ignore_draws():  # a metric that samples must not give each method another path
            return {name: measure(model(None).detach().clone()) for name, measure in self._metrics.items()}

    def optimum(self) -> Optimum | None:
        """The optimum, if it was given."""
        return self._optimum


def no_gradient(x: Tensor, *batch: Any, **named: Any) -> Tensor:
    """Marks a black-box function. Its zeros only serve the trials of engines, and never reach a strategy."""
    return torch.zeros_like(x)


def unknown_gradient(x: Tensor, *batch: Any, **named: Any) -> Tensor:
    """Marks a function whose first call shows whether autograd can differentiate it. If not, it is a black box."""
    return torch.zeros_like(x)


class NodeObjective:
    """The function of one node, with its gradient and its data.

    Attributes:
        data: Its samples, or None.
        samples: Number of terms of its finite sum.
    """

    def __init__(self, function: Function, grad: Function | None, data: Any) -> None:
        self._function, self._grad, self.data = function, grad, data
        lengths = {array.shape[0] if hasattr(array, "shape") else len(array) for array in list_arrays(data)}
        if len(lengths) > 1 or 0 in lengths:
            raise ValueError(f"data: the arrays of a node need the same, positive length, got {sorted(lengths)}")
        self.samples = max(lengths, default=1)
        self._unpacks = [data is not None and part is not None and not takes_arguments(part, 2) for part in self.parts]

    @property
    def takes_numpy(self) -> bool:
        """Whether the function and its gradient are known to wrap functions of numpy arrays, as `__wrapped__`."""
        return all(getattr(part, "takes_numpy", False) for part in self.parts)

    @property
    def is_differentiable_in_torch(self) -> bool:
        """Whether it is known to have a gradient, and no part wraps a function of numpy arrays."""
        wraps_numpy = any(getattr(part, "takes_numpy", False) for part in self.parts)
        return not wraps_numpy and self._grad not in (no_gradient, unknown_gradient)

    @property
    def parts(self) -> tuple[Function, Function | None]:
        """The function and its gradient."""
        return self._function, self._grad

    @property
    def has_data(self) -> bool:
        """Whether the function takes batches of the node's samples."""
        return self.data is not None

    def __call__(self, x: Tensor, positions: Tensor | None = None) -> Tensor:
        """The mean loss on some samples, differentiable in x. Default: all samples."""
        return call_on_device(self, x.device, lambda own: own.evaluate(x, positions))

    def evaluate(self, x: Tensor, positions: Tensor | None) -> Tensor:
        """A call with the function's tensors on the devices where they are."""
        if positions is None or self._is_whole(positions):
            return self._evaluate_on(x, self.data, self.samples)
        return self._evaluate_on(x, map_arrays(partial(_select, positions), self.data), len(positions))

    def _is_whole(self, positions: Tensor) -> bool:
        """Whether a batch has each sample once. The function then gets the data as they are."""
        return self.data is None or (
            len(positions) == self.samples and bool(positions.bincount(minlength=self.samples).all())
        )

    def evaluate_batch(self, x: Tensor, arrays: Sequence[Tensor]) -> Tensor:
        """A call with these arrays in the place of those of its data."""
        remaining = iter(arrays)
        batch = None if self.data is None else map_arrays(lambda _: next(remaining), self.data)
        return self._evaluate_on(x, batch, len(arrays[0]) if arrays else 1)

    def _evaluate_on(self, x: Tensor, batch: Any, samples: int) -> Tensor:
        loss = self._find_gradient(x, batch) if self._grad is unknown_gradient else None
        if loss is None:
            point = x if self._grad is None else x.detach().clone()
            loss = _call_on_batch(self._function, point, batch, unpacks=self._unpacks[0])
        if self._grad is None:
            if not isinstance(loss, Tensor):
                raise ValueError(f"it returns a {type(loss).__name__}; write it in torch, or pass its gradient as grad")
            return self._average(loss, samples)
        value = self._average(torch.as_tensor(loss, dtype=x.dtype), samples)
        if not (x.requires_grad and torch.is_grad_enabled()):
            return value
        gradient = _call_on_batch(self._grad, x.detach().clone(), batch, unpacks=self._unpacks[1])
        differentiable: Tensor = _GivenGradient.apply(x, value.to(x.device), to_tensor_like(gradient, x, "grad"))
        return differentiable

    def _find_gradient(self, x: Tensor, batch: Any) -> Any:
        """The first call, with autograd. Returns its result; None if it needs a point without a gradient."""
        self._grad = no_gradient
        point = x if x.requires_grad else x.clone().requires_grad_()
        restore_generators = save_generators()
        try:
            with torch.enable_grad():
                loss = _call_on_batch(self._function, point, batch, unpacks=self._unpacks[0])
        except Exception:
            restore_generators()
            return None
        if not (isinstance(loss, Tensor) and loss.requires_grad):
            return loss
        self._grad = None
        return loss if x.requires_grad and torch.is_grad_enabled() else loss.detach()

    def evaluate_array(
        self, x: Array | None, positions: Tensor | None, gradient: tuple[Array, Array] | None = None
    ) -> float:
        """The value of a call, without the detour through tensors. Requires :attr:`takes_numpy`.

        Args:
            x: None skips the value, and returns 0.
            gradient: A copy of x for the gradient's function, and the array that receives its result.
        """
        function, grad, batch = self._on_numpy
        samples = self.samples
        if positions is not None and not self._is_whole(positions):
            samples = len(positions)
            batch = map_arrays(lambda array: _to_array(_select(positions, array)), self.data)
        loss: Any = 0.0
        if x is not None:
            loss = _call_on_batch(function, x, batch, unpacks=self._unpacks[0])
            if type(loss) is not x.dtype.type:
                loss = self._average(torch.as_tensor(loss, dtype=torch.from_numpy(x).dtype), samples)
        if gradient is not None:
            point, out = gradient
            result = _call_on_batch(grad, point, batch, unpacks=self._unpacks[1])
            is_ready = type(result) is np.ndarray and result.shape == out.shape and result.dtype == out.dtype
            out[...] = result if is_ready else to_tensor_like(result, torch.from_numpy(out), "grad").numpy()
        return float(loss)

    @cached_property
    def _on_numpy(self) -> tuple[Function, Function, Any]:
        """The user's own function and gradient, and the data as arrays."""
        function, grad = (vars(part)["__wrapped__"] for part in self.parts)
        return function, grad, pytree.tree_map(_to_array, self.data)

    def _average(self, loss: Tensor, samples: int) -> Tensor:
        if loss.numel() != 1 and (self.data is None or loss.numel() != samples):
            raise ValueError(
                "it must return one number, or one number per sample if you pass data, "
                f"but its result has the shape {tuple(loss.shape)}"
            )
        return loss if loss.dim() == 0 else loss.mean()


class _GivenGradient(torch.autograd.Function):
    """A value whose gradient in x is given."""

    @staticmethod
    def forward(context: Any, x: Tensor, value: Tensor, gradient: Tensor) -> Tensor:
        context.gradient = gradient
        return value.clone()

    @staticmethod
    def backward(context: Any, *weights: Tensor) -> tuple[Tensor, None, None]:
        if torch.is_grad_enabled():  # the second derivative would silently be zero
            raise ValueError("hvp: a gradient passed as `grad` cannot be differentiated; write the function in torch")
        return context.gradient * weights[0], None, None


def _select(positions: Any, array: Any) -> Any:
    """The samples of an array at some positions (B,)."""
    if not isinstance(array, Tensor):
        return array[positions.cpu().numpy()]
    if array.is_cpu and positions.is_cpu and array.layout is torch.strided and array.is_contiguous():
        return array.index_select(0, positions)  # faster than indexing, but it would change other memory layouts
    return array[positions.to(array.device)]


def _to_array(values: Any) -> Any:
    return values.numpy(force=True) if isinstance(values, Tensor) else values


def _call_on_batch(function: Function, x: Tensor | Array, batch: Any, *, unpacks: bool) -> Any:
    if batch is None:
        return function(x)
    if unpacks and isinstance(batch, tuple):
        return function(x, *batch)
    return function(x, **batch) if unpacks and isinstance(batch, Mapping) else function(x, batch)


def list_arrays(data: Any) -> list[Any]:
    """The arrays of a node's data."""
    if data is None:
        return []
    return [*data.values()] if isinstance(data, Mapping) else [*data] if isinstance(data, tuple | list) else [data]


def map_arrays(convert: Function, data: Any) -> Any:
    """A node's data with converted arrays. A list becomes a tuple."""
    if isinstance(data, tuple | list):
        return tuple(map(convert, data))
    return {name: convert(array) for name, array in data.items()} if isinstance(data, Mapping) else convert(data)


def read_optimum(optimum: Any) -> Optimum | None:
    """The optimum for a minimizer, a minimum, or a pair of them. The value of a minimizer alone is NaN."""
    if optimum is None or isinstance(optimum, Optimum):
        return optimum
    if isinstance(optimum, tuple) and len(optimum) == 2 and np.ndim(optimum[0]) > 0:
        x, value = optimum
    else:
        x, value = (optimum, float("nan")) if np.ndim(optimum) > 0 else (None, optimum)
    minimizer = x.detach().cpu() if isinstance(x, Tensor) else None if x is None else torch.tensor(np.array(x))
    return Optimum(None if minimizer is None else minimizer.double().reshape(-1), float(value))
