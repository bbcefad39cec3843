"""Names of groups, classes and nodes are the texts of the file; numbers are made of features and amounts only."""

import gzip

import networkx as nx
import numpy as np
import pytest
from scipy.io import mmwrite

from gossipsim import network
from gossipsim.tasks import TableTask, TextTask

NAMES = {
    "digits with underscores": ["1_11", "11_1", "111"],
    "versions": ["1.1", "1.10", "1.2"],
    "powers of ten": ["1000", "10e2", "2000"],
    "long ids": ["1212802699123456001", "1212802699123456002", "1212802699123456003"],
    "seven digits": ["1000001", "1000002", "1000003"],
    "leading zeros": ["007", "07", "7"],
    "numbers of flats": ["#12", "#14", "3B"],
    "signs": ["$", "$$", "$$$"],
}


def table(path, names, heading="who"):
    lines = [f"{name},{i / 4},{i % 2}" for i, name in enumerate(names * 8)]
    path.write_text("\n".join([f"{heading},x,y", *lines]) + "\n")
    return str(path)


@pytest.mark.parametrize("kind", NAMES)
def test_groups_and_classes_are_compared_as_they_are_written(kind, tmp_path):
    names = NAMES[kind]
    task = TableTask(table(tmp_path / "table.csv", names), groups="who", test=table(tmp_path / "test.csv", names[1:]))
    assert [task.groups.names[i] for i in task.groups.index] == names * 8
    assert set(task.test_groups.names) == set(names[1:])
    task = TableTask(table(tmp_path / "table.csv", names), target="who", objective="softmax")
    assert [task.classes[i] for i in task.train.tensors[1]] == names * 8


def test_numbers_that_pandas_wrote_with_decimals_are_the_same_names(tmp_path):
    held_out = table(tmp_path / "test.csv", ["9.0", "10.0"])
    task = TableTask(table(tmp_path / "table.csv", ["10", "9"]), groups="who", test=held_out)
    assert task.groups.names == task.test_groups.names == ("9", "10")


@pytest.mark.parametrize("kind", ["digits with underscores", "long ids", "leading zeros"])
def test_nodes_are_compared_as_they_are_written(kind, tmp_path):
    one, two, three = NAMES[kind]
    (tmp_path / "edges.csv").write_text(f"{one},{two}\n{two},{three}\n")
    graph = network.edge_list(str(tmp_path / "edges.csv"))
    assert (len(graph), graph.number_of_edges()) == (3, 2)


@pytest.mark.parametrize(
    "heading", ["origin,destination", "from_node,to_node", "node1,node2", "person 1,person 2", "u,v"]
)
def test_edge_list_header_is_not_read_as_nodes(heading, tmp_path):
    (tmp_path / "edges.csv").write_text(f"{heading}\nZRH,LHR\nLHR,JFK\n")
    assert len(network.edge_list(str(tmp_path / "edges.csv"))) == 3


def test_row_ids_are_neither_features_nor_target(tmp_path):
    path = tmp_path / "table.csv"
    for heading in ("id", "customer_id", "PassengerId"):
        task = TableTask(table(path, ["71", "5", "33"], heading), target="y", leave_out=[])
        assert task.columns == [heading, "x"]
        path.write_text(f"{heading},x,y\n" + "".join(f"{97 * i % 50},{i / 2},{i % 2}\n" for i in range(24)))
        assert TableTask(str(path)).columns == ["x"]
        assert f"index: column {heading}" in TableTask(str(path)).choices
        with pytest.raises(ValueError, match=r"^target: .* only numbers the rows"):
            TableTask(str(path), target=0)


def test_table_task_handles_categories_and_missing_cells(tmp_path):
    path = tmp_path / "table.csv"
    path.write_text("color,size,y\n" + "red,1,0\nblue,,1\n,4,0\nred,4,1\nblue,3,0\n")
    with pytest.raises(ValueError, match=r"^path: .*csv:4: column color has no value here.* set missing to"):
        TableTask(str(path))
    dropped = TableTask(str(path), missing="drop")
    assert dropped.columns == ["color=blue", "color=red", "size"]
    assert dropped.train.tensors[0].tolist() == [[0, 1, 1], [0, 1, 4], [1, 0, 3]]
    filled = TableTask(str(path), missing="mean").train.tensors[0]
    assert filled[1:3].tolist() == [[1, 0, 3], [0.5, 0.5, 4]]
    assert TableTask(str(path), missing="drop", leave_out="color").columns == ["size"]
    with pytest.raises(ValueError, match=r"column color has texts, such as 'red', and numbers are needed"):
        TableTask(str(path), missing="drop", categories="error")


def test_a_late_value_in_a_column_without_a_name_is_not_dropped(tmp_path):
    path = tmp_path / "table.csv"
    path.write_text("x,y,\n" + "1,0,\n2,1,\n" * 150 + "3,1,5\n")
    with pytest.raises(ValueError, match=r"csv:302: column 2 has a value here and none above"):
        TableTask(str(path))


WRITERS = {
    "gml": nx.write_gml,
    "graphml": nx.write_graphml,
    "net": nx.write_pajek,
    "adjlist": nx.write_adjlist,
    "multiline": nx.write_multiline_adjlist,
    "edges": nx.write_edgelist,
    "mtx": lambda graph, path: mmwrite(path, nx.to_scipy_sparse_array(graph)),
    "metis": lambda graph, path: path.write_text(
        f"{len(graph)} {graph.size()}\n" + "".join(" ".join(str(k + 1) for k in graph[i]) + "\n" for i in graph)
    ),
}


@pytest.mark.parametrize("suffix", WRITERS)
def test_edge_list_handles_formats_of_other_programs(suffix, tmp_path):
    graph = nx.convert_node_labels_to_integers(nx.random_regular_graph(3, 12, seed=1), ordering="sorted")
    path = tmp_path / f"graph.{suffix}"
    WRITERS[suffix](graph, path)
    found = network.edge_list(str(path))
    assert {frozenset(edge) for edge in found.edges} == {frozenset(edge) for edge in graph.edges}


def test_text_files_are_decompressed_and_decoded(tmp_path):
    text = "Zoë wohnt in Zürich.\n" * 40
    (tmp_path / "plain.txt").write_text(text, encoding="utf-8")
    (tmp_path / "utf16.txt").write_text(text, encoding="utf-16")
    (tmp_path / "packed.txt.gz").write_bytes(gzip.compress(text.encode()))
    first, *others = (TextTask(str(tmp_path / name), context=8) for name in ("plain.txt", "utf16.txt", "packed.txt.gz"))
    assert all(first.train.tensors[0].equal(other.train.tensors[0]) for other in others)
    (tmp_path / "cover.jpg").write_bytes(b"\xff\xd8\xff\xe0" + np.arange(999).tobytes())
    assert TextTask(str(tmp_path), context=8).groups.names == ("packed.txt.gz", "plain.txt", "utf16.txt")
    with pytest.raises(ValueError, match=r"cover.jpg is not text"):
        TextTask(str(tmp_path / "cover.jpg"), context=8)


@pytest.mark.parametrize("names", [["Nan", "Nat", "Phrae"], ["vaww", "vAwW", *(f"id{k}" for k in range(100))]])
def test_names_that_resemble_mistakes_are_groups(names, tmp_path):
    task = TableTask(table(tmp_path / "t.csv", names), target="y", groups="who")
    assert sorted(task.groups.names) == sorted(names)
