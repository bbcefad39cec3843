"""Converts the functions, data and oracles of :func:`gossipsim.minimize` to functions of tensors.

Each function may be written for torch or for numpy. If it is pure, a trial at x0 decides which. Otherwise its first
real call does.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossipsim.data.forms import PerNode
from gossipsim.optim.constraints import ConstraintSet, OracleSet
from gossipsim.optim.constraints.custom import (
    as_constraint_set,
    explain_oracle_arguments,
    list_oracles,
    takes_arguments,
    to_tensor_like,
)
from gossipsim.optim.constraints.oracle_checks import has_positive_costs
from gossipsim.optim.regularizers import L1, Regularizer, as_regularizer
from gossipsim.spec.config import ConfigError
from gossipsim.spec.introspection.python_code import may_call
from gossipsim.spec.objects.devices import FollowsDevice, find_misplaced
from gossipsim.tasks.functions import Function, NodeObjective, map_arrays, no_gradient, read_optimum, unknown_gradient
from gossipsim.trainers.model_metrics import PARAMETER_METRICS
from gossipsim.utils.streams import save_generators, seeded
from gossipsim.utils.text import format_error_line
from gossipsim.utils.torch_private import pytree
from gossipsim.utils.trials import trial_mode
from gossipsim.world.isolation import call_with_backward
from gossipsim.world.processes import single_thread_mode


@dataclass
class OnNumpy:
    """A function that gets its tensors as numpy arrays."""

    __wrapped__: Function
    takes_numpy = True

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        if len(arguments) == 1 and not named and isinstance(arguments[0], Tensor):  # an oracle's call needs no tree
            return self.__wrapped__(arguments[0].numpy(force=True))
        arguments, named = pytree.tree_map_only(
            Tensor, lambda values: values.detach().cpu().numpy(), (arguments, named)
        )
        return self.__wrapped__(*arguments, **named)


@dataclass(eq=False)
class TorchOrNumpy:
    """A function that no check may call. Its first real call falls back to the other type of arrays if it fails.

    Attributes:
        takes_numpy: None before that call.
    """

    __wrapped__: Function
    prefers_numpy: bool
    takes_numpy: bool | None = None

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        if self.takes_numpy is not None:
            return (OnNumpy(self.__wrapped__) if self.takes_numpy else self.__wrapped__)(*arguments, **named)
        restore_generators = save_generators()

        def call(form: Function) -> Any:
            restore_generators()  # a resumed run makes its first call at another step
            return form(arguments[0].clone(), *arguments[1:], **named)

        forms = _list_forms(self.__wrapped__, prefers_numpy=self.prefers_numpy)
        form, result = _find_passing(call, forms)
        self.takes_numpy = isinstance(form, OnNumpy)
        return result


@dataclass
class OneOfPair:
    """The value (0) or the gradient (1) of a function that returns both."""

    __wrapped__: Function
    position: int

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        pair = self.__wrapped__(*arguments, **named)
        if not (isinstance(pair, tuple | list) and len(pair) == 2):
            raise ValueError(f"with grad=True it must return (value, gradient), got a {type(pair).__name__}")
        return pair[self.position]


class FunctionProblem:
    """The arguments that define a problem, as the params of a :class:`~gossipsim.tasks.FunctionTask`.

    The constructor reads the data and the start. :meth:`add_functions` adds the rest.

    Args:
        devices: The devices that the call names.
        has_batches: Whether a run draws batches of the data.
        needs_gradient: Whether a strategy is known to take gradients. Otherwise the functions may be black boxes.
        has_workers: Whether the call asks for several processes or jobs.

    Attributes:
        starts: The starting point, shared or per node, with shape (1 or N, *shape).
        x0: The first starting point.
        params: The params that were given.
        has_pure_objectives, has_pure_oracles: Whether checks may call them. The search for a learning rate always may.
        calls: The number of objectives that were differentiated.

    Raises:
        ConfigError: naming the argument that fails at x0.
    """

    def __init__(
        self,
        functions: Any,
        x0: Any,
        nodes: int | None,
        devices: Iterable[object],
        has_batches: bool,
        needs_gradient: bool = True,
        *,
        has_workers: bool = False,
        **arguments: Any,
    ) -> None:
        grad = None if arguments["grad"] is False else arguments["grad"]
        data = arguments["data"]
        if moved := [given for given in (data, x0) if isinstance(given, PerNode) and given.given_positions]:
            functions, grad, data = map(moved[0].sort_alike, (functions, grad, data))
            x0 = moved[0].sort_alike(x0) if isinstance(x0, PerNode) else x0
        self._has_batches = has_batches
        self._needs_gradient = needs_gradient
        self._has_workers = has_workers
        self.has_gradient = True
        self.has_pure_objectives = True
        self.has_pure_oracles = True
        self.calls = 0
        self._untried: dict[int, TorchOrNumpy] = {}  # by the id of a function, which nodes may share
        data = data.data if isinstance(data, PerNode) else data
        listed_starts = x0.data if isinstance(x0, PerNode) else None
        self.nodes = _count_nodes(nodes, [functions, data, grad, listed_starts])

        starts = self._list_starts(x0)
        self.starts = _stack_starts(starts)
        self.x0 = self.starts[0].clone()
        # An array as x0, together with an explicit gradient, suggests functions that are written for numpy.
        self._prefers_numpy = isinstance(starts[0], np.ndarray) and grad is not None
        self._changes_device = any(str(device) != str(self.x0.device) for device in devices)

        if callable(data):
            data = [data(node) for node in range(self.nodes)]
        elif not isinstance(data, list | tuple | None):
            raise ConfigError([f"data: expected a list with the samples of each node, got a {type(data).__name__}"])
        self.params: dict[str, Any] = {} if arguments["optimum"] is None else {"optimum": arguments["optimum"]}
        _check_optimum(arguments["optimum"], self.x0)
        if data is not None:
            self.params["data"] = [map_arrays(self._to_tensor, own) for own in self._list_by_node("data", data)]
        self._given = arguments | {"functions": functions, "grad": grad}

    @trial_mode()
    def add_functions(self) -> None:
        """Adds the objectives, the oracles and the metrics, each in a form that takes tensors."""
        given = self._given
        with seeded(0, None, "trial"):
            self._add_objectives(self._list_by_node("functions", given["functions"]), given["grad"])
            self._add_oracles(given["constraint"], given["regularizer"])
            if given["metrics"]:
                self._add_metrics(given["metrics"])

    @trial_mode()
    def try_objectives(self) -> None:
        """Makes up for the trials at x0 that objectives with effects have not had. For the search, which calls them."""
        if self.has_pure_objectives:
            return
        for node, objective in enumerate(self._objectives):
            self.calls += 1
            with seeded(0, None, "trial"):
                _try_function(f"functions[{node}]", partial(_require_slope, x=self.x0), [objective])
            if objective.parts[1] is no_gradient:
                self.has_gradient = False
                return

    def differentiate(self, node: int, x: Tensor) -> tuple[float, Tensor]:
        """The value and the gradient of a node's function on all its samples."""
        self.calls += 1
        with torch.enable_grad():
            value = self._objectives[node](leaf := _make_leaf(x))
            (gradient,) = torch.autograd.grad(value, leaf)
        return float(value.detach()), gradient

    def differentiate_mean(self, x: Tensor) -> tuple[float, Tensor]:
        """The value and the gradient of the mean function. Noisy functions get the same draws in every call."""
        self.calls += self.nodes
        with seeded(0, None, "trial"), torch.enable_grad():
            leaf = _make_leaf(x)
            value = torch.stack([objective(leaf) for objective in self._objectives]).mean()
            (gradient,) = torch.autograd.grad(value, leaf)
        return float(value.detach()), gradient

    def has_positive_costs(self) -> bool:
        """Whether the oracle may take only positive costs, judging by the first gradients, if a check may take them."""
        if not self.has_pure_objectives:
            return True
        with seeded(0, None, "trial"):
            return has_positive_costs(self._objectives, self.x0, self.params.get("constraint"))

    def prox(self, x: Tensor, step: float) -> Tensor:
        """The proximal point of x, or its projection; x itself if the problem has neither."""
        point: Tensor = x
        if "regularizer" in self.params and step > 0:
            point = self.params["regularizer"].prox(x, step)
        elif "constraint" in self.params and self.params["constraint"].has_projection:
            point = self.params["constraint"].project(x)
        return point

    def compute_penalty(self, x: Tensor) -> float:
        """The value of the regularizer: 0 without one, NaN if it is unknown."""
        return float(self.params["regularizer"].value(x)) if "regularizer" in self.params else 0.0

    def run_trial[T](self, trial: Callable[[], T]) -> T:
        """The result of a trial that differentiates at made-up points, a JSON value."""

        @trial_mode()
        def run_quietly() -> T:
            with warnings.catch_warnings(action="ignore"), np.errstate(all="ignore"):
                return trial()

        with single_thread_mode():
            # With a fork, a counter or a generator would advance only on some machines. Workers cannot do without it.
            may_fork = self._has_workers or (self.has_pure_objectives and self.has_pure_oracles)
            return call_with_backward(run_quietly) if may_fork else run_quietly()

    def _list_starts(self, x0: Any) -> list[Any]:
        if not isinstance(x0, PerNode):
            return [x0]
        return [*map(x0.data, range(self.nodes))] if callable(x0.data) else self._list_by_node("x0", x0.data)

    def _list_by_node(self, name: str, values: Any) -> list[Any]:
        if not isinstance(values, list | tuple):
            return [values] * self.nodes
        if len(values) != self.nodes:
            raise ConfigError([f"{name}: expected one entry for each of the {self.nodes} nodes, got {len(values)}"])
        return list(values)

    def _to_tensor(self, array: Any) -> Any:
        if self._has_batches and getattr(array, "format", None) in ("coo", "dia", "bsr"):
            return array.tocsr()  # these formats of scipy cannot select rows
        if not isinstance(array, np.ndarray | Tensor):
            return array
        values = array.detach() if isinstance(array, Tensor) else torch.tensor(array.copy())
        return values.to(self.x0.device, self.x0.dtype if values.is_floating_point() else None)

    def _add_objectives(self, functions: list[Any], grad: Any) -> None:
        data, gradients = self.params.get("data", [None] * self.nodes), self._list_by_node("grad", grad)
        if grad is True:
            gradients = [OneOfPair(function, 1) for function in functions]
            functions = [OneOfPair(function, 0) for function in functions]
        self.has_pure_objectives = all(map(may_call, {id(part): part for part in [*functions, *gradients]}.values()))
        for node, batch in enumerate(data):
            name = f"functions[{node}]"
            if grad is not None:
                functions[node] = self._adapt(name, functions[node], partial(_evaluate, x=self.x0, batch=batch))
                try_gradient = partial(_evaluate_gradient, x=self.x0, batch=batch)
                gradients[node] = self._adapt(f"grad[{node}]", gradients[node], try_gradient)
                continue
            trial = partial(_require_autograd, x=self.x0 if self.has_pure_objectives else None, batch=batch)
            if self._needs_gradient:
                _try_function(name, trial, [functions[node]])
            elif not self.has_pure_objectives:
                functions[node] = self._leave_untried(functions[node])
                gradients[node] = unknown_gradient
            elif not _passes(trial, functions[node]):
                self._add_black_boxes(functions, data)
                return
        self._objectives = list(map(NodeObjective, functions, gradients, data))
        self.params["functions"] = functions
        if gradients[0] is not None or grad is not None:
            self.params["grad"] = gradients

    def _add_black_boxes(self, functions: list[Any], data: list[Any]) -> None:
        """Adds functions that have no gradient."""
        self.has_gradient = False
        adapted = [
            self._adapt(f"functions[{node}]", function, partial(_evaluate, x=self.x0, batch=batch))
            for node, (function, batch) in enumerate(zip(functions, data, strict=True))
        ]
        self._objectives = [NodeObjective(f, no_gradient, batch) for f, batch in zip(adapted, data, strict=True)]
        self.params |= {"functions": adapted, "grad": [no_gradient] * self.nodes}

    def _add_oracles(self, constraint: Any, regularizer: Any) -> None:
        self.has_pure_oracles = may_call(*list_oracles(constraint), *list_oracles(regularizer))
        if constraint is not None:
            is_own_oracle = not isinstance(constraint, ConstraintSet | type | str)
            if is_own_oracle and (mismatch := explain_oracle_arguments(OracleSet(constraint))):
                raise ConfigError([f"constraint: {mismatch}"])
            if as_constraint_set(constraint) is None:
                problem = "a set of gossipsim.optim.constraints, an object with lmo(g) or project(x), or a function lmo"
                raise ConfigError([f"constraint: expected {problem}, got {constraint!r}"])
            if not isinstance(constraint, ConstraintSet):
                constraint = OracleSet(self._adapt_methods("constraint", constraint, "lmo", ("project", "violation")))
            self.params["constraint"] = constraint
        if regularizer is not None:
            _try_function("regularizer", as_regularizer, [regularizer])
            if not isinstance(regularizer, Regularizer):
                regularizer = as_regularizer(self._adapt_methods("regularizer", regularizer, "prox", ("value",)))
            elif isinstance(regularizer, L1):  # its weights must have the shape of x0
                _try_function("regularizer", lambda penalty: copy.copy(penalty).value(self.x0), [regularizer])
            self.params["regularizer"] = regularizer

    def _add_metrics(self, metrics: Any) -> None:
        """Takes a dict or a list of functions of x and names of built-in metrics, or a single one."""
        if not isinstance(metrics, Mapping):
            listed = metrics if isinstance(metrics, list | tuple) else [metrics]
            metrics = {getattr(metric, "__name__", str(metric)): metric for metric in listed}
            if len(metrics) < len(listed) or not all(name.isidentifier() for name in metrics):
                raise ConfigError(["metrics: each entry of a list needs a name of its own; pass {name: function}"])
        self.params["metrics"] = {}
        for name, metric in metrics.items():
            argument = f"metrics[{name!r}]"
            if isinstance(metric, str) and metric not in PARAMETER_METRICS:
                expected = f"a function of x, {' or '.join(map(repr, PARAMETER_METRICS))}"
                raise ConfigError([f"{argument}: expected {expected}, got {metric!r}"])
            if metric == "rank" and self.x0.dim() < 2:
                raise ConfigError([f"{argument}: the rank needs a matrix, but x0 has the shape {tuple(self.x0.shape)}"])
            if isinstance(metric, str):
                self.params["metrics"][name] = PARAMETER_METRICS[metric]
            else:
                self.params["metrics"][name] = self._adapt(argument, self._follow_device(metric))

    def _adapt_methods(self, argument: str, owner: Any, main: str, optional: tuple[str, ...]) -> SimpleNamespace:
        """An object with the adapted methods of a set or a regularizer. A function is its main method."""
        methods = {main: getattr(owner, main, owner)} | {name: getattr(owner, name, None) for name in optional}
        if main == "lmo" and not OracleSet(owner).has_lmo:
            del methods[main]
        if main == "prox" and methods["value"] is None and hasattr(owner, main) and callable(owner):
            methods["value"] = owner
        point = torch.randn(self.x0.shape).to(self.x0)
        costs = point
        if "lmo" in methods and may_call(methods["lmo"]) and self.run_trial(self.has_positive_costs):
            costs = point.abs()

        def try_method(name: str, method: Function) -> object:
            values = costs if name == "lmo" else point
            try:
                result = method(values.clone(), 1.0) if name == "prox" else method(values.clone())
            except SystemExit:  # a guard has judged the random point, so the method takes this type of array
                return None
            return float(result) if name in ("value", "violation") else to_tensor_like(result, point, name)

        adapted = {
            name: self._adapt(argument, self._follow_device(method), partial(try_method, name))
            for name, method in methods.items()
            if method is not None
        }
        return SimpleNamespace(**adapted, **{name: getattr(owner, name) for name in _TRAITS if hasattr(owner, name)})

    def _follow_device(self, function: Any) -> Any:
        """A metric or an oracle that works on both x0's device and the run's device. Objectives always do."""
        device = torch.device("meta") if self._changes_device else self.x0.device  # "meta" finds all tensors
        return FollowsDevice(function) if callable(function) and find_misplaced(function, device) else function

    def _adapt(self, name: str, function: Any, trial: Callable[..., object] | None = None) -> Any:
        """The function itself or its form for numpy, whichever passes a trial first. Default: a call with x0."""
        # An objective with effects is not called here, and the function may need what it has stored.
        if not (self.has_pure_objectives and may_call(function)):
            return self._leave_untried(function)
        forms = _list_forms(function, prefers_numpy=self._prefers_numpy)
        return _try_function(name, trial or (lambda form: form(self.x0.clone())), forms)

    def _leave_untried(self, function: Function) -> TorchOrNumpy:
        return self._untried.setdefault(id(function), TorchOrNumpy(function, self._prefers_numpy))


