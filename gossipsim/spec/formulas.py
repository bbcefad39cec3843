"""Formulas for numbers that depend on swept ones: ``"=20*sqrt(condition)"``.

Arithmetic and a few functions, evaluated from the syntax tree: nothing is run as Python. A name is the last part of a
swept path, or as much of the path as makes it unique. In an optimizer and its schedule, `steps` and `epochs` are the
length of the run, swept or not: ``"T_max": "=steps"``. In a strategy or a topology, `round` is the current round and
`rounds` their number: ``"gamma": "=1-round/rounds"``. In a topology, and in the parameter `seed` of any other part,
`seed` is the seed of the run.
"""

from __future__ import annotations

import ast
import math
import operator
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, partial
from numbers import Real
from typing import Any, Protocol, get_args

from gossipsim.spec.annotations import is_count
from gossipsim.spec.signature import Problem, read_hints
from gossipsim.utils.spelling import get_spelling
from gossipsim.utils.text import Path

FUNCTIONS: dict[str, Callable[..., float]] = {
    "sqrt": math.sqrt,
    "log": math.log,
    "log2": math.log2,
    "exp": math.exp,
    "cos": math.cos,
    "ceil": math.ceil,
    "floor": math.floor,
    "round": round,
    "min": min,
    "max": max,
}

_OPERATORS: dict[type[ast.AST], Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: lambda base, exponent: float(base) ** exponent,  # a power of integers could take forever
    ast.USub: operator.neg,
    ast.UAdd: operator.pos,
}

_MAX_FORMULA_LENGTH = 200
"""Characters of a formula."""

_VARIABLE = re.compile(r"(?<![\w.])[A-Za-z_][\w.]*+(?!\s*\()")

LENGTH_VARIABLES = ("steps", "epochs")
"""Names of the length of a run."""

_STEP_VARIABLES = frozenset({"k", "t", "i", "step", "iteration", "epoch", "round"})
"""Names that papers and scripts give the current step."""

SEED_FORMULA = "=seed"

Swept = Mapping[str, Any]
"""Swept path -> value."""


def is_formula(value: object) -> bool:
    return isinstance(value, str) and value.startswith("=")


def eval_formula(formula: str, swept: Swept) -> float:
    """The value of a formula.

    Raises:
        ValueError: if the formula is invalid.

    >>> eval_formula("=20*sqrt(condition)", {"task.params.condition": 100})
    200.0
    """
    if len(formula) > _MAX_FORMULA_LENGTH:
        raise ValueError(f"a formula has at most {_MAX_FORMULA_LENGTH} characters, this one {len(formula)}")
    try:
        tree = _parse_formula(formula)
    except (SyntaxError, ValueError) as error:
        raise ValueError(f"'{formula}' is no formula; write e.g. =20*sqrt(condition)") from error
    try:
        value = _eval_node(tree, swept)
    except (ArithmeticError, TypeError) as error:
        raise ValueError(f"'{formula}' cannot be worked out here: {error}") from error
    if not isinstance(value, int | float) or not abs(value) <= sys.float_info.max:
        raise ValueError(f"'{formula}' gives {value}; a finite number is needed")
    return value


@lru_cache(maxsize=256)
def _parse_formula(formula: str) -> ast.expr:
    return ast.parse(formula[1:].strip(), mode="eval").body


def _eval_node(node: ast.AST, swept: Swept) -> Any:
    match node:
        case ast.Constant(value=int() | float() as number) if not isinstance(number, bool):
            return float(number)
        case ast.BinOp(left=left, op=sign, right=right) if type(sign) in _OPERATORS:
            return _OPERATORS[type(sign)](_eval_node(left, swept), _eval_node(right, swept))
        case ast.UnaryOp(op=sign, operand=operand) if type(sign) in _OPERATORS:
            return _OPERATORS[type(sign)](_eval_node(operand, swept))
        case ast.Call(func=ast.Name(id=name), args=arguments, keywords=[]) if name in FUNCTIONS:
            return FUNCTIONS[name](*(_eval_node(argument, swept) for argument in arguments))
        case ast.Name() | ast.Attribute():
            return _look_up_variable(ast.unparse(node), swept)
    known = f"+ - * / // % **, {', '.join(FUNCTIONS)}"
    raise ValueError(
        f"'{ast.unparse(node)}' cannot stand in a formula; it has numbers, names of what is swept, {known}"
    )


def _select_numbers(swept: Swept) -> Swept:
    return {path: value for path, value in swept.items() if type(value) in (int, float)}


def _look_up_variable(name: str, swept: Swept) -> float:
    numbers = _select_numbers(swept)
    matches = [path for path in numbers if f".{path}".endswith(f".{name}")]
    if len(matches) == 1:
        return float(numbers[matches[0]])
    if matches:
        raise ValueError(f"'{name}' can be {' or '.join(matches)}: write more of the path")
    raise ValueError(f"'{name}' is not known here; available: {', '.join(numbers) or 'none'}")


