"""Common slips get a message that leads to the remedy."""

import itertools
import json
import re
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.spec.config import plan
from tests.helpers import config

DATA = torch.eye(4), torch.arange(4) % 2
INPUTS, LABELS = torch.eye(3).repeat(8, 1), torch.arange(24) % 3


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build_model():
    return nn.Linear(4, 2)


def train(model=build_model, data=DATA, **options):
    return gs.train(model, data, nodes=2, steps=1, batch_size=None, engine="loop", **options)


@pytest.mark.filterwarnings("ignore:.*cannot be identified")
def test_an_object_that_python_cannot_copy_works_as_a_class():
    class Counting(gs.strategies.LocalThenGossip):
        def __init__(self):
            super().__init__()
            self.rounds = itertools.count()

    with pytest.raises(gs.ConfigError, match=r"copies of this Counting.*itertools\.count.*pass its class"):
        train(strategy=Counting())
    assert train(strategy=Counting).runs[0].status == "complete"


def read_refusal(model="MLP", optimizers=("SGD",), params=(), **keys):
    tasks = [{"task": "DigitsSupervisedTask", "models": [model], "optimizers": list(optimizers)}]
    trainer = {"class": "SupervisedTrainer", "params": {"steps": 1, **dict(params)}}
    with pytest.raises(gs.ConfigError) as refusal:
        plan({"name": "slip", "tasks": tasks, "trainer": trainer, **keys})
    return str(refusal.value)


def test_parameter_of_another_part_is_preferred_to_a_similar_one():
    assert "did you mean 'strategy.params.local_steps'" in read_refusal(params={"local_steps": 4})
    assert "did you mean 'local_eval'" in read_refusal(params={"local_evals": 4})


def test_missing_module_is_not_guessed_among_all_installed_ones():
    message = read_refusal("net.Net")
    assert "working directory" in message
    assert "did you mean" not in message
    assert "did you mean 'gossipsim.models.MLP'" in read_refusal("net.MLP")


@pytest.mark.parametrize(
    ("topology", "remedy"),
    [("nx.cycle_graph", "'networkx.cycle_graph'"), ("networkx.grid_2d_graph", "use gossipsim.network.grid")],
)
def test_slip_with_networkx_gets_its_remedy(topology, remedy):
    assert remedy in read_refusal(network={"nodes": 4, "topology": topology})


def test_list_of_graphs_in_a_file_leads_to_the_grid():
    Path("slip.json").write_text(json.dumps(config(topology=["ring", "star"])))
    with pytest.raises(gs.ConfigError, match='list them in "grid"'):
        plan("slip.json")


def test_header_explains_a_single_seed():
    assert "--seeds 0:5" in plan(config(), seeds=[5]).notes.pop()
    assert not plan(config(seeds=[5]), seeds=[0]).notes


def list_warnings(optimizer, **keys):
    planned = plan(config("DigitsSupervisedTask", "LogisticRegression", optimizer, **keys))
    return list(map(str, preflight(planned).warnings))


def test_accuracy_in_percent_is_pointed_out():
    (warning,) = list_warnings("Adam", targets={"test_accuracy": 90, "val_accuracy": 1, "test_loss": 2})
    assert warning.endswith("for 90%, write 0.9")


def report_percent(run):
    return {"accuracy": 95}


def step_in_percent(model, batch):
    return {"loss": model(batch[0]).square().mean(), "accuracy": 95}


@pytest.mark.slow
@pytest.mark.filterwarnings("error:.*never reaches")
@pytest.mark.parametrize(
    ("metric", "source"),
    [("accuracy", {"callbacks": [report_percent]}), ("test_accuracy", {"training_step": step_in_percent})],
)
def test_own_accuracy_may_be_in_percent(metric, source):
    data = torch.eye(4), torch.arange(4) % 2
    results = gs.train(torch.nn.Linear(4, 2), data, test=data, nodes=1, engine="loop", until={metric: 90}, **source)
    assert results.runs[0].value(metric) == 95


def test_frank_wolfe_on_random_shards_warns_only_for_full_batches():
    optimizer = {"class": "FrankWolfe", "params": {"constraint": {"class": "L2", "params": {"radius": 10}}}}
    (warning,) = list_warnings(optimizer, strategy="LocalThenGossip", grid={"trainer.params.batch_size": [8, None]})
    assert "converges to the wrong point" in warning
    assert warning.endswith("(only for batch_size=null)")


