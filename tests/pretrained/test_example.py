"""The example on WordNet, with a small file in its format."""

from pathlib import Path

import pytest

import gossipsim as gs
from tests.pretrained.hub import MINILM, download_or_skip

EXPERIMENT = Path(__file__).parents[2] / "examples" / "fine_tuning" / "experiment.json"


@pytest.mark.release
def test_example_sends_adapters_the_head_or_nothing(tmp_path, monkeypatch):
    download_or_skip(MINILM)
    categories = (5, 6, 8, 13, 15, 18, 20, 27)
    lines = [f'00000001 {c:02} n 01 word 0 000 | thing {c} {k}; "an example"' for c in categories for k in range(41)]
    (tmp_path / "data.noun").write_text("\n".join(["  1 The license", *lines]))
    monkeypatch.setenv("WNSEARCHDIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    short = {"seeds": [0], "network.nodes": 2, "trainer.params.steps": 1, "task.params.train.params.stop": 4}
    ring, _, alone, head = gs.run(EXPERIMENT, overrides=short, processes=1).runs
    head_size, adapter_size = 8 * (384 + 1), 6 * 2 * 2 * 8 * 384  # layers, query and value, A and B, rank, width
    assert head.last["bytes_sent"] == 2 * 4 * head_size
    assert ring.last["bytes_sent"] == 2 * 4 * (head_size + adapter_size)
    assert alone.last["bytes_sent"] == 0
