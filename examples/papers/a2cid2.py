"""A2CiD2: asynchronous gossip, accelerated by a second model y that each node mixes with its x as time passes.

    all the time:            dx_i = eta (y_i - x_i) dt,      dy_i = eta (x_i - y_i) dt
    a gradient of node i:    x_i and y_i both take the step of its optimizer
    an exchange with j:      x_i <- x_i + (x_j - x_i) / 2,   y_i <- y_i + alpha (x_j - x_i),   and likewise at j

eta = 1 / (2 sqrt(chi_1 chi_2)) and alpha = sqrt(chi_1 / chi_2) / 2. For the Laplacian of the edges' rates, 1 / chi_1 is
the algebraic connectivity, and chi_2 is half the largest effective resistance of an edge. On average, a node has `rate`
exchanges per simulated second, or per gradient if time is not simulated. A gradient is taken at the current x_i.

Nabli, Belilovsky, Oyallon: A2CiD2: Accelerating Asynchronous Communication in Decentralized Deep Learning, NeurIPS
2023. Checked against the update functions and constants of AdelNabli/ACiD at commit 89393fd, on the same events.
"""

import numpy as np
import torch


class A2CiD2:
    def __init__(self, rate=1.0):
        self.rate = rate
        self.claims = {"needs": ["connected", "symmetric", "static"], "incompressible": True}
        self.claims |= {"full_participation": False, "random_traffic": True}

    def init(self, nodes, mix):
        nodes.rows("y")[:] = nodes.X
        self.eta = self.alpha = 0.0
        if mix.nodes > 1:
            edges = (mix.network.matrix(0).toarray() != 0) & ~np.eye(mix.nodes, dtype=bool)
            starts = self.rate / 2 * edges / edges.sum(1, keepdims=True)  # either end can start an exchange
            L = np.diag((starts + starts.T).sum(1)) - starts - starts.T
            P = np.linalg.pinv(L, hermitian=True, rcond=1e-10)
            chi_1 = 1 / np.linalg.eigvalsh(L)[1]
            chi_2 = (np.add.outer(P.diagonal(), P.diagonal()) - 2 * P)[edges].max() / 2
            self.eta = float(0.5 / np.sqrt(chi_1 * chi_2))
            self.alpha = float(0.5 * np.sqrt(chi_1 / chi_2))

    def round(self, nodes, mix):
        X, Y, times = nodes.X, nodes.rows("y"), nodes.rows("time", 1, torch.float64)
        while True:
            event = mix.next_pair(exchange_rate=self.rate / 2)
            for k in np.flatnonzero(event.pair[nodes.ids]):
                shift = (1 - np.exp(-2 * self.eta * (event.time - times[k].item()))) / 2 * (Y[k] - X[k])
                X[k], Y[k], times[k] = X[k] + shift, Y[k] - shift, event.time
            if event.has_gradient:
                break
            difference = mix.swap(X, event) - X
            X += difference / 2
            Y += self.alpha * difference
        before = X.clone()
        with nodes.only(event.finished, events=True):
            nodes.descend()
        Y += X - before
