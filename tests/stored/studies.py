"""A small study, and the number of its runs that were reused."""

from tests.helpers import FULL_BATCHES, config

LOOP = FULL_BATCHES | {"engine": "loop"}


def study(seeds=(0,), rates=(0.05,), **changes):
    return config(trainer=LOOP, seeds=list(seeds), grid={"optimizer.params.lr": list(rates)}, **changes)


def seconds(results):
    return {run.key: run.timing[-1]["train_seconds"] for run in results.runs}


def count_reused(results, *earlier):
    return len({pair for other in earlier for pair in seconds(other).items()} & seconds(results).items())


def read_files(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
