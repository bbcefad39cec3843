"""Hides the absolute paths of a machine in results that leave it."""

import hashlib
import os
import re
from typing import Any

# A root and one folder. Without the folder, units such as "MB /s" would count as paths.
_START = r"(?:(?:file://|~)?/[\w.@+-]+/|[A-Za-z]:[\\/]|\\\\[\w.-]+\\)"
_IN_TEXT = re.compile(
    rf"""(?<=["']){_START}[^"'\n]*(?=["'])"""  # only quotes show that a space belongs to a path
    rf"""|(?<![\w/\\.>)\]}}*!~]){_START}[^\s"'`,;:()\[\]]*"""
)
_WHOLE = re.compile(rf"([a-z]{{2,}}:)??({_START}[^\n:]*)")  # inputs.json has names such as "file:PATH"
_DIGEST = re.compile(r"<[0-9a-f]{8}>/")


def hide_paths(value: Any) -> Any:
    """A JSON value in which each absolute path has a digest in place of its folder. Idempotent.

    Different paths stay different, so the cells of a sweep over files are not merged.
    """
    if isinstance(value, dict):
        return {hide_paths(name): hide_paths(element) for name, element in value.items()}
    if isinstance(value, list):
        return [hide_paths(element) for element in value]
    if not isinstance(value, str) or ("/" not in value and "\\" not in value):
        return value
    whole = _WHOLE.fullmatch(value)
    if whole and " -" not in value and " /" not in value:  # these would be arguments of a command
        return (whole[1] or "") + _hide_folder(whole[2])
    return _IN_TEXT.sub(lambda match: _hide_folder(match[0]), value)


def drop_folders(value: Any) -> Any:
    """Like :func:`hide_paths`, but each path becomes the name of its file.

    >>> drop_folders({"path": "/data/a.csv"}), drop_folders("/data/studies/study.json:29: lr: too large")
    ({'path': 'a.csv'}, 'study.json:29: lr: too large')
    """
    if isinstance(value, dict):
        return {drop_folders(name): drop_folders(element) for name, element in value.items()}
    if isinstance(value, list):
        return [drop_folders(element) for element in value]
    return _DIGEST.sub("", hide_paths(value)) if isinstance(value, str) else value


def hide_paths_in_code(source: str) -> str:
    """Like :func:`hide_paths`, but only below top-level folders of this machine: ``a /b/c`` may be a division."""

    def hide(match: re.Match[str]) -> str:
        start = re.match(_START, match[0].removeprefix("file://"))
        if start and os.path.isdir(os.path.expanduser(start[0])) and match[0] != os.devnull:
            return _hide_folder(match[0])
        return match[0]

    return _IN_TEXT.sub(hide, source)


def _hide_folder(path: str) -> str:
    folder, _, name = path.replace("\\", "/").rstrip("/").rpartition("/")
    if folder.endswith(("/home", "/Users")):  # the name is the user's
        folder = path
        name = ""
    return f"<{hashlib.sha256(folder.encode(errors='backslashreplace')).hexdigest()[:8]}>/{name}"
