"""DisPFL: every node trains and sends a sparse model, with a personal mask m_i.

    K times:   x_i <- m_i * (x_i - eta g_i(x_i))
    z_i  = sum_j m_j * x_j / sum_j m_j       over node i and its neighbors, entry by entry; 0 if none has the entry
    m_i:   in each parameter, drop the share a_t of its weights with the smallest |x_i|, and add as many with the
           largest |g_i|;  a_t = a (1 + cos(pi t / T)) / 2
    x_i <- m_i * z_i

Dai, Shen, He, Tian, Tao: DisPFL: Towards Communication-Efficient Personalized Federated Learning via Decentralized
Sparse Training, ICML 2022. Follows the authors' code: rong-dai/DisPFL, fedml_api/standalone/DisPFL/dispfl_api.py and
client.py.

Simplified: all parameters have the same density, and weights are added by the gradient of the last local step instead
of that of a further batch.
"""

import math

import torch


class DisPFL:
    def __init__(self, density=0.5, drop=0.5, rounds=100, local_steps=5):
        self.density = density
        self.drop = drop
        self.rounds = rounds
        self.local_steps = local_steps
        # The size of a message depends on its mask, so `sends` cannot predict the bytes.
        self.claims = {"exact": False, "needs": [], "random_traffic": True}

    def init(self, nodes, mix):
        M = nodes.rows("mask")
        for mask, lots in layers(nodes, M, nodes.rand("mask", M.shape[1], shared=True)):
            mask.scatter_(1, lots.argsort(dim=1)[:, : int(self.density * mask.shape[1])], 1)
        nodes.X[:] *= M

    def round(self, nodes, mix):
        M = nodes.rows("mask")
        for _ in range(nodes.limit_steps(self.local_steps)):
            G = nodes.grad()
            nodes.apply(G)
            nodes.X[:] *= M

        inbox = mix.gather(nodes.X, mask=M.bool())
        arrived = inbox.mask & inbox.valid[:, :, None]
        Z = (nodes.X + (arrived * inbox.rows).sum(1)) / (M + arrived.sum(1)).clamp(min=1)

        share = self.drop * (1 + math.cos(math.pi * mix.round / self.rounds)) / 2
        for mask, x, g in layers(nodes, M, nodes.X, G):
            count = math.ceil(share * int(self.density * mask.shape[1]))
            mask.scatter_(1, x.abs().where(mask == 1, torch.inf).argsort(dim=1, stable=True)[:, :count], 0)
            mask.scatter_(1, (-g.abs()).where(mask == 0, torch.inf).argsort(dim=1, stable=True)[:, :count], 1)
        nodes.X[:] = M * Z


def layers(nodes, *matrices):
    """For each parameter, its columns of every matrix, as views (n, size)."""
    for views in zip(*(nodes.split(matrix).values() for matrix in matrices), strict=True):
        yield [view.view(len(view), -1) for view in views]
