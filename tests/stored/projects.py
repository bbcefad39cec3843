"""A user's project in which one value, the length of a warm-up, lives in one of several places."""

import importlib
import sys
from pathlib import Path

CONFIG = """
WARMUP = 5

def get_warmup():
    return 5
"""

# Place -> the expression that reads it, the statement that changes it, and the words of the message.
PLACES = {
    "global": ("WARMUP", "parts.WARMUP = 4", "parts.WARMUP has changed from 5 to 4"),
    "computed name": ("getattr(config, 'warmup'.upper())", "config.WARMUP = 4", "config.WARMUP has changed"),
    "patched": ("config.get_warmup()", "config.get_warmup = lambda: 4", "config.get_warmup has changed"),
}

PARTS = """
import logging, os
from pathlib import Path
import torch
import config

WARMUP = 5
CALLS = 0
LOG = []
logger = logging.getLogger("parts")

def scale(step):
    '''First reads the value in step 4. Also keeps a counter and three kinds of logs.'''
    global CALLS
    CALLS += 1
    LOG.append(step)
    logger.debug("step %d", step)
    if step < 4:
        return 1.0
    if step == 7 and Path("fail").exists():
        raise RuntimeError("as requested")
    with open("steps.log", "a") as log:
        print(step, file=log)
    return 1.0 if step <= EXPRESSION else 0.25

class Strategy:
    claims = {"sends": 1}
    rounds = 0

    def __init__(self, factor=1.0):
        self.factor = factor

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        type(self).rounds += 1
        nodes.apply(nodes.grad())
        nodes.X[:] += self.factor * scale(nodes.step) * (mix(nodes.X) - nodes.X)

class Optimizer(torch.optim.Optimizer):
    def __init__(self, params, lr=0.1, factor=1.0):
        super().__init__(params, {"lr": lr, "factor": factor, "steps": 0})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["steps"] += 1
            for p in group["params"]:
                p -= group["lr"] * group["factor"] * scale(group["steps"]) * p.grad
"""


class Project:
    """The modules `config` and `parts` in the working directory, which must be on `sys.path`."""

    def __init__(self, expression):
        Path("config.py").write_text(CONFIG)
        Path("parts.py").write_text(PARTS.replace("EXPRESSION", expression))
        self.restart()

    def restart(self):
        """Imports the modules again, as a new process would."""
        forget_modules()
        importlib.invalidate_caches()
        self.parts = importlib.import_module("parts")
        self.config = self.parts.config

    def execute(self, statement):
        exec(statement, {"__name__": "__main__", "parts": self.parts, "config": self.config})


def forget_modules():
    for name in ("config", "parts", "late"):
        sys.modules.pop(name, None)


def take_trained_steps():
    """The steps from 4 on that any process has taken since the last call."""
    log = Path("steps.log")
    steps = set(map(int, log.read_text().split())) if log.exists() else set()
    log.unlink(missing_ok=True)
    return steps
