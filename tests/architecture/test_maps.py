"""A folder with more than twenty files lists them by subject, in the docstring of its `__init__.py`."""

import ast
import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "gossipsim"
MAX_FILES_WITHOUT_MAP = 20
LARGE_FOLDERS = sorted(
    file.parent for file in PACKAGE.rglob("__init__.py") if len(list(file.parent.glob("*.py"))) > MAX_FILES_WITHOUT_MAP
)


@pytest.mark.parametrize("folder", LARGE_FOLDERS, ids=lambda folder: folder.name)
def test_map_lists_each_file_and_folder_once(folder: Path) -> None:
    docstring = ast.get_docstring(ast.parse((folder / "__init__.py").read_text()), clean=False)
    listed = re.findall(r"^ {4}(\w+/?) {2,}\S", docstring, re.MULTILINE)
    files = [file.stem for file in folder.glob("*.py") if file.stem != "__init__"]
    folders = [f"{file.parent.name}/" for file in folder.glob("*/__init__.py")]
    assert sorted(listed) == sorted(files + folders)
