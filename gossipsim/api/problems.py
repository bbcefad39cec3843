"""Converts the functions, data and oracles of :func:`gossipsim.minimize` to functions of tensors, and tries them.

Each function may be written for torch or for numpy. A trial at x0 decides which.
"""

from __future__ import annotations

import copy
import gc
import itertools
import math
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, Literal, TypeVar

import numpy as np
import torch
from torch import Tensor

from gossipsim.config import ConfigError
from gossipsim.data.forms import PerNode
from gossipsim.introspection.references import find_reachable
from gossipsim.introspection.values import CACHED_FUNCTION
from gossipsim.objects.devices import FollowsDevice, find_misplaced
from gossipsim.optim.constraints import ConstraintSet, OracleSet
from gossipsim.optim.constraints.custom import (
    as_constraint_set,
    explain_oracle_arguments,
    takes_arguments,
    to_tensor_like,
)
from gossipsim.optim.constraints.trials import has_positive_costs
from gossipsim.optim.regularizers import L1, Regularizer, as_regularizer
from gossipsim.spec import format_error_line
from gossipsim.tasks.functions import Function, NodeObjective, map_arrays, no_gradient, read_optimum
from gossipsim.trainers.model_metrics import PARAMETER_METRICS
from gossipsim.utils.streams import seeded
from gossipsim.utils.torch_private import pytree
from gossipsim.utils.trials import TRIAL_ERRORS
from gossipsim.world import single_thread_mode
from gossipsim.world.forked_checks import ask, run_with_answers
from gossipsim.world.isolation import call_isolated, is_in_trial_fork

T = TypeVar("T")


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

    The constructor reads the data and the start. :meth:`add_functions` tries the rest.

    Args:
        devices: The devices that the call names.
        has_batches: Whether a run draws batches of the data.
        needs_gradient: Whether a strategy is known to take gradients. Otherwise the functions may be black boxes.

    Attributes:
        starts: The starting point, shared or per node, with shape (1 or N, *shape).
        x0: The first starting point.
        params: The params that were given.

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
        **arguments: Any,
    ) -> None:
        grad = None if arguments["grad"] is False else arguments["grad"]
        data = arguments["data"]
        if moved := [given for given in (data, x0) if isinstance(given, PerNode) and given.given_positions]:
            functions, grad, data = map(moved[0].sort_alike, (functions, grad, data))
            x0 = moved[0].sort_alike(x0) if isinstance(x0, PerNode) else x0
        self._has_batches = has_batches
        self._needs_gradient = needs_gradient
        self.has_gradient = True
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

    def add_functions(self) -> None:
        """Adds the objectives, the oracles and the metrics, each in the form that passes its trial."""
        before = self._find_loaded_data()
        self._try_functions()
        if ask(lambda: is_in_trial_fork() and self._loads_data_once(before)):
            # Otherwise only training would load them, and the next call would find that the functions have changed.
            run_with_answers(None, self._try_functions)

    def _loads_data_once(self, before: Mapping[int, Any]) -> bool:
        """Whether the first call of the functions has left data in their variables, and a second call leaves none."""
        loaded = self._find_loaded_data()
        new = [data for address, data in loaded.items() if address not in before]
        # A copy of x belongs to a log of the best point.
        if not new or any(map(self._is_start, new)):
            return False
        self._try_functions()
        return self._find_loaded_data().keys() == loaded.keys()

    def _is_start(self, data: Any) -> bool:
        if isinstance(data, list):
            return all(isinstance(entry, float) for entry in data) and data == self.x0.flatten().tolist()
        return bool(data.shape == self.x0.shape and data.tolist() == self.x0.tolist())

    def _find_loaded_data(self) -> dict[int, Any]:
        """The arrays and lists that the functions can reach, by address."""
        code = [self._given[name] for name in ("functions", "grad", "constraint", "regularizer", "metrics")]
        reached = dict(find_reachable(code))
        # Only the garbage collector has access to the results of `functools.cache`.
        results = [gc.get_referents(value) for value in reached.values() if isinstance(value, CACHED_FUNCTION)]
        for result in itertools.chain(*results):
            reached |= find_reachable(result)
        return {address: value for address, value in reached.items() if value is not code and _may_be_data(value)}

    def _try_functions(self) -> None:
        given = self._given
        with seeded(0, None, "trial"):
            self._add_objectives(self._list_by_node("functions", given["functions"]), given["grad"])
            self._add_oracles(given["constraint"], given["regularizer"])
            if given["metrics"]:
                self._add_metrics(given["metrics"])

    def differentiate(self, node: int, x: Tensor) -> tuple[float, Tensor]:
        """The value and the gradient of a node's function on all its samples."""
        with torch.enable_grad():
            value = self._objectives[node](leaf := _make_leaf(x))
            (gradient,) = torch.autograd.grad(value, leaf)
        return float(value.detach()), gradient

    def differentiate_mean(self, x: Tensor) -> tuple[float, Tensor]:
        """The value and the gradient of the mean function. Noisy functions get the same draws in every call."""
        with seeded(0, None, "trial"), torch.enable_grad():
            leaf = _make_leaf(x)
            value = torch.stack([objective(leaf) for objective in self._objectives]).mean()
            (gradient,) = torch.autograd.grad(value, leaf)
        return float(value.detach()), gradient

    def has_positive_costs(self) -> bool:
        """Whether the oracle may take only positive costs, judging by the first gradients."""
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

    def try_aside(self, trial: Callable[[], T], default: T, *, decides: bool) -> T:
        """The result of a trial with made-up points, a JSON value, or the default if it fails.

        It runs in a fork even if the other checks cannot, so that counters and generators do not advance.

        Args:
            decides: Whether the run depends on it, and not only a warning.
        """

        def run_quietly() -> T | None:
            with suppress(*TRIAL_ERRORS), warnings.catch_warnings(action="ignore"), np.errstate(all="ignore"):
                return trial()
            return None

        with single_thread_mode():
            (result,) = ask(lambda: call_isolated([run_quietly], may_repeat=decides))
        return default if result is None else result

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
        self._objectives = []
        for node, batch in enumerate(data):
            name = f"functions[{node}]"
            if grad is None:
                trial = partial(_require_autograd, x=self.x0, batch=batch)
                if self._needs_gradient:
                    _try_function(name, trial, [functions[node]])
                elif not ask(partial(_passes, trial, functions[node])):
                    self._add_black_boxes(functions, data)
                    return
            else:
                functions[node] = self._adapt(name, functions[node], partial(_evaluate, x=self.x0, batch=batch))
                gradients[node] = self._adapt(
                    f"grad[{node}]",
                    gradients[node],
                    lambda g, f=functions[node], batch=batch: NodeObjective(f, g, batch)(_make_leaf(self.x0)),
                )
            self._objectives.append(NodeObjective(functions[node], gradients[node], batch))
        self.params |= {"functions": functions} | ({} if grad is None else {"grad": gradients})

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
        if "lmo" in methods and self.try_aside(self.has_positive_costs, False, decides=True):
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
        candidates = [OnNumpy(function), function] if self._prefers_numpy else [function, OnNumpy(function)]
        return _try_function(name, trial or (lambda candidate: candidate(self.x0.clone())), candidates)


