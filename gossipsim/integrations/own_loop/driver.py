"""What the user's loop means for the strategy, and the checks that it is the loop that we assume.

forward pass        starts the next round, up to its first gradient, so that messages travel meanwhile
optimizer.step()    hands the gradient to the strategy, which runs up to the next gradient or the end of the round
load_state_dict()   of the model: the strategy starts again before the next gradient
"""

from __future__ import annotations

import inspect
import traceback
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gossipsim.integrations.own_loop.engine import UserStep
from gossipsim.integrations.own_loop.held_mean import HeldMean
from gossipsim.integrations.own_loop.loader_workers import count_unprotected_workers, protect_loader_workers
from gossipsim.integrations.own_loop.member import Call, Load, MeanModel, Member
from gossipsim.integrations.own_loop.model_hooks import install_model_hooks, list_held_models, watch_savers
from gossipsim.integrations.own_loop.placement import Placement
from gossipsim.integrations.own_loop.settings import Setup
from gossipsim.integrations.own_loop.steps import StepHooks
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.progress import note_progress
from gossipsim.utils.spelling import spell_call
from gossipsim.utils.torch_private import get_active_ddp, pytree
from gossipsim.utils.trees import Tree
from gossipsim.world.communication_trial import add_observer, describe_communicating_optimizer, remove_observer
from gossipsim.world.stopping import STOP_SIGNALS, defer_handlers, note_signals

MAX_UPDATES_WITHOUT_STEP = 8
"""Changes of most parameters between forward passes, after which a loop is taken to update them by hand.

SAM and its variants change them a few times per step.
"""

MIN_WATCHED_STEPS = 3
"""For rounds of one step. Two steps show a repetition, and scripts often evaluate before the first."""

_FORWARDING = ("torch.", "accelerate.", "lightning.fabric.", "lightning.pytorch.strategies.", "gossipsim.")
"""Packages that communicate for their callers."""

_BYPASS_REMEDY = (
    "pass the optimizer that steps to Decentralized, or all of them as a list; to change optimizers, close() it and "
    "create a new one"
)


