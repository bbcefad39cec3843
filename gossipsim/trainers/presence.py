"""The nodes that make the reported model while others are offline.

A round of a server ends with its parameters and buffers on exactly the nodes that are online, so their mean is the
server's model. Without a server, only scheduled absences count: nodes under churn are expected to return.
"""

from __future__ import annotations

from dataclasses import dataclass

from gossipsim.mixing import Mix
from gossipsim.network import Mask
from gossipsim.nodes.step_clock import StepClock


@dataclass(frozen=True)
class Presence:
    """Follows the absences of a run. It has no state, and is the same on every process."""

    mix: Mix
    clock: StepClock
    has_server: bool

    @property
    def applies(self) -> bool:
        """Whether the run can leave out a node."""
        links = self.mix.links
        if links is None or not links.loses or self.mix.nodes == 1:
            return False
        if self.has_server:
            return links.present(0, self.mix.nodes, self.mix.seed) is not None
        return bool(getattr(links, "_absences", ()))  # a user's own links have no schedule

    def find_nodes(self) -> Mask | None:
        """Mask (N,) of the nodes of the current round, or of the one that has just ended. None: all."""
        mix = self.mix
        assert mix.links is not None
        round_ = mix.round if self.clock.is_within_round else mix.round - 1
        if not self.has_server:
            present = mix.links._apply_absences(max(round_, 0), mix.nodes)
            return None if present.all() else present
        for earlier in range(round_, -1, -1):  # a round without any node leaves the server unchanged
            online = mix.links.present(earlier, mix.nodes, mix.seed)
            if online is None or online.all():
                return None
            if online.any():
                return online
        return None  # a server starts from the mean of all nodes
