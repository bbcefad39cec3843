"""Every bad input: one clear line with its place, exit code 2, no traceback, nothing written."""

from __future__ import annotations

import resource
import sys
from typing import Any

import pytest

from tests.cli.conftest import Workplace
from tests.helpers import DIGITS, FULL_BATCHES, QUADRATIC, SGD, config, with_params

TRACKING = "gossipsim.strategies.GradientTracking"


def _network(**changes: Any) -> dict[str, Any]:
    return {"network": config()["network"] | changes}


# (configuration, a text on the line that is named, what the one line says after "c.json:LINE: ")
MISTAKES = {
    "unknown key": (
        config(strtegy=TRACKING),
        '"strtegy"',
        "strtegy: unknown key (did you mean 'strategy'?)",
    ),
    "unknown trainer param": (
        config(trainer=FULL_BATCHES | {"epcohs": 3}),
        '"epcohs"',
        "trainer.params.epcohs: gossipsim.trainers.SupervisedTrainer takes no 'epcohs' (did you mean 'epochs'?)",
    ),
    "unknown optimizer param": (
        config(optimizer=with_params(SGD, momentun=0.9)),
        '"momentun"',
        "tasks[0].optimizers[0].params.momentun: torch.optim.SGD takes no 'momentun' (did you mean 'momentum'?)",
    ),
    "string for a number": (
        config(**_network(nodes="8")),
        '"nodes"',
        'network.nodes: expected an integer, got "8" (a string)',
    ),
    "bool for a number": (
        config(trainer=FULL_BATCHES | {"steps": True}),
        '"steps"',
        "trainer.params.steps: expected an integer >= 1 or null, got true",
    ),
    "misspelt class": (
        config(optimizer="torch.optim.SDG"),
        "torch.optim.SDG",
        "tasks[0].optimizers[0]: 'torch.optim' has no 'SDG' (did you mean 'SGD'?)",
    ),
    "misspelt module": (
        config(model="gossipsim.modles.Vector"),
        "gossipsim.modles.Vector",
        "tasks[0].models[0]: 'gossipsim' has no 'modles' (did you mean 'models'?)",
    ),
    "misspelt user module": (
        config(model="mien.GivesUp"),
        "mien.GivesUp",
        "tasks[0].models[0]: no module 'mien' (did you mean 'mine'?)",
    ),
    "no nodes": (config(**_network(nodes=0)), '"nodes"', "network.nodes: expected an integer >= 1, got 0"),
    "negative nodes": (config(**_network(nodes=-4)), '"nodes"', "network.nodes: expected an integer >= 1, got -4"),
    "disconnected graph": (
        config(**_network(topology="networkx.empty_graph")),
        "networkx.empty_graph",
        "network.topology: networkx.empty_graph with 4 nodes is not connected",
    ),
    "graph of another size": (
        config(**_network(topology="networkx.star_graph")),
        "networkx.star_graph",
        "network.topology: networkx.star_graph has 5 nodes but network.nodes is 4; use gossipsim.network.star",
    ),
    "graph that cannot be": (
        config(**_network(nodes=5, topology={"class": "networkx.random_regular_graph", "params": {"d": 3}})),
        '"topology"',
        "network.topology: networkx.random_regular_graph: NetworkXError: n * d must be even",
    ),
    "no graph at all": (
        config(**_network(topology="mine.NotAGraph")),
        "mine.NotAGraph",
        "network.topology: mine.NotAGraph: graph(0) must be a networkx graph, got int",
    ),
    "weights that do not suit the strategy": (
        config(strategy=TRACKING, **_network(topology="gossipsim.network.star", weights="gossipsim.network.Uniform")),
        '"weights"',
        "network.weights: gossipsim.network.Uniform on gossipsim.network.star with 4 nodes is not doubly stochastic",
    ),
    "weights of another size": (
        config(**_network(weights="mine.too_small"), seeds=[0, 1]),
        '"weights"',
        "network.weights: mine.too_small on gossipsim.network.ring with 4 nodes: W must have shape (4, 4), got (3, 3)",
    ),
    "empty shard": (
        config(
            DIGITS,
            "gossipsim.models.LogisticRegression",
            partition={"class": "gossipsim.data.Dirichlet", "params": {"alpha": 0.01}},
            **_network(nodes=64),
        ),
        '"partition"',
        "partition: node 1 has no training samples (Dirichlet(alpha=0.01",
    ),
    "rejected value": (
        config(optimizer=with_params(SGD, lr=-1)),
        '"torch.optim.SGD"',
        "tasks[0].optimizers[0]: torch.optim.SGD: Invalid learning rate: -1",
    ),
    "closure with a corrected direction": (
        config(optimizer="torch.optim.LBFGS", strategy=TRACKING),
        "torch.optim.LBFGS",
        "tasks[0].optimizers[0]: torch.optim.LBFGS re-evaluates the gradient",
    ),
    "parameters that an optimizer refuses": (
        config(DIGITS, "gossipsim.models.MLP", "torch.optim.Muon"),
        "torch.optim.Muon",
        "tasks[0].optimizers[0]: torch.optim.Muon: Muon only supports 2D parameters",
    ),
    "schedule that needs a metric": (
        config(
            optimizer=SGD
            | {"schedule": {"class": "torch.optim.lr_scheduler.ReduceLROnPlateau", "params": {"mode": "max"}}}
        ),
        '"schedule"',
        "tasks[0].optimizers[0].schedule: val_accuracy is watched, but there is no val set",
    ),
    "model that does not fit the data": (
        config(DIGITS, "gossipsim.models.Vector"),
        "gossipsim.models.Vector",
        "tasks[0].models[0]: gossipsim.models.Vector does not fit gossipsim.tasks.DigitsSupervisedTask",
    ),
    "model that does not fit the theory": (
        config(QUADRATIC, "gossipsim.models.MLP"),
        "gossipsim.models.MLP",
        "tasks[0].models[0]: gossipsim.models.MLP has 897 parameters, but the optimum of "
        "gossipsim.tasks.QuadraticTask has 5; use gossipsim.models.Vector",
    ),
    "unknown field of the log": (
        config(trainer=FULL_BATCHES | {"log": {"consnsus": 5}}),
        '"log"',
        "trainer.params.log: gossipsim.trainers.SupervisedTrainer: log: unknown field 'consnsus'; known are",
    ),
    "strategy without a round": (
        config(strategy="mine.NoRound"),
        "mine.NoRound",
        "strategy: 'mine.NoRound' cannot be a strategy: it has no method round",
    ),
    "missing task directory": (
        config(task_dirs=["tasks/digist"]),
        "tasks/digist",
        "task_dirs[0]: no such directory: looked for ",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_config_error_is_one_line_with_its_location(mistake: str, place: Workplace) -> None:
    content, marker, message = MISTAKES[mistake]
    (line,) = place.refused(content)
    number = place.line(marker) - (mistake == "rejected value")  # the object begins on the line before its class
    assert line.startswith(f"c.json:{number}: {message}")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", ":1: not valid JSON: the file ends too early"),
        ('{"name": "x",\n "seeds": [1', ":2: not valid JSON: the file ends too early"),
        ('{"name": "x"} y', ":1: not valid JSON: Extra data at 'y'"),
        ("[]", ":1: an experiment is a JSON object, got [] (a list)"),
    ],
)
def test_invalid_json_is_refused(text: str, expected: str, place: Workplace) -> None:
    assert place.refused(text) == [f"c.json{expected}"]


