"""Data sets in MNIST's layout: four files in the IDX format, under their usual names.

They are searched in ``NAME/raw``, as written by torchvision, in ``NAME``, ``raw`` and the folder itself, as
``train-images-idx3-ubyte``, ``train-images.idx3-ubyte`` or ``emnist-digits-train-images-idx3-ubyte.gz``, packed or not.
"""

from __future__ import annotations

import hashlib
import math
import os
import re
from functools import lru_cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from gossipsim.utils.cache_folder import get_cache_folder
from gossipsim.utils.files.paths import FileError, list_folder, read_decompressed, resolve_spelling

AS_PUBLISHED = "as published"
"""Used instead of the SHA-256 of a published data set."""

IDX_PARTS = ("train-images", "train-labels", "t10k-images", "t10k-labels")

PUBLISHED_MD5 = {
    "MNIST": (
        "6bbc9ace898e44ae57da46a324031adb",
        "a25bea736e30d166cdddb491f175f624",
        "2646ac647ad5339dbf082846283269ea",
        "27ae3e4e09519cfbb04c329615203637",
    ),
    "FashionMNIST": (
        "f4a8712d7a061bf5bd6d2ca38dc4d50a",
        "9018921c3c673c538a1fc5bad174d6f9",
        "8181f5470baa50b63fa0f6fddb340f0a",
        "15d484375f8d13e6eb1aabb0c3f46965",
    ),
}
"""MD5 sums of the published files, decompressed, in the order of :data:`IDX_PARTS`."""

_PUBLISHED_SIZES = (47_040_016, 60_008, 7_840_016, 10_008)

_FILE_NAME = re.compile(r"(.*?)-?(train|t10k|test)-(images|labels)(?:-idx\d)?(?:-u?byte)?(?:-\d+)?(?:-gz)?")

_DTYPES = {8: ">u1", 9: ">i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}
"""By the third byte of a file."""


def get_data_root(root: str | Path | None) -> Path:
    """`root`, else the environment's GOSSIPSIM_DATA, else a cache folder; not created here."""
    folder = root or os.environ.get("GOSSIPSIM_DATA")
    if folder:
        return Path(resolve_spelling(str(folder)))
    return get_cache_folder()


def find_idx_files(name: str, root: Path, only: str | None = None) -> dict[str, Path] | None:
    """The files of a data set by :data:`IDX_PARTS`; None if some are missing.

    Args:
        only: prefix of the file names, for folders with several data sets.

    Raises:
        FileError: if a folder has several data sets and `only` is None.
    """
    for folder in _list_candidate_folders(name, root):
        sets: dict[str, dict[str, Path]] = {}
        for entry in sorted(_list_paths(folder), key=lambda entry: (len(entry.name), entry.name)):
            parsed = _parse_file_name(entry.name)
            candidates = _list_paths(entry) if parsed and entry.is_dir() else [entry]  # archives may make one for each
            files = [path for path in candidates if _parse_file_name(path.name) == parsed and path.is_file()]
            if parsed and files:
                sets.setdefault(parsed[0], {}).setdefault(parsed[1], files[0])
        complete = {prefix: files for prefix, files in sets.items() if len(files) == len(IDX_PARTS)}
        if only is not None:
            if only in complete:
                return complete[only]
            continue
        if "" in complete:
            return complete[""]
        if len(complete) > 1:
            raise FileError(f"{folder} has several data sets ({', '.join(sorted(complete))}): keep one in each folder")
        if complete:
            return next(iter(complete.values()))
    return None


def _list_candidate_folders(name: str, root: Path) -> list[Path]:
    """Folders below `root` that may contain a data set, the most likely first."""
    namesakes = [
        path for path in _list_paths(root) if path.is_dir() and _keep_letters(path.name) == _keep_letters(name)
    ]
    return [folder for base in (root / name, *namesakes, root) for folder in (base / "raw", base) if folder.is_dir()]


def _keep_letters(name: str) -> str:
    return re.sub("[^a-z]", "", name.lower())


def _list_paths(folder: Path) -> list[Path]:
    return [folder / name for name in list_folder(folder)]


def _parse_file_name(name: str) -> tuple[str, str] | None:
    """The prefix of a file's name ("" for most data sets), and which of :data:`IDX_PARTS` it is."""
    match = _FILE_NAME.fullmatch(re.sub("[^a-z0-9]+", "-", name.lower()).strip("-"))
    if match is None:
        return None
    return match[1], f"{'train' if match[2] == 'train' else 't10k'}-{match[3]}"


def is_published(name: str, part: str, content: bytes) -> bool | None:
    """Whether a file equals the published one of the data set `name`; None if its size differs."""
    index = IDX_PARTS.index(part)
    if len(content) != _PUBLISHED_SIZES[index]:
        return None
    return hashlib.md5(content, usedforsecurity=False).hexdigest() == PUBLISHED_MD5[name][index]


def read_idx(path: Path, content: bytes) -> NDArray[np.generic]:
    """Reads an IDX file: 0, 0, data type, number of dimensions, size of each, values.

    Raises:
        FileError: if it is not one.
    """
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] not in _DTYPES or not content[3]:
        raise FileError(f"{path} is not an IDX file (the MNIST format); it starts with {content[:8]!r}")
    data_type, dimensions = np.dtype(_DTYPES[content[2]]), content[3]
    begin = 4 + 4 * dimensions
    shape = tuple(np.frombuffer(content[4:begin].ljust(4 * dimensions, b"\0"), dtype=">u4").astype(int).tolist())
    expected, actual = math.prod(shape) * data_type.itemsize, max(len(content) - begin, 0)
    if expected != actual:
        sizes = " x ".join(map(str, shape))
        raise FileError(
            f"{path} is damaged: its header announces {sizes} values, {expected} bytes, but {actual} follow"
        )
    return np.frombuffer(content, dtype=data_type, offset=begin).reshape(shape)


def hash_dataset(name: str, root: str | Path | None) -> str:
    """The SHA-256 of a data set, or :data:`AS_PUBLISHED`, which is downloaded if there are no files."""
    try:
        files = find_idx_files(name, get_data_root(root))
        if files is None:
            return AS_PUBLISHED
        statuses = [(path, path.stat()) for path in (files[part] for part in IDX_PARTS)]
        return _hash_dataset_cached(
            name, *((str(path), status.st_size, status.st_mtime_ns) for path, status in statuses)
        )
    except OSError, FileError:  # reported when the data are read
        return AS_PUBLISHED


@lru_cache(maxsize=64)
def _hash_dataset_cached(name: str, *files: tuple[str, int, int]) -> str:
    contents = [read_decompressed(Path(path)) for path, _, _ in files]
    if all(is_published(name, part, content) for part, content in zip(IDX_PARTS, contents, strict=True)):
        return AS_PUBLISHED
    return hashlib.sha256(b"".join(hashlib.sha256(content).digest() for content in contents)).hexdigest()
