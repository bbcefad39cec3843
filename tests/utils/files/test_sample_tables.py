"""Tables of samples in the ways that people, spreadsheets, pandas, numpy and R save them: the same numbers, or a line
that names the cause."""

import bz2
import csv
import gzip
import io
import lzma
import zipfile

import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_array, save_npz

from gossipsim.utils.files.paths import FileError
from gossipsim.utils.files.tables import read_tables

NAMES = ["length", "width", "kind"]
ROWS = [["5.5", "3", "a"], ["4.25", "0.5", "b"], ["1234.5", "7", "a"]]


def text(rows, delimiter=",", end="\n", **options):
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter, lineterminator=end, **options).writerows(rows)
    return out.getvalue()


def table(*more, **options):
    return text([NAMES, *ROWS, *more], **options)


def commas(thousands=""):
    rows = [[f"{float(row[0]):,.2f}", f"{float(row[1]):.1f}", row[2]] for row in ROWS]
    swap = {",": thousands, ".": ","}
    return [["".join(swap.get(sign, sign) for sign in cell) for cell in row] for row in rows]


def indexed(heading):
    return [heading, *([str(i), *row] for i, row in enumerate(ROWS))]


WAYS = {
    "byte-order mark": table().encode("utf-8-sig"),
    "utf-16": table(delimiter="\t").encode("utf-16"),
    "windows": table(end="\r\n"),
    "old mac": table(end="\r"),
    "semicolons": table(delimiter=";"),
    "bars": table(delimiter="|"),
    "blanks": "\n".join("  ".join(row) for row in [NAMES, *ROWS]),
    "quotes": table(quoting=csv.QUOTE_ALL),
    "sep line of Excel": "sep=;\n" + table(delimiter=";"),
    "decimal commas": text([NAMES, *commas()], ";"),
    "decimal commas and points for thousands": text([NAMES, *commas(".")], ";"),
    "thousands": text([NAMES, ["5.5", "3", "a"], ["4.25", "0.5", "b"], ["1,234.5", "7", "a"]]),
    "a title above": "Measured in May,,\n,,\n" + table(),
    "a title of several words": "Measured in May; and June\n" + table(),
    "a title with a word for each column": "Measured last May\n" + table().replace(",", ", "),
    "such a title above blanks": "Measured last May\n" + table().replace(",", " "),
    "comments": "# measured in May\n" + table() + "# end\n",
    "names in a comment, as by numpy.savetxt": "# " + table(),
    "units below the names": text([NAMES, ["cm", "cm", "-"], *ROWS]),
    "index column of pandas": text(indexed(["", *NAMES])),
    "numbered index": text([["Id", *NAMES], *([str(i), *row] for i, row in enumerate(ROWS, 1))]),
    "row names of R": text(indexed(NAMES), " "),
    "empty rows and columns": text([*([*row, "", ""] for row in [NAMES, *ROWS]), [""] * 5, [""] * 5]),
    "blanks around cells": table().replace(",", " , "),
    "a code page": table().replace("length", "länge").encode("cp1252"),
    "gzip": gzip.compress(table().encode()),
    "bzip2": bz2.compress(table().encode()),
    "xz": lzma.compress(table().encode()),
}


def read(path, content, **options):
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_tables({"path": str(path)}, **({"target": "kind"} | options))["path"]


@pytest.mark.parametrize("way", WAYS)
def test_any_way_of_saving_gives_the_same_samples(way, tmp_path):
    found = read(tmp_path / "table.csv", WAYS[way])
    assert found.features.tolist() == [[float(cell) for cell in row[:2]] for row in ROWS]
    assert found.targets.tolist() == ["a", "b", "a"]
    assert found.names[1:] == ["width"]