_TRAITS = ("polytope", "diameter")


def _list_forms(function: Function, *, prefers_numpy: bool) -> list[Function]:
    return [OnNumpy(function), function] if prefers_numpy else [function, OnNumpy(function)]


def _try_function(name: str, trial: Callable[..., object], candidates: list[Any]) -> Any:
    """The first candidate that passes a trial. Raises a ConfigError about the argument `name` if none does."""
    try:
        return _find_passing(trial, candidates)[0]
    except Exception as cause:
        reason = ("" if isinstance(cause, ValueError) else f"{type(cause).__name__}: ") + format_error_line(cause)
        is_numpy = len(candidates) == 1 and ("numpy" in reason or "ndarray" in reason)
        raise ConfigError([f"{name}: {reason}" + "; a function written in numpy needs grad" * is_numpy]) from cause


def _passes(trial: Callable[..., object], function: Any) -> bool:
    try:
        _find_passing(trial, [function])
    except Exception:
        return False
    return True


def _find_passing[T](call: Callable[[Any], T], candidates: list[Any]) -> tuple[Any, T]:
    """The first candidate whose call works, preferably without the deprecation warnings of numpy functions on tensors.

    Returns it with its result, or raises the most telling error.
    """
    errors: list[Exception] = []
    deprecated = []
    for candidate in candidates:
        try:
            with warnings.catch_warnings(action="error", category=DeprecationWarning):
                return candidate, call(candidate)
        except DeprecationWarning:
            deprecated.append(candidate)
        except Exception as error:
            errors.append(error)
    for candidate in deprecated:
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                return candidate, call(candidate)
        except Exception as error:
            errors.append(error)
    raise next((error for error in errors if isinstance(error, ValueError)), errors[0])


