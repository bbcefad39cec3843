"""The headline and the tables of a grid: what they claim follows from the values of the seeds."""

import html
import re
from pathlib import Path

import pytest
from scipy import stats

from gossipsim import report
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
    """Writes the report and the tables, and returns the text of the headline."""
    cells = {"-".join(key): {"network.topology": f"x.{key[0]}", "strategy": f"x.{key[1]}"} for key in accuracies}
    fake_experiment.experiment(folder, models=("M",), optimizers=("SGD",), cells=cells, seeds=range(seeds))
    for key, values in accuracies.items():
        for seed in range(seeds):
            (file,) = folder.glob(f"runs/*/M/SGD/{'-'.join(key)}/seed_{seed}/history.jsonl")
            fake_experiment.write_lines(file, [{"step": 1, "test_accuracy": values[seed]}])
    page = report.build(folder, figures=False).read_text()
    article = page.partition('<article class="headline">')[2].partition("</article>")[0]
    return " ".join(html.unescape(re.sub("<.*?>", "", article)).split())


@pytest.mark.slow
def test_headline_states_each_effect_with_its_significance(tmp_path: Path) -> None:
    text = build_headline(tmp_path, ACCURACIES)
    assert "tracking has the highest mean test accuracy with ring and star." in text
    assert "tracking narrows the gap in test accuracy" in text
    assert "between the best and the worst topology from 0.2000 (gossip) to 0.0200." in text
    assert "complete: no difference (0.9100)" in text
    p = stats.ttest_rel(ACCURACIES["star", "tracking"], ACCURACIES["star", "gossip"]).pvalue
    assert f"star: tracking (0.8900), gossip (0.7900) not significant, p = {p:.2g}" in text
    assert "ring: tracking (0.9000), gossip (0.7100) significant" in text
    assert "strategy is significant at the 5% level in 1 of 3 cases" in text


@pytest.mark.slow
@pytest.mark.parametrize(("by_graph", "by_method"), [(0.2, 0.02), (0.02, 0.2)])
def test_headline_begins_with_the_methods(tmp_path: Path, by_graph: float, by_method: float) -> None:
    accuracies = {
        (graph, method): (0.5 + i * by_graph + j * by_method,)
        for i, graph in enumerate(["ring", "star"])
        for j, method in enumerate(["gossip", "tracking"])
    }
    text = build_headline(tmp_path, accuracies, seeds=1)
    assert text.startswith("digits · M tracking has the highest mean test accuracy")
    assert text.index("Effect of strategy") < text.index("Effect of topology")


@pytest.mark.slow
def test_best_and_worst_of_three_are_corrected_for_three_pairs(tmp_path: Path) -> None:
    accuracies = {("ring", "a"): (0.5, 0.6, 0.7), ("ring", "b"): (0.7, 0.7, 0.7), ("ring", "c"): (0.8, 0.8, 0.88)}
    p = stats.ttest_rel(accuracies["ring", "c"], accuracies["ring", "a"]).pvalue
    assert p < 0.05 < 3 * p
    assert "significantly better than each of the others" in build_headline(tmp_path / "starred", accuracies)
    accuracies["ring", "b"] = (0.7, 0.8, 0.7)
    assert f"not significant, p = {3 * p:.2g}" in build_headline(tmp_path / "tied", accuracies)


def test_equal_differences_of_all_seeds_are_not_taken_for_certainty(tmp_path: Path) -> None:
    accuracies = {("ring", "a"): (0.90, 0.92, 0.94), ("ring", "b"): (0.91, 0.93, 0.95)}
    p = stats.ttest_ind(*accuracies.values(), equal_var=False).pvalue
    assert f"not significant, p = {p:.2g}" in build_headline(tmp_path, accuracies)


def test_one_seed_claims_no_significance(tmp_path: Path) -> None:
    text = build_headline(tmp_path, ACCURACIES, seeds=1)
    assert "may be chance" in text
    assert "significant" not in text


@pytest.mark.slow
def test_a_method_that_is_bad_everywhere_closes_no_gap(tmp_path: Path) -> None:
    accuracies = {key: (0.1, 0.1, 0.1) if "tracking" in key else values for key, values in ACCURACIES.items()}
    assert "narrows" not in build_headline(tmp_path, accuracies)


@pytest.mark.slow
def test_tables_have_methods_in_rows_and_star_only_clear_winners(tmp_path: Path) -> None:
    build_headline(tmp_path, ACCURACIES)
    rows = [line for line in (tmp_path / "tables/digits/M.md").read_text().splitlines() if line.startswith("|")]
    assert [rows[0], *rows[2:]] == [
        "| strategy | ring | star | complete |",
        "| gossip | 0.710 ± 0.010 | 0.790 ± 0.165 | **0.910 ± 0.010** |",
        r"| tracking | **0.900 ± 0.010**\* | **0.890 ± 0.010** | **0.910 ± 0.010** |",
    ]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("graphs", "columns"), [(5, "lccccc"), (8, "lcccc")])
def test_latex_columns_that_exceed_a_page_continue_below(tmp_path: Path, graphs: int, columns: str) -> None:
    build_headline(tmp_path, {(f"g{k}", name): (0.5, 0.52, 0.54) for k in range(graphs) for name in "ab"})
    text = (tmp_path / "tables/digits/M.tex").read_text()
    assert rf"\begin{{tabular}}{{{columns}}}" in text
    assert text.count(r"\pm") == 2 * graphs
