"""The headline, its lines, the bold entry and the asterisk agree with numpy and scipy on generated studies."""

import re
from collections import Counter
from dataclasses import dataclass, replace

import numpy as np
import pytest
from scipy import stats

from tests.results.in_memory import make_results, make_run
from tests.results.rankings import rank, read_headline

NODES = "network.nodes"
RADIUS = "optimizer.params.radius"
COST = "steps_to_test_accuracy_0.9"
NAME = r"(?:method|radius=)\d"
NUMBER = r"\d+(?:\.\d+)?"
VERDICTS = {
    "chance": "not separate|too few to be sure|seeds, that may be chance|no difference is significant|not significant",
    "one seed": "with one seed",
    "no variance": "no test without variance",
}


@dataclass
class Entry:
    name: str
    values: np.ndarray
    has_lost_seed: bool = False


def judge_values(first, second):
    if abs(first.mean() - second.mean()) < 1e-12:
        return "tie"
    if len(first) == 1:
        return "one seed"
    if np.ptp(first) == np.ptp(second) == 0:
        return "no variance"
    if np.ptp(first - second) < 1e-12:
        test = stats.ttest_ind(first, second, equal_var=False)
    else:
        test = stats.ttest_rel(first, second)
    return "significant" if test.pvalue < 0.05 else "chance"


class Condition:
    """The expected result among some rivals."""

    def __init__(self, entries, metric):
        self.entries = entries
        self.metric = metric
        self.sign = -1 if metric == "test_accuracy" else 1
        complete = [entry for entry in entries if not entry.has_lost_seed]
        self.ranked = sorted(complete, key=lambda entry: self.sign * entry.values.mean())
        self.best, self.rival = self.ranked[:2]
        self.winners = {entry.name for entry in complete if self.judge(entry) == "tie"}
        self.verdict = self.judge(self.rival)
        self.undecided = [entry for entry in entries if entry is not self.best and self.judge(entry) != "significant"]
        self.doubted = {entry.name for entry in self.undecided if not self.is_far_behind(entry)}

    def is_far_behind(self, entry):
        """Whether an entry has lost its first seed, and is clearly worse on the others."""
        if not entry.has_lost_seed or self.metric == COST:
            return False
        remaining = entry.values[1:]
        closest = min(self.sign * remaining)
        if closest <= max(self.sign * self.best.values):
            return False
        if closest > self.sign * self.rival.values.mean():
            return True
        return judge_values(self.best.values[1:], remaining) == "significant"

    def judge(self, other):
        return "lost seeds" if other.has_lost_seed else judge_values(self.best.values, other.values)

    def measure_lead(self, other):
        if self.metric == COST:
            return other.values.mean() / self.best.values.mean()
        scale = 100 if self.metric == "test_accuracy" else 1
        return scale * abs(other.values.mean() - self.best.values.mean())


def draw_entries(rng, names, seeds, metric):
    """The values of some rivals. Up to noise, the first name is the best."""
    shortfalls = 100 + np.cumsum(rng.integers(8, 40, len(names)))
    if rng.random() < 0.3:  # a useless cell
        shortfalls[-1] = 850
    has_equal_seeds = rng.random() < 0.2
    entries = []
    for name, shortfall in zip(names, shortfalls, strict=True):
        spread = 0 if has_equal_seeds else rng.choice([2, 2, 40])
        noise = rng.integers(-spread, spread + 1, seeds)
        noise[-1] -= noise.sum()
        values = np.maximum(shortfall + noise, 5)
        entries.append(
            Entry(name, {COST: values, "test_loss": values / 997, "test_accuracy": 1 - values / 997}[metric])
        )
    accident = rng.random()
    if accident < 0.12:
        entries[1].values = entries[0].values[::-1]
    elif accident < 0.3 and len(names) > 2 and seeds > 1:
        entries[rng.integers(len(names))].has_lost_seed = True
    return entries


