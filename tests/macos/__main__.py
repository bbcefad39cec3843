"""Runs a module as if on a Mac with Apple silicon: `python -m tests.macos MODULE ARGUMENTS`.

torch gets a second device, as MPS is one, so autograd starts a thread. gossipsim sees the platform "darwin", and none
of the files and functions that only Linux has. A fork aborts the program. On a real Mac, only that last rule is added.
"""

import builtins
import io
import os
import platform
import runpy
import sys
import traceback
import types

import torch

ONLY_ON_LINUX = ("sched_getaffinity", "sched_setaffinity", "memfd_create", "pidfd_open", "eventfd")


class Darwin(types.ModuleType):
    """The module sys. Libraries still see Linux, since their binaries are made for it."""

    def __getattribute__(self, name):
        if name == "platform" and sys._getframe(1).f_globals.get("__name__", "").startswith("gossipsim"):
            return "darwin"
        return super().__getattribute__(name)


def hide_linux_files(function):
    def call(path=".", *args, **kwargs):
        if str(path).startswith(("/proc", "/sys")):
            caller = sys._getframe(1)
            while caller.f_globals.get("__name__", "").partition(".")[0] in sys.stdlib_module_names:
                caller = caller.f_back
            if caller.f_globals.get("__name__", "").startswith("gossipsim"):
                raise FileNotFoundError(2, "No such file or directory", str(path))
        return function(path, *args, **kwargs)

    # As a function of the standard library, so that the files that gossipsim opens do not count as the user's inputs.
    code = call.__code__.replace(co_filename=os.__file__)
    return types.FunctionType(code, {"__name__": "os", "sys": sys}, "call", call.__defaults__, call.__closure__)


def abort():
    traceback.print_stack()
    print("macOS has aborted a fork", file=sys.stderr, flush=True)
    os.abort()


if sys.platform == "linux":
    guard = torch.utils.backend_registration._DummyDeviceGuard()
    torch._C._acc.register_python_privateuseone_device_guard(guard)
    torch.backends.mps.is_built = lambda: True
    for name in ONLY_ON_LINUX:
        vars(os).pop(name, None)
    for name in ("stat", "scandir", "listdir", "readlink", "open"):
        setattr(os, name, hide_linux_files(getattr(os, name)))
    io.open = builtins.open = hide_linux_files(io.open)
    sys.__class__ = Darwin
    platform.system = lambda: "Darwin"
os.fork = abort

del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
