"""Engines evaluate the gradients and take the optimizer steps of the nodes that a process hosts.

base         the interface of all engines
selection    selects the engine of a run, from the features that each one declares in `support`
supervisor   continues in the loop if something unsupported appears during the run
loop         one node after the other, for every model and optimizer
stacked      many nodes in one forward and backward pass
closed       linear models in closed form
fast         neural networks in machine code
"""