REFUSED = {
    "missing": ("1,,a\n2,3,b", ":2: column width has no finite number"),
    "error of a spreadsheet": ("#DIV/0!,1,a\n2,3,b", ":2: column length has no finite number"),
    "missing target": ("1,2,\n2,3,b", ":2: column kind has no value"),
    "stray text": ("1,2,a\n2,about 3,b\n3,4,a", ":3: column width has 'about 3' among its numbers"),
    "text column": ("x,2,a\ny,3,b", ":2: column length has texts, such as 'x'.*get_dummies"),
    "short row": ("1,2,a\n2,b\n3,4,b", ":3: "),
    "long row": ("1,2,a\n2,3,4,b\n3,4,b", ":3: a row of 4 cells where others have 3"),
    "either comma": ('"1,234",2,a\n"2,345",3,b', ":2: the comma of 1,234 may stand for decimals or for thousands"),
    "no rows": ("", "no rows below"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_unreadable_tables_are_rejected_with_the_location(case, tmp_path):
    rows, message = REFUSED[case]
    with pytest.raises(FileError, match=f"^path: .*{message}"):
        read(tmp_path / "table.csv", f"length,width,kind\n{rows}\n")


def test_header_detection_handles_ambiguous_first_lines(tmp_path):
    file = tmp_path / "table.csv"
    values = read(file, "5.5,3,a\n4.25,0.5,b\n", target=-1)
    assert (values.features.tolist(), values.names) == ([[5.5, 3], [4.25, 0.5]], ["", ""])
    assert read(file, "0,1,2\n0.5,3,1\n2,7,0\n", target=2).features.tolist() == [[0.5, 3], [2, 7]]
    for ambiguous in ("0,1,2\n5,3,1\n2,7,0\n", "a,1990,y\n5,3,1\n2,7,0\n"):
        with pytest.raises(FileError, match=r"table.csv:1: .*names of columns"):
            read(file, ambiguous, target=2)


@pytest.mark.parametrize(
    ("content", "choice"),
    [
        ("a,b,y\nred,x,0\nblue,y,1\nred,x,0\nblue,y,1\n", ""),
        ("a,b,y\nred,x,no\nblue,y,yes\nred,x,no\nblue,y,yes\n", "header: a, b, y"),
        ("0,1,y\n0.5,3,0\n2,7.5,1\n", "header: 0, 1, y"),
        ("a,b,y\ncm,kg,-\n0.5,3,0\n2,7.5,1\n", "header: a, b, y"),
    ],
)
def test_a_header_that_is_a_guess_is_reported(content, choice, tmp_path):
    found = read(tmp_path / "table.csv", content, target="y").choices
    assert choice in found
    assert ("header:" in found) == bool(choice)
    if "cm" not in content:
        assert "header:" not in read(tmp_path / "table.csv", content, target="y", header=True).choices


def test_texts_in_an_unknown_code_page_are_not_guessed(tmp_path):
    content = "x,y\n1,größer\n2,kleiner\n".encode("cp1252")
    with pytest.raises(FileError, match=r"^encoding: .*:2: .*not UTF-8"):
        read(tmp_path / "table.csv", content, target="y")
    assert read(tmp_path / "table.csv", content, target="y", encoding="cp1252").targets[0] == "größer"


def test_parquet_and_arrays_give_the_same_samples(tmp_path):
    frame = pd.DataFrame({"x": [1.5, 2.0, 4.0], "y": [1, 0, 1], "site": ["b", "a", "b"]})
    frame.to_parquet(tmp_path / "plain.parquet")
    frame.set_index("site").to_parquet(tmp_path / "indexed.parquet")
    np.savez(tmp_path / "arrays.npz", **{name: frame[name].to_numpy(str if name == "site" else None) for name in frame})
    for name in ("plain.parquet", "indexed.parquet", "arrays.npz"):
        found = read_tables({"path": str(tmp_path / name)}, groups="site")["path"]
        assert found.features.tolist() == [[1.5], [2.0], [4.0]]
        assert (found.targets.tolist(), found.groups.tolist()) == ([1, 0, 1], ["b", "a", "b"])
    frame.astype(str).to_parquet(tmp_path / "texts.parquet")
    assert read_tables({"path": str(tmp_path / "texts.parquet")}, groups="site")["path"].features.dtype == np.float64
    np.savez(tmp_path / "split.npz", x_train=np.zeros((3, 2)), x_test=np.zeros((2, 2)))
    with pytest.raises(FileError, match=r"different lengths \(x_train 3, x_test 2\)"):
        read_tables({"path": str(tmp_path / "split.npz")})


def test_unsupported_formats_are_named_in_the_error(tmp_path):
    file, sparse = tmp_path / "other", tmp_path / "sparse.npz"
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("xl/workbook.xml", "<a/>")
    save_npz(sparse, csr_array(np.eye(3)))
    cases = {file: "spreadsheet or an archive", sparse: "sparse matrix, without targets; .*dump_svmlight_file"}
    for path, message in cases.items():
        with pytest.raises(FileError, match=message):
            read_tables({"path": str(path)})
    with pytest.raises(FileError, match="ARFF; save it as CSV"):
        read(file, "@relation x\n@attribute a numeric\n@data\n1\n")


def test_a_second_file_gets_the_columns_of_the_first(tmp_path):
    files = {"path": str(tmp_path / "first.csv"), "test": str(tmp_path / "second.csv")}
    (tmp_path / "first.csv").write_text("a,b,y\n1,2,0\n3,4,1\n")
    (tmp_path / "second.csv").write_text("y,more,b,a\n1,x,20,10\n")
    second = read_tables(files)["test"]
    assert (second.features.tolist(), second.targets.tolist(), second.names) == ([[10, 20]], [1], ["a", "b"])
    (tmp_path / "second.csv").write_text("y,a\n1,10\n")
    with pytest.raises(FileError, match=r"^test: columns: 'b' is not a column of"):
        read_tables(files)


SVMLIGHT = "+1 1:0.5 3:2\n-1 2:1 # a comment\n\n+1\n"


@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_svmlight_files_are_read(encoding, end, tmp_path):
    found = read(tmp_path / "mushrooms", SVMLIGHT.replace("\n", end).encode(encoding), target=None)
    assert found.features.toarray().tolist() == [[0.5, 0, 2], [0, 1, 0], [0, 0, 0]]
    assert found.targets.tolist() == [1, -1, 1]


def test_other_svmlight_files_get_the_columns_of_the_training_set(tmp_path):
    texts = {"path": SVMLIGHT, "test": "-1 2:7 9:1\n", "val": "1 1:3\n"}
    for name, content in texts.items():
        (tmp_path / name).write_text(content)
    found = read_tables({name: str(tmp_path / name) for name in texts})
    assert found["test"].features.toarray().tolist() == [[0, 7, 0]]
    assert found["val"].features.toarray().tolist() == [[3, 0, 0]]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("1 2:3 1:4", ":3: column 1 follows 2; sort them"),
        ("1 1:0,5", ":3: '1:0,5' is not COLUMN:NUMBER"),
        ("1 1:nan", ":3: '1:nan' is not COLUMN:NUMBER"),
        ("1 1:-inf", ":3: '1:-inf' is not COLUMN:NUMBER"),
        ("nan 1:3", ":3: the label is 'nan'"),
        ("1,2 1:3", ":3: the label is '1,2'; one label"),
        ("yes 1:3", ":3: the label is 'yes'; labels must be numbers"),
    ],
)
def test_broken_svmlight_lines_are_reported(line, message, tmp_path):
    with pytest.raises(FileError, match=message):
        read(tmp_path / "broken", f"1 1:2\n\n{line}\n-1 3:1\n", target=None)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"target": "y"}, "^target: each line of .* begins with its label"),
        ({"groups": "site"}, '^groups must be "qid"'),
        ({"groups": "qid"}, "^groups: .* has no qid"),
    ],
)
def test_svmlight_has_no_named_columns(options, message, tmp_path):
    with pytest.raises(FileError, match=message):
        read(tmp_path / "mushrooms", SVMLIGHT, **({"target": None} | options))


def test_error_names_the_parameter_of_a_file_whose_name_is_that_of_another_parameter(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "targets.csv").write_text("")
    with pytest.raises(ValueError, match=r"^test: targets\.csv"):
        read_tables({"test": "targets.csv"})
