"""Finds and reads the files that users name: with ``~``, accents in any Unicode form, and gzip, bzip2 or xz."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import unicodedata
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossipsim.utils.import_path import get_import_path
from gossipsim.utils.text import did_you_mean

_OPENERS: dict[bytes, Callable[..., Any]] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ\0": lzma.open}
"""Functions that open a compressed file, by its first bytes."""


class FileError(ValueError):
    """A file that does not exist or cannot be read; the message names it."""


class ParameterError(FileError):
    """A parameter such as `target` or `encoding` does not fit a file. The message begins with its name."""


def resolve_spelling(path: str) -> str:
    """`path` as spelled on disk, with ``~`` expanded. A path that does not exist keeps its spelling.

    >>> resolve_spelling("no/such/folder")
    'no/such/folder'
    """
    expanded = os.path.expanduser(path)
    if expanded.isascii() or "\0" in expanded or os.path.lexists(expanded):
        return expanded
    resolved = Path(expanded).anchor
    for name in Path(expanded).parts[1 if resolved else 0 :]:
        child = os.path.join(resolved, name)
        if not os.path.lexists(child):
            matches = [entry for entry in list_folder(resolved) if _to_nfc(entry) == _to_nfc(name)]
            child = os.path.join(resolved, matches[0]) if matches else child
        resolved = child
    return resolved


def resolve_input_path(path: str) -> str:
    """`path` as spelled on disk, in the working directory or else next to the experiment file."""
    resolved = resolve_spelling(path)
    if "\0" in path or os.path.isabs(resolved) or os.path.exists(resolved):
        return resolved
    candidates = [resolve_spelling(os.path.join(folder, path)) for folder in get_import_path()]
    return next((candidate for candidate in candidates if os.path.isfile(candidate)), resolved)


def require_file(path: str) -> Path:
    """Finds a file; relative paths start in the working directory, or else next to the experiment file.

    Raises:
        FileError: if it does not exist, with the full path and the most similar name there.
    """
    resolved = resolve_input_path(path)
    if "\0" in path or not os.path.exists(resolved):
        raise FileError(f"there is no file {os.path.abspath(resolved)!r}{suggest_path(resolved)}")
    if os.path.isdir(resolved):
        raise FileError(f"{os.path.abspath(resolved)!r} is a folder, a file is needed")
    return Path(resolved)


def suggest_path(path: str) -> str:
    """A suggestion for a path that does not exist: the most similar name in the first missing part, or a slash."""
    if os.sep == "/" and any(character == "\\" or not character.isprintable() for character in path):
        return "; write / between folders, as Windows takes it too"
    parent, name = os.path.split(os.path.abspath(path))
    while not os.path.isdir(parent) and parent != os.path.dirname(parent):
        parent, name = os.path.split(parent)
    return did_you_mean(name, list_folder(parent))


def list_folder(folder: str | Path) -> list[str]:
    """The sorted names in a folder; none if it cannot be read."""
    try:
        return sorted(os.listdir(folder or "."))
    except OSError, ValueError:
        return []


def _to_nfc(name: str) -> str:
    return unicodedata.normalize("NFC", name)


def read_decompressed(path: Path, size: int = -1) -> bytes:
    """The content of a file, decompressed if necessary; only its first `size` bytes, if that is given.

    Raises:
        FileError: if it cannot be read.
    """
    try:
        with path.open("rb") as file:
            start = file.peek(8)
            unpack = next((opener for mark, opener in _OPENERS.items() if start.startswith(mark)), None)
            content: bytes = (unpack(file) if unpack else file).read(size)
            return content
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError) as error:
        raise FileError(f"{path} cannot be read ({error})") from None


def read_input_file(path: str, size: int = -1) -> bytes:
    """Finds a file and returns its content, as :func:`read_decompressed` does.

    Raises:
        FileError: if the file does not exist or cannot be read; the message begins with `path`.
    """
    try:
        return read_decompressed(require_file(path), size)
    except FileError as error:
        raise FileError(f"{path}: {error}") from None
