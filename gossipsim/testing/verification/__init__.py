"""Checks of results: gates of an experiment, claims of papers, and theory.

thresholds   gates in a configuration (`gates`, :class:`gossipsim.spec.config.Gate`), for `gossipsim check`
theory       compares built-in strategies and graphs with theory, for `gossipsim check` without a file
claims       compares results with published values (`claims`, :class:`gossipsim.spec.config.Claim`)
papers       runs the experiments of papers, for `gossipsim reproduce`, and draws their figures
findings     their outcome as a table or as JSON
paper_page   their outcome as a page of Markdown
"""

from __future__ import annotations
