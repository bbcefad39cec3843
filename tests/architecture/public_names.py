"""The last release, and the documented members of a class."""

from __future__ import annotations

import inspect
import re

RELEASE = "ee5af8e"
"""The commit of the last release. Its aliases have the names of the earlier ones."""


def list_documented_members(cls):
    """The attributes in the docstring of a class, and its own public methods. The site's tests look for them, too."""
    attributes = re.findall(r"^ {4}(\w+): ", inspect.getdoc(cls).partition("Attributes:")[2], re.MULTILINE)
    texts = {name: member.__doc__ for name, member in vars(cls).items() if inspect.isfunction(member)}
    methods = [name for name, text in texts.items() if text and not text.startswith("Deprecated")]
    return [name for name in (*attributes, *methods) if not name.startswith("_")]
