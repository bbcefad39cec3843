"""The cell with which a headline leads, and the models and cells that it does not cover."""

from collections.abc import Sequence

from gossipsim.results.caveats import explain_missing_metric
from gossipsim.results.cells import Cell, Run, build_grid, find_rank_by
from gossipsim.results.contest import Contest
from gossipsim.results.lead import choose_lead
from gossipsim.results.races import get_task_and_model
from gossipsim.results.report.labels import join_names
from gossipsim.results.report.opening import Opening, choose_opening
from gossipsim.results.report.standings import Standing, list_standings
from gossipsim.results.study import Study
from gossipsim.utils.containers import group_by


def find_other_leader(results: Study, run: Run) -> Cell | None:
    """The cell that the headline puts first under a run's condition; None if the run's own cell is as good."""
    section = run.labels["task"], run.labels["model"]
    cells = [cell for cell in results.winners.cells if get_task_and_model(cell) == section]
    lead = choose_lead(cells, figures=results.figures)
    if lead.metric is None:
        return None
    opening = choose_opening(cells, lead, results.figures)
    rankings = [standing.ranking for standing in list_standings(opening, Contest(opening.cells, opening.metric))]
    # A winner of tuning has other labels than its stored run.
    labels = next(other.labels for other in results.runs if other.directory == run.directory)
    directories = {other.directory for other in results.runs if other.labels == labels}
    lost = []
    for ranking in rankings:
        for cell in ranking.cells:
            if cell.runs[0].directory not in directories:
                continue
            if cell is ranking.best or ranking.is_best(cell):
                return None
            lost.append(ranking)
    return next((ranking.best for ranking in lost or rankings if ranking.has_direction), None)


def list_absences(cells: Sequence[Cell], opening: Opening, standings: Sequence[Standing]) -> list[str]:
    """The caveats on swept models that no standing ranks, and on a `rank_by` that none of these cells has."""
    caveats = _list_absent_models(cells, opening, standings) if standings else []
    rank_by = cells[0].runs[0].rank_by
    if rank_by and not find_rank_by(cells):
        caveats.append(explain_missing_metric(cells, rank_by))
    return list(filter(None, caveats))


def _list_absent_models(cells: Sequence[Cell], opening: Opening, standings: Sequence[Standing]) -> list[str]:
    grid = build_grid(cells)
    paths = [path for path in grid.varying if path.partition(".")[0] == "model"]

    def name_model(cell: Cell) -> str:
        labels = zip(paths, grid.list_labels(cell.coordinates, paths), strict=True)
        return ", ".join(f"{grid.shorten(path)}={label}" for path, label in labels if label) or cell.labels["model"]

    ranked = {name_model(cell) for standing in standings for cell in standing.ranking.ranked}
    plotted = group_by(opening.cells, name_model)

    def explain_absence(name: str) -> str:
        if name not in plotted:
            return "not in the first figure"
        if not Contest(plotted[name], opening.metric).overall.ranked:
            return "no result to rank"
        return "no rival has the same model. `gossipsim table --baseline` compares models"

    absent = group_by(sorted(set(map(name_model, cells)) - ranked), explain_absence)
    return [f"The headline leaves out {join_names(names)}: {cause}." for cause, names in absent.items()]
