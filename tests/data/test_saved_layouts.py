"""Saved partitions in their usual layouts."""

import json

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.data import FromFile
from gossipsim.experiments.builder.clients import list_client_names

SHARDS = [[1, 4], [0, 5, 6], [2, 3]]


def read(path, samples=7):
    return [shard.tolist() for shard in FromFile(str(path))(torch.zeros(samples), 3, torch.Generator())]


@pytest.mark.parametrize("clients", [[0, 1, 2], [1, 2, 10], ["c1", "c2", "c10"], ["Site #1", "Site #2", "Site #3"]])
@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("sample,client\n", "{i},{client}"),
        ("hospital;row\n", "{client};{i}"),
        ("", "{client},{i}"),
        ("0,1\n", "{i},{client}"),
        (",client\n", "{i},{client}"),
        (",sample,client\n", "{line},{i},{client}"),
        ("label,client_id,sample_id\n", "1,{client},{i}"),
    ],
)
def test_table_is_read_in_any_order(clients, header, row, tmp_path):
    pairs = [(i, clients[node]) for node in (0, 2, 1) for i in SHARDS[node]]
    rows = [row.format(line=line, i=i, client=client) for line, (i, client) in enumerate(pairs)]
    (tmp_path / "a.csv").write_text(header + "\n".join(rows))
    assert read(tmp_path / "a.csv") == SHARDS


@pytest.mark.parametrize(("keys", "order"), [(["10", "2", "3"], [1, 2, 0]), (["b", "c", "a"], [0, 1, 2])])
def test_json_object_has_the_order_and_names_of_a_dict(keys, order, tmp_path):
    path = tmp_path / "a.json"
    path.write_text(json.dumps(dict(zip(keys, SHARDS, strict=True))))
    assert read(path) == [SHARDS[k] for k in order]
    assert list_client_names(object(), FromFile(str(path))) == [keys[k] for k in order]


@pytest.mark.parametrize(
    "content", ["file,sample,client\nx,0,3\ny,1,1\nz,2,2\nw,3,3", "client,sample,weight\nc,0,0.5\na,1,1\nb,2,1\nc,3,1"]
)
def test_third_column_may_count_from_one_or_hold_other_numbers(content, tmp_path):
    (tmp_path / "a.csv").write_text(content)
    assert read(tmp_path / "a.csv", 4) == [[1], [2], [0, 3]]


def test_names_follow_an_edit_of_the_file(tmp_path):
    path = tmp_path / "a.json"
    for names in ("abc", "xyz"):
        path.write_text(json.dumps(dict(zip(names, SHARDS, strict=True))))
        assert list_client_names(object(), FromFile(str(path))) == list(names)


@pytest.mark.parametrize("rows", ["0,2\n1,0\n2,1", "x.png,2\ny.png,0\nz.png,1"])
def test_owners_of_one_sample_each_are_not_taken_for_samples(rows, tmp_path):
    (tmp_path / "a.csv").write_text(f"a,b\n{rows}")
    assert read(tmp_path / "a.csv", 3) == [[1], [2], [0]]


@pytest.mark.parametrize(("heading", "shards"), [("partition", [[2], [0, 3], [1]]), ("label", [[0, 3], [1], [2]])])
def test_last_column_has_the_owners_unless_it_has_the_labels(heading, shards, tmp_path):
    (tmp_path / "a.csv").write_text(f"site,sample,{heading}\na,0,1\nb,1,2\nc,2,0\na,3,1")
    assert read(tmp_path / "a.csv", 4) == shards


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("sample,client\n2,0\n2,1\n0,1", "lists each training sample once"),
        ("client,sample\na,0\na,2\nb,2", "missing or repeated"),
        ("sample,client\n2,0\n1,\n0,1", "a.csv:3: expected the number of a node"),
        ("site,sample,partition\na,0,1\nb,1,\nc,2,0", "a.csv:3: cell 3 is missing"),
        ("{0: [0], 1: [1], 2: [2]}", "json.dump"),
    ],
)
def test_damaged_table_is_refused(content, message, tmp_path):
    (tmp_path / "a.csv").write_text(content)
    with pytest.raises(ValueError, match=message):
        read(tmp_path / "a.csv", 3)


@pytest.mark.slow
def test_path_gives_the_nodes_their_number_names_and_samples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "split.json").write_text(json.dumps(dict(zip("bca", SHARDS, strict=True))))
    data = (torch.ones(7, 1), torch.arange(7.0)[:, None])
    options = {"strategy": "LocalOnly", "optimizer": "SGD", "lr": 0.5, "steps": 1, "batch_size": None, "engine": "loop"}
    run = gs.train(torch.nn.Linear(1, 1, bias=False), data, partition="split.json", **options).runs[0]
    assert run.summary["node_names"] == list("bca")
    np.testing.assert_allclose(np.ravel(run.parameters()), list(map(np.mean, SHARDS)), atol=1e-5)
