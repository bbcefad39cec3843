"""The data says who the clients are: their number, their names, their own test samples and their tasks."""

from __future__ import annotations

import copy
import warnings
from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import gossipsim as gs
from gossipsim.api.training import _convert_partition
from gossipsim.data import ByColumn, Dirichlet, FeatureShift
from gossipsim.results.files import run_to_experiment
from gossipsim.results.lead import choose_lead
from gossipsim.results.metrics import format_label, mode_of
from gossipsim.spec.introspection.identity import identify_object
from gossipsim.tasks import DatasetTask, TableTask

X = torch.randn(36, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = torch.arange(36) % 2
ROWS = {"north": slice(6), "east": slice(6, 18), "south": slice(18, 36)}
CLIENTS = {name: (X[rows], Y[rows]) for name, rows in ROWS.items()}
UNKNOWN = "own_test_ metrics are not recorded"


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build(inputs=4, seed=0):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(nn.Flatten(), nn.Linear(inputs, 2)).double()


def train(data, model=None, **options):
    """The run of full-batch SGD, and the text of all warnings."""
    settings = {"steps": 1, "batch_size": None, "optimizer": torch.optim.SGD, "lr": 0.5, "engine": "loop"}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results = gs.train(model or build(), data, on_error="raise", **settings | {"strategy": "LocalOnly"} | options)
    return results.runs[0], "\n".join(str(warning.message) for warning in caught)


def measure(run, node, inputs, labels):
    return cross_entropy(run.model(node)(inputs), labels).item()


def step_plainly(inputs, labels, weight_decay=0.0):
    model = build()
    cross_entropy(model(inputs), labels).backward()
    torch.optim.SGD(model.parameters(), lr=0.5, weight_decay=weight_decay).step()
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def write_table(path, rows=slice(None), **columns):
    pd.DataFrame(X[rows].numpy(), columns=list("abcd")).assign(label=Y[rows].numpy(), **columns).to_csv(
        path, index=False
    )
    return path


def write_sites(count):
    size = len(X) // count
    return [write_table(f"site_{node}.csv", slice(node * size, (node + 1) * size)) for node in range(count)]


@pytest.mark.slow
def test_named_test_sets_are_matched_by_name_and_weighted_by_size():
    tests = {"south": CLIENTS["south"], "new": CLIENTS["east"], "north": CLIENTS["north"], "far": CLIENTS["east"]}
    run, told = train(gs.per_node(CLIENTS), test=gs.per_node(tests))
    north, south = measure(run, 0, *CLIENTS["north"]), measure(run, 2, *CLIENTS["south"])
    assert run.summary["node_names"] == ["north", "east", "south"]
    assert run.last["own_test_loss_mean"] == pytest.approx((north + south) / 2)
    assert run.last["own_test_loss_weighted"] == pytest.approx((6 * north + 18 * south) / 24)
    assert run.summary["split"]["test"] == 48
    assert "no node has the test samples of far, new" in told


def test_weighted_mean_has_a_label_and_a_direction():
    assert format_label("own_test_accuracy_weighted") == "test accuracy, own data, weighted mean of nodes"
    assert mode_of("own_test_margin_weighted", {"margin": "max"}) == "max"
    assert mode_of("own_test_margin_weighted_weighted", {"margin_weighted": "min"}) == "min"


@pytest.mark.slow
@pytest.mark.parametrize("form", ["leaf", "list"])
def test_a_client_without_test_samples_leaves_the_others_theirs(form):
    tests = CLIENTS | {"east": (X[:0], Y[:0])}
    sets = [gs.per_node(list(clients.values())) for clients in (CLIENTS, tests)]
    if form == "leaf":
        sets = [
            {"user_data": {name: {"x": x.tolist(), "y": y.tolist()} for name, (x, y) in clients.items()}}
            for clients in (CLIENTS, tests)
        ]
    run, _ = train(sets[0], test=sets[1])
    losses = [measure(run, 0, *CLIENTS["north"]), measure(run, 2, *CLIENTS["south"])]
    assert run.last["own_test_loss_mean"] == pytest.approx(np.mean(losses))


@pytest.mark.slow
def test_own_test_images_have_the_rotation_of_their_node():
    images = X.view(-1, 1, 2, 2)
    test = images[:1].expand(12, 1, 2, 2), torch.zeros(12, dtype=torch.int64)
    run, _ = train((images, Y), test=test, nodes=3, partition=FeatureShift("rotation", 90.0))
    losses = [measure(run, node, torch.rot90(test[0], node - 1, (2, 3)), test[1]) for node in range(3)]
    assert run.frames()[-1]["own_test_loss"] == pytest.approx(losses, rel=1e-5)
    assert run.history[0]["test_loss"] == pytest.approx(cross_entropy(build()(test[0]), test[1]).item())


def split_by_label(labels, nodes, generator):
    return [torch.where(labels == node)[0] for node in range(nodes)]


def split_by_site(labels, nodes, generator):
    return list(torch.arange(len(labels)).chunk(nodes))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partition", "is_known"),
    [
        (split_by_label, True),
        (FeatureShift("noise", 0.1, Dirichlet(5.0)), True),
        (split_by_site, True),
        (ByColumn(0), False),
        (FeatureShift("noise", 0.1, ByColumn(0)), False),
        ([range(10), range(10, 36)], True),
    ],
)
def test_common_test_set_is_divided_unless_the_inputs_differ(partition, is_known):
    run, told = train((X, Y), test=(X, Y), nodes=2, partition=partition)
    assert ("own_test_loss_mean" in run.last) == is_known
    assert (UNKNOWN in told) != is_known


