"""Deprecated import paths and names, which forward to the current ones with a DeprecationWarning.

A module or name that joins an existing one goes into `_MERGED`. So does the later of two old paths that lead to the
same place. A module that takes exported names out of another one goes into `_SPLIT`. `tests/utils/stored_paths.txt`
pins the paths of all other modules in keys. Add new modules before a release, and remove deleted ones.
"""

from __future__ import annotations

import importlib.util
import inspect
import sys
import warnings
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pkgutil import resolve_name
from types import ModuleType
from typing import Any, TypeVar

T = TypeVar("T")

_PREFIX = "gossipsim."

_MERGED = {
    "algorithm.attacks": "algorithm.attack_checks",
    "algorithm.constraints": "algorithm.checks",
    "builder.dry_run": "builder.trial_rounds",
    "builder.exporting": "builder.trained",
    "builder.figure_checks": "builder.figure_errors",
    "builder.memory": "world.memory",
    "builder.model_arguments": "builder.model_factory",
    "builder.placement": "builder.task_loading",
    "compression.wire": "compression.compressor",
    "engines.candidates": "engines.plans",
    "engines.fast.arithmetic": "engines.fast.layers",
    "engines.sample_losses": "engines.private_loop",
    "execution.agreement": "execution.torchrun",
    "execution.remote_errors": "execution.rank_errors",
    "execution.result_copies": "execution.torchrun",
    "models.adapters": "models.lora",
    "models.hub": "models.pretrained_files",
    "own_loop.loads": "own_loop.member",
    "own_loop.tape": "own_loop.engine",
    "parts": "builder",
    "planning.memory": "world.memory",
    "planning.preflight": "builder.preflight",
    "testing.causes": "testing.operations",
    "verification.papers_page": "verification.findings",
    "world.failure_board": "world.failure",
    "world.turns": "world.in_memory",
    "own_loop:OwnData": "compat.placeholders:RecordedPart",
    "own_loop:OwnLoop": "compat.placeholders:RecordedPart",
    "own_loop:OwnModel": "compat.placeholders:RecordedPart",
}
"""Modules and names that are now a part of another one, which keeps its own path in the keys of stored runs."""

_SPLIT = {
    "builder.tasks": "planning.data",
    "data.samples": "data.in_memory",
    "network.mixing_speed": "network.spectrum",
    "strategies.round_lengths": "strategies.strategy",
    "strategies.stability": "strategies.strategy",
    "world.forks": "world.processes",
}
"""Modules that were a part of another one, whose path they keep in the keys of stored runs.

They define exported names, or classes that a user's object can contain.
"""

