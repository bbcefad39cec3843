"""How an experiment was tuned: a paragraph for the paper, and the candidates as a sweep."""

from dataclasses import replace
from typing import Any

from gossipsim.report.labels import join_words, name_lines
from gossipsim.report.provenance import format_count
from gossipsim.report.tables import add_columns, is_summary
from gossipsim.results import Results, Selection
from gossipsim.results.cells import format_tuned_value, format_tuned_values, label_metric
from gossipsim.results.selection import read_tuned_number
from gossipsim.utils.containers import group_by

MAX_LISTED_METHODS = 8
"""With more methods, a list of all values and winners would no longer read as a paragraph."""


def describe_protocol(results: Results) -> str:
    """The values tried, the candidates per method, the metric, the seeds and the winners; "" if nothing is tuned."""
    selections = results.selections
    if not selections:
        return ""
    settings = _name_settings(results)
    is_brief = len(selections) > MAX_LISTED_METHODS
    by_optimizer = group_by(selections, lambda selection: selection.optimizer)
    grids: dict[str, dict[str, list[str]]] = {}
    rules = []
    winners = []
    for selection in selections:
        name = selection.optimizer
        if len(settings) > 1:
            name += f" with {settings[selection.task, selection.model, selection.cell]}"
        grid = _describe_grid(by_optimizer[selection.optimizer] if is_brief else [selection], as_ranges=is_brief)
        grids.setdefault(selection.optimizer, {}).setdefault(grid, []).append(name)
        if selection.chosen and selection.metric:
            cell = selection.chosen.cell
            extreme = "highest" if cell.mode(selection.metric) == "max" else "lowest"
            label = label_metric(selection.metric, [cell]).replace("val ", "validation ")
            rules.append(f"the {extreme} {label if is_summary(selection.metric) else f'final {label}'}")
            edges = [f"the {side} {key.rpartition('.')[2]}" for key, side in selection.at_edge.items()]
            remark = f" ({join_words(edges)} tried)" if edges else ""
            if edges or not is_brief:
                winners.append(f"{format_tuned_values(cell)} for {name}{remark}")
    # A method's settings are named unless all of them have tried the same values.
    tried = [
        f"{grid} for {method if len(members) == len(settings) else join_words(members)}"
        for method, by_grid in grids.items()
        for grid, members in by_grid.items()
    ]
    counts = sorted({len(selection.candidates) for selection in selections})
    budget = f"{counts[0]} to " * (len(counts) > 1) + format_count(counts[-1], "candidate")
    candidates = [candidate for selection in selections for candidate in selection.candidates]
    tuning = sorted({run.seed for candidate in candidates for run in candidate.cell.runs if run.stage != "final"})
    text = (
        f"Each tuned method had {budget} with {format_count(len(tuning), 'seed')} each "
        f"({_list_seeds(tuning)}). We tried {'; '.join(tried)}."
    )
    if widen := results.selection.get("widen"):
        text += f" If a best value was at the edge, we extended its grid by up to {format_count(widen, 'value')}."
    final = sorted({run.seed for run in results.winners.runs if run.tuned})
    if not rules or not final:
        return f"{text} No winner has a result yet."
    if any(candidate.diverged for candidate in candidates):
        text += " Candidates that diverged were ranked last."
    overlap = "which overlap with those of" if {*tuning} & {*final} else "which had no part in"
    lead = ":"
    if is_brief:
        lead = ". These winners are at an edge:" if winners else ". No winner is at an edge of its grid"
    choice = f"{' or '.join(dict.fromkeys(rules))}{lead} {'; '.join(winners)}".strip()
    return (
        f"{text} We selected the candidate with {choice}. "
        f"We report {'all winners' if is_brief else 'these'} with {_list_seeds(final)}, {overlap} the selection."
    )


def _name_settings(results: Results) -> dict[tuple[str, ...], str]:
    """A short name for each task, model and cell, such as "gossip"."""
    rows = {
        (cell.labels["task"], cell.labels["model"], cell.labels["cell"]): cell.labels | {"optimizer": ""}
        for cell in results.cells
    }
    return dict(zip(rows, name_lines(list(rows.values())), strict=True))


def _describe_grid(selections: list[Selection], *, as_ranges: bool) -> str:
    """The values that selections of one optimizer have tried, such as "lr = 0.1, 0.3, 1.0" or "lr = 0.1 to 1.0"."""
    candidates = [candidate for selection in selections for candidate in selection.candidates]
    values: dict[str, list[Any]] = {}
    for candidate in candidates:
        for name, value in candidate.cell.runs[0].tuned_values.items():
            values.setdefault(name, []).append(value)
    parts = []
    for name, tried in values.items():
        is_numeric = all(read_tuned_number(value) is not None for value in tried)
        if is_numeric:
            tried.sort(key=lambda value: read_tuned_number(value) or 0)
        texts = list(dict.fromkeys(map(format_tuned_value, tried)))
        is_range = as_ranges and is_numeric and len(texts) > 1
        parts.append(f"{name} = {f'{texts[0]} to {texts[-1]}' if is_range else ', '.join(texts)}")
    return " and ".join(parts)


def _list_seeds(seeds: list[int]) -> str:
    return f"seed{'s' * (len(seeds) > 1)} {join_words(list(map(str, seeds)))}"


def sweep_candidates(results: Results, name: str, metric: str) -> Results:
    """The candidates that tune the parameter `name` by this metric, as if their tuned values had been swept."""
    runs = []
    for selection in results.selections:
        if selection.metric != metric:
            continue
        for candidate in selection.candidates:
            for run in candidate.cell.runs:
                if name in run.tuned_values and run.stage != "final":
                    labels = run.method_labels | {"cell": f"{selection.cell}, {format_tuned_values(candidate.cell)}"}
                    runs.append(replace(run, labels=labels, swept=run.swept | run.tuned_values, tuned=None))
    return add_columns(replace(results, runs=runs, sources=[]), [metric] if is_summary(metric) else [])
