"""Data, partitions, edge lists, matrices and latencies have the same rules for bytes, comments, commas and names."""

import re

import networkx as nx
import numpy as np
import pytest

from gossipsim.data.owner_files import read_pairs
from gossipsim.network import edge_list
from gossipsim.network.graph_files.libraries import detect_format
from gossipsim.network.graph_files.measurements import read_file
from gossipsim.utils.files.cells import decode_file, decode_text
from gossipsim.utils.files.numbers import read_labeled_square
from gossipsim.utils.files.tables import read_tables


@pytest.fixture
def save(tmp_path):
    def write(text, encoding="utf-8"):
        (tmp_path / "file.csv").write_bytes(text.encode(encoding))
        return str(tmp_path / "file.csv")

    return write


def list_edges(path):
    graph = edge_list(path, directed="auto")
    names = {node: data.get("name", str(node)) for node, data in graph.nodes(data=True)}
    return [(names[u], names[v], *data.values()) for u, v, data in graph.edges(data=True)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_short_tables_are_decoded(encoding):
    for text in ("0 1\n", "?,?\n1,2\n", "#\n#\n0 1\n", "Köln;Tromsø;0,5\n", "price,y\n5 €,1\n"):
        assert decode_text(text.encode(encoding)) == text


@pytest.mark.parametrize("cells", ["<65 ≥65", "✓ ✗", "ΔG μg", "“a” ‘b’", "&amp; <meta/charset=gbk>é"])
@pytest.mark.parametrize("rows", [1, 10, 300])
def test_valid_utf_8_is_read_as_utf_8(cells, rows):
    text = "".join(f"female,{cell},25.1,yes\n" for cell in cells.split() * rows)
    assert decode_file(text.encode()) == (text, "utf-8")


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_declarations_and_quotes_are_only_text(encoding):
    text = '<?xml version="1.0" encoding="koi8-r"?>,“é”\n'
    assert decode_file(text.encode(encoding)) == (text, encoding)


def test_other_encodings_are_never_guessed(capsys):
    for start in ("", '<?xml version="1.0" encoding="shift_jis"?>\n'):
        with pytest.raises(UnicodeError, match="is not text in UTF-8"):
            decode_file((start + "東京、大阪、名古屋の病院,1\n" * 50).encode("shift_jis"))
    assert decode_text(b"") == ""
    assert not capsys.readouterr().err


def test_unknown_encoding_is_refused_with_its_remedy(save):
    path = save("\u4e02,y\n1,0\n2,1\n", "gbk")
    with pytest.raises(ValueError, match="set encoding"):
        read_tables({"path": path})
    assert read_tables({"path": path}, encoding="gbk")["path"].names == ["\u4e02"]


@pytest.mark.parametrize(
    "names",
    [
        ("Clinic #1", "Clinic # 2", "Depot"),
        ("C#", "F#", "node#3"),
        ("A−", "Ward −1", "10−20"),
        ("NA", "EU", "none"),
        ("Lab", "Lab #2b", "St Mary #1 (ICU)"),
    ],
)
def test_names_mean_the_same_in_every_kind_of_table(names, save):
    a, b, c = names
    assert list_edges(save(f"source,target # links\n{a},{b} # first\n{b},{c}\n")) == [(a, b), (b, c)]
    owners, clients = read_pairs(save(f"sample,client\n0,{a}\n1,{b} # note\n2,{c}\n3,{a}\n"))
    assert [clients[owner] for owner in owners] == [a, b, c, a]
    matrix = f"site,{a},{b},{c}\n{a},0,1,2 # ms\n{b},1,0,3\n{c},2,3,0\n"
    values, rows, columns = read_labeled_square(save(matrix))
    latencies = read_file(save(matrix))
    assert rows == columns == latencies.names == [a, b, c]
    assert values.tolist() == latencies.matrix.tolist() == [[0, 1, 2], [1, 0, 3], [2, 3, 0]]


@pytest.mark.parametrize(
    "text",
    [
        "a b #first link\nb c\n",
        "a: b # first\n#a: c\nb: c\n",
        '"a","b"#first\nb,c\n',
        "a,b # 10\nb,c\n",
        "a,b# backup link\nb,c\n",
    ],
)
def test_comment_may_follow_a_name(text, save):
    assert list_edges(save(text)) == [("a", "b"), ("b", "c")]


def test_adjacency_list_of_networkx_keeps_number_signs(tmp_path):
    nx.write_adjlist(nx.path_graph(["n#1", "n#2", "C#"]), tmp_path / "graph")
    assert list_edges(str(tmp_path / "graph")) == [("n#1", "n#2"), ("n#2", "C#")]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Hub,Room #A\nHub,Room #B\n", "file.csv:1: the # of 'Room #A' may be part of a name"),
        ("Hub,Lab\nHub,Lab #A\n", "file.csv:2: the # of 'Lab #A' may be part of a name"),
        ("Hub Room #1\nHub Room #2\n", "file.csv:1: the # of 'Room #1' may be part of a name"),
        ('source,target,weight\na,b,900\nb,c,"1,500"\n', "file.csv:3: the comma of 1,500 may stand"),
        ("Oslo,Warsaw\nWARSAW,Riga\n", "'Warsaw' and 'WARSAW' differ only in spelling; use one, or pass a networkx"),
    ],
)
def test_ambiguous_cell_of_an_edge_list_is_quoted(text, message, save):
    with pytest.raises(ValueError, match=re.escape(message)):
        list_edges(save(text))


