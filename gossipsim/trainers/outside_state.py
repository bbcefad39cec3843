"""Observes the first steps of the user's code for changes outside of parameters and buffers.

    a replaced parameter               error: it is no longer a view into its node's row
    a plain attribute of the model     carried if it is state; see :mod:`~gossipsim.trainers.plain_state`
    a sparse tensor of the model       warning: evaluations and checkpoints omit it
    a counter outside of the model     error if it runs too fast; see :mod:`~gossipsim.trainers.counters`
    another variable outside of it     warning: all nodes of a process share it

A variable counts only if it changes in a second step, since a flag that the first call sets does no harm. Nor does a
variable that is only a log. What callbacks and evaluations do to a variable between the steps does not count.

Nothing here calls the user's code. Each process observes its own nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, cached_property, partial

from torch import nn

from gossipsim.data.problem import Problem
from gossipsim.nodes import Nodes
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.log_variables import VariableFlow
from gossipsim.spec.introspection.outside_changes import ModelTensors, OutsideTensors, SharedNumbers
from gossipsim.trainers.counters import NumberWatch
from gossipsim.trainers.plain_state import PlainStateWatch
from gossipsim.utils.named_warnings import WarningText, read_summary_warnings, to_run_message, to_summary_fields
from gossipsim.utils.trees import Tree
from gossipsim.world.launcher import Emit

OBSERVED_STEPS = 2
"""Steps that are observed, among those in which this process computes a gradient."""

LAST_STEP = 20
"""The observation ends here, even if the nodes of this process have been idle."""

MAX_WARNINGS = 5

_SHARED = "which all nodes of a process share and checkpoints omit"
_REMEDY = "if the result depends on it, make it a buffer of the model"


class StateWatch:
    """The observation of one run. The loop calls :meth:`begin_step` and :meth:`end_step` around each step."""

    def __init__(self, nodes: Nodes, run: RunSpec, emit: Emit) -> None:
        self._nodes = nodes
        self._run = run
        self._emit = emit
        self._warnings: list[str] = []
        self._remaining_steps = OBSERVED_STEPS if nodes.config.user_code and len(nodes) else 0
        self._changed_once: set[str] = set()
        self._observed_passes: set[tuple[int, bool]] = set()  # by step, and whether the pass is one of the model
        self._has_suspects = False
        self._agreed_at: tuple[int, int] | None = None
        # The watches must not refer to this object: a cycle would keep the models of a finished run in memory.
        self._read_source = cache(lambda: VariableFlow(_list_code(nodes, run)))
        self._plain_state = None
        if nodes.config.user_code:
            is_private = nodes.config.privacy is not None
            self._plain_state = PlainStateWatch(
                partial(_list_models, nodes), nodes.template, self._read_source, is_private=is_private
            )

        # The state before the current step
        self._gradients = 0
        self._models: list[ModelTensors] = []
        self._variables: OutsideTensors | None = None

    @cached_property
    def _numbers(self) -> NumberWatch:
        numbers = SharedNumbers(_list_losses(self._nodes, self._run), _list_code(self._nodes, self._run))
        return NumberWatch(numbers, self._read_source, len(self._nodes))

    def begin_step(self) -> None:
        """Notes the state after the callbacks and the records of the previous step."""
        if self._plain_state is None:
            return
        self._gradients = self._nodes.gradient_evals
        if self._remaining_steps:
            self._models = self._models or list(map(ModelTensors, _list_models(self._nodes)))
            if self._remaining_steps == OBSERVED_STEPS or self._changed_once:
                problem = Problem(self._nodes.task)
                loss = problem.training_step or problem.own_loss
                self._variables = OutsideTensors(loss, _list_models(self._nodes) or [self._nodes.template])
            self._numbers.begin_step()
        self._plain_state.begin_step()

    def end_step(self) -> None:
        """Compares the state with that of :meth:`begin_step`. Rank 0 reports its findings at once.

        Raises:
            ValueError: The step has replaced a parameter or advanced a shared counter, or a private model has state.
        """
        if self._plain_state is None:
            return
        gradients = self._nodes.gradient_evals - self._gradients
        self._plain_state.end_step(has_trained=gradients > 0 or self._nodes.step >= LAST_STEP)
        if not self._remaining_steps:
            return
        if gradients:
            self._remaining_steps -= 1
            self._check_parameters()
            self._numbers.end_step(gradients)
            self._add_warnings([*self._warn_about_models(), *self._warn_about_variables()])
        if self._nodes.step >= LAST_STEP:
            self._remaining_steps = 0
        self._variables = None
        if not self._remaining_steps:
            self._models = []
            self._has_suspects = self._numbers.has_suspects

    def close(self) -> None:
        """Ends the observation of a step that has not been finished."""
        if self._plain_state is not None:
            self._plain_state.close()

    def agree_on_state(self, *, for_files: bool = False) -> None:
        """Makes the models of all processes carry the same state, before they are evaluated or stored. Collective."""
        moment = self._nodes.step, self._nodes.round
        if self._plain_state is None or (moment == self._agreed_at and not for_files):
            return
        self._agreed_at = moment
        self._plain_state.agree(self._nodes.world, self._nodes.step, for_files=for_files)
        for name in sorted(self._plain_state.list_lost()):
            text = f"training creates the object that holds {name}, which checkpoints and the returned model omit"
            self._add_warnings([WarningText("outside-state", f"{text}; create it in __init__")])

    @contextmanager
    def observe_evaluation(self, runs_model: bool) -> Iterator[None]:
        """A context for each pass of an evaluation through the model, or through the loss and the metrics."""
        if self._plain_state is None:
            yield
            return
        with ExitStack() as watches:
            kind = self._nodes.step, runs_model
            is_last = self._nodes.step >= self._nodes.step_clock.total  # no step follows
            if (self._remaining_steps or self._has_suspects) and not is_last and kind not in self._observed_passes:
                self._observed_passes.add(kind)
                watches.enter_context(self._numbers.observe_evaluation())
            if runs_model:
                watches.enter_context(self._plain_state.observe_evaluation())
            yield

    def gather_warnings(self) -> list[str]:
        """The warnings of all processes. Collective."""
        if not self._nodes.config.user_code:
            return []
        by_rank = self._nodes.world.all_gather_json(to_summary_fields(self._warnings))
        warnings = {text for fields in by_rank for text in read_summary_warnings(fields)}
        return sorted(warnings)[:MAX_WARNINGS]

    def state_dict(self) -> Tree:
        """The entry of a checkpoint. Collective."""
        self.agree_on_state(for_files=True)
        state = to_summary_fields(self.gather_warnings())
        if self._plain_state is not None and (facts := self._plain_state.state_dict()):
            state["plain_state"] = facts
        return state

    def load_state_dict(self, state: Tree) -> None:
        """Restores :meth:`state_dict`, after the nodes. If it is empty, the next steps are observed."""
        self._warnings = read_summary_warnings(state)
        if self._plain_state is not None:
            self._plain_state.load_state_dict(state.get("plain_state", []))
        if state and self._nodes.step >= OBSERVED_STEPS:
            self._remaining_steps = 0

    def _check_parameters(self) -> None:
        replaced = sorted({name for model in self._models for name in model.list_replaced()})
        if replaced:
            raise ValueError(
                f"training replaces the parameter {abbreviate_names(replaced)}, so exchanges, evaluations and the "
                f"returned model would miss its new values; change it in place, as in {replaced[0]}.data.copy_(value), "
                "or make it a buffer"
            )

    def _warn_about_models(self) -> Iterable[str]:
        for name in sorted({name for model in self._models for name in model.list_changed()}):
            text = f"training changes {name}, which evaluations and checkpoints omit; make it a dense buffer"
            yield WarningText("outside-state", text)

    def _warn_about_variables(self) -> Iterable[str]:
        tensors = self._list_changed_tensors()
        for name in sorted({*tensors, *self._numbers.list_state()}):
            remedy = f"{_REMEDY}, or a frozen submodule" if name in tensors else _REMEDY
            yield WarningText("outside-state", f"training changes {name}, {_SHARED}; {remedy}")

    def _list_changed_tensors(self) -> set[str]:
        """The variables whose tensors both steps have changed, except logs."""
        if self._variables is None:
            return set()
        changed = self._variables.find_changed()
        if self._remaining_steps:
            self._changed_once = {*changed, *self._variables.list_new()}
            return set()
        lasting = {name: changed[name] for name in self._changed_once & changed.keys()}
        return {name for name, variables in lasting.items() if not all(map(self._read_source().is_log, variables))}

    def _add_warnings(self, warnings: Iterable[str]) -> None:
        for warning in warnings:
            if warning in self._warnings or len(self._warnings) == MAX_WARNINGS:
                continue
            self._warnings.append(warning)
            if self._nodes.world.rank == 0:
                self._emit(to_run_message(warning))


def _list_models(nodes: Nodes) -> list[nn.Module]:
    """The nodes' own models. Nodes share a model only if its code changes nothing."""
    engine = nodes.engine
    return [] if engine.shares_models else list({id(node.model): node.model for node in engine}.values())


def _list_losses(nodes: Nodes, run: RunSpec) -> list[object]:
    """The loss and the training step, also as the user has passed them: a class, or the original on the CPU."""
    problem = Problem(nodes.task)
    passed = find_object_paths([run.task["params"].get(name) for name in ("loss", "training_step")])
    losses = [*(path.value for path in passed), problem.own_loss, problem.training_step]
    return [loss for loss in losses if loss is not None]


def _list_code(nodes: Nodes, run: RunSpec) -> list[object]:
    """The Python objects in the loss, the step, the model and the optimizer."""
    passed = find_object_paths([run.model, run.optimizer])
    return [*_list_losses(nodes, run), *(path.value for path in passed), nodes.template]
