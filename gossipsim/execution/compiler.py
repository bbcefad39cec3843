"""Defers the import of PyTorch's compiler, which takes as long as that of torch itself.

The methods of torch's optimizers import ``torch._dynamo`` only to keep it from tracing them. Nothing is traced before
that import, so the undecorated methods give the same results until then.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from torch.optim import Optimizer

_COMPILER = "torch._dynamo"


def defer_compiler() -> None:
    """Lets torch's optimizers work without the compiler until other code imports it.

    This changes torch's classes, so it is for the process of a command, not for a user's program. Methods with unknown
    decorators stay as they are.
    """
    if _COMPILER in sys.modules:
        return
    for cls in (Optimizer, *Optimizer.__subclasses__()):
        for name, method in list(vars(cls).items()):
            match getattr(getattr(method, "__code__", None), "co_qualname", "").partition(".")[0]:
                case "_disable_dynamo":
                    setattr(cls, name, _bypass_until_imported(method.__wrapped__, method))
                case "_use_grad_for_differentiable":
                    setattr(cls, name, _bypass_until_imported(_wrap_with_grad_mode(method.__wrapped__), method))


def _bypass_until_imported(undecorated: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return (original if _COMPILER in sys.modules else undecorated)(*args, **kwargs)

    return method


def _wrap_with_grad_mode(step: Callable[..., Any]) -> Callable[..., Any]:
    def method(self: Optimizer, *args: Any, **kwargs: Any) -> Any:
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return step(self, *args, **kwargs)

    return method