def draw_study(seed):
    """The expected result for each number of nodes."""
    rng = np.random.default_rng(seed)
    metric = ["test_accuracy", "test_loss", COST][seed % 3]
    prefix = rng.choice(["method", "radius="])
    names = [f"{prefix}{index + 1}" for index in rng.permutation(rng.integers(2, 6))]
    seeds = rng.integers(1, 7)
    study = {}
    for nodes in [4, 8, 16][: rng.integers(1, 4)]:
        if rng.random() < 0.25:
            rng.shuffle(names)
        study[nodes] = Condition(draw_entries(rng, names, seeds, metric), metric)
    return study, metric


def build_results(study, metric):
    runs = []
    for nodes, condition in study.items():
        for entry in sorted(condition.entries, key=lambda entry: entry.name):
            index = int(entry.name[-1])
            swept = {RADIUS: index} if "=" in entry.name else {"strategy": entry.name}
            swept[NODES] = nodes
            for seed, value in enumerate(entry.values.tolist()):
                history = [{metric: value, "bytes_sent": 0}, {metric: value, "bytes_sent": 1000 + 100 * index}]
                if metric == COST:
                    curve = {0: 0.1, value - 1: 0.5, value: 0.95, 2000: 0.95}
                    history = [{"step": step, "test_accuracy": accuracy} for step, accuracy in curve.items()]
                status = "diverged" if entry.has_lost_seed and seed == 0 else "complete"
                run = make_run(*history, seed=seed, cell=str(swept), swept=swept, status=status)
                runs.append(replace(run, directory=make_results().directory / "runs/T/M" / run.key))
    return replace(rank(metric, *runs), swept=list(swept), within=[NODES])


def split_sentences(text):
    return re.split(r"(?<=\.) ", text)


def read_verdict(sentence):
    return next((verdict for verdict, words in VERDICTS.items() if re.search(words, sentence)), "significant")


def check_numbers(texts, values):
    """The texts are these values, rounded to the same decimals."""
    (decimals,) = {len(text.partition(".")[2]) for text in texts}
    assert list(map(float, texts)) == pytest.approx(values, abs=0.501 * 10**-decimals)
    assert list(map(float, texts)) == pytest.approx(values, rel=0.05)


def check_line(text, condition):
    first, *further = split_sentences(text)
    names = re.findall(NAME, first)
    if condition.verdict == "tie":
        assert set(names) == condition.winners
        assert re.search("is level with| tie: ", first)
        return
    is_chance = condition.verdict == "chance"
    assert names == [condition.best.name, condition.rival.name] * (2 if is_chance and condition.metric == COST else 1)
    assert first.startswith(f"{len(condition.best.values)} seeds do not separate") == is_chance
    assert read_verdict(first) == condition.verdict
    assert (", but " in first) == (condition.verdict not in ("significant", "chance"))
    means = np.array([condition.best.values.mean(), condition.rival.values.mean()])
    if condition.metric == COST:
        check_numbers(re.search(rf"in ({NUMBER}) steps; .* needs ({NUMBER})", first).groups(), means)
    elif is_chance:
        assert "leads" not in first
        numbers = re.search(rf": ({NUMBER}).* against ({NUMBER})", first).groups()
        check_numbers(numbers, means * (100 if "%" in first else 1))
    else:
        numbers = re.search(rf" by ({NUMBER}).*: ({NUMBER}).* against ({NUMBER})", first).groups()
        check_numbers(numbers, [condition.measure_lead(condition.rival), *means * (100 if "%" in first else 1)])
    if condition.verdict == "significant":
        doubts = " ".join(sentence for sentence in further if "uncertain" in sentence)
        assert set(re.findall(NAME, doubts)) == condition.doubted
    if "=" in condition.best.name and len(condition.ranked) > 2:
        name, size = re.search(rf"From best to worst \(({NAME})\)\D*({NUMBER})(?: points)?\.(?: |$)", text).groups()
        assert name == condition.ranked[-1].name
        check_numbers([size], [condition.measure_lead(condition.ranked[-1])])


def read_places(sentence, default):
    sizes = list(map(int, re.findall(r"nodes=(\d+)", sentence)))
    assert sizes == sorted(sizes)
    return sizes or list(default)


