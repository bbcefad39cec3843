"""Ringmaster LMO: an asynchronous server takes a step of Muon for each gradient, and restarts workers that are late.

    m <- beta m + (1 - beta) g                      g: the gradient that arrives next, at the model that its worker has
    x <- x - gamma lmo(beta m + (1 - beta) g)

The worker then gets x. So does every worker whose model is `max_delay` updates old, and it drops its unfinished
gradient. A step of the run is an update of the server. The oracle orthogonalizes each parameter as a matrix, by five
steps of Polar Express. Simplified: a vector is a matrix with one row, whereas the authors' language model gives vectors
plain momentum.

Ringmaster LMO, arXiv 2605.18174. Checked against `RingmasterMuonASGD` of vectozavr/ringmaster-lmo at commit c2ebc8a.
"""

import numpy as np
import torch

from gossipsim.optim.orthogonalize import POLAR_EXPRESS


def orthogonalize(parameter):
    M = torch.atleast_2d(parameter).flatten(1)
    scale = max(1, M.shape[0] / M.shape[1]) ** 0.5
    M = M / (M.norm() + 1e-7)
    for a, b, c in POLAR_EXPRESS:
        gram = M @ M.T
        M = a * M + (b * gram + c * gram @ gram) @ M
    return scale * M.flatten()


class RingmasterLMO:
    def __init__(self, gamma=0.01, max_delay=8, beta=0.95):
        self.gamma = gamma
        self.max_delay = max_delay
        self.beta = beta
        self.claims = {"over": "server", "server_model": "x", "counts_updates": True}
        self.claims |= {"needs": "reliable", "full_participation": False, "random_traffic": True}

    def init(self, nodes, mix):
        nodes.server("x")[:] = nodes.mean(nodes.X)
        self.delays = np.zeros(mix.nodes, dtype=int)

    def round(self, nodes, mix):
        worker = mix.next_arrival()
        with nodes.only(worker):
            G = nodes.grad()
            nodes.end_step()
        g = mix.to_server(G, worker)
        direction = g.lerp(nodes.server("m").lerp_(g, 1 - self.beta), self.beta)
        x = nodes.server("x")
        x -= self.gamma * torch.cat([orthogonalize(part) for part in nodes.split(direction).values()])
        restarted = worker | (self.delays + 1 >= self.max_delay)
        self.delays = np.where(restarted, 0, self.delays + 1)
        nodes.X[:] = torch.where(nodes.hosting(restarted), mix.from_server(x, restarted), nodes.X)
