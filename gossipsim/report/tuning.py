"""How an experiment was tuned: a paragraph and a table for the paper, and the candidates as a sweep."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from gossipsim.config.sweep import get_tuned_path
from gossipsim.report.facets import METHODS
from gossipsim.report.labels import join_words, name_lines
from gossipsim.report.provenance import format_count
from gossipsim.report.tables import add_columns, is_summary
from gossipsim.results import Cell, Results, Run, Selection
from gossipsim.results.cells import format_tuned_value, format_tuned_values, label_metric
from gossipsim.results.selection import read_tuned_number
from gossipsim.utils.containers import group_by

MAX_LISTED_METHODS = 8
"""With more methods, a list of all values and winners would no longer read as a paragraph."""

_PREFIXES = {"optimizer": "", "strategy": "strategy."}  # of parameters, since a method is named after its optimizer


def describe_protocol(results: Results) -> str:
    """The values tried, the candidates per method, the metric, the seeds and the winners; "" if nothing is tuned."""
    selections = results.selections
    if not selections:
        return ""
    names = _name_methods(results)
    is_brief = len(selections) > MAX_LISTED_METHODS
    rules = []
    winners = []
    for selection in selections:
        name = names[_identify(selection.standing)]
        if selection.chosen and selection.metric:
            cell = selection.chosen.cell
            extreme = "highest" if cell.mode(selection.metric) == "max" else "lowest"
            label = label_metric(selection.metric, [cell]).replace("val ", "validation ")
            rules.append(f"the {extreme} {label if is_summary(selection.metric) else f'final {label}'}")
            edges = [f"the {side} {key.rpartition('.')[2]}" for key, side in selection.at_edge.items()]
            remark = f" ({join_words(edges)} tried)" if edges else ""
            if edges or not is_brief:
                winners.append(f"{_format_winner(cell)} for {name}{remark}")
    tried = [grid for part in METHODS for grid in _list_grids(results, part, as_ranges=is_brief)]
    scope = "Over all settings, we" if is_brief else "We"
    counts = sorted({len(selection.candidates) for selection in selections})
    budget = f"{counts[0]} to " * (len(counts) > 1) + format_count(counts[-1], "candidate")
    candidates = [candidate for selection in selections for candidate in selection.candidates]
    tuning = sorted({run.seed for candidate in candidates for run in candidate.cell.runs if run.stage != "final"})
    text = (
        f"Each tuned method had {budget} with {format_count(len(tuning), 'seed')} each "
        f"({_list_seeds(tuning)}). {scope} tried {'; '.join(tried)}."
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
        f"{_describe_losses(results)}"
    )


def _describe_losses(results: Results) -> str:
    """Sentences on the reported cells that lack seeds, and on the methods without a winner; "" if there are none."""
    names = _name_methods(results)
    unselected = [_identify(selection.standing) for selection in results.selections if selection.chosen is None]
    losses = [
        f"{names[_identify(cell)]} ({lost})"
        for cell in results.selected_cells
        if (lost := _format_lost_seeds(cell.runs)) and _identify(cell) not in unselected
    ]
    text = ""
    if losses:
        text += f" The means leave out seeds of {'; '.join(losses)}."
    if unselected:
        text += f" No candidate had a result for {'; '.join(names[method] for method in unselected)}."
    return text


def _format_lost_seeds(runs: Sequence[Run]) -> str:
    states = Counter(run.status for run in runs if run.status != "complete")
    return ", ".join(f"{count} of {len(runs)} {status}" for status, count in states.items())


def _identify(cell: Cell) -> tuple[str, ...]:
    """What the candidates of a method share."""
    return tuple(cell.runs[0].method_labels.values())


def _name_methods(results: Results) -> dict[tuple[str, ...], str]:
    """A short name for each method in each setting, such as "SGD with gossip"."""
    cells = [*results.cells, *(selection.standing for selection in results.selections)]
    groups = group_by(cells, lambda cell: (cell.labels["task"], cell.labels["model"], cell.labels["cell"])).values()
    settings = name_lines([members[0].labels | {"optimizer": ""} for members in groups])
    return {
        _identify(cell): " with ".join(filter(None, (cell.runs[0].method_labels["optimizer"], setting)))
        for setting, members in zip(settings, groups, strict=True)
        for cell in members
    }


def _name_part(cell: Cell, part: str) -> str:
    run = cell.runs[0]
    if part == "optimizer":
        return run.method_labels[part]
    return f"the strategy {run.labeled_values.get(part, '')}".strip()


def _get_tuned_values(cell: Cell, part: str) -> dict[str, Any]:
    """The tuned values of a candidate's optimizer or strategy, by their short names."""
    keys = cell.tuned["params"] if cell.tuned else {}
    pairs = zip(keys, cell.runs[0].tuned_values.items(), strict=True)
    return {name.removeprefix(f"{part}."): value for key, (name, value) in pairs if get_tuned_path(key)[0] == part}


