"""A comparison names what differs between its two rows besides the method, and nothing else."""

import json
import re
from dataclasses import replace

import pytest

import gossipsim as gs
from gossipsim.results.comparison import compare_experiments
from gossipsim.results.versions import describe_version_differences
from gossipsim.spec.config.sweep import set_at_path
from tests.helpers import config
from tests.results.in_memory import make_results, make_run

BASELINE = {"strategy": "gossip"}
RECORD = {"step": 12, "bytes_sent": 1e6, "sample_gradients": 96}


def build_spec(changes):
    spec = {
        "task": {"class": "a.Task", "params": {"train": {"class": "gossipsim.given.Set_111111000000", "params": {}}}},
        "model": {"class": "a.MLP", "params": {"hidden": [8]}},
        "optimizer": {"class": "a.SGD", "params": {"lr": 0.1}},
        "partition": {"class": "a.Dirichlet", "params": {"alpha": 0.1}},
        "network": {"nodes": 8, "topology": {"class": "a.ring", "params": {}}},
        "trainer": {"class": "a.Trainer", "params": {"batch_size": 8}},
    }
    for path, value in changes.items():
        set_at_path(spec, tuple(path.split(".")), value)
    return spec


def build_method(name, spec=None, record=None, seeds=(0, 1, 2), rates=(1, 2), tuning_seed=100):
    """The candidates of a strategy, and the final runs of the first one."""
    runs = []
    for lr, seed in [*((lr, tuning_seed) for lr in rates), *((rates[0], seed) for seed in seeds)]:
        values = RECORD | {"val_loss": lr, "test_accuracy": 0.5 + 0.01 * len(name) + 0.001 * seed**2} | (record or {})
        run = make_run(values, seed=seed, optimizer=f"SGD(lr={lr})", cell=f"strategy={name}", swept={"strategy": name})
        stage = "tuning" if seed == tuning_seed else "final"
        runs.append(
            replace(run, spec=build_spec(spec or {}), stage=stage, tuned={"optimizer": "SGD", "params": {"lr": lr}})
        )
    return runs


def enter(**options):
    return make_results(*build_method("gossip"), *build_method("mine", **options), swept=["strategy"])


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"record": {"step": 36}}, "steps: 36 vs 12"),
        ({"record": {"bytes_sent": 1e7}}, "bytes_sent: 10 MB vs 1 MB"),
        ({"record": {"sample_gradients": 384}}, "sample_gradients: 384 vs 96"),
        ({"record": {"function_evals": 24}}, "function_evals: 24 vs 0"),
        ({"rates": (1, 2, 3)}, "candidates: 3 vs 2"),
        ({"tuning_seed": 7}, "tuning seeds: 7 vs 100"),
        ({"seeds": (1, 2)}, "seeds: 1, 2 vs 0 to 2"),
        (
            {"spec": {"task.params.train.class": "gossipsim.given.Set_222222000000"}},
            "data.train: Set 222222 vs Set 111111",
        ),
        ({"spec": {"partition.params.alpha": 10}}, "partition.alpha: 10 vs 0.1"),
        ({"spec": {"model.params.hidden": [64]}}, "model.hidden: [64] vs [8]"),
        ({"spec": {"network.topology.class": "a.complete"}}, "topology: complete vs ring"),
        ({"spec": {"optimizer.schedule": {"class": "a.Cosine"}}}, "schedule: Cosine vs not set"),
        ({"spec": {"trainer.params.ema": 0.99}}, "ema: 0.99 vs not set"),
    ],
)
def test_an_unfair_entry_shows_in_every_table(options, text, recwarn):
    results = enter(**options)
    assert list(results.compare("test_accuracy", BASELINE).differs) == [text]
    assert ["different data" in str(each.message) for each in recwarn] == [True] * text.startswith("data")
    compared = results.to_markdown("test_accuracy", baseline=BASELINE).replace("\\", "")
    assert text in compared
    assert "same other settings" not in compared
    values = re.findall(r"\d+", text.partition(":")[2])
    for table in (results.to_latex("test_accuracy"), results.to_latex("test_accuracy", columns="strategy")):
        (note,) = re.findall(r"^% [^.]*(?:\.\w+)* differs: (.*)\.$", table, re.MULTILINE)
        assert all(value in note for value in values)


