"""FedDyn: each client adds a linear and a proximal term, so that its own optimum moves to the global one.

    K times:   x_i <- x_i - eta (g_i(x_i) - L_i + alpha (x_i - x))      from x_i = x, for the clients i in S
    L_i <- L_i - alpha (x_i - x)
    h   <- h - alpha/N sum_{i in S} (x_i - x)
    x   <- mean_{i in S} x_i - h / alpha

Acar, Zhao, Matas Navarro, Mattina, Whatmough, Saligrama: Federated Learning Based on Dynamic Regularization, ICLR 2021.
Follows the authors' code: alpemreacar/FedDyn, train_FedDyn in utils_methods.py.

Simplified: all clients have the same weight, a fixed number of them takes part, and gradients are not clipped.
"""


class FedDyn:
    def __init__(self, alpha=0.01, clients=10, local_steps=10):
        self.alpha = alpha
        self.clients = clients
        self.local_steps = local_steps
        self.claims = {"over": "server", "needs": [], "full_participation": False}

    def init(self, nodes, mix):
        nodes.server("x")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        X = nodes.X
        L = nodes.rows("L")
        x = nodes.server("x")
        h = nodes.server("h")
        chosen = mix.present & (nodes.uniform("participation", mix.round).argsort().argsort() < self.clients)
        mix.from_server(x, chosen, buffers=True)
        with nodes.select(chosen, model=x) as clients:
            k = clients.index
            for _ in range(nodes.limit_steps(self.local_steps)):
                clients.apply(clients.grad() - L[k] + self.alpha * (X[k] - x))
        L[k] -= self.alpha * (X[k] - x)
        mean = mix.to_server(X, chosen, buffers=True)
        if chosen.any():
            h -= self.alpha * chosen.mean() * (mean - x)
            x[:] = mean - h / self.alpha
