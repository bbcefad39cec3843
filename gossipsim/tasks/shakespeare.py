"""Tiny Shakespeare: 1.1 million characters of Shakespeare's plays, which are in the public domain.

Source: Andrej Karpathy, github.com/karpathy/char-rnn, the file data/tinyshakespeare/input.txt.
"""

from __future__ import annotations

import hashlib
import urllib.request
from pathlib import Path

from gossipsim.spec.built import notes_state
from gossipsim.spec.ranges import PositiveInt, ProperFraction
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.downloads import MissingDataError, ensure_dataset
from gossipsim.tasks.text import TextTask
from gossipsim.utils.files.idx import get_data_root

FILE = "tinyshakespeare/input.txt"
URL = f"https://raw.githubusercontent.com/karpathy/char-rnn/6f9487a6fe5b420b7ca9afb0d7c078e37c1d1b4e/data/{FILE}"
SHA256 = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"


@notes_state
@keeps_arguments
@checked
class ShakespeareTask(TextTask):
    """Next-character prediction on Tiny Shakespeare, which has 65 different characters.

    The text is cut into contiguous parts, which :class:`gossipsim.data.ByGroup` assigns to nodes. The end of each part
    is held out.

    Args:
        root: Folder with ``tinyshakespeare/input.txt``. Default: the environment variable GOSSIPSIM_DATA, or a cache
            folder. A missing file is downloaded.
        context: Context length in characters.
        parts: Number of parts.
        test: Fraction of each part for the test set.
        val: Fraction of each part for the validation set.

    Raises:
        MissingDataError: The file is missing and cannot be downloaded, or differs from the published one.
    """

    def __init__(
        self,
        root: str | None = None,
        context: PositiveInt = 64,
        parts: PositiveInt = 8,
        test: ProperFraction = 0.05,
        val: ProperFraction = 0.05,
    ) -> None:
        folder = get_data_root(root)
        ensure_dataset("tinyshakespeare", folder, lambda folder: (folder / FILE).is_file(), _download_text, URL)
        if not _is_published((folder / FILE).read_bytes()):
            raise MissingDataError(f"root: {folder / FILE} differs from {URL}; for your own text, use TextTask")
        super().__init__(str(folder / FILE), context, "characters", test, val, groups=parts)

    @staticmethod
    def inputs(*_: object, **__: object) -> dict[str, str]:
        """Nothing: the text is always the published one."""
        return {}


def _download_text(folder: Path) -> None:
    with urllib.request.urlopen(URL) as response:
        content = response.read()
    if not _is_published(content):
        raise ValueError(f"{URL} does not have the expected SHA-256")
    (folder / FILE).parent.mkdir(exist_ok=True)
    (folder / FILE).write_bytes(content)


def _is_published(content: bytes) -> bool:
    return hashlib.sha256(content).hexdigest() == SHA256
