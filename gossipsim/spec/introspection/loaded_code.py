"""Finds the text of the code that is running, which differs from its file after an edit without a reload.

The text of a module is the one that was read at its last import or reload.
"""

from __future__ import annotations

import inspect
import os
import sys
import traceback
import warnings
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from weakref import WeakKeyDictionary

from gossipsim.spec.introspection.bytecode import describe_instructions
from gossipsim.spec.introspection.module_source import ModuleSource, hash_text, load_source, parse_source
from gossipsim.utils.import_path import is_project_file, list_own_folders
from gossipsim.utils.imported_texts import get_imported_text, read_first_text
from gossipsim.utils.named_warnings import WarningText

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
    try:
        if _is_autoreloaded(module):  # it patches functions in place, without an import
            source = load_source(file)
        elif source is None or spec is not getattr(module, "__spec__", None):
            text = get_imported_text(module)
            source = load_source(file) if text is None else parse_source(text, readable=True)
    except SyntaxError:  # a reload that fails has replaced the spec, but none of the code
        if source is None:
            raise
    _imported_sources[module] = getattr(module, "__spec__", None), source
    return source


def _is_autoreloaded(module: ModuleType) -> bool:
    """Whether IPython's `%autoreload` has handled the present file of a module."""
    try:
        reloader = sys.modules["IPython"].get_ipython().magics_manager.registry["AutoreloadMagics"]._reloader
        is_current = reloader.modules_mtimes[module.__name__] == os.stat(str(module.__file__)).st_mtime
        return bool(is_current) and module.__file__ not in reloader.failed
    except KeyError, AttributeError, OSError:
        return False


def read_running_text(module: ModuleType) -> bytes | None:
    """The text of an imported module; None if it is not known."""
    with suppress(OSError, SyntaxError):
        return _find_loaded_source(module, Path(str(module.__file__))).content
    return None


def read_running_script(script: Path) -> bytes | None:
    """The text of the script that is running; None if no known text matches."""
    running = [
        describe_instructions(frame.f_code)
        for frame, _ in traceback.walk_stack(inspect.currentframe())
        if frame.f_code.co_name == "<module>" and Path(frame.f_code.co_filename).absolute() == script
    ]
    first = read_first_text(str(script))
    if not running:
        return first
    loader = SourceFileLoader("", str(script))
    for text in (first, script.read_bytes()):  # IPython's %run executes several versions in one process
        with suppress(SyntaxError), warnings.catch_warnings(action="ignore"):  # Python has shown them already
            if describe_instructions(loader.source_to_code(text, script)) in running:  # never executed
                return text
    return None


def describe_edited_modules() -> list[str]:
    """Warnings about own modules whose imported code is not the code in their files."""
    folders = [Path(folder) for folder in list_own_folders()]
    return [
        WarningText(
            "edited-code",
            f"{file} differs from the module that this process has imported, and the imported code is used; "
            f"to use the file, call importlib.reload({module.__name__}) or restart Python",
        )
        for module in list(_imported_sources)
        if sys.modules.get(module.__name__) is module
        if is_project_file(file := Path(str(module.__file__)), folders) and _differs_from_file(module, file)
    ]


def _differs_from_file(module: ModuleType, file: Path) -> bool:
    try:
        stored = load_source(file)
        source = _find_loaded_source(module, file)
    except (OSError, SyntaxError) as error:
        return isinstance(error, SyntaxError)
    return hash_text(source.content, file) != stored.hash_code()
