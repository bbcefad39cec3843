"""The headline and the tables of a grid: what they claim follows from the values of the seeds."""

import html
import re
from pathlib import Path

import numpy as np
import pytest
from scipy import linalg, stats

from gossipsim.results import report
from gossipsim.results.statistics import compute_anova_p
from tests.results import fake_experiment

ACCURACIES = {
    ("ring", "gossip"): (0.70, 0.71, 0.72),
    ("ring", "tracking"): (0.89, 0.91, 0.90),
    ("star", "gossip"): (0.60, 0.89, 0.88),
    ("star", "tracking"): (0.88, 0.90, 0.89),
    ("complete", "gossip"): (0.90, 0.91, 0.92),
    ("complete", "tracking"): (0.90, 0.91, 0.92),
}


def build_headline(folder: Path, accuracies: dict[tuple[str, str], tuple[float, ...]], seeds: int = 3) -> str:
    """Writes the report and the tables, and returns the text of the headline and of the tests below it."""
    cells = {"-".join(key): {"network.topology": f"x.{key[0]}", "strategy": f"x.{key[1]}"} for key in accuracies}
    fake_experiment.experiment(folder, models=("M",), optimizers=("SGD",), cells=cells, seeds=range(seeds))
    for key, values in accuracies.items():
        for seed in range(seeds):
            (file,) = folder.glob(f"runs/*/M/SGD/{'-'.join(key)}/seed_{seed}/history.jsonl")
            fake_experiment.write_lines(file, [{"step": 1, "test_accuracy": values[seed]}])
    page = report.build(folder, figures=False).read_text()
    article = page.partition('<article class="headline">')[2].partition("</article>")[0]
    article += page.partition("<h3>Tests of")[2].partition("</ul>")[0]
    return " ".join(html.unescape(re.sub("<.*?>", "", article)).split())


@pytest.mark.slow
def test_report_states_the_largest_significant_difference_with_its_interval(tmp_path: Path) -> None:
    text = build_headline(tmp_path, ACCURACIES | {("star", "gossip"): (0.10, 0.89, 0.88)})
    low, high = stats.ttest_rel(ACCURACIES["ring", "tracking"], ACCURACIES["ring", "gossip"]).confidence_interval()
    assert "3 seeds gossip on complete is level with tracking on complete: 91.0% against 91.0%." in text
    assert f"by 19.0 points (ring; 95% interval: {100 * low:.1f} to {100 * high:.1f})." in text
    assert "Larger, but less certain: tracking leads gossip by 26.7 points (star; 95% interval: −" in text


@pytest.mark.slow
@pytest.mark.parametrize(("by_graph", "by_method"), [(0.2, 0.02), (0.02, 0.2)])
def test_headline_begins_with_the_methods(tmp_path: Path, by_graph: float, by_method: float) -> None:
    accuracies = {
        (graph, method): (0.5 + i * by_graph + j * by_method,)
        for i, graph in enumerate(["ring", "star"])
        for j, method in enumerate(["gossip", "tracking"])
    }
    text = build_headline(tmp_path, accuracies, seeds=1)
    assert text.startswith(
        f"digits · M · SGD · 1 seed tracking on star leads gossip on star by {100 * by_method:.1f} points"
    )
    assert f"topology: star leads ring by {100 * by_graph:.1f} points" in text


@pytest.mark.slow
def test_one_pair_of_three_is_not_significant_by_itself(tmp_path: Path) -> None:
    accuracies = {("ring", "a"): (0.5, 0.6, 0.7), ("ring", "b"): (0.7, 0.7, 0.7), ("ring", "c"): (0.8, 0.8, 0.88)}
    p = stats.ttest_rel(accuracies["ring", "c"], accuracies["ring", "a"]).pvalue
    assert p < 0.05 < 3 * p
    assert "c beats a by 22.7 points" in build_headline(tmp_path / "starred", accuracies)
    accuracies["ring", "b"] = (0.7, 0.9, 0.5)
    text = build_headline(tmp_path / "tied", accuracies)
    assert "3 seeds do not separate c from b: 82.7% against 70.0%" in text
    assert "to be sure among 3 pairs" in text


def test_analysis_of_variance_equals_the_textbook() -> None:
    values = np.random.default_rng(0).normal([0, 1, 1.5, 0.2], [1, 0.3, 2, 1], size=(6, 4))
    samples = [dict(enumerate(column)) for column in values.T]
    assert compute_anova_p(samples[:2]) == pytest.approx(stats.ttest_rel(*values.T[:2]).pvalue)
    residuals = values - values.mean(0) - values.mean(1, keepdims=True) + values.mean()
    ratio = 6 * values.mean(0).var(ddof=1) / (np.square(residuals).sum() / 15)
    eigenvalues = np.linalg.eigvalsh(linalg.helmert(4) @ np.cov(values.T) @ linalg.helmert(4).T)
    epsilon = eigenvalues.sum() ** 2 / (3 * np.square(eigenvalues).sum())
    assert compute_anova_p(samples) == pytest.approx(stats.f.sf(ratio, 3 * epsilon, 15 * epsilon))


@pytest.mark.slow
def test_equal_differences_of_all_seeds_are_not_taken_for_certainty(tmp_path: Path) -> None:
    accuracies = {("ring", "a"): (0.90, 0.92, 0.94), ("ring", "b"): (0.91, 0.93, 0.95)}
    _, high = stats.ttest_ind(*reversed(accuracies.values()), equal_var=False).confidence_interval()
    text = build_headline(tmp_path, accuracies)
    assert "3 seeds do not separate b from a: 93.0% against 92.0%." in text
    assert f"to {100 * high:.1f})" in text


@pytest.mark.slow
def test_one_seed_claims_no_significance(tmp_path: Path) -> None:
    text = build_headline(tmp_path, ACCURACIES, seeds=1)
    assert "may be chance" in text
    assert "significant" not in text


@pytest.mark.slow
def test_tables_have_methods_in_rows_and_star_only_clear_winners(tmp_path: Path) -> None:
    build_headline(tmp_path, ACCURACIES)
    rows = [line for line in (tmp_path / "tables/digits/M.md").read_text().splitlines() if line.startswith("|")]
    assert [rows[0], *rows[2:]] == [
        "| strategy | ring | star | complete |",
        "| gossip | 0.710 ± 0.010 | 0.790 ± 0.165 | **0.910 ± 0.010** |",
        "| tracking | 0.900 ± 0.010 | 0.890 ± 0.010 | **0.910 ± 0.010** |",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("graphs", "columns"), [(4, "lcccc"), (9, "lccc")])
def test_latex_columns_that_exceed_a_page_continue_below(tmp_path: Path, graphs: int, columns: str) -> None:
    build_headline(tmp_path, {(f"g{k}", name): (0.5, 0.52, 0.54) for k in range(graphs) for name in "ab"})
    text = (tmp_path / "tables/digits/M/test_accuracy.tex").read_text()
    assert rf"\begin{{tabular}}{{{columns}}}" in text
    assert text.count(r"\pm") == 2 * graphs
    default = (tmp_path / "tables/digits/M.tex").read_text()  # it has the graphs in its rows if need be
    assert (default.count(r"\toprule"), default.count(r"\pm")) == (1, 2 * graphs)
