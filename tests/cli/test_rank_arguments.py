"""Arguments that differ between ranks: the launcher's option, and the variables of a `per_node` function."""

import os
from functools import partial

import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.execution.same_runs import _describe_node_functions, list_differences
from gossipsim.spec.config import plan
from gossipsim.spec.given import constant_to_spec
from tests.helpers import config, spec


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--local-rank=0"], ["--local_rank=0"], ["--local-rank", "0"]])
def test_run_accepts_the_option_of_the_older_launcher(words, place):
    place.write("c.json", config())
    assert place.call("run", *words, "--config", "c.json", "--dry-run").code == 0


def make_loaders(rank):
    records = torch.full((2,), rank)
    scale = 2

    def load(node):
        return scale * records

    return {
        "closure": load,
        "nested": lambda node: load(node + 1),
        "default": lambda node, site=rank: site,
        "partial": partial(lambda node, folder: folder, folder=f"site{rank}"),
        "environment": lambda node: os.environ["SITE"],
    }


@pytest.mark.parametrize(
    ("form", "name"),
    [
        ("closure", "records"),
        ("nested", "records"),
        ("default", "site"),
        ("partial", "folder"),
        ("environment", "$SITE"),
    ],
)
@pytest.mark.parametrize("convert", [constant_to_spec, lambda data: data], ids=["train", "run"])
def test_refusal_names_only_the_variable_that_differs(form, name, convert, monkeypatch):
    runs = []
    functions = {}
    for rank in range(2):
        monkeypatch.setenv("SITE", str(rank))
        task = spec("gossipsim.tasks.DatasetTask", train=convert(gs.per_node(make_loaders(rank)[form])))
        runs.append([run.key_fields for run in plan(config(task)).runs])
        functions |= _describe_node_functions(runs[rank])
    (difference,) = list_differences(*runs, functions)
    assert f"reads {name}, which must be equal on all ranks" in difference