class LossPerSample(gs.tasks.DigitsSupervisedTask):
    def loss_fn(self, logits, labels):
        return nn.functional.cross_entropy(logits, labels, reduction="none")


def test_loss_per_sample_is_named():
    with pytest.raises(gs.ConfigError, match="loss_fn must return one number"):
        train("LogisticRegression", LossPerSample)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [({"optimizer": ["Muon", "AdamW"]}, "gs.optim.Muon"), ({"mixing": [np.eye(2), np.eye(2)]}, r"matrix\(round\)")],
)
def test_list_for_one_run_gets_its_own_remedy(options, remedy):
    with pytest.raises(gs.ConfigError, match=remedy):
        train(**options)


def test_site_files_count_from_zero():
    for site in (1, 2):
        Path(f"site_{site}.csv").write_text("x,label\n0.5,0\n1.5,1\n")
    with pytest.raises(gs.ConfigError, match="count from 0"):
        train("MLP", "site_{node}.csv")


@pytest.mark.slow
@pytest.mark.parametrize("is_module", [True, False])
def test_independent_start_of_a_finished_model_warns(is_module):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(build_model() if is_module else build_model, overrides={"trainer.params.init": "independent"})
    assert any("same weights" in str(each.message) for each in caught) == is_module


@pytest.mark.slow
def test_given_starts_may_be_equal_on_the_first_nodes(recwarn):
    gs.minimize(
        lambda x: x.square().sum(), gs.per_node([torch.zeros(1), torch.zeros(1), torch.ones(1)]), lr=0.1, steps=1
    )
    assert not any("same weights" in str(each.message) for each in recwarn)


def constrain(constraint: Any) -> dict[str, Any]:
    return {"class": "StochasticFrankWolfe", "params": {"constraint": constraint}}


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ({"learning_rate": 0.1}, "did you mean 'lr'?"),
        ({"momentum": 0.5}, 'overrides={"optimizer.params.momentum": ...}'),
        ({"local_steps": 5}, 'overrides={"strategy.params.local_steps": ...}'),
        ({"lr": [0.1, 0.2]}, "gs.sweep("),
        ({"nodes": [2, 4]}, "gs.sweep("),
        ({"strategy": ["FedAvg", "DSGD"]}, "gs.sweep("),
        ({"optimizer": ["SGD", "Adam"]}, "gs.sweep("),
        ({"partition": ["IID", "Sorted"]}, "gs.sweep("),
        ({"topology": "cycle_graph"}, "write 'networkx.cycle_graph'"),
        ({"strategy": "FedAdam"}, "under DiLoCo"),
        ({"partition": "non-iid"}, " Dirichlet, "),
        ({"optimizer": constrain({"class": "L2Ball"})}, " L2, "),
        ({"optimizer": constrain("L2Ball")}, " L2, "),
        ({"optimizer": {"class": "SGD", "lr": 0.1}}, '"params": {"lr": ...}'),
        ({"loss": "cross_entropy"}, "torch.nn.functional.cross_entropy"),
        ({"metrics": ["accuracy"]}, "expected a dict such as"),
        ({"train": (INPUTS, LABELS + 1)}, "subtract 1"),
        ({"model": nn.Linear(3, 2)}, "give the model 3 outputs"),
    ],
)
def test_slip_in_a_call_gets_one_line_with_its_remedy(arguments: dict[str, Any], remedy: str) -> None:
    with pytest.raises((gs.ConfigError, TypeError), match=re.escape(remedy)) as caught:
        gs.train(**{"model": nn.Linear(3, 3), "train": (INPUTS, LABELS)} | arguments)
    assert "\n" not in str(caught.value)


def test_inputs_and_targets_are_one_argument() -> None:
    with pytest.raises(TypeError, match=r"\(X, y\)"):
        gs.train(nn.Linear(3, 3), INPUTS, LABELS)


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [({"epochs": 3}, "'trainer.params.epochs'"), ({"network": {"nodes": [2, 4]}}, 'list them in "grid"')],
)
def test_slip_in_a_file_names_the_right_place(changes: dict[str, Any], remedy: str) -> None:
    with pytest.raises(gs.ConfigError, match=re.escape(remedy)):
        plan(config() | changes)