ALIASES = {
    **_MERGED,
    # modules, with everything in them
    "bench": "cli.bench",
    "checkpoints": "trainers.checkpoints",
    "citations": "report.citations",
    "commands": "cli.commands",
    "config.formulas": "spec.formulas",
    "config.topologies": "spec.topologies",
    "continuation": "execution.continuation",
    "environment": "execution.environment",
    "execution.compiler": "utils.torch_private",
    "experiment": "execution.experiment",
    "faults": "execution.faults",
    "gates": "verification",
    "gates.gates": "verification.thresholds",
    "hooks": "utils.hooks",
    "launch": "execution.launch",
    "models.sharing": "utils.sharing",
    "nodes.accumulation": "engines.accumulation",
    "nodes.closed": "engines.closed",
    "nodes.engine": "engines.base",
    "nodes.engine_selection": "engines.selection",
    "nodes.fast": "engines.fast",
    "nodes.layout": "engines.layout",
    "nodes.loop_engine": "engines.loop",
    "nodes.node": "engines.node",
    "nodes.privacy": "engines.privacy",
    "nodes.stacked": "engines.stacked.tensor",
    "nodes.stacked_engine": "engines.stacked.engine",
    "options": "execution.options",
    "planning": "builder",
    "planning.dry_run": "builder.trial_rounds",
    "planning.preview": "execution.preview",
    "progress": "execution.progress",
    "record": "trainers.recorder",
    "results.processes": "utils.processes",
    "scaffold": "cli.scaffold",
    "schema": "config.schema",
    "scripting": "api",
    "streams": "utils.streams",
    "tasks.problem": "data.problem",
    "terminal": "execution.terminal",
    "trackers": "execution.trackers",
    "world.limits": "utils.limits",
    # names
    "builder.data:load_task": "builder.tasks:load_task",
    "builder.data:task_key": "builder.tasks:task_key",
    "builder.data:tasks_in_memory": "builder.tasks:tasks_in_memory",
    "execution:Executor": "execution.executor:Executor",
    "execution:Joined": "execution.torchrun:TorchrunExecutor",
    "execution:Local": "execution.local:LocalExecutor",
    "execution:Observer": "execution.executor:Observer",
    "gates:judge": "verification:evaluate_gates",
    "gates:markdown": "verification:verdicts_to_markdown",
    "gates:named": "verification:parse_strategy",
    "gates:plain": "verification:verdicts_to_json",
    "gates:shipped": "verification:list_builtin_strategies",
    "gates:table": "verification:verdicts_to_table",
    "network.spectrum:effective_neighbours": "network.mixing_speed:effective_neighbours",
    "network.spectrum:exact_after": "network.mixing_speed:exact_after",
    "network.spectrum:mixing_time": "network.mixing_speed:mixing_time",
    "nodes:Recipe": "nodes:NodeConfig",
    "nodes:closed_problem": "engines.selection:find_closed_problem",
    "nodes:compiled_engine": "engines.selection:plan_compiled_engine",
    "nodes:fast_network": "engines.selection:find_fast_network",
    "nodes:refusal": "engines.refusals:format_refusal",
    "nodes:stacked_obstacle": "engines.selection:find_unstackable_reason",
    "nodes:trainable": "nodes:list_trainable_parameters",
    "own_loop.decentralized:_ForwardHook": "own_loop.model_hooks:_ForwardHook",
    "own_loop:OwnOptimizer": "compat.placeholders:RecordedPart",
    "parts:forget": "builder:clear_caches",
    "progress:clock": "execution.progress:format_duration",
    "progress:draw": "execution.progress:render_progress",
    "progress:headline": "execution.progress:format_main_metric",
    "progress:per_second": "execution.progress:format_speed",
    "progress:short_title": "execution.progress:format_title",
    "progress:values_of": "execution.progress:strip_swept_names",
    "results:ENDED": "results:FINAL_STATES",
    "results:FOLLOWING": "results:NEXT_STATES",
    "results:Holder": "results:LockHolder",
    "results:OUTCOME": "results:OUTCOME_FILES",
    "results:Occupied": "results:ExperimentLocked",
    "results:RECORDS": "results:RECORD_FILES",
    "results:RESULTS": "results:RESULT_STATES",
    "results:SEALED": "results:RESULT_FILES",
    "results:TEMPORARY": "results:TEMPORARY_SUFFIX",
    "results:doubts": "results:find_changed_files",
    "results:experiment_in": "results:resolve_experiment",
    "results:experiment_of": "results:run_to_experiment",
    "results:holders": "results:read_lock_holders",
    "results:is_sealed": "results:has_manifest",
    "results:matches": "results:run_matches",
    "results:next_experiment": "results:create_next_experiment",
    "results:occupied": "results:lock_experiment",
    "results:reached": "results:get_target_costs",
    "results:recorded": "results:list_recorded_metrics",
    "results:replacing": "results:replace_atomically",
    "results:seal": "results:write_manifest",
    "results:state_of": "results:get_run_state",
    "results:value_of": "results:get_metric_value",
    "results:writing": "results:wrap_write_errors",
    "spec:accepted_by": "spec:read_accepted_params",
    "spec:as_markdown": "spec:escape_markdown",
    "spec:dotted": "spec:format_dotted_path",
    "spec:import_path": "spec:get_import_path",
    "spec:in_one_line": "spec:format_error_line",
    "spec:in_the_way": "spec:explain_shadowing",
    "spec:mismatch": "spec:describe_mismatch",
    "spec:normalise": "spec:normalize_spec",
    "spec:printable": "spec:make_printable",
    "spec:show": "spec:describe_value",
    "spec:signature_problems": "spec:find_signature_problems",
    "spec:with_objects": "spec:expand_class_paths",
    "strategies.strategy:convergence_rate": "strategies.stability:convergence_rate",
    "strategies.strategy:rounds_within": "strategies.round_lengths:rounds_within",
    "strategies.strategy:stability_limit": "strategies.stability:stability_limit",
    "strategies.strategy:steps_after_rounds": "strategies.round_lengths:steps_after_rounds",
    "strategies.strategy:steps_per_round": "strategies.round_lengths:steps_per_round",
    "world.transport:Alone": "world.transport:SingleProcessTransport",
    "world:Alone": "world:SingleProcessTransport",
    "world:Arriving": "world:IncomingRows",
    "world:Chosen": "world:RowSelection",
    "world:PATIENCE": "world:STOP_TIMEOUT",
    "world:Request": "world:StopRequest",
    "world:alone": "world:hide_process_group",
    "world:chosen_device": "world:resolve_device",
    "world:deferred": "world:defer_signals",
    "world:end_stuck": "world:kill_stuck_process",
    "world:environment_problems": "world:find_environment_problems",
    "world:from_first_rank": "world:copy_from_first_rank",
    "world:give_back_memory": "world:release_freed_memory",
    "world:gpus_for": "world:list_gpus",
    "world:has_told_torchrun": "world:has_reported_to_torchrun",
    "world:hearing": "world:handle_signals",
    "world:joined_by_torchrun": "world:connect_torchrun",
    "world:listening": "world:listen_for_stop",
    "world:now": "world:read_synced_clock",
    "world:one_thread": "world:single_thread_mode",
    "world:raising_exits": "world:raise_on_exit",
    "world:repeatable": "world:deterministic_mode",
    "world:stop_requested": "world:is_stop_requested",
    "world:stoppable": "world:stop_on_interrupt",
    "world:take_gpu": "world:select_gpu",
    "world:tell_torchrun": "world:report_to_torchrun",
    "world:watch": "world:wait_for_ranks",
    # members, of the classes where they are now
    "engines.node:NodeConfig.draws_elsewhere": "engines.node:NodeConfig.uses_non_torch_rng",
    "strategies.strategy:Claims.alone": "strategies.strategy:Claims.single_node_update",
    "strategies.strategy:Claims.chance": "strategies.strategy:Claims.random_traffic",
    "strategies.strategy:Claims.everyone": "strategies.strategy:Claims.full_participation",
    "strategies.strategy:Claims.whole": "strategies.strategy:Claims.incompressible",
}
"""Deprecated path -> current path, both below `gossipsim`: "module", "module:name" or "module:Class.member".

Outside of `_MERGED`, no two rows have the same current path. Otherwise their order would decide stored keys.
"""


