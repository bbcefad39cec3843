r"""Typesets tables for papers: LaTeX (booktabs), Markdown and CSV.

LaTeX needs ``\usepackage{booktabs}``; the file is a ``tabular`` for ``\input``. Names are escaped, and Greek letters
become math. Other letters are kept. If pdflatex cannot typeset one, a comment in the file names the engines that can.
"""

from __future__ import annotations

import itertools
import re
import shutil
import textwrap
import unicodedata
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path

from gossipsim.results.cells import Cell
from gossipsim.results.csv_format import format_csv
from gossipsim.results.files import safe_name, write_text
from gossipsim.results.lead import Lead, choose_lead
from gossipsim.results.numbers import Spread
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.costs import build_cost_table
from gossipsim.results.report.facets import list_settings
from gossipsim.results.report.latex_layout import (
    Layout,
    choose_layout,
    format_width,
    measure_number,
    measure_text,
    size_labels,
    size_numbers,
    split_word,
)
from gossipsim.results.report.style import Styles
from gossipsim.results.report.tables import (
    Table,
    Text,
    build_comparison_table,
    build_paper_table,
    build_report_table,
    choose_grid_metric,
    group_by_folder,
    list_main_metrics,
)
from gossipsim.results.report.tuning import describe_protocol, tabulate_winners
from gossipsim.results.rivals import get_contest_mode
from gossipsim.results.study import Study
from gossipsim.utils.text import escape_markdown
from gossipsim.utils.text_table import Column, fit_table

ALL_METRICS, TARGET_COSTS = "all_metrics", "target_costs"  # files in the folder of a model
SPREADS = {"std": "standard deviation", "ci95": "half the 95% confidence interval (Student's t)"}
_LATEX_ESCAPES = {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "|": r"\textbar{}"}
_LATEX_ESCAPES |= {character: f"\\{character}" for character in "&%$#_{}"} | {"<": "$<$", ">": "$>$", '"': "''"}
_LATEX_ESCAPES |= {"–": "--", "—": "---", "‘": "`", "’": "'", "“": "``", "”": "''", "…": r"\ldots{}"}
_LATEX_ESCAPES["†"] = r"\dag{}"
_MATH_SYMBOLS = {"±": r"\pm", "×": r"\times", "≤": r"\leq", "≥": r"\geq", "∞": r"\infty", "→": r"\to", "·": r"\cdot"}
_MATH_SYMBOLS |= {"↑": r"\uparrow", "↓": r"\downarrow"}
_LATIN_END = "\u017f"
_MISSING_LATIN = "«»ÐÞðþĄąĐđĘęĦħĮįĸĿŀŉŊŋŦŧŲų"  # pdflatex stops at these in its default font encoding
_MIN_NOTE_WIDTH = 215.0  # points


def write_paper_tables(results: Study, metric: str | None = None) -> list[Path]:
    """Writes ``tables/<task>/<model>.tex`` and ``.md``: the main metrics of the selected cells.

    If settings form a grid, the first two files have the leading metric over it, and ``<model>/<metric>.tex`` has each
    main metric. Otherwise they have as many metrics as fit on a page.
    That folder also has the report's tables of all metrics and of the costs of targets.
    ``tables/protocol`` and ``tables/winners``, in both formats, describe the tuning.
    """
    results = results.winners
    written = []
    styles, parts = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
    origin = f"{results.name}, experiment key {results.key[:12]}"
    for stem, cells in group_by_folder(results, "tables").items():
        settings = list_settings(cells, styles, parts)
        lead = choose_lead(cells, metric, results.figures)
        main_metrics = list_main_metrics(cells)
        names = dict.fromkeys([*lead.metrics, *main_metrics])
        pivots = [pivot for name in names if (pivot := build_comparison_table(cells, settings, name))]
        grid = next((pivot for pivot in pivots if pivot.pivot_metric == choose_grid_metric(cells, lead)), None)
        first = _fit_grid(grid, lead) or fit_paper_table(cells, lead)
        tables = {stem: first, stem / ALL_METRICS: build_report_table(cells, lead, with_seconds=False)}
        tables |= {stem / safe_name(pivot.pivot_metric): pivot for pivot in pivots}
        if costs := build_cost_table(cells, results.targets):
            tables[stem / TARGET_COSTS] = costs
        for path, table in tables.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            latex = format_latex(table, origin=origin, may_break=path.name == ALL_METRICS)
            for suffix, text in ((".tex", latex), (".md", format_markdown(table))):
                written.append(path.with_name(path.name + suffix))  # with_suffix would take part of a name with a dot
                write_text(written[-1], text)
    if protocol := describe_protocol(results):
        texts = {"protocol.tex": escape_latex(protocol), "protocol.md": escape_markdown(protocol)}
        if results.selections:
            winners = tabulate_winners(results)
            texts |= {"winners.tex": _format_winners_latex(winners), "winners.md": _format_winners_markdown(winners)}
        for name, text in texts.items():
            written.append(results.directory / "tables" / name)
            written[-1].parent.mkdir(exist_ok=True)
            write_text(written[-1], f"{text}\n")
    return written


