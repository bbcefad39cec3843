"""The study that the guides "Sweep and tune" and "Read results" follow."""

import re
import runpy
import shutil
from pathlib import Path

import pytest

from tests.docs.blocks import ROOT, blocks

GUIDES = [ROOT / "docs" / "experiments.md", ROOT / "docs" / "results.md"]


def list_outputs(page):
    """The words of each output. Numbers depend on the processor, and so do the candidates that `widen` adds."""
    texts = [re.sub("; candidates .*", ".", block.text) for block in blocks(page) if block.title == "Output"]
    return [re.sub(r"-?\d[-\d.e]*", "0", text).split() for text in texts]


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.name)
def test_guide_is_short(page):
    assert len(page.read_text().split()) <= 1200


@pytest.mark.slow
def test_guides_print_what_they_show(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_blocks = runpy.run_path(str(ROOT / "docs" / "tutorials" / "draw.py"))["run_blocks"]
    for page in GUIDES:
        copy = Path(shutil.copy(page, tmp_path))
        run_blocks(copy)  # replaces the outputs
        assert list_outputs(copy) == list_outputs(page) != []
    assert Path("skew.pdf").read_bytes().startswith(b"%PDF")
