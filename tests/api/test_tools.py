"""Inside the user's tools: handles in callbacks, Optuna, Hydra's containers and trackers, with the real libraries."""

import json
import logging
import multiprocessing
import os
import runpy
import shutil
import sys
import threading
import types
import warnings
from collections import UserList, deque
from functools import partial
from pathlib import Path

import pandas as pd
import pytest
import torch
from omegaconf import OmegaConf
from tqdm import tqdm

import gossipsim as gs
from gossipsim.spec.introspection.identity import identify_object
from gossipsim.spec.objects.handles import is_handle
from gossipsim.spec.plain import to_plain
from tests import warm
from tests.api.small import X, Y, net, train, warnings_of
from tests.helpers import config

EXAMPLES = Path(__file__).parents[2] / "examples" / "tools"


def read_scalars(folder, tag):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    return [(event.step, event.value) for event in EventAccumulator(str(folder)).Reload().Scalars(tag)]


def list_statuses():
    return [json.loads(path.read_text())["status"] for path in sorted(Path().glob("workflow/**/run.json"))]


def test_handles_hold_what_cannot_be_pickled(tmp_path):
    import optuna

    with open(tmp_path / "log", "w") as file, tqdm(file=file) as bar:
        assert all(map(is_handle, [file, bar, threading.Lock(), optuna.create_study().ask()]))
    with_logger = pd.Series([1.0])
    with_logger.attrs["logger"] = logging.getLogger()
    assert not any(map(is_handle, [Path("a"), with_logger, logging.getLogger(), (k for k in range(3))]))


class Report:
    def __init__(self, trial):
        self.trial = trial

    def on_evaluation(self, run, record):
        import optuna

        self.trial.report(record["train_loss"], run.step)
        if self.trial.should_prune():
            raise optuna.TrialPruned


@pytest.mark.slow
def test_trial_gets_the_reports_and_is_pruned(capsys):
    import optuna

    runs = []

    def objective(trial):
        runs.append(train(lr=[0.3, 1e-4][trial.number], callbacks=[Report(trial)], engine="loop"))
        return runs[-1].last["train_loss"]

    study = optuna.create_study(pruner=optuna.pruners.PercentilePruner(50, n_startup_trials=1, n_warmup_steps=1))
    study.optimize(objective, n_trials=2)
    complete, pruned = study.trials
    assert complete.intermediate_values == {record["step"]: record["train_loss"] for record in runs[0].history}
    assert (pruned.state.name, [*pruned.intermediate_values]) == ("PRUNED", [0, 1])
    assert list_statuses() == ["complete", "interrupted"]
    printed = "".join(capsys.readouterr())
    assert "Traceback" not in printed
    assert "failed" not in printed


class Write:
    def __init__(self, file):
        self.files = {"log": file}
        self.count = 0

    def on_evaluation(self, run, record):
        self.count += 1
        print(os.getpid(), run.seed, run.labels["optimizer"], self.count, file=self.files["log"])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*cannot be identified")
@pytest.mark.parametrize("layout", [{"processes": 2}, {"jobs": 2}])
def test_runs_share_a_handle_in_this_process_but_not_their_state(layout):
    arguments = {"nodes": 2, "epochs": 1, "seeds": [0, 7], "optimizer": "Adam", "engine": "loop"}
    with open("log", "w") as file, pytest.warns(gs.ExperimentWarning, match="no effect: a callback holds a TextIOW"):
        gs.train(net, (X, Y), callbacks=[Write(file)], **arguments, **layout)
    assert Path("log").read_text().splitlines() == [f"{os.getpid()} {s} Adam {n}" for s in (0, 7) for n in (1, 2)]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*cannot be identified")
def test_queue_of_multiprocessing_keeps_the_ranks():
    queue = multiprocessing.get_context("fork").SimpleQueue()
    train(nodes=2, epochs=1, processes=2, eval_every=None, callbacks=[lambda run: queue.put(os.getpid())])
    assert len({queue.get() for _ in range(4)} - {os.getpid()}) == 2


@pytest.mark.slow
def test_writer_gets_the_scalars_of_a_function():
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter("logs") as writer, pytest.warns(UserWarning, match="SummaryWriter, which holds a lock: it"):
        train(nodes=2, processes=2, callbacks=[lambda run: writer.add_scalar("seed", run.seed, run.step)], seeds=[5])
    assert read_scalars("logs", "seed") == [(step, 5) for step in range(4)]


