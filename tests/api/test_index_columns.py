"""One rule finds the columns that only number the rows, in files and in DataFrames."""

import re

import pandas as pd
import pytest
from torch import nn

import gossipsim as gs
from tests.api.small import X, Y

ROWS = len(X)


def read(form, name, values, position):
    """The number of features that a run trains on, or the column that its refusal names."""
    table = pd.DataFrame(X.numpy(), columns=list("abcde")).assign(y=Y.numpy())
    table.insert(position, name, values)
    table.to_csv("table.csv", index=False)
    frame = pd.read_csv("table.csv")
    data, arguments = {
        "file": ("table.csv", {"target": "y"}),
        "file with a loss": ("table.csv", {"target": "y", "loss": nn.functional.cross_entropy}),
        "files per node": (gs.per_node(["table.csv"] * 2), {"target": "y"}),
        "frame": (frame, {"target": "y"}),
        "frames per node": (gs.per_node([frame] * 2), {"target": "y"}),
        "pair": ((frame.drop(columns="y"), frame["y"]), {}),
    }[form]
    try:
        results = gs.train(gs.models.LogisticRegression, data, nodes=2, steps=1, engine="loop", **arguments)
    except gs.ConfigError as error:
        return re.search(r"column (\w+)[: \d]* seems to only number", str(error))[1]
    return next(results.model().parameters()).shape[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "position"),
    [
        ("file", 0),
        ("file", 3),
        ("file with a loss", 0),
        ("files per node", 0),
        ("frame", 0),
        ("frames per node", 3),
        ("pair", 0),
    ],
)
def test_index_is_left_out_or_refused(form, position):
    is_left_out = form.startswith("file") and position == 0
    assert read(form, "id", range(100, 100 + ROWS), position) == (5 if is_left_out else "id")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "name", "values", "is_index"),
    [
        ("frame", "PassengerId", range(ROWS, 0, -1), True),
        ("file", "", range(ROWS), True),
        ("frame", "No", range(1, ROWS + 1), True),
        ("file", "No", range(ROWS, 0, -1), False),
        ("frame", "shop_id", [1, 2] * (ROWS // 2), False),
        ("file", "valid", range(ROWS, 0, -1), False),
        ("frame", "instant", range(1, ROWS + 1), True),
        ("file", "year", range(1990, 1990 + ROWS), False),
        ("frame", "Index", X[:, 0].numpy() + 1, False),
    ],
)
def test_files_and_frames_follow_one_rule(form, name, values, is_index):
    assert (read(form, name, values, 2) != 6) == is_index


@pytest.mark.parametrize(("leave_out", "columns"), [("patient_id", ["age"]), ([], ["age", "patient_id"])])
def test_leave_out_settles_a_later_index(leave_out, columns):
    table = pd.DataFrame({"age": X[:, 0].numpy(), "patient_id": range(ROWS), "y": Y.numpy()})
    table.to_csv("table.csv", index=False)
    with pytest.raises(ValueError, match=r"column patient_id .* leave_out=\[\]"):
        gs.tasks.TableTask("table.csv")
    assert gs.tasks.TableTask("table.csv", leave_out=leave_out).columns == columns


def make_table(rows=10):
    return pd.DataFrame({"day": range(1, rows + 1), "x": X[:rows, 0].numpy(), "y": Y[:rows].numpy()})


@pytest.mark.parametrize(("header", "name"), [(True, "'day'"), (False, "0")])
def test_count_in_a_file_is_refused_under_any_name(header, name):
    make_table().to_csv("table.csv", index=False, header=header)
    with pytest.raises(ValueError, match=rf"leave_out=\[{name}\] .* leave_out=\[\]"):
        gs.tasks.TableTask("table.csv", 2)
    assert gs.tasks.TableTask("table.csv", 2, leave_out=[0]).input_shape == (1,)
    assert gs.tasks.TableTask("table.csv", 2, leave_out=[]).input_shape == (2,)


def test_count_in_a_frame_is_refused_and_arrays_keep_it():
    table = make_table()
    with pytest.raises(ValueError, match=r"column day .* \(features.to_numpy\(\), targets\)"):
        gs.tasks.DatasetTask(table, target="y")
    assert gs.tasks.DatasetTask((table[["day", "x"]].to_numpy(), table["y"])).input_shape == (2,)


@pytest.mark.parametrize(
    ("table", "target", "features"),
    [
        (make_table(9), "y", 2),
        (make_table()[["day", "y"]], "y", 1),
        (make_table()[["day", "y"]].rename(columns={"day": "index"}), "y", 1),
        (make_table(), "day", 2),
        (make_table().assign(day=X[:10, 1].numpy()).rename(columns={"day": "Index"}), "y", 2),
    ],
    ids=["few rows", "only feature", "only feature called index", "target", "decimals"],
)
def test_harmless_columns_are_kept(table, target, features):
    table.to_csv("table.csv", index=False)
    assert gs.tasks.TableTask("table.csv", target).input_shape == (features,)
    assert gs.tasks.DatasetTask(table, target=target).input_shape == (features,)


def test_groups_may_count_the_rows():
    make_table().assign(z=1.5).to_csv("table.csv", index=False)
    assert len(gs.tasks.TableTask("table.csv", groups="day").groups.names) == 10
