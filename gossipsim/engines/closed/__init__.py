"""Gradients of linear models in closed form, in one call of machine code for all nodes of a process."""

from gossipsim.engines.closed.engine import Closed, Data, Kind, Problem, linear_kind

__all__ = ["Closed", "Data", "Kind", "Problem", "linear_kind"]