def test_slips_in_a_command_name_their_remedy() -> None:
    Path("train.py").write_text("import torch")
    assert "run it with python" in CliRunner().invoke(app, ["run", "train.py"]).output
    assert "network.nodes=16" in CliRunner().invoke(app, ["run", "quickstart", "--nodes", "4"]).output


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")
@pytest.mark.parametrize(("radius", "warns"), [(0.1, True), (1.5, False)])
def test_radius_that_crushes_a_network_suggests_automatic_ones(radius: float, warns: bool) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 12), nn.Linear(12, 3))  # its parameters have norms of about 2, 1.2, 1 and 0.3
    optimizer = constrain({"class": "L2", "params": {"radius": radius}})
    (run,) = gs.train(model, (INPUTS, LABELS), optimizer=optimizer, nodes=1, steps=1).runs
    assert run.summary["start_moved"] > 0
    assert any('the radius "auto*2" contains' in text for text in run.summary["warnings"]) == warns


def read_usage_error(*words):
    result = CliRunner().invoke(app, list(words))
    assert result.exit_code == 2, result.output
    return " ".join(re.sub(r"\x1b\[[\d;]*m|│", "", result.output).split())


@pytest.mark.parametrize("prefix", ["", "gossipsim.strategies."])
def test_suggestion_names_no_other_method(prefix):
    assert "did you mean 'GradientTracking'" in read_refusal(strategy=f"{prefix}DSGT")
    assert "did you mean 'SCAFFOLD'" in read_refusal(strategy=f"{prefix}Scafold")
    for name in ("FedAvgM", "FedProto", "SGD"):
        assert "did you mean" not in read_refusal(strategy=prefix + name)


def test_sweep_and_report_lead_to_their_forms():
    assert "did you mean 'grid'" in read_refusal(sweep={})
    with pytest.raises(TypeError, match="gossipsim report FOLDER"):
        train(report=True)


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("network.nodes=8", "--set network.nodes=8"),
        ("--set name=a network.nodes=8", "--set network.nodes=8"),
        ("--continue", "gossipsim run --resume"),
        ("--seeds 0 1 2", "--seeds 0,1,2"),
    ],
)
def test_wrong_usage_of_run_names_the_working_form(words, remedy):
    assert remedy in read_usage_error("run", "quickstart", *words.split())


@pytest.mark.parametrize("setting", ["network.topology=ring,star", "optimizer.params.lr=0.1,0.2"])
def test_values_with_commas_lead_to_a_sweep(setting):
    Path("a.json").write_text(json.dumps(config()))
    message = read_usage_error("run", "a.json", "--dry-run", "--set", setting)
    path, values = re.search(r"--set '(grid\..*?)=(.*?)'", message).groups()
    assert len(plan("a.json", overrides={path: json.loads(values)}).runs) == 2 * len(plan("a.json").runs)


@pytest.mark.slow
def test_slips_with_results_lead_to_their_remedies():
    results = train(name="study")
    with pytest.raises(ValueError, match=re.escape('targets={"train_loss": [5]}')):
        results.to_markdown(["steps_to_train_loss_5"])
    with pytest.raises(ValueError, match="target is not declared"):
        results.best("steps_to_train_loss_5")
    assert train(name="study", targets={"train_loss": [5]}).runs[0].value("steps_to_train_loss_5") == 0
    command = read_usage_error("export", "workflow/study", "-o", "model.pt").partition(": gossipsim ")[2]
    assert CliRunner().invoke(app, command).exit_code == 0
    assert Path("model/model.safetensors").exists()
    with pytest.raises(TypeError, match=re.escape('.set_yscale("log")')):
        results.plot(logy=True)


def test_name_or_file_of_an_experiment_leads_to_its_folder():
    Path("workflow/study").mkdir(parents=True)
    assert read_usage_error("report", "study").endswith("results: workflow/study")
    for text, ending in {
        '{"name": "study"}': "results: workflow/study",
        '{"name": "study", "workflow": "out"}': "creates: out",
        "{": "or its workflow",
    }.items():
        Path("a.json").write_text(text)
        assert read_usage_error("watch", "a.json").endswith(ending)
