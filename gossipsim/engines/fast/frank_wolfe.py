"""The step of StochasticFrankWolfe as machine code, with the bits of the plain optimizer.

For each parameter, kernels update the momentum, find the vertex, and move toward it. With rescale="gradient", the step
size needs two norms in between. They remain PyTorch's, since their bits depend on the order of its sums.

:mod:`~gossipsim.engines.edits` lists the methods that this module copies. If one is edited, the step runs in PyTorch.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.optim import Optimizer

from gossipsim.engines.edits import find_edited_oracle, find_edited_step
from gossipsim.engines.fast import frank_wolfe_kernels as kernels
from gossipsim.engines.fast.steps import HAS_FUSED_ROUNDING, StateRows
from gossipsim.engines.fast.tape import GRADIENT, ROW, Call, calls_to_program
from gossipsim.engines.layout import RowLayout, aligned, allocate_padded
from gossipsim.optim.constrained import Member
from gossipsim.optim.constraints import L1, L2, ConstraintSet, KSparsePolytope, Linf, Unconstrained
from gossipsim.optim.step_sizes import OpenLoop
from gossipsim.optim.stochastic_frank_wolfe import StochasticFrankWolfe, rescale_lr, rescale_lr_for_set
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.native import Address, Program

VERTEX_KINDS: dict[type, int] = {
    L2: kernels.SCALE,
    Linf: kernels.THRESHOLD,
    KSparsePolytope: kernels.THRESHOLD,
    L1: kernels.INDEX,
    Unconstrained: kernels.NO_VERTEX,
}

MAX_ENTRIES = 1 << 24
"""Maximum parameter size. Up to this size, float32 represents every index exactly."""

_DIRECTION = Address("direction")
_NON_FINITE = Address("non_finite")


def has_frank_wolfe_kernels(optimizer: Optimizer) -> bool:
    """Whether kernels can take the steps of a stacked optimizer."""
    return _has_compiled_settings(optimizer) and find_edited_step(optimizer) is None


def warn_edited_step(optimizer: Optimizer) -> Iterator[str]:
    """A message if an edit keeps the kernels from taking the steps of an optimizer."""
    if not _has_compiled_settings(optimizer):
        return
    if method := find_edited_step(optimizer) or find_edited_oracle(optimizer):
        yield WarningText(
            "edited-code",
            f"{method} or a function that it calls was edited, so the step runs in PyTorch, without the compiled "
            'copy in the engine "fast"',
        )


def _has_compiled_settings(optimizer: Optimizer) -> TypeGuard[StochasticFrankWolfe]:
    if type(optimizer) is not StochasticFrankWolfe or not HAS_FUSED_ROUNDING or optimizer._estimator != "momentum":
        return False
    if not all(rule is None or isinstance(rule, OpenLoop) for rule in optimizer._rules):
        return False
    for p, feasible_set in optimizer.constraints():
        row = p[0] if optimizer.stacked else p
        if type(feasible_set) not in VERTEX_KINDS or not 0 < row.numel() <= MAX_ENTRIES:
            return False
        if type(feasible_set) is L2 and p.dtype != torch.float32:  # no wider type absorbs the order of its sum
            return False
    groups = optimizer.param_groups
    return all(group["params"] for group in groups) and len({group["momentum"] == 0 for group in groups}) == 1


class _Parameter(NamedTuple):
    """A stacked parameter (n, *shape), with its `place` in the layout and the index of its `group`."""

    tensor: Tensor
    place: int
    columns: slice
    group: int
    feasible_set: ConstraintSet
    needs_norms: bool


class CompiledFrankWolfe:
    """The step of an optimizer on the rows X (n, d): :meth:`begin`, the `calls` for each row, and :meth:`finish`.

    Attributes:
        needs_gradient_rows: Whether :meth:`finish` reads the gradients, so that the nodes cannot share one row.
    """

    def __init__(self, optimizer: Optimizer, parameters: Sequence[Tensor], layout: RowLayout, X: Tensor) -> None:
        assert isinstance(optimizer, StochasticFrankWolfe)
        self._optimizer = optimizer
        self._X = X
        self._state = StateRows(layout, X)
        self._options = self._read_fixed_options()
        self._parameters = list(_list_parameters(optimizer, parameters, layout))
        self.needs_gradient_rows = optimizer.param_groups[0]["momentum"] == 0

        count = len(self._parameters)
        self._scalars = {
            "weights": X.new_zeros(count),
            "gammas": X.new_zeros(len(X), count),
            "vertices": X.new_full((len(X), count), -1),  # for Linf, this threshold stays
            "non_finite": X.new_zeros(len(X), 1),
        }
        self._arrays = {name: tensor.numpy() for name, tensor in self._scalars.items()}
        self._with_norms = [k for k, parameter in enumerate(self._parameters) if parameter.needs_norms]
        self.calls = tuple(self._list_calls())

    @property
    def is_applicable(self) -> bool:
        """Whether the calls fit the next step. A scheduler can change any option between steps."""
        return not self._optimizer.measures_gap and self._read_fixed_options() == self._options

    def _read_fixed_options(self) -> list[tuple[bool, bool]]:
        return [(group["momentum"] == 0, group["rescale"] == "gradient") for group in self._optimizer.param_groups]

    def _list_calls(self) -> Iterator[Call]:
        yield kernels.count_non_finite, self._X.shape[1], torch.finfo(self._X.dtype).max, GRADIENT, _NON_FINITE
        for k, parameter in enumerate(self._parameters):
            start = parameter.columns.start
            count = parameter.columns.stop - start
            d = _DIRECTION + start
            vertex = Address("vertices", k)
            if not self.needs_gradient_rows:
                yield kernels.update_momentum, count, Address("weights", k), _NON_FINITE, GRADIENT + start, d

            match parameter.feasible_set:
                case L2() as ball:
                    yield kernels.find_scale, count, int(np.float64(ball.r).view(np.int64)), d, vertex
                case L1():
                    yield kernels.find_index, count, d, vertex
                case KSparsePolytope() as polytope:
                    yield kernels.find_threshold, count, polytope._resolve_k([count]), d, vertex

            if parameter.needs_norms:
                yield kernels.subtract_vertex, *self._describe_vertex(k), Address("differences", start)
            else:
                yield kernels.approach_vertex, *self._describe_vertex(k), Address("gammas", k)

    def _describe_vertex(self, k: int) -> tuple[object, ...]:
        """The first arguments of the kernels that use the vertex of a parameter."""
        columns = self._parameters[k].columns
        feasible_set = self._parameters[k].feasible_set
        addresses = Address("vertices", k), _DIRECTION + columns.start, ROW + columns.start
        return columns.stop - columns.start, VERTEX_KINDS[type(feasible_set)], getattr(feasible_set, "r", 0), *addresses

    @cached_property
    def program(self) -> Program:
        """The calls by themselves, without a gradient before them."""
        return calls_to_program(self.calls, self._X.dtype)

    @cached_property
    def _program_after_norms(self) -> Program:
        calls = [(kernels.approach_vertex, *self._describe_vertex(k), Address("gammas", k)) for k in self._with_norms]
        return calls_to_program(calls, self._X.dtype)

    def begin(self, gradient: Tensor) -> dict[str, Tensor]:
        """Counts a step, and returns the tensors that the calls need."""
        optimizer = self._optimizer
        memories = [optimizer.state[group["params"][0]] for group in optimizer.param_groups]
        gammas = []
        for k, parameter in enumerate(self._parameters):
            gammas.append(self._choose_gamma(parameter, memories[parameter.group].setdefault("t", 0)))
            state = optimizer.state[parameter.tensor]
            if not self.needs_gradient_rows:
                beta = optimizer._get_beta(optimizer.param_groups[parameter.group])
                self._arrays["weights"][k] = 1 - beta if "momentum" in state else -1
                self._state.bind(state, "momentum", parameter.place)
            if type(parameter.feasible_set) is not Unconstrained:
                state["lmo_calls"] = state.get("lmo_calls", 0) + self._X.shape[0]
        self._arrays["gammas"][:] = gammas
        for memory in memories:
            memory["t"] += 1

        tensors = {"row": self._X, "gradient": gradient, "direction": self._state.rows.get("momentum", gradient)}
        if self._with_norms:
            tensors["differences"] = allocate_padded(self._X.shape, self._X)
        return tensors | self._scalars

    def _choose_gamma(self, parameter: _Parameter, t: int) -> float:
        """The step size, unless it needs norms."""
        group = self._optimizer.param_groups[parameter.group]
        rule = self._optimizer._rules[parameter.group]
        if isinstance(rule, OpenLoop):
            return min(max(float(group["lr"] * rule(t)), 0.0), 1.0)
        return rescale_lr_for_set(group, parameter.feasible_set, parameter.tensor.shape[1:])

    def finish(self, tensors: Mapping[str, Tensor]) -> list[int]:
        """Completes the step. Returns the rows whose gradient was not finite, which are now NaN."""
        if self._with_norms:
            self._rescale_by_norms(tensors["direction"], tensors["differences"])
            self._program_after_norms.run(len(self._X), tensors)
        is_open = np.isnan(self._arrays["vertices"])
        for k in is_open.any(0).nonzero()[0].tolist():
            self._approach_in_pytorch(torch.from_numpy(is_open[:, k].nonzero()[0]), k, tensors["direction"])
        non_finite: list[int] = self._arrays["non_finite"].nonzero()[0].tolist()
        if non_finite:
            self._X[non_finite] = torch.nan
        return non_finite

    def _rescale_by_norms(self, directions: Tensor, differences: Tensor) -> None:
        """Sets the step sizes of :func:`~gossipsim.optim.stochastic_frank_wolfe.rescale_lr`, for all rows at once."""
        parameters = [self._parameters[k] for k in self._with_norms]

        def measure_norms(rows: Tensor) -> NDArray[np.float64]:
            norms = [torch.linalg.vector_norm(rows[:, parameter.columns], dim=1) for parameter in parameters]
            return torch.stack(norms, 1).numpy().astype(np.float64)

        rates = [float(self._optimizer.param_groups[parameter.group]["lr"]) for parameter in parameters]
        distances = measure_norms(differences)
        with np.errstate(all="ignore"):
            gammas = np.minimum(rates * measure_norms(directions) / distances, 1)
        self._arrays["gammas"][:, self._with_norms] = np.where(distances == 0, 0, gammas)

    def _approach_in_pytorch(self, rows: Tensor, k: int, directions: Tensor) -> None:
        """Moves a parameter in the rows whose vertex the kernels have left open. With two classes, ties are common."""
        parameter = self._parameters[k]
        place = rows, parameter.columns
        member = Member(self._X[place], aligned(directions[place]), parameter.feasible_set, {}, stacked=True)
        v = member.lmo()
        if parameter.needs_norms:
            member.approach(v, rescale_lr(self._optimizer.param_groups[parameter.group], member, v))
        else:
            member.approach(v, float(self._arrays["gammas"][0, k]))
        self._X[place] = member.x


def _list_parameters(
    optimizer: StochasticFrankWolfe, parameters: Sequence[Tensor], layout: RowLayout
) -> Iterator[_Parameter]:
    places = {id(p): place for place, p in enumerate(parameters)}
    sets = {id(p): feasible_set for p, feasible_set in optimizer.constraints()}
    for index, group in enumerate(optimizer.param_groups):
        is_rescaled = group["rescale"] == "gradient" and optimizer._rules[index] is None
        for p in group["params"]:
            place = places[id(p)]
            needs_norms = is_rescaled and type(sets[id(p)]) is not Unconstrained
            yield _Parameter(p, place, layout.slices[place], index, sets[id(p)], needs_norms)
