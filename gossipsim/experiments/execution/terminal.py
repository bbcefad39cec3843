"""Start, output and exit codes of the programs of this package, even if their output cannot be written."""

from __future__ import annotations

import atexit
import errno
import functools
import gc
import io
import os
import select
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TextIO, cast

import typer
from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from gossipsim.spec.locate import NEEDS_UNIX, UNIX_MODULES
from gossipsim.utils.freed_memory import keep_freed_memory
from gossipsim.utils.launchers import find_launcher, is_under_torchrun
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import COMMAND, use_spelling
from gossipsim.utils.text_table import Column, fit_table
from gossipsim.utils.user_code import loaded_by_command
from gossipsim.utils.write_errors import CannotWrite

OK, FAILED, BAD_CONFIGURATION, INTERRUPTED = 0, 1, 2, 130
"""Exit codes."""

FILE_WIDTH = 160
"""Width of tables in files and pipes, in characters."""

_MODULES = {"__main__.py": "gossipsim", "runner.py": "gossipsim.runner", "legacy_runner.py": "gossipsim.legacy_runner"}
_INTERACTIVE_PROGRAMS = ("", "-", "-c", "ipython", "ipykernel_launcher.py", "colab_kernel_launcher.py")
_RESTARTING_FLAGS = ("--new", "--no-skip-existing")


def run_app(app: typer.Typer) -> None:
    """Runs a program. Unless the user's code has run, it does not wait for torch to shut down."""
    # Idle threads of OpenBLAS would spin for 2^28 cycles after every start and fork.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
    keep_freed_memory()
    atexit.register(_skip_final_collections)
    _open_streams()
    output, errors = GuardedStream(sys.stdout), GuardedStream(sys.stderr)
    errors.lasting = True
    sys.stdout, sys.stderr = cast(TextIO, output), cast(TextIO, errors)
    try:
        with exit_on_known_errors(), use_spelling(COMMAND):
            app()
    except SystemExit as exit_request:
        if output.has_failed():
            raise SystemExit(FAILED) from exit_request
        if exit_request.code == INTERRUPTED and not loaded_by_command:
            sys.stderr.flush()
            os._exit(INTERRUPTED)
        raise
    except OSError as error:
        if output.has_failed():
            raise SystemExit(FAILED) from error
        try:
            os.getcwd()
        except OSError:
            typer.echo("the working directory has been removed; change to an existing one", err=True)
            raise SystemExit(BAD_CONFIGURATION) from error
        raise


def _skip_final_collections() -> None:
    """Keeps Python from visiting all objects of torch several times while it shuts down."""
    if loaded_by_command:  # the last collection closes the files that the user's code has left open
        return
    # Extensions built with nanobind, such as triton, would print their uncollected objects as leaks.
    if not any(metaclass.__module__ == "nanobind" for metaclass in type.__subclasses__(type)):
        gc.freeze()


def is_main_process() -> bool:
    """Whether this process prints messages. Of the ranks of a torchrun job, only rank 0 does."""
    return not is_under_torchrun() or os.environ["RANK"] == "0"


def is_interactive() -> bool:
    """Whether the calling code is in no file that a command could run: a notebook, a prompt or `python -c`."""
    main = sys.modules.get("__main__")
    if hasattr(main, "get_ipython") and not hasattr(main, "__file__"):
        return True  # kernels have many names, and notebooks replace sys.argv for argparse
    return not sys.argv or Path(sys.argv[0]).name in _INTERACTIVE_PROGRAMS


def format_command(command: Sequence[str]) -> str:
    """The command line in `sys.argv`, in a form that can be typed again."""
    program, *arguments = command
    other = ["python", program] if program.endswith(".py") else [Path(program).name]
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    if spec is not None and spec.parent and spec.origin == program:  # as a file, it could not import its package
        other = ["python", "-m", spec.name.removesuffix(".__main__")]
    return shlex.join([*(_name_own_program(program) or other), *arguments])


def format_torchrun_command(config: object, processes: int) -> str:
    """The command that starts the present program on several processes, without its other arguments."""
    # Without the address, torchrun looks up the machine's name, which often fails on a Mac.
    return f"torchrun --standalone --local-addr=127.0.0.1 --nproc_per_node={processes} {_format_program(config)}"


