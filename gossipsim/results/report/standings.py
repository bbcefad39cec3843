"""The sentences of a headline. Each states one comparison of two cells."""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

from gossipsim.results.cells import Cell, build_grid, get_metric, label_metric, list_known_runs
from gossipsim.results.contest import Contest, Doubt, Ranking, get_ranking_mean
from gossipsim.results.coordinates import TOPOLOGY, is_name
from gossipsim.results.effects import measure_margin
from gossipsim.results.matching import find_line
from gossipsim.results.metrics import (
    COST_COUNTERS,
    COUNTERS,
    format_label,
    is_cost,
    is_error,
    prefers_log_scale,
)
from gossipsim.results.numbers import format_cost, format_error
from gossipsim.results.races import Race
from gossipsim.results.recorded_run import has_one_node
from gossipsim.results.report.composition import ONE_NODE, Composition
from gossipsim.results.report.effects import Gap, explain_doubt, name_margin
from gossipsim.results.report.facets import Setting, group_with_baselines, list_settings, locate_cell
from gossipsim.results.report.labels import MAX_NAMES, join_names
from gossipsim.results.report.metrics import format_mean, format_price, is_share
from gossipsim.results.report.opening import Opening
from gossipsim.results.report.references import ReferenceCell, match_references, name_owner
from gossipsim.results.report.style import Styles
from gossipsim.results.rivals import METHODS, compares_topologies, get_within, list_conditions, list_fixed_settings
from gossipsim.results.targets import read_metric

_STALLED_CHANGE = 0.1  # at the slowest usual rate, 1/sqrt(k), an error falls by 29% in the second half


@dataclass(frozen=True)
class Duel:
    """The comparison in a sentence. Its `gap` is None if the cells are level, or if only the best one has arrived."""

    best: Cell
    rival: Cell
    gap: Gap | None
    doubt: Doubt | None