def find_current_module(module: str) -> str:
    """The current path of a module.

    >>> find_current_module("gossipsim.gates.papers"), find_current_module("gossipsim.network")
    ('gossipsim.verification.papers', 'gossipsim.network')
    """
    return _translate_module(module, ALIASES)


def find_stored_path(module: str, name: str = "") -> str:
    """The dotted path under which a module, or a definition in it, enters the keys of stored runs: its first one.

    >>> find_stored_path("gossipsim.utils.streams", "generator")
    'gossipsim.streams.generator'
    """
    first_paths = {current: deprecated for deprecated, current in ALIASES.items() if deprecated not in _MERGED}
    if (renamed := first_paths.get(f"{module.removeprefix(_PREFIX)}:{name}")) and module.startswith(_PREFIX):
        name = renamed.partition(":")[2]
    return f"{_translate_module(module, first_paths | _SPLIT)}.{name}".rstrip(".")


def _translate_module(module: str, table: dict[str, str]) -> str:
    """Replaces the longest package or module in the path that the table lists."""
    path = package = module.removeprefix(_PREFIX) if module.startswith(_PREFIX) else ""
    while package and package not in table:
        package = package.rpartition(".")[0]
    return _PREFIX + table[package] + path.removeprefix(package) if package else module


def warn_deprecated(deprecated: str, current: str, stacklevel: int = 2) -> None:
    """Warns about a deprecated name. `stacklevel` counts from the caller, as in `warnings.warn`."""
    warnings.warn(f"{deprecated} is deprecated; use {current}", DeprecationWarning, stacklevel=stacklevel + 1)


