"""The footnotes of a table: what differs between the cells that it compares, besides what it shows."""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from gossipsim.report.labels import name_lines
from gossipsim.results import Cell
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.differences import list_disparities
from gossipsim.results.methods import METHODS, compares_topologies
from gossipsim.results.short_rounds import explain_short_rounds
from gossipsim.utils.containers import group_by


class _Value(NamedTuple):
    number: float
    text: str
    cell: str


def explain_disparities(cells: Sequence[Cell], shown: Collection[str]) -> list[str]:
    """Notes with the extremes of all that differs between methods under equal conditions, and on short last rounds.

    Args:
        shown: The swept paths and the metrics that the table has as labels or columns.
    """
    methods = (TOPOLOGY,) if compares_topologies(cells) else METHODS
    conditions = [path for path in shown if not path.startswith(methods) or path.startswith("optimizer.schedule")]

    def name_conditions(cell: Cell) -> tuple[str, ...]:
        return cell.labels["task"], cell.labels["model"], *(repr(cell.swept.get(path)) for path in conditions)

    widest: dict[str, tuple[_Value, _Value]] = {}
    for rivals in group_by(cells, name_conditions).values():
        for name, (low, high) in _find_extremes(rivals, shown):
            if name not in widest or high.number * widest[name][0].number > widest[name][1].number * low.number:
                widest[name] = low, high
    parts = [
        f"{name} from {low.text} ({low.cell}) to {high.text} ({high.cell})"
        for name, (low, high) in widest.items()
        if name not in (*shown, "within_round", "last round")  # which have their own notes
    ]
    notes = [f"Compared entries also differ: {'; '.join(parts)}."] if parts else []
    if short_rounds := explain_short_rounds(cells):
        notes.append(short_rounds)
    return notes


def _find_extremes(cells: Sequence[Cell], besides: Collection[str]) -> Iterator[tuple[str, tuple[_Value, _Value]]]:
    """The lowest and the highest value of each count that differs; of other things, two values."""
    names = name_lines([cell.coordinates for cell in cells])
    first = next((index for index, cell in enumerate(cells) if cell.complete), 0)
    values: dict[str, list[_Value]] = {}
    for cell, name in zip(cells, names, strict=True):
        for each in list_disparities(cells[first], cell, besides) if cell is not cells[first] else ():
            numbers = each.numbers or (0, 1)
            values.setdefault(each.name, [_Value(numbers[0], each.first, names[first])])
            values[each.name].append(_Value(numbers[1], each.second, name))
    for name, own in values.items():
        yield name, (min(own, key=lambda value: value.number), max(own, key=lambda value: value.number))
