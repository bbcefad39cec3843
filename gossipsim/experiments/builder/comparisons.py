"""Refuses defaults that would differ between the cells of a comparison: a table would credit the swept setting.

A comparison has the cells of one problem, task and model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from gossipsim.experiments.builder.defaults import has_written_strategy
from gossipsim.spec.config import Issue, RunSpec
from gossipsim.spec.config.models import DEFAULT_STRATEGY
from gossipsim.spec.config.names import format_spec
from gossipsim.utils.containers import group_by
from gossipsim.utils.spelling import spell_entry


def find_mixed_strategies(runs: Sequence[RunSpec]) -> Iterator[Issue]:
    """An error if the cells of a comparison get different strategies. Each entry of `method` may have its own."""
    by_default = [run for run in runs if run.network["nodes"] > 1 and not has_written_strategy(run)]
    by_method = group_by(by_default, lambda run: (_identify_comparison(run), run.swept_labels.get("method")))
    for (_, method), rivals in by_method.items():
        by_strategy = group_by(rivals, lambda run: format_spec(run.strategy["class"]))
        if len(by_strategy) == 1:
            continue
        examples = _name_cells([members[0] for members in by_strategy.values()])
        choices = " and ".join(f"{name} ({cell})" for name, cell in zip(by_strategy, examples, strict=True))
        remedy = spell_entry("strategy", _recommend_strategy(rivals))
        scope = "for all of them" if method is None else f"in the method {method!r}"
        message = f"the cells would get different strategies by default: {choices}; set {remedy} {scope}"
        yield rivals[0].origins.locate(Issue.at("strategy", message))
        return


def _recommend_strategy(rivals: Sequence[RunSpec]) -> str:
    """Gradient tracking, since some of the cells need it. Its named forms are each meant for one optimizer."""
    if len({run.optimizer["class"] for run in rivals}) > 1:
        return "GradientTracking"
    return next(format_spec(run.strategy["class"]) for run in rivals if run.strategy["class"] != DEFAULT_STRATEGY)


def may_mix_buffer_averaging(runs: Sequence[RunSpec]) -> bool:
    """Whether the runs differ in a setting that can rule out the averaging of buffers."""
    return len({(run.communication, bool(run.trainer["params"].get("privacy"))) for run in runs}) > 1


def find_mixed_buffer_averaging(averaging: Sequence[RunSpec], local: Sequence[RunSpec]) -> Iterator[Issue]:
    """An error if a comparison has both runs that average their buffers, and runs that keep them local by default."""
    by_comparison = group_by(averaging, _identify_comparison)
    for run in local:
        if rivals := by_comparison.get(_identify_comparison(run)):
            first, second = _name_cells([rivals[0], run])
            problem = (
                f"buffers such as BatchNorm's statistics would be averaged in some cells ({first}), "
                f"but stay local in others, which cannot average them ({second})"
            )
            remedy = f"set {spell_entry('network.average_buffers', False)} for all of them"
            yield run.origins.locate(Issue.at("network.average_buffers", f"{problem}; {remedy}"))
            return


def _identify_comparison(run: RunSpec) -> tuple[str | None, str, str]:
    return run.swept_labels.get("problem"), run.labels["task"], run.labels["model"]


def _name_cells(runs: Sequence[RunSpec]) -> list[str]:
    """The labels in which runs of one comparison differ. Runs of one cell differ in their seeds."""
    varying = [name for name in ("optimizer", "cell") if len({run.labels[name] for run in runs}) > 1]
    return [", ".join(run.labels[name] for name in varying) or f"seed {run.seed}" for run in runs]
