"""Executes experiments: on this machine, on the ranks of a torchrun job, or as Slurm jobs.

Start with :mod:`~gossipsim.execution.launch`. This file imports no executor, so `report` and `watch` need no torch.
"""

from gossipsim.utils.aliases import forward_names

forward_names(__name__)