def _count_nodes(nodes: int | None, arguments: Iterable[Any]) -> int:
    """The length of the first argument that is a list, which must agree with `nodes`. Without one: `nodes`, or 1."""
    lists = [values for values in arguments if isinstance(values, list | tuple)]
    count = len(lists[0]) if lists else nodes or 1
    if not count or nodes not in (None, count):
        raise ConfigError([f"functions: expected one per node, got {count} for {nodes or 'at least 1'} nodes"])
    return count


def _check_optimum(optimum: Any, x0: Tensor) -> None:
    known = read_optimum(optimum)
    if known is not None and known.x is not None and known.x.numel() != x0.numel():
        raise ConfigError([f"optimum: expected the shape of x0, {tuple(x0.shape)}, got {len(known.x)} numbers"])


def _stack_starts(starts: list[Any]) -> Tensor:
    tensors = [_read_start(start) for start in starts]
    if len(shapes := {tuple(start.shape) for start in tensors}) > 1:
        raise ConfigError([f"x0: the starts of all nodes need one shape, got {' and '.join(map(str, sorted(shapes)))}"])
    return torch.stack(tensors)


def _read_start(x0: Any) -> Tensor:
    try:
        start = x0.detach().clone() if isinstance(x0, Tensor) else torch.tensor(np.array(x0))
    except TypeError, ValueError:
        raise ConfigError([f"x0: expected an array of numbers, got a {type(x0).__name__}"]) from None
    start = start if start.is_floating_point() or start.is_complex() else start.double()
    if start.dtype not in (torch.float32, torch.float64) or not start.numel() or not start.isfinite().all():
        raise ConfigError(
            [f"x0: expected finite numbers in float32 or float64, got {start.dtype} {tuple(start.shape)}"]
        )
    return start


def _make_leaf(x: Tensor) -> Tensor:
    return x.clone().requires_grad_()


def _evaluate(function: Function, x: Tensor, batch: Any) -> Tensor:
    """The value of a function that comes with its gradient."""
    return NodeObjective(function, function, batch)(x)


def _evaluate_gradient(gradient: Function, x: Tensor, batch: Any) -> Tensor:
    """Calls a given gradient, but not its function."""
    with torch.enable_grad():
        return NodeObjective(lambda *_: 0.0, gradient, batch)(_make_leaf(x))


def _require_autograd(function: Function, x: Tensor | None, batch: Any) -> None:
    """Checks a function without a given gradient: at x, or only its signature."""
    if not callable(function):
        raise ValueError(f"expected a function, got a {type(function).__name__}")
    if not takes_arguments(function, 1) and batch is None:
        raise ValueError("it takes more arguments than x; pass them as data, or bind them with functools.partial")
    if x is not None:
        _require_slope(NodeObjective(function, None, batch), x)


def _require_slope(objective: NodeObjective, x: Tensor) -> None:
    with torch.enable_grad():
        if not objective(_make_leaf(x)).requires_grad:
            raise ValueError("its result does not depend on x through torch; pass its gradient as grad")
