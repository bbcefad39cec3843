"""The loop with the shortcuts that keep its bits: traced passes, and one step of the optimizer for all nodes.

Every node still has its own model and optimizer. So either shortcut can pause for a step, or end, without a trace in
the results.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property
from typing import Any, cast

import torch
from torch import Tensor, nn

from gossipsim.engines.base import EngineContext
from gossipsim.engines.decay import Group, list_sgd_groups
from gossipsim.engines.joint_steps import JointOptimizer
from gossipsim.engines.layout import aligned, list_trainable_parameters
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.queries import Query
from gossipsim.engines.tracing.models import ModelTraces, Results
from gossipsim.optim.roles import share_roles
from gossipsim.utils.torch_private import has_global_hooks
from gossipsim.utils.trees import Tree


class QuickLoopEngine(LoopEngine):
    """Uses each shortcut while it applies.

    Args:
        trace_obstacle: Why the run cannot be traced, as far as that is known before a pass; or None.
        steps_jointly: Whether the nodes may share a step of the optimizer.
    """

    def __init__(self, context: EngineContext, *, trace_obstacle: str | None, steps_jointly: bool) -> None:
        self._joint: JointOptimizer | None = None
        with share_roles():
            super().__init__(context)
            self._joint = JointOptimizer(context, self._nodes) if steps_jointly else None
        self._trace_obstacle = trace_obstacle
        self._traces = None if trace_obstacle else ModelTraces(context, self._nodes, self._differentiate)
        self._plain_loss: Tensor | None = None  # of the last plain pass, for its comparison
        self._has_stepped = False  # the first step is plain: it creates the states, and tells the schedulers about it

    @property
    def shortcut_note(self) -> str:
        return f"not traced: {self._trace_obstacle}" if self._traces is None else self._traces.description

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        self._return_states()
        return self._optimizers

    @optimizers.setter
    def optimizers(self, optimizers: list[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers

    def list_decaying_groups(self) -> list[Group]:
        return list_sgd_groups(self._optimizers)  # in every step, and without their states

    def separate_nodes(self, reason: str) -> None:
        self._end_joint_steps()  # only separate steps run hooks, and set attributes such as `fw_gap`
        if self._traces is not None:
            self._traces.stop(reason)

    def close(self) -> None:
        self._traces = None  # they refer to this engine, and that cycle would keep its models in memory

    def node_states(self) -> list[Tree]:
        self._return_states()
        return super().node_states()

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        self._return_states()
        super().load_state_dict(trees)

    def compute_gradients(self, rows: Sequence[int], points: Tensor | None, G: Tensor, keep_losses: bool) -> None:
        self._begin_passes(rows)
        self._draw_together(rows)
        super().compute_gradients(rows, points, G, keep_losses)

    def answer(self, rows: Sequence[int], query: Query, out: Tensor) -> None:
        self._begin_passes(rows)
        super().answer(rows, query, out)

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        if (joint := self._get_joint(rows)) is None:
            self._begin_passes(rows)
            self._return_states()
            super().descend(rows, keep_losses)
            return
        self.compute_gradients(rows, None, joint.G, keep_losses)
        self._step_jointly(joint, rows)

    def step(self, rows: Sequence[int], G: Tensor) -> None:
        if (joint := self._get_joint(rows)) is None:
            self._return_states()
            super().step(rows, G)
            return
        joint.G.copy_(G)
        self._step_jointly(joint, rows)

    def _get_joint(self, rows: Sequence[int]) -> JointOptimizer | None:
        """The optimizer for a step of these nodes; None if they step separately."""
        if self._joint is None or len(rows) < len(self._nodes) or has_global_hooks():
            return None
        if not self._has_stepped:
            self._has_stepped = True
            return None
        return self._joint

    def _step_jointly(self, joint: JointOptimizer, rows: Sequence[int]) -> None:
        if not joint.try_step():
            joint.return_states()
            super().step(rows, joint.G)

    def _step_optimizer(self, k: int) -> None:
        if self._joint and any(p.grad is not None and p.grad.is_sparse for p in self._nodes[k].parameters):
            self._end_joint_steps()  # optimizers have other formulas for sparse gradients, which a row cannot hold
        super()._step_optimizer(k)

    def _return_states(self) -> None:
        if self._joint is not None:
            self._joint.return_states()

    def _end_joint_steps(self) -> None:
        self._return_states()
        self._joint = None

    def _begin_passes(self, rows: Sequence[int]) -> None:
        if self._traces is not None:
            self._traces.expect_changes(len(rows))

    def _draw_together(self, rows: Sequence[int]) -> None:
        """Reads the batches of all nodes at once. Only a traced pass is known to leave such a view unchanged."""
        context = self._context
        if not (self._has_equal_batches and self._traces and self._traces.is_used and len(rows) == len(self._nodes)):
            return
        if context.batches.min_last_batch is None and all(node.batch is None for node in self._nodes):
            _, samples = context.reader.read_each(range(len(rows)))
            inputs, targets = (aligned(values.unflatten(0, (len(rows), -1))).unbind() for values in samples)
            for node, batch in zip(self._nodes, zip(inputs, targets, strict=True), strict=True):
                node.batch = batch

    @cached_property
    def _has_equal_batches(self) -> bool:
        """Whether all nodes take equally many samples from tensors in memory, as they are."""
        context = self._context
        if context.config.has_loaders or context.config.unstacked or context.augment.steps:
            return False
        return context.train.as_tensors() is not None and len(set(context.batches.sizes.tolist())) == 1

    def _write_gradient(self, k: int, out: Tensor) -> None:
        if (results := self._replay(k)) is None:
            super()._write_gradient(k, out)
            return
        node = self._nodes[k]
        _, *gradients = results
        node.unused = [index for index, gradient in enumerate(gradients) if gradient is None]
        for index in node.unused:
            gradients[index] = out.new_zeros(node.parameters[index].numel())
        torch.cat(cast(list[Tensor], gradients), out=out)
        self._context.add_noise([k], [out])

    def _backpropagate(self, k: int) -> None:
        node = self._nodes[k]
        if self._traces is None or self._traces.obstacle is not None:
            super()._backpropagate(k)
        elif (results := self._replay(k)) is not None:
            for p, gradient in zip(node.parameters, results[1:], strict=True):
                p.grad = None if gradient is None else gradient.view(p.shape).clone()  # an optimizer may keep it
        else:
            compare = self._traces.begin_comparison(k, self._get_batch(k))
            super()._backpropagate(k)
            if compare is not None:
                compare([self._plain_loss, *(_flatten(p.grad) for p in node.parameters)])

    def _detach_loss(self, loss: Tensor) -> Any:
        self._plain_loss = loss.detach()
        return super()._detach_loss(loss)

    def _replay(self, k: int) -> Results | None:
        """The results of :meth:`_differentiate` from a trace, whose loss it records; None for a plain pass."""
        if self._traces is None or self._traces.obstacle is not None:
            return None
        results = self._traces.replay(k, self._get_batch(k))
        if results is not None:
            assert results[0] is not None
            loss = 0.0 + results[0].item()  # the loop sums losses, which turns -0.0 into 0.0
            if not math.isfinite(loss):
                self._context.finiteness.origins.check_losses(slice(k, k + 1), torch.as_tensor(loss))
            self._record_loss(k, loss)
        return results

    def _differentiate(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Results:
        """The loss, and the flat gradient of each parameter; None for one that the loss does not depend on."""
        with self._context.config.casting(inputs.device):
            loss = self._compute_loss(model, inputs, targets)
        gradients = torch.autograd.grad(loss, list_trainable_parameters(model), allow_unused=True)
        return [loss, *map(_flatten, gradients)]


def _flatten(gradient: Tensor | None) -> Tensor | None:
    return None if gradient is None else gradient.to_dense().reshape(-1)
