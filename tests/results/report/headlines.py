"""Runs with given scores, and the report's text about them."""

from dataclasses import replace

from gossipsim.results.lead import choose_lead
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.facets import list_settings
from gossipsim.results.report.opening import choose_opening
from gossipsim.results.report.page.headline import build_headline
from gossipsim.results.report.page.render import _build_sections
from gossipsim.results.report.style import Styles
from tests.results.in_memory import make_results
from tests.results.rankings import make_decay


def score(name, rate, **fields):
    """A run whose accuracy is 1 minus its distance. The nodes' own models have half of that."""
    run = make_decay(name, rate, **fields)
    scores = [1 - record["distance"] for record in run.history]
    added = [{"test_accuracy": value, "local_test_accuracy_mean": value / 2} for value in scores]
    return replace(run, history=[record | more for record, more in zip(run.history, added, strict=True)])


def read_section(results, metric=None):
    return _build_sections(results.winners, [], {}, metric)[0]


def read_headline(*runs):
    results = make_results(*runs)
    settings = list_settings(results.cells, Styles.from_cells(results.cells), Composition.from_cells(results.cells))
    lead = choose_lead(results.cells)
    return build_headline(results.cells, settings, lead, choose_opening(results.cells, lead, ()))
