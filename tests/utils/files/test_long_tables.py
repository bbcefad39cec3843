"""Tables of several blocks of rows, and texts that change between two readings."""

import numpy as np

from gossipsim.tasks.corpora import hash_texts
from gossipsim.utils.files.tables import read_tables


def test_features_stay_with_their_rows(tmp_path):
    path = tmp_path / "long.csv"
    path.write_text("size,kind,y\n" + "".join(f"{i if i != 7 else ''},{'abc'[i % 3]},{i}\n" for i in range(9000)))
    table = read_tables({"path": str(path)}, missing="drop")["path"]
    rows = np.delete(np.arange(9000), 7)
    np.testing.assert_array_equal(table.features, np.column_stack([rows, np.eye(3)[rows % 3]]))
    np.testing.assert_array_equal(table.targets, rows)


def test_the_digest_of_a_file_follows_its_text(tmp_path):
    path = tmp_path / "corpus.txt"
    path.write_text("one")
    before = hash_texts(str(path))
    path.write_text("another")
    assert hash_texts(str(path)) != before
