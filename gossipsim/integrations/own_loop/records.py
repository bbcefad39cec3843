"""Stores the records of `gossip.log(...)` as a run of an experiment, in the files of a simulated run.

A run is added to the newest experiment of its workflow that consists of such runs. Its key covers the settings, but not
the user's data and code. So a run whose key is taken starts a new experiment, and replaces nothing.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
import time
from pathlib import Path
from typing import Any

import torch

from gossipsim.experiments.arguments import get_script_name
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.terminal import print_error
from gossipsim.integrations.own_loop.settings import Setup
from gossipsim.nodes.personal import read_patterns
from gossipsim.results.cells import OWN_LOOP_TRAINER
from gossipsim.results.existing import StoredRun, read_stored_runs
from gossipsim.results.files import create_next_experiment, find_experiments, read_jsonl, run_to_experiment, write_json
from gossipsim.results.lock import lock_experiment
from gossipsim.results.manifest import MANIFEST, RECORD_FILES
from gossipsim.results.report import write_readme
from gossipsim.results.run_record import REVISION, RunRecord
from gossipsim.spec.caller import preserve_process
from gossipsim.spec.config import Origins, Plan, RunSpec
from gossipsim.spec.config.input_files import hash_input_files
from gossipsim.spec.config.json_source import JsonSource
from gossipsim.spec.config.origins import DICT_SOURCE, Anchor
from gossipsim.spec.config.runs import finalize_spec
from gossipsim.spec.introspection.own_code import OwnCode, iter_class_paths, list_own_folders
from gossipsim.spec.stored_paths import OWN_LOOP
from gossipsim.trainers.recorder import Recorder
from gossipsim.utils.files.paths import resolve_spelling
from gossipsim.utils.import_path import use_import_path
from gossipsim.utils.launchers import find_launcher, is_under_torchrun
from gossipsim.utils.named_warnings import to_summary_fields
from gossipsim.utils.processes import Process
from gossipsim.utils.write_errors import wrap_write_errors

LOCK_SECONDS = 120.0
"""Maximum time to wait for other scripts, which lock the workflow while they add a run or write its tables."""

StoredExperiments = dict[Path, list[StoredRun]]
"""The experiments of a workflow with their runs, newest first."""


class RunRecords:
    """The files of one run of the user's own loop. Only rank 0 has one.

    Args:
        resumed_from: The step of a loaded checkpoint. The matching run continues, without its later records.

    Raises:
        CannotWrite: naming the file or directory.
    """

    def __init__(self, setup: Setup, *, resumed_from: int | None) -> None:
        parameters = sum(p.numel() for p in setup.parameters.trainable)
        plan = _describe_as_plan(setup, parameters)
        sizes = {"nodes": setup.algorithm.nodes, "parameters": parameters}
        self._description = setup.algorithm.describe_network() | sizes | to_summary_fields(setup.warnings)
        self._closed = False
        self._workflow = Path(plan.workflow).resolve()  # the script may change its working directory
        with wrap_write_errors(self._workflow):
            self._workflow.mkdir(parents=True, exist_ok=True)
        with lock_experiment(self._workflow, patience=LOCK_SECONDS):
            self._experiment, self._entry = _begin_run(plan, self._workflow, resumed_from)
        self.directory = self._entry.directory
        self._recorder = Recorder(self.directory, patience=0.0)
        self._recorder.rewind(resumed_from or 0)
        timing = read_jsonl(self.directory / "timing.jsonl")
        seconds_before_resume = timing[-1]["train_seconds"] if timing else 0.0
        self._started = time.monotonic() - seconds_before_resume
        write_json(self.directory / "summary.json", self._description, durable=False)  # all that a killed run will have

    def append(self, record: dict[str, Any]) -> None:
        """Writes a record at once. Records of one step are merged; an earlier step drops the records after it."""
        step = record["step"]
        if step < self._recorder.last().get("step", step):
            self._recorder.rewind(step)
        if step == self._recorder.last().get("step"):
            self._recorder.amend(record)
            return
        self._recorder.write("history", record)
        # Training and evaluation cannot be told apart in the user's loop.
        self._recorder.write(
            "timing", {"step": step, "train_seconds": time.monotonic() - self._started, "eval_seconds": 0.0}
        )

    def close(self, row: torch.Tensor, *, status: str = "complete") -> None:
        """Writes the summary and status of the run, and the tables of its experiment. Further calls do nothing.

        Args:
            row: Final parameters of rank 0, shape (d,). Only their SHA-256 is stored.
        """
        if self._closed:
            return
        self._closed = True
        self._recorder.close()
        last = self._recorder.latest_values()
        summary = {
            "status": status,
            "steps": last.get("step", 0),
            "rounds": last.get("round", 0),
            "last": last,
            "best": self._recorder.best({}),
            "params_sha256": hashlib.sha256(row.detach().cpu().contiguous().view(torch.uint8).numpy().data).hexdigest(),
        }
        with lock_experiment(self._workflow, patience=LOCK_SECONDS):
            write_json(self.directory / "summary.json", summary | self._description, durable=False)
            self._entry.mark(status)
            write_readme(self._experiment.finish({}))


def _describe_as_plan(setup: Setup, parameters: int) -> Plan:
    """The settings in the format of an experiment with one run."""
    algorithm = setup.algorithm
    name = setup.settings.name or get_script_name()
    model = type(setup.model).__name__
    optimizer = setup.optimizer_name
    parts = {
        "task": _name_own_part("OwnData", "data"),
        "model": _name_own_part("OwnModel", model, description=model, parameters=parameters),
        "optimizer": _name_own_part("OwnOptimizer", optimizer, description=optimizer),
    }
    sections: dict[str, Any] = {"strategy": algorithm.strategy_spec, "network": algorithm.network_spec}
    trainer: dict[str, Any] = {"class": OWN_LOOP_TRAINER, "params": {"steps": algorithm.steps}}
    if setup.personal:
        trainer["params"]["personal"] = list(read_patterns(setup.settings.personal))
    task = {"task": parts["task"], "models": [parts["model"]], "optimizers": [parts["optimizer"]]}
    document = {"name": name, "tasks": [task], "trainer": trainer, **sections, "seeds": [algorithm.seed]}
    with preserve_process():
        use_import_path([os.getcwd()])
        code = OwnCode(iter_class_paths(sections), list_own_folders())
        files = hash_input_files(sections)
    run = RunSpec(
        **parts,
        **sections,
        trainer=finalize_spec(trainer),
        partition=finalize_spec("gossipsim.data.IID"),
        seed=algorithm.seed,
        cell={},
        labels={kind: spec["name"] for kind, spec in parts.items()} | {"cell": "default"},
        origins=Origins({(): Anchor(JsonSource(DICT_SOURCE, document))}),
        files=files,
        code=code.digests,
    )
    return Plan(
        name=name,
        workflow=resolve_spelling(f"workflow/{name}"),
        source=None,
        document=document,
        overrides={},
        swept=[],
        runs=[run],
        gates=[],
        targets={},
        selection={},
        metrics={},
        search_paths=[Path.cwd()],
        allow=(),
        own_files=dict(code.files),
    )


def _name_own_part(kind: str, name: str, **params: object) -> Any:
    """A spec that names the user's data, model or optimizer. Nothing builds it."""
    return {"class": OWN_LOOP + kind, "params": params, "name": name}


