"""The kernel's byte counters against `bytes_sent`, for every strategy and compressor, with one node per host.

Each case runs with two lengths. Their difference has only rounds and the records of light monitoring, without the first
and last evaluation and the transfer of the result.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

import gossipsim
from gossipsim import compression, strategies
from gossipsim.experiments.builder.parts import Parts
from gossipsim.experiments.execution.executor import simulate_run
from gossipsim.results.files import read_jsonl
from gossipsim.spec.config import RunSpec, plan
from gossipsim.testing.verification.theory import list_builtin_strategies
from gossipsim.world.processes import single_thread_mode
from gossipsim.world.rendezvous import join_torchrun
from tests.helpers import config, spec
from tests.hosts.hosts import Hosts, obstacle, read_delivered_bytes, read_sent_bytes

pytestmark = pytest.mark.skipif(obstacle() is not None, reason=str(obstacle()))

HOSTS = 4
LENGTHS = (14, 22)
"""Both runs have a record in the background, so the cost of the first one is not part of their difference."""

MESSAGE_OVERHEAD = 600
"""Bytes per message: gloo's header and its two notifications, each in a TCP packet with an acknowledgment."""

EMPTY_MESSAGE = 96
"""Bytes of TCP data that the sender of an empty message writes: gloo's header and one notification."""

COMPRESSORS = {
    "Identity": spec("gossipsim.compression.Identity"),
    "TopK": spec("gossipsim.compression.TopK", fraction=0.05),
    "RandK": spec("gossipsim.compression.RandK", fraction=0.1),
    "Sign": spec("gossipsim.compression.Sign"),
    "QSGD": spec("gossipsim.compression.QSGD", levels=7, block=64, unbiased=False),
    "LowRank": spec("gossipsim.compression.LowRank", rank=2),
    "PerLayer": spec("gossipsim.compression.PerLayer", compressor=spec("gossipsim.compression.TopK", fraction=0.05)),
}

TOPOLOGIES = {"RelaySGD": "networkx.path_graph", "CECA": "gossipsim.network.CECA"}
"""The graphs of strategies that do not run on a ring."""

STRANGERS = {"RelaySGD": [2, 3], "CECA": [], "AskPeers": []}
"""Differences of the IDs of nodes that exchange nothing, if they are not those of a ring."""


class Case(NamedTuple):
    strategy: dict[str, Any]
    compression: dict[str, Any] | None = None
    average_buffers: bool = False


def build_normalized_model() -> torch.nn.Module:
    """Its statistics are larger than its parameters, so an error in their bytes exceeds the tolerance."""
    norms = [torch.nn.BatchNorm1d(4096, affine=False) for _ in range(4)]
    widen = [torch.nn.Flatten(), torch.nn.Linear(64, 2), torch.nn.Linear(2, 4096)]
    return torch.nn.Sequential(*widen, *norms, torch.nn.Linear(4096, 2), torch.nn.Linear(2, 10))


class AskPeers:
    """Two random peers per node, and an answer to each."""

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.descend()
        others = nodes.rand("peers", mix.nodes - 1).argsort(1)[:, :2]
        inbox = mix.gather(nodes.X, (torch.tensor(nodes.ids)[:, None] + 1 + others) % mix.nodes)
        inbox.reply(inbox.rows[..., ::2])


class SendMasks(AskPeers):
    """Masks of 1 % to 46 % of the entries, so positions travel both as indices and as bits."""

    def round(self, nodes, mix):
        nodes.descend()
        mask = nodes.rand("mask", nodes.X.shape[1]) < 0.01 + 0.15 * torch.tensor(nodes.ids)[:, None]
        mix(nodes.X, mask=mask)
        mix.gather(nodes.X, mask=mask)


def make_strategy(name: str, **params: Any) -> dict[str, Any]:
    return spec(f"gossipsim.strategies.{name}", **params)


