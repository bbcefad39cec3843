"""Text corpora: a file, the files of a folder, or the help topics that are part of Python."""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from gossipsim.utils.files.paths import FileError, read_decompressed, resolve_spelling

_PROBE_BYTES = 1 << 16
"""Number of bytes searched for a zero, which no text contains."""

_BINARY_SIGNATURES = (b"PK\x03\x04", b"%PDF", b"\xff\xd8\xff", b"{\\rtf")
"""First bytes of archives and Word files, PDF, JPEG and RTF."""

HELP_TOPICS = "pydoc_data.topics"
"""The default corpus: 81 help topics with 599,000 characters in Python 3.14."""


def read_texts(path: str | None) -> dict[str, bytes]:
    """Texts by name, in order: of a file, of all files below a folder, or (None) the help topics.

    Raises:
        FileError: if there is no text.
    """
    if path is None:
        from pydoc_data import topics

        return {name: text.encode() for name, text in sorted(topics.topics.items())}
    root = Path(resolve_spelling(path))
    if not root.exists():
        raise FileError(f"there is no file or folder {root.absolute()}")
    files = [root] if root.is_file() else sorted(file for file in root.rglob("*") if _is_visible_file(file, root))
    texts = {file.relative_to(root).as_posix() if file != root else file.name: _read_text(file, root) for file in files}
    if not any(texts.values()):
        raise FileError(f"{root} has no text in it")
    return {name: text for name, text in texts.items() if text}


def _read_text(file: Path, root: Path) -> bytes:
    """The text of a file, decompressed, and in UTF-8 if it is marked as another Unicode encoding.

    Binary files in a folder, such as images, count as empty.

    Raises:
        FileError: if the file cannot be read, or was named explicitly and is not text.
    """
    content = read_decompressed(file)
    encoding = json.detect_encoding(content)
    if not encoding.startswith("utf-8"):
        with suppress(UnicodeDecodeError):
            content = content.decode(encoding).removeprefix("\ufeff").encode()
    if b"\0" not in content[:_PROBE_BYTES] and not content.startswith(_BINARY_SIGNATURES):
        return content
    if file != root:
        return b""
    raise FileError(f"{file} is not text: save it as .txt")


def _is_visible_file(file: Path, folder: Path) -> bool:
    return file.is_file() and not any(part.startswith(".") for part in file.relative_to(folder).parts)


def hash_texts(path: str | None) -> str | None:
    """The SHA-256 of names and contents; None if they cannot be read, which :func:`read_texts` reports."""
    files = [] if path is None else [root := Path(resolve_spelling(path)), *sorted(root.rglob("*"))]
    stamp = tuple((str(file), file.stat().st_size, file.stat().st_mtime_ns) for file in files if file.is_file())
    return _hash_texts_cached(path, stamp)


@lru_cache(maxsize=64)
def _hash_texts_cached(path: str | None, _: tuple[tuple[str, int, int], ...]) -> str | None:
    try:
        texts = read_texts(path)
    except FileError:
        return None
    digest = hashlib.sha256()
    for name, text in texts.items():
        digest.update(f"{name}\0{len(text)}\0".encode() + text)
    return digest.hexdigest()
