"""The recorded samples, rounds, bytes and simulated time equal a ledger that is kept outside of the accounts.

Every node has its own process. The ledger counts samples in the forward pass of its model, and bytes where they enter
the transport. A server has no process of its own, so its messages are counted in the tensors that it is handed.

Only one node needs time to compute. The simulated time is then its work, whoever waits for it.
"""

import sys
from collections import Counter
from dataclasses import replace

import pytest
import torch

import gossipsim as gs
from gossipsim.mixing import Compressed
from gossipsim.trainers.algorithm import Algorithm
from tests.clock.methods import BATCH_SIZE, PAPERS_FOLDER, N, build_experiment, watch_passes
from tests.helpers import spec

SLOW_NODE = 2
"""Neither its shard nor that of the first node is a multiple of the batch size."""

LEDGER = Counter()
"""That of this process."""


class CountedRounds:
    def __init__(self, strategy):
        self._strategy = strategy

    def __getattr__(self, name):
        return getattr(self._strategy, name)

    def round(self, nodes, mix):
        self._strategy.round(nodes, mix)
        LEDGER["rounds"] += 1 / N


def note_pass(node, samples):
    caller = sys._getframe()
    while "query" not in caller.f_locals and caller.f_back is not None:
        caller = caller.f_back
    query = caller.f_locals.get("query")
    LEDGER["gradient_samples"] += len(samples) * (query is None or query.oracle == "grad")
    LEDGER["work"] += len(samples) / BATCH_SIZE * (node == SLOW_NODE)


def watch_transport(transport):
    """Counts the rows that the world sends from node to node. Sums and broadcasts stand for a server."""

    def watch(send):
        def counted(sends, receives):
            transfer = send(sends, receives)
            is_from_node = sys._getframe(1).f_globals["__name__"] == "gossipsim.world.world"
            if transfer is not None and is_from_node and transport.meter.account == "algorithm":
                LEDGER["bytes"] += sum(tensor.nbytes for _, tensor in sends)
            return transfer

        return counted

    transport.begin = watch(type(transport).begin.__get__(transport))
    transport.lend = watch(type(transport).lend.__get__(transport))


def watch_server(mix):
    (node,) = mix.world.hosted

    def watch(name, count_messages):
        operation = getattr(mix, name)

        def counted(message, *args, **kwargs):
            data = message
            if isinstance(message, Compressed):
                data = message.rows if message.payloads is None else message.payloads.data
            count = count_messages(*args, **kwargs)
            result = operation(message, *args, **kwargs)
            if not callable(result):
                LEDGER["bytes"] += count * data.nbytes
                return result

            def finish():
                LEDGER["bytes"] += count * data.nbytes
                return result()

            return finish

        setattr(mix, name, counted)

    watch("from_server", lambda taking_part, *_, **__: int(taking_part[node]))
    watch("to_server", lambda taking_part, *_, **__: int(taking_part[node]))
    watch("begin_through_server", lambda taking_part, *_, **__: 2 * int(taking_part[node]))
    watch("merge", lambda *_, **__: 2 * (N - 1) / N)

    def count_rows(weights=None, collective=None):
        """A direct all-reduce sends a slice to each other node, twice. Otherwise each gets the whole row."""
        present = int(mix.present.sum())
        return int(mix.present[node]) * (present - 1) * (2 / present if collective == "direct" else 1)

    watch("average", count_rows)


def read_ledger(run):
    names = ("gradient_samples", "rounds", "bytes", "work")
    own = torch.tensor([[LEDGER[name] for name in names]], dtype=torch.float64)
    totals = run.nodes.world.all_gather(own, N).sum(0).tolist()
    return {f"ledger_{name}": total for name, total in zip(names, totals, strict=True)}


class Reader:
    def metrics(self, run):
        return read_ledger(run)


@pytest.fixture
def keep_ledger(monkeypatch):
    start = Algorithm.start

    def start_with_ledger(algorithm, nodes, personal, *, mixes_state, mix=None):
        if nodes.world.size == N:  # not in a dry run
            LEDGER.clear()
            watch_passes(nodes, note_pass)
            watch_transport(nodes.world.transport)
            watch_server(mix)
            algorithm = replace(algorithm, strategy=CountedRounds(algorithm.strategy))
        return start(algorithm, nodes, personal, mixes_state=mixes_state, mix=mix)

    monkeypatch.setattr(Algorithm, "start", start_with_ledger)
    monkeypatch.syspath_prepend(PAPERS_FOLDER)


SETTINGS = {
    "plain": {},
    "overlap": {"links": {"overlap": True}},
    "personal": {"personal": ["bias"]},
    "absent": {"links": {"absences": [{"nodes": [SLOW_NODE], "leave": 1, "back": 2}]}},
}
METHODS = {
    **dict.fromkeys(["LocalThenGossip", "GT-SARAH", "Chebyshev", "AD-PSGD", "RelaySGD", "Teleportation"], "plain"),
    **dict.fromkeys(["Scaffnew, server", "FedAvg, local epochs", "DstoFW", "NGC", "ZerothOrderHDO"], "plain"),
    **dict.fromkeys(["LocalAndGossip", "GT-diging", "stale gossip", "DiLoCo, graph"], "overlap"),
    **dict.fromkeys(["push-sum", "DiLoCo, NAdam", "HyperGradientPush"], "personal"),
    **dict.fromkeys(["3 local steps", "GT-momentum", "AllReduce", "SCAFFOLD"], "absent"),
}
"""Method -> its setting. They differ in how they compute, send or wait."""

COMPRESSING = {"PowerSGD": "plain", "FedFW": "plain", "streaming DiLoCo": "overlap", "CHOCO, mix first": "personal"}


def build_cell(method, setting):
    settings = dict(SETTINGS[setting])
    seconds = [float(node == SLOW_NODE) for node in range(N)]
    if method == "AD-PSGD":  # nodes that need no time would take all events
        seconds = [1.0] * N
    links = {"compute": spec("gossipsim.network.PerNode", values=seconds)} | settings.pop("links", {})
    return build_experiment(method, links=links, callbacks=[{"class": f"{__name__}.Reader"}], **settings)


@pytest.mark.slow(only=["True"])
@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.usefixtures("keep_ledger")
def test_records_equal_the_ledger(compresses, tmp_path, monkeypatch):
    """The methods are the cells of one job."""
    if compresses:  # through shared memory, their messages travel decoded
        monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    methods = COMPRESSING if compresses else METHODS
    cells = [build_cell(method, setting) for method, setting in methods.items()]
    columns = {
        "strategy": [cell["strategy"] for cell in cells],
        "optimizer": [cell["tasks"][0]["optimizers"][0] for cell in cells],
        "network.links": [cell["network"]["links"] for cell in cells],
        "trainer.params.personal": [cell["trainer"]["params"].get("personal") for cell in cells],
    }
    runs = gs.run(cells[0] | {"zip": columns}, processes=N, workflow=tmp_path).runs
    for method, run in zip(methods, runs, strict=True):
        assert run.status == "complete", (method, run.error)
        for record in run.history[1:]:
            recorded = [record[name] for name in ("sample_gradients", "round", "bytes_sent", "sim_time")]
            ledger = [record[f"ledger_{name}"] for name in ("gradient_samples", "rounds", "bytes", "work")]
            if record.get("within_round") and "streaming" in method:  # its messages count when they arrive
                del recorded[2], ledger[2]
            assert recorded == pytest.approx(ledger, rel=1e-12), (method, record["step"])
