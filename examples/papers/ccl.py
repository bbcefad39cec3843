"""Cross-feature Contrastive Loss (CCL): a node pulls its features toward those of its neighbors' models and data.

With z_ji, the features of node j's model on the batch of node i, and the quasi-global momentum m_i:

    r_i = sum_j W_ij (x_j - x_i),   x_i <- x_i + r_i,   m_i <- m_i - r_i / eta
    loss_i = CE + lambda_m sum_j MSE(z_ii, z_ji) + lambda_d MSE(z_ii, zbar_i[labels])

zbar_i has the mean features of each class under node i's model, over its own batch and those of its neighbors. They
compute their parts, and send them back. The features are the inputs of the model's last layer. Use SGD with momentum.

Aketi, Roy: Cross-feature Contrastive Loss for Decentralized Deep Learning on Heterogeneous Data, WACV 2024. Follows the
authors' code: aparna-aketi/Cross_feature_Contrastive_Loss, trainer.py, models/cf.py and gossip/distributed.py.

Simplified: the averaging rate is 1, and there are two or more nodes, which are always online.
The authors divide by the eta of the previous step. With BatchNorm, z_ji uses the running statistics of node i, while
the authors keep the initial ones.
"""

import torch
from torch.nn import functional


class CCL:
    def __init__(self, lambda_m=0.1, lambda_d=0.1):
        self.lambda_m = lambda_m
        self.lambda_d = lambda_d
        # The size of an answer depends on the model, so `sends` cannot predict the bytes.
        self.claims = {"exact": False, "needs": ["doubly_stochastic", "symmetric"], "random_traffic": True}

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        models = mix.gather(nodes.X)
        move = (models.weights[:, :, None] * (models.rows - nodes.X[:, None])).sum(1)
        nodes.X += move
        momentum = nodes.read_optimizer_state("momentum_buffer")
        nodes.write_optimizer_state("momentum_buffer", momentum - move / nodes.learning_rates())

        cross = [nodes.forward(describe, at=rows, train=False) for rows in models.rows.unbind(1)]  # by slot and node
        answers = models.reply(torch.stack([torch.stack([sums.flatten() for *_, sums in slot]) for slot in cross], 1))
        received = (answers.valid[:, :, None] * answers.rows).sum(1)
        nodes.apply(nodes.grad(loss=self.loss, args=(received, models.valid, *cross)))

    def loss(self, model, batch, received, valid, *cross):
        features, logits, sums = describe(model, batch)
        totals = (sums + received.view_as(sums))[batch[1]]
        by_data = functional.mse_loss(features, totals[:, :-1] / totals[:, -1:])
        by_model = sum(valid[slot] * functional.mse_loss(features, other) for slot, (other, *_) in enumerate(cross))
        return functional.cross_entropy(logits, batch[1]) + self.lambda_m * by_model + self.lambda_d * by_data


def describe(model, batch):
    """The features (b, f), the logits (b, classes), and each class's sum of features and count (classes, f + 1)."""
    *_, head = model.modules()
    features = []
    with head.register_forward_pre_hook(lambda _, inputs: features.extend(inputs)):
        logits = model(batch[0])
    counted = functional.pad(features[0].detach(), (0, 1), value=1)
    return features[0], logits, functional.one_hot(batch[1], logits.shape[1]).to(counted).T @ counted
