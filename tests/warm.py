"""Python commands as processes that are forked from here, where torch is imported already: a start takes 0.1 s, not 5.

`Popen` and `run` are those of :mod:`subprocess` for commands that begin with `sys.executable`. The ranks of a torchrun
job are forked, too. Reports are not drawn. Tests of reports, and of what is imported, need the real ones.
"""

from __future__ import annotations

import ctypes
import faulthandler
import importlib
import logging
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn
from unittest import mock

import pytest
import torch.distributed.elastic.multiprocessing.subprocess_handler.subprocess_handler as torchrun
from torch.distributed.elastic.rendezvous import dynamic_rendezvous

import gossipsim.results.report

NAMESPACE = "TEST_NETWORK_NAMESPACE"
"""An environment variable: the network namespace in which a process is to run."""


class Popen(subprocess.Popen[Any]):
    """A process that is forked and runs ``-m MODULE``, ``-c CODE`` or a script."""

    def _execute_child(  # type: ignore[override]  # the parameters of Python 3.14
        self, args: Any, executable: Any, preexec_fn: Any, close_fds: Any, pass_fds: Any, cwd: Any, env: Any, *more: Any
    ) -> None:
        pipes, new_session = more[3:9], more[14]
        words = [os.fsdecode(word) for word in args]
        assert words[0] == sys.executable
        sys.stdout.flush()
        sys.stderr.flush()
        self.pid = os.fork()
        if self.pid == 0:
            self._wait_for_start()
            _become(words[1:], cwd, os.environ.copy() if env is None else env, (pipes[0], *pipes[3::2]), new_session)
        self._child_created = True
        self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]

    def _wait_for_start(self) -> None:
        pass


class _Rank(Popen):
    """A rank that starts when torchrun has forked all of its ranks.

    Otherwise torchrun's store would serve the first ranks during a fork, and the new rank could inherit a held lock.
    """

    gate: tuple[int, int]

    def __init__(self, *args: Any, env: Mapping[str, str], **options: Any) -> None:
        if env["LOCAL_RANK"] == "0":
            _Rank.gate = os.pipe()
        super().__init__(*args, env=env, **options)
        if int(env["LOCAL_RANK"]) == int(env["LOCAL_WORLD_SIZE"]) - 1:
            for end in self.gate:
                os.close(end)

    def _wait_for_start(self) -> None:
        os.close(self.gate[1])
        os.read(self.gate[0], 1)


def run(command: Sequence[Any], **options: Any) -> subprocess.CompletedProcess[Any]:
    with mock.patch.object(subprocess, "Popen", Popen):
        return subprocess.run([str(word) for word in command], check=options.pop("check", False), **options)


def elsewhere(body: Callable[[], None], seconds: float = 60) -> None:
    """Runs a part of a test in a forked process."""
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe()

    def work() -> None:
        try:
            body()
        except BaseException:
            theirs.send(traceback.format_exc())
            os._exit(1)

    process = context.Process(target=work)
    process.start()
    process.join(seconds)
    if process.is_alive():
        process.kill()
        pytest.fail("it hangs")
    if process.exitcode:
        pytest.fail(ours.recv() if ours.poll() else f"exit code {process.exitcode}")


def _become(
    words: list[str], folder: Any, environment: Mapping[str, str], streams: Sequence[int], new_session: bool
) -> NoReturn:
    code = 1
    try:
        if new_session:
            os.setsid()
        for descriptor, (given, name, mode) in enumerate(
            zip(streams, ("stdin", "stdout", "stderr"), "rww", strict=True)
        ):
            if given != -1:
                os.dup2(given, descriptor)
            setattr(sys, name, open(descriptor, mode, buffering=1, closefd=False))  # noqa: SIM115
        _release_descriptors()
        _forget_pytest()
        os.environ.clear()
        os.environ.update(environment)
        tempfile.tempdir = None  # read TMPDIR again
        if namespace := os.environ.pop(NAMESPACE, None):
            _enter(namespace)
        os.chdir(folder or ".")
        run_here(words)
        code = 0
    except SystemExit as end:
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except KeyboardInterrupt:
        traceback.print_exc()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    except BaseException:
        traceback.print_exc()
    finally:
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except OSError, ValueError:
                code = code or 120
        os._exit(code)


def _release_descriptors() -> None:
    """Lets go of the parent's files and pipes, but keeps their numbers taken.

    Inherited objects still own these numbers. When one is collected, it would close whatever has got its number since.
    """
    inherited = [int(name) for name in os.listdir("/dev/fd") if int(name) > 2]
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in inherited:
        if descriptor != null:
            os.dup2(null, descriptor, inheritable=False)


def _enter(namespace: str) -> None:
    """As `ip netns exec` does."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0x40000000):  # CLONE_NEWNET
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")


def _forget_pytest() -> None:
    """What tests and their runner have changed in this process."""
    faulthandler.disable()
    subprocess.Popen = Popen.__base__  # type: ignore[misc]  # the script may start other programs, such as git
    for number in (signal.SIGTERM, signal.SIGCHLD, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.modules.pop("ipykernel", None)  # or a script would take itself for a notebook
    logging.root.handlers.clear()
    for logger in logging.root.manager.loggerDict.values():
        for handler in getattr(logger, "handlers", []):
            if type(handler) is logging.StreamHandler:  # it has the file of the capture, which now leads nowhere
                handler.stream = sys.__stderr__
    importlib.reload(warnings)
    warnings.resetwarnings()
    for kind in (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning):
        warnings.simplefilter("ignore", kind)
    gossipsim.results.report.build = lambda results, **_: results.directory / "report.html"  # 5 s of plots
    for name, module in list(sys.modules.items()):
        if "pytest-of-" in str(getattr(module, "__file__", None)):  # classes that a test has written
            del sys.modules[name]


def fork_ranks() -> None:
    """Makes torchrun in this process fork its ranks."""
    torchrun.Popen = _Rank  # type: ignore[misc]
    dynamic_rendezvous.get_method_name = lambda depth=2: "rendezvous"  # a label in logs, from seconds of inspect.stack


def run_here(words: list[str]) -> None:
    """Does what Python does with these arguments."""
    words = words[words[0] == "-u" :]
    sys.path[:0] = [str(Path.cwd()), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    fork_ranks()
    if words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        exec(words[1], {"__name__": "__main__"})
    else:
        sys.argv = words
        runpy.run_path(words[0], run_name="__main__")
