"""`drift` in `log`: how much the nodes' local updates diverge in direction within a round.

    u_i            update of x_i since the first gradient of the round
    drift_cosine   1/N sum_i <u_i, mean u> / (||u_i|| ||mean u||)        mean cosine with the mean update
    drift_norm     ||mean u|| / (1/N sum_i ||u_i||)                      norm of the mean update over the mean norm

Both are 1 if all updates are equal. They are measured before the exchange, over the nodes that have moved. If a model
has several layers or groups of layers, both are also measured for the parameters of each.
"""

from __future__ import annotations

import weakref

import torch
from torch import nn

from gossipsim.engines.layout import RowLayout
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes


def find_parameter_groups(model: nn.Module) -> dict[str, slice]:
    """The columns of each group of parameters, named after the first part in which parameter names differ.

    >>> find_parameter_groups(nn.ModuleDict({"a": nn.Linear(2, 1), "b": nn.Linear(1, 1, bias=False)}))
    {'a': slice(0, 3, None), 'b': slice(3, 4, None)}
    """
    names = [name.split(".") for name, p in model.named_parameters() if p.requires_grad]
    depth = 0
    while all(len(name) > depth + 1 for name in names) and len({name[depth] for name in names}) == 1:
        depth += 1
    groups: dict[str, slice] = {}
    for name, columns in zip(names, RowLayout(model).slices, strict=True):
        group = "_".join(name[: depth + 1])
        groups[group] = slice(groups.get(group, columns).start, columns.stop)
    return groups


class DriftMeter:
    """Measures the local steps of the hosted nodes.

    Args:
        every: Steps between measurements.
        total: Steps of the run. The last one is always measured.
    """

    def __init__(self, nodes: Nodes, mix: Mix, every: int, total: int) -> None:
        self._nodes, self._mix = weakref.proxy(nodes), mix  # the nodes hold a reference to this object
        self._every, self._total, self._groups = every, total, find_parameter_groups(nodes.template)
        self._round, self._start = -1, nodes.X[:0]
        self._measured: tuple[int, dict[str, float]] = (-1, {})
        nodes.step_clock.watcher = self

    def current_values(self) -> dict[str, float]:
        """The values of the last step; empty if it was not measured."""
        step, values = self._measured
        return values if step == self._nodes.step else {}

    def before_oracle(self) -> None:
        if self._round != self._mix.round:
            self._round = self._mix.round
            self._start = self._nodes.X.clone()

    def after_update(self) -> None:
        step = self._nodes.step + 1
        if step % self._every == 0 or step >= self._total:
            with self._nodes.world.transport.meter.charge("monitoring"):
                self._measured = step, self._measure(self._nodes.X - self._start)

    def _measure(self, U: torch.Tensor) -> dict[str, float]:
        """The values for the updates U (n, d) of the hosted nodes. Collective."""
        world, columns = self._nodes.world, {"": slice(None)}
        if len(self._groups) > 1:
            columns |= {f"_{name}": span for name, span in self._groups.items()}
        mean = world.mean(U).double()
        hosted_stats = torch.zeros(len(U), 2 * len(columns), dtype=torch.float64)
        for u, stats in zip(U.double(), hosted_stats, strict=True):  # bits must not depend on n
            for k, span in enumerate(columns.values()):
                stats[2 * k], stats[2 * k + 1] = (u[span] * u[span]).sum().sqrt(), (u[span] * mean[span]).sum()
        all_stats = world.all_gather(hosted_stats, world.nodes)
        drift = {}
        for k, (name, span) in enumerate(columns.items()):
            lengths, products = all_stats[:, 2 * k], all_stats[:, 2 * k + 1]
            mean_norm, moved = float((mean[span] * mean[span]).sum().sqrt()), lengths != 0
            if mean_norm != 0:
                drift[f"drift_cosine{name}"] = float((products[moved] / lengths[moved]).mean()) / mean_norm
                drift[f"drift_norm{name}"] = mean_norm * world.nodes / float(lengths.sum())
        return drift
