"""Gradients of linear models in closed form, in one call of machine code for all nodes of a process."""

from gossipsim.engines.closed.engine import ClosedFormEngine, Data, Kind, Problem, linear_kind

__all__ = ["ClosedFormEngine", "Data", "Kind", "Problem", "linear_kind"]
