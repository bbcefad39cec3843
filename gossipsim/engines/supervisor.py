"""Keeps a run on an engine that supports it.

Selection only sees the start of a run. If a hook, a changed variable or loss, or a batch of another shape appears
later, "auto" continues in the loop with the state of all nodes. An engine that was requested raises an error instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

import torch

from gossipsim.engines.base import COMPILED_ENGINES, Engine, EngineContext
from gossipsim.engines.batch_shapes import BatchShapeCheck
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.refusals import GLOBAL_HOOKS_REASON, UNEQUAL_BATCHES, Unstackable, format_refusal
from gossipsim.spec.introspection.python_code import CodeReport
from gossipsim.utils.spelling import spell_setting
from gossipsim.utils.torch_private import has_global_hooks, pytree
from gossipsim.utils.trees import Tree
from gossipsim.world import World

if TYPE_CHECKING:
    from gossipsim.engines.fast import CompiledModel


class Choice(NamedTuple):
    """An engine, and why it was selected.

    Attributes:
        name: The name of the selected engine. A process without nodes runs an empty loop in its place.
        network: The compiled network, which also serves evaluations.
        code: The Python code that the network replaces.
        has_changed_loss: Tells whether the task's loss has changed since the engine compiled it.
        make_loop: Builds the loop that takes over from an engine whose nodes share their models.
    """

    engine: Engine
    name: str
    reason: str
    network: CompiledModel | None = None
    code: CodeReport | None = None
    has_changed_loss: Callable[[], bool] | None = None
    make_loop: Callable[[EngineContext], Engine] = LoopEngine


class EngineSupervisor:
    """The current engine of a process's nodes.

    Args:
        select: Selects the engine. With `compiled=False` it excludes the `COMPILED_ENGINES`, and with `layers=False`
            compiled layers. Collective.
        requested: "auto", or the name of an engine that must not be replaced.

    Attributes:
        engine: Computes gradients and steps.
        compiled: The model as machine code if the engine uses that, otherwise None.
    """

    def __init__(self, context: EngineContext, world: World, select: Callable[..., Choice], requested: str) -> None:
        self._context, self._world, self._select, self._requested = context, world, select, requested
        self._switch_reason: str | None = None  # why and when the run has switched to the loop
        self._use_choice(select())
        self._shape_check: BatchShapeCheck | None = None
        if self._shares_compiled_models and context.augment.custom:
            self._shape_check = BatchShapeCheck(context, world, may_switch=requested == "auto")

    @property
    def _shares_compiled_models(self) -> bool:
        return self._compiled_code is not None and self.engine.shares_models

    @property
    def uses_threads(self) -> bool:
        """Whether PyTorch computes the gradients. Compiled code has one thread."""
        return self._name != "closed" and self.compiled is None

    @property
    def description(self) -> str:
        """The name of the current engine, and why it was selected."""
        description = f"{self._name}: {self._reason}"
        if self.engine.separation_reason is not None:
            description += f"; a model per node: {self.engine.separation_reason}"
        note = self.engine.shortcut_note
        if note is not None and not note.endswith(self._reason):  # one obstacle may exclude all shortcuts
            description += f"; {note}"
        autograd_reason = self.engine.autograd_reason
        return description if autograd_reason is None else f"{description}; autograd if {autograd_reason}"

    def call_engine(self, call: Callable[[Engine, Sequence[int]], None], rows: Sequence[int]) -> None:
        """Calls the engine for some nodes. The loop takes over those that can no longer be stacked.

        Both give the same results, so the processes need not agree on it.
        """
        try:
            call(self.engine, rows)
            return
        except Unstackable as error:
            cause = error.__cause__
            if isinstance(cause, Exception) and self._context.guard.excuses(cause, self._context.X):
                self._requested = "auto"  # only the loop can tell which nodes have diverged
            if self._requested != "auto":
                error.args = (
                    f"{spell_setting('trainer.params.engine')}: {format_refusal(str(error), self._requested)}",
                )
                raise
            reason, pending = str(error), rows[error.completed_nodes :]
        self._switch_to_loop(reason)
        call(self.engine, pending)

    def check_next_gradient(self) -> None:
        """Switches to the loop if an engine that does not call each node's model cannot continue. Collective."""
        if (self.engine.shares_models or self.compiled is not None) and has_global_hooks():
            self._switch_to_loop(GLOBAL_HOOKS_REASON)
        self.check_changes()
        if self._shape_check is not None:
            engine = self.engine if self._shares_compiled_models else None
            if not self._shape_check.accepts_batches(engine) and engine is not None:
                self._switch_to_loop(UNEQUAL_BATCHES)

    def check_changes(self) -> None:
        """Switches to the loop if the loss or a variable has changed since it was compiled. Collective.

        Call it before gradients and before records, since machine code computes both.
        """
        if self._has_changed_loss is not None and self._has_changed_loss():
            self._switch_to_loop("an option of the loss has changed")
        elif self._compiled_code is not None and (variable := self._compiled_code.find_changed_variable()):
            self._switch_to_loop(f"the model reads the variable {variable}, which has changed")

    def check_traces(self) -> None:
        """Raises ValueError if the run has relied on a trace that differs from its function."""
        self.engine.compare_traces()
        self._context.trace_watch.raise_after_mismatch()

    def end_round(self) -> None:
        """Decides after each of the first rounds whether the run keeps its traces. Collective."""
        watch = self._context.trace_watch
        if watch.direct_rounds:
            self.engine.compare_traces()
            watch.end_direct_round(self._world)

    def require_individual_nodes(self) -> None:
        """Switches to the loop if "auto" has selected an engine whose nodes share models and optimizers."""
        if self.engine.shares_models and self._requested == "auto":
            self._switch_to_loop("the strategy uses single nodes")

    def state_dict(self) -> Tree:
        """The state between two rounds that is identical on every process. Collective."""
        watch = self._context.trace_watch
        if watch.is_watched:
            self.check_traces()
        world, own = self._world, [self.engine.gradient_evals, self.engine.sample_gradients, bool(self._switch_reason)]
        totals = world.all_gather(torch.tensor([own], dtype=torch.float64), world.size).sum(0)
        gradient_evals, sample_gradients, switched = totals.tolist()
        return {
            "gradient_evals": int(gradient_evals),
            "sample_gradients": int(sample_gradients),
            **{name: self._name == name for name in COMPILED_ENGINES},
            "layers": self.compiled is not None,
            "switch": next(filter(None, world.all_gather_text(self._switch_reason or "")), None) if switched else None,
            **({"traces": watch.state_dict()} if watch.has_other_code else {}),
        }

    def restore_engine(self, shared: Tree, trees: Sequence[Tree]) -> None:
        """Selects an engine that continues a checkpoint with the bits of an uninterrupted run."""
        # The states of own loops lack some entries.
        state = {"fast": False, "switch": None, "gradient_evals": 0, "layers": True, **shared}
        if state.get("sample_gradients") is None:
            sizes = torch.tensor(self._context.batches.sizes, dtype=torch.float64).reshape(-1, 1)
            mean_size = float(self._world.all_gather(sizes, self._world.nodes).mean())
            state["sample_gradients"] = round(state["gradient_evals"] * mean_size)
        if "traces" in state:
            self._context.trace_watch.load_state_dict(state["traces"])
        if self.compiled is not None and state["fast"] and not state["layers"]:
            self._select_again(layers=False)
        if self._requested == "auto":
            if state["switch"]:
                self._use_loop(state["switch"])
            elif self._name in COMPILED_ENGINES and not state.get(self._name):
                self._select_again(compiled=False)
            if self._name not in COMPILED_ENGINES and not self.engine.can_load(trees):
                self._use_loop("the nodes differ in their buffers or step counts")
        counts = (state["gradient_evals"], state["sample_gradients"]) if self._world.rank == 0 else (0, 0)
        self.engine.gradient_evals, self.engine.sample_gradients = counts

    def load_node_states(self, trees: Sequence[Tree]) -> None:
        """Restores the states that any engine has stored for the hosted nodes."""
        if self._name != "closed":  # which keeps only the indices of a batch
            trees = [
                tree | {"batch": self._context.load_batch(tree["samples"], k)} if "samples" in tree else tree
                for k, tree in enumerate(trees)
            ]
        self.engine.load_state_dict(trees)

    def _use_choice(self, choice: Choice) -> None:
        self.engine = choice.engine
        self.compiled = choice.network
        self._name = choice.name
        self._reason = choice.reason
        self._compiled_code = choice.code
        self._has_changed_loss = choice.has_changed_loss
        self._make_loop = choice.make_loop

    def _select_again(self, **exclusions: bool) -> None:
        with self._keep_rows():
            self._use_choice(self._select(**exclusions))

    @contextmanager
    def _keep_rows(self) -> Iterator[None]:
        """A context for building an engine, which writes the initial model to the rows."""
        rows = self._context.X.clone()
        yield
        self._context.X[:] = rows

    def _use_loop(self, reason: str) -> None:
        """Selects the loop. Individual nodes stay, since a strategy may hold them. Others keep only their rows."""
        self.engine.stop_compiling()
        loop = self.engine
        if loop.shares_models:
            with self._keep_rows():
                loop = self._make_loop(self._context)
        self._use_choice(Choice(loop, "loop", reason))
        self._switch_reason = reason

    def _switch_to_loop(self, reason: str) -> None:
        """Continues in the loop, with the present state of all nodes.

        Raises:
            ValueError: Another engine was requested.
        """
        if self._requested != "auto":
            raise ValueError(f"{spell_setting('trainer.params.engine')}: {format_refusal(reason, self._requested)}")
        previous = self.engine
        self._use_loop(f"{reason} (from step {self._context.finiteness.step})")
        if self.engine is not previous:
            self.engine.gradient_evals = previous.gradient_evals
            self.engine.sample_gradients = previous.sample_gradients
            states = previous.node_states()  # batches stay where they are, since bits depend on their alignment
            self.load_node_states(
                [pytree.tree_map_only(torch.Tensor, torch.clone, state) | {"batch": state["batch"]} for state in states]
            )
