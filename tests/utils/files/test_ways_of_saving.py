"""Every kind of table that people bring, in every way that editors, spreadsheets, pandas, numpy and R save it."""

import csv
import io
import unicodedata

import numpy as np
import pytest
import torch

from gossipsim import data, network
from gossipsim.spec.config.input_files import hash_file


def _owners(path):
    return [shard.tolist() for shard in data.FromFile(path)(torch.zeros(6), 4, torch.Generator())]


def _weights(path):
    return network.FromFile(path)(network.ring(4)).toarray().tolist()


KINDS = {
    "edges": (lambda path: set(network.edge_list(path, directed_edges=True).edges), ["3 1", "1 0", "0 2"]),
    "weights": (_weights, ["0.5 0.25 0 0.25", "0.25 0.5 0.25 0", "0 0.25 0.5 0.25", "0.25 0 0.25 0.5"]),
    "latencies": (lambda path: network.PerEdge(path=path).matrix.tolist(), ["0 1 2", "1 0 1.5", "2 1.5 0"]),
    "trace": (lambda path: network.Trace(path).matrix.tolist(), ["0.5 0.25 1 0.75", "0.25 0.5 1.25 0.5", "2 1 4 8"]),
    "partition": (_owners, ["0", "3", "2", "1", "1", "0"]),
}


def written(rows, delimiter=",", end="\n", **options):
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, lineterminator=end, **options).writerows(rows)
    return text.getvalue()


def decimals(rows, mark, digits=1):
    if len(rows[0]) == 1:
        return rows  # 0,5 alone is two columns
    return [[f"{float(cell):.{digits + 1}f}".replace(".", mark) for cell in row] for row in rows]


def named(rows, first="source", second="target", other="n"):
    return [first, second] if len(rows[0]) == 2 else [f"{other}{i}" for i in range(len(rows[0]))]


def indexed(rows, heading):
    return [["", *heading], *([i, *row] for i, row in enumerate(rows))]


def r_table(rows):
    """write.table(x): quoted names, none above those of the rows, which count from 1."""
    heading = " ".join(f'"V{i + 1}"' for i in range(len(rows[0])))
    return "\n".join([heading, *(" ".join([f'"{i}"', *row]) for i, row in enumerate(rows, 1))])


WAYS = {
    "as written by hand": lambda rows: written(rows, " "),
    "csv": written,
    "byte-order mark": lambda rows: written(rows).encode("utf-8-sig"),
    "two files with marks joined": lambda rows: b"".join(written([row]).encode("utf-8-sig") for row in rows),
    "utf-16": lambda rows: written(rows, "\t").encode("utf-16"),
    "utf-16, big end first": lambda rows: ("\ufeff" + written(rows, "\t")).encode("utf-16-be"),
    "utf-16 without a mark": lambda rows: written(rows).encode("utf-16-le"),
    "utf-32": lambda rows: written(rows).encode("utf-32"),
    "windows": lambda rows: written(rows, end="\r\n"),
    "old mac": lambda rows: written(rows, end="\r"),
    "no last line end": lambda rows: written(rows).rstrip(),
    "semicolons": lambda rows: written(rows, ";"),
    "tabs": lambda rows: written(rows, "\t"),
    "bars": lambda rows: written(rows, "|"),
    "a comma and a blank": lambda rows: written(rows).replace(",", ", "),
    "aligned with blanks": lambda rows: "".join("".join(f"{cell:>8}" for cell in row) + "\n" for row in rows),
    "decimal commas": lambda rows: written(decimals(rows, ","), ";"),
    "decimal commas in tabs": lambda rows: written(decimals(rows, ","), "\t"),
    "decimal commas in quotes": lambda rows: written(decimals(rows, ",")),
    "floats": lambda rows: written(decimals(rows, ".", 6)),
    "savetxt": lambda rows: "".join(" ".join(f"{float(cell):.18e}" for cell in row) + "\n" for row in rows),
    "savetxt with a heading": lambda rows: "# measured in May, 4 nodes\n" + written(rows, " "),
    "matlab's comment": lambda rows: "% from a thesis\n" + written(rows, " "),
    "comments": lambda rows: written(rows).replace("\n", "  # a line, as it was\n"),
    "quotes": lambda rows: written(rows, quoting=csv.QUOTE_ALL),
    "blank lines": lambda rows: "\n\n" + written(rows).replace("\n", "\n \n") + "\n\n",
    "empty rows and columns": lambda rows: written([*([*row, "", ""] for row in rows), [""] * (len(rows[0]) + 2)]),
    "not at the corner": lambda rows: written([[""] * 4, *(["", *row] for row in rows)]),
    "excel's first line": lambda rows: "sep=;\r\n" + written(rows, ";", end="\r\n"),
    "headings": lambda rows: written([named(rows), *rows]),
    "a title above": lambda rows: written([["Größen, 2024"], [], named(rows), *rows]),
    "a title in a legacy code page": lambda rows: written([["Größen (ms)"], *rows]).encode("cp1252"),
    "pandas": lambda rows: written(indexed(rows, named(rows))),
    "pandas without names": lambda rows: written(indexed(rows, range(len(rows[0])))),
    "R": r_table,
    "copied from a README": lambda rows: f"```csv\n{written(rows)}```\n",
}