@dataclass(frozen=True)
class Standing:
    """The rivals under one `condition`, such as "nodes=64"; it is "" if there is only one.

    Attributes:
        settings: The settings that name a line: all in which the rivals differ, apart from the `axis`.
        axis: The setting along a line of the first figure; None if each cell is a line of its own.
        single_nodes: The baselines that are stated, but do not compete.
        cut: The cost at which curves of different lengths were cut, such as "8 s"; otherwise "".
        position: The place of the condition in tables.
    """

    opening: Opening
    condition: str
    ranking: Ranking
    settings: Mapping[str, Setting]
    axis: Setting | None
    single_nodes: Sequence[ReferenceCell]
    cut: str
    position: int

    @property
    def metric(self) -> str:
        return self.ranking.final_metric

    @property
    def is_on_one_node(self) -> bool:
        return has_one_node(self.ranking.best.runs[0])

    @cached_property
    def duel(self) -> Duel | None:
        """The best cell against its rival; None if nothing is compared."""
        if len(self.ranking.ranked) < 2 or not self.ranking.has_direction:
            return None
        rival = self._choose_rival()
        return Duel(self.ranking.best, rival, self._measure_gap(rival), self.ranking.find_doubt(rival))

    def _choose_rival(self) -> Cell:
        best, *others = self.ranking.ranked
        methods = [key for path, key in self.settings.items() if path in METHODS]
        of_other_lines = [cell for cell in others if self._name_line(cell) != self._name_line(best)]
        of_other_methods = [cell for cell in of_other_lines if locate_cell(cell, methods) != locate_cell(best, methods)]
        if best.coordinates.graph_replacement:  # a baseline is there to be compared with the graphs
            of_other_methods.sort(key=lambda cell: bool(cell.coordinates.graph_replacement))
        return (of_other_methods or of_other_lines or others)[0]

    @property
    def spread(self) -> float:
        """How much the choice matters."""
        means = [mean for cell in self.ranking.ranked if (mean := cell.statistics(self.ranking_metric)[0]) is not None]
        if prefers_log_scale(self.ranking_metric) and min(means) > 0:
            return math.log(max(means) / min(means))
        return max(means) - min(means)

    def describe(self) -> str:
        """The duel with its verdict, and then the sentences about other cells."""
        if not self.ranking.has_direction:
            return self._describe_range()
        race = self.ranking.race
        claim = self._describe_race(race) if race else self._describe_values()
        doubt = self.duel.doubt if self.duel else None
        if self.duel and doubt and doubt.reason == "chance":
            pair = f"{self._name_at_best(self.duel.best)} from {self._name_at_best(self.duel.rival)}"
            claim = f"{doubt.seeds} seeds do not separate {pair}{self._within}: {claim}"
        elif doubt and self._needs_words(doubt):
            claim += f", but {explain_doubt(doubt)}"
        sentences = [f"{claim}.", *self._describe_third_cells()]
        if race and (behind := self._first_behind):
            sentences.append(f"{self._name(behind)} {self._describe_miss(behind, race)}.")
        if span := self._span:
            worst = self._name(span.margin.worse)
            noun = "results" if self.axis else "graphs"
            sentences.append(f"From best to worst ({worst}), the {noun} span {span.format_size()}.")
        if missed := self.ranking.missed_race:
            sentences.insert(0, f"No cell {describe_reaching(missed, self.ranking.cells)}.")
        return " ".join(sentences)

    def _describe_values(self) -> str:
        duel = self.duel
        cells = [duel.best, duel.rival] if duel else [self.ranking.best]
        names = list(map(self._name_at_best, cells))
        cost = self._choose_cost(cells)
        values = [self._format(cell, cost) for cell in cells]
        within = self._within
        if is_cost(self.metric):
            against = f", against {values[1]} with {names[1]}" if duel else ""
            return f"{names[0]} reaches the target after {values[0]}{against}"
        if duel is None:
            return f"{names[0]} reaches {values[0]}{within}"
        verdict = f"is level with {names[1]}"
        if duel.gap is not None:
            size = duel.gap.format_size()
            if not (duel.gap.factor or self.ranking.measures_error or get_metric(cells, self.metric).field in COUNTERS):
                amount, *means = duel.gap.format_beside(*(get_ranking_mean(cell, self.metric) or 0.0 for cell in cells))
                size = duel.gap.add_unit(amount)
                unit = "%" if duel.gap.in_points else ""
                values = [self._format(cell, cost, mean + unit) for cell, mean in zip(cells, means, strict=True)]
            verdict = f"leads {names[1]} by {size}"
        if duel.doubt and duel.doubt.reason == "chance":  # the sentence begins with that verdict
            return f"{values[0]} against {values[1]}"
        return f"{names[0]} {verdict}{within}: {values[0]} against {values[1]}"

    @property
    def _within(self) -> str:
        return f" within {self.limit}" if self.limit else ""

    def _describe_race(self, race: Race) -> str:
        """Such as "EXTRA reaches 1e-10 with 77 kB in 60 steps; tracking needs 307 kB in 120"."""
        best = self.ranking.best
        preposition = {"bytes": "with", "steps": "in"}.get(race.unit, "after")
        behind = self._first_behind
        verb = "converges, and reaches" if behind and _passes_without_converging(behind, race) else "reaches"
        result = f"{verb} {self.name_accuracy()} {preposition} {_format_speed(best, race)}"
        if self.duel is None or not self.ranking.has_arrived(self.duel.rival):
            return f"{self._name_at_best(best)} {result}"
        if self.ranking.is_best(self.duel.rival):
            return f"{self.list_names([best, self.duel.rival])} tie: each {result}"
        speed = _format_speed(self.duel.rival, race).removesuffix(" steps")
        return f"{self._name_at_best(best)} {result}; {self._name_at_best(self.duel.rival)} needs {speed}"

    def _describe_miss(self, cell: Cell, race: Race) -> str:
        """How a cell without a cost ends."""
        if finished := sum(map(race.is_finished_by, cell.complete)):
            verb = "reaches it" if race.is_target else "converges"
            return f"{verb} with only {finished} of {len(list_known_runs(cell, race.cost))} seeds"
        if not self.ranking.measures_error:
            return f"misses it, and ends at {self._format(cell)}"
        text = _describe_last_error(cell, self.metric)
        if _passes_without_converging(cell, race):
            return f"also gets there, but {text} without converging"
        if race.accuracy.error != get_metric([cell], self.metric).field:
            return f"{text} in {format_label(self.metric)}"
        return text

    @cached_property
    def _span(self) -> Gap | None:
        """Along a single line or among graphs, the lead over the worst cell, unless that is the rival."""
        ranked = self.ranking.ranked
        if self.axis and len(set(map(self._name_line, ranked))) == 1:
            ranked = list(filter(self.ranking.has_arrived, ranked)) or ranked
        elif self.axis or list(self.settings) != [TOPOLOGY] or not compares_topologies(self.ranking.cells):
            return None
        return self._measure_gap(ranked[-1]) if self.duel and ranked[-1] is not self.duel.rival else None

    @cached_property
    def _first_behind(self) -> Cell | None:
        """The best cell that has not arrived, if another one has."""
        if self.ranking.race is None:
            return None
        return next((cell for cell in self.ranking.ranked if not self.ranking.has_arrived(cell)), None)

    def name_accuracy(self) -> str:
        """What the best cell is the first to reach, such as "1e-10" or "the target"; "" if it is ranked otherwise."""
        if self.ranking.race is None:
            return "the target" if is_cost(self.metric) else ""
        error, value = self.ranking.race.accuracy
        if not is_error(error) or error == get_metric(self.ranking.cells, self.metric).field:
            return _format_target(self.ranking.race, self.opening.cells)
        return f"a {format_label(error)} of {format_error(value)}"

    @property
    def ranking_metric(self) -> str:
        """The metric that separates the best cells."""
        return self.ranking.race.cost if self.ranking.race else self.metric

    def _measure_gap(self, other: Cell) -> Gap | None:
        metric = self.ranking_metric
        if other.is_biased(metric) or (self.ranking.race and not self.ranking.has_arrived(other)):
            return None
        gap = name_margin(measure_margin(self.ranking.best, other, metric), {}, metric)
        better, worse = (cell.statistics(metric)[0] or 0.0 for cell in (self.ranking.best, other))
        is_larger_error = self.ranking.measures_error and worse > better
        if gap is not None and better > 0 and (is_cost(metric) or is_larger_error):
            return replace(gap, ratio=worse / better)
        return gap

    @property
    def has_lead(self) -> bool:
        """Whether one method is the best, and ahead of its rival."""
        if self.duel is None or len(self.list_winners()) > 1:
            return False
        return self.duel.gap is not None or self.duel.rival is self._first_behind

    @property
    def is_error_of_one_seed(self) -> bool:
        """Convex problems are often deterministic, so the headline only mentions their single seed."""
        return self.ranking.measures_error and len(self.ranking.best.complete) == 1

    def name_method(self, cell: Cell) -> str:
        """The name of a cell that recurs under other conditions: its line, if several are compared."""
        if self._compares_lines:
            return self._name_line(cell) or name_owner(cell, self.opening.over)
        return self._name(cell)

    def list_winners(self) -> list[str]:
        """The names of the best methods. There are several in a tie."""
        best = [cell for cell in self.ranking.ranked if self.ranking.is_best(cell)] or [self.ranking.best]
        return sorted(set(map(self.name_method, best)))

    def _needs_words(self, doubt: Doubt) -> bool:
        """False if the stated values already show the doubt."""
        if doubt.reason in ("some seeds reach", "some seeds converge"):
            return doubt.cell is not self._first_behind
        return doubt.reason != "equal" and not (doubt.reason == "one seed" and self.is_error_of_one_seed)

    def _describe_third_cells(self) -> Iterator[str]:
        """The cells besides the rival that the best one is not shown to beat. With one seed, it beats none."""
        doubts = [doubt for doubt in self.ranking.close_doubts if self.duel and doubt.cell is not self.duel.rival]
        if level := [doubt.cell for doubt in doubts if doubt.reason == "equal"]:
            yield f"The best is level with {self.list_names(level)}."
        uncertain = [doubt.cell for doubt in filter(self._needs_words, doubts)]
        if not uncertain or len(self.ranking.best.complete) == 1:
            return
        if self.duel and self.duel.doubt and self.duel.doubt.reason in ("chance", "equal"):  # no lead has been stated
            yield f"{self._name(self.ranking.best)} is not clearly ahead of {self.list_names(uncertain)} either."
        else:
            yield f"The lead is uncertain against {self.list_names(uncertain)}."

    def list_stated(self) -> Iterator[str]:
        """The cost and the reason of the doubt that its sentence states. They need no caveat."""
        if self.duel is None:
            return
        if self.duel.doubt:
            yield self.duel.doubt.reason
        if is_cost(self.ranking_metric):
            yield get_metric(self.ranking.cells, self.ranking_metric).field
        elif cost := self._choose_cost([self.duel.best, self.duel.rival]):
            yield cost

    def list_details(self) -> Iterator[str]:
        """Further values and cells of the figure."""
        ranking = self.ranking
        if not ranking.has_direction:
            return
        best = ranking.best
        rival = self.duel.rival if self.duel else best
        pair = self.list_names([best, rival])
        if ranking.race and self.duel and self.duel.gap and self.duel.gap.factor:
            yield f"The costs of {pair} differ by {self.duel.gap.format_size()}."
        if self.opening.over == "spectral_gap" or list(self.settings) == [TOPOLOGY]:
            first, second = (cell.statistics("spectral_gap")[0] for cell in (best, rival))
            if first is not None and second is not None and first != second:
                yield f"The spectral gaps of {pair} are {first:.2g} and {second:.2g}."
        further = [(single.name, single.cell) for single in self.single_nodes if single.fits(best)][:MAX_NAMES]
        unnamed = [cell for cell in ranking.ranked[1:] if cell is not rival and cell is not self._first_behind]
        for cell in unnamed:
            is_worst = cell is unnamed[-1] and not ranking.has_arrived(cell) and not self._span
            if is_worst or cell is self._best_cheaper:
                further.append((self._name(cell), cell))
        if further:
            cost = self._choose_cost([best, *(cell for _, cell in further)])
            yield f"For comparison: {'; '.join(f'{self._format(cell, cost)} with {name}' for name, cell in further)}."
        missing = [cell for cell in ranking.cells if cell.is_biased(self.metric)]
        if missing and is_cost(self.metric):
            yield f"Not every seed reaches the target with {self.list_names(missing)}."
        if self.cut:
            yield "The curves are compared where the shortest one ends, and the tables have their final values."

    @cached_property
    def _best_cheaper(self) -> Cell | None:
        """The best of the cells that have cost less than the winner. It may be as good, and thus the better choice."""
        best = self.ranking.best
        for cell in self.ranking.ranked[1:]:
            cost = self._choose_cost([best, cell])
            if cost and (cell.statistics(cost)[0] or 0.0) < (best.statistics(cost)[0] or 0.0):
                return cell
        return None

    def _describe_range(self) -> str:
        ordered = sorted(self.ranking.ranked, key=lambda cell: cell.statistics(self.metric)[0] or 0.0)
        if len(ordered) == 1:
            return f"{self._name(ordered[0])} ends at {self._format(ordered[0])}."
        low, high = (f"{self._format(cell)} with {self._name(cell)}" for cell in (ordered[0], ordered[-1]))
        after = f" after {self.limit}" if self.limit else ""
        return f"{label_metric(self.metric, self.ranking.cells)} ranges from {low} to {high}{after}."

    @property
    def limit(self) -> str:
        """The cost within which all values were reached, such as "8 s and 1 GB"; "" if there is none."""
        return self.cut or " and ".join(format_cost(value, counter) for counter, value in self.ranking.budget.items())

    def _choose_cost(self, cells: Sequence[Cell]) -> str | None:
        is_cut_at_cost = bool(self.cut) and self.opening.over in ("sim_time", "bytes_sent", "bits_sent")
        if is_cut_at_cost or is_cost(self.ranking_metric):
            return None
        return self.ranking.choose_stated_cost(cells)

    def _format(self, cell: Cell, cost: str | None = None, value: str = "") -> str:
        value = value or format_mean(cell, self.metric, self.opening.cells)
        if cost is None or not cell.statistics(cost)[0]:
            return value
        return f"{value} {format_price(cell, cost)}"

    @cached_property
    def _compares_lines(self) -> bool:
        """Whether the figure has several lines over a setting."""
        return 1 < len(set(map(self._name_line, self.ranking.cells))) < len(self.ranking.cells)

    def _name_line(self, cell: Cell) -> str:
        line = find_line(self.opening.figure, cell) if self.opening.figure else None
        return (line and line.name) or _name_choice(cell, self.settings)

    def _name_point(self, cell: Cell) -> str:
        """The place of a cell on its line; "" for a baseline without that setting."""
        return self.axis(cell) if self.axis else ""

    def _name(self, cell: Cell) -> str:
        preposition = " on " if self.opening.over == TOPOLOGY else " at "
        parts = filter(None, [self._name_line(cell), self._name_point(cell)])
        return preposition.join(parts) or name_owner(cell, self.opening.over)

    def _name_at_best(self, cell: Cell) -> str:
        """The name of the best cell of a line."""
        if not self._compares_lines or not self._name_point(cell):
            return self._name(cell)
        line = self._name_line(cell) or name_owner(cell, self.opening.over)
        if cell is not self.ranking.best and self._name_point(self.ranking.best):
            return f"{line} ({self._name_point(cell)})"
        return f"{line} at its best ({self._name_point(cell)})"

    def list_names(self, cells: Sequence[Cell]) -> str:
        return join_names(list(dict.fromkeys(map(self._name, cells))))


