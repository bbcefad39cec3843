"""pdb in the ranks of torchrun."""

import pdb

import pytest

from gossipsim.utils.debugger import support_debugger


def test_rank_can_prompt_only_on_a_terminal(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with support_debugger():
        monkeypatch.setattr("os.isatty", lambda descriptor: True)
        assert pdb.Pdb().prompt == "(Pdb) "
        monkeypatch.setattr("os.isatty", lambda descriptor: False)
        with pytest.raises(RuntimeError, match="from a terminal"):
            pdb.Pdb()
