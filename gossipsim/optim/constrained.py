"""Base classes of optimizers over feasible sets: a set per parameter, feasible starts, and the loop over groups.

The loop is :meth:`ConstrainedOptimizer.step`. :class:`LmoOptimizer` adds the calls of a linear minimization oracle and
the gap, and :class:`RuledOptimizer` the step-size rules. The plain step of Frank-Wolfe is
`RuledOptimizer._approach_vertices`.

For `StochasticFrankWolfe`, the loop, that step and the methods of `Member` have a compiled copy in
`engines/fast/frank_wolfe.py`. The copy is used only while they are unedited.
"""

from __future__ import annotations

import re
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar, NamedTuple, Self, TypeGuard

import torch
from torch import Tensor, nn

from gossipsim.optim.constraints import ConstraintSet, Unconstrained
from gossipsim.optim.constraints.base import (
    NO_LMO,
    Place,
    UnknownScale,
    as_vectors,
    broadcast_per_row,
    make_rows_contiguous,
)
from gossipsim.optim.constraints.custom import (
    ORACLE_CONVENTION,
    as_constraint_set,
    explain_oracle_arguments,
    explain_string,
)
from gossipsim.optim.constraints.large_matrices import project_start
from gossipsim.optim.constraints.observed import restrict_to_entries
from gossipsim.optim.constraints.rules import ByShape, report_unused_patterns, suggest_rule
from gossipsim.optim.constraints.stacks import report_guess
from gossipsim.optim.step_sizes import Move, OpenLoop, Rule, StepClosure, StepSize, dot, step_size
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import trial_mode

Params = Iterable[Tensor] | Iterable[dict[str, Any]] | Iterable[tuple[str, Tensor]]
SetRule = Callable[[str, tuple[int, ...]], ConstraintSet]
"""Function from the name and shape of a parameter to its set."""
Sets = ConstraintSet | Sequence[ConstraintSet] | SetRule


PART_BYTES = 2 << 20
"""Size of the parts in which stacked parameters are processed on a CPU, so that their temporaries stay in the cache."""

Gamma = float | Tensor
"""A step size: one number for all rows, or one per row in a shape that broadcasts to the parameter."""


