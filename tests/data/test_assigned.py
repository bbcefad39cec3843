"""Partitions by a column of the inputs and from a file: who owns what, and what is said when that cannot be."""

import itertools
import json

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipsim.data import ByColumn, FromFile, digits

STREAM = torch.Generator()


def by_column(values, nodes):
    inputs = torch.stack([torch.zeros(len(values)), torch.as_tensor(values, dtype=torch.float64)], dim=1)
    return ByColumn(1)(torch.zeros(len(values)), nodes, STREAM, inputs)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(values=st.lists(st.integers(-5, 5), min_size=1, max_size=60), nodes=st.integers(1, 8))
def test_a_column_gives_each_node_a_range_of_its_values(values, nodes):
    if len(set(values)) < nodes:
        with pytest.raises(ValueError, match=rf"column 1 has {len(set(values))} distinct values for {nodes} nodes"):
            by_column(values, nodes)
        return
    shards = by_column(values, nodes)
    assert all(shard.dtype == torch.int64 and shard.equal(shard.sort().values) for shard in shards)
    assert torch.cat(shards).sort().values.equal(torch.arange(len(values)))
    owned = [np.array(values)[shard.numpy()] for shard in shards]
    assert all(len(each) for each in owned)
    assert all(a.max() < b.min() for a, b in itertools.pairwise(owned))


@settings(max_examples=30, deadline=None)
@given(samples=st.integers(8, 200), nodes=st.integers(1, 8), seed=st.integers(0, 9))
def test_a_continuous_column_is_cut_at_its_quantiles(samples, nodes, seed):
    values = np.random.default_rng(seed).standard_normal(samples)
    shards = by_column(values, nodes)
    assert max(map(len, shards)) - min(map(len, shards)) <= 1
    below = [np.mean(values <= values[shard.numpy()].max()) for shard in shards]
    assert below == pytest.approx([(i + 1) / nodes for i in range(nodes)], abs=0.5 / samples + 1e-12)


def test_a_column_with_a_value_per_node_gives_each_its_own():
    values = [7, 7, 7, 7, 7, 7, 3, 9, 7]
    assert [shard.tolist() for shard in by_column(values, 3)] == [[6], [0, 1, 2, 3, 4, 5, 8], [7]]
    assert [shard.tolist() for shard in by_column(values, 2)] == [[6], [0, 1, 2, 3, 4, 5, 7, 8]]


def test_columns_count_along_the_flattened_inputs():
    images, labels = digits()
    shards = ByColumn(8 * 3 + 4)(labels, 4, STREAM, images.unsqueeze(1) / 16)
    brightness = [float(images[shard, 3, 4].float().mean()) for shard in shards]
    assert brightness == sorted(brightness)
    assert 300 < min(map(len, shards)) < max(map(len, shards)) < 600
    with pytest.raises(ValueError, match=r"^column must be from 0 to 63, as inputs of shape \(1, 8, 8\) .* got 64"):
        ByColumn(64)(labels, 4, STREAM, images.unsqueeze(1))
    with pytest.raises(ValueError, match="column 0 has 1 distinct values for 4 nodes"):
        ByColumn(0)(labels, 4, STREAM, images)  # no digit reaches the corner
    assert ByColumn(0)(labels, 1, STREAM, images)[0].equal(torch.arange(len(labels)))
    with pytest.raises(ValueError, match=r"^column: expected an integer >= 0, got -1"):
        ByColumn(-1)


def write(folder, suffix, owner):
    """A file of `suffix` that says who owns each sample."""
    path = folder / f"owners{suffix}"
    nodes = [np.flatnonzero(np.array(owner) == node) for node in range(max(owner) + 1)]
    if suffix == ".csv":
        path.write_text("".join(f"{node}\n" for node in owner))
    elif suffix == ".npy":
        np.save(path, np.array(owner, dtype=np.int16))
    elif suffix == ".json":
        path.write_text(json.dumps([each.tolist() for each in nodes]))
    else:
        np.savez(path, *nodes)
    return str(path)


SUFFIXES = [".csv", ".npy", ".json", ".npz"]


def read(path, samples, nodes):
    return FromFile(path)(torch.zeros(samples), nodes, STREAM)


