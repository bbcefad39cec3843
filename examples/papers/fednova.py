"""FedNova: the server averages the clients' updates per local step, so clients with more steps get no extra weight.

    x_i <- tau_i steps of SGD from x       tau_i: the batches in the local epochs of client i
    x   <- x - (sum_i p_i tau_i) sum_i p_i (x - x_i) / tau_i       p_i: its share of the samples

Wang, Liu, Liang, Joshi, Poor: Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization,
NeurIPS 2020. Follows the authors' code: JYWa/FedNova, distoptim/FedNova.py.

Simplified: the normalization is that of plain SGD, so use no momentum. All clients take part. A step of the run is a
round.
"""

import torch


class FedNova:
    def __init__(self, local_epochs=1):
        self.local_epochs = local_epochs
        self.claims = {"over": "server", "needs": [], "numbers": 1, "by_samples": True, "full_participation": False}

    def init(self, nodes, mix):
        nodes.server("x")[:] = nodes.mean(nodes.X)
        self.samples = nodes.samples()

    def round(self, nodes, mix):
        x = nodes.server("x")
        nodes.X[:] = mix.from_server(x, mix.present, buffers=True)
        tau = nodes.repeat_epochs(nodes.descend, self.local_epochs).to(x.dtype)
        message = torch.cat([(x - nodes.X) / tau.clamp(min=1), tau], dim=1)
        mean = mix.to_server(message, mix.present, self.samples, buffers=True)
        x -= mean[-1] * mean[:-1]
        nodes.X[:] = x
