"""Hints for common mistakes in loading and plotting results."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

from gossipsim.spec.config.json_source import read_json
from gossipsim.spec.config.shipped import find_experiment_file, is_name

_AXES_CALLS = {
    **dict.fromkeys(("logy", "log", "semilogy", "yscale"), 'set_yscale("log")'),
    **dict.fromkeys(("logx", "semilogx", "xscale"), 'set_xscale("log")'),
    "loglog": 'set(xscale="log", yscale="log")',
    **{name: f"set_{name}(...)" for name in ("title", "xlabel", "ylabel", "xlim", "ylim")},
}
"""Options of plots in pandas and other libraries, and the calls of matplotlib's axes that do the same."""


def refuses_axes_options[**P, T](plot: Callable[P, T]) -> Callable[P, T]:
    """Decorator: the TypeError for an option such as `logy` names the call of the axes."""

    @functools.wraps(plot)
    def check_and_plot(*args: P.args, **kwargs: P.kwargs) -> T:
        for name in kwargs:
            if name in _AXES_CALLS:
                raise TypeError(
                    f"plot() got an unexpected keyword argument {name!r}; it returns matplotlib's axes, so write "
                    f"results.plot(...).{_AXES_CALLS[name]}"
                )
        return plot(*args, **kwargs)

    return check_and_plot


def describe_missing_folder(path: Path) -> str:
    """The error message for a path that is not a folder, but may be the name or the file of an experiment."""
    problem = f"{path}: {'not a' if path.is_file() else 'no such'} directory"
    workflow = _find_workflow(str(path))
    if workflow is None:
        return f"{problem}; give an experiment (exp_0001) or its workflow"
    remark = "" if workflow.is_dir() else ", which a run of it creates"
    return f"{problem}; give the folder of this experiment's results{remark}: {workflow}"


def _find_workflow(text: str) -> Path | None:
    if is_name(text) and Path("workflow", text).is_dir():
        return Path("workflow", text)
    file = Path(find_experiment_file(text))
    if file.suffix != ".json" or not file.is_file():
        return None
    match read_json(file, text).value:
        case {"workflow": str(folder)}:
            return Path(folder)
        case {"name": str(name)}:
            return Path("workflow", name)
    return None
