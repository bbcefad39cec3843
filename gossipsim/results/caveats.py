"""The caveats of a comparison: what may explain its verdict, besides the settings that it shows."""

import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from gossipsim.results.batch_sizes import is_known_to_depend, list_unequal_batch_sizes
from gossipsim.results.budgets import departs_from_rehearsal, leaves_budget_unspent, read_budget
from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import Cell, Run, build_grid, divides_test_set, get_metric, get_ranking_mode
from gossipsim.results.disparity_notes import explain_disparities
from gossipsim.results.feasible_sets import is_unconstrained
from gossipsim.results.metrics import KNOWN_METRICS, RELATIVE, format_label, is_error
from gossipsim.results.negative_errors import CAUSES, ends_negative
from gossipsim.results.races import choose_race, find_cost_race, get_task_and_model
from gossipsim.results.recorded_run import is_partial
from gossipsim.results.rivals import group_rivals
from gossipsim.results.run_record import REVISION
from gossipsim.results.running_statistics import (
    can_average_buffers,
    find_fair_metric,
    is_led_by_nodes,
    keeps_statistics_local,
    name_statistics,
    read_statistics,
)
from gossipsim.results.setbacks import ends_worse, format_losses
from gossipsim.results.short_rounds import explain_short_rounds
from gossipsim.results.states import RESULT_STATES
from gossipsim.utils.containers import group_by

_MAX_NAMED_CELLS = 3


class _Value(NamedTuple):
    number: float
    text: str
    cell: str


def list_caveats(
    cells: Sequence[Cell], metrics: Collection[str], *, with_disparities: bool = True, stated: Collection[str] = ()
) -> list[str]:
    """The sentences that every view of these cells has beside its verdict.

    Args:
        metrics: The metrics and counters of the view. The first one ranks the cells.
        with_disparities: False if the view already lists the disparities of each pair of cells.
        stated: The costs and the reasons of doubts that a headline has stated; "grid edges" if a warning does.
    """
    caveats = [
        *(explain_missing_metric(cells, metric) for metric in list(metrics)[:1]),
        _explain_unspent_budgets(cells),
        _explain_missed_budgets(cells),
        _explain_statistics(cells, metrics),
        _explain_batch_sizes(cells, metrics),
    ]
    if "grid edges" not in stated:
        caveats.append(_explain_edges(cells))
    if "sparse evaluations" not in stated:
        caveats.append(_explain_sparse_evaluations(cells, metrics))
    if with_disparities:
        caveats += [explain_disparities(cells, [*metrics, *stated]), explain_short_rounds(cells)]
    return [*list_caveats_on_values(cells, metrics), *filter(None, caveats)]


def list_caveats_on_values(cells: Sequence[Cell], metrics: Collection[str]) -> list[str]:
    """The caveats that concern single values. They also hold if each cell is compared with its earlier self."""
    caveats = [_explain_cut_rounds(cells, metrics), _explain_setbacks(cells), *_explain_negative_errors(cells, metrics)]
    if any(divides_test_set(cells, metric) for metric in metrics):
        caveats.append("Own test data: the test set was divided by class, in each node's proportions.")
    caveats.append(_explain_earlier_revisions(cells))
    return list(filter(None, caveats))


def lacks_metric(cell: Cell, metric: str) -> bool:
    """Whether missing records keep a complete cell out of a ranking. A missed target does not count."""
    if not cell.complete or cell.is_biased():
        return False
    resolved = get_metric([cell], metric)
    if all(map(resolved.is_unknown, cell.complete)):
        return True
    return resolved.source != "target" and cell.is_biased(metric)


def explain_missing_metric(cells: Sequence[Cell], metric: str) -> str:
    """Names the complete cells that a ranking leaves out for lack of its metric, with the cause; "" if there are none.

    A task and model without that metric is ranked by its own, unless `rank_by` asks for this one.
    """
    if not cells:
        return ""
    is_requested = metric == cells[0].runs[0].rank_by
    known = KNOWN_METRICS.get(metric)
    if not is_requested and known is not None and (known.kind == "counter" or not known.is_ranked):
        return ""
    ranked = {get_task_and_model(cell) for cell in cells if not lacks_metric(cell, metric)}
    lacking = _name_affected(
        cells, lambda cell: lacks_metric(cell, metric) and (is_requested or get_task_and_model(cell) in ranked)
    )
    if not lacking:
        return ""
    has_several_optimizers = build_grid(cells).count(["optimizer"]) > 1
    parts = []
    for cell, name in lacking:
        runs = [run for run in cell.complete if run.value(metric) is None] or cell.complete
        seeds = f" in {len(runs)} of {len(cell.complete)} seeds" if len(runs) < len(cell.complete) else ""
        optimizer = cell.labels["optimizer"]  # usually the cause, even if a strategy identifies the cell
        subject = f"{name}, {optimizer}" if has_several_optimizers and optimizer not in name else name
        parts.append(f"{subject} {_explain_missing_value(runs[0], metric)}{seeds}")
    label = format_label(get_metric(cells, metric).measured_field)
    return f"Not ranked without the {label}: {_join_parts(sorted(parts), 'more')}."


