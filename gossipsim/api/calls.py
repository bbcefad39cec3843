"""The code that :func:`train` and :func:`minimize` share: their common options, and the launch of the experiment."""

from __future__ import annotations

import functools
import inspect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Literal, NamedTuple, TypedDict, get_type_hints

from gossipsim.experiments.argument_types import (
    Callbacks,
    CompressionLike,
    DeviceLike,
    Engine,
    LinksLike,
    MixingLike,
    Sweepable,
    TopologyLike,
)
from gossipsim.experiments.arguments import (
    RING,
    Grid,
    convert_topology,
    convert_weights,
    expand_sweep,
    get_script_name,
    split_name,
)
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.execution.python_calls import (
    CALL_SPELLING,
    Arguments,
    check_execution_options,
    choose_trackers,
    convert_containers,
    hide_own_frames,
    read_execution_options,
    read_ignored_warnings,
    render_errors,
    render_for_python,
)
from gossipsim.experiments.execution.terminal import is_main_process, make_console, print_error
from gossipsim.experiments.launch import launch, refuse_default_device
from gossipsim.results import Results
from gossipsim.spec.caller import preserve_process, warn_caller
from gossipsim.spec.config import ConfigError, Issue
from gossipsim.spec.config.choices import Sweep, expand_inner_sweeps, unfold
from gossipsim.spec.config.graphs import list_node_counts
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.config.models import SECTION_ADAPTERS, find_full_path, find_shape_errors
from gossipsim.spec.config.plan import MAX_RUNS, describe_too_many_runs
from gossipsim.spec.config.sweep import add_grid_remedy
from gossipsim.spec.config.trainer_options import COST_NAMES, read_cost_budget
from gossipsim.spec.given import is_instance
from gossipsim.utils.containers import split_names
from gossipsim.utils.launchers import is_under_torchrun
from gossipsim.utils.named_warnings import hide_warnings, list_warning_lines
from gossipsim.utils.spelling import advise_on_rounds, use_spelling
from gossipsim.utils.text import did_you_mean


class SharedOptions(TypedDict, total=False):
    """The options of both :func:`train` and :func:`minimize`.

    Network:
        topology: Communication graph: a networkx graph, an adjacency matrix, a path, a function of the number of
            nodes, or a name such as "ring". A list of graphs is used in rotation.
        mixing: Mixing matrix, its file, a function of the graph, or a name like "Uniform". None: Metropolis-Hastings.
            A matrix also defines the graph and the number of nodes, unless they are given.
        compression: Compressor for the messages, such as `gs.compression.TopK(0.1)`. None: no compression.
        links: Message loss, churn and timing, such as `gs.network.Links(drop=0.1)`. None: a perfect network.

    Runs:
        problem: A dict of this call's arguments, or a named sweep of such dicts. They override those of the call.
            Methods compete within each problem.
        method: Likewise. A method may contain :func:`tune`, and is tuned on each problem.
        seeds: Random seeds, such as `range(5)`. Every combination of swept values has one run per seed. None: the seed
            of the script's `torch.manual_seed` if it is below 2³², and otherwise 0. Under torchrun, rank 0 decides.
        selection: How the values of :func:`tune` are selected, such as `{"metric": "val_loss", "seeds": [100],
            "widen": 3}`. With "seeds", the candidates run on these tuning seeds, and only the winners run on `seeds`.
            "widen" is the number of values that may be added to a parameter whose smallest or largest value wins.
        budget: Length of each run as a cost: `{"sim_time": 600}` in seconds on the `links`, or "bytes_sent",
            "sample_gradients", "gradient_evals" or "lmo_calls" of all nodes. A run takes all rounds that fit. `steps`
            or `epochs`, if set, also limit the run. With a budget, `eval_every` counts steps, and defaults to about 20
            evaluations at the ends of rounds.
        until: Targets, such as `{"train_loss": 0.1}`. A run stops at the first evaluation that reaches all of them.
        callbacks: Functions of the run that return additional metrics, or objects with methods of
            :class:`gossipsim.trainers.Callback`.
        overrides: Any other keys of the configuration, as {dotted path: value}.

    Execution:
        device: "cpu", "cuda", a GPU such as "cuda:1", or "auto". None: the CPU, or the device of `x0`.
        engine: How gradients are computed: "loop", "stacked", "closed" or "fast". None or "auto": the fastest engine
            that supports the run.
        processes: Processes per run: a number, "nodes" (one per node) or "auto" (min(nodes, cores)). Default: 1,
            but a long run whose code has no effects continues on the idle cores, unless `jobs` is set.
        jobs: Concurrent runs, in forked processes: a number, or "auto" (one per core). Default: "auto" for a sweep of
            some seconds whose code has no effects, unless `processes` is set; otherwise 1. Neither changes the results.
        on_error: With "record", a run that fails gets the status "failed" and a warning, and the others continue. With
            "raise", the first failure ends the call with its exception.
        name: Name of the experiment, whose results go to `workflow/<name>`. None: the name of the script.
        resume: Whether to take the results, checkpoints and shorter runs of experiments with the same name. Without
            it, a call trains.
        new: Whether to replace the stored work of these runs: a later `resume` takes nothing older.
        track: Experiment trackers that log the runs: "tensorboard", "wandb", "trackio", or a list.
        ignore_warnings: Names of warnings to hide, such as `["wrong-fixed-point"]`. Runs and reports still keep them.
    """

    topology: Sweepable[TopologyLike]
    mixing: Sweepable[MixingLike | None]
    compression: Sweepable[CompressionLike | None]
    links: Sweepable[LinksLike | None]
    problem: Sweepable[Mapping[str, Any]] | None
    method: Sweepable[Mapping[str, Any]] | None
    seeds: Iterable[int] | None
    budget: Sweepable[Mapping[str, float] | None]
    until: Sweepable[Mapping[str, float] | None]
    callbacks: Sweepable[Callbacks | None]
    overrides: Mapping[str, Any] | None
    device: Sweepable[DeviceLike] | None
    engine: Sweepable[Engine] | None
    processes: int | Literal["auto", "nodes"] | None
    jobs: int | Literal["auto"] | None
    on_error: Literal["record", "raise"]
    name: str | None
    resume: bool
    new: bool
    selection: Mapping[str, Any] | None
    track: str | Sequence[str] | None
    ignore_warnings: Sequence[str] | None


