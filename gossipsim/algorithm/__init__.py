"""The decentralized algorithm of a run, whoever computes its gradients: the trainer, or the user's own loop."""
