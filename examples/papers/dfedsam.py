"""DFedSAM: local steps of sharpness-aware minimization, then gossip.

    K times:   X <- X - eta G(X + rho G(X) / ||G(X)||)      both gradients on one batch
    Q times:   X <- W X                                     Q > 1 is DFedSAM-MGS

Shi, Shen, Wei, Sun, Yuan, Wang, Tao: Improving the Model Consistency of Decentralized Federated Learning, ICML 2023.
The round follows the paper's abstract. The local step follows the first author's code for a related method:
YMJS-Irfan/DP-FedSAM, fedml_api/dpfedsam/sam.py. Both may differ from the algorithm printed in the paper.
"""


class DFedSAM:
    def __init__(self, rho=0.01, local_steps=5, gossip_steps=1):
        self.rho = rho
        self.local_steps = local_steps
        self.gossip_steps = gossip_steps
        self.claims = {"exact": False, "needs": "doubly_stochastic", "sends": gossip_steps}

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        for _ in range(nodes.limit_steps(self.local_steps)):
            G = nodes.grad()
            ascent = self.rho * G / (G.norm(dim=1, keepdim=True) + 1e-12)
            nodes.apply(nodes.grad(at=nodes.X + ascent))
        for _ in range(self.gossip_steps):
            nodes.X[:] = mix(nodes.X)
