"""The summary of a task and model at the top of report.html: the largest significant difference, and the best cell."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gossipsim.report import metrics as report_metrics
from gossipsim.report.effects import Effect, Gap, measure_effects
from gossipsim.report.facets import Setting
from gossipsim.report.labels import join_labels, split_shared_labels
from gossipsim.results import Cell
from gossipsim.results.cells import label_metric
from gossipsim.results.differences import describe_differences
from gossipsim.results.methods import compares_topologies

_FEW_SEEDS = 5  # with fewer, an interval reaches more than three standard errors to each side


@dataclass(frozen=True)
class Headline:
    """Cells are named by what differs between them; ``shared`` is what they all have in common.

    Attributes:
        biased: The number of cells with failed or diverged seeds.
        best: The name of the best cell; None if no cell has a result.
        spread: Its standard deviation over the seeds, if it has several.
        interval: The 95% confidence interval of its mean, likewise.
        others: The number of cells that it was compared with.
        finding: The sentence on the methods, or else on the setting with the largest effect; "" if nothing is compared.
        details: The values behind that sentence.
        effects: A sentence for each further setting, by its name.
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
    effects: Sequence[tuple[str, str]] = ()


def build_headline(cells: Sequence[Cell], settings: Mapping[str, Setting]) -> Headline:
    """The effects of the `settings` and the best cell, in the metric that ranks the tables."""
    metric = report_metrics.select_ranking_metric(cells) or ""
    ranked = [cell for cell in report_metrics.rank_cells(cells, metric) if cell.summary(metric)] if metric else []
    biased = sum(cell.is_biased() for cell in cells)
    extreme = "highest" if cells and cells[0].mode(metric) == "max" else "lowest"
    label = label_metric(metric, cells)
    if not ranked:
        return Headline(label, extreme, biased)

    best = ranked[0]
    summary = best.summary(metric)
    assert summary is not None
    value, _, spread = report_metrics.format_with_spread(summary.mean, summary.std, metric).partition(" ± ")
    half = summary.ci95
    ends = [] if half is None else [report_metrics.format_number(summary.mean + end, metric) for end in (-half, half)]
    shared, distinct = split_shared_labels([cell.coordinates.keep_labels(("optimizer", "cell")) for cell in cells])
    names = {id(cell): join_labels(labels.values()) for cell, labels in zip(cells, distinct, strict=True)}

    effects = measure_effects(cells, settings, metric)
    details = []
    if effects and (stated := effects[0].stated):
        details.append(_describe_means(stated, metric, with_spectral_gaps=compares_topologies(cells)))
        if differs := describe_differences(*stated.cells, besides=[*settings, *stated.cells[0].swept]):
            details.append(f"They also differ in {differs}.")
        if stated is not effects[0].gaps[0]:
            details.append(f"A larger difference is not significant: {effects[0].gaps[0].describe('leads')}.")
        if stated.comparison.undecided and stated.comparison.n < _FEW_SEEDS:
            details.append(f"{stated.comparison.n} seeds may be too few to show a difference.")
        details += _describe_coverage(effects[0], len(ranked))
    return Headline(
        label,
        extreme,
        biased,
        best=names[id(best)],
        value=value,
        spread=spread or None,
        interval=" to ".join(ends) or None,
        seeds=summary.n,
        others=len(ranked) - 1,
        shared=shared,
        finding=effects[0].describe(label) if effects else "",
        details=details,
        effects=[
            (each.setting, " ".join([each.describe(), *_describe_coverage(each, len(ranked))])) for each in effects[1:]
        ],
    )


def _describe_coverage(effect: Effect, total: int) -> list[str]:
    """A sentence if most cells have no part in an effect, as with zipped settings."""
    if 2 * effect.cells >= total:
        return []
    return [f"Only {effect.cells} of {total} cells differ from another in this setting alone."]


def _describe_means(gap: Gap, metric: str, *, with_spectral_gaps: bool) -> str:
    means = [report_metrics.format_number(cell.statistics(metric)[0], metric) for cell in gap.cells]
    text = f"The two end at {means[0]} and {means[1]}"
    first, second = (cell.statistics("spectral_gap")[0] for cell in gap.cells)
    if with_spectral_gaps and first is not None and second is not None:
        text += f", and their spectral gaps are {first:.2g} and {second:.2g}"
    return f"{text}."
