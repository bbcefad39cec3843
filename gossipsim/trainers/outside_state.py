"""Observes the first steps of the user's code for changes that a run cannot follow.

    a replaced parameter               error: it is no longer a view into its node's row
    a plain tensor of the model        error if it is state; see :mod:`~gossipsim.trainers.plain_tensors`
    a sparse tensor of the model       warning: evaluations and checkpoints omit it
    a variable outside of the model    warning: all nodes of a process share it

A variable counts only if it changes in a second step, since a flag that the first call sets does no harm. Nor does a
variable that is only a log. What callbacks and evaluations do to a variable between the steps does not count.

Nothing here calls the user's code. Each process observes its own nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from torch import nn

from gossipsim.data.problem import Problem
from gossipsim.nodes import Nodes
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.log_variables import list_logs
from gossipsim.spec.introspection.outside_changes import ModelTensors, OutsideTensors, SharedNumbers
from gossipsim.trainers.plain_tensors import PlainTensorWatch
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
        self._plain_tensors: PlainTensorWatch | None = None
        self._evaluated_step = 0

        # The state before the current step
        self._gradients = 0
        self._models: list[ModelTensors] = []
        self._variables: tuple[SharedNumbers, OutsideTensors] | None = None

    def begin_step(self) -> None:
        """Notes the state after the callbacks and the records of the previous step."""
        if not self._remaining_steps:
            return
        self._gradients = self._nodes.gradient_evals
        self._models = self._models or list(map(ModelTensors, self._list_models()))
        if self._remaining_steps == OBSERVED_STEPS or self._changed_once:
            problem = Problem(self._nodes.task)
            loss = problem.training_step or problem.own_loss
            numbers = SharedNumbers(self._list_losses(), self._list_code())
            self._variables = numbers, OutsideTensors(loss, self._list_models() or [self._nodes.template])
        self._plain_tensors = self._plain_tensors or PlainTensorWatch(self._list_models())
        self._plain_tensors.begin_step()

    def end_step(self) -> None:
        """Compares the state with that of :meth:`begin_step`. Rank 0 reports its findings at once.

        Raises:
            ValueError: The step has replaced a parameter, or has used state in a plain tensor.
        """
        if not self._remaining_steps:
            return
        assert self._plain_tensors is not None
        self._plain_tensors.end_step()
        if self._nodes.gradient_evals > self._gradients:
            self._remaining_steps -= 1
            self._check_parameters()
            self._add_warnings([*self._warn_about_models(), *self._warn_about_variables()])
        if self._nodes.step >= LAST_STEP:
            self._remaining_steps = 0
        self._variables = None
        if not self._remaining_steps:
            self._models = []
            self._plain_tensors.keep_first_model()

    def close(self) -> None:
        """Ends the observation of a step that has not been finished."""
        if self._plain_tensors is not None:
            self._plain_tensors.close()

    @contextmanager
    def observe_evaluation(self) -> Iterator[None]:
        """A context for each pass of an evaluation. Raises ValueError if the pass needs state in a plain tensor."""
        if self._plain_tensors is None:
            yield
            return
        if self._evaluated_step != self._nodes.step:
            self._evaluated_step = self._nodes.step
            self._plain_tensors.look_again()
        with self._plain_tensors.observe_evaluation(self._nodes.template):
            yield
        self._add_warnings(_warn_about_tensors(self._plain_tensors.doubtful))

    def gather_warnings(self) -> list[str]:
        """The warnings of all processes. Collective."""
        if not self._nodes.config.user_code:
            return []
        by_rank = self._nodes.world.all_gather_json(to_summary_fields(self._warnings))
        warnings = {text for fields in by_rank for text in read_summary_warnings(fields)}
        return sorted(warnings)[:MAX_WARNINGS]

    def state_dict(self) -> Tree:
        """The entry of a checkpoint. Collective."""
        return to_summary_fields(self.gather_warnings())

    def load_state_dict(self, state: Tree) -> None:
        """Restores :meth:`state_dict`, after the nodes. If it is empty, the next steps are observed."""
        self._warnings = read_summary_warnings(state)
        if state and self._nodes.step >= OBSERVED_STEPS:
            self._remaining_steps = 0

    def _list_models(self) -> list[nn.Module]:
        """The nodes' own models. Nodes share a model only if its code changes nothing."""
        engine = self._nodes.engine
        return [] if engine.shares_models else [node.model for node in engine]

    def _list_losses(self) -> list[object]:
        """The loss and the training step, also as the user has passed them: a class, or the original on the CPU."""
        problem = Problem(self._nodes.task)
        passed = find_object_paths([self._run.task["params"].get(name) for name in ("loss", "training_step")])
        losses = [*(path.value for path in passed), problem.own_loss, problem.training_step]
        return [loss for loss in losses if loss is not None]

    def _list_code(self) -> list[object]:
        """The Python objects in the loss, the step, the model and the optimizer."""
        passed = find_object_paths([self._run.model, self._run.optimizer])
        return [*self._list_losses(), *(path.value for path in passed)]

    def _check_parameters(self) -> None:
        replaced = sorted({name for model in self._models for name in model.list_replaced()})
        if replaced:
            raise ValueError(
                f"training replaces the parameter {abbreviate_names(replaced)}, so exchanges, evaluations and the "
                f"returned model would miss its new values; change it in place, as in {replaced[0]}.data.copy_(value), "
                "or make it a buffer"
            )

    def _warn_about_models(self) -> Iterable[str]:
        assert self._plain_tensors is not None
        sparse = {name for model in self._models for name in model.list_changed()}
        return _warn_about_tensors(sparse | self._plain_tensors.doubtful)

    def _warn_about_variables(self) -> Iterable[str]:
        if self._variables is None:
            return
        numbers, tensors = self._variables
        changed_numbers = numbers.find_changed()
        changed_tensors = tensors.find_changed()
        if self._remaining_steps:
            self._changed_once = {*changed_numbers, *changed_tensors, *numbers.list_new(), *tensors.list_new()}
            return
        lasting = {}
        for name in self._changed_once & {*changed_numbers, *changed_tensors}:
            lasting[name] = changed_numbers.get(name, set()) | changed_tensors.get(name, set())
        if not lasting:
            return
        logs = list_logs([*self._list_code(), self._nodes.template], lasting)
        for name in sorted(lasting.keys() - set(logs)):
            remedy = f"{_REMEDY}, or a frozen submodule" if name in changed_tensors else _REMEDY
            yield WarningText("outside-state", f"training changes {name}, {_SHARED}; {remedy}")

    def _add_warnings(self, warnings: Iterable[str]) -> None:
        for warning in warnings:
            if warning in self._warnings or len(self._warnings) == MAX_WARNINGS:
                continue
            self._warnings.append(warning)
            if self._nodes.world.rank == 0:
                self._emit(to_run_message(warning))


def _warn_about_tensors(names: Iterable[str]) -> Iterator[str]:
    for name in sorted(names):
        text = f"training changes {name}, which evaluations and checkpoints omit; {_REMEDY}"
        yield WarningText("outside-state", text)