def list_strategies() -> list[dict[str, Any]]:
    """Every built-in strategy, with rounds that are short enough for LENGTHS."""
    builtin = [spec(strategy) if isinstance(strategy, str) else strategy for strategy in list_builtin_strategies()]
    shortened = {"KGT", "LTADMM", "MuLoCo", "NoLoCo", "StreamingDiLoCo"}
    return [
        *(strategy for strategy in builtin if strategy["class"].rpartition(".")[2] not in shortened),
        *(make_strategy(name, local_steps=2) for name in sorted(shortened - {"StreamingDiLoCo"})),
        *(
            make_strategy(name, local_steps=2, participation=participation)
            for name in ("FedAvg", "SCAFFOLD")
            for participation in (0.25, 0.5)
        ),
        *(
            make_strategy("StreamingDiLoCo", local_steps=2, fragments=2, **params)
            for params in ({}, {"over": "graph"}, {"compressor": COMPRESSORS["QSGD"]})
        ),
        make_strategy("AllReduce", collective="ring"),
        make_strategy("CECA"),
        make_strategy("Teleportation", active=2),
    ]


def name_strategy(strategy: dict[str, Any]) -> str:
    values = {key: value["class"] if isinstance(value, dict) else value for key, value in strategy["params"].items()}
    words = [strategy["class"], *(f"{key}={value}" for key, value in values.items())]
    return " ".join(words).replace("gossipsim.strategies.", "").replace("gossipsim.compression.", "")


def list_cases() -> dict[str, Case]:
    cases = {name_strategy(strategy): Case(strategy) for strategy in list_strategies()}
    for name in ("AskPeers", "SendMasks"):
        cases[name] = Case(spec(f"{__name__}.{name}"))
        cases[f"{name} with QSGD"] = Case(spec(f"{__name__}.{name}"), COMPRESSORS["QSGD"])
    compressing = [make_strategy(name, local_steps=2) for name in ("FedAvg", "SCAFFOLD", "DiLoCo")]
    compressing += [make_strategy("LocalThenGossip"), make_strategy("AllReduce")]
    for name, compressor in COMPRESSORS.items():
        cases[f"CHOCO with {name}"] = Case(make_strategy("CHOCO", compressor=compressor, gamma=0.1))
        for strategy in compressing:
            cases[f"{name_strategy(strategy)} with {name}"] = Case(strategy, compressor)
    cases["LocalThenGossip with buffers"] = Case(make_strategy("LocalThenGossip"), average_buffers=True)
    cases["LocalThenGossip with Sign and buffers"] = cases["LocalThenGossip with Sign"]._replace(average_buffers=True)
    cases["AllReduce with buffers"] = Case(make_strategy("AllReduce", collective="ring"), average_buffers=True)
    return cases


CASES = list_cases()
PARTS = 16
KINDS_OF_MESSAGES = ["LocalThenGossip with Sign and buffers", "AllReduce collective=ring", "SendMasks with QSGD"]
"""Gossip with a payload, a collective, and messages whose size varies."""


def make_config(case: Case, steps: int) -> dict[str, Any]:
    name = case.strategy["class"].rpartition(".")[2]
    constraint = spec(f"gossipsim.optim.constraints.{'L1' if name == 'FedFW' else 'L2'}", radius=50.0)
    optimizer = spec("torch.optim.SGD", lr=0.01)
    content = config(
        spec("gossipsim.tasks.DigitsSupervisedTask", train_size=32, val_size=0, test_size=8),
        spec("gossipsim.models.MLP", hidden=[512]),
        spec("gossipsim.optim.FrankWolfe", constraint=constraint) if name.endswith("FW") else optimizer,
        nodes=HOSTS,
        topology=TOPOLOGIES.get(name, "gossipsim.network.ring"),
        trainer={"steps": steps, "batch_size": 2, "eval_every": None, "monitor": "light", "engine": "loop"},
        strategy=case.strategy,
    )
    content["trainer"]["params"] |= {"local_eval": False, "on_divergence": "record"}
    content["network"] |= {"compression": case.compression} if case.compression else {}
    if case.average_buffers:
        content["network"]["average_buffers"] = True
        content["tasks"][0]["models"] = [spec(f"{__name__}.build_normalized_model")]
    return content


def measure_runs(runs: list[RunSpec]) -> list[list[list[int]]]:
    """On a rank: the bytes that it sends to each host, with and without headers, for each run."""
    with join_torchrun() as job, single_thread_mode():
        counters = [(read_sent_bytes(), read_delivered_bytes(HOSTS))]
        for run in runs:
            Path(run.key).mkdir(exist_ok=True)
            simulate_run(run, Path(run.key), job.transport, lambda message: None)
            counters.append((read_sent_bytes(), read_delivered_bytes(HOSTS)))
    return np.diff(counters, axis=0).tolist()


