"""The JSON of an experiment -> a checked :class:`Plan` of its runs. All mistakes are reported at once.

{"name": "digits_ring", "task_dirs": ["../tasks/digits"],
 "network": {"nodes": 8, "topology": "networkx.cycle_graph"},
 "grid": {"network.nodes": [4, 8]}, "seeds": [0, 1, 2]}

    plan             the steps from a document to its runs
    runs             their result
    input_files      the files that decide a run, with their digests
    shipped          finds an experiment by its name
    json_source      parses JSON, with the line of each value
    documents        reads an experiment and its task directories
    stored_document  the configuration as config.json stores it
    models           the keys of the files
    trainer_options  the options of the trainer
    faults           the faults to inject
    choices          `gs.sweep` and `gs.tune` among Python values
    graphs           matrices, paths and lists of graphs
    sweep            overrides, and the cells of a grid
    expansion        the tasks, models and optimizers of one cell
    param_scope      which parts a swept or tuned parameter applies to
    auto_momentum    the momentum "auto", which depends on the strategy
    spec_checks      checks a spec before anything is built
    named_zip        the names of the positions of a zip
    names            display names
    origins          errors and warnings, with their places
    schema           JSON Schemas for editors
    params_schema    the schema of the params of one class
    builtin_parts    lists the built-in parts
"""

from gossipsim.spec.config.models import NETWORK, Claim, Figure, Gate
from gossipsim.spec.config.origins import ConfigError, Issue, Origins
from gossipsim.spec.config.plan import experiment_schema, plan, plan_algorithm
from gossipsim.spec.config.runs import Plan, RunSpec

__all__ = [
    "NETWORK",
    "Claim",
    "ConfigError",
    "Figure",
    "Gate",
    "Issue",
    "Origins",
    "Plan",
    "RunSpec",
    "experiment_schema",
    "plan",
    "plan_algorithm",
]
