"""Code that was written for a release still finds its names, and can call them with the same arguments.

griffe reads the release from the history of git. Today's names are imported, so those in utils/aliases.py count only
if they really forward.
"""

from __future__ import annotations

import ast
import inspect
import io
import pkgutil
import re
import subprocess
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import griffe
import pytest
from griffe import ParameterKind

from gossipsim.utils.aliases import ALIASES
from tests.architecture.public_names import RELEASE

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def load_release(commit: str, folder: Path) -> griffe.Module:
    command = ["git", "archive", "--format=zip", commit, "gossipsim"]
    try:
        archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"needs a clone that has the commit {commit}")
    zipfile.ZipFile(io.BytesIO(archive)).extractall(folder)
    return griffe.load("gossipsim", search_paths=[folder], try_relative_path=False, allow_inspection=False)


def find_breaks(module: griffe.Module) -> Iterator[str]:
    """The differences that would break a user of the names in `__all__`, in this module and below it."""
    for name in map(str, module.exports or []):
        path = f"{module.path}:{name}"
        try:
            current = pkgutil.resolve_name(path)
        except (ImportError, AttributeError):
            yield f"{path} is gone"
            continue
        if name in module.members:  # lazy exports have no definition here
            yield from compare_objects(path, module.members[name], current)
    for member in module.members.values():
        if not member.is_alias and member.is_module:
            yield from find_breaks(member)


def compare_objects(path: str, released: griffe.Object | griffe.Alias, current: Any) -> Iterator[str]:
    if released.kind is griffe.Kind.FUNCTION:
        yield from compare_parameters(path, list(released.parameters), current)
    if released.kind is not griffe.Kind.CLASS:
        return
    if "__init__" in released.all_members:
        yield from compare_parameters(path, list(released.parameters)[1:], current)
    for name, member in released.all_members.items():
        is_method = member.kind is griffe.Kind.FUNCTION
        # Attributes that a constructor assigns cannot be found without an instance.
        if name.startswith("_") or not (is_method or "property" in member.labels):
            continue
        if not hasattr(current, name):
            yield f"{path}.{name} is gone"
        elif is_method:
            parameters = list(member.parameters)
            if "classmethod" in member.labels:
                del parameters[0]
            yield from compare_parameters(f"{path}.{name}", parameters, getattr(current, name))


def compare_parameters(path: str, released: list[griffe.Parameter], current: Callable[..., Any]) -> Iterator[str]:
    """Tries the longest and the shortest call that the release accepted."""
    signature = inspect.signature(current)
    unnamed = [each.name for each in released if each.kind is ParameterKind.positional_only]
    ordered = [each.name for each in released if each.kind is ParameterKind.positional_or_keyword]
    keywords = [each.name for each in released if each.kind is ParameterKind.keyword_only]
    required = [each.name for each in released if each.required and each.name in ordered + keywords]
    forwards_all = {each.kind for each in released[1:]} == {ParameterKind.var_positional, ParameterKind.var_keyword}
    if forwards_all:  # a method with (self, *args, **options) does not show which arguments it needs
        return
    try:
        signature.bind(*unnamed, **dict.fromkeys(required))
        signature.bind(*unnamed, **dict.fromkeys(ordered + keywords))
        by_position = signature.bind(*unnamed, *ordered, **dict.fromkeys(keywords)).arguments
    except TypeError as error:
        yield f"{path}: {error}"
        return
    if any(by_position.get(name, name) != name for name in ordered):
        yield f"{path}: the order of the parameters has changed"


@pytest.mark.slow
def test_released_names_still_work(tmp_path: Path) -> None:
    release = load_release(RELEASE, tmp_path)
    assert "run" in release.exports
    breaks = list(find_breaks(release))
    assert not breaks, "\n".join(breaks)
    merged = str(release["utils.aliases._MERGED"].value)
    text = str(release["utils.aliases.ALIASES"].value)
    released_aliases = ast.literal_eval(re.sub(r"(\*\*|None: )_MERGED", merged.strip("{}"), text))
    assert released_aliases.keys() - ALIASES.keys() == set()


RELEASED_TEXTWRAP = """
__all__ = ["dedent", "fill", "indent", "shorten", "unwrap", "TextWrapper"]
def dedent(text): ...
def fill(width, text): ...
def indent(text, prefix, predicate=None, *, tabs=False): ...
def shorten(text, width=70): ...
def unwrap(text): ...
def internal(): ...
class TextWrapper:
    def __init__(self, width=70): ...
    def wrap(self, text): ...
    def justify(self, text): ...
"""


def test_breaks_are_found_in_an_invented_release_of_textwrap(tmp_path: Path) -> None:
    release = griffe.visit("textwrap", tmp_path / "textwrap.py", RELEASED_TEXTWRAP)
    assert list(find_breaks(release)) == [
        "textwrap:fill: the order of the parameters has changed",
        "textwrap:indent: got an unexpected keyword argument 'tabs'",
        "textwrap:shorten: missing a required argument: 'width'",
        "textwrap:unwrap is gone",
        "textwrap:TextWrapper.justify is gone",
    ]
