"""Shared by all tests: one thread, compiled modules, the compiler of torch, files in memory, and real data."""

from __future__ import annotations

import atexit
import gc
import importlib
import inspect
import math
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest
import threadpoolctl
import torch
from hypothesis.internal.conjecture import providers

# Imports and collection create millions of objects that stay, and each full garbage collection visits them all.
gc.set_threshold(50_000)

# Idle threads of OpenBLAS spin for 2^28 cycles after every start and fork. With this setting they sleep at once.
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")

# torch's flight recorder warns if a forked rank has another number than an earlier test has had in its parent.
os.environ.setdefault("TORCH_FR_BUFFER_SIZE", "0")

# Mirrors of Hugging Face suggest a timeout of decades, which overflows in the sockets of huggingface_hub.
os.environ["HF_HUB_ETAG_TIMEOUT"] = str(min(int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "10")), 900))

# Tests start many processes: without files in __pycache__, each would compile the package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Every run tries the same examples.
hypothesis.settings.register_profile("seeded", derandomize=True, database=None, deadline=None)
hypothesis.settings.load_profile("seeded")

# Hypothesis would draw constants from all imported modules of the project, and has no setting against that. The
# examples of a seed would then depend on the tests that ran before.
providers.is_local_module_file = lambda _: False

MEMORY = Path("/dev/shm")

if "TMPDIR" not in os.environ and MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > 8 << 30:
    folder = MEMORY / f"tests-{os.getuid()}"  # a run waits for the disk after each file that it writes
    folder.mkdir(exist_ok=True)
    os.environ["TMPDIR"] = tempfile.tempdir = str(folder)


pytest_plugins = [
    "tests.leftover_processes",
    "tests.marks",
    "tests.skips",
    "tests.offline",
    "tests.gpu.card",
]

# The search for doctests would import the frameworks, which take seconds and make every fork larger.
collect_ignore_glob = ["integrations/*_checks.py", "integrations/*_job.py"]

WARNING_FILTERS = [
    # Advice on an experiment's settings. Laws and oracles choose unusual ones on purpose: rounds that are cut short,
    # unstable steps, every optimizer with every strategy. The tests of the advice use `pytest.warns` or the summary.
    "ignore::gossipsim.ExperimentWarning",
    # A worker of xdist has a thread that receives commands, and forked processes do not use it.
    "ignore:This process .* is multi-threaded:DeprecationWarning",
    # Hypothesis asks the garbage collector who holds its generator, and gets no answer for frozen objects.
    "ignore:It looks like `register_random` was passed an object",
]


FORKS_IMPORT = (
    "torch._dynamo",  # the first optimizer imports it
    "torch.distributed.run",
    "gossipsim.cli",
    "gossipsim.experiments.execution.local",
    "gossipsim.experiments.execution.torchrun",
    "gossipsim.integrations.own_loop.decentralized",
    "gossipsim.world.agent",
)


def pytest_configure(config: pytest.Config) -> None:
    for line in WARNING_FILTERS:
        config.addinivalue_line("filterwarnings", line)


def pytest_collection() -> None:
    """Sets one thread before test modules compute their constants, whose bits would depend on the number of cores."""
    import torch

    torch.set_num_threads(1)


@pytest.fixture(autouse=True, scope="session")
def _ready_to_fork() -> Iterator[None]:
    """Sets one thread for BLAS, and does once what every forked process would repeat."""
    for name in FORKS_IMPORT:
        importlib.import_module(name)
    for package in ("compression", "data", "models", "network", "optim", "strategies", "tasks", "trainers"):
        inspect.getmembers(importlib.import_module(f"gossipsim.{package}"))  # their names are imported lazily
    threadpoolctl.threadpool_limits(1, user_api="blas")
    gc.freeze()
    atexit.register(gc.unfreeze)  # extension modules report frozen objects as leaks
    yield
    # pytest collects garbage after a worker's last report, and execnet interrupts a worker that takes more than five
    # seconds to end. That would print a traceback, so the collector gets nothing to visit.
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def _few_finders() -> None:
    """Python keeps a finder for every folder that it has searched, and each configuration refreshes them all."""
    sys.path_importer_cache.clear()


@pytest.fixture(autouse=True, scope="module")
def _no_import_path() -> None:
    """A test that plans outside of a public call leaves its import path open. If that has the repository, the tests
    count as the user's code, which changes the digests of their objects."""
    from gossipsim.utils.import_path import use_import_path

    use_import_path([])


@pytest.fixture(autouse=True, scope="session")
def _interruptible() -> None:
    """Commands that a shell has put into the background, or that nohup has started, ignore Ctrl-C, and so would all
    that tests start."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True, scope="session")
def _runs_stay() -> None:
    """Whether a run from Python moves to other processes depends on the machine's load, and tests must not."""
    from gossipsim.experiments.execution import long_runs

    long_runs.MIN_REMAINING_SECONDS = math.inf


@pytest.fixture(autouse=True)
def _default_seed() -> Iterator[None]:
    """A call without `seeds` takes the seed of torch, which an earlier test or a wider fixture may have set."""
    torch.default_generator.manual_seed(0)
    yield
    torch.default_generator.manual_seed(0)


@pytest.fixture
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls write their workflow into the folder of the test."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def blank_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Figures are built, but saved as one pixel. Rendering takes two thirds of a report's time."""
    from PIL import Image

    monkeypatch.setattr(
        "gossipsim.results.report.figures.workers.MIN_DRAWINGS_PER_PROCESS", sys.maxsize
    )  # they would render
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
