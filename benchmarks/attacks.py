"""Test accuracy of gossip and of ClippedGossip with three radii, next to two attackers, on very different shards."""

import tempfile

import gossipsim as gs
from gossipsim.strategies import ClippedGossip

STRATEGIES = {
    "DSGD": "DSGD",
    "radius 1": ClippedGossip(),
    "ranked": ClippedGossip(radius="ranked", tolerated=2),
    "adaptive": ClippedGossip(radius="adaptive"),
}


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        results = gs.train(
            gs.models.MLP,
            gs.tasks.DigitsSupervisedTask,
            nodes=12,
            topology="complete",
            partition=gs.data.Dirichlet(0.1, min_samples=1),
            strategy=gs.sweep(**STRATEGIES),
            byzantine=gs.sweep(none=None, sign_flip={"nodes": [0, 1], "attack": "sign_flip"}),
            optimizer="SGD",
            lr=0.1,
            batch_size=16,
            steps=300,
            eval_every=None,
            seeds=range(3),
            overrides={"workflow": folder},
        )
    for cell in results.cells:
        accuracies = ", ".join(f"{100 * run.last['test_accuracy']:.0f}" for run in cell.runs)
        print(f"{cell.labels['cell']}: {accuracies}")


if __name__ == "__main__":
    main()