class Rounds(NamedTuple):
    """The rounds that the longer run adds.

    `kernel` (hosts, hosts) has the bytes from each host to each, and `delivered` has them without the headers of IP
    and TCP. Acknowledgments make `kernel` vary by about 1 kB, so only `delivered` can show that a link is silent.
    """

    run: RunSpec
    kernel: np.ndarray
    delivered: np.ndarray
    bytes_sent: int
    messages: int


def measure_cases(names: list[str], folder: Path) -> dict[str, Rounds]:
    """Runs all cases on one set of hosts."""
    pairs = {name: [plan(make_config(CASES[name], steps)).runs[0] for steps in LENGTHS] for name in names}
    runs = {run.key: run for pair in pairs.values() for run in pair}
    gossipsim.run(make_config(CASES["LocalThenGossip"], 1), workflow=folder)  # imports and compiles before ranks fork
    with Hosts(HOSTS) as hosts:
        hosts.use_plain_tcp()
        by_host = np.array(hosts.call(partial(measure_runs, list(runs.values())), folder, 400))
    counters = dict(zip(runs, np.moveaxis(by_host, 0, 2), strict=True))  # each (2, hosts, hosts)
    rounds = {}
    for name, (short, long) in pairs.items():
        before, after = (read_jsonl(folder / run.key / "history.jsonl")[-1] for run in (short, long))
        reported = [after[field] - before[field] for field in ("bytes_sent", "messages")]
        rounds[name] = Rounds(long, *(counters[long.key] - counters[short.key]), *reported)
    return rounds


def test_cases_cover_every_strategy_and_compressor() -> None:
    covered = {case.strategy["class"].rpartition(".")[2] for case in CASES.values()}
    assert covered >= {name for name in strategies.__all__ if hasattr(getattr(strategies, name), "round")} - {
        "Strategy"
    }
    builtin = {name for name in compression.__all__ if "encode" in getattr(getattr(compression, name), "__dict__", ())}
    assert set(COMPRESSORS) == builtin - {"Compressor"}


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(KINDS_OF_MESSAGES, marks=pytest.mark.slow, id="kinds of messages"),
        *(pytest.param(list(CASES)[part::PARTS], marks=pytest.mark.release, id=str(part)) for part in range(PARTS)),
    ],
)
def test_rounds_send_the_reported_bytes_to_neighbors(names: list[str], tmp_path: Path) -> None:
    """One test for many cases: as separate tests, each worker of xdist would measure all of them."""
    for name, rounds in measure_cases(names, tmp_path).items():
        check_rounds(name, rounds)


def check_rounds(name: str, rounds: Rounds) -> None:
    run, kernel, delivered, bytes_sent, messages = rounds
    added_rounds = LENGTHS[1] - LENGTHS[0]
    distances = np.abs(np.subtract.outer(range(HOSTS), range(HOSTS)))
    if name == "LocalOnly":
        assert (bytes_sent, messages) == (0, 0)
        assert delivered[distances > 0].max() < EMPTY_MESSAGE * added_rounds
        return
    total = kernel.sum()
    print(f"{name}: {total} bytes for {bytes_sent} in {messages} messages, {total / bytes_sent:.3f}")
    claims = Parts(run).claims
    if claims.collective == "ring":
        assert total >= bytes_sent
        messages *= HOSTS  # they count whole rows, but each row travels as one slice per host
    if name.startswith("FedBuff"):  # instead of an upload and a download, a result goes to all other hosts
        bytes_sent = bytes_sent // 2 * (HOSTS - 1)
    assert total <= 1.1 * bytes_sent + MESSAGE_OVERHEAD * messages
    assert total > 0.2 * bytes_sent  # a server is hosted by the ranks, so some of its messages stay on a host
    if claims.over == "graph":
        assert total >= bytes_sent
        are_strangers = np.isin(distances, STRANGERS.get(name.split(maxsplit=1)[0], [2]))
        # With masks, all hosts tell each other the sizes of their messages, in both exchanges of a round. Such a
        # message and the notification for the one that comes back are smaller than two empty ones.
        sizes = 4 * EMPTY_MESSAGE if name.startswith("SendMasks") else 0
        assert (delivered[are_strangers] < (EMPTY_MESSAGE + sizes) * added_rounds).all()
