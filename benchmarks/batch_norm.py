"""BatchNorm on skewed shards, with and without `average_buffers`: the table in docs/faq.md."""

from statistics import mean, stdev

from torch import nn

import gossipsim as gs

NETWORKS = {"alone": {"strategy": "LocalOnly"}, "ring": {"topology": "ring"}, "complete": {"topology": "complete"}}


def build_model() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))


def format_accuracy(results: gs.Results, metric: str) -> str:
    percentages = [100 * run.last[metric] for run in results.runs]
    return f"{mean(percentages):.1f} ± {stdev(percentages):.1f}"


def main() -> None:
    rows = []
    for name, network in NETWORKS.items():
        for average_buffers in (False, True):
            results = gs.train(
                build_model,
                "DigitsSupervisedTask",
                nodes=8,
                partition=gs.data.Dirichlet(0.1),
                steps=200,
                eval_every=None,
                average_buffers=average_buffers,
                seeds=range(5),
                name=f"batch_norm_{name}_{average_buffers}",
                **network,
            )
            own = format_accuracy(results, "local_test_accuracy_mean")
            averaged = format_accuracy(results, "test_accuracy")
            megabytes = results.runs[0].last["bytes_sent"] / 1e6
            rows.append(f"| {name} | {'on' if average_buffers else 'off'} | {own} | {averaged} | {megabytes:.1f} |")
    print("| graph | `average_buffers` | nodes' models | averaged model | MB sent |\n|---|---|--:|--:|--:|")
    print("\n".join(rows))


if __name__ == "__main__":
    main()
