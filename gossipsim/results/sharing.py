"""Copies of a study for others: the files that tables, figures and comparisons need, and nothing private."""

import json
import tempfile
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from gossipsim.results.archive import RUN_FILES, encode_archive, write_files
from gossipsim.results.cells import Run
from gossipsim.results.existing import summarize_inputs
from gossipsim.results.files import LABELS, read_json, read_jsonl, unique_names, write_bytes
from gossipsim.results.lock import is_locked
from gossipsim.results.manifest import RUN_RECORD, WEIGHTS
from gossipsim.results.private_arguments import hide_arguments
from gossipsim.results.private_paths import hide_paths, hide_paths_in_code
from gossipsim.results.reading import Results, load
from gossipsim.results.run_record import RunRecord
from gossipsim.results.states import FINAL_STATES, RESULT_STATES
from gossipsim.results.study import Study
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config.runs import hash_json
from gossipsim.utils.named_warnings import WarningText

RUNNING_AT = "running_at"
"""An entry of resolved.json in the copy of a running sweep: the time of that copy."""

_LOCAL_FIELDS = ("import_path", "launcher")
"""Fields of env.json and run.json with folders and the host name."""


def is_running(results: Results) -> bool:
    """Whether a process is working on one of the experiments of these results."""
    if results.sources:
        return any(map(is_running, results.sources))
    if is_locked(results.directory):
        return True
    # The user's own loop holds no lock. The runs of a copy have no launcher.
    running = (run for run in results.runs if run.own_loop and run.status == "running")
    return any(RunRecord.read_or_empty(run.directory).launcher for run in running)


def format_progress(results: Study) -> str:
    """The progress of a running sweep, as text."""
    ended = sum(run.status in FINAL_STATES for run in results.runs)
    text = f"{ended} of {len(results.runs)} runs have ended"
    if results.selection.get("seeds") or results.selection.get("widen"):
        text += ", and tuning may add more"
    return text


def write_archive(results: Results, path: Path, *, with_code: bool = False) -> list[str]:
    """Writes an experiment as one file, which `gs.load` reads. Returns lines that list the code and the command in it.

    Args:
        with_code: Whether to add the user's script and modules, which may contain passwords.

    Raises:
        ValueError: if files of a run have changed, or the study is too large.
    """
    for run in results.runs:
        doubts = run.doubts
        if run.changed_files:  # users delete weights to free the disk, and an archive omits them anyway
            doubts = [str(file) for file in run.changed_files if not (file.name == WEIGHTS and file.is_missing)]
        if doubts:  # an archive has no manifests, so its readers would not be warned
            raise ValueError(f"{run.directory}: {', '.join(doubts)}; run the experiment again before the export")
    records = _collect_records(results)
    code = _collect_code(results.directory) if with_code else {}
    write_bytes(path, encode_archive(records | code))
    command = json.loads(records.get("env.json", "{}")).get("command") or "none"
    listed = ", ".join(code) or "none"
    if not with_code and (results.directory / "code").is_dir():
        listed += "; --with-code adds your script and modules"
    return [f"code: {listed}", f"command: {command}"]


def copy_records(results: Results, folder: Path | None) -> Results:
    """Stores whole or joined results as one experiment, for a report. None: in a new temporary folder, which is kept.

    Raises:
        ValueError: if the folder is not empty.
    """
    if folder is not None and folder.exists() and (folder.is_file() or any(folder.iterdir())):
        raise ValueError(f"{folder} already exists; give a new or empty folder")
    files = _collect_records(results)
    folder = folder or Path(tempfile.mkdtemp(prefix="gossipsim-report-"))
    write_files(files, folder)
    return load(folder)


def _collect_records(results: Results) -> dict[str, bytes]:
    folders = _name_folders(results.runs)
    files = {"resolved.json": _encode(_build_listing(results, folders))}
    if results.sources:
        paths = [source.directory / "env.json" for source in results.sources]
        environments = [_read_environment(path) for path in paths if path.is_file()]
        commands = dict.fromkeys(str(each["command"]) for each in environments if each.get("command"))
        joined = {f"experiment {number}": each for number, each in enumerate(environments, 1)}
        is_interactive = any(each.get("interactive") for each in environments)
        files["env.json"] = _encode({"command": " && ".join(commands), "interactive": is_interactive, **joined})
    else:
        for pattern in ("config.json", "config_[0-9]*.json"):
            for path in sorted(results.directory.glob(pattern)):
                files[path.name] = _encode(_read_public(path), indent=2)
        if (results.directory / "env.json").is_file():
            files["env.json"] = _encode(_read_environment(results.directory / "env.json"), indent=2)
    winners = {run.directory for run in results.winners.runs}
    for run, folder in zip(results.runs, folders, strict=True):
        # Most runs of a study only tune, and no figure of the report shows their steps.
        names = [name for name in RUN_FILES if name != "steps.jsonl" or run.directory in winners]
        for name, records in _collect_run(run, names).items():
            files[f"{folder}/{name}"] = b"".join(map(_encode, records))
    return files


