"""Predicted and real seconds of the best gossip and the best mean of the study `equal_time`, on its even links.

    python benchmarks/which_graph.py

Eight hosts are network namespaces with a torchrun each, which needs root and iproute2. Each method takes the steps that
it had in the study. The prediction is a simulation of eight nodes, with the measured seconds of a step without
communication.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

import gossipsim as gs
from gossipsim.results import Cell, Results, Run

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.hosts.distant import DistantHosts

NODES = 8
LATENCY = 0.02
UPLINK = 12.5e6
MAX_SECONDS = 900


def choose_runs(study: Results) -> list[Run]:
    """A run of the best gossip and one of the best mean, by the nodes' validation accuracy."""
    cells = list(study.winners.where(links="even").cells)
    cells.sort(key=lambda cell: cell.statistics("local_val_accuracy_mean")[0], reverse=True)
    runs = [cell.runs[0] for cell in cells]
    gossip = next(run for run in runs if "all-reduce" not in run.labeled_values["strategy"])
    mean = next(run for run in runs if "all-reduce" in run.labeled_values["strategy"])
    return [gossip, mean]


def build_config(study: Results, run: Run) -> dict[str, Any]:
    """A stored run on fewer nodes, after the same steps without communication."""
    config = {name: study.config()[name] for name in ("name", "tasks", "trainer", "partition")}
    config["tasks"][0]["optimizers"] = [run.spec["optimizer"]]
    config["trainer"]["params"] |= {"budget": None, "steps": run.last["step"]}
    config["network"] = {"nodes": NODES, "topology": run.spec["network"]["topology"]}
    config["grid"] = {"strategy": ["LocalOnly", run.spec["strategy"]]}
    return config | {"seeds": [0, 1, 2], "workflow": "workflow"}


def run_on_hosts(config: dict[str, Any], folder: Path) -> Results:
    (folder / "c.json").write_text(json.dumps(config))
    with DistantHosts(NODES, LATENCY, UPLINK) as hosts, hosts.running(folder, MAX_SECONDS, ranks=1) as jobs:
        for job in jobs:
            output, _ = job.communicate(timeout=MAX_SECONDS)
            if job.returncode:
                raise RuntimeError(output)
    return gs.load(folder / "workflow")


def simulate(config: dict[str, Any], compute: float, folder: Path) -> Run:
    links = {"class": "Links", "params": {"latency": LATENCY, "uplink": UPLINK, "compute": compute}}
    overrides = {"network.links": links, "seeds": [0]}
    return gs.run(config, overrides=overrides, workflow=folder / "simulated", processes=1).runs[-1]


def get_median_seconds(cell: Cell) -> float:
    return median(run.value("train_seconds") for run in cell.runs)


def main() -> None:
    study = gs.load("builtin:equal_time")
    for stored in choose_runs(study):
        config = build_config(study, stored)
        with tempfile.TemporaryDirectory() as folder:
            alone, real = run_on_hosts(config, Path(folder)).cells
            compute = get_median_seconds(alone) / stored.last["step"]
            simulated = simulate(config, compute, Path(folder))
            is_same = simulated.summary["params_sha256"] == real.runs[0].summary["params_sha256"]
            print(f"{stored.labeled_values['strategy']}, {stored.labels['optimizer']}")
            print(f"  {stored.last['step']} steps of {1000 * compute:.1f} ms, same parameters: {is_same}")
            print(f"  predicted {simulated.last['sim_time']:.1f} s, real {get_median_seconds(real):.1f} s")


if __name__ == "__main__":
    main()
