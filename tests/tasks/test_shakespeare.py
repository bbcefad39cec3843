"""Tiny Shakespeare: its contiguous parts, and the download with its hash."""

import hashlib

import pytest

from gossipsim.spec import built
from gossipsim.tasks import MissingDataError, ShakespeareTask, TextTask, shakespeare

TEXT = "".join(letter * 40 + letter.upper() * 11 for letter in "abc")


@pytest.fixture
def source(tmp_path, monkeypatch):
    """A local file in place of the published one."""
    file = tmp_path / "published.txt"
    file.write_text(TEXT)
    monkeypatch.setattr(shakespeare, "URL", file.as_uri())
    monkeypatch.setattr(shakespeare, "SHA256", hashlib.sha256(TEXT.encode()).hexdigest())
    return file


def decode(inputs, text):
    alphabet = sorted(set(text))
    return ["".join(alphabet[token] for token in row) for row in inputs.tolist()]


def test_download_is_cut_into_parts_whose_ends_are_held_out(source, tmp_path):
    task = ShakespeareTask(str(tmp_path / "data"), context=10, parts=3, test=0.2, val=0.0)

    assert (tmp_path / "data/tinyshakespeare/input.txt").read_text() == TEXT
    assert decode(task.train.tensors[0], TEXT) == [letter * 10 for letter in "aaaabbbbcccc"]
    assert decode(task.test.tensors[0], TEXT) == [letter * 10 for letter in "ABC"]
    assert task.groups.index.tolist() == [0] * 4 + [1] * 4 + [2] * 4


def test_download_with_another_hash_is_not_kept(source, tmp_path):
    source.write_text("a page that asks for a password")
    with pytest.raises(MissingDataError, match="does not have the expected SHA-256"):
        ShakespeareTask(str(tmp_path / "data"))
    assert not (tmp_path / "data/tinyshakespeare").exists()


def test_edited_file_is_refused(source, tmp_path):
    (tmp_path / "tinyshakespeare").mkdir()
    (tmp_path / "tinyshakespeare/input.txt").write_text(TEXT + "!")
    with pytest.raises(MissingDataError, match="for your own text, use TextTask"):
        ShakespeareTask(str(tmp_path))


def test_state_of_a_text_task_is_linear_in_its_text(tmp_path):
    """The checksum of a task reads all of its state."""
    (tmp_path / "text.txt").write_text("0123456789" * 400)
    task = TextTask(str(tmp_path / "text.txt"), context=8)
    assert sum(memoryview(content).nbytes for content in built._iter_contents(vars(task))) < 50 * 4000


@pytest.mark.slow
def test_published_text(data_root):
    text = (data_root / shakespeare.FILE).read_text()
    task = ShakespeareTask(context=32)

    assert (len(text), task.num_classes) == (1_115_394, 65)
    parts = task.groups.index
    assert decode(task.train.tensors[0][:1], text) == ["First Citizen:\nBefore we proceed"]
    start = -(-len(text) // 8)
    assert decode(task.train.tensors[0][parts == 1][:1], text) == [text[start : start + 32]]
