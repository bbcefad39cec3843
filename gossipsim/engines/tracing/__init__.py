"""Records a call as a sequence of PyTorch's operators, and repeats it without Python and autograd.

    recording   the operators of one call
    replay      repeats them on fixed memory
    models      the passes through a model, for one node after the other
    objectives  the functions of `minimize`, for many nodes in one call
    watch       the comparisons of these with direct calls during a run

A recording cannot see every way in which code reads a value. So no trace is used before it has matched a direct call.
"""
