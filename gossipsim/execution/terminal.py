"""Start, output and exit codes of the programs of this package, even if their output cannot be written."""

from __future__ import annotations

import atexit
import errno
import gc
import io
import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TextIO, cast

import typer
from rich.console import Console

from gossipsim.spec.locate import UNIX
from gossipsim.utils.allocator import keep_freed_memory

OK, FAILED, BAD_CONFIGURATION, INTERRUPTED = 0, 1, 2, 130
"""Exit codes."""

WIDTH_OF_A_FILE = 160
"""Width of tables in files and pipes, in characters."""

NEEDS_UNIX = (
    "this command requires Linux or macOS; on Windows, install gossipsim in WSL (wsl --install) and run it there; "
    "report, table, export and gossipsim.load also work on Windows"
)


def call(app: typer.Typer) -> None:
    """Runs a program. After an interrupt, it exits at once, without waiting for torch to shut down."""
    # Idle threads of OpenBLAS would spin for 2^28 cycles after every start and fork.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
    keep_freed_memory()
    atexit.register(_skip_final_collections)
    _open_streams()
    output, errors = Output(sys.stdout), Output(sys.stderr)
    errors.lasting = True
    sys.stdout, sys.stderr = cast(TextIO, output), cast(TextIO, errors)
    try:
        with one_line():
            app()
    except SystemExit as end:
        if output.has_failed():
            raise SystemExit(FAILED) from end
        if end.code == INTERRUPTED:
            sys.stderr.flush()
            os._exit(INTERRUPTED)
        raise
    except OSError as error:
        if output.has_failed():
            raise SystemExit(FAILED) from error
        if _has_no_folder():
            typer.echo("the working directory has been removed; change to an existing one", err=True)
            raise SystemExit(BAD_CONFIGURATION) from error
        raise


def _skip_final_collections() -> None:
    """Keeps Python from visiting all objects of torch several times while it shuts down."""
    # Extensions built with nanobind, such as triton, would print their uncollected objects as leaks.
    if not any(kind.__module__ == "nanobind" for kind in type.__subclasses__(type)):
        gc.freeze()


def under_torchrun() -> bool:
    """Whether this process was started by torchrun."""
    return "TORCHELASTIC_RUN_ID" in os.environ


def is_main_process() -> bool:
    """Whether this process prints messages. Of the ranks of a torchrun job, only rank 0 does."""
    return not under_torchrun() or os.environ["RANK"] == "0"


def as_typed(command: Sequence[str]) -> str:
    """The command line in `sys.argv`, in a form that can be typed again."""
    program, *arguments = command
    modules = {"runner.py": "python -m gossipsim.runner", "__main__.py": "python -m gossipsim"}
    name = Path(program).name
    return f"{modules.get(name, name)} {shlex.join(arguments)}".rstrip()


def terminal(*, quiet: bool = False, lasting: bool = False) -> Console:
    """A console with the width of the terminal, or `WIDTH_OF_A_FILE` for files and pipes.

    Args:
        lasting: Whether the program continues if the output can no longer be written; see :class:`Output`.
    """
    console = Console(quiet=quiet, file=lasting_output() if lasting else None)
    if not console.is_terminal:
        console.width = WIDTH_OF_A_FILE
    return console


def print_error(text: str, style: str = "") -> None:
    """Prints a line on stderr, without markup or line breaks."""
    Console(stderr=True).print(text, style=style, markup=False, highlight=False, soft_wrap=True)


@contextmanager
def one_line() -> Iterator[None]:
    """In this context, errors of writing files, and missing support for this system, end the program with one line."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in UNIX:
            raise
        typer.echo(NEEDS_UNIX, err=True)
        raise SystemExit(BAD_CONFIGURATION) from error
    except OSError as error:
        from gossipsim.results import CannotWrite

        if not isinstance(error, CannotWrite):
            raise
        typer.echo(str(error), err=True)
        raise SystemExit(FAILED) from error


def _has_no_folder() -> bool:
    try:
        os.getcwd()
    except OSError:
        return True
    return False


def lasting_output() -> TextIO:
    """The standard output, marked as lasting: see :class:`Output`."""
    output: Any = sys.stdout
    if not isinstance(output, Output):
        output = Output(sys.stdout)
    output.lasting = True
    return cast(TextIO, output)


class Output:
    """A text stream that records write errors: a closed pipe or a full disk.

    Attributes:
        lasting: Whether the program continues after a write error, which is then reported once. For progress messages.
    """

    def __init__(self, stream: TextIO) -> None:
        self.lasting = False
        self._stream = stream
        self._failure: OSError | None = None

    def write(self, text: str) -> int:
        with self._watched():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with self._watched():
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def has_failed(self) -> bool:
        """Whether the output is incomplete. Reports the error, unless it is a closed pipe."""
        with suppress(OSError):
            self.flush()
        if self._failure is None or self.lasting:
            return False
        self._silence()
        if self._failure.errno != errno.EPIPE:
            self._report()
        return True

    @contextmanager
    def _watched(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._failure = error
            if not self.lasting:
                raise
            self._silence()
            self._report("; the runs continue, and their results are in files")

    def _silence(self) -> None:
        """Discards all buffered and further output."""
        with suppress(OSError):
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self._stream.fileno())
            os.close(nowhere)

    def _report(self, consequence: str = "") -> None:
        assert self._failure is not None
        reason = self._failure.strerror or self._failure
        if self is not sys.stderr:  # a failure of stderr cannot be reported
            print(f"the standard output cannot be written ({reason}){consequence}", file=sys.stderr, flush=True)


def _open_streams() -> None:
    """Opens closed standard streams on /dev/null; otherwise, the next file would get their number and their output.

    Characters that the terminal's encoding does not support are printed as escape sequences.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number
        if getattr(sys, name) is None:
            setattr(sys, name, open(number, "w" if number else "r", closefd=False))  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
