"""The warnings of a launch: each is reported once, and some follow from the results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from rich.console import Console

from gossipsim.experiments.execution.convergence_warnings import (
    warn_about_negative_errors,
    warn_about_setbacks,
    warn_not_converged,
)
from gossipsim.experiments.execution.display import print_warnings, warn_undefined_metrics
from gossipsim.experiments.execution.terminal import is_main_process
from gossipsim.results import Results
from gossipsim.results.run_warnings import mask_numbers, merge_stored_warnings
from gossipsim.results.selection import (
    format_edge_warnings,
    warn_about_missing_winners,
    warn_about_other_metric,
    warn_about_sparse_evaluations,
)
from gossipsim.results.within_round import advise_on_targets
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import Issue, Plan
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.text import format_command


class WarningReporter:
    """Reports each warning of an experiment once: on the console, and as a Python warning if `to_python`."""

    def __init__(self, console: Console, render: Callable[[Issue], Issue], *, to_python: bool) -> None:
        self._console = console
        self._render = render
        self.to_python = to_python
        self._seen: set[tuple[object, str]] = set()  # by setting and text, wherever the setting was written
        self._pending: list[str] = []
        self._outputs: set[Path] = set()

    def watch_report(self, experiment: Path) -> None:
        """Notes the report and plots of an experiment, to warn if they are removed and not made again."""
        self._outputs.update(path for path in (experiment / "report.html", experiment / "plots") if path.exists())

    def add(self, warnings: Sequence[Issue | str]) -> None:
        """Prints new warnings."""
        issues = [Issue.at("", warning) if isinstance(warning, str) else warning for warning in warnings]
        unseen = [issue for issue in issues if _identify_warning(issue) not in self._seen]
        self._seen.update(map(_identify_warning, unseen))
        lines = list(dict.fromkeys(self._render(issue).to_warning() for issue in unseen))
        self._pending += lines
        print_warnings(self._console, lines)

    def add_from_results(self, results: Results, plan: Plan, default_steps: int | None) -> None:
        """Prints the new warnings of runs, targets and selections. For `default_steps`, see :class:`Options`."""
        # Stored runs repeat the warnings of their plan, after the file and line of that time.
        messages = plan.expected_warnings | {message for _, message in self._seen}
        known = tuple(map(mask_numbers, messages))
        stored = merge_stored_warnings(results.runs)
        self.add([warning.to_warning() for warning in stored if not mask_numbers(warning.text).endswith(known)])
        self.add(warn_undefined_metrics(results) + format_edge_warnings(results.selections))
        self.add(warn_not_converged(results, default_steps))
        self.add(warn_about_setbacks(results) + warn_about_negative_errors(results, default_steps))
        if "radius_share" in plan.metrics and results.metrics and "radius_share" not in results.metrics:
            text = "metrics: no run has recorded radius_share, which needs a norm ball for each constrained weight"
            self.add([WarningText("missing-metric", text)])
        self.add(warn_about_missing_winners(results.selections) + warn_about_sparse_evaluations(results.selections))
        if plan.rank_by and not plan.selection.get("metric"):
            self.add(warn_about_other_metric(results.selections, plan.rank_by))
        for advice in advise_on_targets(results.cells, results.targets):
            remedy = f"{spell_option('new', True)} trains the runs again with the missing evaluations"
            self.add(
                [WarningText("sparse-evaluations", f"{advice}, and {remedy}, which can also change their best values")]
            )
        if not all(path.exists() for path in self._outputs):
            remedy = f"`{format_command('report', results.directory)}` makes them again"
            text = f"runs or names have changed, so outdated tables, plots and reports were removed; {remedy}"
            self.add([WarningText("incomplete-output", text)])
        if self.to_python and results.failed:
            reason = (results.failed[0].error or {}).get("message", "see run.json")
            count = f"{len(results.failed)} of {len(results.runs)}"
            self.add(
                [WarningText("failed-runs", f'{count} runs failed ({reason}); on_error="raise" raises the exception')]
            )

    def issue(self) -> None:
        """Issues the Python warnings. Filters can turn them into errors, so no other rank may be waiting."""
        messages, self._pending = self._pending, []
        if self.to_python:
            warn_caller(messages, show=self._console.quiet and is_main_process())


def _identify_warning(issue: Issue) -> tuple[object, str]:
    """The later stages of a study repeat the warnings about a setting, with the numbers of other seeds."""
    return issue.path, mask_numbers(issue.message) if issue.path else issue.message
