"""Files of tokens: ``.npy``, or ``.bin`` as nanoGPT and llm.c write them. A list or a pattern names several shards."""

from __future__ import annotations

import glob
import hashlib
import os
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossipsim.spec.config.input_files import hash_file, hash_files
from gossipsim.utils.files.paths import FileError, resolve_spelling
from gossipsim.world.shared_memory import map_file, unmap_memory

Tokens = NDArray[Any]
CorpusPaths = str | Sequence[str]
"""A path, a pattern such as ``train_*.bin``, or a list of them."""

SUFFIXES = (".bin", ".npy")


def names_shards(source: CorpusPaths | None) -> bool:
    """Whether it is a list or a pattern. A path that exists is not a pattern."""
    if not isinstance(source, str):
        return source is not None
    return glob.has_magic(source) and not os.path.exists(resolve_spelling(source))


def list_files(source: CorpusPaths) -> list[str]:
    """The paths that it names, with the matches of a pattern in alphabetical order. One without a match stays."""
    if not isinstance(source, str):
        return [path for entry in source for path in list_files(os.fspath(entry))]
    if not names_shards(source):
        return [source]
    return sorted(glob.glob(os.path.expanduser(source), recursive=True)) or [source]


def has_tokens(source: CorpusPaths | None) -> bool:
    """Whether it names files of tokens, rather than texts.

    Raises:
        FileError: A list or a pattern names no file, or one of another kind.
    """
    if source is None:
        return False
    paths = list_files(source)
    if not paths:
        raise FileError("the list of token files is empty")
    if unmatched := next(filter(names_shards, paths), None):
        raise FileError(f"no file matches {os.path.abspath(os.path.expanduser(unmatched))}")
    others = [path for path in paths if Path(path).suffix.lower() not in SUFFIXES]
    if others and names_shards(source):
        raise FileError(
            f"a list or a pattern takes only .bin and .npy files, not {others[0]}; for texts, name a folder"
        )
    return not others


def hash_shards(source: CorpusPaths) -> str:
    """The SHA-256 of the names and contents of its files."""
    return hashlib.sha256(repr(hash_files(list_files(source))).encode()).hexdigest()


def map_shards(source: CorpusPaths) -> dict[str, Tokens]:
    """The tokens of each file by its name, or by its path if names repeat.

    Raises:
        FileError: A file is named twice, or cannot be read.
    """
    paths = list_files(source)
    if repeated := next((path for path in paths if paths.count(path) > 1), None):
        raise FileError(f"{repeated} is named twice")
    names = [Path(path).name for path in paths]
    return dict(zip(names if len(set(names)) == len(names) else paths, map(_map_token_file, paths), strict=True))


def refer_to_file(tokens: Tokens) -> object:
    """For the tokens of a whole mapped file, a stand-in whose copies map it again; other tokens as they are."""
    if isinstance(tokens, np.memmap) and tokens.filename is not None:  # a slice is a plain array
        return _FileReference(str(tokens.filename))
    return tokens


@dataclass(frozen=True)
class _FileReference:
    path: str

    def __reduce__(self) -> tuple[Any, ...]:
        return _map_again, (self.path, hash_file(self.path))


def _map_again(path: str, sha256: str | None) -> Tokens:
    """The digest makes keys and checksums depend on the content."""
    return _map_token_file(path)


def find_shared_files(first: CorpusPaths, second: CorpusPaths) -> list[str]:
    """The files of the first source that the second one names too."""
    of_second = {os.path.realpath(resolve_spelling(path)) for path in list_files(second)}
    return [path for path in list_files(first) if os.path.realpath(resolve_spelling(path)) in of_second]


def advise_on_skipped_tokens(path: str | None) -> str | None:
    """For a folder with files of tokens, the pattern that reads them."""
    if path is None or not (folder := Path(resolve_spelling(path))).is_dir():
        return None
    files = sorted(file for suffix in SUFFIXES for file in folder.rglob(f"*{suffix}") if _is_readable(file))
    if not files:
        return None
    example = next((file for file in files if "train" in file.name), files[0])
    pattern = example.with_name(("*train*" if "train" in example.name else "*") + example.suffix)
    return f'a folder is read as texts, so {example.name} is skipped; for its tokens, pass the pattern "{pattern}"'


def _is_readable(file: Path) -> bool:
    try:
        _map_token_file(str(file))
    except OSError, ValueError, EOFError:
        return False
    return True