def eval_cell_formulas(
    choice: Mapping[Path, Any], sections: Mapping[str, Any]
) -> tuple[dict[Path, Any], list[Problem]]:
    """The values of a cell with its formulas evaluated, and their errors by place.

    Args:
        choice: {("grid" | "zip", dotted path, position in its list): value}.
        sections: Sections of the experiment, which determine the types of the params.
    """
    swept = {str(path): value for (_, path, *_), value in choice.items()}
    evaluated, problems = dict[Path, Any](), list[Problem]()
    for location, value in choice.items():
        path = str(location[1])
        if path.partition(".")[0] == "optimizer" and _uses_length(value, _select_numbers(swept)):
            evaluated[location] = value  # evaluated when the length of the run is known
        elif path.partition(".")[0] in ("strategy", "network") and uses_rounds(value, swept):
            evaluated[location] = value  # evaluated when the number of rounds is known
        else:
            annotation = _find_annotation(path, swept, sections)
            evaluated[location] = _eval_nested(
                value, swept, annotation, problems, location, keeps_seed=not sweeps_seed(swept)
            )
    return evaluated, problems


def eval_length_formulas(optimizer: Any, cell: Swept, length: Mapping[str, int]) -> tuple[Any, list[Problem]]:
    """The spec of an optimizer with the formulas in its params and schedule evaluated, and their errors.

    Args:
        cell: swept values of the run.
        length: Length of the run, by the names in :data:`LENGTH_VARIABLES`.
    """
    problems: list[Problem] = []
    numbers = _select_numbers(cell)  # a swept length is null where the epochs or a budget decide
    unswept = {name: count for name, count in length.items() if not _is_swept(name, numbers)}
    return _eval_nested(optimizer, {**numbers, **unswept}, Any, problems), problems


class ByRound(Protocol):
    """Maps a round, counted from 0, to a number. Depends on the round only."""

    def __call__(self, round: int, /) -> float: ...  # noqa: A002


def eval_fraction(value: float | str | ByRound, round_: int, name: str) -> float:
    """The value in [0, 1] that a number, a formula or a function has in a round.

    Raises:
        ValueError: with the parameter's `name`, for any other value.

    >>> eval_fraction("=1/(1+round)", 3, "gamma")
    0.25
    """
    fraction: Any = value(round_) if callable(value) else value
    fraction = eval_formula(value, {"round": round_}) if isinstance(value, str) else fraction
    if not isinstance(fraction, Real) or not 0 <= float(fraction) <= 1:
        raise ValueError(f"{name} must be in [0, 1], got {fraction!r} for round {round_}")
    return float(fraction)


def _list_formulas(value: object) -> list[str]:
    """The formulas in a value, at any depth. The "name" of a part is text, even if it begins with "="."""
    if isinstance(value, Mapping):
        value = [child for key, child in value.items() if key != "name"]
    if isinstance(value, list):
        children = (child for child in value if not isinstance(child, int | float))  # most entries of long lists
        return [formula for child in children for formula in _list_formulas(child)]
    return [str(value)] if is_formula(value) else []


def _replace_formulas(value: Any, replace: Callable[[str], object]) -> Any:
    """A copy with the result of a function for each formula, at any depth. Names stay as they are."""
    if isinstance(value, Mapping):
        return {key: child if key == "name" else _replace_formulas(child, replace) for key, child in value.items()}
    if isinstance(value, list):
        return [_replace_formulas(child, replace) for child in value]
    return replace(value) if is_formula(value) else value


def find_variables(value: Any) -> set[str]:
    """The names in the formulas of a value, at any depth, without those of functions."""
    return {name for formula in _list_formulas(value) for name in _VARIABLE.findall(formula)}


def uses_rounds(value: object, swept: Swept) -> bool:
    """Whether a value has a formula that uses the round or the number of rounds."""
    return any(not _is_swept(name, swept) for name in find_variables(value) & {"round", "rounds"})


def uses_step(value: object, swept: Swept) -> bool:
    """Whether a value has a formula that seems to use the current step."""
    return any(not _is_swept(name, swept) for name in find_variables(value) & _STEP_VARIABLES)


def advise_step_rule() -> str:
    """How to write a falling learning rate."""
    schedule = "schedule=lambda k: 1 / (k + 1) ** 0.5"
    if get_spelling().name_argument is None:
        schedule = '"schedule": {"class": "PowerDecay", "params": {"power": 0.5}}'
    return f"for a falling rate, set lr to the first rate, and multiply it with {schedule}"


def uses_seed(value: object) -> bool:
    """Whether a value has a formula that uses the seed of the run."""
    return "seed" in find_variables(value)


def sweeps_seed(swept: Swept) -> bool:
    """Whether a swept number is called `seed`. Formulas then mean that number."""
    return _is_swept("seed", _select_numbers(swept))


