"""The program that calls gossipsim from Python: restores the state of its process, and passes warnings on to it."""

from __future__ import annotations

import inspect
import io
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, redirect_stderr

from gossipsim.spec.locate import NEEDS_UNIX, UNIX_MODULES
from gossipsim.spec.trust import allow_only, get_allowed_prefixes
from gossipsim.utils.debugger import support_debugger
from gossipsim.utils.import_path import import_scope
from gossipsim.utils.named_warnings import issue_warning
from gossipsim.utils.warning_names import GENERAL

WORKER_VARIABLE = "_GOSSIPSIM_STARTS_WORKER"
"""An environment variable that is set for the workers of a DataLoader."""

_ENVIRONMENT_VARIABLES = (
    "TORCHINDUCTOR_CACHE_DIR",
    "KMP_DUPLICATE_LIB_OK",
    "KMP_INIT_AT_FORK",
)
"""Environment variables that runs set if they are missing, or that torch and scikit-learn set on import."""

_GLOBAL_GENERATORS = (
    ("random", "getstate", "setstate"),
    ("numpy.random", "get_state", "set_state"),
    ("torch", "get_rng_state", "set_rng_state"),
)
"""Modules with a global random generator, and their functions that read and write its state."""

_releases: list[Callable[[], None]] = []


class ExperimentWarning(UserWarning):
    """A setting of an experiment is unusual or has no effect, or a result needs attention.

    Attributes:
        name: The name that `ignore_warnings` takes, such as "wrong-fixed-point".
    """

    name: str = GENERAL


@contextmanager
def undo_import_effects() -> Iterator[None]:
    """Restores what modules change when they are imported: warning filters, environment variables, random state."""
    with warnings.catch_warnings(), ExitStack() as restore:
        for variable in _ENVIRONMENT_VARIABLES:
            if variable not in os.environ:
                restore.callback(os.environ.pop, variable, None)
        for name, getter, setter in _GLOBAL_GENERATORS:
            if (module := sys.modules.get(name)) is not None:
                restore.callback(getattr(module, setter), getattr(module, getter)())
        yield


@contextmanager
def recommend_wsl() -> Iterator[None]:
    """A context in which the error about a module or a function that Windows lacks says what to do."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in UNIX_MODULES:
            raise
        raise ModuleNotFoundError(NEEDS_UNIX, name=error.name) from None
    except AttributeError as error:
        if error.obj is not os or hasattr(os, "fork"):
            raise
        raise ModuleNotFoundError(NEEDS_UNIX) from None


@contextmanager
def preserve_process() -> Iterator[None]:
    """The context of a public call. Its end undoes the settings of the call, and releases the cached parts."""
    _exit_if_worker_imports_script()
    with recommend_wsl():
        import resource

    with undo_import_effects(), import_scope(), support_debugger(), ExitStack() as restore:
        restore.callback(allow_only, get_allowed_prefixes())
        restore.callback(resource.setrlimit, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
        restore.callback(_release_parts)
        # Python warns about every fork beside threads, such as those of BLAS and of the progress display.
        warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
        yield


def _exit_if_worker_imports_script() -> None:
    """Ends a worker that would repeat the experiment of a script without a guard."""
    if WORKER_VARIABLE not in os.environ:
        return
    import multiprocessing

    if getattr(multiprocessing.current_process(), "_inheriting", False):  # as in Python's own check
        reason = 'a worker of the DataLoader ends: the script calls gossipsim outside `if __name__ == "__main__":`'
        sys.stderr.write(f"{reason}\n")  # the child of a fork server does not print the text of a SystemExit
        sys.exit(1)


def _release_parts() -> None:
    for release in _releases:
        release()


def at_end_of_calls(release: Callable[[], None]) -> None:
    """Registers a function that frees what a module has kept for the length of a public call."""
    _releases.append(release)


def warn_caller(messages: Iterable[str], *, show: bool = True, category: type[Warning] = ExperimentWarning) -> None:
    """Issues a warning for each message, at the line that has called gossipsim.

    Args:
        show: False for messages that are printed elsewhere. Filters and `catch_warnings` still receive them.
    """
    frame, level = inspect.currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in ("gossipsim", "contextlib"):
        frame, level = frame.f_back, level + 1
    for message in messages:
        with nullcontext() if show else redirect_stderr(io.StringIO()):
            issue_warning(message, category, stacklevel=level, is_printed=not show)
