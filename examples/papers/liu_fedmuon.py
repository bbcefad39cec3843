"""Liu's FedMuon: clients start Muon from the server's mean momentum, and each step also follows the last global update.

    K times:   x_i <- x_i - eta Muon(m_i, g_i) + gamma eta / K u      from x_i = x and m_i = m, for the clients i in S
    u <- mean_{i in S} (x_i - x) / eta,   x <- x + eta u,   m <- mean_{i in S} m_i

Use `gossipsim.optim.Muon`, and multiply its rates by 1 - gamma. For another Muon, `state` is the name of its momentum.
The Adam that updates the other parameters starts anew in each round. The authors set `clip_grad_norm=10`.

Liu et al.: FedMuon: Accelerating Federated Learning with Matrix Orthogonalization, arXiv:2510.27403. Follows the
authors' code: junkangLiu0/FedMuon, update_FedMuon and apply_weights_FedLADA in main_FedMuon.py. For the method of the
same name by Takezawa et al., see fedmuon.py.

Simplified: the momentum is sent whole, without the optional compression by an SVD.
"""


class LiuFedMuon:
    def __init__(self, gamma=0.5, clients=10, local_steps=50, state="momentum"):
        self.gamma = gamma
        self.clients = clients
        self.local_steps = local_steps
        self.state = state
        # A client receives three rows and sends two, which `sends` cannot express.
        self.claims = {"over": "server", "needs": [], "full_participation": False, "random_traffic": True}

    def init(self, nodes, mix):
        nodes.server("x")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        x = nodes.server("x")
        m = nodes.server("momentum")
        u = nodes.server("update")
        rates = nodes.learning_rates()[0]  # all clients have the same schedule
        chosen = mix.present & (nodes.uniform("participation", mix.round).argsort().argsort() < self.clients)
        nodes.X[:] = mix.from_server(x, chosen, buffers=True)
        drift = self.gamma * rates / self.local_steps * mix.from_server(u, chosen)
        with nodes.only(chosen):
            nodes.reset_optimizers()
            nodes.write_optimizer_state(self.state, mix.from_server(m, chosen))
            for _ in range(nodes.limit_steps(self.local_steps)):
                nodes.descend()
                nodes.X += nodes.hosting(chosen) * drift
        if chosen.any():
            u[:] = mix.to_server(nodes.X - x, chosen, buffers=True) / rates
            m[:] = mix.to_server(nodes.read_optimizer_state(self.state), chosen)
            x += rates * u
        nodes.X[:] = x
