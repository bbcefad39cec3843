"""The summary of a task and model that opens report.html and ends a run. It speaks of the first figure."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from gossipsim.results.caveats import explain_missing_metric, lacks_metric
from gossipsim.results.cell_names import CellNames, name_section
from gossipsim.results.cells import (
    Cell,
    Run,
    build_grid,
    clamp_rounding_error,
    clamp_summary,
    describe_node_sample,
    get_metric,
    label_metric,
    list_known_runs,
)
from gossipsim.results.contest import Contest
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.lead import Lead, choose_lead
from gossipsim.results.metrics import (
    AVERAGED_MODEL,
    KNOWN_METRICS,
    NODE_MODELS,
    format_label,
    get_base_metric,
    is_error,
)
from gossipsim.results.numbers import format_number
from gossipsim.results.races import choose_race, find_cost_race, get_task_and_model
from gossipsim.results.recorded_run import has_one_node
from gossipsim.results.report.across_conditions import WINNER_CHANGES, describe_standings
from gossipsim.results.report.coverage import list_absences
from gossipsim.results.report.effects import Effect, measure_effects
from gossipsim.results.report.facets import Setting
from gossipsim.results.report.labels import join_names
from gossipsim.results.report.opening import Opening, choose_opening
from gossipsim.results.report.page.card_costs import describe_costs
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.standings import Standing, describe_reaching, list_standings
from gossipsim.results.rivals import name_conditions
from gossipsim.results.study import Study
from gossipsim.results.targets import find_target
from gossipsim.utils.containers import get_nested, group_by

_SERVER_MODEL = "server's model"
_MAX_CONDITIONS = 4  # more would push the figure off the first screen


@dataclass(frozen=True)
class Headline:
    """Cells are named by what differs between them.

    Attributes:
        extreme: The word before the metric of the best cell, such as "Highest" or "Final".
        best: The name of the best cell; None if no cell has a result.
        value: Its mean, with the standard deviation if it has several seeds.
        interval: The 95% confidence interval of that mean.
        others: The number of cells that it was compared with.
        finding: The one sentence on top; "" if nothing is compared.
        details: The values behind that sentence.
        conditions: The finding under each condition, by its name, in the order of the tables.
        costs: What the cells of these findings have cost.
        caveats: What else may explain these findings.
        absences: The caveats on what the headline does not cover, unless the table has them, too.
        effects: The test of each setting, by its name. These stand further down.
        tested: The label of their metric.
    """

    metric: str
    extreme: str
    best: str | None = None
    value: str = ""
    interval: str | None = None
    seeds: int = 0
    others: int = 0
    finding: str = ""
    details: Sequence[str] = ()
    conditions: Sequence[tuple[str, str]] = ()
    costs: Sequence[str] = ()
    caveats: Sequence[str] = ()
    absences: Sequence[str] = ()
    effects: Sequence[tuple[str, str]] = ()
    tested: str = ""


def build_headline(cells: Sequence[Cell], settings: Mapping[str, Setting], lead: Lead, opening: Opening) -> Headline:
    """The finding about the `opening`, and the test of each of the `settings`."""
    metric = lead.metric or ""
    headline = _describe_best(cells, lead)
    if headline.best is None:
        return headline
    headline = replace(headline, tested=headline.metric)
    if lead.rank_by:
        metric = lead.scores[0]
    if race := choose_race(cells, metric):  # the final errors of these cells show only rounding
        metric = race.cost
        headline = replace(headline, tested=format_label(metric))
    effects = measure_effects(cells, settings, metric)
    headline = replace(
        headline, effects=[(each.setting, _describe_test(each, headline.others + 1)) for each in effects]
    )
    contest = Contest(opening.cells, opening.metric)
    stated = []
    standings = []
    if len(cells) > 1 or opening.figure is not None:
        standings = list_standings(opening, contest)
        headline = _add_standings(headline, opening, standings, lead)
        listed = sorted(_select_listed(standings), key=lambda standing: standing.position)
        details = [*headline.details, *_list_corrections(effects, standings, metric)]
        costs = describe_costs(listed)
        headline = replace(headline, costs=list(costs.values()), details=details)
        stated = [name for standing in listed for name in standing.list_stated()]
        if len(listed) == len(standings):  # the lines cover every difference in these costs
            stated += costs
    caveats = [*_list_omissions(cells, lead, opening), *contest.list_caveats([*lead.metrics, opening.over], stated)]
    absences = list_absences(cells, opening, standings)
    caveats = [*absences, *caveats]
    if opening.metric != lead.metrics[0] and (missing := explain_missing_metric(opening.cells, opening.metric)):
        absences.append(missing)
    return _add_missed_target(replace(headline, caveats=caveats, absences=absences), cells, lead, opening)


def list_headlines(results: Study) -> list[str]:
    """The headline of each task and model that has a result, as plain text."""
    sections = group_by(results.winners.cells, get_task_and_model)
    texts = []
    absent = []
    for labels, cells in sections.items():
        lead = choose_lead(cells, figures=results.figures)
        opening = choose_opening(cells, lead, results.figures)
        headline = build_headline(cells, {}, lead, opening)
        if headline.best is None:
            absent.append(name_section(*labels))
            continue
        text = " ".join([headline.finding or _format_best(headline), *headline.details[:1]])
        texts.append(f"{name_section(*labels)}: {text}" if len(sections) > 1 else text)
        if WINNER_CHANGES in headline.finding:  # only the lines have its sizes and doubts
            texts += [f"  {condition}: {line}" for condition, line in headline.conditions]
        texts += [f"  {caveat}" for caveat in headline.absences]
    if texts and absent:
        texts.append(f"The headlines leave out {join_names(absent)}: no result to rank.")
    return texts


def _format_best(headline: Headline) -> str:
    text = f"{headline.extreme} {headline.metric}: {headline.value}"
    if headline.others:
        text += f" with {headline.best}"
    if headline.interval:
        text += f" (95% confidence interval: {headline.interval})"
    return f"{text}."


def _list_omissions(cells: Sequence[Cell], lead: Lead, opening: Opening) -> list[str]:
    """The caveats on the cells and seeds that the headline does not cover."""
    parts = []
    if biased := sum(cell.is_biased() for cell in opening.cells):
        parts.append(f"{format_count(biased, 'cell')} with failed or diverged seeds")
    if unfinished := sum(len(cell.runs) - len(cell.complete) for cell in opening.cells if not cell.is_biased()):
        parts.append(format_count(unfinished, "unfinished run"))
    metric = lead.rank_by or opening.metric
    unnamed = [cell for cell in opening.cells if not lacks_metric(cell, opening.metric)]
    if unknown := sum(len(cell.complete) - len(list_known_runs(cell, metric)) for cell in unnamed):
        parts.append(f"{format_count(unknown, 'run')} without the records for {format_label(metric)}")
    if len(opening.cells) < len(cells):
        parts.append(f"{format_count(len(cells) - len(opening.cells), 'cell')} that the first figure does not show")
    return [f"Left out: {'; '.join(parts)}."] if parts else []


def _add_missed_target(headline: Headline, cells: Sequence[Cell], lead: Lead, opening: Opening) -> Headline:
    """Says so if no cell has the cost of `rank_by`."""
    race = find_cost_race(cells, lead.rank_by) if lead.rank_by else None
    if race is None or lead.target is not None or opening.metric == race.cost:
        return headline
    text = f"No cell {describe_reaching(race, cells)}"
    if opening.metric != lead.metric:
        return replace(headline, caveats=[f"{text} in {format_label(race.accuracy.error)}.", *headline.caveats])
    if headline.finding:
        return replace(headline, finding=f"{text}. {headline.finding}")
    return replace(headline, details=[f"{text}."])


def _name_score(metric: str, cells: Sequence[Cell], lead: Lead) -> str:
    """A metric and whose model it scores, such as "test accuracy of the averaged model, 95% pruned"."""
    runs = [run for cell in cells for run in cell.complete]
    sample = describe_node_sample(metric, runs)
    if lead.averaged is not None and metric == lead.metric:
        return f"{format_label(lead.averaged)} of {sample or f'the {NODE_MODELS}'}"
    label = label_metric(metric, cells)
    if label.endswith(f", {NODE_MODELS}"):
        label = label.removesuffix(f", {NODE_MODELS}")
        owner = NODE_MODELS
    elif not sample and _scores_reported_model(metric, cells, lead):
        label = label.removesuffix(f", {AVERAGED_MODEL}")
        owner = _name_reported_model(runs)
    else:
        return label
    name, comma, rest = label.partition(", ")
    return f"{name} of the {owner}{comma}{rest}"


def _scores_reported_model(metric: str, cells: Sequence[Cell], lead: Lead) -> bool:
    """Whether a metric is known to evaluate the one model that stands for several nodes."""
    runs = [run for cell in cells for run in cell.complete]
    resolved = get_metric(cells, metric)
    field = resolved.measured_field
    is_of_held_out_set = field.startswith(("val_", "test_"))
    if is_of_held_out_set and any(_may_come_from_callback(field, run) for run in runs):  # it may score any model
        return False
    if lead.note and metric == lead.metric:
        return True
    if resolved.source == "held" or all(run.own_loop or has_one_node(run) for run in runs):
        return False
    return is_of_held_out_set or is_error(field) or field.startswith(("train_loss", "train_accuracy"))


def _may_come_from_callback(field: str, run: Run) -> bool:
    if not get_nested(run.spec, "trainer.params.callbacks"):
        return False
    has_set = f"{field.partition('_')[0]}_loss" in run.last
    return not has_set or get_base_metric(field).partition("_pruned_")[0] not in KNOWN_METRICS


def _name_reported_model(runs: Sequence[Run]) -> str:
    """A strategy can report the server's model instead of the nodes' mean."""
    owners = {_SERVER_MODEL if "server_model" in run.summary else AVERAGED_MODEL for run in runs}
    return " or the ".join(sorted(owners)) or AVERAGED_MODEL


def _describe_best(cells: Sequence[Cell], lead: Lead) -> Headline:
    metric = lead.scores[0] if lead.rank_by else lead.metric or ""
    label = _name_score(metric, cells, lead)
    ranked = [cell for cell in Contest(cells, metric).overall.sort(cells) if cell.summary(metric)]
    extreme = "Mean" if metric == lead.target else "Final"
    if len(ranked) > 1:
        extreme = "Highest" if cells[0].mode(metric) == "max" else "Lowest"
    headline = Headline(label, extreme)
    if not ranked:
        return headline

    summary = ranked[0].summary(metric)
    assert summary is not None
    runs = ranked[0].complete
    summary = clamp_summary(summary, metric, runs)
    if summary.ci95 is not None:
        low = format_number(clamp_rounding_error(summary.mean - summary.ci95, metric, runs), metric)
        high = format_number(summary.mean + summary.ci95, metric)
        headline = replace(headline, interval=f"{low} to {high}")
    names = CellNames(cell.coordinates.keep_labels(("optimizer", "cell")) for cell in cells)
    best = names.full[cells.index(ranked[0])]
    return replace(
        headline,
        best=best,
        value=format_number(summary.mean, metric, summary.std),
        seeds=summary.n,
        others=len(ranked) - 1,
    )


def _select_listed(standings: Sequence[Standing]) -> list[Standing]:
    """The conditions that get a line. Each winner gets one before any gets a second."""
    by_winners = group_by(standings, lambda standing: tuple(standing.list_winners()))
    firsts = [group[0] for group in by_winners.values()]
    others = [standing for standing in standings if all(standing is not first for first in firsts)]
    return [*firsts, *others][:_MAX_CONDITIONS]


def _add_standings(headline: Headline, opening: Opening, standings: Sequence[Standing], lead: Lead) -> Headline:
    label = _name_score(opening.metric, opening.cells, lead)
    if not standings:
        return replace(headline, finding=f"The first figure shows the {label}." if opening.figure else "")
    first = standings[0]
    compared = [standing for standing in standings if standing.ranking.has_direction and not standing.is_on_one_node]
    listed_standings = sorted(_select_listed(standings), key=lambda standing: standing.position)
    remarks = []
    if len(compared) > 1:
        graphs = build_grid(opening.cells).shorten(TOPOLOGY)
        finding = describe_standings(compared, are_graphs=name_conditions(opening.cells) == [graphs])
        conditions = []
        for standing in listed_standings:
            further = standing.list_details() if standing is first else ()
            conditions.append((standing.condition, " ".join([standing.describe(), *further])))
    else:
        finding = f"With {first.condition}, {first.describe()}" if first.condition else first.describe()
        remarks = list(first.list_details())
        conditions = [
            (standing.condition, standing.describe()) for standing in listed_standings if standing is not first
        ]
    subject = f"Metric: {label}."
    if target := find_target(opening.metric, opening.cells[0].runs[0].targets):
        metric, value = target
        subject = f"The target is {value:g} in {_name_score(metric, opening.cells, lead)}."
    if first.is_error_of_one_seed:
        subject = f"{subject.removesuffix('.')}, with one seed."
    details = [subject, *remarks]
    if not get_metric(opening.cells, opening.metric).is_comparable(
        run for cell in first.ranking.cells for run in cell.runs
    ):
        details.append("Its values do not rank different feasible sets.")
    return replace(headline, finding=finding, details=details, conditions=conditions)


def _list_corrections(effects: Sequence[Effect], standings: Sequence[Standing], metric: str) -> Iterator[str]:
    """The doubts of the tests of settings about a lead that is significant by itself."""
    for effect in effects:
        pairs = {(id(margin.better), id(margin.worse)) for margin in effect.tests.margins}
        for standing in standings:
            duel = standing.duel
            if effect.significant or duel is None or duel.doubt or standing.ranking_metric != metric:
                continue
            if (id(duel.best), id(duel.rival)) in pairs:
                place = f" ({standing.condition})" if standing.condition else ""
                yield (
                    f"The lead over {standing.name_method(duel.rival)}{place} is significant by itself, but "
                    f"{len(duel.best.complete)} seeds are too few to be sure among the "
                    f"{format_count(effect.tests.pairs, 'pair')} that differ in {effect.setting}."
                )
                break


def _describe_test(effect: Effect, total: int) -> str:
    sentences = [effect.describe()]
    if effect.largest and effect.significant and effect.significant.margin is not effect.largest.margin:
        sentences.append(f"Larger, but less certain: {effect.largest.describe('leads')}.")
    if 2 * effect.tests.cells < total:  # as with zipped settings
        sentences.append(f"Only {effect.tests.cells} of {total} cells differ from another in this setting alone.")
    return " ".join(sentences)
