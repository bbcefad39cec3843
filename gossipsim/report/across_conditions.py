"""The headline of a sweep with several conditions: who leads under which, by how much, and where significantly."""

from collections.abc import Sequence

from gossipsim.report.effects import Gap
from gossipsim.report.labels import MAX_NAMES, join_names, join_words
from gossipsim.report.standings import Standing, describe_reaching
from gossipsim.results.metrics import format_label
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.utils.containers import group_by

_NUMBER_WORDS = ("three", "four", "five", "six", "seven", "eight", "nine")


def describe_standings(standings: Sequence[Standing], *, are_graphs: bool) -> str:
    """Such as "Frank-Wolfe leads SGD on all three graphs, by 2 to 5 points, but no difference is significant."

    Args:
        are_graphs: Whether the conditions differ only in their graph.
    """
    standings = sorted(standings, key=lambda standing: standing.condition)
    places = _Places(len(standings), are_graphs=are_graphs)
    missed = [standing for standing in standings if standing.ranking.missed_race]
    decided = [standing for standing in standings if not standing.ranking.missed_race]
    text = _describe_winners(decided or standings, places)
    if missed and (race := missed[0].ranking.missed_race):
        cells = [cell for standing in missed for cell in standing.ranking.cells]
        text += f" No cell {describe_reaching(race, cells)} {places.name(missed)}."
    return text


def _describe_winners(standings: Sequence[Standing], places: "_Places") -> str:
    by_winner = group_by(standings, lambda standing: (standing.name_accuracy(), *standing.list_winners()))
    groups = sorted(by_winner.values(), key=len, reverse=True)
    clauses = [_describe_winner(group, places) for group in groups[:MAX_NAMES]]
    if rest := [standing for group in groups[MAX_NAMES:] for standing in group]:
        clauses.append(f"others lead {places.name(rest)}{_describe_size(rest)}")

    leads = [standing for standing in standings if standing.has_lead]
    limits = {standing.limit for standing in standings}
    within = f" within {limits.pop()}" if len(limits) == 1 and all(limits) else ""
    always_best = set.intersection(*(set(standing.list_winners()) for standing in standings))
    if not always_best:
        sentence = f"The winner changes{within}: {'; '.join(clauses)}"
    else:
        sentence = f"{'; '.join(clauses)}{within}"
    if not leads or all(standing.ranking.measures_error and standing.has_one_seed for standing in leads):
        return f"{sentence}."
    return f"{sentence}{_describe_significance(leads, places)}."


class _Places:
    """Names some of the conditions, with their preposition."""

    def __init__(self, total: int, *, are_graphs: bool) -> None:
        self.total = total
        self.preposition = "on" if are_graphs else "under"
        self._noun = "graphs" if are_graphs else "conditions"

    def name(self, standings: Sequence[Standing]) -> str:
        if len(standings) == self.total:
            return f"{self.preposition} {self._name_all()} {self._noun}"
        names = join_names([standing.condition for standing in standings])
        if len(standings) > MAX_NAMES or ";" in names:
            return f"{self.preposition} {len(standings)} of {self.total} {self._noun} ({names})"
        return f"{'on' if self.preposition == 'on' else 'with'} {names}"

    def _name_all(self) -> str:
        if self.total == 2:
            return "both"
        return f"all {_NUMBER_WORDS[self.total - 3] if self.total < 10 else self.total}"


def _describe_winner(standings: Sequence[Standing], places: _Places) -> str:
    """The clause about conditions with the same winners."""
    winner, *tied = standings[0].list_winners()
    accuracy = standings[0].name_accuracy()
    if tied and accuracy:
        return f"{join_names([winner, *tied])} reach {accuracy} at equal cost {places.name(standings)}"
    if tied:
        return f"{winner} is level with {join_names(tied)} {places.name(standings)}"
    if accuracy:
        size = _describe_size(standings)
        unit = format_label(resolve_metric(standings[0].ranking_metric).field).removesuffix(" (s)")
        if unit in ("step", "round", "epoch"):
            unit += "s"
        return f"{winner} reaches {accuracy} first {places.name(standings)}{size and f'{size} in {unit}'}"
    rivals = {standing.name_method(standing.rival) if standing.rival else "" for standing in standings}
    subject = f"{winner} leads"
    if len(rivals) == 1:
        subject = f"{subject} {rivals.pop()}".rstrip()
    return f"{subject} {places.name(standings)}{_describe_size(standings)}"


def _describe_size(standings: Sequence[Standing]) -> str:
    """Such as ", by 2 to 5 points"; "" if no gap has a size."""
    gaps = [standing.gap for standing in standings if standing.gap is not None]
    kinds = group_by(gaps, lambda gap: gap.factor is None)
    return f", by {join_words(list(map(_format_range, kinds.values())))}" if gaps else ""


def _format_range(gaps: Sequence[Gap]) -> str:
    ordered = sorted(gaps, key=lambda gap: gap.factor or gap.size)
    smallest = ordered[0]
    largest = ordered[-1]
    size = largest.format_size()
    if smallest.format_size() == size:
        return size
    if largest.factor is not None:
        return f"{smallest.format_size()} to {largest.format_amount()}"
    return f"{smallest.format_amount()} to {size}"


def _describe_significance(leads: Sequence[Standing], places: _Places) -> str:
    """The end of the sentence about the winners, or a further sentence."""
    significant = [standing for standing in leads if standing.is_significant]
    if len(significant) == len(leads):
        return ". Each lead is significant" if len(leads) > 1 else ". The lead is significant"
    if significant:
        return f". The lead is significant only {places.name(significant)}"
    if all(standing.has_one_seed for standing in leads):
        return ", but with one seed, that may be chance"
    return ", but no difference is significant"