@pytest.mark.slow
@pytest.mark.parametrize("form", ["per_node", "indices"])
def test_division_by_class_is_named_where_it_is_shown(form):
    classes = [(X[label::2], Y[label::2]) for label in range(2)]
    options = {"test": (X, Y), "nodes": 2, "strategy": "LocalOnly"}
    if form == "per_node":
        run, told = train(gs.per_node(classes), **options)
    else:
        run, told = train((X, Y), partition=[range(0, 36, 2), range(1, 36, 2)], **options)
    assert run.frames()[-1]["own_test_loss"] == pytest.approx([measure(run, k, *classes[k]) for k in (0, 1)], rel=1e-5)
    assert "own_test" not in told
    results = gs.load(run_to_experiment(run.directory))
    assert "divided by class" in str(results)
    assert "divided by class" in results.to_markdown("own_test_loss_mean")
    assert "divided by class" not in results.to_markdown("test_loss")


@pytest.mark.parametrize(
    ("options", "leading"),
    [
        ({"test": (X, Y)}, "local_test_accuracy_mean"),
        ({"test": (X, Y), "rank_by": "own_test_accuracy_mean"}, "own_test_accuracy_mean"),
        ({"test": gs.per_node(CLIENTS)}, "own_test_accuracy_mean"),
    ],
)
def test_division_by_class_ranks_only_on_request(options, leading):
    run, _ = train(gs.per_node(CLIENTS), **options)
    assert "own_test_accuracy_mean" in run.last
    assert choose_lead(gs.load(run_to_experiment(run.directory)).cells).metric == leading


@pytest.mark.slow
def test_test_samples_of_a_further_group_belong_to_no_node():
    write_table("train.csv", slice(18), site=["north"] * 6 + ["east"] * 12)
    write_table("test.csv", site=["north"] * 6 + ["east"] * 12 + ["south"] * 18)
    run, _ = train(TableTask("train.csv", test="test.csv", groups="site"), nodes=2, partition="ByGroup")
    losses = [measure(run, node, *CLIENTS[name]) for node, name in enumerate(run.summary["node_names"])]
    assert run.frames()[-1]["own_test_loss"] == pytest.approx(losses, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("make", [str, TableTask, lambda path: partial(TableTask, path=path)])
def test_files_give_the_number_of_nodes(make):
    paths = write_sites(9)
    run, _ = train(make("site_{node}.csv"))
    assert run.summary["node_names"] == paths
    assert run.summary["shard_sizes"] == [4] * 9


@pytest.mark.slow
def test_unused_files_are_named():
    write_sites(3)
    write_table("site_7.csv")
    assert "and not site_2.csv, site_7.csv" in train("site_{node}.csv", nodes=2)[1]


@pytest.mark.slow
@pytest.mark.parametrize("data", ["site_{node}.csv", gs.per_node(CLIENTS)])
def test_one_node_pools_the_clients(data):
    write_sites(3)
    run, _ = train(data, nodes=1)
    assert np.allclose(run.parameters()[0], step_plainly(X, Y))


def test_one_node_does_not_pool_loaders():
    loaders = [torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*pair)) for pair in CLIENTS.values()]
    with pytest.raises(gs.ConfigError, match="one node cannot pool"):
        train(gs.per_node(loaders), nodes=1)


@pytest.mark.slow
def test_a_function_does_not_say_how_many_clients_it_has():
    assert "is called for 8 nodes" in train(gs.per_node(lambda node: (X, Y)), nodes=None)[1]


