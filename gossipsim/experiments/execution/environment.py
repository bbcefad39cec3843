"""Hardware, package versions and the calling script, for env.json, `gossipsim doctor` and `gossipsim bench`."""

from __future__ import annotations

import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import torch

from gossipsim.experiments.execution.terminal import format_command, is_interactive
from gossipsim.utils.launchers import find_launcher, is_under_torchrun, read_count
from gossipsim.utils.user_code import PACKAGE_FOLDER, is_user_file

PACKAGES = ("gossipsim", "torch", "numpy", "networkx", "scipy", "numba", "llvmlite")
"""Packages that results depend on."""

GIT_SECONDS = 10
"""Time limit for git, which can be slow in a large repository on a network disk."""


def describe_machine() -> dict[str, Any]:
    """Properties of the machine that affect the exact results and the speed."""
    names = []
    with suppress(OSError), open("/proc/cpuinfo") as lines:
        names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return {
        "python": platform.python_version(),
        "platform": platform.platform(),
        "processor": names[0] if names else platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "threads_per_process": torch.get_num_threads(),
        "packages": {name: _get_version(name) for name in PACKAGES},
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
    }


@cache
def digest_source() -> str:
    """A digest of the source of gossipsim. Its version number does not show an edit in a clone."""
    files = [os.path.join(folder, name) for folder, _, names in os.walk(PACKAGE_FOLDER) for name in names]
    digest = hashlib.sha256()
    for file in sorted(files):
        if file.endswith(".py") and os.path.isfile(file):  # the lock of an editor can be a dangling link
            with open(file, "rb", buffering=0) as stream:
                digest.update(stream.read())
    return digest.hexdigest()[:16]


def describe_environment(command: Sequence[str] | None = None, import_path: Sequence[Path] = ()) -> dict[str, Any]:
    """The content of env.json: command, date, machine and versions.

    Args:
        import_path: Folders that were searched for the user's own classes.
    """
    origin: dict[str, Any]
    if is_interactive():
        origin = {"command": "", "interactive": True}
    else:
        origin = {"command": shlex.join(command) if command else _format_launch()}
    return {
        **origin,
        "date": f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
        **describe_machine(),
        **({"import_path": [str(folder.resolve()) for folder in import_path]} if import_path else {}),
    }


def _format_launch() -> str:
    """The command that has started this process. Of torchrun's options, only the numbers of processes are known."""
    command = format_command(sys.argv)
    if not is_under_torchrun():
        return command
    program = command.removeprefix("python ") if command.startswith("python ") else f"--no-python {command}"
    rendezvous = "--standalone --local-addr=127.0.0.1"
    if (machines := read_count("GROUP_WORLD_SIZE")) > 1:
        rendezvous = f"--nnodes={machines} --rdzv_backend=c10d --rdzv_endpoint=HOST:29500"
    processes = read_count("LOCAL_WORLD_SIZE") or find_launcher().size
    return f"torchrun {rendezvous} --nproc_per_node={processes} {program}"


def find_script() -> Path | None:
    """The user's script that Python is running; None in a notebook, or in an installed program."""
    file = Path(getattr(sys.modules.get("__main__"), "__file__", None) or "").absolute()
    return file if file.suffix == ".py" and file.is_file() and is_user_file(file) else None


def describe_commit(folder: Path) -> dict[str, Any]:
    """The commit of the git repository around a folder, and whether its tracked files differ from it; {} if unknown."""
    options = ["--no-optional-locks", "-c", "core.fsmonitor=false"]  # write nothing, and start no daemon
    command = ["git", *options, "status", "--porcelain=v2", "--branch", "--untracked-files=no"]
    try:
        output = subprocess.run(command, cwd=folder, capture_output=True, timeout=GIT_SECONDS, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return {}
    if (commit := re.search(rb"^# branch.oid ([0-9a-f]+)$", output, re.MULTILINE)) is None:
        return {}
    is_modified = any(not line.startswith(b"#") for line in output.splitlines())
    return {"commit": commit[1].decode(), "uncommitted_changes": is_modified}


def describe_resources() -> dict[str, str]:
    """Versions, cores, GPUs and folders of this machine, for `gossipsim doctor`."""
    from gossipsim.utils.files.idx import get_data_root
    from gossipsim.utils.limits import count_cores

    machine_info, root = describe_machine(), get_data_root(None)
    backends = torch.distributed.is_gloo_available(), torch.distributed.is_nccl_available()
    return {
        **{name: machine_info[name] for name in ("python", "platform", "processor")},
        **machine_info["packages"],
        "torchvision": _get_version("torchvision"),
        "cores": f"{count_cores()} usable of {machine_info['cores']}",
        "CPU capability": machine_info["cpu_capability"],
        "GPUs": str(torch.cuda.device_count()),
        "gloo, nccl": ", ".join("yes" if available else "no" for available in backends),
        "data folder": f"{root} ({'exists' if root.exists() else 'created by the first download'})",
        "free disk here": f"{shutil.disk_usage(Path.cwd()).free / 2**30:.1f} GiB",
    }


@cache
def _get_version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "not installed"