_DEFAULTS: dict[str, Any] = dict.fromkeys(SharedOptions.__annotations__) | {
    "topology": RING,
    "on_error": "record",
    "resume": False,
    "new": False,
}


def takes_shared_options[**P](function: Callable[P, Results]) -> Callable[P, Results]:
    """Decorator: spells out `**options` in the signature and the docstring of a function, and refuses other names."""
    signature = inspect.signature(function)
    *own, _ = signature.parameters.values()
    annotations = {name: hint.__forward_arg__ for name, hint in SharedOptions.__annotations__.items()}
    shared = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotations[name])
        for name, default in _DEFAULTS.items()
    ]
    signature = signature.replace(parameters=[*own, *shared])

    @hide_own_frames
    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Results:
        _check_argument_names(function.__name__, signature, len(args), kwargs)
        positional = convert_containers(dict(zip(signature.parameters, args, strict=False)))
        return function(*positional.values(), *args[len(positional) :], **convert_containers(kwargs))  # type: ignore[arg-type]

    groups = inspect.cleandoc(SharedOptions.__doc__ or "").partition("\n\n")[2]
    call.__doc__ = inspect.cleandoc(function.__doc__ or "").replace("Returns:", f"{groups}\n\nReturns:", 1)
    call.__signature__ = signature  # type: ignore[attr-defined]
    call.__annotations__ = {name: hint for name, hint in function.__annotations__.items() if name != "options"}
    call.__annotations__ |= get_type_hints(SharedOptions)
    return call


def _check_argument_names(function: str, signature: inspect.Signature, positional: int, names: Iterable[str]) -> None:
    """Raises Python's TypeError for a call that does not fit a signature, with the remedy."""
    leading = [name for name, param in signature.parameters.items() if param.kind is param.POSITIONAL_OR_KEYWORD]
    if positional > len(leading):
        remedy = "; pass inputs and targets together, as the tuple (X, y)" if "train" in leading else ""
        allowed = " and ".join(leading)
        raise TypeError(f"{function}() takes only {allowed} by position, and all other arguments by keyword{remedy}")
    for name in names:
        if name in signature.parameters:
            continue
        hint = advise_on_rounds(name) or did_you_mean(name, signature.parameters)
        if (path := find_full_path(name)) and ".params." in path:
            hint = f'; it is a parameter of the {path.partition(".")[0]}: pass overrides={{"{path}": ...}}'
        if name == "report":
            hint = "; after the call, `gossipsim report FOLDER` writes the report, for the folder in results.directory"
        raise TypeError(f"{function}() got an unexpected keyword argument {name!r}{hint}")


