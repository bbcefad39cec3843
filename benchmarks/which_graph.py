"""Predicted and real seconds of five cells of the study `which_graph`, on two kinds of links.

    python benchmarks/which_graph.py

Eight hosts are network namespaces with a torchrun each, which needs root and iproute2. They train the winners of SGD
for the seed 0. The prediction gets the measured seconds of a step without communication.
"""

from __future__ import annotations

import json
import runpy
import sys
import tempfile
from pathlib import Path
from typing import Any

import gossipsim as gs
from gossipsim.results import Results, Run

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.hosts.distant import DistantHosts

simulate_round = runpy.run_path(str(Path(__file__).parents[1] / "examples/which_graph.py"))["simulate_round"]

NODES = 8
MAX_SECONDS = 900

LINKS = {"long": (0.02, 12.5e6), "narrow": (0.002, 1.25e6)}
"""Latency in seconds, and bytes per second of each host."""

CELLS = (
    {"topology": "ring", "strategy": "gossip, 4 steps"},
    {"topology": "exponential", "strategy": "gossip, 4 steps"},
    {"topology": "one-peer", "strategy": "gossip, 4 steps"},
    {"topology": "one-peer", "strategy": "gossip, 1 step"},
    {"strategy": "all-reduce, 4 steps"},
)


def build_config(study: Results, stored: list[Run]) -> dict[str, Any]:
    """The stored runs, between two without communication. The first of these warms up."""
    specs = [run.spec for run in stored]
    alone = specs[0] | {"strategy": "LocalOnly"}
    specs = [alone, *specs, specs[2] | {"strategy": "LocalOnly"}]
    config = {name: study.config()[name] for name in ("name", "tasks", "partition")}
    config["tasks"][0]["optimizers"] = ["SGD"]
    config["trainer"] = alone["trainer"] | {"params": alone["trainer"]["params"] | {"eval_every": None}}
    config["zip"] = {
        "strategy": [spec["strategy"] for spec in specs],
        "optimizer": [spec["optimizer"] for spec in specs],
        "network.topology": [spec["network"]["topology"] for spec in specs],
    }
    return config | {"network": {"nodes": NODES}, "workflow": "workflow"}


def run_on_hosts(config: dict[str, Any], latency: float, rate: float, folder: Path) -> list[Run]:
    (folder / "c.json").write_text(json.dumps(config))
    with DistantHosts(NODES, latency, rate) as hosts, hosts.running(folder, MAX_SECONDS, ranks=1) as jobs:
        for job in jobs:
            output, _ = job.communicate(timeout=MAX_SECONDS)
            if job.returncode:
                raise RuntimeError(output)
    return list(gs.load(folder / "workflow").runs)


def main() -> None:
    study = gs.load("builtin:which_graph")
    stored = [study.winners.where(nodes=NODES, optimizer="SGD", seed=0, **cell).runs[0] for cell in CELLS]
    for name, (latency, rate) in LINKS.items():
        with tempfile.TemporaryDirectory() as folder:
            _, *runs, alone = run_on_hosts(build_config(study, stored), latency, rate, Path(folder))
            compute = alone.value("train_seconds") / alone.last["step"]
            links = gs.network.Links(latency=latency, uplink=rate, compute=compute)
            print(f"{name} links, {1000 * compute:.1f} ms per step: predicted s, real s, same parameters as stored")
            for cell, before, run in zip(CELLS, stored, runs, strict=True):
                predicted = before.last["round"] * simulate_round(before, links, collective="direct")
                is_same = run.summary["params_sha256"] == before.summary["params_sha256"]
                print(f"  {', '.join(cell.values()):30} {predicted:6.1f} {run.value('train_seconds'):6.1f}  {is_same}")


if __name__ == "__main__":
    main()
