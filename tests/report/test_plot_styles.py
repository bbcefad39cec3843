"""Every line of `results.plot` has its own look."""

from matplotlib.figure import Figure

from gossipsim.report.style import PALETTE, Style, make_distinct
from gossipsim.results import load
from tests.results import fake_experiment


def test_lines_differ_for_models_and_swept_values(tmp_path):
    results = load(fake_experiment.experiment(tmp_path / "exp_0001", models=("M", "N")))
    lines = results.plot("test_accuracy", ax=Figure().subplots()).get_legend_handles_labels()[0]
    looks = {str((line.get_color(), line.get_linestyle(), line.get_marker())) for line in lines}
    assert len(looks) == len(results.cells) > 4


def test_styles_differ_beyond_all_colors():
    assert len(set(make_distinct([Style(PALETTE[0], "-", "o")] * 300))) == 300
