"""How an experiment was tuned: a paragraph and a table for the paper, and the candidates as a sweep."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from gossipsim.results.budgets import read_budget
from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import Cell, Run, format_tuned_value, format_tuned_values, get_metric, label_metric
from gossipsim.results.metrics import AVERAGED_MODEL, NODE_MODELS
from gossipsim.results.numbers import format_limits
from gossipsim.results.report.image_splits import describe_image_splits
from gossipsim.results.report.labels import join_names, join_words
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.strategies import describe_strategies
from gossipsim.results.rivals import METHODS
from gossipsim.results.selection import Selection, read_tuned_number
from gossipsim.results.study import Study
from gossipsim.results.targets import parse_cost
from gossipsim.spec.config.sweep import get_tuned_path
from gossipsim.utils.containers import group_by

MAX_LISTED_METHODS = 8
"""With more methods, a list of all values and winners would no longer read as a paragraph."""

_PREFIXES = {"optimizer": "", "strategy": "strategy."}  # of parameters, since a method is named after its optimizer


def describe_protocol(results: Study) -> str:
    """The paragraph of :meth:`gossipsim.results.Results.protocol`."""
    parts = [
        describe_image_splits(results.runs),
        _describe_budgets(results),
        _describe_tuning(results),
        describe_strategies(results.cells),
    ]
    return " ".join(filter(None, parts))


def _describe_budgets(results: Study) -> str:
    """Such as "Each run had a budget of 3 MB."; "" if no run has one."""
    cells = [cell for cell in results.cells if (cell.complete or cell.runs)[0].spec]
    by_budget = group_by(cells, lambda cell: format_limits(read_budget(cell)))
    if not any(by_budget):
        return ""
    if len(by_budget) == 1:
        return f"Each run had a budget of {next(iter(by_budget))}."
    if any(path.startswith("trainer.params.budget") for path in results.swept):
        return f"The runs had budgets of {'; '.join(filter(None, by_budget))}."
    names = _name_methods(results)
    clauses = []
    for budget, members in by_budget.items():
        methods = join_names(list(dict.fromkeys(names[_identify(cell)] for cell in members)))
        clauses.append(f"{budget or 'not limited'} for {methods}")
    return f"The budget of a run was {', and '.join(clauses)}."


def _describe_tuning(results: Study) -> str:
    """The values tried, the candidates per method, the metric, the seeds and the winners; "" if nothing is tuned."""
    selections = results.selections
    if not selections:
        return ""
    is_brief = len(selections) > MAX_LISTED_METHODS
    candidates = [candidate for selection in selections for candidate in selection.candidates]
    tuning = {seed for selection in selections for seed in selection.tuning_seeds}
    final = {run.seed for run in results.winners.runs if run.tuned}

    text = _describe_search(results, is_brief=is_brief)
    choice = _describe_choice(results, is_brief=is_brief)
    if not choice or not final:
        return f"{text} No winner has a result yet."
    if any(candidate.diverged for candidate in candidates):
        text += " Candidates that diverged were ranked last."
    if any(run.status == "failed" for candidate in candidates for run in candidate.cell.runs):
        text += " Candidates that failed were ranked last."
    # A single shared seed already biases the reported values.
    overlap = "which overlap with those of" if tuning & final else "which had no part in"
    reported = _group_methods(results, lambda each: sorted(run.seed for run in each.final_runs if run.seed in final))
    (seeds, _), *exceptions = reported
    others = "".join(f" ({methods}: {_list_seeds(own)})" for own, methods in exceptions if own)
    table = " The table of winners (tables/winners.md) has all selected values." * is_brief
    return (
        f"{text} We selected the candidate with {choice}.{table} "
        f"We report {'all winners' if is_brief else 'these'} with {_list_seeds(seeds)}{others}, "
        f"{overlap} the selection.{_describe_losses(results)}{_describe_untuned(results)}"
    )


def _group_methods[T](results: Study, read: Callable[[Selection], T]) -> list[tuple[T, str]]:
    """Each value that tuned methods have, with their names; the most frequent first, and none last.

    Joined experiments can differ.
    """
    names = _name_methods(results)
    groups = sorted(group_by(results.selections, lambda each: str(read(each))).values(), key=len, reverse=True)
    pairs = [(read(group[0]), join_words([names[_identify(each.standing)] for each in group])) for group in groups]
    return sorted(pairs, key=lambda pair: not pair[0])


def _find_widening(results: Study, selection: Selection) -> int:
    """The `widen` of the experiment that a selection comes from."""
    directory = selection.candidates[0].cell.runs[0].directory
    for source in results.sources:
        if any(run.directory == directory for run in source.runs):
            return _find_widening(source, selection)
    return int(results.selection.get("widen") or 0)


def _describe_untuned(results: Study) -> str:
    names = _name_methods(results)
    tuned = {selection.optimizer for selection in results.selections}
    untuned = []
    for cell in results.cells:
        method = cell.runs[0].axis_names.get("method")
        if cell.tuned is None:
            untuned.append(method if method and method not in tuned else names[_identify(cell)])
    return f" We did not tune {join_words(list(dict.fromkeys(untuned)))}." if untuned else ""


def _describe_search(results: Study, *, is_brief: bool) -> str:
    """The sentences on the budget and the values tried."""
    counts = {len(selection.candidates) for selection in results.selections}
    budget = format_count(max(counts), "candidate")
    if len(counts) > 1:
        budget = f"{min(counts)} to {budget}"
    tried = [grid for part in METHODS for grid in _list_grids(results, part, as_ranges=is_brief)]
    scope = "Over all settings, we" if is_brief else "We"
    (seeds, _), *exceptions = _group_methods(results, lambda each: list(each.tuning_seeds))
    others = "".join(f"; {methods}: {_list_seeds(own)}" for own, methods in exceptions if own)
    text = (
        f"Each tuned method had {budget} with {format_count(len(seeds), 'seed')} each "
        f"({_list_seeds(seeds)}{others}). {scope} tried {'; '.join(tried)}."
    )
    (widen, _), *widenings = _group_methods(results, partial(_find_widening, results))
    if widen:
        extent = "".join(f" ({methods}: {own or 'not at all'})" for own, methods in widenings)
        text += (
            f" If a best value was at the edge, we extended its grid by up to {format_count(widen, 'value')}{extent}."
        )
    return text


def _describe_choice(results: Study, *, is_brief: bool) -> str:
    """The selection rule, followed by the winners; "" if there is no winner yet."""
    names = _name_methods(results)
    rules = []
    winners = []
    for selection in results.selections:
        if not (selection.chosen and selection.metric):
            continue
        cell = selection.chosen.cell
        rules.append(_describe_rule(cell, selection.race.cost if selection.race else selection.metric))
        winner = f"{_format_winner(cell)} for {names[_identify(selection.standing)]}"
        edges = [f"the {side} {key.rpartition('.')[2]}" for key, side in selection.at_edge.items()]
        if edges:  # listed even in a brief text, since a better value may lie outside of the grid
            winners.append(f"{winner} ({join_words(edges)} tried)")
        elif not is_brief:
            winners.append(winner)
    if not rules:
        return ""
    rule = " or ".join(dict.fromkeys(rules))
    if not winners:
        return f"{rule}. No winner is at an edge of its grid"
    lead = ". These winners are at an edge:" if is_brief else ":"
    return f"{rule}{lead} {'; '.join(winners)}".strip()


def _describe_rule(cell: Cell, metric: str) -> str:
    """A phrase such as "the lowest final validation loss"."""
    extreme = "highest" if cell.mode(metric) == "max" else "lowest"
    label = label_metric(metric, [cell]).replace("val ", "validation ")
    for models in (AVERAGED_MODEL, NODE_MODELS):
        label = label.replace(f", {models}", f" of the {models}")
    if not get_metric([cell], metric).is_summary:
        label = f"final {label}"
    return f"the {extreme} {label}"


def _describe_losses(results: Study) -> str:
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


def _name_methods(results: Study) -> dict[tuple[str, ...], str]:
    """A short name for each method in each setting, such as "SGD with gossip"."""
    cells = [*results.cells, *(selection.standing for selection in results.selections)]
    names = CellNames(cell.coordinates.replace_labels(**cell.runs[0].method_labels) for cell in cells)
    if names.has_named_methods:
        groups = [[cell] for cell in cells]
        settings = names.settings
    else:
        by_setting = group_by(cells, lambda cell: (cell.labels["task"], cell.labels["model"], cell.labels["cell"]))
        groups = list(by_setting.values())
        settings = CellNames([members[0].coordinates.replace_labels(optimizer="") for members in groups]).short
    word = " on " if all("problem" in cell.runs[0].axis_names for cell in cells) else " with "
    return {
        _identify(cell): word.join(filter(None, (cell.runs[0].method_labels["optimizer"], setting)))
        for setting, members in zip(settings, groups, strict=True)
        for cell in members
    }


def _name_part(cell: Cell, part: str) -> str:
    run = cell.runs[0]
    if part == "optimizer":
        return run.method_labels[part]
    return f"the strategy {run.labeled_values.get(part, '')}".strip()


def _get_tuned_values(cell: Cell, part: str) -> dict[str, Any]:
    """The tuned values of a candidate's strategy, or its other ones for "optimizer", by their short names."""
    keys = cell.tuned["params"] if cell.tuned else {}
    pairs = zip(keys, cell.runs[0].tuned_values.items(), strict=True)
    own = [entry for key, entry in pairs if (get_tuned_path(key)[0] == "strategy") == (part == "strategy")]
    return {name.removeprefix(f"{part}."): value for name, value in own}


