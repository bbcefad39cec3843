"""The table that ends `gossipsim run`, and that printed results show."""

import shutil
import textwrap
from collections.abc import Callable, Collection
from html import escape

from gossipsim.results.caveats import list_caveats
from gossipsim.results.cells import format_seeds, format_verdicts, mark_cut_round
from gossipsim.results.lead import MAX_TERMINAL_METRICS, choose_lead, select_terminal_metrics
from gossipsim.results.metrics import format_label
from gossipsim.results.report.tables import Text, build_cell_table
from gossipsim.results.study import Study, select_shown
from gossipsim.utils.text_table import Column, fit_table, is_shown

_STAR = "*: significantly better than each of its rivals."


class Overview:
    """The winners with their main metrics, in the order of the sweep.

    Args:
        ends_command: Whether it follows the lines of progress. It is then narrower, and has words as headings.

    Attributes:
        metrics: The column of each metric. Only the leading ones must fit a terminal.
        errors: For each row, the first error of its runs, or "".
    """

    def __init__(self, results: Study, *, ends_command: bool = False) -> None:
        self._cells = select_shown(results).cells
        self._title: Callable[[str], str] = format_label if ends_command else str
        self._lead = lead = choose_lead(self._cells, figures=results.figures)
        names = select_terminal_metrics(self._cells, lead)
        has_two_models = ends_command and lead.averaged is not None
        if has_two_models:  # they and the cost take the room of other metrics
            names = names[: max(MAX_TERMINAL_METRICS, len(lead.metrics))]
        table = build_cell_table(self._cells, names, rank_by="").sort_by(self._cells).drop_labels("n").condense()
        self._labels = [
            Column(heading, [row.labels[index] for row in table.rows], is_label=True)
            for index, heading in enumerate(table.headings)
            if len(self._cells) > 1 or heading != "optimizer" or not ends_command
        ]
        self.metrics = {}
        for name, texts in zip(names, zip(*table.format_entries(), strict=True), strict=True):
            title = lead.name_column(name, results.runs, self._title)
            self.metrics[name] = Column(
                title.replace(" (", "\n(") if has_two_models else title,
                _align(texts),
                is_optional=name not in (names[0], *lead.essential),
                styles=["bold green" if text and text.bold else "" for text in texts],
            )
        self.errors = [next((run.error["message"] for run in cell.runs if run.error), "") for cell in self._cells]

    @property
    def columns(self) -> list[Column]:
        cells = self._cells
        counts = [Column("seeds", [mark_cut_round(format_seeds(cell, reasons=True), cell) for cell in cells])]
        if any(verdicts := [format_verdicts(cell.runs) for cell in cells]):
            counts.append(Column("verdict", verdicts))
        return [*self._labels, *self.metrics.values(), *counts]

    def list_notes(self, width: int | None = None, stated: Collection[str] = ()) -> list[str]:
        """The lines below the table, for the columns that fit a terminal of this width.

        Args:
            stated: The caveats that need no line.
        """
        columns = self.columns
        shown = {name: own for name, own in self.metrics.items() if width is None or is_shown(own, columns, width)}
        has_star = any("*" in text for column in shown.values() for text in column.texts)
        models = self._lead.explain_columns(self._cells, list(shown), self._title)
        return list(filter(None, [_STAR * has_star, models, *list_caveats(self._cells, list(shown), stated=stated)]))

    def list_rows(self) -> list[list[str]]:
        """The headings, and then the texts of each row. A row with an error has that as a further text."""
        columns = self.columns
        rows = zip(*(column.texts for column in columns), strict=True)
        texts = [[*row, error] if error else list(row) for row, error in zip(rows, self.errors, strict=True)]
        return [[column.title for column in columns], *texts]

    def to_text(self) -> str:
        table = fit_table([*self.columns, Column("", self.errors)])
        return "\n".join([table.plain, *self.list_notes()])

    def to_terminal(self, title: str, footer: str) -> str:
        width = shutil.get_terminal_size().columns
        wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
        notes = [*(f"error: {text}" for text in dict.fromkeys(self.errors) if text), *self.list_notes(width), footer]
        return "\n".join([wrapper.fill(title), fit_table(self.columns, width).plain, *map(wrapper.fill, notes)])

    def to_html(self) -> str:
        head, *rows = self.list_rows()
        headings = "".join(f"<th>{escape(text)}</th>" for text in head)
        body = "".join(f"<tr>{''.join(f'<td>{escape(text)}</td>' for text in row)}</tr>" for row in rows)
        note = escape(" ".join(self.list_notes()), quote=False)
        return f"<table><thead><tr>{headings}</tr></thead><tbody>{body}</tbody></table>{note}"


def _align(texts: Collection[Text | None]) -> list[str]:
    """The entries of a column, with their first decimal points below each other."""
    entries = ["-" if text is None else text.to_text() + "*" * text.starred + text.suffix for text in texts]
    digits = [len(entry.partition(" ")[0].partition(".")[0]) for entry in entries]
    return [" " * (max(digits) - count) + entry for entry, count in zip(entries, digits, strict=True)]