@pytest.mark.parametrize("suffix", SUFFIXES)
@settings(max_examples=10, deadline=None)
@given(nodes=st.integers(1, 12), more=st.lists(st.integers(0, 11), max_size=30), seed=st.integers(0, 9))
def test_from_file_assigns_samples_as_listed(suffix, nodes, more, seed, tmp_path_factory):
    owner = np.random.default_rng(seed).permutation([*range(nodes), *(k % nodes for k in more)]).tolist()
    shards = read(write(tmp_path_factory.mktemp("owners"), suffix, owner), len(owner), nodes)
    assert [shard.tolist() for shard in shards] == [
        [k for k, node in enumerate(owner) if node == i] for i in range(nodes)
    ]


def test_a_relative_path_starts_in_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, ".csv", [1, 0])
    assert [shard.tolist() for shard in read("owners.csv", 2, 2)] == [[1], [0]]


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_from_file_rejects_mismatched_assignments(suffix, tmp_path):
    path = write(tmp_path, suffix, [0, 1, 2, 1])
    lists = suffix in (".json", ".npz")
    if lists:
        assert [shard.tolist() for shard in read(path, 5, 3)] == [[0], [1, 3], [2]]
    else:
        with pytest.raises(ValueError, match="4 owners for 5 training samples"):
            read(path, 5, 3)
    with pytest.raises(ValueError, match="there are 3" if lists else "4 owners for 3 training samples"):
        read(path, 3, 3)
    with pytest.raises(ValueError, match=r"set network\.nodes to 3"):
        read(path, 4, 2)
    with pytest.raises(ValueError, match="set network.nodes to 3" if lists else "node 3 has no training samples"):
        read(path, 4, 4)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.csv", "0\nnode\n", r"a.csv:2: cell 1 is 'node'; a finite number is needed"),
        ("a.csv", "0\n-1\n", "a.csv:2: expected the number of a node, got -1"),
        ("a.json", "[[0], [0, 1]]", "sample 0 belongs to node 0 and to node 1"),
        ("a.json", "[[0, 0], [1]]", "node 0 has a sample twice"),
        ("a.json", "[[0, 2], [1]]", r"node 0 owns sample 2, there are 2 \(0 to 1\)"),
        ("a.json", "[[0, -1], [1]]", "node 0 owns sample -1"),
        ("a.json", "[[0, 1], []]", "node 1 has no training samples"),
        ("a.json", "[[0.5], [1]]", "list 0 must be a vector of integers"),
        ("a.json", "[[true], [1]]", r"list 0 is a mask of shape \(1,\), but there are 2"),
        ("a.json", "[0, 1]", "expected a list of lists"),
        ("a.json", '{"0": 1}', "expected a list of lists"),
        ("a.json", "[[0], [1]", "path: .*a.json"),
        ("a.npy", "nonsense", "path: .*a.npy"),
        ("a.npz", "PK\x03\x04", "path: .*a.npz"),
    ],
)
def test_from_file_rejects_damaged_files(name, content, message, tmp_path):
    (tmp_path / name).write_text(content)
    with pytest.raises(ValueError, match=message):
        read(str(tmp_path / name), 2, 2)


def test_from_file_rejects_malformed_arrays(tmp_path):
    np.save(tmp_path / "floats.npy", np.array([0, 0.5]))
    np.save(tmp_path / "negative.npy", np.array([0, -1, 0, -1]))
    np.savez(tmp_path / "names.npz", first=np.array([0]), second=np.array([1]))
    np.save(tmp_path / "one.npy", np.zeros(2))
    (tmp_path / "one.npy").rename(tmp_path / "one.npz")
    for name, samples, message in [
        ("floats.npy", 2, "integers, got float64"),
        ("negative.npy", 4, r"sample 1 belongs to no node \(2 such samples\)"),
        ("names.npz", 2, "names end in 0, 1, 2"),
        ("one.npz", 2, "path: .*one.npz"),
        ("missing.npz", 2, "path: there is no file"),
    ]:
        with pytest.raises(ValueError, match=message):
            read(str(tmp_path / name), samples, 2)
    with pytest.raises(ValueError, match=r"^path must end in .csv, .*, .npy, .json, .npz, got 'owners.xlsx'"):
        FromFile("owners.xlsx")