def describe_reaching(race: Race, cells: Sequence[Cell]) -> str:
    """What none of these cells does, such as "reaches 1e-6 with all seeds"."""
    text = f"reaches {_format_target(race, cells)}"
    if any(cell.complete and not list_known_runs(cell, race.cost) for cell in cells):
        text = f"with complete records {text}"
    if any(race.is_finished_by(run) for cell in cells for run in cell.complete):
        text += " with all seeds"
    return text


def _format_target(race: Race, cells: Sequence[Cell]) -> str:
    metric, value = race.accuracy
    if is_share(cells, metric):
        return f"{100 * value:g}%"
    short = format_error(value)
    return short if float(short) == value else f"{value:g}"


def _passes_without_converging(cell: Cell, race: Race) -> bool:
    """Whether a cell without a cost ends below the automatic accuracy."""
    error, value = race.accuracy
    mean = get_ranking_mean(cell, error)
    return not race.is_target and mean is not None and mean <= value


def _format_speed(cell: Cell, race: Race) -> str:
    """Such as "77 kB in 60 steps"."""
    steps = format_cost(cell.statistics(race.steps)[0] or 0.0, "step")
    cost = race.read_cost(cell) or 0.0
    if race.unit == "steps":
        return steps
    if race.unit == "rounds" and cost == cell.statistics(race.steps)[0]:
        return format_cost(cost, "round")
    return f"{format_cost(cost, COST_COUNTERS[race.unit])} in {steps}"