class Driver:
    """Hooks into the user's model and optimizers until :meth:`close`.

    Attributes:
        held_mean: The mean of all nodes, while the model has it.
        refuses_unfreezing: False if a framework starts the training again for the parameters that are unfrozen.
        hooks: Is closed with the driver.
    """

    def __init__(self, setup: Setup, member: Member, placement: Placement, steps: StepHooks) -> None:
        self._member = member
        self._placement = placement
        self._steps = steps
        self._parameters = setup.parameters
        self._run_steps = setup.algorithm.steps
        self.is_closed = False
        self.held_mean: HeldMean | None = None
        self.refuses_unfreezing = True
        self._is_prepared = False  # the strategy waits for this node's gradient, and the model is at its point
        self._has_overrun = False
        self._has_reported_bypass = False
        self._versions = self._parameters.read_versions()  # after the last step or forward pass
        self._updates = 0  # since the last step
        self._hears_signals = False
        self._has_stopped = False
        self._has_just_resumed = False
        protect_loader_workers()
        self.hooks = install_model_hooks(setup.model, self._before_forward, self._before_load)
        self.hooks.callback(steps.remove)
        steps.install(self)
        claims = setup.algorithm.claims
        self._misses_steps = not claims.full_participation
        # With an all-reduce of all gradients, the ranks stay equal and wait for each other, as in DDP.
        is_like_ddp = claims.over == "complete" and claims.full_participation and not setup.personal
        self._ranks_differ = member.team.size > 1 and not is_like_ddp
        self._watch: CollectiveWatch | None = None
        if self._ranks_differ:
            self._watch = CollectiveWatch(placement, steps, len(self._parameters.trainable))
            self.hooks.callback(self._watch.close)
            watch_savers(setup.model, self.has_own_weights, self.hooks)

    @property
    def is_running(self) -> bool:
        """Whether the strategy has control."""
        return self._member.rounds.is_running

    @property
    def holds_mean(self) -> bool:
        return self.held_mean is not None

    def has_own_weights(self) -> bool:
        """Whether the model may differ from the mean of all nodes."""
        return self._ranks_differ and not self.holds_mean and self._member.rounds.nodes.step > 0

    def require_training(self, action: str) -> None:
        """Raises RuntimeError if the model does not have this node's parameters."""
        if self.is_closed or self.holds_mean:
            raise RuntimeError(f"{action} {'after close()' if self.is_closed else 'within mean_model()'}")

    def require_between_steps(self, action: str) -> None:
        """Raises RuntimeError in a closure, a hook or a signal handler that has interrupted the strategy or a wait."""
        if self.is_running or self._member.is_waiting:
            raise RuntimeError(
                f"{action} within a step or another collective call, such as from a closure or a signal handler; call "
                "it between two steps. To save on a signal, call should_stop() after each step"
            )

    def vote_to_stop(self) -> bool:
        """See :meth:`gossipsim.Decentralized.should_stop`."""
        if self._has_stopped:
            return True
        self.require_between_steps("should_stop()")
        self.require_training("should_stop()")
        self._steps.require_complete_step("should_stop()")
        if self._misses_steps:  # the strategy runs on, as in `prepare_gradient`
            self.read_model("should_stop()")
        if not self._hears_signals:
            self._hears_signals = True
            self.hooks.enter_context(note_signals(STOP_SIGNALS, self._member.note_signal))
            if count := count_unprotected_workers():
                problem = f"a signal to the whole job would end {count} worker processes of this rank"
                text = f"{problem}; if they are a DataLoader's, create Decentralized before you iterate over it"
                warn_caller([WarningText("launch-setup", text)])
        with defer_handlers():
            self._has_stopped = self._member.vote_to_stop()
        return self._has_stopped

    def prepare_gradient(self) -> bool:
        """See :meth:`gossipsim.Decentralized.wants_gradient`."""
        self.require_training("wants_gradient()")
        rounds = self._member.rounds
        if self._is_prepared:
            rounds.records = True  # gradients are accumulated, so an epoch can end within a round
        elif not rounds.is_finished:
            if self._member.loads.is_watching:
                self._parameters.check_identity()
                self._warn_replaced_state()
            self._member.untrained.notice_changes()
            if self.refuses_unfreezing:
                self._parameters.check_frozen()
            rounds.engine.check_model()
            with defer_handlers():
                self._is_prepared = self._member.reach_gradient()
                if (request := self._member.rounds.request) is not None and request.point is not None:
                    self._member.rounds.engine.bind(request.point)
        return self._is_prepared

    def _warn_replaced_state(self) -> None:
        """`dcp.load` restores the objects of a dict in the order of their keys, so the model may come last."""
        if (
            self._has_just_resumed
            and self._member.loads.compare(self._member.rounds.engine.read_model()) is Load.LOADED
        ):
            problem = "the model was loaded after gossip.load_state_dict(), so the strategy starts again"
            warn_caller(
                [WarningText("loop-order", f"{problem}; to resume exactly, load the state of Decentralized last")]
            )

    def read_model(self, action: str) -> None:
        """Gives the node's row the present values of the model, unless that has another row."""
        self._steps.require_complete_step(action)
        if not (self.holds_mean or self.is_closed or self._is_at_other_point):
            self._member.untrained.notice_changes()
            self._member.rounds.engine.read_model()

    def join(self, call: Call) -> MeanModel | None:
        """See :meth:`Member.join`."""
        self._prepare_join(call)
        return self._member.join(call)

    def compute_final_mean(self) -> MeanModel | None:
        """See :meth:`Member.compute_final_mean`."""
        self._prepare_join(Call.MEAN_MODEL)
        return self._member.compute_final_mean()

    def _prepare_join(self, call: Call) -> None:
        action = spell_call(call.name.lower())
        self.require_between_steps(action)
        self.require_training(action)
        self._forget_request()
        self.read_model(action)
        if call is Call.CLOSE and self._updates > 1:
            self._report_manual_updates()
        if self._watch is not None:
            self._watch.notice_join()

    def load_state(self, state: dict[str, Tree]) -> None:
        """See :meth:`Member.load_state_dict`."""
        self._forget_request()
        self.read_model("load_state_dict()")
        self._member.load_state_dict(state)
        self._has_just_resumed = not self._member.loads.is_watching
        self._versions = self._parameters.read_versions()

    def close(self) -> None:
        """Removes the hooks."""
        self.is_closed = True
        self.hooks.close()
        self._forget_request()

    @property
    def _is_at_other_point(self) -> bool:
        request = self._member.rounds.request
        return self._is_prepared and request is not None and request.point is not None

    def _forget_request(self) -> None:
        """Returns the model to its own row, if it was prepared for a gradient at another point."""
        if self._is_at_other_point:
            self._member.rounds.engine.bind(None)
        self._is_prepared = False

    def _before_forward(self, module: nn.Module) -> None:
        note_progress()  # other ranks may be waiting for an evaluation
        model = self._parameters.model
        is_first_held = not self._is_prepared and module in list_held_models(model)
        if not (module is model or is_first_held) or self.holds_mean or self.is_running:
            return
        if (ddp := get_active_ddp()) is not None:
            problem = self._placement.find_ddp_problem(ddp)
            if problem is not None and torch.is_grad_enabled():
                raise RuntimeError(problem)
        if module.training and torch.is_grad_enabled():
            self._steps.require_complete_step("a forward pass", allows_taken=True)
            if self._is_prepared:
                self._count_updates()
            self.prepare_gradient()

    def _before_load(self, module: nn.Module, *_: object) -> None:
        if self.is_running:
            return
        if self.held_mean is not None:
            if not self.held_mean.keeps_changes:
                text = "weights that are loaded within mean_model() are dropped at its end; load them outside"
                warn_caller([WarningText("loop-order", text)])
            return
        parameters = self._parameters
        untrained = set(parameters.apart)
        if len(parameters.unused) < len(parameters.trainable):  # before the first gradient, all seem unused
            untrained |= parameters.unused
        loaded = {p for p in module.parameters(recurse=False) if p.requires_grad}
        if loaded <= {parameters.trainable[index] for index in untrained}:
            return  # such as a target network
        loads = self._member.loads
        self._forget_request()
        if not loads.is_watching:
            # Distributed checkpoints write into the tensors of state_dict() before they call load_state_dict().
            is_overwritten = self._find_changed_share() > 0.5
            loads.watch(None if is_overwritten else self._member.rounds.engine.read_model())
        loads.count_load(module)

    @defer_handlers()
    def take_step(self, step: UserStep) -> Any:
        """Hands a step to the strategy, and returns its loss."""
        self.require_training("optimizer.step()")
        if not (self._is_prepared or self._prepare_late(has_closure=step.closure is not None)):
            if not self._has_overrun:
                text = f"the run has ended with steps={self._run_steps}, so further steps change nothing"
                warn_caller([WarningText("loop-order", text)])
            self._has_overrun = True
            return None
        self._forget_request()
        self._member.untrained.notice_changes()
        self._member.answer(step)
        self._member.untrained.end_step()
        self._member.trace_row("step")
        self._versions = self._parameters.read_versions()
        self._updates = 0
        self._has_just_resumed = False
        if self._watch is not None and not self._watch.end_step(ends_round=self._member.rounds.request is None):
            self._watch.close()
            self._watch = None
        return step.loss

    def wants_plain_step(self) -> bool:
        """Whether the next step is that of the user's optimizers on the user's gradients."""
        self.require_training("optimizer.step()")
        self._parameters.note_gradients()  # they may be gone when the last optimizer steps
        is_prepared = self._is_prepared or self._prepare_late(has_closure=False)
        request = self._member.rounds.request
        return is_prepared and request is not None and request.is_plain

    def _prepare_late(self, *, has_closure: bool) -> bool:
        """:meth:`prepare_gradient` for a step without a forward pass in training mode. Its gradient may exist."""
        if has_closure:
            return self.prepare_gradient()
        rounds = self._member.rounds
        evaluated_at = rounds.engine.read_model().clone()
        is_prepared = self.prepare_gradient()
        if is_prepared and rounds.request is not None and rounds is self._member.rounds:
            point = rounds.nodes.X[0] if rounds.request.point is None else rounds.request.point
            # A server starts from the mean of equal rows, which may differ from them in the last bit.
            rounding = 4 * torch.finfo(point.dtype).eps if rounds.nodes.step == 0 else 0
            if not torch.allclose(point, evaluated_at, rtol=rounding, atol=0, equal_nan=True):
                raise RuntimeError(
                    "the strategy changes the parameters before this gradient, but the model was not called in "
                    "training mode, or within one compiled graph; call wants_gradient() before you compute the loss"
                )
        return is_prepared

    def report_bypass(self, optimizer: Optimizer) -> None:
        """Raises RuntimeError for a step that the strategy has not seen. Warns if that cannot change the result."""
        if self.holds_mean:  # such as a probe that is dropped with the mean
            return
        problem = f"a step of {type(optimizer).__name__} has changed the model past Decentralized; {_BYPASS_REMEDY}"
        if self._member.team.size > 1 or self._member.rounds.has_state:
            raise RuntimeError(problem)
        self._warn_bypass(problem)

    def _count_updates(self) -> None:
        """Notices a loop that updates the parameters without any optimizer."""
        self._updates += self._find_changed_share() > 0.5
        self._versions = self._parameters.read_versions()
        if self._updates >= MAX_UPDATES_WITHOUT_STEP:
            self._report_manual_updates()

    def _find_changed_share(self) -> float:
        """The share of the parameters that were written to. A few, such as a renormalized embedding, mean nothing."""
        versions = self._parameters.read_versions()
        exchanged = set(range(len(versions))) - self._parameters.apart
        return sum(versions[index] != self._versions[index] for index in exchanged) / max(len(exchanged), 1)

    def _report_manual_updates(self) -> None:
        self._warn_bypass(
            f"the parameters have changed {self._updates} times without optimizer.step(), so nothing is exchanged; "
            "update them in the step() of the optimizer that Decentralized has"
        )

    def _warn_bypass(self, problem: str) -> None:
        if not self._has_reported_bypass:
            self._has_reported_bypass = True
            warn_caller([WarningText("loop-order", problem)])


