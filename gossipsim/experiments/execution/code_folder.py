"""The folder code/ of an experiment: the user's script and modules, with the texts that the runs have used.

It has every own module that a run, or the calling script or notebook, has imported, and those that these name. If the
text of ``helper.py`` cannot be known, ``helper.py.unknown`` takes its place and says so. A copy is no more
readable than its source, which may have a password.
"""

import os
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from gossipsim.experiments.builder.inputs import list_named_modules
from gossipsim.experiments.execution.environment import find_script
from gossipsim.results.existing import module_to_path
from gossipsim.results.files import PRIVATE_MODE, write_bytes
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import Plan
from gossipsim.spec.config.runs import SECTIONS
from gossipsim.spec.introspection.loaded_code import read_running_script, read_running_text
from gossipsim.spec.introspection.own_code import OwnCode, iter_class_paths
from gossipsim.utils.import_path import is_project_file, list_own_folders
from gossipsim.utils.imported_texts import iter_loaded_files
from gossipsim.utils.named_warnings import WarningText

_UNKNOWN_SUFFIX = ".unknown"
_UNKNOWN_REASON = "the file was edited, and no known version of it matches all the code in use"

Texts = dict[Path, bytes | None]
"""Path in code/ -> text; None if it is unknown."""


def store_code(plan: Plan, experiment: Path, first_texts: dict[Path, bytes]) -> None:
    """Writes the code of a plan's runs to an experiment. A call after the runs adds the modules that they imported.

    Args:
        first_texts: The modules as they were when the study began. Further ones are added to it.
    """
    if not experiment.is_dir():  # a folder that was deleted during a run must not come back
        return
    folders = [Path(folder).absolute() for folder in (*map(str, plan.search_paths), *list_own_folders())]
    specs = [getattr(run, section) for run in plan.runs for section in SECTIONS]
    needed = _list_needed_modules(specs)
    main = sys.modules.get("__main__")
    # The imports of an installed program, such as pytest, say nothing about the runs.
    is_called_by_user = find_script() is not None or hasattr(main, "get_ipython")
    modules = {}
    sources = {}
    module_names = None if is_called_by_user else sorted(needed)
    for name, module, file in iter_loaded_files(module_names):
        if module is not main and (name in needed or is_project_file(Path(file), folders)):
            path = _choose_path(name, Path(file), folders)
            modules[path] = module
            sources[path] = Path(file)
    for path, source in _list_named_files(plan, [module.__name__ for module in modules.values()], folders):
        sources.setdefault(path, source)
        if (text := _read_file(source)) is not None:
            first_texts.setdefault(path, text)
    texts: Texts = dict(first_texts)
    texts |= {path: read_running_text(module) for path, module in modules.items()}
    if script := find_script():
        name = getattr(getattr(main, "__spec__", None), "name", script.stem)  # with `python -m`, it has a package
        path = _choose_path(name, script, folders)
        texts[path] = read_running_script(script)
        sources[path] = script
    _write_texts(experiment, texts, sources)


def _list_needed_modules(specs: object) -> set[str]:
    """The modules of the parts in any folder, such as ../src for a notebook, and the modules that these import."""
    modules = list_named_modules() - {"__main__"}
    with suppress(OSError, SyntaxError):
        modules.update(OwnCode([*iter_class_paths(specs), *modules], [os.sep]).files)
    return {name.rsplit(".", depth)[0] for name in modules for depth in range(name.count(".") + 1)}  # and packages


def _choose_path(name: str, file: Path, folders: Iterable[Path]) -> Path:
    """The path of a file in code/: by the name of its module, or else below the nearest of the folders."""
    parts = (file.parent if file.stem == "__init__" else file.with_suffix("")).parts
    if ".".join(parts).endswith(f".{name}"):
        return module_to_path(name, file)
    file = Path(os.path.abspath(file))
    paths = [file.relative_to(folder) for folder in map(os.path.abspath, folders) if file.is_relative_to(folder)]
    return min(paths, key=lambda path: len(path.parts), default=Path(file.name))


def _list_named_files(plan: Plan, imported: list[str], folders: list[Path]) -> list[tuple[Path, Path]]:
    """The modules that a run may import later: their paths in code/, and their files."""
    files = dict(plan.own_files)
    with suppress(OSError, SyntaxError):  # a run that imports such a module reports it
        files |= OwnCode(imported, map(str, folders)).files
    return [(module_to_path(name, file), file) for name, file in files.items()]


def _choose_mode(source: Path | None) -> int:
    """The permissions of a copy. If those of its source are unknown, only the owner may read it."""
    if source is not None:
        with suppress(OSError):
            return source.stat().st_mode & 0o666 | PRIVATE_MODE
    return PRIVATE_MODE


def _read_file(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError:
        return None


def _write_texts(experiment: Path, texts: Mapping[Path, bytes | None], sources: Mapping[Path, Path]) -> None:
    """Adds texts to code/. If it has another version of one, the folder first moves to code_1/, code_2/, ..."""
    folder = experiment / "code"
    contents: Texts = {}
    for path, text in texts.items():
        note = f"{path} is not stored: {_UNKNOWN_REASON}.\n".encode()
        contents[folder / path] = text
        contents[folder / f"{path}{_UNKNOWN_SUFFIX}"] = note if text is None else None
    if any(_read_file(target) not in (None, content) for target, content in contents.items()):
        numbers = [path.name.removeprefix("code_") for path in experiment.glob("code_*")]
        last = max(map(int, filter(str.isdecimal, numbers)), default=0)
        folder.rename(experiment / f"code_{last + 1}")
    for target, content in contents.items():
        if content is not None and not target.is_file():
            write_bytes(target, content, mode=_choose_mode(sources.get(target.relative_to(folder))))
            if target.suffix == _UNKNOWN_SUFFIX:
                remedy = "to store it, restart Python and repeat the call"
                problem = f"{target.with_suffix('')} is not stored: {_UNKNOWN_REASON}"
                warn_caller([WarningText("unidentified-code", f"{problem}; {remedy}")])
