""":func:`minimize`: an experiment from one function per node, and the default method for each kind of problem."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Unpack

from gossipsim.api.axes import advise_problems, write_study
from gossipsim.api.calls import Call, Draft, SharedOptions, begin_call, collect_view_options, takes_shared_options
from gossipsim.api.optimizers import add_schedule, optimizer_to_spec
from gossipsim.experiments.argument_types import (
    ConstraintLike,
    EvaluationInterval,
    Function,
    NodeData,
    OptimizerLike,
    PointLike,
    RegularizerLike,
    ScheduleLike,
    StartLike,
    StepSizeLike,
    StrategyLike,
    Sweepable,
)
from gossipsim.experiments.arguments import (
    Grid,
    expand_sweep,
    refuse_misplaced_choices,
    replace_none,
    split_name,
    to_full_spec,
)
from gossipsim.experiments.execution.python_calls import ARGUMENTS
from gossipsim.experiments.execution.terminal import is_main_process, print_error
from gossipsim.results import Results
from gossipsim.results.coordinates import VARIABLE
from gossipsim.spec.build import BuildError, Spec, build, is_spec
from gossipsim.spec.built import PathWithDefaults
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.choices import Sweep, Tune, expand_inner_sweeps, find_choices
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.config.models import DEFAULT_TRAINER
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.formulas import advise_step_rule
from gossipsim.spec.given import constant_to_spec, find_object_paths, object_to_spec
from gossipsim.spec.locate import locate_or_none
from gossipsim.spec.short_names import expand_short_name
from gossipsim.spec.signature import Default
from gossipsim.utils.named_warnings import explain_no_effect
from gossipsim.utils.signatures import get_signature

if TYPE_CHECKING:
    from gossipsim.api.problems import FunctionProblem


_STEPS = Default(1000)

_RATE_OPERATIONS = frozenset({"apply", "descend", "learning_rates", "optimizer", "strategies"})

_PROBLEM_ARGUMENTS = ("grad", "data", "constraint", "regularizer", "optimum", "metrics")


@takes_shared_options
def minimize(
    functions: Function | Sequence[Function] | None = None,
    x0: StartLike | None = None,
    *,
    grad: Function | Sequence[Function] | bool | None = None,
    data: NodeData | None = None,
    nodes: int | None = None,
    constraint: ConstraintLike | None = None,
    regularizer: RegularizerLike | None = None,
    optimum: PointLike | None = None,
    metrics: Function | str | Sequence[Function | str] | Mapping[str, Function | str] | None = None,
    strategy: Sweepable[StrategyLike] | None = None,
    optimizer: Sweepable[OptimizerLike | None] = None,
    lr: Sweepable[float] | Tune[float] | None = None,
    step_size: Sweepable[StepSizeLike] | Tune[StepSizeLike] | None = None,
    schedule: Sweepable[ScheduleLike | None] = None,
    steps: Sweepable[int] = _STEPS,
    tol: Sweepable[float | None] = None,
    batch_size: Sweepable[int | None] | Tune[int | None] = None,
    eval_every: Sweepable[EvaluationInterval] = "auto",
    targets: Mapping[str, float | Sequence[float]] | None = None,
    figures: Sequence[Mapping[str, Any]] | None = None,
    rank_by: str | None = None,
    within: str | Sequence[str] | None = None,
    **options: Unpack[SharedOptions],
) -> Results:
    """Minimizes the mean of the nodes' functions, plus a regularizer or over a set, and returns the results.

    Arguments whose type is `Sweepable` can be a :func:`sweep`; all combinations are run. Built-in parts can be given by
    name, such as "GradientTracking".

    Args:
        functions: A list with f_i(x) of each node, or one function for all. They are written in torch, or in numpy if
            `grad` is given.
        x0: Starting point of all nodes, a vector or a matrix, or :func:`~gossipsim.per_node` with one for each. The run
            uses its dtype, float32 or float64.

    Problem:
        grad: The gradients, in the same form as `functions`. True: the functions return (value, gradient). None:
            autograd. Functions without a gradient need a strategy of your own that only calls `nodes.loss`.
        data: A list with the samples of each node: an array, or a tuple or dict of arrays. Functions are then called as
            f(x, batch), or as f(x, *batch) if they take that many arguments, and return the mean over the batch.
        nodes: Number of nodes if no argument is a list. None: the size of the graph if it has one, otherwise 1.
        constraint: Feasible set: one of :mod:`gossipsim.optim.constraints`, a linear minimization oracle
            g -> argmin <g, v>, or an object with the method `lmo(g)`, `project(x)`, or both.
        regularizer: One of :mod:`gossipsim.optim.regularizers`, a function `prox(x, step)`, or an object with that
            method and `value(x)`.
        optimum: The minimizer, the minimum, or both as a pair, for the metrics `suboptimality` and `distance`.
        metrics: Functions of the nodes' mean x, as a list or a dict. "nonzeros" and "rank" are built in.

    Method:
        strategy: The decentralized algorithm: one of :mod:`gossipsim.strategies`, or your own. None: `DeFW` with a
            constraint, `NIDS` with a regularizer or a set that has only a projection, otherwise `GradientTracking`.
        optimizer: The local update, in any form that :func:`train` accepts. A class that takes a `constraint` or a
            `regularizer` gets it from the problem. None: Frank-Wolfe or a projected, proximal or plain gradient step,
            depending on the problem and the strategy.
        lr: Learning rate of gradient steps. None: 0.5/L, with the smoothness constant L estimated at x0, unless trial
            steps show that this is too large or too small.
        step_size: Step size of Frank-Wolfe, such as `"1/(t+1)**0.75"`. None: 2/(t+2) from t = 0, or the rule of the
            strategy's paper.
        schedule: A learning-rate multiplier as a function of the step k = 0, 1, ..., such as
            `lambda k: 1 / (k + 1) ** 0.5`. Or a function or class that creates an lr_scheduler from an optimizer. The
            scheduler advances after every step.
        steps: Local steps per node. The default does not limit a `budget`. If you set either, and neither `tol` nor
            `until`, a run that is still improving gets no warning.
        tol: Tolerance for convergence. A run stops at the first evaluation at which its measure of optimality and the
            nodes' distance from their mean are at most `tol`. None: no early stopping.
        batch_size: Samples of `data` per node and step. None: all.
        eval_every: Steps between evaluations, "auto" for about 20, or "log" for ten per decade. None: only the first
            and the last state.
        targets: Target values of metrics, such as `{"distance": 1e-8}`. The results report the steps and bytes that
            each run needs to reach them. Unlike `tol`, targets do not stop a run.
        figures: Figures for the report, as in a configuration file. The first figure opens the report, and tables
            include its metric.
        rank_by: The ranking criterion for tables, the headline, the first figure, tuning and `best()`: a metric, or a
            cost such as "steps_to_suboptimality_1e-6".
        within: Settings held fixed when cells are compared: ["topology"] marks the best method on each graph.
            [] lets all cells compete. None: inferred from the sweep.

    Returns:
        All runs with their metrics and iterates, including failed and diverged ones; see their status.

    Raises:
        ConfigError: An argument is invalid. Nothing has been written.

    Warns:
        ExperimentWarning: for unusual settings, likely mistakes in gradients and oracles, and failed runs.

    Example:
        The mean of eight points. Each node knows only one of them::

            points = torch.randn(8, 20)
            results = gs.minimize([lambda x, c=c: (x - c).square().sum() for c in points], torch.zeros(20), steps=200)
            results.best().parameters()
    """
    arguments = dict(locals())
    names = {**ARGUMENTS, "task": "functions", "model": "x0", "optimizer.params.step_size": "step_size"}
    with begin_call(options, names if lr is None else names | {"optimizer.params.lr": "lr"}) as call:
        return call.launch(write_study(arguments, call, _write_draft, required=("functions", "x0")))


def _write_draft(arguments: dict[str, Any], call: Call) -> Draft:
    for name in ("functions", "x0", "nodes", *_PROBLEM_ARGUMENTS):
        for _, choice in find_choices(arguments[name]):
            problem = "be a sweep" if isinstance(choice, Sweep) else "be tuned, as it defines the problem"
            raise ConfigError([f"{name} cannot {problem}; {advise_problems(name)}"])
    refuse_misplaced_choices(arguments | call.options)
    arguments["nodes"] = _count_nodes(arguments, call)
    config, warnings = _write_config(arguments, _read_problem(arguments, call), call)
    return Draft(config, warnings, _choose_default_steps(call) if arguments["steps"] is _STEPS else None)


def _count_nodes(arguments: Mapping[str, Any], call: Call) -> int | None:
    """The given number of nodes, or that of the graph if no argument is a list. Refuses too many nodes or runs."""
    nodes: int | None = arguments["nodes"]
    data, starts = getattr(arguments["data"], "data", arguments["data"]), getattr(arguments["x0"], "data", None)
    of_nodes = arguments["functions"], data, arguments["grad"], starts  # without gs.per_node
    lists = [values for values in of_nodes if isinstance(values, list | tuple)]
    if nodes is None and not lists:
        nodes, *others = call.list_node_counts() or [1]
        if others:
            problem = f"the graphs have {nodes} and {others[0]} nodes, whose number defines the problem"
            raise ConfigError([f"topology: {problem}; {advise_problems('topology')}"])
    # An optimizer takes either lr or step_size, so their sweeps are not crossed.
    rates = max(arguments["lr"], arguments["step_size"], key=lambda value: len(expand_sweep(value)))
    crossed = ("strategy", "optimizer", "schedule", "steps", "tol", "batch_size", "eval_every")
    call.check_counts((len(lists[0]) or None) if lists else nodes, [rates, *map(arguments.get, crossed)])
    return nodes


def _read_problem(arguments: Mapping[str, Any], call: Call) -> FunctionProblem:
    from gossipsim.api.problems import FunctionProblem

    devices = filter(None, expand_sweep(call.options["device"]))
    parts = {name: arguments[name] for name in _PROBLEM_ARGUMENTS}
    has_batches = arguments["batch_size"] is not None
    needs_gradient = any(map(_is_built_in_strategy, expand_sweep(arguments["strategy"])))
    has_workers = any(call.options[name] not in (None, 1) for name in ("processes", "jobs"))
    return FunctionProblem(
        arguments["functions"],
        arguments["x0"],
        arguments["nodes"],
        devices,
        has_batches,
        needs_gradient,
        has_workers=has_workers,
        **parts,
    )


def _write_config(arguments: Mapping[str, Any], problem: FunctionProblem, call: Call) -> tuple[Spec, list[str]]:
    """The configuration without its name, seeds and grid; and the warnings about the arguments."""
    from gossipsim.api.mistakes import find_mistakes, find_repeated_function

    functions = arguments["functions"]
    problem.add_functions()
    model = {"class": "gossipsim.models.Variable", "params": {"x0": constant_to_spec(problem.x0)}, "name": VARIABLE}
    if len(problem.starts) > 1:
        model |= {"class": "gossipsim.models.NodeVariable", "params": {"starts": constant_to_spec(problem.starts)}}
    methods = _Methods(problem, model, arguments["lr"], arguments["step_size"])
    pairs = methods.list_pairs(arguments["strategy"], arguments["optimizer"], arguments["schedule"])
    params = {
        name: call.grid.register(f"trainer.params.{name}", arguments[name])
        for name in ("steps", "batch_size", "eval_every")
    }
    if params["steps"] is _STEPS:
        params["steps"] = _choose_default_steps(call)
    params |= {"dtype": str(problem.x0.dtype).removeprefix("torch."), "device": str(problem.x0.device)}
    if arguments["tol"] is not None and problem.has_gradient:  # without one, no run would ever reach it
        params["tol"] = call.grid.register("trainer.params.tol", arguments["tol"])
    if len(problem.starts) > 1:
        params["init"] = "independent"
    task = {"class": "gossipsim.tasks.FunctionTask", "params": methods.task_params, "name": _name_problem(functions)}
    config: Spec = {
        "tasks": [{"task": task, "models": [model]}],
        "trainer": {"class": DEFAULT_TRAINER, "params": params},
        "network": call.make_network_spec(problem.nodes),
    }
    config |= collect_view_options(arguments)
    call.add_shared_options(config)
    _add_methods(config, call.grid, pairs)
    warnings = [
        *find_repeated_function("functions", functions),
        *find_repeated_function("grad", arguments["grad"]),
        *find_mistakes(problem, {step for pair in pairs if (step := _find_first_step(*pair)) is not None}),
        *methods.warn_unused(),
    ]
    if arguments["batch_size"] is not None and arguments["data"] is None:
        warnings.append(explain_no_effect("trainer.params.batch_size", "there is no data", "batch_size"))
    if arguments["tol"] is not None and not problem.has_gradient:
        warnings.append(explain_no_effect("trainer.params.tol", "there is no gradient; use until", "tol"))
    return config, warnings


def _choose_default_steps(call: Call) -> int | None:
    if not call.has_budget:
        return int(_STEPS)
    budget = call.options["budget"]
    if isinstance(budget, Sweep) and None in budget.values:
        raise ConfigError(["budget: the runs with None need a length; also set steps"])
    return None


def _is_built_in_strategy(strategy: Any) -> bool:
    """Whether a strategy is built in, as the default is. All built-in strategies need gradients."""
    if strategy is None:
        return True
    path = expand_short_name("strategy", to_full_spec(strategy))["class"]
    return str(path).startswith("gossipsim.strategies.")


class _Methods:
    """Chooses strategies and their optimizers for a problem.

    Attributes:
        task_params: The params of the task. Optimizers share the specs of its set and its regularizer.
    """

    def __init__(self, problem: FunctionProblem, model: Spec, lr: Any, step_size: Any) -> None:
        self._problem = problem
        self._model = model
        self._given = {"lr": lr, "step_size": step_size}
        self._used: set[str] = set()
        self.task_params = {name: _to_param(value) for name, value in problem.params.items()}

    def list_pairs(self, strategy: Any, optimizer: Any, schedule: Any) -> list[tuple[Spec, Spec]]:
        """The strategy and the optimizer of each run."""
        given = expand_sweep(strategy or self._choose_strategy(optimizer))
        written = [expand_short_name("strategy", to_full_spec(value)) for value in given]
        strategies = [variant for spec in written for variant, _ in expand_inner_sweeps(spec)]
        specs: dict[Any, list[Spec]] = {}  # strategies with the same optimizer share its specs
        pairs = []
        for strategy_spec in strategies:
            reads_rate = _may_read_rate(strategy_spec)
            for position, value in enumerate(expand_sweep(optimizer)):
                default = None if split_name(value)[0] else self._choose_optimizer(strategy_spec)
                chosen = replace_none(value, default)
                if (key := (position, default, reads_rate)) not in specs:
                    specs[key] = [
                        add_schedule(spec, scheduler, split_name(scheduler)[0] and "step")
                        for variant, _ in expand_inner_sweeps(optimizer_to_spec(chosen, None, [self._model], []))
                        for spec in self._complete_optimizer(variant, reads_rate=reads_rate)
                        for scheduler in expand_sweep(schedule)
                    ]
                pairs += [(strategy_spec, spec) for spec in specs[key]]
        return pairs

    def warn_unused(self) -> Iterator[str]:
        """Warnings about step sizes that no optimizer takes."""
        remedies = {
            "lr": "no optimizer takes it; FrankWolfe takes step_size",
            "step_size": f"only FrankWolfe takes it; {advise_step_rule()}",
        }
        for name, remedy in remedies.items():
            if self._given[name] is not None and name not in self._used:
                yield explain_no_effect("optimizer", remedy, name)

    @property
    def _only_projects(self) -> bool:
        """Whether the problem has a set without a linear minimization oracle."""
        return "constraint" in self.task_params and not self._problem.params["constraint"].has_lmo

    def _choose_strategy(self, optimizer: Any) -> str:
        kinds = [split_name(value)[0] for value in expand_sweep(optimizer)]
        if ("regularizer" in self.task_params or self._only_projects) and optimizer is None:
            return "gossipsim.strategies.NIDS"
        uses_lmo = optimizer is None or all(getattr(_find_class(kind), "lmo_based", False) for kind in kinds)
        return f"gossipsim.strategies.{'DeFW' if 'constraint' in self.task_params and uses_lmo else 'GradientTracking'}"

    def _choose_optimizer(self, strategy: Spec) -> str:
        """The default optimizer. If the strategy and the set allow both kinds of step, `lr` selects projection."""
        from gossipsim.strategies import Claims
        from gossipsim.strategies.strategy import claims_of

        if not self.task_params.keys() & {"constraint", "regularizer"}:
            return "torch.optim.SGD"
        claims = Claims()
        with suppress(BuildError, ValueError):  # the checks of the run report it
            claims = claims_of(build(strategy))
        name = "ProximalSGD"
        if "constraint" in self.task_params:
            oracle = "lmo" if strategy["class"] == "gossipsim.strategies.DeFW" else claims.oracle
            projects = oracle == "prox" or (oracle is None and self._given["lr"] is not None)
            projects |= self._only_projects and oracle != "lmo"
            if not (projects and self._problem.params["constraint"].has_projection):
                return "gossipsim.optim.FrankWolfe"
            name = "ProjectedSGD"
        if claims.exact and claims.exact_prox is False and self._problem.nodes > 1:
            term = "constraint" if "constraint" in self.task_params else "regularizer"
            problem = f"{format_spec(strategy)} corrects the step after {name} has applied the {term}, and stalls"
            remedy = f'use its proximal form, PGEXTRA or NIDS, or pass optimizer="{name}" to run it anyway'
            raise ConfigError([f"strategy: {problem} at a wrong point; {remedy}"])
        return f"gossipsim.optim.{name}"

    def _complete_optimizer(self, optimizer: Spec, *, reads_rate: bool) -> list[Spec]:
        """The specs of an optimizer for each step size, with the set or the regularizer if it needs them."""
        spec = to_full_spec(to_json(optimizer, (), []))
        name, params, accepted = format_spec(spec), spec.get("params", {}), _read_parameters(spec["class"])
        given = {*params, *spec.get("tune", ())}
        missing = {key for key, parameter in accepted.items() if parameter.default is parameter.empty} - given
        params = params | {key: self.task_params[key] for key in missing & self.task_params.keys()}
        key = "step_size" if "step_size" in accepted else "lr"
        values = self._given[key] if key in accepted else None
        if values is None and "lr" not in given and ("lr" in missing or spec["class"] == "torch.optim.SGD"):
            key, values = "lr", self._default_lr
            if not find_object_paths(spec["class"]):  # such a path must keep its object
                spec["class"] = PathWithDefaults(spec["class"], "lr")
            if not reads_rate:
                return [spec | {"params": params | {key: values}, "name": f"{name} with own steps"}]
        if values is None:
            return [spec | {"params": params, "name": name}]
        self._used.add(key)
        if isinstance(values, Tune):
            return [to_full_spec(spec | {"params": params | {key: values}, "name": name})]
        labeled = [split_name(value) for value in expand_sweep(values)]
        return [
            spec | {"params": params | {key: value}, "name": _add_to_name(name, key, label or value)}
            for value, label in labeled
        ]

    @functools.cached_property
    def _default_lr(self) -> float:
        from gossipsim.api.default_steps import choose_learning_rate

        lr, explanation = choose_learning_rate(self._problem)
        if is_main_process():
            print_error(f"{explanation}; pass lr to change it")
        return lr


def _may_read_rate(strategy: Spec) -> bool:
    """False for the user's strategy if its code names no operation that uses the optimizer's `lr`."""
    from gossipsim.experiments.builder.user_parts import list_user_parts
    from gossipsim.spec.introspection.python_code import read_code

    if _is_built_in_strategy(strategy):
        return True
    code = read_code(list_user_parts(strategy))
    modules = {getattr(value, "__module__", None) or "" for value in code.objects.values()}
    uses_built_in = any(module.startswith("gossipsim.strategies") for module in modules)
    return uses_built_in or not _RATE_OPERATIONS.isdisjoint(code.custom_names)


def _find_first_step(strategy: Spec, optimizer: Spec) -> float | None:
    """The first Frank-Wolfe step of a run; any number below 1 if the problem decides it. None for other methods."""
    from gossipsim.optim.step_sizes import OpenLoop, step_size

    if not getattr(_find_class(optimizer), "lmo_based", False):
        return None
    has_own_steps = "step_size" in _read_parameters(strategy["class"])
    given = optimizer.get("params", {}).get("step_size")
    if has_own_steps:
        given = strategy.get("params", {}).get("step_size") or given
    if given is None:
        return float(has_own_steps or optimizer["class"].endswith(".FrankWolfe"))
    with suppress(BuildError, TypeError, ValueError):  # the checks of the run report it
        rule = step_size(build(given) if is_spec(given) else given)
        return min(rule(0), 1.0) if isinstance(rule, OpenLoop) else 0.0
    return None


def _add_methods(config: Spec, grid: Grid, pairs: list[tuple[Spec, Spec]]) -> None:
    """Adds strategies and optimizers: crossed if each strategy has all optimizers, otherwise in pairs."""
    strategies, optimizers = (list({id(spec): spec for spec in specs}.values()) for specs in zip(*pairs, strict=True))
    config["strategy"] = strategies[0]
    if len(pairs) == len(strategies) * len(optimizers):
        config["tasks"][0]["optimizers"] = optimizers
        grid |= {"strategy": strategies} if len(strategies) > 1 else {}
    else:
        config["tasks"][0]["optimizers"] = optimizers[:1]
        config["zip"] = {"strategy": [pair[0] for pair in pairs], "optimizer": [pair[1] for pair in pairs]}


def _to_param(value: Any) -> Spec:
    """The spec of a param. Built-in sets and regularizers keep their class and settings."""
    is_described = type(value).__module__.startswith("gossipsim.optim.") and not {"oracle", "operator"} & {*vars(value)}
    return to_full_spec(object_to_spec(value, inside=True)) if is_described else constant_to_spec(value)


def _find_class(optimizer: Any) -> Any:
    """The class or function behind an optimizer in any form; None if it is unknown."""
    path = expand_short_name("optimizer", optimizer["class"] if isinstance(optimizer, Mapping) else optimizer)
    return locate_or_none(path) if isinstance(path, str) else getattr(path, "func", path)


def _read_parameters(path: Any) -> Mapping[str, inspect.Parameter]:
    with suppress(TypeError, ValueError):
        return get_signature(locate_or_none(path) if isinstance(path, str) else path).parameters
    return {}


def _add_to_name(name: str, key: str, value: Any) -> str:
    setting = f"{key}={getattr(value, '__name__', value)}"
    if re.search(pattern := rf"\b{key}=[^,()]+(?=[,)])", name):
        return re.sub(pattern, lambda _: setting, name)
    return f"{name[:-1]}, {setting})" if name.endswith(")") else f"{name}({setting})"


def _name_problem(functions: Any) -> str:
    first = functions[0] if isinstance(functions, list | tuple) else functions
    name = str(getattr(getattr(first, "func", first), "__name__", type(first).__name__))
    return name if name.isidentifier() else "f"