def minimize(**options):
    return gs.minimize([lambda x: (x - 1).square().sum()], torch.zeros(2), lr=0.1, steps=3, eval_every=1, **options)


def run_file(**options):
    return gs.run(config(), overrides={"trainer.params.engine": "loop"}, **options)


@pytest.mark.slow
@pytest.mark.parametrize("call", [partial(gs.train, net, (X, Y), nodes=2, epochs=2), minimize, run_file])
def test_tensorboard_has_the_history(call, capsys):
    results = call(track="tensorboard")
    run = results.runs[0]
    folder = results.directory / "tensorboard" / run.directory.relative_to(results.directory / "runs")
    expected = [(record["step"], pytest.approx(record["train_loss"])) for record in run.history]
    assert read_scalars(folder, "history/train_loss") == expected
    call(track=["tensorboard"], resume=True)
    assert "which are not tracked" in capsys.readouterr().out


@pytest.mark.parametrize(("track", "message"), [("board", 'track="board": expected tensorboard'), (True, "got True")])
def test_unknown_tracker_is_refused(track, message):
    for call in (train, run_file):
        with pytest.raises(gs.ConfigError, match=message):
            call(track=track)


def test_containers_become_lists_and_dicts():
    cfg = OmegaConf.create({"width": 4, "model": {"hidden": [8, "${width}"]}})
    given = {"model": cfg.model, "pair": (UserList([1, UserList(["a"])]), types.MappingProxyType({"k": None}))}
    assert repr(to_plain(given)) == "{'model': {'hidden': [8, 4]}, 'pair': ([1, ['a']], {'k': None})}"


def test_data_and_logs_stay_the_same_objects():
    given = {"train": UserList([1, 2]), "samples": UserList([(X[0], 1)]), "log": deque(), "lists": [[1], {"a": []}]}
    assert to_plain(given) is given


@pytest.mark.parametrize(("value", "message"), [("???", "Missing mandatory"), ("${absent}", "Interpolation key")])
def test_unresolved_setting_is_named(value, message):
    cfg = OmegaConf.create({"seeds": [0], "model": {"hidden": [value]}})
    with pytest.raises(gs.ConfigError, match=rf"model.hidden\[0\]: {message}"):
        train(personal=cfg.model.hidden)
    with pytest.raises(gs.ConfigError, match=rf"model.hidden\[0\]: {message}"):
        train(partial(gs.models.MLP, hidden=cfg.model.hidden))


SETTINGS = {
    "personal": ["2.*"],
    "betas": [0.8, "${decay}"],
    "byzantine": {"nodes": [1], "attack": "sign_flip"},
    "absences": [{"nodes": [2], "leave": 1, "back": 2}],
    "phases": [[0, "ring"], [1, "complete"]],
    "rates": [0.01],
    "seeds": [3],
    "until": {"train_loss": 0.001},
    "decay": 0.9,
}


def train_with(cfg):
    return train(
        nodes=4,
        epochs=2,
        engine="loop",
        optimizer=partial(torch.optim.Adam, betas=cfg["betas"]),
        lr=gs.sweep(*cfg["rates"]),
        topology=gs.network.Schedule(cfg["phases"]),
        links=gs.network.Links(absences=cfg["absences"]),
        **{name: cfg[name] for name in ("personal", "byzantine", "seeds", "until")},
    )


@pytest.mark.slow
def test_key_is_that_of_the_plain_values():
    cfg = OmegaConf.create(SETTINGS)
    assert train_with(cfg).key == train_with(OmegaConf.to_container(cfg, resolve=True)).key


def test_built_in_parts_take_lists_of_hydra():
    cfg = OmegaConf.create({"hidden": [3, 2], "groups": [[0, 1], [2]]})
    assert identify_object(gs.optim.constraints.GroupL1(1.0, cfg.groups)) == identify_object(
        gs.optim.constraints.GroupL1(1.0, [[0, 1], [2]])
    )
    assert sum(p.numel() for p in gs.models.MLP((4,), 2, hidden=cfg.hidden).parameters()) == 15 + 8 + 6


def test_own_loop_takes_a_strategy_from_hydra():
    cfg = OmegaConf.create({"period": 3, "strategy": {"class": "LocalSGD", "params": {"local_steps": "${period}"}}})

    def describe(strategy):
        model = net()
        with gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1), strategy=strategy) as gossip:
            return gossip.state_dict()["rank_0"][0]["settings"]

    assert describe(cfg.strategy) == describe({"class": "LocalSGD", "params": {"local_steps": 3}})