def _fit_grid(grid: Table | None, lead: Lead) -> Table | None:
    """A grid as it fits on a page, with the methods in its columns if need be; None if it does not."""
    if grid is None:
        return None
    grid = replace(grid, explanation=lead.note)
    return next(filter(_fits_page, (grid, grid.transpose())), None)


def fit_paper_table(cells: Sequence[Cell], lead: Lead, spread: Spread = "std") -> Table:
    """A row per cell, without the last metrics if these would continue below. The deciding metrics stay."""
    table = build_paper_table(cells, lead)
    deciding = {*lead.scores, *(race.cost for race in lead.races)}
    for metric in reversed(table.metrics):
        if metric not in deciding and len(table.metrics) > 1 and not _fits_page(table, spread, may_shrink=False):
            table = table.drop_metric(metric)
    if not _fits_page(table, spread):
        table = table.drop_labels("tuned")  # tables/winners has these values
    for metric in reversed(lead.scores[1:]):
        if not _fits_page(table, spread):
            table = table.drop_metric(metric)
    return table


def _fits_page(table: Table, spread: Spread = "std", *, may_shrink: bool = True) -> bool:
    """Whether all columns stand side by side. With `may_shrink`, they may need a smaller font."""
    table = table.condense()
    layout = _lay_out(table, table.format_entries(spread))
    return len(layout.parts) == 1 and layout.spare_width >= 0 and (may_shrink or not layout.is_small)


def _format_winners_latex(rows: Sequence[Sequence[str]]) -> str:
    head, *body = rows
    layout = choose_layout([size_labels(title, texts) for title, *texts in zip(*rows, strict=True)], [])
    begin, end = layout.enclose("tabular")
    lines = [r"% Needs \usepackage{booktabs}.", begin, r"\toprule", format_latex_head(head, [], layout), r"\midrule"]
    lines += [format_latex_row(row, [], layout) for row in body]
    return "\n".join([*lines, r"\bottomrule", end])


