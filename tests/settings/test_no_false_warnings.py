"""No shipped experiment is told that one of its settings has no effect. tests/docs checks the pages and the gallery."""

import pytest

from gossipsim.experiments.builder.build import collect_warnings
from gossipsim.experiments.builder.probe import probe
from gossipsim.spec.config import plan
from gossipsim.spec.config.shipped import list_builtin_experiments

DOWNLOADED = ("mnist", "cifar", "shakespeare")
WITH_OWN_DATA = [
    name
    for name, file in sorted(list_builtin_experiments().items())
    if not any(dataset in file.read_text().lower() for dataset in DOWNLOADED)
]


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_OWN_DATA)
def test_shipped_experiment_uses_its_settings(name):
    runs = plan(name).runs
    for run in (run for run in runs if run.seed == runs[0].seed):
        assert not [str(issue) for issue in collect_warnings(*probe(run)) if "no effect" in str(issue)], run.cell
