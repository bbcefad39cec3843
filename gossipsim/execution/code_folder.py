"""The folder code/ of an experiment: the user's script and modules."""

from pathlib import Path

from gossipsim.config import Plan
from gossipsim.execution.environment import find_script, read_script
from gossipsim.results.existing import archive_code


def store_code(plan: Plan, experiment: Path) -> None:
    """Writes the code of a plan's runs to an experiment."""
    script = find_script()
    archive_code(experiment, plan.own_files, {script.name: read_script(script)} if script else {})
