"""Locates data files, and downloads missing ones: one process downloads while the others wait.

Files are read from any location, including read-only folders. A download goes to a separate folder, and its files are
moved to their location when it is complete, so readers never see incomplete files.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

_SERVER_TIMEOUT = 6.0
"""Seconds to wait for an answer from the server."""


class MissingDataError(RuntimeError):
    """A data set is missing and cannot be downloaded. The message includes the remedy."""


def ensure_dataset(
    name: str, root: Path, is_present: Callable[[Path], bool], fetch: Callable[[Path], None], server: str
) -> None:
    """Makes sure that a data set exists below `root`, and downloads it if necessary.

    Args:
        name: Name of the data set.
        root: Folder of the data.
        is_present: Whether a folder contains the complete data set.
        fetch: Downloads the data set into an empty folder, in the layout that `is_present` expects.
        server: Address that is tested before the download.

    Raises:
        MissingDataError: The data set is missing and cannot be downloaded.
    """
    if is_present(root):
        return
    start_time = time.time()
    failure_file = root / f".{name}.failed"
    try:
        _check_server(server)  # before writing anything
    except ConnectionError as error:
        raise MissingDataError(_format_missing_data(name, root, str(error))) from None
    try:
        root.mkdir(parents=True, exist_ok=True)
        from filelock import FileLock

        with FileLock(root / f".{name}.lock"):
            if is_present(root):
                return
            if failure_file.exists() and failure_file.stat().st_mtime > start_time:  # another process has just failed
                raise MissingDataError(failure_file.read_text(encoding="utf-8"))
            try:
                _download_dataset(name, root, fetch)
            except Exception as error:
                message = _format_missing_data(name, root, str(error) or type(error).__name__)
                failure_file.write_text(message, encoding="utf-8")
                raise MissingDataError(message) from None
            failure_file.unlink(missing_ok=True)
    except OSError as error:
        raise MissingDataError(_format_missing_data(name, root, f"the folder cannot be written: {error}")) from None


def _format_missing_data(name: str, root: Path, reason: str) -> str:
    line = " ".join(reason.split())
    return (
        f"root: no {name} in {root.absolute()} and it cannot be downloaded ({line}); set GOSSIPSIM_DATA or `root` "
        "to a folder that contains it, or use gossipsim.tasks.DigitsSupervisedTask, which needs no files"
    )


def _download_dataset(name: str, root: Path, fetch: Callable[[Path], None]) -> None:
    incoming = root / f".{name}.incoming"
    if incoming.exists():  # torchvision would take the truncated files of an interrupted extraction as complete
        shutil.rmtree(incoming)
    incoming.mkdir()
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(30)
    try:
        with (
            open(os.devnull, "w", encoding="utf-8") as devnull,
            contextlib.redirect_stdout(devnull),
            contextlib.redirect_stderr(devnull),
        ):
            fetch(incoming)
    finally:
        socket.setdefaulttimeout(timeout)
    for file in sorted(path for path in incoming.rglob("*") if path.is_file()):
        target = root / file.relative_to(incoming)
        target.parent.mkdir(parents=True, exist_ok=True)
        os.replace(file, target)
    shutil.rmtree(incoming)


def _check_server(server: str) -> None:
    """Raises ConnectionError unless `server` answers in time, even if urllib tries several addresses."""
    outcome: list[str] = []

    def probe_server() -> None:
        try:
            urllib.request.urlopen(urllib.request.Request(server, method="HEAD"), timeout=_SERVER_TIMEOUT).close()
            outcome.append("")
        except urllib.error.HTTPError:
            outcome.append("")  # the server answers
        except Exception as error:
            outcome.append(f"{server}: {error}")

    thread = threading.Thread(target=probe_server, daemon=True)
    thread.start()
    thread.join(_SERVER_TIMEOUT)
    if not outcome or outcome[0]:
        raise ConnectionError(outcome[0] if outcome else f"{server} does not respond")