class _MappedFile:
    """The bytes of a file, read-only, for `numpy.asarray`. They stay mapped while an array uses them.

    A map of numpy keeps its file open, and a corpus can have more shards than a process may open files.
    """

    def __init__(self, file: Path) -> None:
        with file.open("rb") as stream:
            size = os.fstat(stream.fileno()).st_size
            address = map_file(stream.fileno(), 0, size, writable=False)
        self.__array_interface__ = {"version": 3, "shape": (size,), "typestr": "|u1", "data": (address, True)}
        weakref.finalize(self, unmap_memory, address, size).atexit = False  # a thread may still read at exit


def _map_token_file(path: str) -> Tokens:
    """Tokens from a file, memory-mapped. The file does not stay open, and their `filename` maps them again."""
    file = Path(resolve_spelling(path))
    if not file.is_file():
        raise FileError(f"{file.absolute()} does not exist")
    opened = _open_npy_tokens(file) if _is_npy(file) else _open_binary_tokens(file)
    content = np.asarray(_MappedFile(file))[opened.offset : opened.offset + opened.nbytes]
    tokens: np.memmap[Any, Any] = content.view(opened.dtype).view(np.memmap)
    # A link stands for its target, unless that has another suffix, which decides the format.
    target = file.resolve()
    vars(tokens)["filename"] = str(target if _is_npy(target) == _is_npy(file) else file.absolute())
    return tokens


def _is_npy(file: Path) -> bool:
    return file.suffix.lower() == ".npy"


def _open_npy_tokens(file: Path) -> np.memmap[Any, Any]:
    tokens: np.memmap[Any, Any] = np.load(file, mmap_mode="r", allow_pickle=False)
    if tokens.ndim != 1 or tokens.dtype.kind not in "iu":
        raise FileError(f"{file} has {tokens.dtype} of shape {tokens.shape}; tokens must be integers in one dimension")
    return tokens


_LLM_C_DTYPES = {20240520: "<u2", 20240801: "<u4"}
"""Type of the tokens by the magic number of a file of llm.c: for GPT-2 and for Llama 3."""

_MAX_HIGH_HALF = 16
"""Upper bound of the high half of a 32-bit token, for a vocabulary of up to a million."""

_HEADER_WORDS = 256
"""Length of such a file's header in 32-bit integers. The third one is the number of tokens."""


def _are_halves(low: np.ndarray[Any, Any], high: np.ndarray[Any, Any]) -> bool:
    """Whether the even and the odd tokens are parts of wider ones. In a real text, both have the same range."""
    if not high.any():
        return bool(low.any())
    return bool(high.max() < _MAX_HIGH_HALF <= low.max() >> 4)


def _open_binary_tokens(file: Path) -> np.memmap[Any, Any]:
    """The tokens in a binary file, with or without the header of llm.c.

    Raises:
        FileError: The file is truncated, or contains other numbers.
    """
    size = file.stat().st_size
    header = np.fromfile(file, dtype="<i4", count=_HEADER_WORDS)
    dtype = _LLM_C_DTYPES.get(int(header[0])) if len(header) == _HEADER_WORDS else None
    if dtype is not None:
        count = int(header[2])
        width = np.dtype(dtype).itemsize
        token_bytes = size - 4 * _HEADER_WORDS
        available = token_bytes // width
        if count > available:
            raise FileError(f"{file} is truncated: its header declares {count} tokens, but {available} follow")
        if count < available and token_bytes in (4 * count, 8 * count):  # any other surplus may be padding
            raise FileError(
                f"{file} has the size of {count} tokens of {8 * token_bytes // count} bits, but its header declares "
                f"{8 * width} bits; save them as .npy"
            )
        return np.memmap(file, dtype=dtype, mode="r", offset=4 * _HEADER_WORDS, shape=(count,))
    if size % 2:
        raise FileError(f"{file} has {size} bytes, which is not a multiple of the 2 bytes per token")
    tokens = np.memmap(file, dtype="<u2", mode="r")
    low, high = tokens[: 1 << 20 : 2], tokens[1 : 1 << 20 : 2]
    if len(tokens) % 2 == 0 and size and _are_halves(low, high):
        raise FileError(
            f"{file} seems to contain 32-bit tokens or wider ones, but .bin files have 16-bit tokens; save them as .npy"
        )
    return tokens