@pytest.mark.slow
def test_experiment_can_be_a_dict_config():
    plain = config()
    cfg = OmegaConf.create(plain | {"seeds": ["${network.nodes}"]})
    changes = {"trainer.params.engine": "loop"}
    expected = gs.spec.config.plan(plain | {"seeds": [plain["network"]["nodes"]]}, overrides=changes)
    results = gs.run(cfg, overrides=OmegaConf.create(changes))
    assert [run.key for run in results.runs] == [run.key for run in expected.runs]


def test_node_of_a_configuration_counts_by_its_own_values():
    def identify(beta, other):
        cfg = OmegaConf.create({"method": {"beta": "${beta}"}, "beta": beta, "other": other})
        return identify_object(types.SimpleNamespace(cfg=cfg.method))

    assert identify(0.5, 1) == identify(0.5, 2) == identify_object(types.SimpleNamespace(cfg={"beta": 0.5}))
    assert identify(0.5, 1) != identify(0.25, 1)


class Average:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.X[:] = mix(nodes.X)
        nodes.end_step()


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "count"), [({}, 0), ({"lr": 0.1}, 1)])
def test_only_given_rates_are_reported_as_unused(rate, count):
    with warnings.catch_warnings(action="ignore"):
        (minimized,) = gs.minimize([lambda x: x @ x] * 2, X[0], strategy=Average(), steps=2, **rate).runs
    for run in (minimized, train(nodes=2, strategy=Average(), engine="loop", **rate)):
        assert warnings_of(run).count("no effect") == warnings_of(run).count("lr of the optimizer has no") == count


STRATEGY_WITH_NODE = """
import hydra
import gossipsim as gs

class Mine(gs.strategies.LocalThenGossip):
    def __init__(self, cfg):
        super().__init__()
        self.cfg = cfg

    def round(self, nodes, mix):
        super().round(nodes, mix)
        nodes.X.mul_(self.cfg.shrink)

@hydra.main(version_base=None)
def main(cfg):
    options = {"nodes": 2, "epochs": 1, "engine": "loop", "resume": True}
    gs.train(gs.models.MLP, gs.tasks.DigitsSupervisedTask, strategy=Mine(cfg.method), **options)

main()
"""


@pytest.mark.slow
def test_strategy_with_a_node_of_hydra_is_reused():
    Path("mine.py").write_text(STRATEGY_WITH_NODE)
    for shrink, note, experiments in ((0.9, "a", 1), (0.9, "b", 1), (0.8, "b", 2)):
        command = [sys.executable, "mine.py", f"+method.shrink={shrink}", f"+note={note}", "+time=${now:%S%f}"]
        done = warm.run(command, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert len([*Path("workflow/mine").glob("exp_*")]) == experiments


@pytest.mark.release
def test_example_of_a_hydra_multirun():
    shutil.copytree(EXAMPLES, ".", dirs_exist_ok=True)
    done = warm.run([sys.executable, "with_hydra.py", "--multirun", "nodes=4,8"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    runs = [run for folder in sorted(Path("workflow/with_hydra").glob("exp_*")) for run in gs.load(folder).runs]
    assert [(run.spec["network"]["nodes"], run.seed) for run in runs] == [(4, 0), (4, 1), (8, 0), (8, 1)]
    assert runs[0].spec["model"]["params"]["hidden"] == [32, 32]
    assert runs[0].last["test_accuracy"] > 0.8


@pytest.mark.release
def test_example_of_optuna_prunes():
    study = runpy.run_path(str(EXAMPLES / "with_optuna.py"))["study"]
    assert list_statuses() == [{"COMPLETE": "complete", "PRUNED": "interrupted"}[t.state.name] for t in study.trials]
    assert "interrupted" in list_statuses()
    assert study.best_value == study.best_trial.intermediate_values[study.best_trial.last_step] < 0.5


@pytest.mark.slow
def test_example_of_tensorboard():
    runpy.run_path(str(EXAMPLES / "with_tensorboard.py"))
    logs = sorted(Path("workflow").glob("*/exp_0001/tensorboard/*/*/*/*/seed_0"))
    assert [len(read_scalars(folder, "history/test_accuracy")) for folder in logs] == [11, 11]
