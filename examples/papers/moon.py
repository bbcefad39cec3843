"""MOON: a client's features should be closer to those of the global model than to those of its own previous model.

    s_global = cos(z, z_global) / tau,   s_previous = cos(z, z_previous) / tau
    loss = CE - mu log(exp(s_global) / (exp(s_global) + exp(s_previous)))

The rest is FedAvg with local epochs, a new optimizer in each round, and weights by samples. The features z are the
inputs of the model's last layer, so the paper's projection head is part of the model.

Li, He, Song: Model-Contrastive Federated Learning, CVPR 2021. Follows the authors' code: QinbinLi/MOON, main.py.

Simplified: until a client has taken part, its previous model is the first global one. The authors use a random model.
"""

import torch
from torch.nn import functional


class MOON:
    def __init__(self, mu=1.0, temperature=0.5, clients=10, local_epochs=10):
        self.mu, self.temperature, self.clients, self.local_epochs = mu, temperature, clients, local_epochs
        self.claims = {"over": "server", "needs": [], "full_participation": False, "by_samples": True}

    def init(self, nodes, mix):
        nodes.rows("previous")[:] = nodes.server("x")[:] = nodes.mean(nodes.X)
        nodes.rows("statistics", nodes.buffer_width, torch.float64)[:] = nodes.read_buffers()

    def round(self, nodes, mix):
        x, previous = nodes.server("x"), nodes.rows("previous")
        statistics = nodes.rows("statistics", nodes.buffer_width)  # the buffers of the previous model
        chosen = mix.present & (nodes.uniform("participation", mix.round).argsort().argsort() < self.clients)
        nodes.X[:] = mix.from_server(x, chosen, buffers=True)
        references = [(nodes.X.clone(), nodes.read_buffers()), (previous, statistics)]

        def step():
            outputs = [nodes.forward(describe, at=rows, buffers=buffers, train=False) for rows, buffers in references]
            nodes.apply(nodes.grad(loss=self.loss, args=outputs))

        with nodes.only(chosen):
            nodes.reset_optimizers()
            nodes.repeat_epochs(step, self.local_epochs)
        previous[:] = nodes.X.where(nodes.hosting(chosen), previous)
        statistics[:] = nodes.read_buffers().where(nodes.hosting(chosen), statistics)
        if chosen.any():
            x[:] = mix.to_server(nodes.X, chosen, nodes.samples(), buffers=True)
        nodes.X[:] = x

    def loss(self, model, batch, *outputs):
        features, logits = describe(model, batch)
        similarities = torch.stack([functional.cosine_similarity(features, other) for other, _ in outputs], 1)
        contrast = -(similarities / self.temperature).log_softmax(1)[:, 0].mean()
        return functional.cross_entropy(logits, batch[1]) + self.mu * contrast


def describe(model, batch):
    """The features (b, f) and the logits (b, classes)."""
    *_, head = model.modules()
    features = []
    with head.register_forward_pre_hook(lambda _, inputs: features.extend(inputs)):
        logits = model(batch[0])
    return features[0], logits
