"""The baseline of `gossipsim bench`: an exchange as users write it with torch.distributed."""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist

from gossipsim.world.transport import Transport


def build_parameter_exchange(shapes: list[torch.Size], transport: Transport) -> Callable[[], None]:
    """A round on a ring: every parameter is sent to both neighbors, and replaced by the mean of three.

    This baseline calls torch.distributed's isend and irecv for each parameter. Its processes must be connected by gloo.
    """
    params = [torch.ones(shape) for shape in shapes]
    peers = [(transport.rank - 1) % transport.size, (transport.rank + 1) % transport.size]
    peer_params = [[torch.empty(shape) for shape in shapes] for _ in peers]

    def exchange() -> None:
        requests = [dist.isend(p, peer) for peer in peers for p in params]
        requests += [dist.irecv(p, peer) for peer, received in zip(peers, peer_params, strict=True) for p in received]
        for request in requests:
            assert request is not None
            request.wait()
        for p, a, b in zip(params, *peer_params, strict=True):
            p.add_(a).add_(b).mul_(1 / 3)

    return exchange
