"""The interface through which tables, figures and the report read an experiment.

The methods of `Results` call these views, so no view imports `Results`. A view takes cells if it needs nothing else,
and otherwise a :class:`Study`.
"""

from collections.abc import Sequence
from dataclasses import Field, replace
from pathlib import Path
from typing import Any, ClassVar, Protocol, Self

from gossipsim.results.cells import Cell, Run
from gossipsim.results.matching import resolve_within
from gossipsim.results.selection import Selection
from gossipsim.results.short_labels import LabeledRuns
from gossipsim.spec.config import Figure
from gossipsim.utils.containers import split_names
from gossipsim.utils.spelling import spell_option


class Study(LabeledRuns, Protocol):
    """The data of :class:`gossipsim.results.Results`, which describes each member. Views copy it with `replace`."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    @property
    def directory(self) -> Path: ...
    @property
    def name(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def runs(self) -> list[Run]: ...
    @property
    def cells(self) -> list[Cell]: ...
    @property
    def sources(self) -> Sequence[Self]: ...
    @property
    def swept(self) -> list[str]: ...
    @property
    def paths(self) -> list[str]: ...
    @property
    def metrics(self) -> list[str]: ...
    @property
    def targets(self) -> dict[str, list[float]]: ...
    @property
    def figures(self) -> list[Figure]: ...
    @property
    def within(self) -> list[str] | None: ...
    @property
    def selection(self) -> dict[str, Any]: ...
    @property
    def selections(self) -> list[Selection]: ...
    @property
    def selected_cells(self) -> list[Cell]: ...
    @property
    def winners(self) -> Self: ...
    @property
    def columns(self) -> list[str]: ...
    def table(self) -> list[dict[str, Any]]: ...


def select_shown[Results: Study](results: Results, *, candidates: bool = False) -> Results:
    """The winners. If there are none, or on request, the candidates on the seeds that they share."""
    if results.winners.runs and not candidates:
        return results.winners
    runs = [run for run in results.runs if run.stage != "final"] or results.runs
    return replace(results, runs=runs, sources=[results])


def override_within[Results: Study](results: Results, within: str | Sequence[str] | None) -> Results:
    """The same results with the `within` of one view; unchanged for None. Raises ValueError for an unknown name."""
    if within is None:
        return results
    try:
        return replace(results, within=resolve_within(split_names(within), results.runs))
    except ValueError as error:
        raise ValueError(f"{spell_option('within')}: {error}") from None
