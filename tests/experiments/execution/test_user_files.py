"""What the user's code writes to an open file is there after the runs, once and in whole lines."""

import csv
import gzip
from pathlib import Path

import pytest
import torch
from torch import nn

import gossipsim as gs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("in_tmp_path"),
    pytest.mark.filterwarnings("ignore:.*cannot be identified"),
]

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
LINES = 2 * 2 * 5  # seeds, nodes and steps


def train(write, **layout):
    def step(model, batch):
        if model.training:
            write()
        return model(batch[0]).square().mean()

    return gs.train(nn.Linear(4, 1), (X, X), training_step=step, nodes=2, steps=5, seeds=[0, 1], **layout)


@pytest.mark.parametrize("layout", [{"jobs": 2}, {"processes": 2}])
def test_forks_lose_and_repeat_nothing(layout):
    late = {}
    with open("text", "w") as text, open("bytes", "wb") as binary, open("table", "w") as table:
        text.write("header\n")
        writer = csv.writer(table)

        def write():
            print("step", file=text)
            binary.write(b"x")
            writer.writerow([1])
            late["file"] = late.get("file") or open("late", "a")  # noqa: SIM115
            late["file"].write("x")

        train(write, **layout)
    assert Path("text").read_text() == "header\n" + "step\n" * LINES
    assert Path("bytes").read_text() == Path("late").read_text() == "x" * LINES
    assert Path("table").read_text() == "1\n" * LINES


def test_compressed_log_keeps_the_runs_in_this_process(capsys):
    with gzip.open("log.gz", "wt") as log:
        train(lambda: log.write("x"), jobs=2)
    assert gzip.decompress(Path("log.gz").read_bytes()) == b"x" * LINES
    assert "writes to a GzipFile" in "".join(capsys.readouterr())
