"""The folder for files that can be downloaded or computed again."""

import os
from pathlib import Path


def get_cache_folder() -> Path:
    """The user's cache of gossipsim; not created here."""
    return Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "gossipsim")
