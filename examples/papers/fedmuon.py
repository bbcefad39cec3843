"""FedMuon: local steps of Muon along a momentum that control variates correct, as in SCAFFOLD.

    K times:   m_i <- (1 - alpha) m_i + alpha g_i(x_i)      from x_i = x, for the clients i in S
               x_i <- x_i + eta lmo(m_i - c_i + c)
    x <- x + 1/N sum_{i in S} (x_i - x),   c <- c + 1/N sum_{i in S} (m_i - c_i),   c_i <- m_i

The optimizer is the oracle: use `Muon` with `momentum=0`. Simplified: momentum and control variates start at zero.

Takezawa, Koloskova, Jiang, Stich: FedMuon: Federated Learning with Bias-corrected LMO-based Optimization, ICLR 2026.
The local step and the control variates follow a published summary of the paper. The weight of the server's old model
was not checked against the paper.
"""


class FedMuon:
    def __init__(self, alpha=0.1, clients=8, local_steps=5):
        self.alpha = alpha
        self.clients = clients
        self.local_steps = local_steps
        self.claims = {"over": "server", "needs": [], "sends": 2, "full_participation": False}

    def init(self, nodes, mix):
        nodes.server("x")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        M = nodes.rows("momentum")
        C = nodes.rows("control")
        x = nodes.server("x")
        c = nodes.server("c")
        chosen = mix.present & (nodes.uniform("participation", mix.round).argsort().argsort() < self.clients)
        nodes.X[:] = mix.from_server(x, chosen, buffers=True)
        correction = mix.from_server(c, chosen) - C
        with nodes.only(chosen):
            for _ in range(nodes.limit_steps(self.local_steps)):
                M += nodes.hosting(chosen) * self.alpha * (nodes.grad() - M)
                nodes.apply(M + correction)
        x += chosen.mean() * mix.to_server(nodes.X - x, chosen, buffers=True)
        c += chosen.mean() * mix.to_server(M - C, chosen)
        C[:] = M  # the momentum of the other clients has not changed
        nodes.X[:] = x
