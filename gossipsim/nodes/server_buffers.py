"""The buffers of a server's model, such as the statistics of BatchNorm.

    b_i <- b                  with the model, for the clients i of the round
    b   <- mean of the b_i    with the weights of the parameters

They are part of the messages of the parameters, but are never compressed, and outer optimizers, attacks and robust
rules do not apply to them. Until the first mean, each client has its own initial buffers.
"""

from dataclasses import dataclass

import numpy as np
import torch

from gossipsim.mixing import Mix, Weights
from gossipsim.network import Mask
from gossipsim.nodes.nodes import Nodes


def init_buffers(nodes: Nodes) -> None:
    """Finds the buffers before the first round, and gives them their place on the server. Collective."""
    if nodes.shared_buffers:
        _get_server_buffers(nodes)


def send_buffers(nodes: Nodes) -> None:
    """Gives the server's buffers to the nodes that take part."""
    if nodes.shared_buffers:
        has_mean = nodes.server("has_buffers", 1) > 0  # an `if` on it would wait for a GPU
        nodes.write_buffers(torch.where(has_mean, _get_server_buffers(nodes), torch.nan))  # NaN changes nothing


def average_buffers(nodes: Nodes, mix: Mix, clients: Mask, weights: Weights | None) -> None:
    """Sets the server's buffers to the mean of the clients (N,). All online nodes then hold them."""
    if not (nodes.shared_buffers and clients.any()):
        return
    _get_server_buffers(nodes)[:] = mix.mean(nodes.read_buffers_of(_list_hosted(nodes, clients)), clients, weights)
    nodes.server("has_buffers", 1).fill_(1)
    if mix.has_lagging_nodes:
        mix.buffers_lag = True
    else:
        nodes.write_buffers(_get_server_buffers(nodes))


@dataclass(frozen=True)
class ServerBuffers:
    """Lets the server's messages of `mix` carry the buffers. `send` and `average` return the added bytes."""

    nodes: Nodes

    def is_model(self, message: torch.Tensor) -> bool:
        return message is self.nodes.X

    def send(self, clients: Mask) -> int:
        with self.nodes.only(clients):
            send_buffers(self.nodes)
        return self.nodes.buffer_bytes

    def average(self, mix: Mix, clients: Mask, weights: Weights | None) -> int:
        average_buffers(self.nodes, mix, clients, weights)
        return self.nodes.buffer_bytes

    def update(self, clients: Mask) -> None:
        """Gives these nodes (N,) the mean that :func:`average_buffers` has left for later, even within `nodes.only`."""
        self.nodes.write_buffers_of(_list_hosted(self.nodes, clients), _get_server_buffers(self.nodes))


def _list_hosted(nodes: Nodes, clients: Mask) -> list[int]:
    rows: list[int] = np.flatnonzero(clients[nodes.ids.start : nodes.ids.stop]).tolist()
    return rows


def _get_server_buffers(nodes: Nodes) -> torch.Tensor:
    return nodes.server("buffers", nodes.buffer_width, torch.float64)