def test_json_errors_are_reported_with_other_errors(place: Workplace) -> None:
    text = """{
 "name": "small",
 "name": "other",
 "tasks": [{"task": "gossipsim.tasks.QuadraticTask", "models": ["gossipsim.models.Vector"],
            "optimizers": [{"class": "torch.optim.SGD", "params": {"lr": NaN}}]}],
 "network": {"nodes": 0}
}"""
    assert place.refused(text) == [
        "c.json:3: name: duplicate key; the first is on line 2",
        "c.json:5: tasks[0].optimizers[0].params.lr: expected a finite number, got nan",
        "c.json:6: network.nodes: expected an integer >= 1, got 0",
    ]


def test_missing_file_is_refused(place: Workplace) -> None:
    place.write("experiment.json", config())
    outcome = place.call("run", "experimnet.json")
    assert (outcome.code, outcome.out) == (2, "")
    looked = place.folder / "experimnet.json"
    (line,) = outcome.errors
    assert line == f"experimnet.json: no such file: looked for {looked} (did you mean 'experiment.json'?)"


def test_errors_of_all_files_are_reported_sorted(place: Workplace) -> None:
    place.write("tasks/a/models.json", ["gossipsim.models.Vector"])
    place.write("tasks/a/optimizers.json", '[\n {"class": "torch.optim.SGD",\n  "params": {"lrr": 1}}\n]')
    place.write("tasks/b/task.json", '{"class": "gossipsim.tasks.QuadraticTsk"}')
    place.write("tasks/b/models.json", '["gossipsim.models.Vector",]')
    place.write("tasks/b/optimizers.json", '["torch.optim.SGD"]')
    lines = place.refused('{"name": "x",\n "sedes": [1],\n "task_dirs": ["tasks/a",\n  "tasks/b"]}')
    assert [line.partition(": ")[0] for line in lines] == [
        "c.json:2",
        "c.json:3",
        "tasks/a/optimizers.json:3",
        "tasks/b/models.json:1",
        "tasks/b/task.json:1",
    ]
    assert "did you mean 'seeds'?" in lines[0]
    assert "task_dirs[0]: no task.json in tasks/a" in lines[1]
    assert "did you mean 'lr'?" in lines[2]
    assert "did you mean 'QuadraticTask'?" in lines[4]


