"""gossipsim: decentralized optimization on real processes, with the same bits in one process and in many.

    >>> import gossipsim
    >>> gossipsim.run  # doctest: +ELLIPSIS
    <function run at ...>

Public names are resolved when they are first used, so that `import gossipsim` costs nothing.

Users import from the packages with a star. A package imports only from those below it.

      cli/            the commands, which __main__.py, runner.py and legacy_runner.py start
    * testing/        the laws, gates, and the claims of papers
      api/            `gossipsim.train` and `minimize`
    * integrations/   `gossipsim.Decentralized`, Accelerate, transformers and Lightning
      experiments/    from a configuration to stored runs: checks, builds and executes them
    * trainers/       one run: rounds, callbacks, evaluations and checkpoints
    * strategies/     one algorithm per file
    * nodes/          how a strategy computes: gradients, steps and state
      engines/        what computes them: the plain PyTorch loop, and its shortcuts
    * tasks/          data with its loss and metrics
    * mixing/         how a strategy communicates: W X, means and servers
    * network/        graphs, mixing matrices and links between the nodes
    * data/           partitions, augmentation and the order of batches
    * optim/          optimizers, feasible sets and step sizes
    * models/         built-in models
    * compression/    compressors of messages
    * results/        stored runs, their tables and their report
    * spec/           configurations, and the parts that their class paths and Python objects stand for
    * world/          which process hosts which rows, and how rows move between processes
      utils/          what several packages need: random streams, input files, machine code
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from gossipsim.utils.imported_texts import keep_imported_texts
from gossipsim.utils.trials import is_trial

if TYPE_CHECKING:
    from gossipsim import compression as compression
    from gossipsim import data as data
    from gossipsim import models as models
    from gossipsim import network as network
    from gossipsim import optim as optim
    from gossipsim import strategies as strategies
    from gossipsim import tasks as tasks
    from gossipsim import testing as testing
    from gossipsim import trainers as trainers
    from gossipsim.api import minimize, sweep, train, tune
    from gossipsim.data.forms import per_node
    from gossipsim.experiments.launch import run
    from gossipsim.integrations.own_loop import Decentralized
    from gossipsim.results import Results, load
    from gossipsim.spec.caller import ExperimentWarning
    from gossipsim.spec.config import ConfigError

    __version__: str

__all__ = [
    "ConfigError",
    "Decentralized",
    "ExperimentWarning",
    "Results",
    "is_trial",
    "load",
    "minimize",
    "per_node",
    "run",
    "sweep",
    "train",
    "tune",
]

_LAZY_EXPORTS = {
    "ConfigError": "gossipsim.spec.config",
    "Decentralized": "gossipsim.integrations.own_loop",
    "ExperimentWarning": "gossipsim.spec.caller",
    "Results": "gossipsim.results",
    "load": "gossipsim.results",
    "minimize": "gossipsim.api",
    "per_node": "gossipsim.data.forms",
    "run": "gossipsim.experiments.launch",
    "sweep": "gossipsim.api",
    "train": "gossipsim.api",
    "tune": "gossipsim.api",
}

_SUBPACKAGES = ("compression", "data", "models", "network", "optim", "strategies", "tasks", "testing", "trainers")
"""Packages with parts of an experiment, which are imported when they are first used."""

# Lets `torch.cuda.is_available()` answer without initializing CUDA, after which no ranks could be forked.
os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")

keep_imported_texts()


def __getattr__(name: str) -> Any:
    if name == "__version__":
        return _import_lazily("importlib.metadata").version("gossipsim")
    if name in _LAZY_EXPORTS:
        return getattr(_import_lazily(_LAZY_EXPORTS[name]), name)
    if name in _SUBPACKAGES:
        return _import_lazily(f"gossipsim.{name}")
    raise AttributeError(f"module 'gossipsim' has no attribute {name!r}")


def _import_lazily(module: str) -> Any:
    if module in sys.modules:
        return import_module(module)
    from gossipsim.spec.caller import recommend_wsl, undo_import_effects
    from gossipsim.utils.freed_memory import reduce_garbage_collection

    with undo_import_effects(), recommend_wsl(), reduce_garbage_collection():
        imported = import_module(module)
        dir(imported)  # a package with lazy exports imports them now, while their effects can be undone
        return imported


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__, *_SUBPACKAGES, "__version__"])