def _describe_last_error(cell: Cell, metric: str) -> str:
    """Such as "stays at 7e-4". An error stays if it has changed little in the second half of every run."""
    field = get_metric([cell], metric).field
    stays = True
    for run in cell.complete:
        middle = [record for record in run.history if record["step"] <= run.history[-1]["step"] / 2][-1]
        before = read_metric(field, middle, run.history[0]) or 0.0
        stays = stays and math.isclose(before, run.value(field) or 0.0, rel_tol=_STALLED_CHANGE)
    return f"{'stays' if stays else 'ends'} at {format_error(get_ranking_mean(cell, metric) or 0.0)}"


def _name_choice(cell: Cell, settings: Mapping[str, Setting]) -> str:
    """Such as "tracking, SGD on ring"."""
    labels = {path: key(cell) for path, key in settings.items()}
    graph = labels.pop(TOPOLOGY, "")
    if cell.coordinates.graph_replacement and any(labels.values()):
        graph = ""
    method = ", ".join(filter(None, reversed(labels.values())))
    return " on ".join(filter(None, (method, graph)))


def list_standings(opening: Opening, contest: Contest) -> list[Standing]:
    """One for each condition that has a result. The one in which the choice matters most comes first."""
    styles = Styles.from_cells(opening.cells)
    parts = Composition.from_cells(opening.cells)
    settings = list_settings(opening.cells, styles, parts)
    linked = [cell for cell in opening.cells if not has_one_node(cell.runs[0])]
    single_nodes = match_references(contest.single_nodes, linked, settings)

    standings = []
    for position, (condition, whole) in enumerate(_list_rankings(opening, contest, settings)):
        ranking = whole
        if opening.kind == "figure" and opening.over in COUNTERS:
            ranking = whole.cut_at_common_cost(opening.over)
        cut = "" if ranking.cut is None else format_cost(ranking.cut, opening.over)
        names, axis = _choose_names(opening, ranking.cells, styles, parts)
        if condition:  # a winner is recognized by its name, whose parts need the same order under each condition
            names = {path: names[path] for path in (*settings, *names) if path in names}
        references = [] if any(has_one_node(cell.runs[0]) for cell in whole.cells) else single_nodes
        if ranking.ranked:
            standings.append(Standing(opening, condition, ranking, names, axis, references, cut, position))
    standings.sort(key=lambda standing: (standing.is_on_one_node, -standing.spread, standing.condition))
    # The copies of one node for each graph are equal, and need no sentence of their own.
    return standings[:1] + [standing for standing in standings[1:] if standing.spread or not standing.is_on_one_node]


