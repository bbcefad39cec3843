"""Engines evaluate the gradients and take the optimizer steps of the nodes that a process hosts.

base         the interface of all engines
selection    asks the engines in the order of preference; each has a plan for a run, or one of the `refusals`
support      the features that each engine declares; `features` derives those of a run
supervisor   continues in the loop if something unsupported appears during the run
reading      the batches of the nodes; `read_ahead` has the workers of DataLoaders
loop         one node after the other, for every model and optimizer
stacked      many nodes in one forward and backward pass
closed       linear models in closed form
fast         neural networks in machine code
"""