def _collect_run(run: Run, names: list[str]) -> dict[str, list[dict[str, Any]]]:
    """The records in these files of a run, as they were when it was loaded. A sweep may have continued since."""
    if run.status == "missing":
        return {}
    files = {}
    for path in (run.directory / name for name in names):
        with suppress(FileNotFoundError):
            if path.name == RUN_RECORD:
                files[path.name] = [_read_run_record(run)]
            elif path.suffix == ".json":
                files[path.name] = [_read_public(path)]
            elif run.status in RESULT_STATES and path.is_file():
                files[path.name] = read_jsonl(path)
    if run.status in RESULT_STATES and RunRecord.read_or_empty(run.directory).state == run.status:
        return files
    [record] = files.get(RUN_RECORD, [{"key": run.key, "spec": run.spec}])
    files[RUN_RECORD] = [record | {"status": run.status, "error": run.error}]
    files["summary.json"] = [run.summary] if run.summary else []
    files |= {"history.jsonl": run.history, "steps.jsonl": run.steps, "timing.jsonl": run.timing}
    return {name: files[name] for name in names if files.get(name)}


def _name_folders(runs: list[Run]) -> list[str]:
    """A folder for each run. Stored folders can spell out a path, or coincide between joined experiments."""
    names = {}
    for label in LABELS:
        texts = list(dict.fromkeys(run.labels[label] for run in runs))
        names[label] = dict(zip(texts, unique_names(hide_paths(texts)), strict=True))
    folders = []
    for run in runs:
        parts = [names[label][run.labels[label]] for label in LABELS]
        folders.append("/".join(["runs", *parts, f"seed_{int(run.seed)}"]))
    return folders


def _build_listing(results: Results, folders: list[str]) -> dict[str, Any]:
    """The contents of resolved.json."""
    rows = []
    for run, folder in zip(results.runs, folders, strict=True):
        row = {"directory": folder, "key": run.key, **run.labels, "swept": run.swept, "seed": run.seed}
        rows.append(row | {"tuned": run.tuned, "stage": run.stage, "swept_labels": run.swept_labels})
    modes: dict[str, str] = {}
    for source in results.sources or [results]:
        modes |= read_json(source.directory / "resolved.json").get("metrics", {})
    return {
        "name": results.name,
        "key": results.key or hash_json([run.key for run in results.runs]),
        "swept": results.swept,
        "targets": results.targets,
        "selection": results.selection,
        "metrics": modes,
        "figures": [figure.model_dump(exclude_defaults=True) for figure in results.figures],
        **({} if results.within is None else {"within": results.within}),
        **({} if results.rank_by is None else {"rank_by": results.rank_by}),
        **({RUNNING_AT: f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC"} if is_running(results) else {}),
        "runs": rows,
    }


def _collect_code(experiment: Path) -> dict[str, bytes]:
    files = {}
    for path in sorted([*experiment.glob("code/**/*"), *experiment.glob("code_[0-9]*/**/*")]):
        # Bytecode has the path of its source, and a link can lead to any file.
        if not path.is_file() or path.suffix == ".pyc" or not path.resolve().is_relative_to(experiment.resolve()):
            continue
        name = path.relative_to(experiment).as_posix()
        try:
            source = path.read_bytes().decode(errors="surrogateescape")
        except FileNotFoundError:  # a running sweep is storing its code again
            continue
        public = hide_paths_in_code(source)
        if public != source:
            text = f"{name} has absolute paths; in the archive, digests replace their folders"
            warn_caller([WarningText("unidentified-code", text)])
        files[name] = public.encode(errors="surrogateescape")
    return files


def _read_public(path: Path) -> dict[str, Any]:
    return {name: value for name, value in read_json(path).items() if name not in _LOCAL_FIELDS}


def _read_environment(path: Path) -> dict[str, Any]:
    return hide_arguments(_read_public(path))


def _read_run_record(run: Run) -> dict[str, Any]:
    """The run.json of a copy. Its "fingerprint" stands in for inputs.json, which has a digest of each variable."""
    record = _read_public(run.directory / RUN_RECORD)
    if origin := record.get("origin"):
        record["origin"] = hide_arguments(origin)
    stored = record.pop("fingerprint", None) or {}
    fingerprint = {"eval_batches": stored.get("eval_batches"), **summarize_inputs(run)}
    if fingerprint := {name: value for name, value in fingerprint.items() if value}:
        record["fingerprint"] = fingerprint
    return record


def _encode(value: Any, indent: int | None = None) -> bytes:
    return json.dumps(hide_paths(value), indent=indent).encode() + b"\n"
