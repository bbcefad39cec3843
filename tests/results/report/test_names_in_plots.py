"""`Results.plot` draws names as they are written, and the user's own labels as mathematics."""

import io
import re

import matplotlib as mpl
import pytest
from matplotlib import pyplot

from tests.results.in_memory import make_results, make_run

NAME = r"Ours ($\eta \le 1$)"  # matplotlib has no \le


@pytest.mark.parametrize("options", [{}, {"x": "optimizer"}])
def test_names_stay_text(options):
    assert NAME in draw(options)


def draw(options):
    history = [{"step": step, "train_loss": 1 / (step + 1)} for step in range(3)]
    results = make_results(*(make_run(*history, optimizer=name) for name in (NAME, "SGD")))
    axes = results.plot("train_loss", **options)
    axes.set_ylabel(r"$\alpha$")
    if not options:
        axes.legend()
    page = io.StringIO()
    with mpl.rc_context({"svg.fonttype": "none"}):
        axes.figure.savefig(page, format="svg")
    pyplot.close(axes.figure)
    assert "\N{GREEK SMALL LETTER ALPHA}</tspan>" in page.getvalue()
    return " ".join(re.findall(r">([^<]+)</text>", page.getvalue()))