def warn_about_launcher(config: object = None) -> list[str]:
    """A warning if this process is one of several that torchrun has not connected."""
    launcher = find_launcher()
    if launcher.name == "torchrun" or launcher.size == 1:
        return []
    starter = "a launcher other than torchrun" if launcher.name == "other" else launcher.name
    # With one torchrun per task, the launcher's options stay valid, however it spreads the tasks over machines.
    command = f"torchrun --nnodes={launcher.size} --rdzv_backend=c10d --rdzv_endpoint=HOST:29500"
    return [
        WarningText(
            "launch-setup",
            f"{starter} started {launcher.size} processes, but each trains alone; to connect them, let it start "
            f"`{command} {_format_program(config)}` with your other arguments, where HOST is one of their machines; "
            "if they are independent tasks, set WORLD_SIZE=1",
        )
    ]


def _format_program(config: object) -> str:
    """The present program, as torchrun takes it."""
    command = "" if is_interactive() else format_command(sys.argv[:1])
    if command and _name_own_program(sys.argv[0]) and isinstance(config, str | Path):
        return f"-m gossipsim.runner --config {shlex.quote(str(config))}"
    if command.startswith("python "):
        return command.removeprefix("python ")
    return "your_script.py"


def _name_own_program(program: str) -> list[str] | None:
    """The words that start a program of gossipsim, for its `sys.argv[0]`; None for any other program."""
    path = Path(program)
    if path.parent.name == "gossipsim" and path.name in _MODULES:
        return ["python", "-m", _MODULES[path.name]]
    if path.name != "gossipsim":
        return None
    return [path.name if shutil.which(path.name) else program]  # its environment may not be activated


def describe_restart(*, new: bool = False, resumes: bool = True, needs_resume: bool = False) -> str:
    """Says how to continue after an interrupt, with a command that can be pasted if there is one.

    Args:
        new: Whether a new experiment was requested, which must not be requested again.
        resumes: Whether a command of gossipsim can continue from saved progress. A script always can.
        needs_resume: Whether the experiment continues only on request.
    """
    edit = None
    if new:
        edit = "replace new=True by resume=True"
    elif needs_resume:
        edit = "add resume=True"
    if is_interactive():
        return f"to resume, {edit} and repeat the call" if edit else "to resume, repeat the call"
    program, *arguments = sys.argv
    goal = "to resume, run"
    changes = ""
    if (words := _name_own_program(program)) is None:
        goal = f"to resume, {edit} and run" if edit else goal
        command = sys.orig_argv  # it has the options of Python, and the name of a module after -m
    elif resumes and (not new or "--new" in arguments):  # `gossipsim check` always starts a new experiment
        command = [*words, *(argument for argument in arguments if argument not in _RESTARTING_FLAGS)]
        changes = " without --new" if new else ""
        if needs_resume and not any(argument.startswith("--exp-id") for argument in arguments):
            command.append("--resume")
            changes += ", with --resume"
    else:
        goal = "to start again, run"
        command = [*words, *arguments]
    if is_under_torchrun():
        return f"{goal} the torchrun command again{changes}"
    return f"{goal}: {shlex.join(command)}"


def report_interrupt(interrupt: KeyboardInterrupt) -> int:
    """Prints how to continue after Ctrl-C. Returns the exit code."""
    if is_main_process():
        print_error(f"interrupted; {str(interrupt) or describe_restart(resumes=False)}", style="yellow")
    return INTERRUPTED


def exit_on_interrupt[**P](command: Callable[P, None]) -> Callable[P, None]:
    """Decorator: Ctrl-C ends a command with its exit code, and a line on how to continue."""

    @functools.wraps(command)
    def run_command(*args: P.args, **kwargs: P.kwargs) -> None:
        try:
            command(*args, **kwargs)
        except KeyboardInterrupt as interrupt:
            raise typer.Exit(report_interrupt(interrupt)) from None

    return run_command