def test_a_fair_entry_gets_no_remark():
    spec = {"optimizer.params.lr": 0.3, "trainer.params.eval_every": 3}
    results = enter(spec=spec, record={"bytes_sent": 1.001e6}, rates=(3, 4))
    assert list(results.compare("test_accuracy", BASELINE).differs) == [""]
    text = results.to_markdown("test_accuracy", columns="strategy", baseline=BASELINE)
    assert ("Differs" in text, "differs" in text, "same other settings" in text) == (False, False, True)


def test_a_default_that_only_one_method_stores_is_no_difference():
    links = {"class": "gossipsim.network.Links", "params": {"latency": 0.1}}

    def describe(**params):
        runs = build_method("gossip", {"network.links": links | {"params": links["params"] | params}})
        runs += build_method("mine", {"network.links": links})
        return make_results(*runs, swept=["strategy"]).to_markdown().replace("\\", "")

    assert "overlap" not in describe(overlap=True)
    assert "The setting links.overlap differs: false (gossip) and true (mine)." in describe(overlap=False)


@pytest.mark.parametrize(
    ("path", "values", "record"),
    [("network.topology.class", ["a.ring", "a.star"], {}), ("trainer.params.steps", [12, 36], {"step": 36})],
)
def test_the_swept_setting_is_no_further_difference(path, values, record):
    runs = []
    for value, last in zip(values, [RECORD, RECORD | record], strict=True):
        run = make_run(last | {"test_accuracy": 0.5}, cell=f"{path}={value}", swept={path: value})
        runs.append(replace(run, spec=build_spec({path: value})))
    assert "differs" not in make_results(*runs, swept=[path]).to_markdown("test_accuracy")


def test_comparison_has_the_row_of_the_baseline_and_bytes_have_units():
    results = enter(record={"bytes_sent": 1.06e9})
    lines = results.to_markdown("test_accuracy", percent=True, baseline=BASELINE).splitlines()
    assert lines[0].startswith("| strategy | test accuracy (%) ↑ | difference ↑ |")
    assert lines[2].startswith("| gossip | **56.17 ± 0.21** | baseline |")
    assert lines[3].startswith("| mine | 54.17 ± 0.21 | -2 (1) |")
    assert "| 1.06 GB |" in results.to_markdown("bytes_sent")


class AveragesForFree:
    def init(self, nodes, mix):
        nodes.X[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[:] = mix(nodes.X)
        if mix.round == 1:
            nodes.X[:] = nodes.mean(nodes.X)


@pytest.mark.slow
def test_averaging_outside_of_mix_shows(tmp_path):
    strategies = [f"{__name__}.AveragesForFree", "gossipsim.strategies.FedAvg"]
    results = gs.run(config(grid={"strategy": strategies}), workflow=tmp_path)
    assert results.compare("train_loss", {"strategy": "FedAvg"}).differs[0].endswith("uncounted_means: yes vs no")


def test_protocol_names_the_methods_with_other_rules():
    baselines = make_results(*build_method("gossip"), selection={"widen": 2})
    entry = make_results(*build_method("mine", seeds=(0, 1), tuning_seed=7))
    text = make_results(*baselines.runs, *entry.runs, swept=["strategy"], sources=[baselines, entry]).protocol()
    assert "(seed 100; SGD with mine: seed 7)" in text
    assert "by up to 2 values (SGD with mine: not at all)." in text
    assert "with seeds 0, 1 and 2 (SGD with mine: seeds 0 and 1)," in text


def test_protocol_accepts_a_method_without_its_tuning_runs():
    final_runs = [run for run in build_method("mine") if run.stage == "final"]
    text = make_results(*build_method("gossip"), *final_runs, swept=["strategy"]).protocol()
    assert "with 1 seed each (seed 100)." in text


@pytest.mark.parametrize(("torch", "expected"), [("2.1+cpu", []), ("2.2", ["the version of torch: 2.1 and 2.2"])])
def test_versions_count_without_their_build(tmp_path, torch, expected):
    for name, version in {"ours": "2.1", "theirs": torch}.items():
        (tmp_path / name).mkdir()
        packages = {"gossipsim": "1", "numpy": "2", "torch": version, "networkx": name}
        (tmp_path / name / "env.json").write_text(json.dumps({"packages": packages}))
    texts = describe_version_differences([(name, tmp_path / name) for name in ("ours", "theirs")])
    assert [text.partition("differ in ")[2] for text in texts] == expected


def test_the_gate_names_what_else_differs():
    before, after = (make_results(*build_method("gossip", record={"step": steps})) for steps in (12, 36))
    assert compare_experiments(before, after, "test_accuracy").as_json()["pairs"][0]["differs"] == "steps: 36 vs 12"