@pytest.mark.parametrize(
    ("cells", "weights"),
    [(("1,500", "900.5"), (1500, 900.5)), (("1,500", "0,5"), (1.5, 0.5)), (("1.500,5", "2"), (1500.5, 2))],
)
def test_other_cells_tell_what_a_comma_means(cells, weights, save):
    path = save("source\ttarget\tweight\na\tb\t{}\nb\tc\t{}\n".format(*cells))
    assert list_edges(path) == [("a", "b", weights[0]), ("b", "c", weights[1])]
    assert read_file(path).matrix[[0, 1], [1, 2]].tolist() == list(weights)


def test_data_cells_keep_every_number_sign(save):
    table = read_tables({"path": save("room,y\n" + "Room #A,0\nRoom # B,1\n" * 3)})["path"]
    assert table.names == ["room=Room # B", "room=Room #A"]


def test_respelled_category_is_refused_unless_it_is_a_code(save):
    with pytest.raises(ValueError, match="'Bern' and 'BERN' differ only"):
        read_tables({"path": save("city,y\n" + "Bern,0\nBERN,1\n" * 3)})
    assert read_tables({"path": save("code,y\n" + "a,0\nA,1\n" * 3)})["path"].names == ["code=A", "code=a"]


def test_row_of_totals_is_not_a_site(save):
    with pytest.raises(ValueError, match=":4: the row 'Total'"):
        read_file(save("site,a,b\na,0,1\nb,1,0\nTotal,1,1\n"))


def test_comment_in_an_adjacency_list_of_networkx_is_no_node(tmp_path):
    nx.write_adjlist(nx.path_graph(3), tmp_path / "graph")
    (tmp_path / "graph").write_text((tmp_path / "graph").read_text().replace("\n0 1", "\n0 1 #hub"))
    assert list_edges(str(tmp_path / "graph")) == [("0", "1"), ("1", "2")]


def test_commas_in_names_and_other_columns_are_no_decimal_signs(save):
    assert list_edges(save('source,target\n"Bonn, DE","Paris, FR"\n')) == [("Bonn, DE", "Paris, FR")]
    edges = list_edges(save('source,target,weight,vlans\na,b,0.5,"10,20"\nb,c,0.25,"10,30"\n'))
    assert [edge[:3] for edge in edges] == [("a", "b", 0.5), ("b", "c", 0.25)]


