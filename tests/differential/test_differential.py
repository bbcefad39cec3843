"""`gossipsim.train` equals a plain PyTorch loop for generated combinations of objects, or refuses them.

`python -m tests.differential.test_differential 0 2000` counts the outcomes of a range of seeds.
"""

import contextlib
import io
import sys
import tempfile
import warnings
from collections import Counter
from functools import partial

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim as gs
from tests.differential import plain_loop, scripts
from tests.gpu import pretended

EPOCHS = 4
MIXING = {1: [[1.0]], 3: [[0.7, 0.3, 0.0], [0.3, 0.5, 0.2], [0.0, 0.2, 0.8]]}
TOLERANCE = {torch.float32: 1e-4, torch.float64: 1e-10}

SEEDS = [2, 6, 7, 9, 10, 14, 15, 20, 23, 25, 27, 29, 37, 41, 42, 46, 49, 61, 65, 73, 74, 75, 79, 81, 83, 88, 93, 103]
SEEDS += [106, 112, 140, 149, 160, 179, 184, 185, 195]
"""Together they have every model, loss, optimizer and other choice."""

MANY_SEEDS = range(200)


def data_arguments(choice, script):
    part = partial(script.loader, kind=choice.loader) if choice.loader else script.container
    arguments = {"val": script.container(choice.nodes, choice.nodes + 1), "collate": script.collate}
    if not choice.loader:
        arguments["batch_size"] = scripts.SHARD if choice.seed % 3 else None
    if choice.per_node:
        return arguments | {"train": gs.per_node([part(k, k + 1) for k in range(choice.nodes)])}
    shards = torch.arange(choice.nodes * scripts.SHARD).view(choice.nodes, -1).tolist()
    return arguments | {"train": part(0, choice.nodes), "partition": shards}


def object_arguments(choice, script):
    if choice.form == "objects":
        return {"model": script.model, "optimizer": script.optimizer, "schedule": script.scheduler}
    model = partial(scripts.build_model, choice.model, choice.dtype, choice.loss)
    schedule = scripts.SCHEDULERS[choice.scheduler][0]
    plain = scripts.PLAIN_OPTIMIZERS.get(choice.optimizer)
    arguments = {"model": model, "optimizer": plain, "schedule": schedule}
    if choice.form == "functions":
        arguments = {
            "model": lambda: model(),  # noqa: PLW0108
            "optimizer": plain and (lambda parameters: plain(parameters)),  # noqa: PLW0108
            "schedule": schedule and (lambda opt: schedule(opt)),  # noqa: PLW0108
        }
    arguments["optimizer"] = arguments["optimizer"] or scripts.MODEL_OPTIMIZERS[choice.optimizer]
    return arguments | ({"model": script.model} if choice.loss == "penalty" else {})


def loss_arguments(choice, script):
    step = script.step
    if choice.loss.startswith("step"):
        return {"training_step": (lambda model, batch: step(model, batch)["loss"]) if choice.loss == "step" else step}
    return {} if choice.loss in ("default", "regression") else {"loss": script.loss}


def compare(choice):
    """Returns the engine. Raises AssertionError if the results differ, and ConfigError if the call is refused."""
    with pretended.gpus(1) if choice.gpu else contextlib.nullcontext():
        script = scripts.Script(choice)
        run = train(choice, script)
    return compare_with_loop(choice, script, run)


def train(choice, script):
    (run,) = gs.train(
        **data_arguments(choice, script) | object_arguments(choice, script) | loss_arguments(choice, script),
        schedule_every="step" if script.schedule_every == "step" else None,
        topology=nx.path_graph(choice.nodes),
        mixing=np.array(MIXING[choice.nodes]),
        epochs=EPOCHS,
        name="differential",
        overrides={"trainer.params.engine": choice.engine},
        device="cuda" if choice.gpu else None,
    ).runs
    return run


def compare_with_loop(choice, script, run):
    make_plain = partial(scripts.Script, choice, is_plain=True)
    models, mean, history = plain_loop.train(make_plain, MIXING[choice.nodes], EPOCHS)
    if run.status == "diverged":
        assert not history[-1]["train_loss"] < 1e6, "only gossipsim diverges"
        return "both diverge"
    assert run.status == "complete", run.error
    close = partial(torch.testing.assert_close, atol=TOLERANCE[choice.dtype], rtol=TOLERANCE[choice.dtype])
    for node, model in [*enumerate(models), (None, mean)]:
        close(run.model(node).state_dict(), model.state_dict())
    for record, expected in zip(run.history[1:], history, strict=True):
        close({name: record[name] for name in record if name == "train_loss" or name.startswith("val_")}, expected)
    untouched = make_plain()
    close([script.model.state_dict(), script.x], [untouched.model.state_dict(), untouched.x], atol=0, rtol=0)
    return run.timing[0]["engine"].partition(":")[0]


def list_choices(seeds):
    return {
        (name, str(value)) for seed in seeds for name, value in vars(scripts.choose(seed)).items() if name != "seed"
    }


def test_few_seeds_have_every_choice():
    assert list_choices(SEEDS) == list_choices(MANY_SEEDS)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=pytest.mark.slow if seed in SEEDS else pytest.mark.release) for seed in MANY_SEEDS],
)
def test_train_equals_plain_pytorch(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    compare_any_engine(scripts.choose(seed))


def compare_any_engine(choice):
    """Like :func:`compare`, with "auto" if the chosen engine refuses the run."""
    try:
        return compare(choice)
    except gs.ConfigError as error:
        if f'"{choice.engine}" does not support this run' not in str(error):
            raise
        choice.engine = "auto"
        return compare(choice)


def count_outcomes(seeds):
    outcomes = Counter()
    for choice in map(scripts.choose, seeds):
        try:
            with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):  # noqa: SIM117
                with contextlib.redirect_stdout(io.StringIO()):
                    outcomes[f"equal ({compare_any_engine(choice)})"] += 1
        except Exception as error:
            outcome = "refused" if isinstance(error, gs.ConfigError) else "different"
            outcomes[outcome] += 1
            print(outcome, *vars(choice).values(), repr(error)[:400], sep=" | ", flush=True)
    return dict(outcomes)


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    print(count_outcomes(range(*map(int, sys.argv[1:]))))
