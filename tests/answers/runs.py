"""Runs gossipsim on the input of an answer, with the answer's settings."""

from __future__ import annotations

from functools import partial
from typing import Any

import networkx as nx
import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

import gossipsim as gs
from gossipsim.mixing import Mix
from gossipsim.nodes import Nodes
from gossipsim.optim import constraints, regularizers, step_sizes
from tests.answers.catalog import Answer
from tests.helpers import Config

LOSSES = {
    "squares": lambda out, b: (out - b).square().mean() / 2,
    "sigmoid": lambda out, b: torch.sigmoid(-b * out).mean(),
    "logistic": lambda out, b: nn.functional.softplus(-b * out, threshold=700).mean(),
    "cross_entropy": nn.functional.cross_entropy,
}


class PowerSGDFrom(gs.strategies.PowerSGD):
    """PowerSGD with given instead of random first factors Q, by the index of the parameter."""

    def __init__(self, rank: int, factors: dict[str, list[float]]) -> None:
        super().__init__(rank)
        self.factors = factors

    def init(self, nodes: Nodes, mix: Mix) -> None:
        super().init(nodes, mix)
        for index, Q in self.factors.items():
            nodes.server(f"Q {index}", len(Q))[:] = torch.tensor(Q, dtype=torch.float64)


def measure_difference(answer: Answer) -> float:
    """The largest difference between an entry of their result and ours."""
    run = {"linear": run_linear, "layers": run_layers, "matrices": compute_matrices}[answer.input["kind"]]
    ours = run(answer.input, answer.gossipsim)
    return float(np.abs(ours - np.array(answer.theirs)).max())


def build_part(value: Any) -> Any:
    """The object of a spec, or a partial for an optimizer. Other values stay as they are."""
    if not isinstance(value, dict) or "class" not in value:
        return value
    name = value["class"]
    params = {key: build_part(entry) for key, entry in value["params"].items()}
    if name == "PowerSGD":
        return PowerSGDFrom(**params)
    for module in (gs.strategies, gs.compression, constraints, step_sizes, gs.network):
        if hasattr(module, name):
            return getattr(module, name)(**params)
    return partial(getattr(gs.optim, name, None) or getattr(torch.optim, name), **params)


def build_topology(spec: Config) -> Any:
    """Looks only among the graphs, since CECA is also the name of a strategy."""
    return getattr(gs.network, spec["class"])(**{key: build_part(entry) for key, entry in spec["params"].items()})


def build_graph(edges: list[list[int]], nodes: int, kind: type[nx.Graph] = nx.Graph) -> nx.Graph:
    graph = nx.empty_graph(nodes, kind)
    graph.add_edges_from(edges)
    return graph


def build_options(settings: Config, nodes: int) -> Config:
    options: Config = {"eval_every": None}
    for key, value in settings.items():
        if key == "edges":
            options["topology"] = build_graph(value, nodes)
        elif key == "directed_edges":  # (sender, receiver)
            options["topology"] = build_graph(value, nodes, nx.DiGraph)
        elif key == "edges_by_round":
            options["topology"] = [build_graph(edges, nodes) for edges in value]
        elif key == "topology" and isinstance(value, dict):
            options[key] = build_topology(value)
        elif key == "regularizer":  # L1 is also the name of a set
            options[key] = getattr(regularizers, value["class"])(**value["params"])
        else:
            options[key] = build_part(value)
    return options


def compute_linear_loss(x: torch.Tensor, A: torch.Tensor, b: torch.Tensor, loss: str) -> torch.Tensor:
    return LOSSES[loss](A @ x.reshape(-1), b)


def run_linear(given: Config, settings: Config) -> np.ndarray:
    A, b, x0 = (torch.tensor(given[key], dtype=torch.float64) for key in ("A", "b", "x0"))
    functions = [partial(compute_linear_loss, A=A_i, b=b_i, loss=given["loss"]) for A_i, b_i in zip(A, b, strict=True)]
    return gs.minimize(functions, x0, **build_options(settings, len(A))).runs[0].parameters()


def run_layers(given: Config, settings: Config) -> np.ndarray:
    model = nn.Sequential(*(getattr(nn, name)(*arguments) for name, *arguments in given["layers"])).double()
    nn.utils.vector_to_parameters(torch.tensor(given["x0"], dtype=torch.float64), model.parameters())
    target_type = torch.long if given["loss"] == "cross_entropy" else torch.float64
    clients = [
        TensorDataset(torch.tensor(A_i, dtype=torch.float64), torch.tensor(b_i, dtype=target_type))
        for A_i, b_i in zip(given["A"], given["b"], strict=True)
    ]
    options = {"batch_size": None, "overrides": {}} | build_options(settings, len(clients))
    options["overrides"] = options["overrides"] | {"trainer.params.dtype": "float64", "trainer.params.engine": "loop"}
    (run,) = gs.train(model, gs.per_node(clients), loss=LOSSES[given["loss"]], **options).runs
    if not list(model.buffers()):
        return run.parameters()
    trained = run.model()
    statistics = [buffer for buffer in trained.buffers() if buffer.is_floating_point()]
    return nn.utils.parameters_to_vector([*trained.parameters(), *statistics]).detach().numpy()


def compute_matrices(given: Config, settings: Config) -> np.ndarray:
    network = gs.network.Network(given["nodes"], build_topology(settings["topology"]))
    return np.stack([network.matrix(index).toarray() for index in range(given["rounds"])])