def _format_winner(cell: Cell) -> str:
    """Such as "lr=0.1, strategy.beta=0.5"."""
    return ", ".join(
        f"{_PREFIXES[part]}{name}={format_tuned_value(value)}"
        for part in METHODS
        for name, value in _get_tuned_values(cell, part).items()
    )


def _list_grids(results: Study, part: str, *, as_ranges: bool) -> list[str]:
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


def tabulate_winners(results: Study) -> list[list[str]]:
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


def sweep_candidates(results: Study, name: str, metric: str | None = None) -> Study:
    """The candidates that tune the parameter `name` by this metric or any, as if their tuned values had been swept.

    A cost and the metric of its target count as one, since the metric selects for a method that misses the target.
    """
    runs = []
    for selection in results.selections:
        if metric is not None and _strip_cost(metric) != _strip_cost(selection.metric or ""):
            continue
        for candidate in selection.candidates:
            for run in candidate.cell.runs:
                if name in run.tuned_values and run.stage != "final":
                    labels = run.method_labels | {"cell": f"{selection.cell}, {format_tuned_values(candidate.cell)}"}
                    runs.append(replace(run, labels=labels, swept=run.swept | run.tuned_values, tuned=None))
    return replace(results, runs=runs, sources=[])


def _strip_cost(name: str) -> str:
    cost = parse_cost(name)
    return name if cost is None else cost.metric