class Draft(NamedTuple):
    """What a call has written.

    Attributes:
        config: The configuration without its name, seeds and grid.
        warnings: About the arguments.
        default_steps: See :class:`Options`.
    """

    config: dict[str, Any]
    warnings: Sequence[str]
    default_steps: int | None = None


class Call:
    """A call of :func:`train` or :func:`minimize`, which write the rest of its configuration.

    Attributes:
        options: The shared options, with their defaults.
        grid: The swept values so far.
        ignored_warnings: The names in `ignore_warnings`.
        zip_titles: If `zip` has the problems and the methods, those at each of its positions.
    """

    def __init__(self, options: Mapping[str, Any], arguments: Arguments) -> None:
        self.options: dict[str, Any] = _DEFAULTS | dict(options)
        self.grid = Grid()
        self.ignored_warnings = read_ignored_warnings(self.options["ignore_warnings"])
        self.zip_titles: list[str] = []
        self._arguments = arguments

    def with_options(self, options: Mapping[str, Any]) -> Call:
        """A new call with some other options."""
        return Call(self.options | dict(options), self._arguments)

    def render(self, issue: Issue) -> Issue:
        """An issue in the terms of this call."""
        match issue.origin and issue.origin.path:
            case ("zip", _, int(position), *_) if self.zip_titles and not issue.remark:
                issue = replace(issue, remark=self.zip_titles[position])
        return render_for_python(issue, self._arguments)

    @property
    def has_budget(self) -> bool:
        """Whether a budget replaces the default length."""
        overrides = self.options["overrides"] or {}
        paths = [path for path in overrides if "trainer.params.budget" in str(path)]
        if "trainer.class" in overrides:  # which may have its own parameter of that name
            limits = read_cost_budget({"params": {"budget": overrides.get("trainer.params.budget")}})
            paths = [path for path in paths if limits or path.endswith(COST_NAMES)]
        return bool(paths) or self.options["budget"] is not None

    def check_counts(self, nodes: Any, arguments: Iterable[object]) -> None:
        """Refuses too many nodes or runs, before any work is done for each of them.

        Args:
            arguments: The arguments, other than the shared ones, whose sweeps are crossed.
        """
        seeds = self.options["seeds"]
        if isinstance(seeds, int):
            remedy = f"use range({seeds}) for the seeds 0 to {seeds - 1}, or [{seeds}] for that one seed"
            raise ConfigError([f"seeds={seeds}: expected a list of seeds; {remedy}"])
        if not isinstance(seeds, Iterable):
            raise ConfigError([f"seeds: expected a list or a range, got {seeds!r}"])
        if not isinstance(seeds, Sized):
            seeds = list(itertools.islice(seeds, MAX_RUNS + 1))  # an iterator may be endless
        sweeps = [value for value in (*arguments, *self.options.values()) if isinstance(value, Sweep)]
        runs = len(seeds) * math.prod(len(sweep.values) for sweep in sweeps)
        if runs > MAX_RUNS:
            raise ConfigError([f"sweeps and seeds: {describe_too_many_runs(runs)}"])
        self.options["seeds"] = list(seeds)
        counts = nodes.values if isinstance(nodes, Sweep) else [nodes]
        for count in counts:
            if not (isinstance(count, str) and count.startswith("=")):  # a formula of other swept values
                network = {"nodes": to_json(count, (), [])}
                for path, message in add_grid_remedy(find_shape_errors(SECTION_ADAPTERS["network"], network)):
                    raise ConfigError([Issue(("network", *path), message)])

    def list_node_counts(self) -> list[int]:
        """The distinct numbers of nodes that the topologies and the mixing matrices fix."""
        topologies = []
        for option in expand_sweep(self.options["topology"]):
            for topology, _ in expand_inner_sweeps(unfold(split_name(option)[0])):
                topologies.append(to_json(convert_topology(topology), ("network", "topology"), []))
        return list_node_counts(topologies, [split_name(option)[0] for option in expand_sweep(self.options["mixing"])])

    def make_network_spec(self, nodes: Any) -> dict[str, Any]:
        """The section "network". If `nodes` is None, the graph of each cell sets it."""
        network = {} if nodes is None else {"nodes": self.grid.register("network.nodes", nodes)}
        if self.options["topology"] is not RING:
            network["topology"] = self.grid.register("network.topology", self.options["topology"], convert_topology)
        return network

    def add_shared_options(self, config: dict[str, Any]) -> None:
        """Adds the options of the network and the trainer. Unset options stay out of the keys of runs."""
        network = config["network"]
        trainer = config["trainer"]["params"]
        for name, section, path, convert in (
            ("mixing", network, "network.weights", convert_weights),
            ("compression", network, "network.compression", None),
            ("links", network, "network.links", None),
            ("device", trainer, "trainer.params.device", _convert_device),
            ("engine", trainer, "trainer.params.engine", None),
            ("budget", trainer, "trainer.params.budget", None),
            ("until", trainer, "trainer.params.until", None),
            ("callbacks", trainer, "trainer.params.callbacks", None),
        ):
            if self.options[name] is not None:
                section[path.rpartition(".")[2]] = self.grid.register(path, self.options[name], convert)

    def launch(self, draft: Draft) -> Results:
        """Prints the warnings about the arguments, then runs the experiment."""
        if is_main_process():
            for message in draft.warnings:
                for line in list_warning_lines([message]):
                    print_error(line, "yellow")
                warn_caller([message], show=False)
        options = replace(self.make_options(draft.config), default_steps=draft.default_steps)
        return launch(options, make_console(quiet=not is_main_process()))

    def make_options(self, config: dict[str, Any]) -> Options:
        """The options of the launch, with the complete configuration."""
        given = self.options
        config = {"name": given["name"] or get_script_name(), **config, "seeds": given["seeds"]}
        if self.grid:
            config["grid"] = dict(self.grid)
        if given["selection"] is not None:
            config["selection"] = given["selection"]
        if self.ignored_warnings:
            config["ignore_warnings"] = self.ignored_warnings
        overrides = dict(given["overrides"] or {})
        for kind in ("grid", "zip"):  # entry by entry, so that they join the sweeps of the arguments
            if isinstance(overrides.get(kind), Mapping):
                overrides |= {f"{kind}.{path}": values for path, values in overrides.pop(kind).items()}
        return Options(
            config,
            overrides=overrides,
            new=given["new"],
            resume=given["resume"],
            report=False,
            track=choose_trackers(given["track"]),
            render=self.render,
            **read_execution_options(given["processes"], given["jobs"], given["on_error"]),
        )