def test_build_errors_are_reported_together_and_sorted(place: Workplace) -> None:
    content = config(
        optimizer=with_params(SGD, lr=-1),
        trainer=FULL_BATCHES | {"precision": "bf16"},
        seeds=[0, 1, 2],
        **_network(topology="networkx.empty_graph"),
    )
    content["tasks"][0]["models"].append("gossipsim.models.MLP")
    lines = place.refused(content)
    numbers = [int(line.split(":")[1]) for line in lines]
    assert numbers == sorted(numbers)
    assert [line.split(": ")[1] for line in lines] == [
        "tasks[0].models[1]",
        "tasks[0].optimizers[0]",
        "trainer.params.precision",
        "network.topology",
    ]


def test_an_error_in_a_task_directory_names_its_file(place: Workplace) -> None:
    place.write("tasks/a/task.json", QUADRATIC)
    place.write("tasks/a/models.json", ["gossipsim.models.Vector"])
    place.write("tasks/a/optimizers.json", [SGD, with_params(SGD, lr=-2)])
    content = {key: value for key, value in config(task_dirs=["tasks/a"]).items() if key != "tasks"}
    (line,) = place.refused(content)
    number = [
        i
        for i, text in enumerate((place.folder / "tasks/a/optimizers.json").read_text().splitlines(), 1)
        if "torch.optim.SGD" in text
    ][1] - 1
    assert line == f"tasks/a/optimizers.json:{number}: [1]: torch.optim.SGD: Invalid learning rate: -2"


def test_a_swept_mistake_names_the_entry_of_the_grid(place: Workplace) -> None:
    (line,) = place.refused(config(grid={"network.topology": ["gossipsim.network.ring", "networkx.empty_graph"]}))
    assert line.startswith(f'c.json:{place.line("networkx.empty_graph")}: grid["network.topology"][1]: networkx.empty')


