"""The summary of a task and model at the top of report.html. It speaks of what the first figure shows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gossipsim.report import metrics as report_metrics
from gossipsim.report.across_conditions import describe_standings
from gossipsim.report.effects import Effect, measure_effects
from gossipsim.report.facets import Setting
from gossipsim.report.labels import join_labels, split_shared_labels
from gossipsim.report.opening import Opening
from gossipsim.report.standings import list_standings
from gossipsim.results import Cell
from gossipsim.results.cells import (
    build_grid,
    clamp_rounding_error,
    clamp_summary,
    describe_node_sample,
    get_metric,
    label_metric,
)
from gossipsim.results.contest import Contest
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.lead import Lead
from gossipsim.results.metrics import NODE_MODELS, format_label
from gossipsim.results.races import choose_race
from gossipsim.results.rivals import name_conditions
from gossipsim.results.targets import find_target

_MAX_CONDITIONS = 4  # more would push the figure off the first screen


@dataclass(frozen=True)
class Headline:
    """Cells are named by what differs between them; ``shared`` is what they all have in common.

    Attributes:
        biased: The number of cells with failed or diverged seeds.
        best: The name of the best cell; None if no cell has a result.
        spread: Its standard deviation over the seeds, if it has several.
        interval: The 95% confidence interval of its mean, likewise.
        others: The number of cells that it was compared with.
        finding: The one sentence on top; "" if nothing is compared.
        details: The values behind that sentence.
        conditions: The finding under each condition, by its name, if there are several. The widest spread is first.
        caveats: What else may explain these findings.
        effects: The test of each setting, by its name. These stand further down.
        tested: The label of their metric.
    """

    metric: str
    extreme: str
    biased: int
    best: str | None = None
    value: str = ""
    spread: str | None = None
    interval: str | None = None
    seeds: int = 0
    others: int = 0
    shared: str = ""
    finding: str = ""
    details: Sequence[str] = ()
    conditions: Sequence[tuple[str, str]] = ()
    caveats: Sequence[str] = ()
    effects: Sequence[tuple[str, str]] = ()
    tested: str = ""


def build_headline(cells: Sequence[Cell], settings: Mapping[str, Setting], lead: Lead, opening: Opening) -> Headline:
    """The finding about the `opening`, and the test of each of the `settings`."""
    metric = lead.metric or ""
    headline = _describe_best(cells, lead)
    if headline.best is None:
        return headline
    headline = replace(headline, tested=headline.metric)
    if race := choose_race(cells, metric):  # the final errors of these cells show only rounding
        metric = race.cost
        headline = replace(headline, tested=format_label(metric))
    effects = measure_effects(cells, settings, metric)
    headline = replace(
        headline, effects=[(each.setting, _describe_test(each, headline.others + 1)) for each in effects]
    )
    contest = Contest(opening.cells, opening.metric)
    headline = replace(headline, caveats=contest.list_caveats([*lead.metrics, opening.over]))
    if len(cells) == 1 and opening.figure is None:
        return headline
    return _add_standings(headline, opening, contest, lead)


def _describe_best(cells: Sequence[Cell], lead: Lead) -> Headline:
    metric = lead.metric or ""
    label = label_metric(metric, cells)
    if lead.averaged is not None:
        sample = describe_node_sample(metric, [run for cell in cells for run in cell.complete])
        label = f"{format_label(lead.averaged)} of {sample or f'the {NODE_MODELS}'}"
    extreme = "highest" if cells[0].mode(metric) == "max" else "lowest"
    headline = Headline(label, extreme, sum(cell.is_biased() for cell in cells))
    ranked = [cell for cell in Contest(cells, metric).overall.sort(cells) if cell.summary(metric)]
    if not ranked:
        return headline

    summary = ranked[0].summary(metric)
    assert summary is not None
    runs = ranked[0].complete
    summary = clamp_summary(summary, metric, runs)
    value, _, spread = report_metrics.format_with_spread(summary.mean, summary.std, metric).partition(" ± ")
    if summary.ci95 is not None:
        low = report_metrics.format_number(clamp_rounding_error(summary.mean - summary.ci95, metric, runs), metric)
        high = report_metrics.format_number(summary.mean + summary.ci95, metric)
        headline = replace(headline, interval=f"{low} to {high}")
    shared, distinct = split_shared_labels([cell.coordinates.keep_labels(("optimizer", "cell")) for cell in cells])
    best = join_labels(distinct[cells.index(ranked[0])].values())
    return replace(
        headline, best=best, value=value, spread=spread or None, seeds=summary.n, others=len(ranked) - 1, shared=shared
    )


def _add_standings(headline: Headline, opening: Opening, contest: Contest, lead: Lead) -> Headline:
    label = headline.metric if opening.metric == lead.metric else label_metric(opening.metric, opening.cells)
    standings = list_standings(opening, contest)
    if not standings:
        return replace(headline, finding=f"The first figure shows the {label}." if opening.figure else "")
    first = standings[0]
    compared = [standing for standing in standings if standing.ranking.has_direction and not standing.is_on_one_node]
    remarks = list(first.list_details())
    if len(compared) > 1:
        graphs = build_grid(opening.cells).shorten(TOPOLOGY)
        finding = describe_standings(compared, are_graphs=name_conditions(opening.cells) == [graphs])
        conditions = [(standing.condition, standing.describe()) for standing in standings[:_MAX_CONDITIONS]]
        conditions[0] = first.condition, " ".join([first.describe(), *remarks])
        remarks = []
    else:
        finding = f"With {first.condition}, {first.describe()}" if first.condition else first.describe()
        conditions = [(standing.condition, standing.describe()) for standing in standings[1:_MAX_CONDITIONS]]
    subject = f"Values are the {label}."
    if target := find_target(opening.metric, opening.cells[0].runs[0].targets):
        metric, value = target
        subject = f"The target is {value:g} in {label_metric(metric, opening.cells)}."
    if first.ranking.measures_error and first.has_one_seed:
        subject = f"{subject.removesuffix('.')}, with one seed."
    details = [subject, *remarks]
    if not get_metric(opening.cells, opening.metric).is_comparable(
        run for cell in first.ranking.cells for run in cell.runs
    ):
        details.append("They do not rank different feasible sets.")
    return replace(headline, finding=finding, details=details, conditions=conditions)


def _describe_test(effect: Effect, total: int) -> str:
    sentences = [effect.describe()]
    if effect.largest and effect.significant and effect.significant.margin is not effect.largest.margin:
        sentences.append(f"Larger, but less certain: {effect.largest.describe('leads')}.")
    return " ".join([*sentences, *_describe_coverage(effect, total)])


def _describe_coverage(effect: Effect, total: int) -> list[str]:
    """A sentence if most cells have no part in an effect, as with zipped settings."""
    if 2 * effect.tests.cells >= total:
        return []
    return [f"Only {effect.tests.cells} of {total} cells differ from another in this setting alone."]