def find_seed_formulas(value: Any, path: Path = ()) -> Iterator[tuple[Path, str]]:
    """The parameters `seed` that are formulas of the run's seed, at any depth, with their paths."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            if isinstance(item, dict | list):
                yield from find_seed_formulas(item, (*path, index))
    elif isinstance(value, dict):
        for key, item in value.items():
            if isinstance(item, dict | list):
                yield from find_seed_formulas(item, (*path, key))
            elif key == "seed" and uses_seed(item):
                yield (*path, key), item


def substitute_seed(value: Any, seed: int) -> Any:
    """A copy in which the formulas of the seed are evaluated, as integers.

    Raises:
        ValueError: if one of them is invalid.

    >>> substitute_seed({"seed": "=seed+100", "gamma": "=1/(1+round)"}, 3)
    {'seed': 103, 'gamma': '=1/(1+round)'}
    """

    def evaluate(formula: str) -> object:
        return round(eval_formula(formula, {"seed": seed})) if uses_seed(formula) else formula

    return _replace_formulas(value, evaluate)


def stub_seed(value: Any) -> Any:
    """A copy with 0 for each formula of the seed, to check the rest."""
    return _replace_formulas(value, lambda formula: 0 if uses_seed(formula) else formula)


def substitute_constants(value: Any, known: Swept) -> Any:
    """A copy whose formulas have numbers instead of all names but `round` and the `seed` of the run.

    Raises:
        ValueError: for an unknown name.

    >>> substitute_constants({"gamma": "=1-round/rounds"}, {"rounds": 50})
    {'gamma': '=1-round/(50.0)'}
    """

    def substitute(name: re.Match[str]) -> str:
        if name[0] == "round" or (name[0] == "seed" and not sweeps_seed(known)):
            return name[0]
        return f"({_look_up_variable(name[0], known)})"

    return _replace_formulas(value, lambda formula: _VARIABLE.sub(substitute, formula))


def has_formulas(value: object) -> bool:
    """Whether a value contains a formula, at any depth."""
    return bool(_list_formulas(value))


def stub_formulas(value: Any) -> Any:
    """A copy with 1 for each formula, to check the rest."""
    return _replace_formulas(value, lambda formula: 1)


def _uses_length(value: Any, swept: Swept) -> bool:
    """Whether a value has a formula that uses the length of the run."""
    words = re.findall(r"[\w.]+", " ".join(_list_formulas(value)))
    return any(name in words and not _is_swept(name, swept) for name in LENGTH_VARIABLES)


def _is_swept(name: str, swept: Swept) -> bool:
    return any(f".{path}".endswith(f".{name}") for path in swept)


def _eval_nested(
    value: Any, known: Swept, annotation: Any, problems: list[Problem], path: Path = (), *, keeps_seed: bool = False
) -> Any:
    """A copy with formulas evaluated at any depth; 1 for an invalid formula.

    Args:
        annotation: Annotation of the parameter that gets the value.
        path: Path of the value, for errors.
        keeps_seed: Whether formulas of the seed stay, to be evaluated for each run.
    """
    if is_formula(value) and not (keeps_seed and uses_seed(value)):
        try:
            number = eval_formula(value, known)
        except ValueError as error:
            message = str(error)
            if any(str(part).rpartition(".")[2] == "lr" for part in path) and uses_step(value, known):
                message += f"; {advise_step_rule()}"
            problems.append((path, message))
            return 1
        return round(number) if is_count(annotation) or float(number).is_integer() else number
    evaluate = partial(_eval_nested, keeps_seed=keeps_seed)
    if isinstance(value, list):
        item_annotation = (*get_args(annotation), Any)[0]
        return [evaluate(item, known, item_annotation, problems, (*path, i)) for i, item in enumerate(value)]
    if not isinstance(value, Mapping) or not isinstance(value.get("params", {}), Mapping):
        return value
    hints = read_hints(value.get("class"))
    params = {
        name: evaluate(item, known, hints.get(name, Any), problems, (*path, "params", name))
        for name, item in value.get("params", {}).items()
    }
    evaluated = {**value, "params": params} if "params" in value else dict(value)
    if "schedule" in value:
        evaluated["schedule"] = evaluate(value["schedule"], known, Any, problems, (*path, "schedule"))
    return evaluated


def _find_annotation(path: str, swept: Swept, sections: Mapping[str, Any]) -> Any:
    """The annotation of the parameter at a path; Any if unknown."""
    if path == "network.nodes":
        return int
    owner, _, name = path.rpartition(".params.")
    spec: Any = swept.get(owner, sections)
    for part in owner.split(".") if spec is sections else ():
        spec = spec.get(part) if isinstance(spec, Mapping) else None
    return read_hints(spec.get("class") if isinstance(spec, Mapping) else spec).get(name, Any)


def is_single_formula(values: object) -> bool:
    """Whether a list is a single formula, which applies to all cells of a zip."""
    return isinstance(values, list) and len(values) == 1 and is_formula(values[0])


def broadcast_formulas(lists: Mapping[str, list[Any]]) -> dict[str, list[Any]]:
    """The lists of a zip, with a single formula repeated to the length of the others."""
    length = max((len(values) for values in lists.values()), default=0)
    return {path: values * length if is_single_formula(values) else values for path, values in lists.items()}