@contextmanager
def begin_call(options: SharedOptions, arguments: Arguments) -> Iterator[Call]:
    """The context of a call: errors name its `arguments`, and the state of the process is restored afterwards."""
    call = Call(options, arguments)
    with preserve_process(), use_spelling(CALL_SPELLING), render_errors(call.render, call.options["on_error"]):
        given = call.options
        check_execution_options(
            given["processes"], given["jobs"], given["on_error"], resume=given["resume"], new=given["new"]
        )
        refuse_default_device()
        if given["seeds"] is None:
            given["seeds"] = [_read_script_seed()]
        from gossipsim.utils.torch_private import defer_compiler

        with hide_warnings(call.ignored_warnings), defer_compiler():  # optimizers are already created to name them
            yield call


def _read_script_seed() -> int:
    """The seed that the script has given to PyTorch, or 0. Collective under torchrun, where rank 0 decides."""
    import torch

    seed = torch.initial_seed()
    if seed >= 2**32:  # PyTorch's own choice has 64 bits, and scripts share their seed with numpy, which takes 32
        seed = 0
    if is_under_torchrun():  # scripts often add the rank to their seed
        from gossipsim.world.job_store import gather_from_job

        seed = gather_from_job(seed)[0]
    return seed


def _convert_device(device: object) -> object:
    return str(device) if is_instance(device, "torch", "device") else device


def collect_view_options(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The given arguments that decide how results are ranked and shown, as keys of a configuration."""
    options = {name: arguments[name] for name in ("targets", "figures", "rank_by") if arguments[name] is not None}
    if arguments["within"] is not None:
        options["within"] = split_names(arguments["within"])
    return options
