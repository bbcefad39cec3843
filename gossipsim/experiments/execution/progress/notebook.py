"""Progress of an experiment in a notebook: a single line with a bar, finished runs and remaining time."""

import time
from collections.abc import Sequence
from html import escape
from typing import Any

from gossipsim.experiments.execution.progress.table import Line, Overall, format_duration

NOTEBOOK_INTERVAL = 0.5
"""Seconds between updates. Each one is a message to the browser."""


class NotebookBar:
    """A progress bar that is updated in place."""

    def __init__(self) -> None:
        self._handle: Any = None
        self._last_update = 0.0

    def is_due(self) -> bool:
        """Whether `NOTEBOOK_INTERVAL` seconds have passed since the last update."""
        return time.monotonic() - self._last_update >= NOTEBOOK_INTERVAL

    def show(self, lines: Sequence[Line], overall: Overall) -> None:
        """Updates the bar."""
        self._last_update = time.monotonic()
        begun = sum(line.step / line.total for line in lines if line.step and line.total)
        share = (overall.ended + begun) / max(1, overall.total)
        figures = [count for count, _ in overall.counts()]
        figures += [line.shown_metric for line in lines[:1] if line.shown_metric]
        if overall.ended < overall.total:
            figures.append(f"ETA {format_duration(overall.remaining)}")
        else:
            figures.append(format_duration(overall.elapsed))
        text = f"{overall.ended}/{overall.total} runs: {', '.join(figures)}"
        content = {
            "text/plain": f"{share:.0%} {text}",
            "text/html": f'<progress value="{share:.3f}" style="width: 16em"></progress> {escape(text)}',
        }
        if self._handle is None:
            from IPython.display import display

            self._handle = display(content, raw=True, display_id=True)  # type: ignore[no-untyped-call]
        else:
            self._handle.update(content, raw=True)
