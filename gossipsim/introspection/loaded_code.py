"""Finds the text of the code that is running, which differs from its file after an edit without a reload."""

from __future__ import annotations

import copy
import inspect
import os
import sys
import time
import traceback
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from itertools import chain
from pathlib import Path
from types import ModuleType
from weakref import WeakKeyDictionary

from gossipsim.introspection.module_source import (
    ModuleSource,
    hash_text,
    load_source,
    parse_source,
)
from gossipsim.introspection.text_comparison import (
    compile_text,
    describe_code,
    prepare_comparison,
)
from gossipsim.spec.imports import is_known_current, is_user_file, list_own_folders
from gossipsim.utils.imported_texts import get_imported_text, read_first_text
from gossipsim.utils.processes import Process

_imported_sources: WeakKeyDictionary[ModuleType, tuple[object, ModuleSource]] = WeakKeyDictionary()
"""The `__spec__` of each imported module, which a reload replaces, and its source when it was first needed."""


def find_running_source(name: str, file: Path) -> ModuleSource:
    """The source of a module as this process has imported it, or would import it."""
    module = sys.modules.get(name)
    if not isinstance(module, ModuleType) or getattr(module, "__file__", None) is None:
        return load_source(file)
    return _find_loaded_source(module, file)


def _find_loaded_source(module: ModuleType, file: Path) -> ModuleSource:
    """The source of the last import, reload or patch of a module."""
    spec, source = _imported_sources.get(module, (None, None))
    if source is None or spec is not getattr(module, "__spec__", None):
        try:
            source = _read_imported_source(module, file)
        except SyntaxError:  # a reload that fails has replaced the spec, but none of the code
            if source is None:
                raise
    with suppress(OSError, SyntaxError):
        stored = load_source(file)
        if stored.content != source.content and _is_patched(module, source, stored):
            source = stored
    _imported_sources[module] = getattr(module, "__spec__", None), source
    return source


def _read_imported_source(module: ModuleType, file: Path) -> ModuleSource:
    text = get_imported_text(module)
    source = copy.copy(load_source(file) if text is None else parse_source(text.content, readable=True))
    source.is_exact = text is not None and text.is_exact
    if not is_known_current(module) and _may_be_edited(module):
        comparison = prepare_comparison(source.content, str(module.__file__))
        source.differences = comparison.compare_block(source.statements, vars(module))
    return source


def read_running_texts(modules: Collection[ModuleType], objects: Sequence[object]) -> dict[ModuleType, bytes | None]:
    """The text of each imported module as it is in memory; None if no known text matches.

    Args:
        objects: Objects in use. Like names from `from ... import`, they keep their old code when a module is reloaded.
    """
    texts: dict[ModuleType, bytes | None] = dict.fromkeys(modules)
    for module in modules:
        with suppress(OSError, SyntaxError):
            source = _find_loaded_source(module, Path(str(module.__file__)))
            # The module itself is left out: after a reload, it still has the definitions that were deleted.
            values = chain(objects, *(list(vars(other).values()) for other in modules if other is not module))
            if _describes_module(source, module) and not _has_other_code(source, module, values):
                texts[module] = source.content
    return texts


def read_running_script(script: Path) -> bytes | None:
    """The text of the script that is running; None if no known text matches."""
    running = [
        describe_code(frame.f_code)
        for frame, _ in traceback.walk_stack(inspect.currentframe())
        if frame.f_code.co_name == "<module>" and Path(frame.f_code.co_filename).absolute() == script
    ]
    first = read_first_text(str(script))
    if not running or script.stat().st_ctime < _read_process_start():
        return first
    for text in (first, script.read_bytes()):  # IPython's %run executes several versions in one process
        with suppress(SyntaxError):
            if describe_code(compile_text(text, str(script))) in running:
                return text
    return None


def describe_edited_modules() -> list[str]:
    """Warnings about own modules whose imported code is not the code in their files."""
    folders = [Path(folder) for folder in list_own_folders()]
    return [
        f"{file} differs from the module that this process has imported, and the imported code is used; "
        f"to use the file, call importlib.reload({module.__name__}) or restart Python"
        for module in list(_imported_sources)
        if sys.modules.get(module.__name__) is module
        if is_user_file(file := Path(str(module.__file__)), folders) and _differs_from_file(module, file)
    ]


def _differs_from_file(module: ModuleType, file: Path) -> bool:
    try:
        stored = load_source(file)
        source = _find_loaded_source(module, file)
    except (OSError, SyntaxError) as error:
        return isinstance(error, SyntaxError)
    return hash_text(source.content, file) != stored.hash_code() or not _describes_module(source, module)


def _may_be_edited(module: ModuleType) -> bool:
    """Whether a module can be compared with a text, and its file has changed since this process started."""
    if type(module.__loader__) is not SourceFileLoader:  # other loaders, such as pytest's, rewrite code
        return False
    file = Path(str(module.__file__))
    return not file.exists() or file.stat().st_ctime >= _read_process_start()


def _describes_module(source: ModuleSource, module: ModuleType) -> bool:
    """Whether a module has the code of a source."""
    if source.differences and not source.is_exact:
        return False
    return not _has_other_code(source, module, [vars(module).get(name) for name in source.defined])


def _has_other_code(source: ModuleSource, module: ModuleType, values: Iterable[object]) -> bool:
    """Whether any function, class or instance has code from another version of a module."""
    if not _may_be_edited(module):
        return False
    comparison = prepare_comparison(source.content, str(module.__file__))
    return any(map(comparison.has_other_code, values))


def _is_patched(module: ModuleType, old: ModuleSource, new: ModuleSource) -> bool:
    """Whether a module has been changed in place from one source to another."""
    if not _may_be_edited(module) or not _describes_module(new, module):
        return False
    from_old = prepare_comparison(old.content, str(module.__file__)).list_differences(old.statements, vars(module))
    from_new = prepare_comparison(new.content, str(module.__file__)).list_differences(new.statements, vars(module))
    # A constant that the caller has assigned differs from both. If both match equally well, only IPython knows.
    return from_new < from_old or (from_new == from_old and _is_autoreloaded(module))


def _is_autoreloaded(module: ModuleType) -> bool:
    """Whether IPython's `%autoreload` has handled the present file of a module."""
    try:
        reloader = sys.modules["IPython"].get_ipython().magics_manager.registry["AutoreloadMagics"]._reloader
        is_current = reloader.modules_mtimes[module.__name__] == os.stat(str(module.__file__)).st_mtime
        return bool(is_current) and module.__file__ not in reloader.failed
    except (KeyError, AttributeError):
        return False


def _read_process_start() -> float:
    """The time at which this process started; 0 if the system does not report it."""
    if not (ticks := Process.this().began):
        return 0.0
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")