def _is_running_elsewhere(run: StoredRun) -> bool:
    """Whether another process is known to be writing the run."""
    writer = RunRecord.read(run.directory).launcher
    return writer is not None and writer != Process.this() and bool(writer.lives())


def _begin_run(plan: Plan, workflow: Path, resumed_from: int | None) -> tuple[Experiment, RunEntry]:
    """Lists the run in an experiment and marks it as running. A resumed run has the records of the one it continues."""
    (run,) = plan.runs
    stored = {directory: read_stored_runs(directory) for directory in reversed(find_experiments(workflow))}
    earlier = None if resumed_from is None else _find_resumed_run(run, stored)
    # The records of a run with another length, or of one that another job still writes, are copied instead.
    in_place = earlier is not None and earlier.key == run.key and not _is_running_elsewhere(earlier)
    revision = REVISION if earlier is None else earlier.revision
    if earlier is not None and in_place:
        directory, reason = run_to_experiment(earlier.directory), ""
    else:
        directory, reason = _choose_experiment(run, revision, workflow, stored)

    experiment = Experiment(plan, directory)
    experiment.write_description(_guess_command())
    (entry,) = experiment.entries
    if not in_place:
        entry.begin(revision)
    entry.mark("running", total_steps=run.trainer["params"].get("steps"))
    with wrap_write_errors(entry.directory):
        (entry.directory / MANIFEST).unlink(missing_ok=True)
        if earlier is not None and not in_place:
            _copy_records(earlier.directory, entry.directory)

    # Tell the user if the records go to an unexpected experiment.
    if resumed_from and earlier is None:
        reason = f"no stored run has the settings of the one that resumes from step {resumed_from}"
    elif not reason and directory != find_experiments(workflow)[-1]:
        reason = f"{plan.workflow} has a newer experiment with other runs"
    if reason:
        print_error(f"gossipsim: {reason}; the new records go to {Path(plan.workflow) / directory.name}")
    return experiment, entry


def _copy_records(source: Path, target: Path) -> None:
    for name in RECORD_FILES:
        if (source / name).exists():
            shutil.copyfile(source / name, target / name)


def _choose_experiment(run: RunSpec, revision: int, workflow: Path, stored: StoredExperiments) -> tuple[Path, str]:
    """The experiment for a new run, and the reason if an existing one cannot take it."""
    reason = ""
    for directory, runs in stored.items():
        if runs and all(other.key_fields.get("trainer", {}).get("class") == OWN_LOOP_TRAINER for other in runs):
            if any(other.revision != revision for other in runs):
                reason = f"{directory.name} has runs of another version of gossipsim"
                break
            if all(other.key != run.key for other in runs):
                return directory, ""
            reason = f"{directory.name} has a run with the same settings, which is kept"
            break
    with wrap_write_errors(workflow):
        return create_next_experiment(workflow), reason


def _find_resumed_run(run: RunSpec, stored: StoredExperiments) -> StoredRun | None:
    """The newest run with the same settings, or else one that differs only in its planned number of steps."""
    settings = run.key_fields | {"trainer": None}
    matches = [
        other
        for runs in stored.values()
        for other in reversed(runs)
        if other.status != "missing" and other.key_fields | {"trainer": None} == settings
    ]
    identical = [other for other in matches if other.key == run.key]
    return next(iter(identical or matches), None)


def _guess_command() -> list[str]:
    """The command that has started the script. Of torchrun's options, only the numbers of processes are known."""
    if not is_under_torchrun():
        return ["python", *sys.argv]
    size = find_launcher().size
    local_size = int(os.environ.get("LOCAL_WORLD_SIZE", size))
    machines = [f"--nnodes={size // local_size}"] if size > local_size else []
    return ["torchrun", *machines, f"--nproc-per-node={local_size}", *sys.argv]