def _format_winner(cell: Cell) -> str:
    """Such as "lr=0.1, strategy.beta=0.5"."""
    return ", ".join(
        f"{_PREFIXES[part]}{name}={format_tuned_value(value)}"
        for part in METHODS
        for name, value in _get_tuned_values(cell, part).items()
    )


def _list_grids(results: Results, part: str, *, as_ranges: bool) -> list[str]:
    """The values tried for each optimizer, or for each strategy. Settings are named unless all have tried the same."""
    names = _name_methods(results)
    texts = []
    for owner, selections in group_by(results.selections, lambda each: _name_part(each.standing, part)).items():
        methods = {_identify(cell) for cell in results.cells if _name_part(cell, part) == owner}
        grids: dict[str, list[str]] = {}
        for selection in selections:
            if grid := _describe_grid(selections if as_ranges else [selection], part, as_ranges=as_ranges):
                grids.setdefault(grid, []).append(names[_identify(selection.standing)])
        for grid, members in grids.items():
            if len(members) == len(methods):
                texts.append(f"{grid} for {owner}")
            else:
                texts.append(f"{grid} for {'the strategy of ' * (part == 'strategy')}{join_words(members)}")
    return texts


def _collect_tried(selections: Sequence[Selection], part: str) -> dict[str, list[Any]]:
    """The values of each tuned parameter of a part; numbers in ascending order."""
    values: dict[str, list[Any]] = {}
    for selection in selections:
        for candidate in selection.candidates:
            for name, value in _get_tuned_values(candidate.cell, part).items():
                values.setdefault(name, []).append(value)
    return {name: sorted(tried, key=lambda value: read_tuned_number(value) or 0) for name, tried in values.items()}


def _describe_grid(selections: Sequence[Selection], part: str, *, as_ranges: bool) -> str:
    """The values that selections have tried for a part, such as "lr = 0.1, 0.3, 1.0" or "lr = 0.1 to 1.0"."""
    parts = []
    for name, tried in _collect_tried(selections, part).items():
        is_numeric = all(read_tuned_number(value) is not None for value in tried)
        texts = list(dict.fromkeys(map(format_tuned_value, tried)))
        is_range = as_ranges and is_numeric and len(texts) > 1
        parts.append(f"{name} = {f'{texts[0]} to {texts[-1]}' if is_range else ', '.join(texts)}")
    return " and ".join(parts)


def _list_seeds(seeds: list[int]) -> str:
    return f"seed{'s' * (len(seeds) > 1)} {join_words(list(map(str, seeds)))}"


def tabulate_winners(results: Results) -> list[list[str]]:
    """Headings, then a row for each tuned parameter of each cell: the winner's value, and all values tried."""
    names = _name_methods(results)
    rows = [["method", "candidates", "parameter", "winner", "values tried"]]
    for selection in results.selections:
        method = names[_identify(selection.standing)]
        if lost := _format_lost_seeds(selection.final_runs):
            method += f" (seeds: {lost})"
        for part in METHODS:
            winner = _get_tuned_values(selection.chosen.cell, part) if selection.chosen else {}
            for name, tried in _collect_tried([selection], part).items():
                best = format_tuned_value(winner[name]) if name in winner else "–"
                values = ", ".join(dict.fromkeys(map(format_tuned_value, tried)))
                rows.append([method, str(len(selection.candidates)), _PREFIXES[part] + name, best, values])
    return rows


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
