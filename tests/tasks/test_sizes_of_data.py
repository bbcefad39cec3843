"""The sizes of the data sets in summary.json are those of the data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim.tasks import DigitsSupervisedTask
from tests.helpers import config, spec


class Claims(DigitsSupervisedTask):
    """Says something else than it has."""

    def __init__(self, claim: Any) -> None:
        super().__init__(train_size=100, val_size=20, test_size=30)
        self.split = claim


@pytest.mark.slow
@pytest.mark.parametrize("claim", [{"train": 5000, "val": 0, "test": 1}, {"train": 100}, "80/20", None])
def test_summary_records_the_actual_data_sizes(claim: Any, tmp_path: Path) -> None:
    task = spec(f"{__name__}.Claims", claim=claim)
    (run,) = gossipsim.run(
        config(task, "gossipsim.models.LogisticRegression", trainer={"steps": 1}), workflow=tmp_path
    ).runs
    assert run.summary["split"] == {"train": 100, "val": 20, "test": 30}
    assert sum(run.summary["shard_sizes"]) == 100
