"""Translates the flags of the old command line, :mod:`gossipsim.legacy_runner`, to experiments.

Flags that were not given are None; their defaults depend on the task. Flags without any effect are errors.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, get_args

from gossipsim.spec.build import Spec

Env = Literal["single", "gossip"]
Task = Literal["quadratic", "logistic", "mnist"]
Optimizer = Literal["fw", "gd", "pgd", "sgd", "adam"]
Strategy = Literal["local_then_gossip", "gossip_then_local", "gradient_tracking"]
Heterogeneity = Literal["iid", "label_skew"]
Constraint = Literal["l1", "l2", "linf", "simplex", "ksparse", "nuclear", "spectral"]
Size = Literal["small", "full"]

Config = dict[str, Any]

CONSTRAINED = ("fw", "pgd")
CONSTRAINTS: dict[str, str] = {
    "l1": "L1",
    "l2": "L2",
    "linf": "Linf",
    "simplex": "ProbabilitySimplex",
    "ksparse": "KSparsePolytope",
    "nuclear": "NuclearBall",
    "spectral": "SpectralBall",
}
_MATRIX_CONSTRAINTS = ("nuclear", "spectral")


_LEARNING_RATES: dict[str, dict[str, float]] = {
    "quadratic": {"gd": 0.5, "pgd": 0.5, "sgd": 0.1, "adam": 0.05},
    "logistic": {"gd": 0.5, "pgd": 0.5, "sgd": 0.2, "adam": 0.05},
    "mnist": {"gd": 0.1, "pgd": 0.1, "sgd": 0.1, "adam": 0.001, "fw": 0.1},
}

_BATCH_SIZES = {"quadratic": 4, "logistic": 32, "mnist": 64}
_TASKS_BY_SIZE_FLAG = {"dim": ("quadratic", "logistic"), "cond": ("quadratic",), "n_samples": ("logistic", "mnist")}
_RADIUS = 5.0


@dataclass(frozen=True)
class Flags:
    """The given flags. None: not given.

    Attributes:
        step_size: Step-size rule of Frank-Wolfe, such as "2/(t+2)" or "0.1".
        heterogeneity: "iid", or "label_skew": two label shards per node or, for quadratics, which have no labels,
            different minimizers.
    """

    env: Env = "single"
    task: Task = "quadratic"
    optimizer: Optimizer = "gd"
    strategy: Strategy | None = None
    topology: str | None = None
    heterogeneity: Heterogeneity | None = None
    n_nodes: int | None = None
    steps: int | None = None
    lr: float | None = None
    dim: int | None = None
    cond: float | None = None
    n_samples: int | None = None
    batch_size: int | None = None
    constraint: Constraint | None = None
    radius: float | str | None = None
    step_size: str | None = None
    seeds: Sequence[int] = (0,)

    def problems(self) -> list[str]:
        """Errors about flags that have no effect or exclude each other."""
        errors = [
            f"--{name.replace('_', '-')}: not supported with --env single, which has one node; use --env gossip"
            for name in ("strategy", "topology", "heterogeneity", "n_nodes")
            if self.env == "single" and getattr(self, name) is not None
        ]
        errors += [
            f"--{name.replace('_', '-')}: not supported with --task {self.task}, only with {' and '.join(tasks)}"
            for name, tasks in _TASKS_BY_SIZE_FLAG.items()
            if self.task not in tasks and getattr(self, name) is not None
        ]
        errors += [
            f"--{name}: --optimizer {self.optimizer} is unconstrained; use fw or pgd"
            for name in ("constraint", "radius")
            if self.optimizer not in CONSTRAINED and getattr(self, name) is not None
        ]
        if self.optimizer == "fw" and self.task != "mnist" and self.lr is not None:
            errors.append(
                "--lr: not supported by Frank-Wolfe with full gradients; use --step-size, e.g. --step-size '2/(t+2)'"
            )
        if self.optimizer != "fw" and self.step_size is not None:
            errors.append(f"--step-size: only supported by Frank-Wolfe; with --optimizer {self.optimizer}, use --lr")
        if self.optimizer == "fw" and self.lr is not None and self.step_size is not None:
            errors.append("--step-size: mutually exclusive with --lr")
        if self.optimizer == "gd" and self.batch_size is not None:
            errors.append("--batch-size: gd uses full gradients; use --optimizer sgd")
        if self.constraint in _MATRIX_CONSTRAINTS and self.task != "mnist":
            errors.append(
                f"--constraint {self.constraint}: a set of matrices, but --task {self.task} has vector parameters"
            )
        if self.constraint == "simplex" and self.radius is not None:
            errors.append("--radius: the probability simplex has no radius")
        return errors

    def task_spec(self) -> Spec:
        """Spec of the task."""
        if self.task == "quadratic":
            heterogeneity = 1.0 if self.heterogeneity == "label_skew" else 0.0
            params = {"heterogeneity": heterogeneity, "dim": self.dim, "condition": self.cond}
            return _make_spec("gossipsim.tasks.QuadraticTask", "quadratic", params)
        if self.task == "logistic":
            return _make_spec("gossipsim.tasks.LogisticTask", "logistic", {"dim": self.dim, "samples": self.n_samples})
        sizes = {"train_size": self.n_samples, "test_size": 1000}
        return _make_spec("gossipsim.tasks.MNISTSupervisedTask", "mnist", sizes)

    def model_spec(self) -> Spec:
        """Spec of the model: a vector or, on MNIST, a network with one hidden layer."""
        if self.task == "mnist":
            return _make_spec("gossipsim.models.MLP", "MLP", {"hidden": [128]})
        return _make_spec("gossipsim.models.Vector", "Vector")

    def optimizer_spec(self) -> Spec:
        """Spec of the optimizer, with its feasible set if it has one."""
        rate = self.lr if self.lr is not None else _LEARNING_RATES[self.task].get(self.optimizer)
        if self.optimizer in ("gd", "sgd"):
            return _make_spec("torch.optim.SGD", self.optimizer.upper(), {"lr": rate})
        if self.optimizer == "adam":
            return _make_spec("gossipsim.optim.Adam", "Adam", {"lr": rate})
        params: Spec = {"constraint": self._constraint_spec()}
        name = f"{self.optimizer.upper()}-{self.constraint or 'l2'}"
        if self.optimizer == "pgd":
            return _make_spec("gossipsim.optim.ProjectedSGD", name, params | {"lr": rate})
        if self.task == "mnist":
            step: Spec = {"lr": rate, "rescale": "gradient"} if self.step_size is None else self._step_size_params()
            return _make_spec("gossipsim.optim.StochasticFrankWolfe", name, params | step)
        return _make_spec("gossipsim.optim.FrankWolfe", name, params | self._step_size_params())

    @property
    def nodes(self) -> int:
        return 1 if self.env == "single" else self.n_nodes or 8

    def batch(self) -> int | None:
        """Samples per step. None: full gradients, the default except for sgd and on MNIST."""
        if self.batch_size is not None:
            return self.batch_size
        minibatch = self.optimizer == "sgd" or (self.task == "mnist" and self.optimizer != "gd")
        return _BATCH_SIZES[self.task] if minibatch else None

    def _constraint_spec(self) -> Spec:
        name = self.constraint or "l2"
        if name == "simplex":
            return {"class": "gossipsim.optim.constraints.ProbabilitySimplex"}
        radius = self.radius
        if radius is None:
            radius = "auto*10" if self.task == "mnist" else _RADIUS
        sparsity = {"k": 0.1 if self.task == "mnist" else 2} if name == "ksparse" else {}
        return {"class": f"gossipsim.optim.constraints.{CONSTRAINTS[name]}", "params": {"radius": radius} | sparsity}

    def _step_size_params(self) -> Spec:
        if self.step_size is None:
            return {"step_size": "2/(t+2)"}
        try:
            return {"step_size": float(self.step_size)}
        except ValueError:
            return {"step_size": self.step_size}


def make_topology_spec(name: str) -> Spec:
    """Spec of a topology, by its short name as in `gossipsim topology`.

    Raises:
        ValueError: for an unknown name.
    """
    from gossipsim.spec.topologies import get_topology_path

    return {"class": get_topology_path(name), "name": name}


def make_strategy_spec(name: str) -> Spec:
    """Spec of a strategy, by its old name."""
    return {"class": f"gossipsim.strategies.{name.title().replace('_', '')}", "name": name}


def _make_spec(path: str, name: str, params: Spec | None = None) -> Spec:
    given = {key: value for key, value in (params or {}).items() if value is not None}
    return {"class": path, "name": name} | ({"params": given} if given else {})


_TOPOLOGIES = {"small": ("ring", "complete"), "full": ("ring", "path", "star", "torus", "exponential", "complete")}
_NODES = {"small": 4, "full": 9}
_FULL_BATCH: tuple[Optimizer, ...] = ("fw", "pgd", "gd")
_MINI_BATCH: tuple[Optimizer, ...] = ("sgd", "adam")
_EVALUATIONS = 20
_STEPS, _CHECKED_STEPS = 200, 1000

_SINGLE_GATES = (
    ("GD", "gradient descent reaches the optimum", "suboptimality", "<=", 1e-8),
    ("PGD-l2", "projected gradient descent reaches the optimum", "suboptimality", "<=", 1e-8),
    ("FW-l2", "Frank-Wolfe is near the optimum (1/t)", "suboptimality", "<=", 1e-2),
)
_GOSSIP_GATES = (
    ("gradient_tracking", "gradient tracking reaches the optimum", "distance", "<=", 1e-6),
    ("gradient_tracking", "gradient tracking reaches consensus", "consensus", "<=", 1e-12),
    ("local_then_gossip", "local, then gossip converges to another point", "distance", ">=", 1e-4),
    ("gossip_then_local", "gossip, then local converges to another point", "distance", ">=", 1e-4),
)


def build_single_config(flags: Flags) -> Config:
    """An experiment with one task, optimizer and strategy."""
    return _make_config("legacy", flags, [_make_task_entry(flags, [flags.optimizer])])


def build_matrix_configs(flags: Flags, size: Size) -> list[Config]:
    """Two experiments, with full gradients and with mini-batches: tasks x optimizers x strategies x topologies.

    Sizes, steps and seeds are taken from the flags.
    """
    shared = replace(
        flags,
        env="gossip",
        heterogeneity=flags.heterogeneity or "label_skew",
        n_nodes=flags.n_nodes or _NODES[size],
    )
    deterministic = [_make_task_entry(replace(shared, task=task), _FULL_BATCH) for task in ("quadratic", "logistic")]
    tasks: tuple[Task, ...] = ("logistic",) if size == "small" else ("logistic", "mnist")
    stochastic = [_make_task_entry(replace(shared, task=task), _MINI_BATCH) for task in tasks]
    sgd = replace(shared, task="logistic", optimizer="sgd")
    configs = [
        _make_config(f"legacy_matrix_{size}", shared, deterministic),
        _make_config(f"legacy_matrix_{size}_minibatch", sgd, stochastic),
    ]
    grid = {
        "network.topology": [make_topology_spec(name) for name in _TOPOLOGIES[size]],
        "strategy": [make_strategy_spec(name) for name in get_args(Strategy)],
    }
    return [config | {"grid": grid} for config in configs]


def build_check_configs(flags: Flags) -> list[Config]:
    """Experiments with gates: methods that must converge to the optimum, and methods that cannot reach it."""
    flags = replace(flags, steps=flags.steps or _CHECKED_STEPS)
    single_flags = replace(flags, env="single", heterogeneity=None, n_nodes=None, topology=None, strategy=None)
    tasks = [_make_task_entry(replace(single_flags, task=task), _FULL_BATCH) for task in ("quadratic", "logistic")]
    one_node = _make_config("legacy_checks_single", single_flags, tasks)
    one_node["gates"] = _make_gates(_SINGLE_GATES, "optimizer")
    gossip_flags = replace(flags, env="gossip", heterogeneity="label_skew", n_nodes=flags.n_nodes or 4)
    tasks = [_make_task_entry(replace(gossip_flags, task=task), ("gd",)) for task in ("quadratic", "logistic")]
    many_nodes = _make_config("legacy_checks_gossip", gossip_flags, tasks)
    many_nodes["grid"] = {"strategy": [make_strategy_spec(name) for name in get_args(Strategy)]}
    many_nodes["gates"] = _make_gates(_GOSSIP_GATES, "strategy")
    return [one_node, many_nodes]


def _make_gates(rows: Sequence[tuple[Any, ...]], part: str) -> list[Config]:
    fields = ("name", "metric", "comparison", "threshold")
    return [dict(zip(fields, values, strict=True)) | {"where": {part: name}} for name, *values in rows]


def _make_task_entry(flags: Flags, optimizers: Sequence[Optimizer]) -> Config:
    """A task with its model and optimizers, for `tasks`."""
    specs = [replace(flags, optimizer=name).optimizer_spec() for name in optimizers]
    return {"task": flags.task_spec(), "models": [flags.model_spec()], "optimizers": specs}


def _make_config(name: str, flags: Flags, tasks: list[Config]) -> Config:
    steps = flags.steps or _STEPS
    config: Config = {
        "name": name,
        "tasks": tasks,
        "trainer": {
            "class": "gossipsim.trainers.SupervisedTrainer",
            "params": {
                "steps": steps,
                "batch_size": flags.batch(),
                "dtype": "float32" if flags.task == "mnist" else "float64",
                "log_every": max(1, steps // 100),
                "eval_every": max(1, steps // _EVALUATIONS),
            },
        },
    }
    if flags.env == "gossip":
        config["network"] = {"nodes": flags.nodes, "topology": make_topology_spec(flags.topology or "ring")}
        config["strategy"] = make_strategy_spec(flags.strategy or "local_then_gossip")
        # Tasks without labels define their own partition.
        config["partition"] = "gossipsim.data.Shards" if flags.heterogeneity == "label_skew" else "gossipsim.data.IID"
    return config | {"seeds": list(flags.seeds)}
