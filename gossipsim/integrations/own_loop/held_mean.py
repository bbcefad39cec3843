"""The time in which the user's model has the mean of all nodes, and the way back to the node's own weights.

A script that asks for `mean_model()` expects its changes to be dropped. The hooks of a framework run within the mean
without having asked for it, so what they change, as by pruning, must stay changed.
"""

from __future__ import annotations

import sys

import torch
from torch import Tensor

from gossipsim.integrations.own_loop.member import MeanModel, Member
from gossipsim.integrations.own_loop.parameters import UserParameters
from gossipsim.utils.trees import Tree

ROUNDING_STEPS = 4
"""A hook that moves the weights and moves them back, as for a schedule-free optimizer, leaves a few rounding errors."""


class HeldMean:
    """Gives the model the mean until :meth:`release`.

    Attributes:
        keeps_changes: Whether changes of the mean are passed on to the node, unless an error interrupts them.
    """

    def __init__(self, member: Member, parameters: UserParameters, mean: MeanModel, *, keeps_changes: bool) -> None:
        self._member = member
        self._parameters = parameters
        self._mean = mean
        self._outer_error = sys.exception()
        self.keeps_changes = keeps_changes
        self._own_buffers = {name: values.clone() for name, values in member.untrained.read(mean.buffers).items()}
        member.rounds.engine.bind(mean.row)
        member.untrained.restore(mean.buffers)
        self._first_row = self._read_row().clone() if keeps_changes else None

    def correct_state(self, state: dict[str, Tree]) -> None:
        """Gives a result of :meth:`Member.state_dict` the node's own buffers, and the changes that it will keep."""
        state["buffers"] |= self._select_own_buffers() if self._passes_changes else self._own_buffers
        if (change := self._merge_change()) is not None:
            state["row"], restarts = change
            if restarts:
                state["restarts"] = True

    def release(self, *, is_closed: bool) -> None:
        """Gives the model the node's own weights again. After the end of the training, only its buffers."""
        member = self._member
        if not is_closed:
            if (change := self._merge_change()) is not None:
                row, restarts = change
                member.rounds.nodes.X[0] = row
                if restarts:
                    member.loads.watch(None)
            member.rounds.engine.bind(None)
        member.untrained.restore(self._select_own_buffers())

    @property
    def _passes_changes(self) -> bool:
        # After an error, a callback may not have swapped its moving average back.
        return self.keeps_changes and sys.exception() is self._outer_error

    def _select_own_buffers(self) -> dict[str, Tensor]:
        written = self._member.untrained.find_written(self._mean.buffers, only_held=not self._passes_changes)
        return {name: values for name, values in self._own_buffers.items() if name not in written}

    def _read_row(self) -> Tensor:
        self._member.rounds.engine.read_model()  # writes to the row to which the model is bound
        return self._mean.row

    @torch.no_grad()
    def _merge_change(self) -> tuple[Tensor, bool] | None:
        """The node's row (d,) with the change of the mean, and whether the strategy must start again; None if none."""
        before = self._first_row
        if before is None or not self._passes_changes:
            return None
        after = self._read_row()
        if torch.equal(after, before):  # values, since writes to `data` raise no version
            return None
        if self._member.remembers_weights and self._exceeds_rounding(before, after):
            return after, True  # as after `load_state_dict`: a server would otherwise restore its own copy
        own = self._member.rounds.nodes.X[0]
        # Each node keeps its distance from the mean, except in pruned weights.
        shifted = torch.where(after == 0, after, after + (own - before))
        return torch.where(after == before, own, shifted), False

    def _exceeds_rounding(self, before: Tensor, after: Tensor) -> bool:
        columns = self._member.rounds.nodes.layout.slices
        for p, span in zip(self._parameters.trainable, columns, strict=True):
            if p.numel():
                tolerance = ROUNDING_STEPS * torch.finfo(p.dtype).eps * before[span].abs().max()
                if (after[span] - before[span]).abs().max() > tolerance:
                    return True
        return False