class CollectiveWatch:
    """Watches the first round for communication between nodes that is not the strategy's.

    It refuses an optimizer that exchanges parameters, and warns about other calls that recur in each step.

    Args:
        parameter_count: The number of trainable tensors.
    """

    def __init__(self, placement: Placement, steps: StepHooks, parameter_count: int) -> None:
        self._placement = placement
        self._hooks = steps
        self._max_statistics = max(parameter_count, 2)  # such as a norm of each parameter, or the two sums of Prodigy
        self._callers: set[str] = set()  # since the last step
        self._earlier_callers: set[str] = set()
        self._has_joined = False
        self._steps = 0
        self._has_seen_round = False
        add_observer(self)

    def notice_operation(self, name: str, group: Any, arguments: object) -> None:
        """Raises RuntimeError for a message of the optimizer that is more than statistics."""
        stack = [
            (frame.f_globals.get("__name__", ""), frame) for frame, _ in traceback.walk_stack(inspect.currentframe())
        ]
        is_ours = any(module == "gossipsim.world.group_transport" for module, _ in stack)
        if is_ours or not self._placement.reaches_other_nodes(group):
            return
        sizes = [leaf.numel() for leaf in pytree.tree_leaves(arguments) if isinstance(leaf, Tensor)]
        if self._hooks.stepping is not None and max(sizes, default=0) > self._max_statistics:
            refusal = describe_communicating_optimizer(type(self._hooks.stepping).__name__, name)
            raise RuntimeError(f"optimizer: {refusal}, or the strategy AllReduce")
        caller = next((frame for module, frame in stack if not module.startswith(_FORWARDING)), stack[-1][1])
        self._callers.add(f"{name} in {caller.f_code.co_qualname} ({caller.f_code.co_filename}:{caller.f_lineno})")

    def notice_join(self) -> None:
        """Excuses the calls around this step: the ranks wait for each other anyway."""
        self._has_joined = True

    def end_step(self, *, ends_round: bool) -> bool:
        """Returns whether the watch continues."""
        callers = set() if self._has_joined else self._callers
        recurring = abbreviate_names(sorted(callers & self._earlier_callers))
        self._earlier_callers = callers
        self._callers = set()
        self._has_joined = False
        self._steps += 1
        self._has_seen_round |= ends_round
        if recurring:
            remedy = "call it rarely, or within a node, unless the loss needs it"
            text = f"{recurring}: all ranks wait for each other in every step, which defeats gossip; {remedy}"
            warn_caller([WarningText("global-synchronization", text)])
        return not recurring and not (self._has_seen_round and self._steps >= MIN_WATCHED_STEPS)

    def close(self) -> None:
        remove_observer(self)