def _list_rankings(opening: Opening, contest: Contest, settings: Mapping[str, Setting]) -> list[tuple[str, Ranking]]:
    """Those of the contest that have several cells, with the names of their conditions.

    A figure may ask for others: its `lines` are compared whatever they differ in, and each of its `panels` by itself.
    `within` takes precedence.
    """
    if list_fixed_settings(opening.cells) is not None and not _follows_figure(opening):
        named = _name_rankings_within(contest)
    else:
        rankings, conditions = _group_for_figure(opening, contest, settings)
        named = _name_rankings(rankings, conditions)
    compared = [(name, ranking) for name, ranking in named if len(ranking.cells) > 1]
    return compared or [("", contest.overall)]


def _follows_figure(opening: Opening) -> bool:
    """Whether the lines or the panels of a figure decide which cells are compared."""
    figure = opening.figure
    return figure is not None and bool(figure.lines or figure.panels) and get_within(opening.cells) is None


def _group_for_figure(
    opening: Opening, contest: Contest, settings: Mapping[str, Setting]
) -> tuple[list[Ranking], list[Setting]]:
    """The rankings that the figure asks for, or else the contest's rankings, and the settings that separate them."""
    conditions = {path: settings[path] for path in list_conditions(opening.cells) if path in settings}
    figure = opening.figure
    if figure is None or not (figure.lines or figure.panels):
        return list(contest.rankings.values()), list(conditions.values())

    if figure.lines:
        conditions = {path: setting for path, setting in conditions.items() if path == figure.over}
    if figure.panels and figure.panels in settings:
        conditions[figure.panels] = settings[figure.panels]
    groups = group_with_baselines(opening.cells, conditions.values())
    requested = Contest(opening.cells, opening.metric, {(name,): cells for name, cells in groups.items()})
    return list(requested.rankings.values()), list(conditions.values())


