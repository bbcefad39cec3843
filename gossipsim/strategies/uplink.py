"""Compression of the messages to a server, or of an all-reduce, with the network's compressor Q.

    m_i <- Q(D_i)                                     D_i: node i's update or gradient
    m_i <- Q(D_i + e_i);  e_i <- D_i + e_i - m_i      with error feedback; e_i starts at zero

With an `error_decay` beta below 1, a sender first multiplies its error by beta, as in MuLoCo.

The server's answer is not compressed. Without error feedback Q should be unbiased. With it, Q should be a contraction.
A node keeps its error while it does not take part. One node: nothing is compressed.

Source: Reisizadeh, Mokhtari, Hassani, Jadbabaie and Pedarsani, "FedPAQ", AISTATS 2020; Karimireddy, Rebjock, Stich and
Jaggi, "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", ICML 2019.
"""

import torch

from gossipsim.mixing import Compressed, Mix
from gossipsim.network import Mask
from gossipsim.nodes import Nodes


def compress_uplink(
    nodes: Nodes, mix: Mix, D: torch.Tensor, senders: Mask, *, error_feedback: bool, error_decay: float = 1.0
) -> Compressed:
    """The messages for the rows D (n, d). Only the errors of the senders (N,) change."""
    assert mix.compress is not None
    if not error_feedback:
        return mix.compress(D)
    error = nodes.rows("error")
    corrected = D + error_decay * error
    message = mix.compress(corrected)
    error[:] = torch.where(nodes.hosting(senders), corrected - message.rows, error)
    return message
