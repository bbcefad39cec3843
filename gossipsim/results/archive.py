"""The format of a study in one file, and its unpacking. An archive is not trusted.

It is a zip file with the configurations, env.json, `RECORDS` and, on request, code/. Zip compresses each member
separately, while runs have most of their text in common. So resolved.json and the files of all runs are in one member.
"""

import atexit
import hashlib
import io
import json
import lzma
import os
import re
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path, PureWindowsPath

from gossipsim.results.manifest import INPUTS, RUN_RECORD
from gossipsim.utils.write_errors import wrap_write_errors

FORMAT = 1
MAX_BYTES = 256 << 20  # packed or unpacked
MAX_FILES = 100_000  # with folders

RECORDS = "records.json.xz"
"""Holds {"format": 1, "files": {file name: {folder: text}}}."""

RUN_FILES = (RUN_RECORD, "summary.json", "history.jsonl", "steps.jsonl", "timing.jsonl")
"""Never parameters.npz: without it, `run.model()` stops before it imports anything."""

_READ_FILES = (*RUN_FILES, INPUTS)  # archives up to version 0.7.0 have inputs.json
_MEMBER = re.compile(r"(config(_\d+)?|env)\.json|code(_\d+)?(/[^/]+){1,32}")
_RECORD = re.compile(rf"resolved\.json|runs/([^/]+/){{5}}({'|'.join(map(re.escape, _READ_FILES))})")
_LITTER = re.compile(r"^__MACOSX/|(^|/)(\.DS_Store|Thumbs\.db|desktop\.ini)$")  # of file managers

_unpacked: dict[str, Path] = {}  # by the digest of the archive


def encode_archive(files: Mapping[str, bytes]) -> bytes:
    """The archive of these files, by relative path. Equal files give equal bytes.

    Raises:
        ValueError: if :func:`unpack_archive` would refuse it.
    """
    _check_names(files)
    members = {}
    records: dict[str, dict[str, str]] = {}
    for path, content in files.items():
        if _RECORD.fullmatch(path):
            folder, _, name = path.rpartition("/")
            records.setdefault(name, {})[folder] = content.decode()
        else:
            members[path] = content
    text = json.dumps({"format": FORMAT, "files": records}).encode()
    _check_size(len(text))
    # pb=0: text has no alignment.
    members[RECORDS] = lzma.compress(text, filters=[{"id": lzma.FILTER_LZMA2, "pb": 0}])
    _check_size(len(text) + sum(map(len, members.values())))
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for path, content in members.items():
            member = zipfile.ZipInfo(path)
            member.external_attr = 0o644 << 16
            archive.writestr(member, content, zipfile.ZIP_DEFLATED)
    return buffer.getvalue()


def unpack_archive(path: Path) -> Path:
    """The experiment in an archive, in a temporary folder that is removed when the process ends.

    Raises:
        ValueError: if it is damaged, too large, or has files that do not belong to a study. Nothing is written then.
    """
    try:
        _check_size(path.stat().st_size)
        content = path.read_bytes()
        digest = hashlib.sha256(content).hexdigest()
        if digest in _unpacked and _unpacked[digest].is_dir():
            return _unpacked[digest]
        files = _decode_archive(content)
    except (zipfile.BadZipFile, lzma.LZMAError, zlib.error, EOFError, OSError, RuntimeError, ValueError) as error:
        raise ValueError(f"{path}: cannot read this archive: {error}") from None
    except LookupError, TypeError, AttributeError:
        raise ValueError(f"{path}: not an archive of `gossipsim export DIR -o study.zip`") from None
    temporary = Path(tempfile.mkdtemp(prefix="gossipsim-"))
    atexit.register(_remove_folder, temporary, os.getpid())
    write_files(files, temporary / path.name)
    _unpacked[digest] = temporary / path.name
    return _unpacked[digest]


def is_from_archive(path: Path) -> bool:
    """Whether a path is in an experiment that :func:`unpack_archive` has returned."""
    return any(path.is_relative_to(folder) for folder in _unpacked.values())


def write_files(files: Mapping[str, bytes], folder: Path) -> None:
    """Writes plain files, never links, by their paths relative to a folder."""
    with wrap_write_errors(folder):
        for name, content in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def _remove_folder(folder: Path, owner: int) -> None:
    if os.getpid() == owner:  # forks inherit exit handlers
        shutil.rmtree(folder, ignore_errors=True)


def _decode_archive(content: bytes) -> dict[str, bytes]:
    files = {}
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        if RECORDS not in archive.namelist() and any(name.endswith(f"/{RECORDS}") for name in archive.namelist()):
            raise ValueError("it was unpacked and zipped again, with a folder around its files; use the original file")
        archive.getinfo(RECORDS)  # other zip files end here
        members = [member for member in archive.infolist() if not (member.is_dir() or _LITTER.search(member.filename))]
        size = sum(member.file_size for member in members)
        _check_size(size)
        for member in members:
            # For other methods, zipfile decompresses without a limit, whatever size a member declares.
            if member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                raise ValueError(f"{member.filename!r} has an unsupported compression")
            with archive.open(member) as file:
                files[member.filename] = file.read(member.file_size)
    decompressor = lzma.LZMADecompressor(lzma.FORMAT_XZ, memlimit=128 << 20)
    text = decompressor.decompress(files.pop(RECORDS), max_length=MAX_BYTES - size + 1)
    _check_size(size + len(text))
    records = json.loads(text)
    if records["format"] != FORMAT:
        raise ValueError(f"it has format {records['format']!r}, and this version reads {FORMAT}; upgrade gossipsim")
    for name, by_folder in records["files"].items():
        if name not in ("resolved.json", *_READ_FILES):
            raise ValueError(f"{name!r} is not a file of a study")
        for folder, record in by_folder.items():
            files[f"{folder}/{name}" if folder else name] = record.encode()
    _check_names(files)
    listed = [f"{row['directory']}/run.json" for row in json.loads(files["resolved.json"])["runs"]]
    _check_names(dict.fromkeys(listed, b""))
    if len(set(listed)) < len(listed):  # each would be read again, beyond the limit of size
        raise ValueError("it lists a run twice")
    return files


def _check_size(size: int) -> None:
    if size > MAX_BYTES:
        raise ValueError(f"the study is larger than the limit of {MAX_BYTES >> 20} MiB for archives")


def _check_names(files: Mapping[str, bytes]) -> None:
    folders: set[str] = set()
    for path in files:
        parts = path.split("/")
        is_known = _MEMBER.fullmatch(path) or _RECORD.fullmatch(path)
        if not is_known or not all(map(_is_plain_name, parts)):
            raise ValueError(f"{path!r} is not a file of a study")
        folders.update("/".join(parts[:end]) for end in range(1, len(parts)))
        if len(files) + len(folders) > MAX_FILES:
            raise ValueError(f"the study exceeds the limit of {MAX_FILES:,} files and folders for archives")
    if not folders.isdisjoint(files):
        raise ValueError("a file has the name of a folder")


def _is_plain_name(name: str) -> bool:
    """Whether a component of a path stays in its folder. Windows ignores dots and spaces at the end."""
    if os.name == "nt" and PureWindowsPath(name).is_reserved():
        return False
    return bool(re.fullmatch(r"[^\\:\x00-\x1f]{1,255}(?<![. ])", name))
