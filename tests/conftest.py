"""Shared by all tests: one thread, compiled modules, the compiler of torch, files in memory, and real data."""

from __future__ import annotations

import atexit
import gc
import os
import shutil
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from functools import cache, lru_cache
from pathlib import Path

import pytest
import threadpoolctl
import typer.main
import typer.testing

# Imports and collection create millions of objects that stay, and each full garbage collection visits them all.
gc.set_threshold(50_000)

# A worker has reported all results when it exits. Freeing those objects one by one would take several seconds.
IS_WORKER = "PYTEST_XDIST_WORKER" in os.environ and sys.orig_argv[1:3] == ["-u", "-c"]
if IS_WORKER:
    atexit.register(os._exit, 0)

# Idle threads of OpenBLAS spin for 2^28 cycles after every start and fork. With this setting they sleep at once.
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")

# Tests start many processes: without files in __pycache__, each would compile the package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Building all options takes a third of a short command.
typer.main.get_command = typer.testing._get_command = cache(typer.main.get_command)


@lru_cache(maxsize=1)
def _thread_pools(modules: int) -> list[threadpoolctl.LibController]:
    """The loaded libraries with thread pools. Every run searches for them twice, but only imports add any."""
    found = threadpoolctl.ThreadpoolController._from_controllers([])
    _search(found)
    return found.lib_controllers


_search = threadpoolctl.ThreadpoolController._load_libraries
threadpoolctl.ThreadpoolController._load_libraries = lambda self: self.lib_controllers.extend(
    _thread_pools(len(sys.modules))
)

MEMORY = Path("/dev/shm")

if "TMPDIR" not in os.environ and MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > 8 << 30:
    folder = MEMORY / f"tests-{os.getuid()}"  # a run waits for the disk after each file that it writes
    folder.mkdir(exist_ok=True)
    os.environ["TMPDIR"] = tempfile.tempdir = str(folder)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keeps n cases of each test with the mark `sampled(n)` in the fast suite, and marks the others as slow."""
    tests = defaultdict(list)
    for item in items:
        if (mark := item.get_closest_marker("sampled")) and not item.get_closest_marker("slow"):
            tests[item.nodeid.partition("[")[0], *mark.args].append(item)
    for (_, count), cases in tests.items():
        # Multiples of the golden ratio spread evenly, whatever the sizes of the crossed parameters.
        for k in sorted(range(len(cases)), key=lambda k: k * 0.618034 % 1)[count:]:
            cases[k].add_marker("slow")


@pytest.fixture(autouse=True, scope="session")
def _ready_to_fork() -> Iterator[None]:
    """Sets one thread, and does once what every forked process would repeat."""
    import torch._dynamo  # the first optimizer imports it

    from gossipsim.cli import app

    typer.main.get_command(app)
    torch.set_num_threads(1)
    threadpoolctl.threadpool_limits(1, user_api="blas")
    gc.freeze()
    yield
    if not IS_WORKER:
        gc.unfreeze()  # extension modules report frozen objects as leaks at exit


@pytest.fixture(autouse=True, scope="module")
def _few_finders() -> None:
    """Python keeps a finder for every folder that it has searched, and each configuration refreshes them all."""
    sys.path_importer_cache.clear()


@pytest.fixture(autouse=True, scope="session")
def _interruptible() -> None:
    """Commands that a shell has put into the background, or that nohup has started, ignore Ctrl-C, and so would all
    that tests start."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def blank_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Figures are built, but saved as one pixel. Rendering takes two thirds of a report's time."""
    from PIL import Image

    monkeypatch.setattr(
        "matplotlib.figure.Figure.savefig", lambda _, file, **__: Image.new("1", (1, 1)).save(file, "png")
    )


@pytest.fixture(scope="session")
def data_root() -> Path:
    """The folder with real data sets; tests that need them are skipped where it is not set."""
    root = Path(os.environ.get("GOSSIPSIM_DATA", "-"))
    if not (root / "MNIST" / "raw").is_dir():
        pytest.skip("no MNIST: set GOSSIPSIM_DATA to a folder that has MNIST/raw")
    return root
