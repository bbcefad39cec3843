"""Gradients of linear models in closed form, in one call of machine code for all nodes of a process.

It supports:

- Models: `Vector`, `Matrix`, `LogisticRegression`, or a `torch.nn.Linear` with nothing but `Flatten` around it.
- Tasks: those with a loss in closed form: quadratics, least squares, logistic and softmax regression, and your own
  tables.
"""

from gossipsim.engines.closed.engine import ClosedFormEngine
from gossipsim.engines.closed.problem import Data, LinearKernel, LinearProblem, find_linear_kernel

__all__ = ["ClosedFormEngine", "Data", "LinearKernel", "LinearProblem", "find_linear_kernel"]