@pytest.mark.parametrize("processes", [5, 64])
def test_too_many_processes_are_refused(processes: int, place: Workplace) -> None:
    lines = place.refused(config(), processes=processes)
    problem = f"--processes {processes} does not fit 4 nodes, because each process needs at least one node"
    assert lines == [f"{problem}; use at most 4, or raise network.nodes"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (
            ["--set", "trainer.params.stpes=3"],
            "--set trainer.params.stpes: gossipsim.trainers.SupervisedTrainer takes no",
        ),
        (["--set", "trainer.params.merge=False"], "--set trainer.params.merge: False is not JSON; write false"),
        (["--set", "trainer.params.steps=NaN"], "--set trainer.params.steps: expected a finite number, got nan"),
        (["--set", "trainer.params.steps"], "--set trainer.params.steps: expected path=value"),
        (["--set", "netwrok.nodes=8"], "--set netwrok.nodes: unknown key 'netwrok' (did you mean 'network'?)"),
        (["--set", "epochs=3"], "--set epochs: unknown key 'epochs' (did you mean 'trainer.params.epochs'?)"),
        (["--set", "lr=3"], "--set lr: unknown key 'lr' (did you mean 'optimizer.params.lr'?)"),
        (["--set", "nodes=3"], "--set nodes: unknown key 'nodes' (did you mean 'network.nodes'?)"),
        (["--set", "network.topology=stra"], "--set network.topology: 'stra' "),
        (["--set", "optimizer=SDG"], "--set optimizer: 'SDG' "),
        (["--seeds", "5:5"], "--seeds 5:5: contains no seed"),
        (["--seeds", "x"], "--seeds x: expected 0:5 (0 to 4), 1,7 or 3"),
        (["--seeds", "²"], "--seeds ²: expected 0:5 (0 to 4), 1,7 or 3"),
        (["--seeds", "0:1000000000000"], "--seeds 0:1000000000000: more than 100000 runs"),
        (["--seeds", "1,1"], "--seeds: duplicate value 1"),
        (["--processes", "some"], "--processes some: expected auto, nodes or a positive number"),
        (["--processes", "0"], "--processes 0: expected auto, nodes or a positive number"),
        (["--exp-id", "7"], "--exp-id 7: wf/exp_0007 does not exist (existing experiments: none)"),
        (["--exp-id", "7", "--new"], "--exp-id and --new are mutually exclusive"),
        (
            ["--device", "gpu"],
            '--set trainer.params.device: gossipsim.trainers.SupervisedTrainer: device must be "cpu"',
        ),
        (["--config", "c.json"], "expected an experiment file"),
        (["--workflow", "mine.py"], "mine.py: cannot be written (File exists): move the existing file or folder"),
    ],
)
def test_invalid_options_are_refused(arguments: list[str], expected: str, place: Workplace) -> None:
    (line,) = place.refused(config(), *arguments)
    assert line.startswith(expected)


def test_missing_gpu_is_refused(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipsim.world.gpus.count_gpus", lambda: 0)
    (line,) = place.refused(config(), "--device", "cuda")
    assert line.endswith("no GPU found on this machine; use --device cpu")
    monkeypatch.setattr("gossipsim.world.gpus.count_gpus", lambda: 1)
    (line,) = place.refused(config(), "--device", "cuda", processes=4)
    assert "cuda with 4 processes needs 4 GPUs, this machine has 1; use --processes 1" in line


def test_too_many_torchrun_ranks_are_refused(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"TORCHELASTIC_RUN_ID": "x", "WORLD_SIZE": "8", "RANK": "0"}.items():
        monkeypatch.setenv(name, value)
    assert place.refused(config()) == [
        "torchrun started 8 processes for 4 nodes; set network.nodes to 8 or more, or lower --nproc_per_node"
    ]


@pytest.mark.slow
def test_self_loops_and_unusual_optimizers_are_accepted(place: Workplace) -> None:
    """Near misses: LBFGS where its closure can be had, and a graph with a self-loop."""
    outcome = place.run(config(optimizer="torch.optim.LBFGS", **_network(topology="mine.path_with_self_loops")))
    assert outcome.code == 0, outcome
    assert [record["status"] for record in place.records()] == ["complete"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux says how much memory there is")
@pytest.mark.parametrize("dim", [10**8, 10**15])
def test_config_too_large_for_memory_is_refused(place: Workplace, monkeypatch: pytest.MonkeyPatch, dim: int) -> None:
    """As if 400 MB were free; afterwards there is no limit."""
    monkeypatch.setattr("gossipsim.world.memory_budget.MAX_MEMORY_PERCENT", 1)
    before = resource.getrlimit(resource.RLIMIT_DATA)
    model = {"class": "gossipsim.models.MLP", "params": {"hidden": [dim]}}
    (line,) = place.refused(config(DIGITS, model))
    assert line.startswith(f"c.json:{place.line('gossipsim.models.MLP') - 1}: tasks[0].models[0]: ")
    assert "memory" in line
    assert resource.getrlimit(resource.RLIMIT_DATA) == before