def _name_rankings(rankings: Sequence[Ranking], conditions: Sequence[Setting]) -> Iterator[tuple[str, Ranking]]:
    """Names each ranking by its values of the conditions."""
    for ranking in rankings:
        values = [max(map(setting, ranking.cells)) for setting in conditions]
        if len(rankings) > 1 and all(has_one_node(cell.runs[0]) for cell in ranking.cells):
            values = [ONE_NODE, *(value for value in values if value != ONE_NODE)]
        yield ", ".join(filter(None, values)), ranking


def _name_rankings_within(contest: Contest) -> Iterator[tuple[str, Ranking]]:
    """Each ranking with the labels in which its condition differs from the others, such as "ring, drop=0.1"."""
    grid = build_grid(contest.cells)
    paths = list_conditions(contest.cells)
    varies = [len(set(labels)) > 1 for labels in zip(*contest.rankings, strict=True)]
    for condition, ranking in contest.rankings.items():
        texts = []
        for path, label in itertools.compress(zip(paths, condition, strict=True), varies):
            if label:
                texts.append(label if is_name(label) else f"{grid.shorten(path)}={label}")
        yield ", ".join(texts), ranking


def _choose_names(
    opening: Opening, cells: Sequence[Cell], styles: Styles, parts: Composition
) -> tuple[dict[str, Setting], Setting | None]:
    """The settings that name the lines of some rivals, and the one along these lines."""
    fixed = []  # a baseline may lack them
    if not _follows_figure(opening):
        fixed = [path for path in list_fixed_settings(opening.cells) or () if path not in METHODS]
    settings = list_settings(cells, styles, parts, fixed)
    over = opening.over
    if opening.is_over_number and over not in fixed and len({cell.swept.get(over) for cell in cells}) > 1:
        without = [path for path in (over, *parts.find_dependent_paths(over)) if path not in METHODS]
        return list_settings(cells, styles, parts, [*fixed, *without]), partial(_name_number, over)
    if opening.kind == "figure" and over in settings and over not in METHODS and len(settings) > 1:
        axis = settings.pop(over)
        return settings, axis
    return settings, None


def _name_number(path: str, cell: Cell) -> str:
    coordinate = cell.coordinates.swept.get(path)
    return f"{path.rpartition('.')[2]}={coordinate.short_label}" if coordinate else ""