_DEPRECATION_ACTIONS: tuple[Literal["error", "ignore"], ...] = ("error", "ignore")
_TRAITS = ("polytope", "diameter")


def _try_function(name: str, trial: Callable[..., object], candidates: list[Any]) -> Any:
    """The first candidate that passes, preferably without the deprecation warnings of numpy functions on tensors."""
    position: int = ask(partial(_find_passing, name, trial, candidates))
    return candidates[position]


def _passes(trial: Callable[..., object], function: Any) -> bool:
    try:
        _find_passing("", trial, [function])
    except ConfigError:
        return False
    return True


def _find_passing(name: str, trial: Callable[..., object], candidates: list[Any]) -> int:
    errors = []
    for action, position in itertools.product(_DEPRECATION_ACTIONS, range(len(candidates))):
        try:
            with warnings.catch_warnings(action=action, category=DeprecationWarning):
                trial(candidates[position])
        except Exception as error:
            errors.append(error)
        else:
            return position
    cause = next((failure for failure in errors if isinstance(failure, ValueError)), errors[0])
    reason = ("" if isinstance(cause, ValueError) else f"{type(cause).__name__}: ") + format_error_line(cause)
    is_numpy = len(candidates) == 1 and ("numpy" in reason or "ndarray" in reason)
    raise ConfigError([f"{name}: {reason}" + "; a function written in numpy needs grad" * is_numpy]) from cause


def _may_be_data(value: Any) -> bool:
    if isinstance(value, Tensor | np.ndarray):
        return math.prod(value.shape) > 1  # a single number is more likely kept for a log
    return isinstance(value, list)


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
    except (TypeError, ValueError):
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


def _require_autograd(function: Function, x: Tensor, batch: Any) -> None:
    if not callable(function):
        raise ValueError(f"expected a function, got a {type(function).__name__}")
    if not takes_arguments(function, 1) and batch is None:
        raise ValueError("it takes more arguments than x; pass them as data, or bind them with functools.partial")
    with torch.enable_grad():
        if not NodeObjective(function, None, batch)(_make_leaf(x)).requires_grad:
            raise ValueError("its result does not depend on x through torch; pass its gradient as grad")
