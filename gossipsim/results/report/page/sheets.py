"""The LaTeX export of a table of report.html. It is read from the table's HTML, so it has what the page shows."""

import base64
import gzip
import html
import json
import re
from typing import NamedTuple

from markupsafe import Markup

from gossipsim.results.report.latex_layout import choose_layout, measure_number, size_labels, size_numbers
from gossipsim.results.report.typesetting import (
    escape_latex,
    format_latex_head,
    format_latex_row,
    list_latex_requirements,
)


class _Field(NamedTuple):
    text: str
    latex: str
    is_number: bool
    is_bold: bool


def typeset_sheet(table_html: str) -> Markup:
    """The lines of the file as JSON, compressed with gzip and encoded as base64.

    A list among them has a line per row, which the page sorts like its table.
    """
    head, *body = _read_rows(table_html)
    count = next((index for index, field in enumerate(head) if field.is_number), len(head))
    labels = []
    numbers = []
    for index, (title, *fields) in enumerate(zip(head, *body, strict=True)):
        if index < count:
            labels.append(size_labels(title.text, [field.text for field in fields]))
        else:
            widths = [measure_number(field.text, is_bold=field.is_bold) for field in fields]
            numbers.append(size_numbers(title.text, widths))
    layout = choose_layout(labels, numbers)

    is_long = layout.exceeds_page([field.text for field in row[:count]] for row in body)
    begin, end = layout.enclose("longtable" if is_long else "tabular")
    repeats_head = is_long and len(layout.parts) == 1
    titles = [field.text for field in head]
    lines: list[str | list[str]] = [begin]
    for part in layout.parts:
        rows = []
        for row in body:
            entries = [field.latex for field in row[count:][part]]
            rows.append(format_latex_row([field.text for field in row[:count]], entries, layout))
        lines.append(r"\midrule" if part.start else r"\toprule")
        lines.append(format_latex_head(titles[:count], titles[count:][part], layout))
        lines.append(r"\midrule\endhead" if repeats_head else r"\midrule")
        lines.append(rows)
    typeset = "".join(field.latex for row in (head, *body) for field in row)
    comments = [f"% {text}" for text in list_latex_requirements(typeset, is_long=is_long)]
    text = json.dumps([*comments, *lines, r"\bottomrule", end])
    return Markup(base64.b64encode(gzip.compress(text.encode(), mtime=0)).decode())


def _read_rows(table_html: str) -> list[list[_Field]]:
    """The fields of each row. The templates escape all text, so each angle bracket belongs to a tag."""
    rows = []
    for row in re.findall(r"<tr>(.*?)</tr>", table_html, flags=re.DOTALL):
        cells = re.findall(r"<t[hd]\b([^>]*)>(.*?)</t[hd]>", row, flags=re.DOTALL)
        rows.append([_read_field(attributes, content) for attributes, content in cells])
    return rows


def _read_field(attribute_html: str, content: str) -> _Field:
    attributes = dict(re.findall(r'([\w-]+)="([^"]*)"', attribute_html))
    classes = attributes.get("class", "").split()
    text = Markup(content).striptags()
    latex = escape_latex(text)
    if "data-tex" in attributes:
        latex = html.unescape(attributes["data-tex"])
    elif "best" in classes:
        latex = rf"\textbf{{{latex}}}"
    return _Field(text, latex, "number" in classes, "best" in classes)
