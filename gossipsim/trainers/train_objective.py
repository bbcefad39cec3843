"""The training problem at a row: f(x) + r(x), its gradient, and the distance from a solution.

f is the mean of the honest nodes' objectives f_i. Each process evaluates those of its own nodes.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence

import torch

from gossipsim.data.splits import Split
from gossipsim.mixing.averaging import average_masked
from gossipsim.tasks.task import Optimum
from gossipsim.trainers.batch_metrics import BatchObjective
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.evaluation_plan import draw_subset
from gossipsim.trainers.metrics import (
    LocalObjective,
    MetricValues,
    PartMetrics,
    SetMetrics,
    all_gather_json,
    average_parts,
)
from gossipsim.trainers.reported_model import ReportedModel, compute_mean
from gossipsim.utils.readback import read_numbers
from gossipsim.utils.trials import trial_mode


class TrainObjective:
    """Evaluates rows on the shards of all nodes. Its methods are collective.

    Args:
        objective: Computes f_i on a shard, and adds its gradient to a row.
    """

    def __init__(
        self, reported: ReportedModel, train: Split, metrics: SetMetrics, objective: Callable[..., float | torch.Tensor]
    ) -> None:
        plan = reported.plan
        self._reported = reported
        self._plan = plan
        self._nodes = reported.nodes
        self._world = reported.world
        self._model = reported.model
        self._oracles = reported.nodes.oracles
        self._node_losses = torch.zeros(0)
        self._step_metrics: list[MetricValues] = []  # of each hosted node, in the last evaluation
        self._objective = objective
        self._optimum = plan.optimum if plan.optimum is not None and self._belongs_to_problem(plan.optimum) else None
        self._chunk = metrics.find_chunk_sizes(train)[0]  # runs the model before it has the state of any node

        self._last_shards = self._draw_subsets(plan.last_samples)
        self._earlier_shards = self._draw_subsets(plan.samples)
        self._shards = self._earlier_shards

    def _draw_subsets(self, samples: int | None) -> list[torch.Tensor]:
        if samples is None or self._optimum is not None:  # gaps to the optimum need the exact objective
            return self._plan.shards
        count = math.ceil(samples / self._world.nodes)
        by_node = zip(self._plan.shards, self._nodes.ids, strict=True)
        return [draw_subset(shard, count, self._nodes.config.seed, node) for shard, node in by_node]

    def select_samples(self, *, is_last: bool) -> None:
        """Selects the samples of further evaluations: those of the last one, or of the earlier ones."""
        self._shards = self._last_shards if is_last else self._earlier_shards

    def train_loss(self, row: torch.Tensor, *, gradient: bool = False) -> tuple[float, torch.Tensor | None]:
        """The objective f(row) + r(row), with f the mean over nodes of f_i, and on request the gradient of f (d,)."""
        loss, slope = self._evaluate_smooth_part(row, gradient=gradient)
        return loss if self._oracles.regularizer is None else loss + self._oracles.compute_penalty(row), slope

    def _compute_gradient(self, row: torch.Tensor) -> torch.Tensor:
        _, gradient = self.train_loss(row, gradient=True)
        assert gradient is not None
        return gradient

    def _evaluate_smooth_part(self, row: torch.Tensor, *, gradient: bool) -> tuple[float, torch.Tensor | None]:
        engine = self._nodes.engine
        G = torch.zeros_like(self._nodes.X) if gradient else None
        at_once = self._shards is self._plan.shards
        # A user's function may make only some processes leave the shortcut, so what is collective comes first.
        may_disagree = self._world.size > 1 and self._nodes.config.user_code
        if may_disagree:
            self._reported.model_at(row)
        if at_once and (objectives := engine.compute_objectives(row, self._shards, self._chunk, G)) is not None:
            return self._average_over_nodes(objectives), None if G is None else self._average_gradients(G)
        if not may_disagree:
            self._reported.model_at(row)
        if G is None:
            losses = self._model.attempt(self._evaluate_objectives, None)
        else:
            with self._model.differentiating():
                losses = self._model.attempt(lambda: self._measure_shards(list(G)), None)
        if losses is None:
            losses = torch.full((len(self._shards),), math.nan, dtype=torch.float64)
            self._step_metrics = [{} for _ in self._shards]
            if G is not None:
                G.fill_(math.nan)
        return self._average_over_nodes(losses), None if G is None else self._average_gradients(G)

    def _measure_shards(self, gradients: Sequence[torch.Tensor | None]) -> torch.Tensor:
        """f_i on one shard after the other, (n,) float64. Adds their gradients to these rows."""
        losses = []
        loss: float | torch.Tensor
        self._step_metrics = []
        for shard, out in zip(self._shards, gradients, strict=True):
            if isinstance(self._objective, BatchObjective):
                loss, metrics = self._objective.measure(shard, out)
                self._step_metrics.append(metrics)
            else:
                loss = self._objective(shard, out)
            losses.append(loss)
        return torch.tensor(read_numbers(losses), dtype=torch.float64)

    def _evaluate_objectives(self) -> torch.Tensor:
        """f_i at the row of the evaluation model, on the shards of the hosted nodes: (n,) float64."""
        if isinstance(self._objective, LocalObjective):
            return torch.tensor(self._objective.measure_each(self._shards), dtype=torch.float64)
        return self._measure_shards([None] * len(self._shards))

    def _average_over_nodes(self, values: torch.Tensor) -> float:
        """The mean over the honest nodes of one float64 number per hosted node."""
        self._node_losses = self._reported.select_honest(self._reported.gather_per_node(values))
        return compute_mean(self._node_losses.numpy())

    def list_non_finite_nodes(self, start: torch.Tensor) -> list[int]:
        """The honest nodes on whose shard the loss of the initial row is not finite. Call it at step 0."""
        if not len(self._node_losses):
            self.train_loss(start)
        return list(itertools.compress(self._reported.honest_ids, (~self._node_losses.isfinite()).tolist()))

    def _average_gradients(self, G: torch.Tensor) -> torch.Tensor:
        """The gradient of the objective, which is the mean over the honest nodes: (n, d) -> (d,)."""
        return average_masked(self._world, G, self._plan.honest)

    def average_step_metrics(self) -> MetricValues:
        """The further results of the `training_step` in the last :meth:`train_loss`, as means over the nodes."""
        if not isinstance(self._objective, BatchObjective):
            return {}
        by_node = all_gather_json(self._world, self._step_metrics)
        means = average_parts([PartMetrics(1, by_node[node]) for node in self._reported.honest_ids])
        return {f"train_{name}": value for name, value in means.items()}

    @property
    def knows_optimum(self) -> bool:
        """Whether x* and f* are known for this run."""
        return self._optimum is not None and self._optimum.x is not None

    @property
    def has_rejected_optimum(self) -> bool:
        """Whether the task has an optimum that is outside of the optimizer's set."""
        return self._plan.optimum is not None and self._optimum is None

    @trial_mode()
    def _belongs_to_problem(self, optimum: Optimum) -> bool:
        """Whether the task's optimum is also that over the optimizer's set."""
        if optimum.x is None or self._oracles.belong_to_task:
            return True
        return self._oracles.contains_optimum(optimum.x.to(self._nodes.X))

    def measure_suboptimality(self, loss: float) -> dict[str, float]:
        """`suboptimality` f - f* for a value of the objective, if the optimum is known."""
        regularizer = self._oracles.regularizer
        if self._optimum is None or (regularizer is not None and not regularizer.has_value):
            return {}
        if math.isnan(self._optimum.value) and self._optimum.x is not None:
            self._optimum = Optimum(self._optimum.x, self.train_loss(self._optimum.x.to(self._nodes.X))[0])
        return {"suboptimality": loss - self._optimum.value}

    def measure_distance(self, row: torch.Tensor) -> dict[str, float]:
        """`distance` ||row - x*||, if the minimizer is known."""
        if self._optimum is None or self._optimum.x is None:
            return {}
        return {"distance": float(torch.dist(row.cpu(), self._optimum.x))}

    def measure_stationarity(self, row: torch.Tensor, gradient: torch.Tensor) -> dict[str, float]:
        """`fw_gap` if there is an oracle, otherwise the norm of the gradient or of its mapping, at a row (d,)."""
        oracles = self._oracles
        if oracles.has_gap:
            return {"fw_gap": oracles.compute_gap(row, gradient)}
        if oracles.regularizer is None and not oracles.has_sets:
            return {"grad_norm": float(torch.linalg.vector_norm(gradient.double()))}
        if not oracles.has_projection:
            return {}
        step = float(self._nodes.template_optimizer.param_groups[0].get("lr") or 1.0)
        moved = row - step * gradient
        nearest = oracles.prox(moved[None], torch.full_like(moved[None], step))[0]
        # Equal to (row - nearest) / step, which would be zero for a step below the rounding of the row.
        mapping = gradient + (moved - nearest) / step
        return {"grad_mapping": float(torch.linalg.vector_norm(mapping.double()))}

    def find_worst_violation(self) -> float:
        """The largest violation of the feasible set by an honest node."""
        violations = torch.tensor(self._oracles.compute_violations(self._nodes.X), dtype=torch.float64)
        return float(self._reported.select_honest(self._reported.gather_per_node(violations)).max())

    def measure_fields(self, names: list[str], state: ConsensusState) -> MetricValues:
        """The requested fields that describe the reported model on the training problem."""
        values: MetricValues = {}
        if "train_loss" in names:
            values["train_loss"], _ = self.train_loss(state.model)
        if "grad_norm" in names:
            values["grad_norm"] = float(torch.linalg.vector_norm(self._compute_gradient(state.model).double()))
        if "feasibility" in names and self._oracles.has_violation:
            values["feasibility"] = self._oracles.compute_violation(state.model)
        if "fw_gap" in names and self._oracles.has_gap:
            values["fw_gap"] = self._oracles.compute_gap(state.model, self._compute_gradient(state.model))
        return values