@pytest.fixture(scope="module")
def clean(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clean")
    for kind, (_, lines) in KINDS.items():
        (folder / f"{kind}.csv").write_text("".join(line.replace(" ", ",") + "\n" for line in lines))
    return {kind: read(str(folder / f"{kind}.csv")) for kind, (read, _) in KINDS.items()}


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_a_table_is_the_same_however_it_is_saved(way, clean, tmp_path):
    for kind, (read, lines) in KINDS.items():
        content = WAYS[way]([line.split() for line in lines])
        path = tmp_path / f"{kind}.CSV"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        assert read(str(path)) == clean[kind], kind


def test_clean_files_give_the_expected_values(clean):
    assert clean["edges"] == {(3, 1), (1, 0), (0, 2)}
    assert clean["weights"][0] == [0.5, 0.25, 0, 0.25]
    assert clean["latencies"] == [[0, 1, 2], [1, 0, 1.5], [2, 1.5, 0]]
    assert clean["trace"][2] == [2, 1, 4, 8]
    assert clean["partition"] == [[0, 5], [3, 4], [2], [1]]


@pytest.mark.parametrize(
    ("kind", "text", "says"),
    [
        ("edges", "0,1\n1,2\n2,\n", ":3: one end of the edge is missing (2 - ?); write both, or 2 twice"),
        ("edges", "0,1\n1,#N/A\n", ":2: one end of the edge is missing (1 - #N/A)"),
        ("edges", "0,1\n1,nan\n", ":2: 'nan' is not an integer, unlike the other nodes"),
        ("edges", "0,1\n1,about 2\n", ":2: 'about 2' is not an integer"),
        ("edges", "0,1\n1,inf\n", ":2: 'inf' is not an integer"),
        ("edges", "source\nParis\nRome\n", ":1: there is no column beside 'source'"),
        ("edges", "source,target\n", "has no nodes"),
        ("edges", "0,1\n1,2.5\n", ":2: '2.5' is not an integer"),
        ("edges", "1.23457E+11,1\n", ":1: '1.23457E+11' is not an integer"),
        ("edges", "0 1 2\n1\n", ":1: a line holds one edge (two names), got 3 names"),
        ("edges", "0,3,1\n1,1,0\n2,0,2\n", ":1: a line holds one edge (two names), got 3 names"),
        ("weights", "0.5,0.5\n0.5,\n", ":2: cell 2 is missing; a finite number"),
        ("weights", "0.5,0.5\n0.5,#REF!\n", ":2: cell 2 is '#REF!'"),
        ("weights", "0.5,0.5\n0.5\n", ":2: a row of 1 cells where others have 2"),
        ("weights", ",n0,n10,n2\n0,1,0,0\n1,0,1,0\n2,0,0,1\n", ":1: the columns are not in the order of their numbers"),
        ("weights", ",0,1\n1,0.5,0.5\n0,0.5,0.5\n", ":3: the rows are not in the order of their numbers"),
        (
            "weights",
            "%%MatrixMarket matrix coordinate real general\n",
            "is a MatrixMarket file: save it as a dense table",
        ),
        (
            "latencies",
            "0,1,\n1,0,\n2,1.5,\n",
            "a square table is needed, a row and a column for each node, got 3 rows of 2",
        ),
        ("trace", "#NV;1\n2;3\n", ":1: cell 1 is '#NV'"),
        ("trace", ",0.25,1.0\n0.5,0.25,1.0\n", ":1: cell 1 is missing"),
        ("trace", "0.25,1.0\n0.5,0.25,1.0\n0.5,0.25,1.0\n", ":1: a row of 2 cells where others have 3"),
        ("trace", "0,1\n2,3\n", ":1: 0, 1, ... may be headings or values; remove the line, or write 0.0"),
        ("trace", "1,234;2,345\n", ":1: the comma of 1,234 may stand for decimals or for thousands"),
        ("trace", "0,5;0.25\n", ":1: cell 2 is '0.25 among decimal commas'"),
        ("trace", "PK\x03\x04", "is a spreadsheet or an archive: save the sheet as CSV"),
        ("partition", "0\n0\n3\n2\n1\n1\n0\n", "7 owners for 6 training samples; if its first line is a heading"),
        ("partition", "1\n4\n3\n2\n2\n1\n", "no sample belongs to node 0, only to 1 ... 4: nodes are counted from 0"),
        ("partition", "owner\ninf\n0\n3\n2\n1\n1\n", ":2: cell 1 is 'inf'"),
        ("partition", "0\n3\n2\n1\n1.5\n0\n", ":5: expected the number of a node, got 1.5"),
    ],
)
def test_broken_or_ambiguous_tables_are_reported(kind, text, says, tmp_path):
    (tmp_path / "table.csv").write_text(text)
    with pytest.raises(ValueError) as error:
        KINDS[kind][0](str(tmp_path / "table.csv"))
    assert any(f"table.csv{between}{says}" in str(error.value) for between in ("", " ", ": "))
    assert "\n" not in str(error.value)


def test_words_among_numbers_are_read_and_reported_as_names(tmp_path):
    (tmp_path / "star.txt").write_text("server 1\nserver 0\n")
    graph = network.edge_list(str(tmp_path / "star.txt"))
    assert set(graph.edges) == {(0, 1), (0, 2)}
    warnings = network.Network(3, graph).problems(frozenset())[1]
    assert "nodes are numbered in order of appearance, since 'server' is not a number" in warnings[0]


def test_numpy_files_are_read(tmp_path):
    path = tmp_path / "trace.npy"
    np.save(path, np.array([[1_500_000_000, 250_000_000]], dtype="timedelta64[ns]"))
    assert network.Trace(str(path)).matrix.tolist() == [[1.5, 0.25]]
    for values, says in [
        (np.array([["NaT", 1]], dtype="timedelta64[ns]"), r"entry \[0, 0\] is missing"),
        (np.array([[1 + 1j]]), "an array of numbers is needed, got complex128"),
    ]:
        np.save(path, values)
        with pytest.raises(ValueError, match=says):
            network.Trace(str(path))
    np.save(path, np.array([[0.0], [1.0], [0.0], [3.0], [2.0], [2.0]]))
    assert _owners(str(path)) == [[0, 2], [1], [4, 5], [3]]


@pytest.mark.parametrize("kind", KINDS)
def test_paths_with_tilde_and_accents_are_resolved(kind, clean, tmp_path, monkeypatch):
    read, lines = KINDS[kind]
    stored = tmp_path / unicodedata.normalize("NFD", "données") / "é.csv"
    stored.parent.mkdir()
    stored.write_text("\n".join(lines))
    monkeypatch.setenv("HOME", str(tmp_path))
    for path in ("~/données/é.csv", unicodedata.normalize("NFD", str(stored)), str(stored)):
        assert read(path) == clean[kind]
        assert hash_file(path) == hash_file(str(stored)) is not None
    with pytest.raises(ValueError, match=f"there is no file '{tmp_path}/donnees/e.csv'"):
        read("~/donnees/e.csv")
    with pytest.raises(ValueError, match=r"did you mean 'é.csv'"):
        read("~/données/éé.csv")
    (tmp_path / "folder.csv").mkdir()
    with pytest.raises(ValueError, match="is a folder, a file is needed"):
        read("~/folder.csv")
