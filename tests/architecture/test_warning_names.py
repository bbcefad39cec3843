"""Each place that words a warning gives it a name of the table."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipsim.utils.warning_names import GENERAL, WARNINGS

PACKAGE = Path(__file__).parents[2] / "gossipsim"
NAMED_BY_CALLER = {
    "warn_schedule_length",
    "_warn_ignored_columns",
}
RETURN_OTHER_TEXT = {
    "_warn_of_namesakes",
    "warn_background_load",
    "format_warning",
    "list_warning_lines",
}
REPORTERS = ("warn_caller", "warn_about_data", "report_guess", "issue_warning", "print_warnings", "_warn_once")
COLLECTORS = ("warnings.append", "warnings.extend", "warnings.add", "observer.warned")


def is_unnamed(node: ast.AST | None) -> bool:
    """Whether an expression is a sentence without a name, an issue with one, or a collection of these."""
    match node:
        case ast.JoinedStr() | ast.Constant(str()):
            return True
        case ast.List(elements) | ast.Tuple(elements):
            return any(map(is_unnamed, elements))
        case ast.ListComp(element) | ast.GeneratorExp(element) | ast.Starred(element):
            return is_unnamed(element)
        case ast.Call(function, [_, message, *_], keywords) if ast.unparse(function) in ("Issue", "Issue.at"):
            takes_name = ast.unparse(function) == "Issue.at" and not is_unnamed(message)
            return not takes_name and all(keyword.arg != "name" for keyword in keywords)
    return False


def find_unnamed_lines(tree: ast.AST) -> Iterator[int]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and any(map(is_unnamed, node.args)):
            if ast.unparse(node.func).endswith(REPORTERS + COLLECTORS):
                yield node.lineno
        elif isinstance(node, ast.FunctionDef) and "warn" in node.name:
            if node.name in NAMED_BY_CALLER | RETURN_OTHER_TEXT:
                continue
            for result in ast.walk(node):
                if isinstance(result, ast.Return | ast.Yield | ast.YieldFrom) and is_unnamed(result.value):
                    yield result.lineno


def list_given_names(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Call(
                ast.Name("WarningText") | ast.Attribute(ast.Call() | ast.BinOp(), "with_name"), [ast.Constant(name), *_]
            ):
                yield name
            case ast.Call(
                ast.Name("Issue") | ast.Attribute(ast.Name("Issue")), _, [*_, ast.keyword("name", ast.Constant(name))]
            ):
                yield name


@pytest.mark.slow
def test_all_warnings_have_a_name_and_all_names_are_used():
    unnamed = []
    names = {GENERAL}
    for file in PACKAGE.rglob("*.py"):
        source = file.read_text()
        if "warn" in source.lower() or "report_guess" in source:
            tree = ast.parse(source)
            unnamed += [f"{file}:{line}" for line in find_unnamed_lines(tree)]
            names.update(list_given_names(tree))
    assert unnamed == []
    assert names == WARNINGS.keys()


def test_no_warning_bypasses_the_names():
    marks = ("warnings.warn(", "from warnings import", '"warning: ')
    files = [file for file in PACKAGE.rglob("*.py") if any(map(file.read_text().__contains__, marks))]
    expected = {"utils/named_warnings.py", "cli/__init__.py"}  # the last prints Python's warnings
    assert {str(file.relative_to(PACKAGE)) for file in files} == expected


def test_the_search_finds_warnings_without_a_name():
    source = """def warn_lr():
        yield Issue.at("lr", "too large")
        yield Issue.at("lr", "too large", name="unstable-step")
        warn_caller([f"{lr} is too large"])"""
    assert sorted(find_unnamed_lines(ast.parse(source))) == [2, 4]
