"""`gossipsim bench ranks` for any number of ranks, and a selection of its models.

python benchmarks/ranks.py 8 big
"""

import argparse

from gossipsim.cli.bench.ranks import STEPS, measure_ranks

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ranks", type=int)
    parser.add_argument("models", nargs="+", choices=STEPS)
    parser.add_argument("--repeats", type=int, default=1)
    arguments = parser.parse_args()
    steps = {model: STEPS[model] for model in arguments.models}
    for label, figure in measure_ranks(arguments.repeats, arguments.ranks, steps).items():
        print(f"{label}: {figure.value:.3g} {figure.unit}")
