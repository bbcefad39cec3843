"""The headline of a sweep with several conditions: who leads under which, by how much, and where significantly."""

import re
from collections import Counter
from collections.abc import Sequence

from gossipsim.results.metrics import format_label
from gossipsim.results.report.effects import Gap, explain_doubt
from gossipsim.results.report.labels import MAX_NAMES, join_names, join_words
from gossipsim.results.report.standings import Standing, describe_reaching
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.utils.containers import group_by

WINNER_CHANGES = "The winner changes"
_NUMBER_WORDS = ("three", "four", "five", "six", "seven", "eight", "nine")
_SIGNIFICANT = "the lead is significant"
_INSIGNIFICANT = "the lead is not significant"


def describe_standings(standings: Sequence[Standing], *, are_graphs: bool) -> str:
    """Such as "Frank-Wolfe leads SGD on all three graphs, by 3.1 to 4.0 points, but no difference is significant."

    Args:
        are_graphs: Whether the conditions differ only in their graph.
    """
    standings = sorted(standings, key=_split_numbers)
    places = _Places(len(standings), are_graphs=are_graphs)
    missed = [standing for standing in standings if standing.ranking.missed_race]
    decided = [standing for standing in standings if not standing.ranking.missed_race]
    text = _describe_winners(decided or standings, places)
    if missed and (race := missed[0].ranking.missed_race):
        cells = [cell for standing in missed for cell in standing.ranking.cells]
        text += f" No cell {describe_reaching(race, cells)} {places.name(missed)}."
    return text


def _split_numbers(standing: Standing) -> list[str | float]:
    """The key that sorts "nodes=4" before "nodes=16"."""
    parts = re.split(r"(\d+(?:\.\d+)?(?:e[+-]?\d+)?)", standing.condition)
    return [float(part) if index % 2 else part for index, part in enumerate(parts)]


def _describe_winners(standings: Sequence[Standing], places: _Places) -> str:
    limits = {standing.limit for standing in standings}
    within = f" within {limits.pop()}" if len(limits) == 1 and all(limits) else ""
    if not set.intersection(*(set(standing.list_winners()) for standing in standings)):
        return f"{WINNER_CHANGES}{within}: {_count_wins(standings, places)}."
    by_winner = group_by(standings, lambda standing: (standing.name_accuracy(), *standing.list_winners()))
    clauses = [_describe_winner(group, places) for group in sorted(by_winner.values(), key=len, reverse=True)]
    leads = [standing for standing in standings if standing.has_lead and not standing.is_error_of_one_seed]
    text = f"{'; '.join(clauses)}{within}{_describe_verdicts(leads, places)}."
    if doubted := [lead for lead in leads if _word_verdict(lead) == _SIGNIFICANT and lead.ranking.close_doubts]:
        text += f" The lead over a third cell is uncertain {places.name(doubted)}."
    return text


def _count_wins(standings: Sequence[Standing], places: _Places) -> str:
    """Such as "SGD leads on 2 of 3 graphs; Adam leads on 1"."""
    wins = Counter(winners[0] for winners in map(Standing.list_winners, standings) if len(winners) == 1)
    counts = {f"{name} leads": count for name, count in wins.most_common(MAX_NAMES)}
    counts["others lead"] = wins.total() - sum(counts.values())
    counts["the best tie"] = len(standings) - wins.total()
    first, *rest = (f"{subject} {places.preposition} {count}" for subject, count in counts.items() if count)
    return "; ".join([f"{first} of {places.total} {places.noun}", *rest])


class _Places:
    """Names some of the conditions, with their preposition."""

    def __init__(self, total: int, *, are_graphs: bool) -> None:
        self.total = total
        self.preposition = "on" if are_graphs else "under"
        self.noun = "graphs" if are_graphs else "conditions"

    def name(self, standings: Sequence[Standing]) -> str:
        if len(standings) == self.total:
            return f"{self.preposition} {self._name_all()} {self.noun}"
        names = join_names([standing.condition for standing in standings])
        if len(standings) > MAX_NAMES or ";" in names:
            return f"{self.preposition} {len(standings)} of {self.total} {self.noun} ({names})"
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
    rivals = {standing.name_method(standing.duel.rival) if standing.duel else "" for standing in standings}
    subject = f"{winner} leads"
    if len(rivals) == 1:
        subject = f"{subject} {rivals.pop()}".rstrip()
    return f"{subject} {places.name(standings)}{_describe_size(standings)}"


def _describe_size(standings: Sequence[Standing]) -> str:
    """Such as ", by 3.1 to 4.0 points"; "" if no gap has a size."""
    gaps = [standing.duel.gap for standing in standings if standing.duel and standing.duel.gap]
    kinds = group_by(gaps, lambda gap: gap.factor is None)
    return f", by {join_words(list(map(_format_range, kinds.values())))}" if gaps else ""


def _format_range(gaps: Sequence[Gap]) -> str:
    smallest = min(gaps, key=lambda gap: gap.amount)
    low, high = smallest.format_beside(max(gap.amount for gap in gaps))
    return smallest.add_unit(low if low == high else f"{low} to {high}")


def _word_verdict(lead: Standing) -> str:
    if lead.duel is None or lead.duel.doubt is None:
        return _SIGNIFICANT
    return _INSIGNIFICANT if lead.duel.doubt.reason == "chance" else explain_doubt(lead.duel.doubt)


def _describe_verdicts(leads: Sequence[Standing], places: _Places) -> str:
    """The end of the sentence about the winner, or further sentences."""
    verdicts = group_by(leads, _word_verdict)
    if set(verdicts) == {_SIGNIFICANT}:
        return ". Each lead is significant" if len(leads) > 1 else ". The lead is significant"
    if set(verdicts) == {_INSIGNIFICANT}:
        return ", but no difference is significant"
    if set(verdicts) == {_SIGNIFICANT, _INSIGNIFICANT}:
        return f". The lead is significant only {places.name(verdicts[_SIGNIFICANT])}"
    if len(verdicts) == 1:
        return f", but {_word_verdict(leads[0])}"
    sentences = [f"{places.name(group)}, {verdict}" for verdict, group in verdicts.items()]
    return "".join(f". {sentence[0].upper()}{sentence[1:]}" for sentence in sentences)