def _explain_missing_value(run: Run, metric: str) -> str:
    field = run.metric(metric).measured_field.removeprefix(RELATIVE)
    if is_partial(run, field):
        return "recorded it for only a part of the run"
    if field in run.recorded:
        return "ended without a value"
    if field == "fw_gap":
        return "declares no feasible set" if is_unconstrained(run) else "has no feasible set with a linear oracle"
    if field in ("suboptimality", "distance"):
        return "has no known optimum"
    return "did not record it"


def _join_parts(parts: Sequence[str], rest: str) -> str:
    """Joins texts about one cell each. `rest` follows the number of omitted cells."""
    if len(parts) > _MAX_NAMED_CELLS:
        parts = [*parts[:_MAX_NAMED_CELLS], f"{len(parts) - _MAX_NAMED_CELLS} {rest}"]
    return "; ".join(parts)


def _explain_cut_rounds(cells: Sequence[Cell], metrics: Collection[str]) -> str:
    cut = [name for _, name in _name_affected(cells, lambda cell: cell.ends_within_round)]
    if not cut or (metrics and all(get_metric(cells, metric).is_summary for metric in metrics)):
        return ""
    caveat = "†: ends within a round, before its exchange."
    if len(cut) == len(cells):
        return caveat
    return f"{caveat} This concerns {_join_parts(sorted(set(cut)), 'more')}."


def _explain_earlier_revisions(cells: Sequence[Cell]) -> str:
    def list_earlier(cell: Cell) -> list[int]:
        finished = [run for run in cell.runs if run.status in RESULT_STATES]
        return [run.revision for run in finished if max(run.revision, run.valid_revision) < REVISION]

    revisions = sorted({revision for cell in cells for revision in list_earlier(cell)})
    if not revisions:
        return ""
    caveat = f"Trained by an earlier version of gossipsim (revision {', '.join(map(str, revisions))})"
    if not all(map(list_earlier, cells)):
        names = {name for _, name in _name_affected(cells, list_earlier)}
        caveat += f": {_join_parts(sorted(names), 'more')}"
    return f"{caveat}. CHANGELOG.md says which stored runs are wrong."


def _explain_setbacks(cells: Sequence[Cell]) -> str:
    parts = []
    for cell, name in _name_affected(cells, lambda cell: any(map(ends_worse, cell.runs))):
        runs = list(filter(ends_worse, cell.runs))
        seeds = f" in {len(runs)} of {len(cell.runs)} seeds" if len(cell.runs) > 1 else ""
        parts.append(f"{name}{seeds}, with a train loss {format_losses(runs[0])}")
    return f"Worse than the start: {_join_parts(sorted(parts), 'more')}." if parts else ""


def _explain_negative_errors(cells: Sequence[Cell], metrics: Collection[str]) -> Iterator[str]:
    fields = {get_metric(cells, metric).measured_field.removeprefix(RELATIVE) for metric in metrics}
    for error, causes in CAUSES.items():
        if error not in fields:
            continue
        parts = []
        for cell, name in zip(cells, _name_cells(cells), strict=True):
            if values := [run.last[error] for run in cell.complete if ends_negative(run, error)]:
                parts.append(f"{name} at {min(values):.2g}")
        if parts:
            named = _join_parts(sorted(parts), "more")
            yield f"A negative {format_label(error)} is not ranked ({named}): {causes}."


def _explain_edges(cells: Sequence[Cell]) -> str:
    parts = []
    for cell, name in _name_affected(cells, lambda cell: cell.runs[0].edges):
        edges = [f"the {side} {key.rpartition('.')[2]}" for key, side in cell.runs[0].edges.items()]
        parts.append(f"{name} has {' and '.join(edges)} tried")
    if not parts:
        return ""
    return f"Tuning ended at the edge of a grid, so better values may exist: {_join_parts(sorted(parts), 'more')}."


