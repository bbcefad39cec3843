"""Ditto: FedAvg trains a global model w, and each client a personal model v_i that is pulled toward it.

    K times, on one batch:   v_i <- v_i - eta (g_i(v_i) + lam (v_i - w))
                             w_i <- w_i - eta g_i(w_i)                      from w_i = w
    w <- mean w_i

The rows are the personal models. `test_accuracy` is that of w, and `local_...` and `own_...` are those of the v_i.

Li, Hu, Beirami, Smith: Ditto: Fair and Robust Federated Learning Through Personalization, ICML 2021. Follows the
authors' code: litian96/ditto, flearn/trainers_MTL/ditto.py.

Simplified: all clients take part, and lam is fixed. The optimizer steps only v_i; w_i takes plain gradient steps.
"""


class Ditto:
    def __init__(self, lam=0.1, local_steps=5):
        self.lam = lam
        self.local_steps = local_steps
        self.claims = {"over": "server", "needs": [], "server_model": "w"}

    def init(self, nodes, mix):
        nodes.server("w")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        V = nodes.X
        w = nodes.server("w")
        W = mix.from_server(w, mix.present).repeat(len(V), 1)
        for _ in range(nodes.limit_steps(self.local_steps)):
            G = nodes.grad()
            W -= nodes.learning_rates() * nodes.grad(at=W)
            nodes.apply(G + self.lam * (V - w))
        w[:] = mix.to_server(W, mix.present)
