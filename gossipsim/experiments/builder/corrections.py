"""Which corrections of this revision may affect a stored run of the last release. Such a run is trained again.

The names are those under "Wrong stored runs" in CHANGELOG.md. A correction needs no condition here if it changes the
key or the samples of a run, or if the run is now refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import FunctionType
from typing import Any

from gossipsim.experiments.builder.cache import FACT_BYTES, cached
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.node_config import build_node_config
from gossipsim.experiments.builder.probe import probe
from gossipsim.results.cells import OWN_LOOP_TRAINER
from gossipsim.results.existing import digest_cell
from gossipsim.results.files import read_jsonl
from gossipsim.results.metrics import WITHIN_ROUND
from gossipsim.spec.build import iter_specs
from gossipsim.spec.config import RunSpec
from gossipsim.spec.introspection.python_code import may_call, read_code
from gossipsim.strategies import DecentLaM, DmSGD, QGDSGDm
from gossipsim.tasks.purity import list_loss_code
from gossipsim.utils.files.cells import split_numbers
from gossipsim.utils.user_code import is_user_object

_PLATEAU = "plateau_within_round"
_EPOCHS = "irregular_epochs"


def find_correction(run: RunSpec, directory: Path) -> str | None:
    """The name of a correction that may affect the run in a directory, or None."""
    if run.trainer["class"] == OWN_LOOP_TRAINER:  # the user's script decides what it continues
        return None
    try:
        history = read_jsonl(directory / "history.jsonl")
    except OSError, ValueError:  # its manifest or its checkpoint reports the damage
        history = []
    names = cached("corrections", digest_cell(run.key_fields), lambda: list(_check_settings(run)), lambda _: FACT_BYTES)
    for name in names:
        if name != _PLATEAU or any(WITHIN_ROUND in record for record in history):
            return name
    return _EPOCHS if _has_missed_steps(history, run.network["nodes"]) else None


def _check_settings(run: RunSpec) -> Iterator[str]:
    """The corrections that may affect the seeds of a cell."""
    objects, facts = probe(run)
    algorithm = objects.algorithm
    may_have_momentum = isinstance(algorithm.strategy, DmSGD | QGDSGDm | DecentLaM) or has_user_code(run.strategy)
    if may_have_momentum and run.optimizer.get("clip_grad_norm") is not None:
        yield "clipped_momentum"
    if facts.schedule is not None and facts.schedule.mode is not None:
        yield _PLATEAU
    if _has_numbered_keys(run.network.get("links")):
        yield "per_node_order"
    if has_user_code(run.model) and _may_change_state(objects, facts):
        yield "unsaved_state"
    if has_user_code(run.task):
        loss_code = list_loss_code(objects.data.task)
        if not may_call(*loss_code, may_print=True):
            yield "shared_counter"  # and `aliased_effect`
        elif not may_call(*loss_code):
            yield "printing_loss"
    # These include all runs that `received_momentum` and `free_events` affect.
    if not algorithm.claims.full_participation or algorithm.claims.counts_updates:
        yield _EPOCHS


def _has_numbered_keys(links: object) -> bool:
    """Whether a `PerNode` has a dict whose keys are numbers, or sort differently as text."""
    for spec in iter_specs(links):
        values = spec.get("params", {}).get("values")
        if str(spec["class"]).endswith(".PerNode") and isinstance(values, Mapping):
            keys = sorted(map(str, values))
            if all(map(str.isdigit, keys)) or keys != sorted(keys, key=split_numbers):
                return True
    return False


def _may_change_state(objects: RunObjects, facts: Facts) -> bool:
    """Whether a model that the user has written may change anything but its buffers."""
    model = build_node_config(objects, facts).initial_model(0)
    buffers = [name.rpartition(".")[2] for name, _ in model.named_buffers()]
    code = read_code([model], buffers, may_print=True)
    functions = [value for value in code.objects.values() if isinstance(value, FunctionType)]
    return bool(code.state or code.unknown) and any(map(is_user_object, functions))


def _has_missed_steps(history: Sequence[Mapping[str, Any]], nodes: int) -> bool:
    """Whether nodes were offline, or the strategy has left some out."""
    return any(0 < record.get("gradient_evals", 0) < nodes * record["step"] for record in history)
