"""All views of a sweep name its planted winners, with the same doubt, in any order and any layout."""

import io
import re

import pytest
from rich.console import Console

from gossipsim.results.report.composition import Composition
from gossipsim.results.report.figures.custom import build_custom_figure
from gossipsim.results.report.page.render import _build_sections
from gossipsim.results.report.style import Styles
from gossipsim.results.report.typesetting import write_paper_tables
from tests.experiments.execution.summary import print_summary
from tests.results.report.planted import plant_sweep

MARKDOWN_MARK = r"\*\*(0\.[3-8]\d*)[^|*]*\*\*(\\\*)?"
LATEX_MARK = r"bf\{(0\.[3-8]\d*)[^&\n*]*(\*)?"
TERMINAL_MARK = r"\x1b\[1;32m *(0\.[3-8]\d*)()"
CHANCE = " seeds do not separate "


def read_marks(text, pattern):
    """The marked values of the planted metric, each with whether it has an asterisk. Other metrics are smaller."""
    return {(round(float(value), 3), bool(star)) for value, star in re.findall(pattern, text)}


def check_tables(sweep, results):
    expected = {(sweep.list_winners(rivals)[0].mean, sweep.is_clear(rivals)) for rivals in sweep.groups}
    write_paper_tables(results)
    paper = results.directory / "tables/T/M"
    assert read_marks(paper.with_suffix(".md").read_text(), MARKDOWN_MARK) == expected
    assert read_marks(paper.with_suffix(".tex").read_text(), LATEX_MARK) == expected
    assert read_marks(results.to_markdown(), MARKDOWN_MARK) == expected
    assert read_marks(results.to_latex(), LATEX_MARK) == expected
    axes = ["optimizer", *results.swept]
    for columns in axes:
        rows = [axis for axis in axes if axis != columns]
        assert read_marks(results.to_markdown(rows=rows, columns=columns), MARKDOWN_MARK) == expected, columns

    screen = io.StringIO()
    print_summary(
        Console(file=screen, width=200, force_terminal=True, color_system="standard", no_color=False), results
    )
    assert read_marks(screen.getvalue(), TERMINAL_MARK) == {(mean, False) for mean, _ in expected}
    assert sweep.metric in repr(results)
    return expected


def has_doubt(sentence):
    """Whether a sentence doubts the lead over its rival."""
    return ", but " in sentence or CHANCE in sentence


def read_lead(sentence):
    """The lead that a sentence states, or else the difference of its two values."""
    if stated := re.search(r" by ([\d.]+)", sentence):
        return float(stated[1])
    best, rival = re.search(r": (\d+\.\d+).* against (\d+\.\d+)", sentence).groups()
    return abs(float(best) - float(rival))


def check_sentence(sweep, condition, sentence):
    """Returns the mean of the cell that a sentence calls the best."""
    claim, _, values = sentence.partition(": ")
    number, percent = re.match(r"([\d.]+)(%?)", values).groups()
    mean = round(float(number) / (100 if percent else 1), 3)
    (rivals,) = (group for group in sweep.groups if sweep.list_winners(group)[0].mean == mean)
    winners = sweep.list_winners(rivals)
    subject, verb, _ = re.split(" (leads|is level with|from) ", claim)
    names = [[value for value in cell.settings.values() if isinstance(value, str)] for cell in winners]
    assert any(all(name in f"{condition} {subject}" for name in own) for own in names), sentence
    if len(winners) > 1:
        assert "level with" in sentence, sentence
        return mean
    assert verb == ("from" if CHANCE in subject else "leads"), sentence
    number = re.search(r" against (\d+\.\d+)", values)[1]
    rival_mean = round(float(number) / (100 if percent else 1), 3)
    assert (not has_doubt(sentence)) == sweep.is_clear(rivals, lambda _, cell: cell.mean == rival_mean), sentence
    assert (not has_doubt(sentence) and "is uncertain" not in sentence) == sweep.is_clear(rivals), sentence
    return mean


def check_summary(finding, sentences):
    """The headline about all conditions agrees with the sentence about each."""
    if any("level with" in text for text in sentences.values()):  # test_headline_law.py covers ties
        return
    winners = {re.split(" at its best| leads | from ", text.split(CHANCE)[-1])[0] for text in sentences.values()}
    assert finding.startswith("The winner changes") == (len(winners) > 1), finding
    if len(winners) > 1:
        return
    sure = [name for name, text in sentences.items() if not has_doubt(text)]
    assert (", but " in finding) == (not sure), finding
    assert ("lead is significant." in finding) == (len(sure) == len(sentences)), finding
    if 0 < len(sure) < len(sentences):
        assert all(name in finding.partition("significant only")[2] for name in sure), finding
    largest = max(map(read_lead, sentences.values()))
    assert f"{largest:g}" in finding


def check_report(sweep, results, marks):
    """Returns the means of the headline's winners."""
    (section,) = _build_sections(results.winners, [], {}, None)
    for table in (section.comparison, section.table):
        entries = [pair for row in table.rows for pair in zip(table.metrics, row.numbers, strict=True)]
        best = [entry for metric, entry in entries if metric == sweep.metric and entry and entry.mark == "best"]
        assert {(round(entry.summary.mean, 3), entry.significant) for entry in best} == marks
    headline = section.headline
    sentences = dict(headline.conditions)
    means = [check_sentence(sweep, *pair) for pair in (sentences or {"": headline.finding}).items()]
    if sentences:
        check_summary(headline.finding, sentences)
    assert sorted(means) == sorted(mean for mean, _ in marks)
    if sweep.figure_axis and sweep.shape != "graphs":
        assert {"SGD", "FW"} <= set(re.findall(r"\w+", " ".join([headline.finding, *sentences.values()])))
    return frozenset(means)


# Every shape, with and without conditions, tuning, a figure, `within`, ties, diverged seeds and scaled parameters.
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 26, 60])
def test_all_views_name_the_planted_winners(seed, tmp_path):
    sweep = plant_sweep(seed)
    opening_winners = set()
    for order in range(2):
        results = sweep.build_results(tmp_path / str(order), order=2 * seed + order)
        opening_winners.add(check_report(sweep, results, check_tables(sweep, results)))
    assert len(opening_winners) == 1


@pytest.mark.slow
def test_first_figure_shows_the_planted_winners(tmp_path):
    for sweep in filter(lambda sweep: sweep.figure_axis, map(plant_sweep, range(70))):
        results = sweep.build_results(tmp_path, order=0)
        looks = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
        panels = build_custom_figure(results, results.figures[0], *looks).axes
        drawn = {round(float(y), 3) for axes in panels for line in axes.lines for y in line.get_ydata()}
        assert {sweep.list_winners(rivals)[0].mean for rivals in sweep.groups} <= drawn