def test_failed_lookup_of_a_spreadsheet_is_no_client(save):
    with pytest.raises(ValueError, match=r"file.csv:3: .#N/A. marks a missing value"):
        read_pairs(save("sample,client\n0,a\n1,#N/A\n2,b\n3,a\n"))


def test_encoding_applies_to_libsvm(save):
    path = save("# \u5e74\u9f62\u3001\u8eab\u9577\n1 1:0.5 2:1\n-1 1:2 2:3\n", "shift_jis")
    assert read_tables({"path": path}, encoding="shift_jis")["path"].features.toarray().tolist() == [[0.5, 1], [2, 3]]


@pytest.mark.parametrize(
    "text", ["a,b,y\n−1.5,2e−1,0\n3,−4,1\n", "a b y\n−1,5 2e−1 0\n3 −4 1\n", "0 1:−1.5 2:2e−1\n1 1:3 2:−4\n"]
)
def test_numbers_may_have_typographic_minus_signs(text, save):
    features = read_tables({"path": save(text)})["path"].features
    assert (features @ np.eye(2)).tolist() == [[-1.5, 0.2], [3, -4]]


@pytest.mark.parametrize("delimiter", [None, "::"])
def test_two_colons_are_a_delimiter(delimiter, save):
    table = read_tables({"path": save("1::20::5::978\n1::31::3::979\n2::20::4::990\n")}, 2, delimiter=delimiter)["path"]
    assert table.features.tolist() == [[1, 20, 978], [1, 31, 979], [2, 20, 990]]
    assert table.targets.tolist() == [5, 3, 4]


@pytest.mark.parametrize("delimiter", [",", " ", "\t"])
def test_names_may_contain_two_colons(delimiter, save):
    edges = [("fe80::1", "fe80::2"), ("fe80::2", "fe80::3")]
    assert list_edges(save("\n".join(map(delimiter.join, edges)))) == edges


def test_whole_weights_need_no_header_if_a_sender_recurs(tmp_path):
    graph = nx.karate_club_graph()
    nx.write_weighted_edgelist(graph, tmp_path / "club.txt")
    read = edge_list(str(tmp_path / "club.txt"), directed="auto")
    np.testing.assert_array_equal(nx.to_numpy_array(read, range(34)), nx.to_numpy_array(graph))


@pytest.mark.parametrize("padding", ["", " ", "  "])
def test_format_is_detected_if_its_window_ends_within_a_character(padding, save):
    path = save(f"0 1:2\n1 2:3\n#{padding}{'あ' * 30_000}\n")
    assert read_tables({"path": path})["path"].features.toarray().tolist() == [[2, 0], [0, 3]]


@pytest.mark.parametrize("padding", ["", " ", "  "])
def test_format_of_a_graph_is_detected_if_its_window_ends_within_a_character(padding):
    assert detect_format("a.txt", f'graph [\n{padding}label "{"あ" * 30_000}"\n]\n'.encode()) == "GML"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("SOUTH", "'South' and 'SOUTH' differ only in spelling"),
        ("?", r"file.csv:4: ('\?' marks a missing value|column site has no value)"),
        ("nan", "file.csv:4: ('nan' marks a missing value|column site has no value)"),
    ],
)
def test_respelled_or_missing_name_is_not_a_further_node(name, message, save):
    with pytest.raises(ValueError, match=message):
        read_pairs(save(f"sample,client\n0,South\n1,NA\n2,{name}\n3,South\n"))
    with pytest.raises(ValueError, match=message):
        read_file(save(f"from,to,ms\nSouth,NA,1\nNA,East,2\nEast,{name},3\n"))
    with pytest.raises(ValueError, match=message):
        read_tables({"path": save(f"x,site,y\n.1,South,0\n.2,NA,1\n.3,{name},0\n")}, groups="site")


def test_samples_without_a_group_can_be_dropped(save):
    path = save("x,site,y\n.1,EU,0\n.2,NA,1\n.3,?,0\n")
    assert read_tables({"path": path}, groups="site", missing="drop")["path"].groups.tolist() == ["EU", "NA"]