def split_rows(tensors: Sequence[Tensor], stacked: bool, row_bytes: int | None = None) -> Iterable[Sequence[Tensor]]:
    """Splits stacked tensors on a CPU into parts that fit into the cache, by default for rows of the first tensor."""
    first = tensors[0]
    if not stacked or not first.is_cpu:
        return [tensors]
    height = max(1, PART_BYTES // max(1, row_bytes or first.nbytes // len(first)))
    return zip(*[torch.split(tensor, height) for tensor in tensors], strict=True) if height < len(first) else [tensors]


class Member(NamedTuple):
    """A parameter in one step: x, its gradient g or an estimate, its feasible set and its entry in `Optimizer.state`.

    If parameters are stacked, x and g are (rows, *shape), and each row is a point of the set.
    """

    x: Tensor
    g: Tensor
    one: ConstraintSet
    state: dict[str, Any]
    stacked: bool = False

    @property
    def shape(self) -> torch.Size:
        """Shape of one row."""
        return self.x.shape[1:] if self.stacked else self.x.shape

    @property
    def height(self) -> int:
        """The number of rows."""
        return len(self.x) if self.stacked else 1

    def rows(self) -> list[Member]:
        """Each row as a separate member."""
        if not self.stacked:
            return [self]
        return [Member(x, g, self.one, self.state) for x, g in zip(self.x, self.g, strict=True)]

    def parts(self) -> list[Member]:
        """Splits the rows into parts that fit into the cache."""
        return [Member(x, g, self.one, self.state, self.stacked) for x, g in split_rows([self.x, self.g], self.stacked)]

    def lmo(self) -> Tensor:
        """lmo(g), row by row."""
        return self.one.lmo_rows(self.g) if self.stacked else self.one.lmo(self.g)

    def project(self) -> Tensor:
        """The nearest point to x, row by row."""
        return self.one.project_rows(self.x) if self.stacked else self.one.project(self.x)

    def approach(self, v: Tensor | None, gamma: Gamma) -> None:
        """x <- x + gamma (v - x), or x <- x - gamma g without a vertex."""
        if v is not None:
            self.x.lerp_(v, gamma)
        elif isinstance(gamma, Tensor):
            self.x.addcmul_(self.g, gamma, value=-1)
        else:
            self.x.add_(self.g, alpha=-gamma)

    def norms(self, values: Tensor) -> Tensor:
        """The L2 norm of every row of `values`, in float64 and in a shape that broadcasts to x."""
        norms: Tensor = (
            as_vectors(values).norm(dim=1).view(-1, *[1] * len(self.shape)) if self.stacked else values.norm()
        )
        return norms.double()

    def dots(self, a: Tensor, b: Tensor) -> Tensor:
        """<a, b> for every row, in a shape that broadcasts to x."""
        if not self.stacked:
            return dot(a, b)
        return as_vectors(a * b).sum(1).view(-1, *[1] * (self.x.ndim - 1))


@dataclass(frozen=True)
class Block:
    """A parameter group in one step: all parameters with a gradient, as one point in the product of their sets.

    Attributes:
        index: Index of the group.
        group: Options of the group.
        members: The parameters.
        memory: State of the group as a whole, stored with its first parameter. ``t`` counts the previous steps.
        objective: The closure of `step`, or None.
    """

    index: int
    group: dict[str, Any]
    members: list[Member]
    memory: dict[str, Any]
    objective: StepClosure | None

    def parts(self) -> Iterator[Block]:
        """Splits the rows into parts that fit into the cache."""
        tensors = [tensor for member in self.members for tensor in (member.x, member.g)]
        row_bytes = sum(member.x.nbytes // member.height for member in self.members)
        for part in split_rows(tensors, self.members[0].stacked, row_bytes):
            pairs = zip(self.members, part[::2], part[1::2], strict=True)
            yield replace(self, members=[member._replace(x=x, g=g) for member, x, g in pairs])

    def rows(self) -> list[Block]:
        """Each row as a separate block; all share `memory`."""
        rows = zip(*[member.rows() for member in self.members], strict=True)
        return [replace(self, members=list(members)) for members in rows]


class ConstrainedOptimizer(torch.optim.Optimizer):
    """Base class of optimizers over feasible sets; subclasses define `_update`.

    `state_dict` contains tensors and plain values only: like the parameters, the sets are arguments of the constructor.

    Args:
        params: Tensors, named tensors, or parameter groups. A group can have its own ``constraint``.
        constraint: Feasible set for all parameters, a list with one set per parameter, or a function of (name, shape).
            A set can be a function g -> argmin <g, v>, or an object with that method `lmo` or with `project`.
        defaults: Default options of the groups.

    Attributes:
        lmo_based: Whether the direction of a step comes from a linear minimization oracle, which ignores the length of
            gradients. Gossip then needs gradient tracking if the nodes' data differ.
        needs_closure: Whether `step` requires a closure, to evaluate the objective again.
        start_moved: Distance (L2) by which :meth:`for_model` moved the initial parameters to make them feasible.
        stacked: Whether parameters are (rows, *shape), see :mod:`gossipsim.optim.stacking`.
    """

    lmo_based: ClassVar[bool]
    stacked: bool = False
    _unnamed_rules: tuple[tuple[int, SetRule], ...] = ()  # by group

    def __init__(self, params: Params, constraint: Sets, defaults: dict[str, Any]) -> None:
        self._constraint = constraint
        self._sets: list[list[ConstraintSet]] = []  # per group, per parameter
        self.start_moved = 0.0
        super().__init__(params, defaults)

    @classmethod
    def for_model(cls, model: nn.Module, constraint: Sets, **params: Any) -> Self:
        """Creates the optimizer for a model's trainable parameters, which are projected onto their sets if necessary.

        Args:
            model: The model, whose modules determine automatic radii.
            constraint: As for the constructor.
            **params: Further arguments of the constructor.

        Raises:
            ValueError: If a radius cannot be determined.
        """
        named = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
        sets = choose_sets(constraint, [Place.of(name, model) for name, _ in named])
        report_unused_patterns(constraint, [name for name, _ in named])
        optimizer = cls([p for _, p in named], sets, **params)
        optimizer.start_moved = optimizer.make_feasible()
        return optimizer

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group as in torch, with its own `constraint` if it has one."""
        group = dict(param_group)
        constraint = group.pop("constraint", self._constraint)
        super().add_param_group(group)
        parameters = self.param_groups[-1]["params"]
        names = self.param_groups[-1].get("param_names") or [""] * len(parameters)
        places = [Place(name, tuple(p.shape)) for name, p in zip(names, parameters, strict=True)]
        sets = choose_sets(constraint, places)
        for feasible_set, p in zip(sets, parameters, strict=True):
            feasible_set.diameter(p.shape)  # raises for unresolved radii and wrong shapes
        if not any(names) and _is_rule(constraint) and not isinstance(constraint, ByShape):
            self._unnamed_rules += ((len(self._sets), constraint),)
        self._sets.append(sets)

    def name_parameters(self, model: nn.Module) -> None:
        """Chooses the sets again where they depend on the names or the modules that the parameters have in a model."""
        names = {p: name for name, p in model.named_parameters()}
        rules = [self._constraint]
        for index, rule in self._unnamed_rules:
            parameters = self.param_groups[index]["params"]
            if all(p in names for p in parameters):
                self._choose_again(index, rule, [Place.of(names[p], model) for p in parameters])
            if rule is not self._constraint:
                rules.append(rule)
        for group, sets in zip(self.param_groups, self._sets, strict=True):
            for position, p in enumerate(group["params"]):
                if p in names:
                    sets[position] = restrict_to_entries(sets[position], Place.of(names[p], model))
            if "param_names" in group:  # the rule has seen these, which may be relative to a submodule
                names.update(zip(group["params"], group["param_names"], strict=True))
        for constraint in rules:
            report_unused_patterns(constraint, list(names.values()))

    def _choose_again(self, index: int, rule: SetRule, places: Sequence[Place]) -> None:
        """Replaces the sets of a group, unless the rule's answers depend on the number of calls."""
        if _repeats_answers(rule, places):
            with suppress(StopIteration):  # an iterator of equal radii may have lasted just for the trial
                self._sets[index] = choose_sets(rule, places)
                return
        report_guess(
            WarningText(
                "parameter-roles",
                "the rule for the feasible sets does not repeat its answers, so the first ones are used, which it gave "
                "without names; to give it the names, create the optimizer with model.named_parameters()",
            )
        )

    def constraints(self) -> list[tuple[Tensor, ConstraintSet]]:
        """The parameters with their feasible sets."""
        groups = zip(self.param_groups, self._sets, strict=True)
        return [pair for group, sets in groups for pair in zip(group["params"], sets, strict=True)]

    def make_feasible(self) -> float:
        """Projects every parameter onto its set, in place (Euclidean projection, not rescaling).

        Parameters whose set has no projection stay where they are.

        Returns:
            L2 distance by which all parameters moved, as one vector; 0 if they were feasible.
        """
        return project_parameters(self.constraints(), stacked=self.stacked)

    @property
    def feasibility(self) -> float:
        """The largest violation of an inequality that defines a set, over all parameters; 0 if all are feasible."""
        pairs = [(p.detach(), feasible_set) for p, feasible_set in self.constraints()]
        return max(
            (feasible_set.violation(x) for p, feasible_set in pairs for x in (p if self.stacked else [p])), default=0.0
        )

    @property
    def needs_closure(self) -> bool:
        """Whether `step` requires a closure."""
        return False

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Updates all parameters with a gradient; returns the loss of the closure, if given."""
        if closure is None and self.needs_closure:
            raise ValueError(f"{type(self).__name__} evaluates the objective within a step: call step(closure)")
        objective = None if closure is None else StepClosure(closure)
        loss = None if objective is None else objective.evaluate()
        self._prepare(objective)
        for index, (group, sets) in enumerate(zip(self.param_groups, self._sets, strict=True)):
            pairs = zip(group["params"], sets, strict=True)
            members = [
                Member(p, make_rows_contiguous(p.grad) if self.stacked else p.grad, one, self.state[p], self.stacked)
                for p, one in pairs
                if p.grad is not None
            ]
            if members:
                memory = self.state[group["params"][0]]
                memory.setdefault("t", 0)
                self._update(Block(index, group, members, memory, objective))
                memory["t"] += 1
        return loss

    def _prepare(self, objective: StepClosure | None) -> None:
        """Called before the first group is updated."""

    @abstractmethod
    def _update(self, block: Block) -> None:
        """Updates the parameters of a group in place."""

    def __getstate__(self) -> dict[str, Any]:
        names = ("_constraint", "_sets", "start_moved", "stacked", "_unnamed_rules")
        attributes = {name: getattr(self, name) for name in names}
        return {**super().__getstate__(), **attributes}


class LmoOptimizer(ConstrainedOptimizer):
    """Counts calls of linear minimization oracles and measures the Frank-Wolfe gap.

    Attributes:
        fw_gap: <g, x - lmo(g)> of the last step, summed over all constrained parameters and rows, where g is the
            gradient at x or the method's estimate of it. 0 at a stationary point of the constrained problem; an upper
            bound for f - f* if f is convex. NaN before the first step.
        measures_gap: Whether steps measure `fw_gap`, which takes two passes over the parameters.
    """

    lmo_based: ClassVar[bool] = True
    measures_gap: bool = True

    def __init__(self, params: Params, constraint: Sets, defaults: dict[str, Any]) -> None:
        self._gaps: list[Tensor] = []  # of the last step; tensors, to avoid waiting for the device
        super().__init__(params, constraint, defaults)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group as in torch, with its own `constraint` if it has one."""
        super().add_param_group(param_group)
        if not all(feasible_set.has_lmo for feasible_set in self._sets[-1]):
            raise ValueError(NO_LMO)
        for feasible_set in self._sets[-1]:
            _check_oracle(feasible_set)

    @property
    def lmo_calls(self) -> int:
        """Number of oracle calls so far, one per parameter and row; part of `state_dict`."""
        return sum(state.get("lmo_calls", 0) for state in self.state.values())

    @property
    def lmo_calls_per_step(self) -> int:
        """The oracle calls in a step of one row, if none is saved by a cache of vertices."""
        by_group = zip(self.param_groups, self._sets, strict=True)
        return sum(
            group.get("inner_steps", 1)
            for group, sets in by_group
            for one in sets
            if not isinstance(one, Unconstrained)
        )

    @property
    def fw_gap(self) -> float:
        """The Frank-Wolfe gap of the last step, see the class."""
        return float(sum(float(gap) for gap in self._gaps)) if self._gaps else float("nan")

    def _prepare(self, objective: StepClosure | None) -> None:
        self._gaps.clear()

    def _find_vertex(self, member: Member) -> Tensor | None:
        """lmo(g), with its gap recorded; None for unconstrained parameters."""
        if isinstance(member.one, Unconstrained):
            return None
        v = self._call_oracle(member)
        if self.measures_gap:
            # BLAS is faster than `dot`, and its last bits may depend on the address: the gap influences nothing
            self._gaps.append(torch.dot(member.g.reshape(-1), (member.x - v).reshape(-1)))
        return v

    def _call_oracle(self, member: Member) -> Tensor:
        """lmo(g); counts the call."""
        member.state["lmo_calls"] = member.state.get("lmo_calls", 0) + member.height
        return member.lmo()

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_gaps": self._gaps}


class RuledOptimizer(LmoOptimizer):
    """Adds a step-size rule per group. gamma is the rule's value times the group's ``lr``, which schedulers can change.

    All parameters of a group have the same gamma, and closed-loop rules use the gap and the direction of the whole
    group. Like the sets, the rules are not part of `state_dict`. A group can have its own ``step_size``.
    """

    def __init__(self, params: Params, constraint: Sets, defaults: dict[str, Any], rule: Rule | None) -> None:
        self._rule = rule
        self._rules: list[StepSize | None] = []  # per group
        super().__init__(params, constraint, defaults)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group as in torch, with its own `constraint` and `step_size` if it has them."""
        group = dict(param_group)
        option = group.pop("step_size", self._rule)
        rule = None if option is None else step_size(option)
        super().add_param_group(group)
        self._rules.append(rule)

    def get_step_rule(self) -> StepSize | None:
        """The rule of the first group; None if `lr` alone is its step size."""
        return self._rules[0]

    def _choose_gamma(self, block: Block, directions: Callable[[], list[Tensor]], gamma_max: float = 1.0) -> float:
        """lr times the rule's step size along the directions, clipped to [0, gamma_max]."""
        rule = self._rules[block.index]
        assert rule is not None
        pairs = [(member.x, member.g) for member in block.members]
        move = Move(block.memory["t"], pairs, directions, gamma_max, block.memory, block.objective)
        return move.clip(block.group["lr"] * rule.choose(move))

    def _approach_vertices(self, block: Block) -> None:
        """x <- x + gamma (lmo(g) - x) with the rule's gamma, or x <- x - gamma g for unconstrained parameters."""
        if isinstance(self._rules[block.index], OpenLoop):
            gamma = self._choose_gamma(block, directions=list)  # the rule reads only t, so it gets no directions
            for member in block.members:
                for part in member.parts():
                    v = self._find_vertex(part)
                    part.approach(v, gamma)
        else:
            self._approach_with_closed_loop(block)

    def _approach_with_closed_loop(self, block: Block) -> None:
        """The same step for a rule that needs the vertices of all parameters first, and gives a gamma per row."""
        for rows in block.parts():
            pairs = [(member, self._find_vertex(member)) for member in rows.members]
            directions = [-member.g if v is None else v - member.x for member, v in pairs]
            by_row = zip(*directions, strict=True) if self.stacked else [directions]
            gammas = [self._choose_gamma(row, partial(list, d)) for row, d in zip(rows.rows(), by_row, strict=True)]
            for member, v in pairs:
                member.approach(v, broadcast_per_row(gammas, member.x) if self.stacked else gammas[0])

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_rule": self._rule, "_rules": self._rules}


@torch.no_grad()
def project_parameters(pairs: Iterable[tuple[Tensor, ConstraintSet]], *, stacked: bool = False) -> float:
    """See :meth:`ConstrainedOptimizer.make_feasible`."""
    squared_distance = 0.0
    for p, feasible_set in pairs:
        if not feasible_set.has_projection:
            continue
        try:
            nearest = feasible_set.project_rows(p) if stacked else project_start(feasible_set, p)
        except NotImplementedError:  # a placeholder, which Frank-Wolfe steps never call
            continue
        squared_distance += float((nearest.double() - p.double()).square().sum())
        p.copy_(nearest)
    return float(squared_distance**0.5)


@trial_mode()
def _repeats_answers(rule: SetRule, places: Sequence[Place]) -> bool:
    """Whether a rule chooses the same sets twice in a row, unlike one that takes its radii from an iterator."""
    with suppress(Exception):  # the same calls have succeeded in the constructor
        texts = []
        for _ in range(2):
            with seeded(0, None, "trial of a rule"):  # it may estimate a radius from random draws
                texts.append(repr([rule("", place.shape) for place in places]))
        # The texts are compared without addresses, since two new oracles of the user are never equal as objects.
        return len({re.sub(r" at 0x\w+", "", text) for text in texts}) == 1
    return False


def _is_rule(constraint: Sets) -> TypeGuard[SetRule]:
    return callable(constraint) and not isinstance(constraint, type) and as_constraint_set(constraint) is None


def choose_sets(constraint: Sets | str, places: Sequence[Place]) -> list[ConstraintSet]:
    """The set of every parameter, with its radius resolved."""
    if isinstance(constraint, str):  # a file can give one, and it would count as a list
        raise ValueError(f"constraint: {explain_string(constraint)}")
    if (common := as_constraint_set(constraint)) is not None:
        sets: list[Any] = [common] * len(places)
    elif _is_rule(constraint):
        sets = [_apply_rule(constraint, place) for place in places]
    else:
        sets = list(constraint) if isinstance(constraint, Iterable) else [constraint] * len(places)
    if len(sets) != len(places):
        raise ValueError(
            f"constraint: {len(sets)} sets for {len(places)} parameters; give one set, one per parameter, or a function"
        )
    return [_resolve_set(feasible_set, place, places) for feasible_set, place in zip(sets, places, strict=True)]


def _apply_rule(rule: SetRule, place: Place) -> ConstraintSet:
    """The set that a rule chooses. An oracle of two arguments looks like a rule until it is called."""
    meaning = "constraint: the function is called as a rule (name, shape) -> set, and gave"
    try:
        chosen = rule(place.name, place.shape)
    except (TypeError, AttributeError) as error:  # what code for arrays raises for a name
        raise ValueError(f"{meaning} {type(error).__name__}: {error}; {ORACLE_CONVENTION}") from error
    if as_constraint_set(chosen) is None and chosen is not None:
        raise ValueError(f"{meaning} {chosen!r}, which is not a ConstraintSet; {ORACLE_CONVENTION}")
    return chosen


def _resolve_set(value: object, place: Place, all_places: Sequence[Place]) -> ConstraintSet:
    if isinstance(value, str):
        raise ValueError(f"constraint: {explain_string(value)}")
    if (feasible_set := as_constraint_set(value)) is None:
        raise ValueError(
            f"constraint of {place.name or 'a parameter'}: {value!r} is not a ConstraintSet, an object with lmo(g) "
            "or project(x), or a function lmo"
        )
    if not feasible_set.has_projection:  # projected methods do not need the oracle
        _check_oracle(feasible_set)
    try:
        return restrict_to_entries(feasible_set.resolve(place), place)
    except ValueError as error:
        prefix = f"constraint of parameter {place.name}" if place.name else "constraint"
        remedy = ""
        if isinstance(error, UnknownScale):
            remedy = f", or exempt such parameters: {suggest_rule(feasible_set, all_places)}"
        raise ValueError(f"{prefix}: {error}{remedy}") from error


def _check_oracle(feasible_set: ConstraintSet) -> None:
    if problem := explain_oracle_arguments(feasible_set):
        raise ValueError(f"constraint: {problem}")
