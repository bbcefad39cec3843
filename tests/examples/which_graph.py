"""The names that examples/which_graph.py defines."""

import runpy
from pathlib import Path

EXAMPLE = runpy.run_path(str(Path(__file__).parents[2] / "examples/which_graph.py"))