def _explain_sparse_evaluations(cells: Sequence[Cell], metrics: Collection[str]) -> str:
    """Names the first pair of leading cells whose costs the evaluations are too sparse to separate."""
    raced = [name for name in metrics if is_error(get_metric(cells, name).field) or find_cost_race(cells, name)]
    error = next(iter(raced), None)
    if error is None:
        return ""
    names = dict(zip(map(id, cells), _name_cells(cells), strict=True))
    races = {key: choose_race(members, error) for key, members in group_by(cells, get_task_and_model).items()}
    for _, rivals in sorted(group_rivals(cells).items()):
        race = races[get_task_and_model(rivals[0])]
        if race is None or get_ranking_mode(rivals, error) is None:
            continue
        arrived = race.sort(sorted(rivals, key=lambda cell: names[id(cell)]))
        for other in arrived[1:]:
            if race.is_too_close(arrived[0], other):
                pair = f"{names[id(arrived[0])]} from {names[id(other)]}"
                return f"The evaluations are too sparse to separate {pair}. A smaller eval_every can."
    return ""


def _name_affected(cells: Sequence[Cell], is_affected: Callable[[Cell], object]) -> list[tuple[Cell, str]]:
    """The cells that a caveat concerns, with their names. Usually there is none, and naming many cells is slow."""
    indices = [index for index, cell in enumerate(cells) if is_affected(cell)]
    if not indices:
        return []
    names = _name_cells(cells)
    return [(cells[index], names[index]) for index in indices]


def _name_cells(cells: Sequence[Cell]) -> list[str]:
    return CellNames([cell.coordinates for cell in cells]).short


def _list_spending(cells: Sequence[Cell], is_affected: Callable[[Cell], bool]) -> list[str]:
    spending = []
    for cell, name in _name_affected(cells, is_affected):
        shares = [(cell.statistics(counter)[0] or 0.0) / limit for counter, limit in read_budget(cell).items()]
        spending.append((max(shares), name))
    return [f"{name} spent {share:.0%}" for share, name in sorted(spending)]


def _explain_missed_budgets(cells: Sequence[Cell]) -> str:
    if not (parts := _list_spending(cells, departs_from_rehearsal)):
        return ""
    spent = _join_parts(parts, "more also missed it")
    return f"Costs that depend on the data missed the budget: {spent}."


def _explain_unspent_budgets(cells: Sequence[Cell]) -> str:
    if not (parts := _list_spending(cells, leaves_budget_unspent)):
        return ""
    spent = _join_parts(parts, "more also ended early")
    return f"The budget did not end all runs: {spent}. Steps, epochs or early stopping ended them first."


def _explain_statistics(cells: Sequence[Cell], metrics: Collection[str]) -> str:
    """Names the buffers that stay on each node, and the remedy if there is one."""
    local = list(filter(keeps_statistics_local, cells))
    caveat = _compare_averaged_models(cells, metrics)
    if not caveat and local and is_led_by_nodes(metrics):
        scope = "" if len(local) == len(cells) else f" in {len(local)} of {len(cells)} entries"
        caveat = f"The {name_statistics(local)} stay on each node{scope}. That alone can make the nodes' models worse."
    if caveat and all(map(can_average_buffers, local)):
        caveat += " The setting average_buffers averages them."
    return caveat


def _compare_averaged_models(cells: Sequence[Cell], metrics: Collection[str]) -> str:
    """Gives the best averaged model of either kind, under the first condition that has both."""
    for rivals, metric in itertools.product(group_rivals(cells).values(), metrics):
        averaged = find_fair_metric(rivals, metric)
        if averaged is None or not all(cell.values(averaged) for cell in rivals if read_statistics(cell)):
            continue
        names = dict(zip(map(id, cells), _name_cells(cells), strict=True))
        values = defaultdict(list)
        for cell in filter(read_statistics, rivals):
            mean = cell.statistics(averaged)[0] or 0.0
            values[read_statistics(cell)].append(_Value(mean, f"{mean:.4f}", names[id(cell)]))
        choose = max if rivals[0].mode(averaged) == "max" else min
        equal, local = choose(values["equal"]), choose(values["local"])
        return (
            f"The {name_statistics(rivals)} are averaged with {equal.cell}, but stay on each node with "
            f"{local.cell}. That alone can separate the nodes' models. "
            f"The {format_label(averaged)} of their averaged models is {equal.text} and {local.text}."
        )
    return ""


def _explain_batch_sizes(cells: Sequence[Cell], metrics: Collection[str]) -> str:
    """Covers all cells, since a view also compares a network with one node, which is not its rival."""
    for members, metric in itertools.product(group_by(cells, lambda cell: cell.labels["task"]).values(), metrics):
        if sizes := list_unequal_batch_sizes(members, metric):
            label = format_label(get_metric(members, metric).measured_field)
            verb = "depends" if is_known_to_depend(members, metric) else "may depend"
            return (
                f"The {label} {verb} on the batch size of the evaluation, which ranges from {sizes[0]} to "
                f"{sizes[-1]}. Set one eval_batch_size to compare the models."
            )
    return ""
