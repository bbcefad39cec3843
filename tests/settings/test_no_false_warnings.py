"""Shipped experiments are not told that a setting has no effect. tests/docs checks the pages and the gallery."""

import pytest

from gossipsim.experiments.builder.build import collect_warnings
from gossipsim.experiments.builder.probe import probe
from gossipsim.spec.config import plan

WITH_OWN_DATA = [
    "adpsgd",
    "alie",
    "beer",
    "ceca",
    "choco_sgd",
    "clipped_gossip",
    "demuon",
    "digits_optimizers",
    "digits_topologies",
    "diloco",
    "dqsfw",
    "fdla",
    "frankwolfe_jl",
    "krum",
    "language_topologies",
    "lasso_baselines",
    "matcha",
    "matrix_completion_baselines",
    "merging",
    "motef",
    "muloco",
    "noloco",
    "proxskip",
    "pruning_tuning",
    "quickstart",
    "relaysgd",
    "scaffold",
    "slow_links",
    "stragglers",
    "teleportation",
]


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_OWN_DATA)
def test_shipped_experiment_uses_its_settings(name):
    runs = plan(name).runs
    for run in (run for run in runs if run.seed == runs[0].seed):
        assert not [str(issue) for issue in collect_warnings(*probe(run)) if "no effect" in str(issue)], run.cell