def check_summary(text, study):
    leads = {nodes: condition for nodes, condition in study.items() if condition.verdict != "tie"}
    first, *further = split_sentences(text)
    if not set.intersection(*(condition.winners for condition in study.values())):
        assert first.startswith("The winner changes")
        counts = {name: int(count) for name, count in re.findall(rf"({NAME}) leads under (\d)", first)}
        assert counts == Counter(condition.best.name for condition in leads.values())
        assert sum(map(int, re.findall(r"under (\d)", first))) == len(study)
        assert not re.search(r" by |significant|, but |\. ", text)
        return
    if not leads:
        assert not re.search("leads|first|significant", text)
        return
    (clause,) = (part for part in first.split("; ") if ", by " in part)
    winner, *rival = re.findall(NAME, clause)
    assert {winner} == {condition.best.name for condition in leads.values()}
    assert not rival or set(rival) == {condition.rival.name for condition in leads.values()}
    assert read_places(clause, study) == list(leads)
    sizes = [condition.measure_lead(condition.rival) for condition in leads.values()]
    low, high = re.search(rf", by \D*({NUMBER})(?: to ({NUMBER}))?", clause).groups()
    check_numbers([low, high or low], [min(sizes), max(sizes)])

    verdicts = dict.fromkeys(leads, read_verdict(first)) if ", but " in first else {}
    doubted = []
    for sentence in further:
        if "third cell" in sentence:
            doubted = read_places(sentence, leads)
            continue
        if "significant only" in sentence:
            verdicts = dict.fromkeys(leads, "chance")
        verdicts |= dict.fromkeys(read_places(sentence, leads), read_verdict(sentence))
    assert verdicts == {nodes: condition.verdict for nodes, condition in leads.items()}
    assert doubted == [nodes for nodes, each in leads.items() if each.verdict == "significant" and each.doubted]


def check_marks(results, study, metric):
    table = results.to_markdown(metric, rows=results.swept[0], columns=NODES)
    rows = re.findall(r"^\| (?:method|radius=)?(\d) \|(.*)\|$", table, re.MULTILINE)
    for column, condition in enumerate(study.values()):
        entries = {index: row.split("|")[column] for index, row in rows}
        winners = {name[-1] for name in condition.winners}
        assert {index for index, entry in entries.items() if "**" in entry} == winners
        starred = {index for index, entry in entries.items() if r"\*" in entry}
        assert starred == (set() if condition.undecided else winners)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2, 3, 4, 5, 15, 18, 34, 35, 37, 53])
def test_cell_without_the_metric_is_named_and_changes_no_verdict(seed):
    study, metric = draw_study(seed)
    name = study[4].best.name[:-1] + "9"
    study[4].entries.append(Entry(name, study[4].best.values))
    results = build_results(study, metric)
    runs = []
    for run in results.runs:
        history = run.history
        if "9" in run.labels["cell"]:
            history = [{key: value for key, value in record.items() if "test" not in key} for record in history]
        runs.append(replace(run, history=history))
    results = replace(results, runs=runs)
    headline = read_headline(results)
    (caveat,) = (text for text in headline.caveats if text.startswith("Not ranked"))
    assert re.findall(NAME, caveat) == [name]
    assert "did not record it" in caveat
    assert caveat in results.to_markdown()
    check_line(dict(headline.conditions).get("nodes=4", headline.finding), study[4])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(10), 93, 166])
def test_headline_and_marks_state_the_expected_comparison(seed):
    study, metric = draw_study(seed)
    results = build_results(study, metric)
    check_marks(results, study, metric)
    assert "Not ranked" not in str(read_headline(results).caveats)
    headline = read_headline(results)
    if len(study) == 1:
        check_line(headline.finding, study[4])
        return
    check_summary(headline.finding, study)
    lines = dict(headline.conditions)
    assert list(lines) == [f"nodes={nodes}" for nodes in study]
    for text, condition in zip(lines.values(), study.values(), strict=True):
        check_line(text, condition)
