"""Draws the test accuracy of the nodes' own models and of the averaged model, after experiment.json has run."""

import matplotlib.pyplot as plt

import gossipsim as gs

MODELS = {
    "local_test_accuracy_worst": "worst own model",
    "local_test_accuracy_mean": "own models, mean",
    "test_accuracy": "averaged model",
}

if __name__ == "__main__":
    cells = gs.load("workflow/wordnet").cells
    figure, axes = plt.subplots(figsize=(7, 3.2), layout="constrained")
    for k, (metric, label) in enumerate(MODELS.items()):
        means, deviations = zip(*(cell.statistics(metric) for cell in cells), strict=True)
        positions = [position + 0.27 * (k - 1) for position in range(len(cells))]
        axes.bar(positions, means, 0.25, yerr=[value or 0 for value in deviations], label=label)
    axes.axhline(1 / 8, color="black", linestyle=":", label="chance")
    axes.set_xticks(range(len(cells)), [cell.swept["strategy"]["name"] for cell in cells])
    axes.set(ylabel="test accuracy", ylim=(0, 1))
    axes.legend(ncols=4, frameon=False, loc="upper center", fontsize="small")
    figure.savefig("wordnet.png", dpi=130)
