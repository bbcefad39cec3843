"""The strategies of named methods, for the protocol. Their names need not show them, and a default may have chosen."""

from collections.abc import Sequence

from gossipsim.results.cells import Cell, Run
from gossipsim.results.recorded_run import has_one_node
from gossipsim.results.report.labels import join_words
from gossipsim.spec.config.names import format_spec
from gossipsim.utils.containers import group_by


def describe_strategies(cells: Sequence[Cell]) -> str:
    """A sentence such as "FW ran with DeFW; SGD ran with LocalThenGossip."; "" unless the methods differ in that."""
    runs = [run for cell in cells for run in cell.runs]
    runs = [run for run in runs if "method" in run.axis_names and run.spec and not has_one_node(run)]
    by_method = group_by(runs, lambda run: run.axis_names["method"])
    by_strategies = group_by(by_method, lambda method: _name_strategies(by_method[method]))
    if len(by_strategies) < 2:
        return ""
    clauses = [f"{join_words(methods)} ran with {strategies}" for strategies, methods in by_strategies.items()]
    return f"{'; '.join(clauses)}."


def _name_strategies(runs: Sequence[Run]) -> str:
    """The strategies of a method, each with its problems unless it ran on all of them."""
    problems = {run.labels["task"] for run in runs}
    names = []
    for name, members in group_by(runs, lambda run: format_spec({"class": run.spec["strategy"]["class"]})).items():
        own_problems = list(dict.fromkeys(run.labels["task"] for run in members))
        names.append(name if len(own_problems) == len(problems) else f"{name} (on {join_words(own_problems)})")
    return join_words(names)
