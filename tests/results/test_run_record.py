"""An update of run.json keeps the fields that it does not name."""

import pytest

from gossipsim.results.run_record import RunRecord


@pytest.mark.parametrize("status", ["complete", "diverged", "failed", "interrupted"])
def test_end_of_an_attempt_keeps_every_field(status, tmp_path):
    fields = {"key": "k", "fingerprint": {"digests": 1}, "of_a_later_version": [2]}
    RunRecord(fields).with_status("running").write(tmp_path)
    assert RunRecord.read(tmp_path).launcher.lives()
    RunRecord.read(tmp_path).with_status(status).write(tmp_path)
    assert RunRecord.read(tmp_path).fields == fields | {"status": status}


@pytest.mark.parametrize("text", ["", "[]", "{"])
def test_damaged_file_is_a_missing_run(text, tmp_path):
    (tmp_path / "run.json").write_text(text)
    assert RunRecord.read_or_empty(tmp_path).state == "missing"
    with pytest.raises(ValueError):
        RunRecord.read(tmp_path)