def test_one_node_pools_a_list_but_not_a_function():
    clients = list(CLIENTS.values())
    with pytest.raises(gs.ConfigError, match=r"train is a function of the node.*pass per_node a list"):
        train(gs.per_node(lambda node: clients[node]), nodes=gs.sweep(1, len(clients)))
    with pytest.raises(gs.ConfigError, match="test is a function of the node"):
        train(gs.per_node(clients), test=gs.per_node(lambda node: clients[node]), nodes=1)
    pooled, _ = train(gs.per_node(clients), nodes=1)
    assert pooled.last["train_loss"] == pytest.approx(train((X, Y), nodes=1)[0].last["train_loss"], rel=1e-5)


@pytest.mark.slow
def test_named_indices_order_the_test_sets_and_the_weights():
    indices = {name: range(36)[rows] for name, rows in ROWS.items()}
    models = {name: build(seed=seed) for seed, name in enumerate(sorted(CLIENTS))}
    tests = gs.per_node({name: CLIENTS[name] for name in models})
    run, _ = train((X, Y), partition=indices, test=tests, initial=gs.per_node(models))
    assert run.summary["node_names"] == list(CLIENTS)
    losses = [cross_entropy(models[name](x), y).item() for name, (x, y) in CLIENTS.items()]
    assert run.frames()[0]["own_test_loss"] == pytest.approx(losses, rel=1e-5)
    with pytest.raises(gs.ConfigError, match="test: its clients differ from the nodes in east, south"):
        train((X, Y), partition=indices, test=gs.per_node({"north": (X, Y)}))


@pytest.mark.slow
def test_a_share_does_not_silently_renumber_saved_indices():
    message = "only the samples that remain after val=0.25"
    assert message in train((X, Y), partition=[range(10), range(10, 20)], val=0.25)[1]
    with pytest.raises(gs.ConfigError, match=message):
        train((X, Y), partition=[range(10), range(10, 36)], val=0.25)


@pytest.mark.parametrize(
    ("form", "entries"), [(gs.per_node, [(X, Y)] * 3), (_convert_partition, [[0], [1], [2]])], ids=["data", "indices"]
)
def test_names_of_clients_enter_the_key(form, entries):
    def identify(names):
        return identify_object(form(dict(zip(names, entries, strict=True))))

    assert identify("abc") == identify("abc") != identify("abd")


@pytest.mark.slow
def test_metrics_add_to_a_task():
    from torchmetrics.classification import MulticlassF1Score

    metrics = {"median": lambda output, _: output.median(), "f1": MulticlassF1Score(2, average="micro")}
    run, _ = train(
        TableTask(write_table("all.csv"), l2=1.0, test="all.csv"), metrics=metrics, nodes=1, eval_batch_size=5
    )
    assert np.allclose(run.parameters()[0], step_plainly(X, Y, weight_decay=1.0))
    assert run.last["test_median"] == pytest.approx(run.model()(X).median().item())
    assert run.last["test_f1"] == pytest.approx(run.last["test_accuracy"])


@pytest.mark.slow
def test_other_metrics_of_a_task_train_again():
    path = write_table("all.csv")
    train(path, test=path, nodes=1)
    for value in (1.0, 2.0):
        metrics = {"constant": partial(lambda value, output, target: value, value)}
        assert train(path, test=path, nodes=1, metrics=metrics, resume=True)[0].last["test_constant"] == value


@pytest.mark.slow
def test_dropped_parts_of_a_task_are_named():
    task = TableTask(write_table("all.csv"), l2=1.0, test=0.25)
    assert "without its penalty (regularizer or l2)" in train(task, loss=cross_entropy, nodes=1)[1]
    assert "l2), test set" in train(gs.per_node([task, copy.copy(task)]))[1]


def test_tasks_per_node_with_other_categories_are_refused():
    tasks = [TableTask(write_table(f"{ward}.csv", ward=ward)) for ward in ("icu", "er")]
    with pytest.raises(gs.ConfigError, match=r"classes or categories differ.*site_\{node\}"):
        train(gs.per_node(tasks), build(5))


def test_files_per_node_have_the_categories_of_all():
    paths = [write_table(f"{ward}.csv", ROWS["north"], ward=ward) for ward in ("icu", "er")]
    inputs, _ = DatasetTask(gs.per_node(paths)).train.tensors
    assert inputs[:, 4:].tolist() == [[0, 1]] * 6 + [[1, 0]] * 6


@pytest.mark.slow
def test_dropped_rows_are_counted():
    write_sites(2)
    write_table("site_1.csv", slice(6), a=[1, None, 2, None, 3, 4])
    assert TableTask("site_1.csv", missing="drop").assumptions == (
        'missing="drop" has dropped 2 of 6 rows of site_1.csv',
    )
    assert "dropped 2 of 6 rows of site_1.csv" in train(TableTask("site_{node}.csv", missing="drop"))[1]
    with pytest.raises(gs.ConfigError, match=r"set missing.*TableTask"):
        train(gs.per_node(["site_0.csv", "site_1.csv"]))