def _format_winners_markdown(rows: Sequence[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(map(escape_markdown, row))} |" for row in rows)
    return "\n".join([head, "| --- " * len(rows[0]) + "|", *body])


def format_latex(table: Table, *, spread: Spread = "std", origin: str = "", may_break: bool = False) -> str:
    """A booktabs ``tabular`` with the best values in bold. It fits the text width of a plain ``article``.

    Args:
        may_break: Return a ``longtable`` if it is longer than a page. That cannot stand in a float.
    """
    table = table.condense()
    note = table.note(best="Bold", spread=SPREADS[spread])
    texts = table.format_entries(spread)
    layout = _lay_out(table, texts)
    lines = _format_latex_lines(table, texts, layout)
    is_long = may_break and layout.exceeds_page(row.labels for row in table.rows)
    begin, end = layout.enclose("longtable" if is_long else "tabular")
    tabular = "\n".join([begin, *lines, end, ""])
    comments = [origin, note, *table.caveats, *list_latex_requirements(tabular, is_long=is_long)]
    return "".join(f"% {' '.join(text.split())}\n" for text in comments if text) + tabular


def list_latex_requirements(tabular: str, *, is_long: bool) -> list[str]:
    """Sentences on the packages and the engine that a table needs."""
    requirements = [rf"Needs \usepackage{{booktabs{', longtable' * is_long}}}."]
    if missing := sorted(character for character in set(tabular) if not _is_known_to_pdflatex(character)):
        requirements.append(f"Needs XeLaTeX or LuaLaTeX, with fontspec and a font that has: {' '.join(missing)}")
    return requirements


def _is_known_to_pdflatex(character: str) -> bool:
    return character < _LATIN_END and character not in _MISSING_LATIN


def _lay_out(table: Table, texts: Sequence[Sequence[Text | None]]) -> Layout:
    label_columns = zip(table.headings, *(row.labels for row in table.rows), strict=True)
    labels = [size_labels(title, column) for title, *column in label_columns]
    numbers = []
    for index, title in enumerate(_list_short_titles(table)):
        entries = filter(None, (row[index] for row in texts))
        widths = [measure_number(text.to_text() + text.suffix, is_bold=text.bold) for text in entries]
        if len(table.column_axes) > 1 and index < len(table.column_values):  # the heading of its group needs room, too
            groups = [values[0] for values in table.column_values]
            widths.append(measure_text(f" {groups[index]} ") / groups.count(groups[index]))
        numbers.append(size_numbers(title, widths))
    return choose_layout(labels, numbers)


def _format_latex_lines(table: Table, texts: Sequence[Sequence[Text | None]], layout: Layout) -> list[str]:
    """The lines within the ``tabular``."""
    label_count = len(layout.labels)
    column_count = label_count + len(layout.numbers)
    lines = [r"\toprule"]
    if table.pivot_metric:
        title = _wrap_latex(_format_title(table), layout.title_width, "[b]", r"\centering")
        lines.append(rf"{'& ' * label_count}\multicolumn{{{len(layout.numbers)}}}{{c}}{{{title}}} \\")
        lines.append(rf"\cmidrule(l){{{label_count + 1}-{column_count}}}")
    for part in layout.parts:
        if part.start > 0:
            lines.append(r"\midrule")
        lines += _format_latex_part(table, texts, part, layout)
    lines.append(r"\bottomrule")

    note_width = format_width(max(layout.width, _MIN_NOTE_WIDTH))
    for text in table.footnotes:
        box = rf"\parbox[t]{{{note_width}}}{{\raggedright\footnotesize {escape_latex(text)}\strut}}"
        lines.append(rf"\multicolumn{{{column_count}}}{{l}}{{\rlap{{{box}}}}} \\")
    return lines


def _format_latex_part(table: Table, texts: Sequence[Sequence[Text | None]], part: slice, layout: Layout) -> list[str]:
    """The head and the rows for some of the columns."""
    lines = []
    if len(table.column_axes) > 1:
        lines += _format_column_groups(table, part)
    lines += [format_latex_head(table.headings, _list_short_titles(table)[part], layout), r"\midrule"]
    for index, (line, row_texts) in enumerate(zip(table.rows, texts, strict=True)):
        if index > 0 and line.block != table.rows[index - 1].block:
            lines.append(r"\midrule")
        lines.append(format_latex_row(line.labels, list(map(format_latex_entry, row_texts[part])), layout))
    return lines


def format_latex_head(headings: Sequence[str], titles: Sequence[str], layout: Layout) -> str:
    """The line with the `headings` of the labels, and the `titles` of the numbers of one part."""
    fields = []
    for heading, width in zip(headings, layout.labels, strict=True):
        fields.append(_wrap_latex(heading, width, "[b]", r"\raggedright"))
    for title, width in zip(titles, layout.numbers, strict=False):  # the last part can have fewer columns
        fields.append(_wrap_latex(title, width, "[b]", r"\centering"))
    return _join_latex_fields(fields)


def format_latex_row(labels: Sequence[str], entries: Sequence[str], layout: Layout) -> str:
    """The line with the `labels` of a row, and its typeset `entries` in one part."""
    pairs = zip(labels, layout.labels, strict=True)
    return _join_latex_fields(
        [*(_wrap_latex(label, width, "[t]", r"\raggedright") for label, width in pairs), *entries]
    )


def _join_latex_fields(fields: Sequence[str]) -> str:
    first, *others = fields
    if first.startswith(("[", "*")):  # it would be an argument of the line break before it
        first = f"{{{first}}}"
    return " & ".join([first, *others]) + r" \\"


def _wrap_latex(text: str, width: float, position: str, alignment: str) -> str:
    """The escaped text, in several lines if it exceeds the width."""
    if measure_text(text) <= width:
        return escape_latex(text)
    words = [r"\allowbreak{}".join(map(escape_latex, split_word(word))) for word in text.split()]
    return rf"\parbox{position}{{{format_width(width)}}}{{{alignment}\strut {' '.join(words)}\strut}}"


def _list_short_titles(table: Table) -> list[str]:
    """The column titles, without the value that a heading above them states."""
    if len(table.column_axes) > 1:
        return [", ".join(values[1:]) for values in table.column_values]
    return [title + _format_arrow(table, metric) for title, metric in _list_titles(table)]


def _format_column_groups(table: Table, part: slice) -> list[str]:
    """A heading and a rule over the columns that share a value of the first axis."""
    headings = [""] * len(table.heads)
    rules = []
    end = len(table.heads)
    for title, group in itertools.groupby(values[0] for values in table.column_values[part]):
        width = len(list(group))
        headings.append(rf"\multicolumn{{{width}}}{{c}}{{{escape_latex(title)}}}")
        rules.append(rf"\cmidrule(l){{{end + 1}-{end + width}}}")
        end += width
    return [" & ".join(headings) + r" \\", " ".join(rules)]


def format_markdown(table: Table, *, spread: Spread = "std") -> str:
    """A pipe table with a note; best values in bold."""
    table = table.condense()
    titles = [title + _format_arrow(table, metric) for title, metric in _list_titles(table)]
    rows = [list(map(escape_markdown, [*table.headings, *titles])), ["---"] * len(table.heads) + ["--:"] * len(titles)]
    for line, texts in zip(table.rows, table.format_entries(spread), strict=True):
        rows.append([*map(escape_markdown, line.labels), *map(_format_markdown_entry, texts)])
    escaped = replace(
        table,
        shared=escape_markdown(table.shared),
        column_axes=list(map(escape_markdown, table.column_axes)),
        explanation=escape_markdown(table.explanation),
    )
    note = escaped.note(best="**Bold**", star=r"\*", spread=SPREADS[spread])
    pipes = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    parts = (
        escape_markdown(_format_title(table)),
        pipes,
        *map(escape_markdown, [*table.footnotes, *table.caveats]),
        note,
    )
    return "\n\n".join(filter(None, parts)) + "\n"


def format_text(table: Table, *, spread: Spread = "std") -> str:
    """A table for the terminal, with a note; best values in brackets."""
    table = table.condense()
    columns = [
        Column(head, [row.labels[k] for row in table.rows], is_label=True) for k, head in enumerate(table.headings)
    ]
    texts = table.format_entries(spread)
    for index, (title, metric) in enumerate(_list_titles(table)):
        columns.append(Column(title + _format_arrow(table, metric), [_format_plain_entry(row[index]) for row in texts]))
    width = shutil.get_terminal_size().columns
    notes = [
        textwrap.fill(text, width)
        for text in (*table.footnotes, *table.caveats, table.note(best="Brackets", spread=SPREADS[spread]))
    ]
    return "\n".join(filter(None, (_format_title(table), fit_table(columns, width).plain, *notes))) + "\n"


def _format_title(table: Table) -> str:
    """The metric of a table that has only one."""
    if not table.pivot_metric:
        return ""
    title = table.label(table.pivot_metric) + _format_arrow(table, table.pivot_metric)
    return f"{title} by {table.column_setting}" if table.column_setting else title


def table_to_csv(table: Table, *others: Table) -> str:
    """One line per row: labels, then mean, std, ci95, n and mark of each column, unrounded.

    Args:
        others: Tables with the same rows, whose columns follow.
    """
    columns, rows = _list_csv_values(table)
    for other in others:
        further_columns, further_rows = _list_csv_values(other)
        columns += further_columns
        rows = [row | further for row, further in zip(rows, further_rows, strict=True)]
    return format_csv([*table.heads, *columns], rows)


def _list_csv_values(table: Table) -> tuple[list[str], list[dict[str, float | str]]]:
    titles = [f"{table.pivot_metric}[{title}]" for title in table.columns] if table.pivot_metric else table.metrics
    rows = []
    for line in table.rows:
        row: dict[str, float | str] = dict(zip(table.heads, line.labels, strict=True))
        for title, entry in zip(titles, line.numbers, strict=True):
            if entry is not None:
                values = asdict(entry.summary) | {"mark": entry.mark, "within_round": entry.within_round or None}
                row |= {f"{title}_{name}": value for name, value in values.items() if value is not None}
        rows.append(row)
    columns = [f"{title}_{name}" for title in titles for name in ("mean", "std", "ci95", "n", "mark")]
    columns += [name for title in titles if any((name := f"{title}_within_round") in row for row in rows)]
    return columns, rows


def escape_latex(text: str) -> str:
    r"""Escapes text for LaTeX.

    >>> escape_latex("Dirichlet(α=0.1), 50% of x_1"), escape_latex("Frank–Wolfe")
    ('Dirichlet($\\alpha$=0.1), 50\\% of x\\_1', 'Frank--Wolfe')
    """
    return "".join(map(_escape_character, unicodedata.normalize("NFC", " ".join(text.split()))))


def _escape_character(character: str) -> str:
    if character in _LATEX_ESCAPES:
        return _LATEX_ESCAPES[character]
    if character in _MATH_SYMBOLS:
        return f"${_MATH_SYMBOLS[character]}$"
    if unicodedata.category(character) == "Cc":  # control characters are invalid input for LaTeX
        return "?"
    if character < _LATIN_END and character.isprintable():
        return character
    if greek := re.fullmatch(r"GREEK (SMALL|CAPITAL) LETTER (\w+)", unicodedata.name(character, "")):
        name = {"LAMDA": "lambda", "OMICRON": "o"}.get(greek[2], greek[2].lower())
        return f"${_format_greek(name, capital=greek[1] == 'CAPITAL')}$"
    ascii_text = unicodedata.normalize("NFKD", character).encode("ascii", "ignore").decode()
    is_letter = unicodedata.category(character)[0] in "LM"
    return "".join(_LATEX_ESCAPES.get(part, part) for part in ascii_text) or (character if is_letter else "?")


def _format_greek(name: str, *, capital: bool) -> str:
    r"""A Greek letter as math; capitals that look like Latin letters have no command.

    >>> _format_greek("gamma", capital=True), _format_greek("beta", capital=True), _format_greek("final", capital=False)
    ('\\Gamma', '\\mathrm{B}', '?')
    """
    latin = {"alpha": "A", "beta": "B", "epsilon": "E", "zeta": "Z", "eta": "H", "iota": "I", "kappa": "K", "mu": "M"}
    latin |= {"nu": "N", "o": "O", "rho": "P", "tau": "T", "chi": "X"}
    distinct_capitals = {"gamma", "delta", "theta", "lambda", "xi", "pi", "sigma", "upsilon", "phi", "psi", "omega"}
    if name == "o" and not capital:
        return "o"
    if name not in latin and name not in distinct_capitals:
        return "?"
    if capital:
        return f"\\mathrm{{{latin[name]}}}" if name in latin else f"\\{name.capitalize()}"
    return f"\\{name}"


def format_latex_entry(text: Text | None) -> str:
    if text is None:
        return "--"
    if text.is_text:
        return re.sub(r"-(?=\d)", "$-$", escape_latex(text.mean))
    inner = text.to_latex().replace("nan", r"\mathrm{nan}").replace("inf", r"\infty")
    inner = rf"\mathbf{{{inner}}}" if text.bold else inner
    star = r"\rlap{$^*$}" if text.starred else ""  # takes no room, so that the numbers stay aligned
    return f"${inner}${star}" + text.suffix.replace(" †", r"\,$^\dagger$")


def _format_markdown_entry(text: Text | None) -> str:
    if text is None:
        return "–"
    inner = f"**{text.to_text()}**" if text.bold else text.to_text()
    return inner + r"\*" * text.starred + text.suffix


def _format_plain_entry(text: Text | None) -> str:
    if text is None:
        return " –"
    if text.is_text:
        return text.mean
    inner = f"[{text.to_text()}]" if text.bold else f" {text.to_text()}"
    return inner + "*" * text.starred + text.suffix


def _list_titles(table: Table) -> list[tuple[str, str]]:
    """Column titles with the metric whose arrow they need."""
    if table.pivot_metric:
        return [(title, "") for title in table.columns]
    pairs = zip(table.columns, table.metrics, strict=True)
    titles = [(table.label(metric) if metric in table.percent else title, metric) for title, metric in pairs]
    return titles + [(title, "") for title in table.text_columns]


def _format_arrow(table: Table, metric: str) -> str:
    """Direction of a ranked metric, as an arrow."""
    mode = get_contest_mode(table.cells, metric) if metric else None
    if mode is None:
        return ""
    return " ↑" if mode == "max" else " ↓"