def forward_names(module: str) -> None:
    """Makes the deprecated names of a module resolve. A deprecated module also gets all names of the current one."""
    current_module = find_current_module(module)

    def get_attribute(name: str) -> Any:
        if (current := ALIASES.get(f"{module.removeprefix(_PREFIX)}:{name}")) is not None:
            warn_deprecated(f"{module}.{name}", _PREFIX + current.replace(":", "."))
            return resolve_name(_PREFIX + current)
        if current_module == module or (name.startswith("__") and name != "__all__"):
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        namespace = vars(import_module(current_module))
        if name == "__all__":
            public_names = namespace.get(name) or [public for public in namespace if not public.startswith("_")]
            return [*public_names, *_list_names(module)]
        if name not in namespace:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return namespace[name]

    own_names = vars(sys.modules[module])
    own_names["__getattr__"] = get_attribute
    if "__all__" in own_names:  # for `import *`
        own_names["__all__"] += _list_names(module)


def _list_names(module: str) -> list[str]:
    """The deprecated names of a module."""
    entries = (path.partition(":") for path in ALIASES)
    return [name for owner, _, name in entries if _PREFIX + owner == module and name.isidentifier()]


def forward_members(cls: type[T]) -> type[T]:
    """Decorates a class, so its deprecated members resolve. The constructor also accepts those that are fields."""
    members: dict[str, Any] = {name: _forward_member(cls, name, path) for name, path in _list_members(cls).items()}
    if hasattr(cls, "__dataclass_fields__"):
        initialize = cls.__init__

        def initialize_with_aliases(self: T, *args: Any, **keywords: Any) -> None:
            initialize(self, *args, **translate_keywords(cls, keywords, stacklevel=3))

        signature = inspect.signature(initialize)
        parameters = [*signature.parameters.values(), inspect.Parameter("deprecated", inspect.Parameter.VAR_KEYWORD)]
        vars(initialize_with_aliases)["__signature__"] = signature.replace(parameters=parameters)
        members["__init__"] = initialize_with_aliases
    for name, member in members.items():
        setattr(cls, name, member)
    return cls


def translate_keywords(cls: type, keywords: Mapping[str, T], stacklevel: int = 2) -> dict[str, T]:
    """Keyword arguments of a class, with the current names. A deprecated one wins, as `dataclasses.replace` needs."""
    translated = dict(keywords)
    for name, path in _list_members(cls).items():
        if name in translated:
            current = path.rpartition(".")[2]
            warn_deprecated(f"{cls.__module__}.{cls.__name__}.{name}", current, stacklevel)
            translated[current] = translated.pop(name)
    return translated


def find_stored_fields(instance: object) -> dict[str, str]:
    """Current name -> name in the keys of stored runs, for the renamed fields of an object."""
    members = (_list_members(cls).items() for cls in type(instance).__mro__)
    return {path.rpartition(".")[2]: name for items in members for name, path in items}


def _list_members(cls: type) -> dict[str, str]:
    """The deprecated members of a class, with their current paths."""
    return _index_members().get(f"{cls.__module__}:{cls.__name__}", {})


@cache
def _index_members() -> dict[str, dict[str, str]]:
    by_class: dict[str, dict[str, str]] = {}
    for deprecated, current in ALIASES.items():
        if "." in deprecated.partition(":")[2]:
            owner, _, member = deprecated.rpartition(".")
            by_class.setdefault(_PREFIX + owner, {})[member] = current
    return by_class


def _forward_member(cls: type, name: str, path: str) -> property:
    """A property for a member that was renamed."""
    member = path.rpartition(".")[2]

    def get_member(instance: object) -> Any:
        warn_deprecated(f"{cls.__module__}.{cls.__name__}.{name}", _PREFIX + path.replace(":", "."))
        return getattr(instance, member)

    return property(get_member)


class DeprecatedModules(MetaPathFinder, Loader):
    """Imports a deprecated module as an empty package that forwards to the current module."""

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        if (current := find_current_module(fullname)) == fullname:
            return None
        try:
            exists = importlib.util.find_spec(current) is not None
        except ModuleNotFoundError:  # a name in a module
            exists = False
        return ModuleSpec(fullname, self, is_package=True) if exists else None

    def exec_module(self, module: ModuleType) -> None:
        warn_deprecated(module.__name__, find_current_module(module.__name__))
        forward_names(module.__name__)
