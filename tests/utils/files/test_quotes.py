"""Stray quotes lose no rows, and texts with line breaks load."""

import csv

import pytest

from gossipsim.tasks import TableTask
from gossipsim.utils.files.records import read_records


def count_samples(path):
    return len(TableTask(str(path), target="sold", leave_out=["title"]).train)


def count_records(path):
    return len(read_records(str(path)))


def write_without_quoting(path, delimiter, titles):
    rows = [("title", "price", "sold")]
    rows += [(titles.get(line, f"item{line % 7}"), str(line % 11 / 4), str(line % 2)) for line in range(2, 302)]
    path.write_text("".join(delimiter.join(row) + "\n" for row in rows))
    return path


@pytest.mark.parametrize("count", [count_samples, count_records])
@pytest.mark.parametrize("delimiter", ["\t", ","])
@pytest.mark.parametrize(
    "titles", [{22: '"Best of', 222: 'monitor 24"'}, {250: '"', 251: '"'}, {2: '"Best of', 290: 'monitor 24"'}]
)
def test_quotes_that_join_whole_rows_are_refused(count, delimiter, titles, tmp_path):
    with pytest.raises(ValueError, match=f"items.csv:{min(titles)}: a quote on this line"):
        count(write_without_quoting(tmp_path / "items.csv", delimiter, titles))


@pytest.mark.parametrize("count", [count_samples, count_records])
def test_quotes_that_join_no_rows_are_accepted(count, tmp_path):
    assert count(write_without_quoting(tmp_path / "items.csv", "\t", {5: 'monitor 24"', 9: 'the "best" one'})) == 300


@pytest.mark.parametrize("count", [count_samples, count_records])
@pytest.mark.parametrize("text", ["two\nlines", 'one, "two"\n\nthree, four', "red, green, blue\nin stock"])
def test_texts_with_line_breaks_load(count, text, tmp_path):
    """Each line of the last text has the table's number of commas."""
    with (tmp_path / "items.csv").open("w", newline="") as file:
        rows = [(text if k == 7 else f"item{k % 7}", k % 11 / 4, k % 2) for k in range(20)]
        csv.writer(file).writerows([("title", "price", "sold"), *rows])
    assert count(tmp_path / "items.csv") == 20


@pytest.mark.parametrize(
    "row",
    [("Dear Sir,\nthank you", 1), ("Hi John, see this\nthanks", "ham"), ("add", 'x = 1\nprint(x, "a")')],
)
def test_commas_of_sentences_are_no_delimiters(row, tmp_path):
    """Each line has one comma, like a row of the table."""
    with (tmp_path / "texts.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("text", "label"), row, ("bad", 0)])
    assert count_records(tmp_path / "texts.csv") == 2


def test_stray_quotes_are_found_if_blanks_follow_all_delimiters(tmp_path):
    with pytest.raises(ValueError, match="a quote on this line"):
        count_records(write_without_quoting(tmp_path / "items.csv", ", ", {22: '"Best of', 23: 'monitor 24"'}))
