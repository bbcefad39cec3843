from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipsim.spec.config.json_source import MAX_BYTES, parse_json, read_json, to_json

values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**62), 2**62)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(exclude_categories=["Cs"])),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.text(st.characters(exclude_categories=["Cs"])), inner, max_size=4)
    ),
    max_leaves=20,
)


def list_paths(value, path=()):
    entries = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [path, *(inner for key, item in entries for inner in list_paths(item, (*path, key)))]


@pytest.mark.slow
@given(values, st.sampled_from([None, 0, 3]))
def test_parser_reads_json_dumps_output(value: object, indent: int | None) -> None:
    source = parse_json(json.dumps(value, indent=indent), "x.json")
    assert source.problems == []
    assert source.value == value
    assert type(source.value) is type(value)
    assert list(source.lines) == list_paths(value)


@pytest.mark.slow
@given(st.text(alphabet='{}[]",:0123456789.eE+-truefalsn \n\\/#', max_size=40))
def test_parser_never_raises_or_accepts_invalid_json(text: str) -> None:
    source = parse_json(text, "x.json")
    try:
        expected = json.loads(text)
    except ValueError:
        assert source.problems
    else:
        assert source.problems or source.value == expected


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("", 1, "ends too early"),
        ('{"a": 1,\n "a": 2}', 2, "duplicate key; the first is on line 1"),
        ('{\n"a": NaN}', 2, "expected a finite number, got nan"),
        ('{\n"lr": 0,05}', 2, "at '05}'"),
        ('{"a":\n -Infinity}', 1, "expected a finite number"),
        ("[1,\n1e400]", 2, "expected a finite number"),
        ("[" + "9" * 5000 + "]", 1, "too large"),
        ('{"a": 1,\n}', 1, "trailing comma"),
        ('{"a": 1\n"b": 2}', 2, "Expecting ',' delimiter"),
        ('{"a": True}', 1, "at 'True}'; JSON has true, false, null"),
        ("{'a': 1}", 1, "double quotes"),
        ('{\n"a": [1, 2', 2, "ends too early"),
        ('{"a": "b', 1, "Unterminated string"),
        ('{"a": 1} x', 1, "Extra data at 'x'"),
        ('// hi\n{"a": 1}', 1, "no comments"),
        ('{"a": "\\ud800"}', 1, "surrogate"),
        ('{"\\ud800": 1}', 1, "surrogate"),
        ("[" * 100_000, 1, "nested more than"),
        ("[" * 70 + "]" * 70, 1, "nested more than"),
        ('{"a": "data\\edges"}', 1, "Invalid \\escape"),
    ],
)
def test_syntax_errors_have_line_numbers(text: str, line: int, message: str) -> None:
    problems = parse_json(text, "x.json").problems
    assert any(at == line and message in said for at, _, said in problems), problems


def test_all_invalid_values_and_duplicates_are_reported_once() -> None:
    source = parse_json('{"a": {"x": [1]},\n "a": {"x": [NaN]},\n "b": 1e999}', "x.json")
    assert [path for _, path, _ in source.problems] == [("a",), ("a", "x", 0), ("b",)]
    assert source.value == {"a": {"x": [None]}, "b": None}


def test_parser_records_lines_of_keys_and_items() -> None:
    source = parse_json('{\n "a": [\n  1,\n  {"b":\n 2}]}', "x.json")
    assert source.lines == {(): 1, ("a",): 2, ("a", 0): 3, ("a", 1): 4, ("a", 1, "b"): 4}


def test_read_json_checks_encoding_and_size(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    path.write_bytes(b"\xef\xbb\xbf{}")
    assert read_json(path, "x").problems == []
    path.write_bytes(b'{"a":\n"\xff"}')
    assert read_json(path, "x").problems[0][0] == 2
    path.write_bytes(b" " * (MAX_BYTES + 1))
    assert "larger than" in read_json(path, "x").problems[0][2]
    assert "cannot read" in read_json(tmp_path, "x").problems[0][2]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_every_unicode_encoding_is_read(encoding: str, tmp_path: Path) -> None:
    """PowerShell and Notepad write some of them."""
    (tmp_path / "c.json").write_bytes('{"name": "Zürich"}'.encode(encoding))
    source = read_json(tmp_path / "c.json", "c.json")
    assert (source.value, source.problems) == ({"name": "Zürich"}, [])


def test_to_json_converts_or_reports_python_values() -> None:
    problems: list[object] = []
    value = to_json({"a": (1, Path("b")), 3: 1, "c": float("nan"), "d": int, "e": 2**70}, (), problems)  # type: ignore[arg-type]
    assert value["a"] == [1, "b"]
    assert [path for path, _ in problems] == [(), ("c",), ("d",), ("e",)]  # type: ignore[misc,has-type]
