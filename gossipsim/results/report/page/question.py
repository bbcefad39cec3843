"""The note on marks and tests: what ranks, what tuned, what is held fixed, and the settings that change this.

Metrics have the names that `rank_by` takes.
"""

from collections.abc import Sequence

from markupsafe import Markup

from gossipsim.results.cells import Cell, build_grid, list_recorded_metrics
from gossipsim.results.lead import Lead
from gossipsim.results.metrics import is_error, select_primary_metric
from gossipsim.results.races import choose_race, get_task_and_model
from gossipsim.results.report.labels import join_words
from gossipsim.results.report.opening import Opening
from gossipsim.results.rivals import get_contest_mode, get_within, name_conditions
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.study import Study


def describe_question(
    results: Study, cells: Sequence[Cell], lead: Lead, opening: Opening, requested: str | None
) -> Markup:
    """The line for the cells of one task and model. `requested` is the value of `--metric`."""
    if not lead.scores:
        return Markup()
    clauses = [_describe_tuning(results, cells)]
    if len(cells) > 1:
        clauses = [_describe_ranking(cells, lead, opening, requested), *clauses, _describe_conditions(cells, opening)]
    else:
        clauses.insert(0, f"Scored by `{opening.metric if opening.figure else lead.rank_by or lead.metric}`")
    advice = "Set `rank_by` to choose the metric"
    if (
        requested == lead.metric
        or _is_set_by_figure(lead, opening)
        or (results.selections and results.selection.get("metric"))
    ):
        advice += " wherever no other setting names one"
    if error := _find_unused_error(cells, lead, opening):
        advice += f', as in `rank_by="{error}"`'
    text = f"{'; '.join(filter(None, clauses))}. {advice}."
    if len(cells) > 1:
        text += " Set `within` to choose the fixed settings."
    if lead.of_nodes:
        text += f" The nodes' final models differ, and their score is `{lead.of_nodes}`."
    elif lead.averaged:
        text += (
            f" The nodes' final models differ: `{lead.metric}` scores them, and `{lead.averaged}` the averaged model."
        )
    return _mark_code(text)


def _is_set_by_figure(lead: Lead, opening: Opening) -> bool:
    """Whether a configured figure has chosen the metric, and not `rank_by`."""
    return opening.figure is not None and opening.metric != lead.rank_by


def _describe_ranking(cells: Sequence[Cell], lead: Lead, opening: Opening, requested: str | None) -> str:
    metric = opening.metric
    text = f"Ranked by `{metric}`" if get_contest_mode(opening.cells, metric) else f"Showing `{metric}`"
    if requested == metric:
        text += " (set by `--metric`)"
    elif _is_set_by_figure(lead, opening):
        text += " (set by `figures`)"
    elif lead.rank_by not in (None, metric):
        text += f" instead of `{lead.rank_by}`"
    race = choose_race(opening.cells, metric)
    if race is not None and race.cost != metric:
        text += f", converged cells by `{race.cost}`"
    if lead.scores[0] != metric and get_contest_mode(cells, lead.scores[0]):
        text += f", tables by `{lead.scores[0]}`"
    return text


def _describe_tuning(results: Study, cells: Sequence[Cell]) -> str:
    names = set()
    for selection in results.selections:
        if (selection.task, selection.model) == get_task_and_model(cells[0]) and selection.chosen and selection.metric:
            names.add(f"`{selection.race.cost if selection.race else selection.metric}`")
    if not names:
        return ""
    source = " (set by `selection`)" if results.selection.get("metric") else ""
    return f"tuned by {' or '.join(sorted(names))}{source}"


def _describe_conditions(cells: Sequence[Cell], opening: Opening) -> str:
    conditions = name_conditions(cells)
    text = f"{join_words(conditions)} held fixed" if conditions else "no swept setting is held fixed"
    figure = opening.figure
    if figure is None or get_within(cells) is not None:
        return text
    if figure.panels and build_grid(cells).shorten(figure.panels) not in conditions:
        return f"compared in each panel of the figure; {text} in tables"
    if figure.lines and conditions:
        return f"the figure's lines are compared; {text} in tables"
    return text


def _find_unused_error(cells: Sequence[Cell], lead: Lead, opening: Opening) -> str | None:
    """An error that could rank the cells, if none does."""
    if any(is_error(resolve_metric(name).measured_field) for name in (opening.metric, lead.scores[0])):
        return None
    errors = [name for name in list_recorded_metrics(cells) if is_error(name) and get_contest_mode(cells, name)]
    return select_primary_metric(errors)


def _mark_code(text: str) -> Markup:
    """Escapes a text, and sets the parts between backticks as code."""
    parts = text.split("`")
    parts[1::2] = [Markup("<code>{}</code>").format(part) for part in parts[1::2]]
    return Markup().join(parts)
