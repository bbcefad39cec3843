"""Gradients of linear models in closed form, in one call of machine code for all nodes of a process."""

from gossipsim.engines.closed.engine import ClosedFormEngine, Data, LinearKernel, LinearProblem, find_linear_kernel

__all__ = ["ClosedFormEngine", "Data", "LinearKernel", "LinearProblem", "find_linear_kernel"]