def make_console(*, quiet: bool = False, lasting: bool = False) -> Console:
    """A console with the width of the terminal, or `FILE_WIDTH` for files and pipes.

    Args:
        lasting: Whether the program continues if the output can no longer be written; see :class:`GuardedStream`.
    """
    console = Console(quiet=quiet, file=open_tolerant_stdout() if lasting else None)
    if not console.is_terminal:
        console.width = FILE_WIDTH
    return console


def print_plain(console: Console, text: str | Text, style: str = "") -> None:
    """Prints text without markup. On a terminal, lines break between words; files and pipes get them whole."""
    styled = Text.assemble(text, style=style)
    if console.is_terminal:
        styled.plain = "\n".join(break_between_words(line, console.width) for line in styled.plain.split("\n"))
    console.print(styled, highlight=False, soft_wrap=True)


def break_between_words(line: str, width: int) -> str:
    r"""Replaces spaces by line breaks, so styles keep their places. Indented code and long paths stay whole.

    >>> break_between_words("test_accuracy 0.503 in workflow/quickstart/exp_0001", 18)
    'test_accuracy\n0.503 in\nworkflow/quickstart/exp_0001'
    """
    if line.startswith("    "):
        return line
    first, *words = line.split(" ")
    lines = [first]
    for word in words:
        if cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return "\n".join(lines)


def print_table(console: Console, columns: Sequence[Column]) -> None:
    """Prints a table that fits the width of the console."""
    console.print(fit_table(columns, console.width), soft_wrap=True)


def print_error(text: str, style: str = "") -> None:
    """Prints a line on stderr."""
    print_plain(Console(stderr=True), text, style)


@contextmanager
def exit_on_known_errors() -> Iterator[None]:
    """In this context, errors of writing files, and missing support for this system, end the program with one line."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in UNIX_MODULES:
            raise
        typer.echo(NEEDS_UNIX, err=True)
        raise SystemExit(BAD_CONFIGURATION) from error
    except CannotWrite as error:
        typer.echo(str(error), err=True)
        raise SystemExit(FAILED) from error


def discard_closed_output() -> None:
    """Sends output to /dev/null if its terminal or pipe has been closed. A `print` there would fail the run."""
    streams = select.poll()
    for descriptor in (1, 2):
        streams.register(descriptor, select.POLLHUP | select.POLLERR)
    with open(os.devnull, "wb") as null:
        for descriptor, _ in streams.poll(0):
            os.dup2(null.fileno(), descriptor)


def open_tolerant_stdout() -> TextIO:
    """The standard output, marked as lasting: see :class:`GuardedStream`."""
    output: Any = sys.stdout
    if not isinstance(output, GuardedStream):
        output = GuardedStream(sys.stdout)
    output.lasting = True
    return cast(TextIO, output)


class GuardedStream:
    """A text stream that records write errors: a closed pipe or a full disk.

    Attributes:
        lasting: Whether the program continues after a write error, which is then reported once. For progress messages.
    """

    def __init__(self, stream: TextIO) -> None:
        self.lasting = False
        self._stream = stream
        self._failure: OSError | None = None

    def write(self, text: str) -> int:
        with self._record_errors():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with self._record_errors():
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
    def _record_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            is_first = self._failure is None
            self._failure = error
            if not self.lasting:
                raise
            self._silence()
            if is_first:
                self._report("; the runs continue, and their results are in files")

    def _silence(self) -> None:
        """Discards all buffered and further output."""
        with suppress(OSError, AttributeError), open(os.devnull, "wb") as null:  # a script's stream may have no file
            os.dup2(null.fileno(), self._stream.fileno())

    def _report(self, consequence: str = "") -> None:
        assert self._failure is not None
        reason = self._failure.strerror or self._failure
        if self is not sys.stderr:  # a failure of stderr cannot be reported
            print(f"the standard output cannot be written ({reason}){consequence}", file=sys.stderr, flush=True)


def _open_streams() -> None:
    """Opens closed standard streams on /dev/null; otherwise, the next file would get their number and their output.

    Characters that the terminal's encoding does not support are printed as escape sequences.
    """
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number
        if getattr(sys, name) is None:
            setattr(sys, name, open(descriptor, "w" if descriptor else "r", closefd=False))  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
