"""Released functions that take the label of a cell as text. The package itself uses the cell's coordinates."""

import re

_SWEPT_NAME = re.compile(r"(^|, )[^,=(]+=(?![^(]*\))")  # not a param, inside parentheses


def strip_swept_names(cell: str) -> str:
    """The label of a cell without the names of the swept parameters.

    >>> strip_swept_names("topology=ring, partition=Dirichlet(alpha=0.1, min_samples=1)")
    'ring, Dirichlet(alpha=0.1, min_samples=1)'
    """
    return _SWEPT_NAME.sub(r"\1", cell)
